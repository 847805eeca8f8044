//! Chooses the features and limits of a connection to the kernel.

use super::Adapter;
use crate::fs::kernel_cache::READAHEAD_BYTES;
use crate::fs::kernel_release::KernelRelease;
use fuser::{InitFlags, KernelConfig};
use std::sync::atomic::Ordering;

/// Maximum size of a write request.
const WRITE_BYTES_MAX: u32 = 1024 * 1024;

/// No request or reply is larger, with its headers. Reads have the limit of writes or of readahead, whichever is higher.
pub const MESSAGE_BYTES_MAX: usize =
    4096 + if WRITE_BYTES_MAX > READAHEAD_BYTES { WRITE_BYTES_MAX } else { READAHEAD_BYTES } as usize;

impl Adapter {
    /// Answers FUSE_INIT.
    pub fn configure(&self, config: &mut KernelConfig) {
        // With FUSE_SETXATTR_EXT, a server of another release that takes the connection over would misread requests.
        config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);
        // Without FUSE_ASYNC_DIO, a thread has one direct request in flight, also with io_uring or libaio. With it, the
        // parts of a direct write could arrive out of order. So only a read-only mount keeps this default of fuser.
        if !self.skips_open() {
            config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        }
        // Without FUSE_ATOMIC_O_TRUNC, the kernel would truncate by a separate request, as for truncate(2), not through
        // the handle. The old version would be lost before the new one is closed. With the flag, `open` must check
        // whether the file is a running program.
        let wanted = [
            InitFlags::FUSE_ATOMIC_O_TRUNC,
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_AUTO_INVAL_DATA,
            InitFlags::FUSE_CACHE_SYMLINKS,
        ];
        let locks = [InitFlags::FUSE_POSIX_LOCKS, InitFlags::FUSE_FLOCK_LOCKS];
        // Without open requests, the kernel does not report that a file is closed, so its locks would never end.
        let locks = if self.volume.has_local_locks || self.skips_open() { &[][..] } else { &locks };
        let mut agreed = InitFlags::empty();
        for &flag in wanted.iter().chain(locks) {
            agreed |= flag;
            if config.add_capabilities(flag).is_err() {
                tracing::debug!("the kernel does not offer {flag:?}");
            }
        }
        let maps_direct_handles = self.volume.kernel_release >= KernelRelease::DIRECT_MAPPINGS
            && config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP).is_ok();
        self.volume.maps_direct_handles.store(maps_direct_handles, Ordering::Relaxed);
        agreed.set(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP, maps_direct_handles);
        let offers_resend = config.capabilities().contains(InitFlags::FUSE_HAS_RESEND);
        self.volume.can_resend.get_or_init(|| offers_resend && !KernelRelease::is_assumed_not_to_resend());
        self.record_agreement(config, agreed);
        // The limit of writes also applies to reads.
        let read_bytes_max = self.volume.kernel.readahead.bytes_max();
        let write_bytes_max = if self.skips_open() { WRITE_BYTES_MAX.min(read_bytes_max) } else { WRITE_BYTES_MAX };
        // If a value is out of range, the setter returns the nearest valid one.
        if let Err(nearest) = config.set_max_write(write_bytes_max) {
            let _ = config.set_max_write(nearest);
        }
        if let Err(nearest) = config.set_max_readahead(read_bytes_max) {
            let _ = config.set_max_readahead(nearest);
        }
        let _ = config.set_max_background(64);
    }
}
