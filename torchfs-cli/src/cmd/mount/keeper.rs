//! The keeper: the process `torchfs mount`. It starts the server of the mount, holds the descriptors that this sends,
//! and passes them to the next server if this one dies or is upgraded. It understands none of them.
//!
//! The rules: never two servers at once, and no file on the mount in this process.

use super::background::reopen_log;
use super::holder::HolderLink;
use super::link::{HandoverState, Link, Message, NamedDescriptors, receive_if_linked};
use super::server_process::{ServerCommand, ServerEnd, ServerProcess, own_program};
use super::upgrade::UpgradeSocket;
use crate::args::{MountArgs, own_words};
use crate::cmd::agent::absolute_paths;
use crate::cmd::service_manager;
use crate::exit::{CommandError, CommandResult, Exit};
use crate::signal::StopSignals;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};
use torchfs_core::IoContext;

/// A server that has answered requests for less than this counts towards a crash loop.
const SERVED_MIN: Duration = Duration::from_secs(1);

/// How long the server of a new program may take until it answers requests.
const TRIAL_DEADLINE: Duration = Duration::from_secs(60);

/// How long the command of a failed upgrade waits until the old program answers requests again.
const ROLLBACK_DEADLINE: Duration = Duration::from_secs(30);

/// How long a command may take to send its request.
const REQUEST_DEADLINE: Duration = Duration::from_secs(1);

struct Keeper {
    command: ServerCommand,
    program: OwnedFd,
    handover: HandoverState,
    descriptors: NamedDescriptors,
    holder: Option<HolderLink>,
    /// Where commands ask for an upgrade. `None` if it could not be made.
    socket: Option<UpgradeSocket>,
    upgrade: Option<PendingUpgrade>,
    rollback: Option<PendingRollback>,
    /// The signals so far. Each server gets all of them.
    stops: u32,
    is_background: bool,
    /// Where a mount in the background has its log. Each server inherits it from this process.
    log_dir: Option<PathBuf>,
}

struct PendingUpgrade {
    /// `None` once the command has gone.
    command: Option<Link>,
    program: OwnedFd,
    /// Set when the old server is killed. The new one must answer requests by then.
    trial_end: Option<Instant>,
}

/// An upgrade that has failed without a server. Its command learns that when it is clear what has become of the mount.
struct PendingRollback {
    command: Link,
    failure: CommandError,
    deadline: Instant,
}

/// What a server has said.
#[derive(Default)]
struct ServerProgress {
    serves_since: Option<Instant>,
    is_handed_over: bool,
    /// It has said nothing until the end of its trial.
    is_late: bool,
}

/// Runs servers until one ends the mount. The result is that of the last.
pub async fn run(args: &MountArgs, stop: &mut StopSignals) -> CommandResult {
    let mut keeper = Keeper::new(args).io(|| "prepare the server of the mount")?;
    if let Some(socket) = &args.keeper {
        let Some(linked) = stop.before(HolderLink::connect(socket)).await else { return Ok(()) };
        let holder;
        (holder, keeper.handover, keeper.descriptors) = linked?;
        keeper.holder = Some(holder);
        if keeper.is_holding() {
            keeper.note_restart("container", "has ended with its container");
        }
    }
    let (mut quick_deaths, mut is_lingering) = (0, false);
    loop {
        let (mut progress, began) = (ServerProgress::default(), Instant::now());
        let end = keeper.run_server(&mut progress, is_lingering, stop).await;
        if !keeper.is_holding() {
            return outcome(&end.io(|| "run the server of the mount")?);
        }
        is_lingering = end.as_ref().is_ok_and(|end| end.is_lingering);
        if progress.is_handed_over {
            keeper.note_restart("upgrade", "was replaced for an upgrade");
            continue;
        }
        // With `-o soft`, a server gives up if the cluster fails during its takeover. That is no further restart.
        let has_waited = progress.serves_since.is_none() && began.elapsed() >= SERVED_MIN && !keeper.is_on_trial();
        if has_waited && end.as_ref().is_ok_and(|end| end.status.code() == Some(Exit::Unavailable as i32)) {
            keeper.roll_back(CommandError::new(Exit::Unavailable, "the cluster does not respond"));
            continue;
        }
        let (cause, mut what) =
            end.map_or_else(|error| ("crash", format!("could not run ({error})")), |end| end.cause());
        if progress.is_late {
            what = format!("has not responded within {} s, for which it needs the cluster", TRIAL_DEADLINE.as_secs());
        }
        let is_trial = keeper.is_on_trial();
        let subject = if is_trial { "the new program" } else { "the server of the mount" };
        keeper.roll_back(CommandError::new(Exit::Failed, format!("{subject} {what}")));
        let has_served = progress.serves_since.is_some_and(|since| since.elapsed() >= SERVED_MIN);
        quick_deaths = if has_served || is_trial { 0 } else { quick_deaths + 1 };
        if quick_deaths >= args.restarts_max() && !has_served {
            keeper.release();
            let message = format!("its server {what}, and has not served for a second {quick_deaths} times in a row");
            return Err(CommandError::new(Exit::Failed, message).hint("the log has the cause; then mount it again"));
        }
        keeper.note_restart(cause, &what);
    }
}

