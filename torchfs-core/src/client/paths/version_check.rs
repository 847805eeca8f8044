//! [`VersionCheck`]: finds the earlier versions of lazy files whose objects are gone, before they are restored.
//!
//! A copy to an origin fills no earlier version. That would fetch all that a user has just deleted.

use crate::client::Client;
use crate::error::{Error, ErrorKind, IfFound, Result};
use crate::ids::InodeId;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_protocol::meta::{FileKind, FileVersion};

/// Objects that are checked at a time.
const CHECKS_MAX: usize = 256;

/// Versions expire, so their restoration waits for an origin only this long without a result.
const RESULT_DEADLINE: Duration = Duration::from_secs(10);

/// The checks of one restoration.
#[derive(Debug, Default)]
pub(in crate::client) struct VersionCheck {
    /// Whether an origin has neither delivered an object nor said that it is gone. No further one is checked then.
    pub has_given_up: bool,
}

impl VersionCheck {
    /// Returns the versions that could not be read again, each with the error of a read.
    pub fn find_lost<'a>(
        &'a mut self,
        client: &'a Client,
        versions: &[&FileVersion],
    ) -> BoxFuture<'a, Result<HashMap<InodeId, Error>>> {
        let files = versions.iter().filter(|it| it.attr.kind == FileKind::File && it.attr.allocated > 0);
        let files = Vec::from_iter(files.map(|version| version.attr.ino));
        client.home().boxed(async move {
            let mut lost = HashMap::new();
            if self.has_given_up {
                return Ok(lost);
            }
            let lazy = client.meta().lazy_files(&files).await?;
            let checks = lazy.into_iter().map(|ino| check_object(client, ino).map(move |result| (ino, result)).boxed());
            let mut checks = stream::iter(Vec::from_iter(checks)).buffer_unordered(CHECKS_MAX);
            while !self.has_given_up {
                match timeout(RESULT_DEADLINE, checks.next()).await {
                    Ok(None) => break,
                    Ok(Some((_, Ok(())))) => {}
                    Ok(Some((ino, Err(error)))) if error.kind() == ErrorKind::DataLoss => {
                        lost.insert(ino, error.context("stays deleted"));
                    }
                    Ok(Some((_, Err(_)))) | Err(_) => self.has_given_up = true,
                }
            }
            Ok(lost)
        })
    }
}

async fn check_object(client: &Client, ino: InodeId) -> Result<()> {
    let file = client.content().open(ino).await.if_found()?;
    let Some(object) = file.and_then(|file| file.origin_object()) else { return Ok(()) };
    client.content().origins().check(object).await?
}
