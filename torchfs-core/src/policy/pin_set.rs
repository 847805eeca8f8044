//! [`PinSet`]: the files that their user has pinned.

use super::Dataset;
use crate::ids::InodeId;

/// The files that are not evicted until their user unpins them. They are known by inode: a new version of one is
/// pinned, too.
#[derive(Debug)]
pub enum PinSet {
    /// Some paths are pinned, and their files are not listed yet. All files that were found at start are pinned until
    /// then.
    Unknown,
    /// These files.
    Files {
        /// Their inodes, in ascending order.
        inos: Vec<InodeId>,
        /// The length of all of them.
        bytes: u64,
    },
}

impl Default for PinSet {
    /// No file.
    fn default() -> Self {
        PinSet::Files { inos: Vec::new(), bytes: 0 }
    }
}

impl PinSet {
    /// The first of these files, as many as fit.
    pub fn new(files: &Dataset, limit_bytes: u64) -> PinSet {
        let (mut inos, mut bytes) = (Vec::new(), 0);
        for file in files.files() {
            if bytes + file.bytes > limit_bytes {
                break;
            }
            bytes += file.bytes;
            inos.push(file.key.ino);
        }
        inos.sort_unstable();
        PinSet::Files { inos, bytes }
    }

    pub(super) fn contains(&self, ino: InodeId) -> bool {
        match self {
            PinSet::Unknown => false,
            PinSet::Files { inos, .. } => inos.binary_search(&ino).is_ok(),
        }
    }
}
