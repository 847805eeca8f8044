//! Invalidates and fills the kernel's caches by FUSE notifications.

use crate::fs::kernel_cache::KernelNotifier;
use crate::fs::kernel_release::KernelRelease;
use fuser::{INodeNo, Notifier};
use std::ffi::OsStr;
use std::io::{ErrorKind, Result};
use std::os::unix::ffi::OsStrExt;
use torchfs_core::InodeId;
use torchfs_protocol::meta::Name;

/// The notifications of one connection to the kernel.
#[derive(Debug)]
pub struct FuseNotifier {
    pub notifier: Notifier,
    pub release: KernelRelease,
}

impl KernelNotifier for FuseNotifier {
    fn invalidate_inode(&self, ino: InodeId, offset: i64, len: i64) -> Result<()> {
        self.notifier.inval_inode(INodeNo(ino.0), offset, len)
    }

    fn invalidate_name(&self, parent: InodeId, name: &Name) -> Result<()> {
        self.notifier.inval_entry(INodeNo(parent.0), OsStr::from_bytes(name.as_bytes()))
    }

    /// Linux before 6.2 does not support this. There, the name is dropped, which also unmounts file systems below it.
    fn expire_name(&self, parent: InodeId, name: &Name) -> Result<()> {
        let expired = self.notifier.expire_entry(INodeNo(parent.0), OsStr::from_bytes(name.as_bytes()));
        expired.or_else(|error| match error.kind() {
            ErrorKind::Unsupported => self.invalidate_name(parent, name),
            _ => Err(error),
        })
    }

    fn expire_all_names(&self) -> Result<()> {
        if self.release < KernelRelease::NAME_EPOCHS {
            Err(ErrorKind::Unsupported.into())
        } else {
            self.notifier.inc_epoch()
        }
    }

    fn store_pages(&self, ino: InodeId, pages: &[u8]) -> Result<()> {
        self.notifier.store(INodeNo(ino.0), 0, pages)
    }
}
