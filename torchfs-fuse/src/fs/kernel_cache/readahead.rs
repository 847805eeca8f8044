//! [`KernelReadahead`]: raises the kernel's readahead from 128 KiB to 1 MiB while files are read in sequence, and lowers it for
//! files that are read at scattered places.
//!
//! The kernel reads as much around each page fault of a mapping, so a shuffling reader would fetch eight times as much.
//! A file keeps the value that the mount had at its open. So the mount predicts it from the reads of earlier files.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::path::PathBuf;
use torchfs_core::InodeId;

/// The raised readahead for one file.
pub const READAHEAD_BYTES: u32 = 1024 * 1024;

/// The same on the mount of a bucket, where each unused byte costs more. The kernel reads up to this much for one
/// `MADV_WILLNEED`, and Arrow gives that advice for each record batch when it opens a file.
const BUCKET_READAHEAD_BYTES: u32 = 256 * 1024;

/// The kernel's default.
const DEFAULT_BYTES: u32 = 128 * 1024;

/// The lowered readahead.
const SCATTERED_BYTES: u32 = 16 * 1024;

/// A file gets it after this many more reads that jump than reads that continue.
const SCATTERED_READS: u32 = 16;

/// A reader is sequential after this many adjacent bytes.
const SEQUENCE_BYTES: u64 = 4 * 1024 * 1024;

/// Smaller files cannot show whether their reader is sequential.
const LARGE_FILE_BYTES: u64 = 2 * SEQUENCE_BYTES;

/// Maximum number of files whose reads are followed.
const RUNS_MAX: usize = 1024;

/// The readahead of one mount.
#[derive(Debug, Default)]
pub struct KernelReadahead(Mutex<KernelReadaheadState>);

#[derive(Debug, Default)]
struct KernelReadaheadState {
    /// The file in /sys. `None` if it cannot be written: that needs root, and most containers mount /sys read-only.
    setting: Option<PathBuf>,
    /// The value in it.
    bytes: u32,
    is_raised: bool,
    is_for_bucket: bool,
    /// Whether a large file may have been opened since the last sequential reader was seen.
    has_unread_file: bool,
    /// The end and the length of the latest adjacent reads, by inode and handle.
    runs: HashMap<(InodeId, u64), (u64, u64)>,
    /// For the large files that were opened: the end of the last read, and the count towards [`SCATTERED_READS`].
    jumps: HashMap<InodeId, (u64, u32)>,
}

impl KernelReadahead {
    /// Call this before FUSE_INIT.
    pub fn limit_for_bucket(&self) {
        self.0.lock().is_for_bucket = true;
    }

    /// The raised readahead, which is also the size of the largest read.
    pub fn bytes_max(&self) -> u32 {
        self.0.lock().bytes_max()
    }

    /// Raises the readahead in this file of /sys, if that is permitted. The reply to FUSE_INIT can only lower it.
    pub fn start(&self, setting: PathBuf) {
        let mut state = self.0.lock();
        state.setting = Some(setting);
        state.set(true);
    }

    /// Call this before the kernel may open a file of this size. Of large files that are opened together, as the shards
    /// of a shuffling loader are, only the first gets the raised value.
    pub fn before_open(&self, bytes: u64) {
        if bytes >= LARGE_FILE_BYTES {
            let mut state = self.0.lock();
            if std::mem::replace(&mut state.has_unread_file, true) {
                state.set(false);
            }
        }
    }

    /// As [`KernelReadahead::before_open`], on a mount that sees each open. Only that can end a lowered value in time.
    pub fn before_open_of(&self, ino: InodeId, bytes: u64) {
        self.before_open(bytes);
        let mut state = self.0.lock();
        if state.jumps.len() >= RUNS_MAX {
            state.jumps.clear();
        }
        let is_scattered = bytes >= LARGE_FILE_BYTES && state.jumps.entry(ino).or_default().1 >= SCATTERED_READS;
        let is_raised = state.is_raised;
        if is_scattered { state.write(SCATTERED_BYTES) } else { state.set(is_raised) }
    }

