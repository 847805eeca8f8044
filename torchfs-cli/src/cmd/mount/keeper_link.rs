//! [`KeeperLink`]: the connection of a mount's server to its keeper.
//!
//! The rule: a server that the next one must replace ends without unwinding. A dropped reply would send EIO, and a
//! dropped session would unmount.

use super::link::{HandoverState, Link, Message, NamedDescriptors};
use super::server_process::KEEPER_VARIABLE;
use crate::exit::{CommandError, CommandResult, Exit};
use crate::signal::StopSignals;
use futures::future::join;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Signal, getpid, kill_process, set_parent_process_death_signal};
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::parent_id;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use torchfs_core::IoContext;
use torchfs_core::control::RestartStats;
use torchfs_fuse::{JOURNAL_FORMATS, MountSession};

/// How long a server that ends waits for its keeper to close the descriptors.
const RELEASE_DEADLINE: Duration = Duration::from_secs(2);

/// Messages that wait for the server. A keeper has one upgrade at a time.
const MESSAGES_MAX: usize = 8;

#[derive(Debug)]
pub struct KeeperLink {
    pub pid: u32,
    /// Where the keeper takes upgrades.
    pub address: String,
    pub restarts: RestartStats,
    link: Arc<Link>,
    messages: Mutex<mpsc::Receiver<Message>>,
    _reader: AbortOnDropHandle<()>,
}

/// What earlier servers have left.
#[derive(Debug)]
pub struct Inheritance {
    pub setup: serde_json::Value,
    pub descriptors: NamedDescriptors,
    /// Whether the last server still has its ports.
    pub is_lingering: bool,
}

/// The descriptor of the link, if this process is a server. Programs that a server starts have the variable too.
fn inherited_descriptor() -> Option<RawFd> {
    let value = std::env::var(KEEPER_VARIABLE).ok()?;
    let (keeper, descriptor) = value.split_once(' ')?;
    descriptor.parse().ok().filter(|_| keeper.parse() == Ok(parent_id()))
}

/// Whether a keeper has started this process, whether or not it still runs.
pub fn is_server() -> bool {
    std::env::var_os(KEEPER_VARIABLE).is_some()
}

/// Ends this server, so that the keeper starts another. The status says whether only the cluster was missing.
pub fn abandon(reason: &dyn std::fmt::Display, is_outage: bool) -> ! {
    tracing::error!("this server cannot continue the mount: {reason}");
    std::process::exit(if is_outage { Exit::Unavailable } else { Exit::Failed } as i32)
}

impl KeeperLink {
    /// Connects a [server](is_server). From now on, it gets the signals of its keeper and dies with it.
    pub async fn open(stop: &mut StopSignals) -> CommandResult<(KeeperLink, Option<Inheritance>)> {
        let gone = || CommandError::new(Exit::Failed, format!("the keeper in {KEEPER_VARIABLE} is not the parent"));
        set_parent_process_death_signal(Some(Signal::KILL)).io(|| "follow the keeper")?;
        let descriptor = inherited_descriptor().ok_or_else(gone)?;
        #[expect(unsafe_code, reason = "no Rust value owns an inherited descriptor")]
        // SAFETY: the keeper has left this descriptor open for this process, which takes it only here.
        let socket = unsafe { OwnedFd::from_raw_fd(descriptor) };
        fcntl_setfd(&socket, FdFlags::CLOEXEC).io(|| "follow the keeper")?;
        let link = Arc::new(Link::new(socket).io(|| "follow the keeper")?);
        let Some((Message::Start { handover, address, is_lingering }, descriptors)) = link.receive().await else {
            return Err(gone());
        };
        // The keeper starts its program by the number of a descriptor. `torchfs umount` and pkill(1) need the name.
        let _ = std::fs::write("/proc/self/comm", "torchfs");
        let proc_id = std::fs::read_link("/proc/self").ok().and_then(|own| own.to_str()?.parse().ok());
        link.send(&Message::Started { proc_id });
        abort_if_main_thread_panics();
        let (sender, messages) = mpsc::channel(MESSAGES_MAX);
        let _reader = AbortOnDropHandle::new(tokio::spawn(read(link.clone(), stop.relay(), sender)));
        let HandoverState { setup, restarts } = handover;
        let keeper = KeeperLink { pid: parent_id(), address, restarts, link, messages: messages.into(), _reader };
        Ok((keeper, setup.map(|setup| Inheritance { setup, descriptors, is_lingering })))
    }

    /// Gives the keeper what the next server needs.
    pub fn hold(&self, setup: serde_json::Value, descriptors: &NamedDescriptors) -> std::io::Result<()> {
        let handover = HandoverState { setup: Some(setup), ..HandoverState::default() };
        self.link.send_with(&Message::Hold { handover }, descriptors)
    }

    /// Reports that the mount answers, and prepares upgrades.
    pub async fn serve(&self, mounted: &MountSession) -> ! {
        mounted.serves().await;
        self.link.send(&Message::Serving);
        let mut messages = self.messages.lock().await;
        while let Some(message) = messages.recv().await {
            let Message::Upgrade { formats } = message else { continue };
            let failure = tokio::select! {
                handed_over = self.hand_over(mounted, &formats) => match handed_over {
                    Ok(()) => break,
                    Err(failure) => failure,
                },
                _cancelled = messages.recv() => CommandError::silent(Exit::Interrupted),
            };
            self.link.send(&Message::UpgradeFailed { failure });
        }
        if let Some(client) = mounted.client() {
            crate::cmd::finish_filling(client, crate::cmd::CLEANUP_DEADLINE).await;
            // The next server ends what is left of the lease and the delegation.
            let _ = timeout(RELEASE_DEADLINE, join(client.namespace().leave(), client.close_cache())).await;
        }
        self.link.send(&Message::HandedOver);
        std::future::pending().await
    }

    async fn hand_over(&self, mounted: &MountSession, formats: &[u64]) -> CommandResult {
        if !JOURNAL_FORMATS.last().is_some_and(|own| formats.contains(own)) {
            let failure = CommandError::new(Exit::WrongPeer, "this program cannot read the journal of the mount");
            return Err(failure.hint("unmount it, and mount it again"));
        }
        let waits = |obstacle: &str| self.link.send(&Message::UpgradeWaits { obstacle: obstacle.to_owned() });
        Ok(mounted.hand_over(waits).await?)
    }

    /// Says that no server must follow. Returns when the keeper has let go of the cache directory.
    pub async fn end(self) {
        self.link.send(&Message::Ending);
        let mut messages = self.messages.into_inner();
        let released = async { while !matches!(messages.recv().await, Some(Message::Released) | None) {} };
        let _ = timeout(RELEASE_DEADLINE, released).await;
    }
}

async fn read(link: Arc<Link>, stops: Arc<Semaphore>, messages: mpsc::Sender<Message>) {
    while let Some((message, _)) = link.receive().await {
        match message {
            Message::Stop => stops.add_permits(1),
            Message::Upgrade { .. } | Message::CancelUpgrade | Message::Released => drop(messages.try_send(message)),
            _ => {}
        }
    }
    let _ = kill_process(getpid(), Signal::KILL);
}

/// Other threads catch their panics, and fail one request.
fn abort_if_main_thread_panics() {
    let (main, report) = (std::thread::current().id(), std::panic::take_hook());
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        if std::thread::current().id() == main {
            std::process::abort();
        }
    }));
}
