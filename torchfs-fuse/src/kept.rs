//! [`KeptMount`]: a mount whose descriptors another process holds, so that it outlives this one. The program `torchfs`
//! has that process: see docs/decisions/0107-surviving-mount.md of the repository.

use crate::journal::MountJournal;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::watch;
use torchfs_core::Error;
use torchfs_core::control::RestartStats;

/// The names of the device and its clone, for the files and for `.torchfs`. A keeper of any later release passes them on.
const NAMES: [[&str; 2]; 2] = [["files", "files-clone"], ["control", "control-clone"]];

/// What a server knows of its keeper.
#[derive(Debug)]
pub struct KeptMount {
    /// Inherited if the file system is mounted already.
    pub journal: &'static MountJournal,
    /// For `.torchfs/stats`.
    pub restarts: RestartStats,
    /// The id of the keeper's process.
    pub keeper_pid: u32,
    /// Where it takes upgrades.
    pub keeper_address: String,
    /// The cache directory of the client.
    pub cache_dir: PathBuf,
    /// How long a request waits for the takeover.
    pub retry_timeout: Duration,
    /// Those of its [`Takeover`](torchfs_core::client::Takeover).
    pub refusals: watch::Sender<Option<Error>>,
    /// Ends the process if it cannot take over. It must neither reply to a request nor unmount.
    pub abandon: fn(&Error) -> !,
}

/// What each server passes to the next, besides the journal.
#[derive(Debug, Default)]
pub struct KeptDevices {
    /// The devices, among other descriptors.
    pub descriptors: BTreeMap<String, OwnedFd>,
    /// Their numbers in the table of mounts. The mountpoints may have other mounts by now.
    pub numbers: [Option<String>; 2],
}

/// The descriptors of one connection that outlive its server.
#[derive(Debug, Default)]
pub struct KeptConnection {
    /// `None` before the file system is mounted.
    pub device: Option<OwnedFd>,
    /// What the server reads, if the kernel cannot resend.
    pub clone: Option<OwnedFd>,
}

/// One of the two connections of a mount.
#[derive(Clone, Copy, Debug)]
pub enum ConnectionRole {
    Files,
    Control,
}

impl KeptDevices {
    pub(crate) fn take(&mut self, role: ConnectionRole) -> KeptConnection {
        let [device, clone] = NAMES[role as usize].map(|name| self.descriptors.remove(name));
        KeptConnection { device, clone }
    }

    pub(crate) fn put(&mut self, role: ConnectionRole, KeptConnection { device, clone }: KeptConnection) {
        let named = NAMES[role as usize].into_iter().zip([device, clone]);
        self.descriptors.extend(named.filter_map(|(name, descriptor)| Some((name.to_owned(), descriptor?))));
    }
}