    /// Call this for each read of the kernel.
    pub fn read(&self, file: (InodeId, u64), offset: u64, len: u32) {
        let mut state = self.0.lock();
        // Requests may overtake each other.
        let continues = |end: u64| offset == 0 || offset.abs_diff(end) <= 2 * u64::from(len);
        if let Some((end, jumps)) = state.jumps.get_mut(&file.0) {
            *jumps = if continues(*end) { jumps.saturating_sub(1) } else { (*jumps + 1).min(2 * SCATTERED_READS) };
            *end = offset + u64::from(len);
        }
        // The kernel's readahead for sequential readers soon reaches this size.
        if len < DEFAULT_BYTES {
            return;
        }
        if state.runs.len() >= RUNS_MAX {
            state.runs.clear();
        }
        let (end, bytes) = state.runs.entry(file).or_default();
        let continues = continues(*end);
        (*end, *bytes) = (offset + u64::from(len), if continues { *bytes + u64::from(len) } else { 0 });
        if *bytes >= SEQUENCE_BYTES {
            state.jumps.remove(&file.0);
            state.has_unread_file = false;
            state.set(true);
        } else if !continues && len == state.bytes_max() {
            state.set(false);
        }
    }
}

impl KernelReadaheadState {
    fn bytes_max(&self) -> u32 {
        if self.is_for_bucket { BUCKET_READAHEAD_BYTES } else { READAHEAD_BYTES }
    }

    fn set(&mut self, is_raised: bool) {
        self.is_raised = is_raised;
        self.write(if is_raised { self.bytes_max() } else { DEFAULT_BYTES });
    }

    fn write(&mut self, bytes: u32) {
        let Some(setting) = self.setting.as_ref().filter(|_| bytes != self.bytes) else { return };
        self.bytes = bytes;
        if let Err(error) = std::fs::write(setting, (bytes / 1024).to_string()) {
            tracing::debug!("the kernel keeps its readahead: cannot write {}: {error}", setting.display());
            self.setting = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readahead_is_raised_for_files_that_are_read_in_sequence_and_not_for_scattered_reads() {
        const MIB: u64 = 1 << 20;
        let (setting, readahead) = (tempfile::NamedTempFile::new().expect("a file"), KernelReadahead::default());
        readahead.start(setting.path().to_owned());
        let kibibytes = || std::fs::read_to_string(setting.path()).expect("reads");
        let open = |bytes| {
            readahead.before_open(bytes);
            kibibytes()
        };
        assert_eq!([MIB, 64 * MIB, MIB, 64 * MIB].map(open), ["1024", "1024", "1024", "128"]);
        for (ino, len) in [(1, DEFAULT_BYTES), (2, READAHEAD_BYTES)] {
            (0..8 * MIB).step_by(len as usize).for_each(|offset| readahead.read((InodeId(ino), 0), offset, len));
            assert_eq!(open(64 * MIB), "1024", "after file {ino}");
        }
        readahead.read((InodeId(3), 0), 20 * MIB, 4096);
        assert_eq!(kibibytes(), "1024", "the kernel does not read ahead for this reader");
        readahead.read((InodeId(3), 0), 40 * MIB, READAHEAD_BYTES);
        assert_eq!(kibibytes(), "128");

        let open_of = |ino| {
            readahead.before_open_of(InodeId(ino), 64 * MIB);
            kibibytes()
        };
        assert_eq!(open_of(4), "128");
        (1..20).for_each(|at| readahead.read((InodeId(4), at), 3 * at * MIB, DEFAULT_BYTES));
        assert_eq!([4, 5, 4].map(open_of), ["16", "128", "16"]);
        (0..20).for_each(|at| readahead.read((InodeId(4), 0), at * u64::from(SCATTERED_BYTES), SCATTERED_BYTES));
        assert_eq!(open_of(4), "128");
    }
}
