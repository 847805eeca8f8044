//! [`ClusterConnection`]: what a client over the network has besides its stores. It also tells metadata nodes what this
//! client is and how many of its writes are unfinished, for `torchfs status`.

use super::files::reporter::repeat;
use super::{Client, Inner};
use crate::content::FillPolicy;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClusterId, InodeId};
use futures::future::BoxFuture;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::backoff::Backoff;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::group::CacheGroupInfo;
use torchfs_protocol::meta::{MetaQuery, MetaStore};
use torchfs_protocol::rpc::{
    CREDENTIALS_CHECK_INTERVAL, ClientCredentials, Endpoint, Introduction, MetaClient, PeerInfo, PeerKind, cache_groups,
};
use torchfs_protocol::security::{ClientAccess, Role};

/// Time between two counts of unfinished writes.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// The pauses between two attempts of a [`Takeover`]. Programs get a refusal only at the end of an attempt.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The start of a client that continues a mount. The last one has outlasted outages, a revoked token and a failed disk, so
/// none of these fails it.
#[derive(Debug)]
pub struct Takeover {
    /// The cluster of the mount, once one of its servers has connected.
    pub cluster: Option<ClusterId>,
    /// Gets the error of each attempt that the cluster refuses.
    pub refusals: watch::Sender<Option<Error>>,
}

impl Takeover {
    /// Returns when the cluster of the mount answers and admits the credentials in the keyring.
    pub(super) async fn connect(
        &self,
        credentials: &ClientCredentials,
        introduction: Option<Introduction>,
    ) -> MetaClient {
        let (mut pauses, mut logged) = (Backoff::new(PAUSE_MIN, PAUSE_MAX), None);
        loop {
            let error = match connect_admitted(credentials, introduction.clone(), self.cluster).await {
                Ok(meta) => {
                    logged.inspect(|_| tracing::warn!("the cluster is reachable now"));
                    return meta;
                }
                Err(error) => error,
            };
            if logged.replace(error.kind()) != Some(error.kind()) {
                tracing::warn!("waiting for the cluster: {error}");
            }
            if error.kind() == ErrorKind::PermissionDenied {
                self.refusals.send_replace(Some(error));
            }
            tokio::time::sleep(pauses.next_pause()).await;
        }
    }
}

async fn connect_admitted(
    credentials: &ClientCredentials,
    introduction: Option<Introduction>,
    cluster: Option<ClusterId>,
) -> Result<MetaClient> {
    let meta = credentials.connect(introduction).await?;
    if cluster.is_some_and(|cluster| cluster != meta.cluster()) {
        return Err(Error::new(ErrorKind::WrongCluster, "the addresses of the mount lead to another cluster now"));
    }
    // A revoked certificate passes the handshake.
    meta.query(MetaQuery::FsStat).await.map(|_| meta)
}

#[derive(Debug)]
pub(super) struct ClusterConnection {
    meta: Arc<MetaClient>,
    credentials: ClientCredentials,
    /// They renew the client's certificate, follow the metadata nodes, and report its unfinished writes and its traffic.
    tasks: Vec<AbortOnDropHandle<()>>,
}

impl ClusterConnection {
    pub async fn start(meta: Arc<MetaClient>, credentials: ClientCredentials) -> Self {
        let members = meta.follow_members(credentials.saved_addrs(meta.cluster())).await;
        let renewal = credentials.clone().keep_current(CREDENTIALS_CHECK_INTERVAL).await;
        ClusterConnection { meta, credentials, tasks: vec![renewal, members] }
    }

    pub fn reporting_writes_of(mut self, client: Weak<Inner>) -> Self {
        self.tasks.push(report_unfinished_writes(client.clone(), self.meta.clone()));
        let bytes = move || client.upgrade().map_or([0; 2], |client| client.requests.storage_bytes());
        self.tasks.push(
            self.credentials.clone().keep_reporting(torchfs_protocol::meta::MetaSession::new(self.meta.clone()), bytes),
        );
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

#[doc(hidden)]
impl Client {
    /// The cluster; `None` unless the client is connected over the network.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.endpoint().ok()?.cluster()
    }

    /// Uses the credentials that the keyring has now. Otherwise a client notices new ones within some seconds.
    pub async fn reload_credentials(&self) {
        let Some(credentials) = self.inner.connection.as_ref().map(|connection| connection.credentials.clone()) else {
            return;
        };
        let reload = blocking(move || credentials.reload());
        // The keyring may be on a network file system. The client keeps trying, and logs failures.
        tokio::time::timeout(Duration::from_secs(1), reload).await.ok();
    }

    /// Connects once more, as a new process with the same settings would, and opens the `changed` files.
    /// Fails with the error that would keep that process waiting, or stop it from restoring their changes.
    pub fn check_reconnect(&self, changed: Vec<InodeId>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let Some(connection) = &self.inner.connection else { return Ok(()) };
            let meta = connect_admitted(&connection.credentials.detached(), None, self.cluster_id()).await?;
            if !meta.endpoint().is_scoped() {
                return Ok(());
            }
            for ino in changed {
                if let Err(error) = meta.query(MetaQuery::Open(ino)).await
                    && error.kind() != ErrorKind::NotFound
                {
                    return Err(error.context(format!("it would lose the writes to file {ino}")));
                }
            }
            Ok(())
        })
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
        self.inner.retry_timeout.awaited_holder()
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
