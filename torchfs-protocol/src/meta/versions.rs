//! Earlier versions: deleted files and directories, and replaced content. They are kept for a while and can be restored.
//!
//! An earlier version is an inode without a name. Its number identifies the version.

use super::name::Name;
use super::types::{Attr, Timestamp};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long earlier versions are kept in directories without a retention of their own. Applying changes depends on it,
/// so another value needs a new format level.
pub const RETENTION_DEFAULT: Duration = Duration::from_secs(3600);

/// The longest possible retention.
pub const RETENTION_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Maximum number of versions of one name or of one file. Part of the format level, like [`RETENTION_DEFAULT`].
pub const VERSIONS_MAX: usize = 16;

/// Maximum number of versions in one [`MetaOp::DropVersions`](super::MetaOp::DropVersions).
pub const VERSIONS_DROPPED_MAX: usize = 1024;

/// A dropped inode counts as deleted this long ago, so every grace period is over. Part of the format level, like
/// [`RETENTION_DEFAULT`].
pub const DROPPED_AGE: Duration = Duration::from_secs(1000 * 365 * 24 * 3600);

/// How a version ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VersionEnd {
    /// The name was removed.
    Deleted,
    /// Another file took the name.
    Replaced,
    /// The file was truncated to zero, and possibly written again.
    Overwritten,
}

/// An earlier version of a file or directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    /// The name that the inode had; `None` for earlier content of a file.
    pub name: Option<Name>,
    /// The attributes. Operations name the version by its inode number.
    pub attr: Attr,
    /// How it ended.
    pub end: VersionEnd,
    /// When it ended.
    pub ended: Timestamp,
    /// Until when it is kept at least, unless the cluster is full.
    pub kept_until: Timestamp,
}

impl FileVersion {
    /// The number in `PATH@VERSION`: ten digits that name one content. The inode number does not, because a restored inode
    /// can be changed and become a version again.
    pub fn id(&self) -> u64 {
        let parts = [self.attr.ino.0, self.ended.seconds as u64, self.ended.nanos.into()];
        1_000_000_000 + u64::from(crc32c::crc32c(parts.map(u64::to_le_bytes).as_flattened()))
    }
}

/// A page of earlier versions, sorted by name and then by time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionListing {
    /// The versions. The page contains all versions of each of its names.
    pub versions: Vec<FileVersion>,
    /// Whether names follow the last one.
    pub more: bool,
}

/// What all earlier versions take together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedTotals {
    /// Number of versions.
    pub versions: u64,
    /// Bytes of their content, without redundancy.
    pub bytes: u64,
}

/// Chooses the version to drop if there are more than [`VERSIONS_MAX`]. `ended` has the times at which they ended, oldest
/// first. The oldest and the latest version stay, and of the others those that were in use for longest. So many short
/// versions, as of a program that crashes again and again, do not displace the good one before them.
pub fn surplus_version(ended: &[Timestamp]) -> Option<usize> {
    if ended.len() <= VERSIONS_MAX {
        return None;
    }
    (1..ended.len() - 1).min_by_key(|&at| ended[at].since(ended[at - 1]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_short_versions_do_not_displace_the_long_one_before_them() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        let mut ended: Vec<Timestamp> = Vec::new();
        // A checkpoint, the content of ten minutes, and a program that crashes every 30 s.
        for seconds in [0, 600].into_iter().chain((1..100).map(|crash| 600 + crash * 30)) {
            ended.push(at(seconds));
            if let Some(surplus) = surplus_version(&ended) {
                ended.remove(surplus);
            }
        }
        assert_eq!(ended.len(), VERSIONS_MAX);
        assert_eq!((ended[0], ended[1], ended[VERSIONS_MAX - 1]), (at(0), at(600), at(600 + 99 * 30)));
    }
}
