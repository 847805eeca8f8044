//! The format levels up to 13. `docs/internals/metadata-state.md` lists what each one changes.
//!
//! No leader serves below level 13, but a stored log may hold acknowledged entries that the state lacks. Their replay needs
//! the rules of their level: a later rule could give a file another inode number than its client was told.

use super::EntryTimes;
use torchfs_protocol::meta::Timestamp;

/// A log entry has a cluster time and a wall time.
pub(super) const FORMAT_LEVEL_TWO_TIMES: u32 = 2;

/// The work per entry, the stored responses and the number of storage nodes are limited.
pub(super) const FORMAT_LEVEL_LIMITS: u32 = 2;

/// A stripe that is committed again may have lost shards.
pub(super) const FORMAT_LEVEL_LOST_SHARDS: u32 = 2;

/// A file without a name can get one.
pub(super) const FORMAT_LEVEL_NAMING: u32 = 3;

/// Shards can move to other nodes.
pub(super) const FORMAT_LEVEL_REPAIR: u32 = 5;

/// Earlier versions of files are kept.
pub(super) const FORMAT_LEVEL_VERSIONS: u32 = 7;

/// The values of an inode's extended attributes are counted and limited.
pub(super) const FORMAT_LEVEL_XATTR_LIMIT: u32 = 8;

/// The confirmation of a restore ends the access of tokens that are not listed.
pub(super) const FORMAT_LEVEL_LISTED_ACCESS: u32 = 8;

/// Directories have totals and quotas.
pub(super) const FORMAT_LEVEL_QUOTAS: u32 = 9;

/// Tokens can have a scope.
pub(super) const FORMAT_LEVEL_SCOPES: u32 = 9;

/// The level that 0.4 stores.
pub(super) const FORMAT_LEVEL_0_4: u32 = 10;

/// The level that 0.5 stores.
pub(super) const FORMAT_LEVEL_0_5: u32 = 11;

/// The level that 0.6 stores.
pub(super) const FORMAT_LEVEL_0_6: u32 = 12;

/// The level that 0.7 stores.
pub(super) const FORMAT_LEVEL_0_7: u32 = 13;

/// The times of an entry that is applied at `level`. They come from the leader, but cluster time never falls below `last`.
pub(crate) fn entry_times(level: u32, last: Timestamp, time: Timestamp, wall: Option<Timestamp>) -> EntryTimes {
    match wall {
        Some(wall) => EntryTimes { cluster: time.max(last), wall },
        // Its leader had not applied the new format level yet. It sent only its wall clock, which no longer measures ages.
        None if level >= FORMAT_LEVEL_TWO_TIMES => EntryTimes { cluster: last, wall: time },
        None => time.max(last).into(),
    }
}
