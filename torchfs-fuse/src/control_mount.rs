//! [`ControlMount`]: the separate mount of `.torchfs` that each read-only mount has.
//!
//! On a read-only mount, the kernel answers most requests itself. It caches names, attributes and pages until they are
//! invalidated, and opens files and directories without a request. The rule: the watcher invalidates the kernel's
//! caches before it confirms a change to metadata. See docs/decisions/0029-read-only-mounts.md of the repository.
//!
//! The kernel refuses all writes on a read-only mount. So `.torchfs` is a symbolic link there, to a separate mount that
//! accepts announced orders and requests.

use crate::MountOptions;
use crate::adapter::{Adapter, AdapterMode};
use crate::attach::attach;
use crate::fs::volume::Volume;
use crate::kept::{ConnectionRole, KeptDevices};
use crate::unmount::{detach_control, device};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use tokio_util::task::TaskTracker;
use torchfs_core::{IoContext, Result};
use torchfs_protocol::private_dir::make_private;

/// Subtype of these mounts: their type is `fuse.torchfs-control`.
const SUBTYPE: &str = "torchfs-control";

/// A mounted `.torchfs`. Dropping it unmounts.
#[derive(Debug)]
pub struct ControlMount {
    dir: PathBuf,
    device: Option<String>,
    /// Ends at the unmount.
    thread: JoinHandle<io::Result<()>>,
}

impl ControlMount {
    /// Mounts `.torchfs` of a volume on the directory `dir`, which it creates.
    /// Fails if the directory cannot be created or mounted on.
    pub fn start(
        dir: &Path,
        volume: Arc<Volume>,
        tasks: TaskTracker,
        options: &MountOptions,
        kept: Option<&mut KeptDevices>,
    ) -> Result<Self> {
        if volume.inherited_journal().is_none() {
            detach_control(dir);
            make_private(dir)?;
        }
        let options = MountOptions { read_only: false, no_exec: true, threads: 1, ..options.clone() };
        let adapter = Adapter::new(volume, AdapterMode::ControlFiles, tasks);
        let attached = attach(&adapter, dir, &options, (SUBTYPE, ConnectionRole::Control), kept);
        let (session, device) = attached.io(|| format!("mount {}", dir.display()))?;
        let thread = std::thread::Builder::new().name("torchfs-control".to_owned());
        let thread = thread.spawn(move || session.join()).inspect_err(|_| detach_control(dir));
        Ok(ControlMount { dir: dir.to_owned(), device, thread: thread.io(|| "cannot start the mount of .torchfs")? })
    }
}

impl Drop for ControlMount {
    fn drop(&mut self) {
        // This process may have outlived its mountpoint, and a later mount there has taken over the directory.
        let is_own = |found| !self.thread.is_finished() && Some(found) == self.device;
        if device(&self.dir).is_none_or(is_own) {
            detach_control(&self.dir);
        }
    }
}
