//! [`serve`]: accepts connections until the agent is idle or stopped.

use crate::answer::RequestError;
use crate::connection::AgentInfo;
use crate::frame::FrameStream;
use crate::location::{AgentFiles, AgentLock};
use crate::receipt::CommitAcknowledgement;
use crate::request::{CAPABILITIES, PROTOCOL};
use crate::session::serve_connection;
use crate::state::AgentState;
use crate::stopping::stop_after_uploads;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};
use torchfs_core::{Client, IoContext, Result};

/// Most connections. With a low limit on open files, they get a half of it.
const CONNECTIONS_MAX: usize = 4096;

/// Time between two checks of the idle time and the socket.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Time between two looks at a queue with changes. A kill within it makes programs report a loss that is none.
const RECEIPT_INTERVAL: Duration = Duration::from_millis(20);

/// How long an agent that ends waits for the requests that it has received.
const REQUESTS_DEADLINE: Duration = Duration::from_secs(5);

/// Pause after a connection could not be accepted, as without descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Settings of an agent.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AgentSettings {
    /// The agent ends after this time without a connection, and without a request of its cache group. Default: five
    /// minutes.
    pub idle: Duration,
    /// The metadata nodes of the client, by which commands find the agent while the cluster does not answer.
    pub metadata_addrs: Vec<String>,
    /// The agent reports these as [`AgentInfo::settings`].
    pub shown: BTreeMap<String, String>,
}

impl Default for AgentSettings {
    fn default() -> Self {
        AgentSettings { idle: Duration::from_secs(300), metadata_addrs: Vec::new(), shown: BTreeMap::new() }
    }
}

/// Serves a client on the socket of `files`, until the agent is idle, a peer stops it, or `stop` is ready. `_running` is
/// the result of [`AgentFiles::lock_running`], so a socket that exists is stale. The client gets
/// [write-back](Client::allow_write_back), and its queue is committed before this returns. Once stopped, it serves on
/// while uploads are open, for a limited time.
/// Fails if the socket cannot be created, or if queued changes could not be committed: see [`Client::sync`].
pub async fn serve(
    client: Client,
    (files, _running): (&AgentFiles, &AgentLock),
    settings: AgentSettings,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    client.vfs().start_queue();
    let info = AgentInfo {
        protocol: PROTOCOL,
        capabilities: CAPABILITIES.map(str::to_owned).into(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pid: std::process::id(),
        cluster: client.namespace().cluster_id().await?.to_string(),
        metadata_addrs: settings.metadata_addrs,
        cache_dir: client.cache_dir().map(|dir| dir.display().to_string()),
        instance: format!("{:016x}", rand::random::<u64>()),
        settings: settings.shown,
    };
    let mut socket = BoundSocket::bind(files)?;
    tracing::info!("process {} serves cluster {} on {}", info.pid, info.cluster, files.socket().display());
    let receipt = CommitAcknowledgement::new(files.socket(), &info.instance);
    let (agent, mut connections) = (Arc::new(AgentState::new(client, info, receipt)), JoinSet::new());
    let reason = tokio::select! {
        reason = accept_while_used(&agent, &mut socket, &mut connections, settings.idle) => reason,
        reason = stop_after_uploads(&agent, stop) => reason,
    };
    tracing::info!("the agent ends: {reason}");
    let _lock = socket.lock.take();
    drop(socket);
    agent.closing.cancel();
    // The rest is cancelled below.
    timeout(REQUESTS_DEADLINE, async { while connections.join_next().await.is_some() {} }).await.ok();
    connections.shutdown().await;
    agent.handles.clear();
    let appended = agent.appends.close().await;
    tokio::join!(agent.release_discarded(), agent.client.namespace().leave(), agent.client.close_cache());
    let synced = agent.client.sync_all_jobs().await;
    // Appends that were given up are no longer counted.
    synced.and(appended.inspect(|()| agent.confirm_stored()))
}

/// Returns why no more connections are expected.
async fn accept_while_used(
    agent: &Arc<AgentState>,
    socket: &mut BoundSocket<'_>,
    connections: &mut JoinSet<()>,
    idle: Duration,
) -> &'static str {
    let connections_max = CONNECTIONS_MAX.min(torchfs_protocol::descriptors::limit() / 2);
    let (mut accepted, mut used, mut checks) = (0, Instant::now(), interval(CHECK_INTERVAL));
    loop {
        tokio::select! {
            biased;
            Some(_) = connections.join_next() => used = Instant::now(),
            next = socket.listener.accept() => match next {
                Ok((stream, _)) if connections.len() >= connections_max => refuse(stream, connections_max).await,
                Ok((stream, _)) => {
                    accepted += 1;
                    connections.spawn(serve_connection(agent.clone(), stream, accepted));
                }
                Err(error) => {
                    tracing::warn!(%error, "a connection was not accepted");
                    sleep(ACCEPT_PAUSE).await;
                }
            },
            () = sleep(RECEIPT_INTERVAL), if agent.receipt.is_pending() => {}
            _ = checks.tick() => {
                // The program that held a dataset may have ended.
                agent.datasets.trim();
                let may_end = connections.is_empty();
                used = used.max(agent.client.last_served().unwrap_or(used));
                // A directory that was removed after its job must stay removed.
                if may_end && !socket.files.socket().parent().is_some_and(Path::exists) {
                    return "its directory was removed";
                }
                match socket.restore() {
                    Err(_) if may_end => return "its socket was removed",
                    _ if may_end && used.elapsed() >= idle && !agent.has_only_copy() => return "it is idle",
                    _ => agent.receipt.restore(),
                }
            }
        }
        agent.confirm_stored();
        agent.counters.connections.store(connections.len() as u64, Relaxed);
    }
}

