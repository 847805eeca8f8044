//! [`serve`]: accepts connections until the agent is idle or stopped.

use crate::answer::RequestError;
use crate::connection::AgentInfo;
use crate::frame::FrameStream;
use crate::location::{AgentFiles, AgentLock};
use crate::request::PROTOCOL;
use crate::session::serve_connection;
use crate::state::AgentState;
use rustix::io::Errno;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep};
use torchfs_core::{Client, IoContext, Result};

/// Most connections. With a low limit on open files, they get a half of it.
const CONNECTIONS_MAX: usize = 4096;

/// Time between two checks of the idle time and the socket.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Pause after a connection could not be accepted, as without descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Settings of an agent.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AgentSettings {
    /// The agent ends after this time without a connection. Default: five minutes.
    pub idle: Duration,
    /// The metadata nodes of the client, by which commands find the agent while the cluster does not answer.
    pub metadata_addrs: Vec<String>,
}

impl Default for AgentSettings {
    fn default() -> Self {
        AgentSettings { idle: Duration::from_secs(300), metadata_addrs: Vec::new() }
    }
}

/// Serves a client on the socket of `files`, until the agent is idle, a peer stops it, or `stop` is ready. `_running` is
/// the result of [`AgentFiles::lock_running`], so a socket that exists is stale. The client gets
/// [write-back](Client::allow_write_back), and its queue is committed before this returns.
///
/// # Errors
/// If the socket cannot be created, or if queued changes could not be committed: see [`Client::sync`].
pub async fn serve(
    client: Client,
    (files, _running): (&AgentFiles, &AgentLock),
    settings: AgentSettings,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    client.allow_write_back().await;
    let info = AgentInfo {
        protocol: PROTOCOL,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pid: std::process::id(),
        cluster: client.namespace().cluster_id().await?.to_string(),
        metadata_addrs: settings.metadata_addrs,
        cache_dir: client.cache_dir().map(|dir| dir.display().to_string()),
    };
    let mut socket = BoundSocket::bind(files.socket())?;
    tracing::info!("process {} serves cluster {} on {}", info.pid, info.cluster, files.socket().display());
    let (agent, mut connections) = (Arc::new(AgentState::new(client, info)), JoinSet::new());
    let reason = tokio::select! {
        reason = accept_while_used(&agent, &mut socket, &mut connections, settings.idle) => reason,
        () = agent.stop.cancelled() => "a program has stopped it",
        () = pin!(stop) => "a signal has stopped it",
    };
    tracing::info!("the agent ends: {reason}");
    drop(socket);
    connections.shutdown().await;
    agent.handles.clear();
    tokio::join!(agent.release_discarded(), agent.client.namespace().leave());
    agent.client.sync().await
}

/// Returns why no more connections are expected.
async fn accept_while_used(
    agent: &Arc<AgentState>,
    socket: &mut BoundSocket<'_>,
    connections: &mut JoinSet<()>,
    idle: Duration,
) -> &'static str {
    let connections_max = CONNECTIONS_MAX.min(torchfs_core::descriptors::limit() / 2);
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
            _ = checks.tick() => match (socket.restore(), connections.is_empty()) {
                (Err(_), true) => return "its socket was removed",
                (_, true) if used.elapsed() >= idle => return "it is idle",
                _ => {}
            },
        }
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
    path: &'a Path,
    inode: u64,
    listener: UnixListener,
}

impl<'a> BoundSocket<'a> {
    fn bind(path: &'a Path) -> Result<Self> {
        // If a stale socket stays, binding reports it.
        std::fs::remove_file(path).ok();
        let bind = || -> std::io::Result<Self> {
            let listener = UnixListener::bind(path)?;
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
            Ok(BoundSocket { path, inode: path.metadata()?.ino(), listener })
        };
        bind().io(|| format!("listen on {}", path.display()))
    }

    fn has_name(&self) -> bool {
        self.path.metadata().is_ok_and(|found| found.ino() == self.inode)
    }

    /// Binds again after the name was removed, as cleaners of /tmp do. Fails if another socket has the name.
    fn restore(&mut self) -> std::io::Result<()> {
        match self.path.try_exists()? {
            true if self.has_name() => return Ok(()),
            true => return Err(std::io::ErrorKind::AlreadyExists.into()),
            false => *self = BoundSocket::bind(self.path)?,
        }
        Ok(())
    }
}

impl Drop for BoundSocket<'_> {
    fn drop(&mut self) {
        if self.has_name() {
            // The next agent removes a socket that stays.
            std::fs::remove_file(self.path).ok();
        }
    }
}
