//! `torchfs mount --upgrade`: asks the keeper of a mount to run this program as its server.

use super::link::{Descriptors, Link, Message};
use super::server_process::own_program;
use crate::args::GlobalArgs;
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::printable;
use rustix::fs::{fstat, major, minor};
use rustix::net::SocketAddrUnix;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use torchfs_core::IoContext;
use torchfs_core::blocking::blocking;
use torchfs_fuse::{JOURNAL_FORMATS, keeper_address};

/// Longer than the old server waits for its files, and the keeper for the new one.
const UPGRADE_DEADLINE: Duration = Duration::from_secs(12 * 60);

pub async fn run(global: &GlobalArgs, mountpoint: PathBuf) -> CommandResult {
    let shown = mountpoint.display().to_string();
    let (address, device) = blocking(move || keeper_address(&mountpoint)).await?;
    let program = own_program().io(|| "open this program")?;
    let own_device = fstat(&program).io(|| "open this program")?.st_dev;
    if device == format!("{}:{}", major(own_device), minor(own_device)) {
        let failure = CommandError::usage("this program lies on the mount, so its server would wait for itself");
        return Err(failure.hint("copy it to a local disk first"));
    }
    let address = SocketAddrUnix::new_abstract_name(address.as_bytes()).map_err(std::io::Error::from);
    let keeper = address.and_then(|address| Link::connect(&address));
    let keeper = keeper.io(|| format!("reach the keeper of {shown}, which needs its network namespace"))?;
    let request = Message::Upgrade { formats: JOURNAL_FORMATS.to_vec() };
    // A keeper that refuses this user has closed the connection, and its answer follows.
    let _ = keeper.send_with(&request, &Descriptors::from([("program".to_owned(), program)]));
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
    Err(CommandError::new(Exit::Unavailable, "its keeper does not answer").context(shown))
}