/// The answer fits into the buffer of a new socket, so this does not wait for the peer.
async fn refuse(stream: UnixStream, limit: usize) {
    let refusal = RequestError::new(Errno::MFILE, format!("the agent has {limit} connections, which is its limit"));
    // The peer may be gone already.
    FrameStream::new(stream).answer(refusal.header()).await.ok();
}

/// A listening socket. Dropping it removes its name.
struct BoundSocket<'a> {
    files: &'a AgentFiles,
    inode: u64,
    listener: UnixListener,
    /// Replaces the lock of the running agent, if that has lost its name.
    lock: Option<AgentLock>,
}

impl<'a> BoundSocket<'a> {
    fn bind(files: &'a AgentFiles) -> Result<Self> {
        let path = files.socket();
        // If a stale socket stays, binding reports it.
        std::fs::remove_file(path).ok();
        let bind = || -> std::io::Result<Self> {
            let listener = UnixListener::bind(path)?;
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
            Ok(BoundSocket { files, inode: path.metadata()?.ino(), listener, lock: None })
        };
        bind().io(|| format!("listen on {}", path.display()))
    }

    fn has_name(&self) -> bool {
        self.files.socket().metadata().is_ok_and(|found| found.ino() == self.inode)
    }

    /// Binds again after the name or its directory was removed, as cleaners of /tmp do. Fails if another socket has the
    /// name.
    fn restore(&mut self) -> std::io::Result<()> {
        if self.files.socket().try_exists()? {
            return if self.has_name() { Ok(()) } else { Err(std::io::ErrorKind::AlreadyExists.into()) };
        }
        let lock = self.files.restore()?.or(self.lock.take());
        *self = BoundSocket::bind(self.files)?;
        self.lock = lock;
        Ok(())
    }
}

impl Drop for BoundSocket<'_> {
    fn drop(&mut self) {
        if self.has_name() {
            // The next agent removes a socket that stays.
            std::fs::remove_file(self.files.socket()).ok();
        }
    }
}
