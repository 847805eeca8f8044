//! [`OriginObjects`]: finds the object of a lazy file, and reads it with this machine's credentials.
//!
//! It holds only [`ObjectSource`]s, which cannot write or delete.

use crate::error::{Error, ErrorKind, Result};
use crate::gather::Batcher;
use crate::messages::hinted;
use crate::meta::{MetaSession, OriginId, OriginObject, OriginObjectId, OriginRecord};
use crate::text::shell_quoted;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use torchfs_objects::{Access, ObjectInfo, ObjectSource, ObjectUrl};

/// The record with which all clients reach the objects of a source. It has nothing about credentials, except that none
/// are needed.
///
/// # Errors
/// `Unsupported` if the URLs of the source contain secrets, or are on several hosts.
pub async fn origin_record(source: &ObjectSource) -> Result<OriginRecord> {
    let (url, access) = source.portable().await?;
    let options = serde_json::to_string(&with_place_of(Access::default(), access));
    let options = options.map_err(|error| Error::caused(ErrorKind::InvalidInput, "encode an origin", error))?;
    Ok(OriginRecord::new(url.to_string(), options))
}

/// Combines the credentials of `own` with the server of an origin. An origin never selects a profile or the role of
/// the instance.
fn with_place_of(mut own: Access, origin: Access) -> Access {
    (own.endpoint, own.region, own.account) = (origin.endpoint, origin.region, origin.account);
    own.anonymous |= origin.anonymous;
    own
}

/// The objects at all origins of a cluster.
#[derive(Debug)]
pub(super) struct OriginObjects {
    session: MetaSession,
    access: Access,
    records: Batcher<OriginObjectId, Option<OriginObject>>,
    /// All reads from one origin share its connections and its limit of requests.
    sources: Mutex<HashMap<OriginId, Arc<OnceCell<ObjectSource>>>>,
}

impl OriginObjects {
    pub fn new(session: MetaSession, access: Access) -> Self {
        let asking = session.clone();
        // The queries have the deadline of the session.
        let records = Batcher::new(Duration::MAX, move |ids: Vec<OriginObjectId>| {
            let session = asking.clone();
            async move {
                let found = session.origin_objects(&ids.iter().copied().collect()).await;
                let record = |id| found.as_ref().map(|found| found.get(id).cloned()).map_err(Error::clone);
                ids.iter().map(record).collect()
            }
        });
        OriginObjects { session, access, records, sources: Mutex::default() }
    }

    /// The record of an object. `None` if no file needs the object any more.
    pub async fn find(&self, id: OriginObjectId) -> Result<Option<OriginObject>> {
        self.records.ask(id).await
    }

    pub async fn url(&self, object: &OriginObject) -> Result<String> {
        Ok(self.source(object.origin).await?.url().join(&object.key).to_string())
    }

    /// Reads bytes of the version of the object that was imported.
    pub async fn read(&self, object: &OriginObject, range: Range<u64>) -> Result<Bytes> {
        let source = self.source(object.origin).await?;
        let version = ObjectInfo::new(&object.key, object.size, object.etag.clone().unwrap_or_default());
        source.read(&version, range).await.map_err(|error| explained(&error, source.url()))
    }

    async fn source(&self, id: OriginId) -> Result<ObjectSource> {
        let source = self.sources.lock().entry(id).or_default().clone();
        let open = || async {
            let record = self.session.origin(id).await?;
            let unknown = |error| Error::caused(ErrorKind::Protocol, format!("the options of {}", record.url), error);
            let place = serde_json::from_str(&record.options).map_err(unknown)?;
            ObjectSource::open(&ObjectUrl::parse(&record.url)?, &with_place_of(self.access.clone(), place))
        };
        source.get_or_try_init(open).await.cloned()
    }
}

/// Adds the remedy to an error of an origin. The kinds of the origin would blame the file or the cluster: a missing
/// file, moved content, or storage nodes to wait for.
fn explained(error: &Error, origin: &ObjectUrl) -> Error {
    let (kind, remedy) = match error.kind() {
        ErrorKind::Stale | ErrorKind::NotFound => {
            let command = format!("torchfs import --lazy {} DIR", shell_quoted(origin.to_string()));
            (ErrorKind::DataLoss, format!("`{command}` imports changed objects; --delete also removes deleted ones"))
        }
        ErrorKind::PermissionDenied => {
            let remedy = "start this mount, agent or command with credentials for the origin \
                          (TORCHFS_INSTANCE_CREDENTIALS=1 permits those of the instance), \
                          or run `torchfs import --fill DIR` on a machine that has them";
            (ErrorKind::PermissionDenied, remedy.to_owned())
        }
        _ => (ErrorKind::Io, "read it again when this machine reaches the origin".to_owned()),
    };
    hinted(Error::new(kind, format!("the file is only at its origin: {error}")), remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_chooses_the_server_but_no_credentials() {
        let (mut own, mut origin) = (Access::default(), Access::default());
        own.endpoint = Some("http://127.0.0.1:1".to_owned());
        origin.endpoint = Some("http://127.0.0.1:2".to_owned());
        (origin.profile, origin.instance_credentials) = (Some("admin".to_owned()), true);
        let access = with_place_of(own, origin);
        assert_eq!(access.endpoint.as_deref(), Some("http://127.0.0.1:2"));
        assert_eq!((access.profile, access.instance_credentials), (None, false));
    }
}