/// The result of a server that has not mounted, or has ended the mount. It has printed its own error.
fn outcome(end: &ServerEnd) -> CommandResult {
    let code = end.status.code().and_then(|code| Exit::from_code(code.try_into().ok()?));
    match (code, end.status.signal()) {
        (Some(Exit::Ok), _) | (_, Some(libc::SIGINT | libc::SIGTERM)) => Ok(()),
        (Some(exit), _) => Err(CommandError::silent(exit)),
        (None, _) => Err(CommandError::new(Exit::Failed, format!("its server {}", end.cause().1))),
    }
}

impl Keeper {
    fn new(args: &MountArgs) -> std::io::Result<Keeper> {
        let socket = UpgradeSocket::bind().inspect_err(|error| tracing::warn!("the mount cannot be upgraded: {error}"));
        Ok(Keeper {
            command: ServerCommand { words: own_words(), variables: absolute_paths().collect() },
            program: own_program()?,
            handover: HandoverState::default(),
            descriptors: NamedDescriptors::new(),
            holder: None,
            socket: socket.ok(),
            upgrade: None,
            rollback: None,
            stops: 0,
            is_background: args.serve_background,
            log_dir: args.cache_dir().filter(|_| args.serve_background).map(PathBuf::from),
        })
    }

    fn is_holding(&self) -> bool {
        self.handover.setup.is_some()
    }

    fn is_on_trial(&self) -> bool {
        self.upgrade.as_ref().is_some_and(|upgrade| upgrade.trial_end.is_some())
    }

    fn note_restart(&mut self, cause: &str, what: &str) {
        if let Some(dir) = &self.log_dir {
            reopen_log(dir);
        }
        tracing::warn!("the server of the mount {what}: programs wait for the next one");
        let restarts = &mut self.handover.restarts;
        restarts.count += 1;
        *restarts.causes.entry(cause.to_owned()).or_default() += 1;
        restarts.last = Some(format!("the server {what}"));
        self.deposit();
    }

    fn deposit(&self) {
        self.holder.iter().for_each(|holder| holder.deposit(&self.handover, &self.descriptors));
    }

    /// Without a server, programs then get ENOTCONN.
    fn release(&mut self) {
        (self.handover.setup, self.descriptors) = (None, NamedDescriptors::new());
        self.holder.take().into_iter().for_each(HolderLink::release);
        self.fail_upgrade(CommandError::new(Exit::Failed, "the mount has ended"));
        self.end_rollback("the mount has ended: see its log");
    }

    /// Starts a server, and returns after its end.
    async fn run_server(
        &mut self,
        progress: &mut ServerProgress,
        is_lingering: bool,
        stop: &mut StopSignals,
    ) -> std::io::Result<ServerEnd> {
        let program = self.upgrade.as_ref().map_or(&self.program, |upgrade| &upgrade.program);
        let (mut server, link) = ServerProcess::spawn(program, &self.command)?;
        let address = self.socket.as_ref().map(|socket| socket.path.display().to_string()).unwrap_or_default();
        let start = Message::Start { handover: self.handover.clone(), address, is_lingering };
        if link.send_with(&start, &self.descriptors).is_err() {
            server.kill();
        }
        (0..self.stops).for_each(|_| link.send(&Message::Stop));
        let mut is_linked = true;
        loop {
            let trial_end = self.upgrade.as_ref().and_then(|upgrade| upgrade.trial_end);
            let command = self.upgrade.as_ref().and_then(|upgrade| upgrade.command.as_ref());
            let rollback_end = self.rollback.as_ref().map(|rollback| rollback.deadline);
            tokio::select! {
                biased;
                received = link.receive(), if is_linked => match received {
                    Some((message, descriptors)) => self.obey(message, descriptors, (&mut server, &link), progress),
                    None => is_linked = false,
                },
                end = server.end() => return end,
                () = stop.next() => {
                    self.stops += 1;
                    link.send(&Message::Stop);
                }
                () = HolderLink::relink(self.holder.as_mut()) => self.deposit(),
                None = receive_if_linked(command) => {
                    self.upgrade.iter_mut().for_each(|upgrade| upgrade.command = None);
                    link.send(&Message::CancelUpgrade);
                }
                () = sleep_until(trial_end.unwrap_or_else(Instant::now)), if trial_end.is_some() => {
                    progress.is_late = true;
                    server.kill();
                    return server.end().await;
                }
                () = sleep_until(rollback_end.unwrap_or_else(Instant::now)), if rollback_end.is_some() => {
                    self.end_rollback("the old program was started again, and does not serve yet: see its log");
                }
                Ok(command) = UpgradeSocket::accept(self.socket.as_ref()) => self.begin_upgrade(command, &link, progress).await,
            }
        }
    }

