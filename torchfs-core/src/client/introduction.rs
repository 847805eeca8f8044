//! Tells metadata nodes what this client is and how many of its writes are unfinished, for `torchfs status`.

use super::reporter::repeat;
use super::{Client, Inner};
use crate::blocking::blocking;
use crate::ids::ClusterId;
use crate::rpc::{Introduction, MetaClient, PeerInfo, PeerKind};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// Time between two counts of unfinished writes.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// Introduces this client, by default with the name of its program.
pub(super) fn introduction(kind: Option<PeerKind>) -> Introduction {
    let program = || {
        let path = std::env::current_exe().ok();
        let name = path.as_ref().and_then(|path| path.file_name()).unwrap_or_default();
        PeerKind::Program(name.to_string_lossy().into_owned())
    };
    Introduction::new(PeerInfo::new(kind.unwrap_or_else(program)))
}

impl Client {
    /// The cluster; `None` unless the client is connected over the network.
    #[doc(hidden)]
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.endpoint().ok()?.cluster()
    }

    /// The name of the client whose write-back queue operations wait for, and for how long they have.
    pub(crate) fn awaited_holder(&self) -> Option<(String, Duration)> {
        self.inner.patience.awaited_holder()
    }
}

/// Reports the number of files with uncommitted changes, and of queued changes, until the result is dropped.
pub(super) fn report_unfinished_writes(client: Weak<Inner>, meta: Arc<MetaClient>) -> AbortOnDropHandle<()> {
    repeat(client, COUNT_INTERVAL, move |client| {
        let meta = meta.clone();
        async move {
            // There may be thousands of open files.
            let count = blocking(move || {
                let files = client.open.lock().all();
                let queued = Client::of(client).write_back_stats().map_or(0, |queue| queue.queued_changes);
                Ok(files.iter().filter(|file| file.state().is_dirty()).count() as u64 + queued)
            });
            if let Ok(files) = count.await {
                meta.note_unfinished_writes(files).await;
            }
        }
    })
}
