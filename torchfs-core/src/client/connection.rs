//! [`ClusterConnection`]: what a client over the network has besides its stores. It also tells metadata nodes what this
//! client is and how many of its writes are unfinished, for `torchfs status`.

use super::files::reporter::repeat;
use super::{Client, Inner};
use crate::blocking::blocking;
use crate::content::FillPolicy;
use crate::error::{Error, ErrorKind, Result};
use crate::group::CacheGroupInfo;
use crate::ids::ClusterId;
use crate::rpc::{
    CREDENTIALS_CHECK_INTERVAL, ClientCredentials, Endpoint, Introduction, MetaClient, PeerInfo, PeerKind, cache_groups,
};
use crate::security::{ClientAccess, Role};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// Time between two counts of unfinished writes.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct ClusterConnection {
    meta: Arc<MetaClient>,
    credentials: ClientCredentials,
    /// They renew the client's certificate, follow the metadata nodes, and report its unfinished writes.
    tasks: Vec<AbortOnDropHandle<()>>,
}

impl ClusterConnection {
    pub async fn start(meta: Arc<MetaClient>, credentials: ClientCredentials) -> Self {
        let members = meta.follow_members(credentials.saved_addrs(meta.cluster())).await;
        let renewal = credentials.clone().keep_current(CREDENTIALS_CHECK_INTERVAL).await;
        ClusterConnection { meta, credentials, tasks: vec![renewal, members] }
    }

    pub fn reporting_writes_of(mut self, client: Weak<Inner>) -> Self {
        self.tasks.push(report_unfinished_writes(client, self.meta.clone()));
        self
    }

    /// A client with read-only credentials stores nothing.
    pub fn fill_policy(&self) -> FillPolicy {
        match self.meta.endpoint().role() {
            Some(Role::Client(ClientAccess::ReadOnly)) => FillPolicy::ReadOnly,
            _ => FillPolicy::Store,
        }
    }
}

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

    /// Uses the credentials that the keyring has now. Otherwise a client notices new ones within some seconds.
    #[doc(hidden)]
    pub async fn reload_credentials(&self) {
        let Some(credentials) = self.inner.connection.as_ref().map(|connection| connection.credentials.clone()) else {
            return;
        };
        let reload = blocking(move || credentials.reload());
        // The keyring may be on a network file system. The client keeps trying, and logs failures.
        tokio::time::timeout(Duration::from_secs(1), reload).await.ok();
    }

    /// The settings for further connections to nodes. `torchfs status` lists no client for those.
    pub(crate) fn endpoint(&self) -> Result<Endpoint> {
        let endpoint = self.inner.connection.as_ref().map(|connection| connection.meta.endpoint().introducing(None));
        endpoint.ok_or_else(|| Error::new(ErrorKind::Unsupported, "this client has no network"))
    }

    /// The cache groups that this client may see.
    pub(crate) async fn cache_groups(&self) -> Result<Vec<CacheGroupInfo>> {
        let Some(connection) = &self.inner.connection else { return Ok(Vec::new()) };
        cache_groups(&connection.meta).await
    }

    /// The name of the client whose write-back queue operations wait for, and for how long they have.
    pub(crate) fn awaited_holder(&self) -> Option<(String, Duration)> {
        self.inner.patience.awaited_holder()
    }
}

/// Reports the number of files with uncommitted changes, and of queued changes, until the result is dropped.
fn report_unfinished_writes(client: Weak<Inner>, meta: Arc<MetaClient>) -> AbortOnDropHandle<()> {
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