    fn obey(
        &mut self,
        message: Message,
        descriptors: NamedDescriptors,
        (server, link): (&mut ServerProcess, &Link),
        progress: &mut ServerProgress,
    ) {
        // Programs then wait on the mount, and no longer find the bare directory. A server without a journal holds nothing.
        if matches!(message, Message::Hold { .. } | Message::Serving) && !self.is_background {
            service_manager::notify_ready();
        }
        match message {
            Message::Started { proc_id } => server.proc_id = proc_id,
            Message::Hold { handover } => {
                (self.handover.setup, self.descriptors) = (handover.setup, descriptors);
                self.deposit();
                // The working directory would keep its file system busy.
                if self.is_background
                    && let Err(error) = std::env::set_current_dir("/")
                {
                    tracing::warn!("cannot leave the working directory: {error}");
                }
            }
            Message::Serving => {
                progress.serves_since = Some(Instant::now());
                self.end_rollback("the old program keeps running");
                if let Some(upgrade) = self.upgrade.take_if(|upgrade| upgrade.trial_end.is_some()) {
                    self.program = upgrade.program;
                    upgrade.command.inspect(|command| command.send(&Message::Upgraded));
                }
            }
            Message::Ending => {
                server.is_ending = true;
                self.release();
                link.send(&Message::Released);
            }
            Message::UpgradeWaits { .. } => {
                self.upgrade.iter().flat_map(|it| &it.command).for_each(|it| it.send(&message))
            }
            Message::UpgradeFailed { failure } => self.fail_upgrade(failure),
            Message::HandedOver => {
                progress.is_handed_over = true;
                self.upgrade.iter_mut().for_each(|upgrade| upgrade.trial_end = Some(Instant::now() + TRIAL_DEADLINE));
                server.kill();
            }
            _ => {}
        }
    }

    async fn begin_upgrade(&mut self, command: Link, server: &Link, progress: &ServerProgress) {
        let refuse =
            |exit, text: &str| command.send(&Message::UpgradeFailed { failure: CommandError::new(exit, text) });
        if !command.is_trusted() {
            return refuse(Exit::Permission, "only root and the user who has mounted it can upgrade a mount");
        }
        let request = timeout(REQUEST_DEADLINE, command.receive()).await.ok().flatten();
        let Some((request @ Message::Upgrade { .. }, mut descriptors)) = request else { return };
        match descriptors.remove("program") {
            _ if self.upgrade.is_some() || self.rollback.is_some() => {
                refuse(Exit::Unavailable, "another upgrade is in progress")
            }
            Some(program) => {
                if progress.serves_since.is_none() {
                    command.send(&Message::UpgradeWaits { obstacle: "the server to reach the cluster".to_owned() });
                }
                server.send(&request);
                self.upgrade = Some(PendingUpgrade { command: Some(command), program, trial_end: None });
            }
            None => refuse(Exit::Usage, "the request names no program"),
        }
    }

    fn roll_back(&mut self, failure: CommandError) {
        if let Some(command) = self.upgrade.take().and_then(|upgrade| upgrade.command) {
            self.rollback = Some(PendingRollback { command, failure, deadline: Instant::now() + ROLLBACK_DEADLINE });
        }
    }

    fn end_rollback(&mut self, outcome: &str) {
        if let Some(PendingRollback { command, failure, .. }) = self.rollback.take() {
            let failure = CommandError::new(failure.exit, format!("{}; {outcome}", failure.message));
            command.send(&Message::UpgradeFailed { failure });
        }
    }

    fn fail_upgrade(&mut self, failure: CommandError) {
        let command = self.upgrade.take().and_then(|upgrade| upgrade.command);
        command.inspect(|command| command.send(&Message::UpgradeFailed { failure }));
    }
}
