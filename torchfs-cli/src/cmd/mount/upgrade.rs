//! `torchfs mount --upgrade`: asks the keeper of a mount to run this program as its server.

use super::link::{Link, LinkListener, Message, NamedDescriptors, at_path};
use super::server_process::own_program;
use crate::args::{GlobalArgs, own_words};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::printable;
use rustix::fs::{fstat, major, minor};
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use torchfs_core::IoContext;
use torchfs_fuse::{JOURNAL_FORMATS, keeper_address, runtime_dir};
use torchfs_protocol::blocking::blocking;

/// Longer than the old server waits for its files, and the keeper for the new one.
const UPGRADE_DEADLINE: Duration = Duration::from_secs(12 * 60);

/// The socket of a keeper. It is a file, because every container on the machine's network could reach an abstract one,
/// and have its program run with the rights of the mount.
pub struct UpgradeSocket {
    pub path: PathBuf,
    listener: LinkListener,
}

impl UpgradeSocket {
    pub fn bind() -> torchfs_core::Result<Self> {
        let path = runtime_dir().join(format!("torchfs-{:016x}.keeper", rand::random::<u64>()));
        let path = std::path::absolute(&path).unwrap_or(path);
        let listener = at_path(&path, LinkListener::bind).io(|| format!("listen on {}", path.display()))?;
        Ok(UpgradeSocket { path, listener })
    }

    /// Waits forever without a socket.
    pub async fn accept(socket: Option<&Self>) -> io::Result<Link> {
        match socket {
            Some(socket) => socket.listener.accept().await,
            None => std::future::pending().await,
        }
    }
}

impl Drop for UpgradeSocket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

pub async fn run(global: &GlobalArgs, mountpoint: PathBuf) -> CommandResult {
    // Clap would refuse their environment variables too.
    let is_setting = |word: &String| ["--cache-", "--memory", "--group-"].iter().any(|flag| word.starts_with(flag));
    let words = own_words().into_iter().map(|word| word.to_string_lossy().into_owned());
    if let Some(flag) = words.take_while(|word| word != "--").find(is_setting) {
        let failure = CommandError::usage(format!("an upgrade keeps the settings of the mount, so it takes no {flag}"));
        return Err(failure.hint("unmount it, and mount it with the new setting"));
    }
    let shown = mountpoint.display().to_string();
    let (address, device) = blocking(move || keeper_address(&mountpoint)).await?;
    let program = own_program().io(|| "open this program")?;
    let own_device = fstat(&program).io(|| "open this program")?.st_dev;
    if device == format!("{}:{}", major(own_device), minor(own_device)) {
        let failure = CommandError::usage("this program lies on the mount, so its server would wait for itself");
        return Err(failure.hint("copy it to a local disk first"));
    }
    if address.is_empty() {
        return Err(CommandError::new(Exit::Failed, "its keeper has no socket: see its log").context(shown));
    }
    let keeper = at_path(address.as_ref(), Link::connect).io(|| format!("reach the keeper of {shown} at {address}"))?;
    let request = Message::Upgrade { formats: JOURNAL_FORMATS.to_vec() };
    // A keeper that refuses this user has closed the connection, and its answer follows.
    let _ = keeper.send_with(&request, &NamedDescriptors::from([("program".to_owned(), program)]));
    let end = Instant::now() + UPGRADE_DEADLINE;
    while let Ok(Some((message, _))) = timeout_at(end, keeper.receive()).await {
        match message {
            Message::UpgradeWaits { obstacle } => remark!(global, "waiting for {}", printable(obstacle.as_bytes())),
            Message::UpgradeFailed { failure } => return Err(failure.context(shown)),
            Message::Upgraded => {
                remark!(global, "{shown} is now served by torchfs {}", env!("CARGO_PKG_VERSION"));
                return Ok(());
            }
            _ => {}
        }
    }
    Err(CommandError::new(Exit::Unavailable, "its keeper does not respond").context(shown))
}
