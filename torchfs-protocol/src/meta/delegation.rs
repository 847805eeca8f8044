//! Write-back in the metadata: the setting of a directory, delegations, and the sequences that their holders commit.
//!
//! A delegation gives one client the exclusive use of the names in some directories, and of some new inode numbers.
//! Requests of other clients for these names wait until the holder has returned it.

use super::types::{Attr, Timestamp};
use crate::holder_waits::UNKNOWN_HOLDER;
use crate::ids::InodeId;
use crate::layout::Profile;
use crate::text::printable;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;

/// Number of inode numbers in one [reservation](super::DeferredOp::ReserveInodes).
pub const RESERVED_INODES: u64 = 4096;

/// Maximum number of directories and reservations in one delegation. Directories with a reserved number do not count.
pub const DELEGATION_PARTS_MAX: usize = 128;

/// Maximum depth of a delegated directory. Each change in a sequence may walk to the root, and a command has a limited
/// number of such steps.
pub const DELEGATED_DEPTH_MAX: usize = 30;

/// No file has this number. Watching clients see it change when the write-back setting of any directory changes.
pub const WRITE_BACK_INODE: InodeId = InodeId(0);

/// Names a delegation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelegationId {
    /// A number that the holder has chosen for all its delegations, and that no file has. Watching clients see it change
    /// when the delegation is recalled or ends. Unlike the holder's client id, it gives others no rights.
    pub notice: InodeId,
    /// Rises with each delegation of the holder, so that a late request cannot affect the next one.
    pub number: u64,
}

impl DelegationId {
    /// The id from which a new holder counts.
    pub fn first() -> Self {
        DelegationId { notice: InodeId(1 << 62 | rand::random::<u64>() >> 2), number: 0 }
    }
}

/// What the holder has shown of one operation in a [sequence](super::DeferredOp::Sequence).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SequenceStep {
    /// When the holder accepted the operation. It takes the place of the leader's time.
    pub time: Timestamp,
    /// The inode after the operation, if its number is reserved. A new inode gets this number. Mode, owner, times and
    /// version replace those that the operation gives it, so later changes of attributes need no operation.
    pub shown: Option<Attr>,
}

/// The write-back setting in effect for a file or directory, and what a holder must know of that directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WriteBackSetting {
    /// Whether clients may queue changes there.
    pub is_on: bool,
    /// Whether the directory itself sets it.
    pub is_own: bool,
    /// Whether any directory of the cluster has write-back.
    pub is_used: bool,
    /// Number of directories above the directory. Only if write-back is on, as the following field.
    pub depth: u32,
    /// The erasure code of new files, and whether the directory itself sets it.
    pub profile: (Profile, bool),
}

impl Default for WriteBackSetting {
    /// The setting in a cluster that does not use write-back.
    fn default() -> Self {
        WriteBackSetting { is_on: false, is_own: false, is_used: false, depth: 0, profile: (Profile::DEFAULT, false) }
    }
}

/// A client that holds a delegation. It is displayed as its name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DelegationHolder {
    /// `None` if it has not introduced itself to this leader.
    pub identity: Option<HolderIdentity>,
    /// For how long the leader has wanted the delegation back; `None` if it is not recalled.
    pub recalled_ms: Option<u64>,
}

/// What a holder has said about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HolderIdentity {
    /// The name of its machine.
    pub host: String,
    /// Its address.
    pub addr: IpAddr,
    /// Its mountpoint, if it is a mount.
    pub mountpoint: Option<String>,
    /// Its program, if it is no mount.
    pub program: Option<String>,
}

impl HolderIdentity {
    /// A holder of which only the machine is known.
    pub fn on_machine(host: String, addr: IpAddr) -> Self {
        HolderIdentity { host, addr, mountpoint: None, program: None }
    }
}

impl fmt::Display for DelegationHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(HolderIdentity { host, addr, mountpoint, program }) = &self.identity else {
            return f.write_str(UNKNOWN_HOLDER);
        };
        match (mountpoint, program) {
            (Some(mountpoint), _) => write!(f, "the mount {}", printable(mountpoint.as_bytes()))?,
            (None, Some(program)) => write!(f, "the program '{}'", printable(program.as_bytes()))?,
            (None, None) => f.write_str("a client")?,
        }
        if host.is_empty() { write!(f, " on {addr}") } else { write!(f, " on {} ({addr})", printable(host.as_bytes())) }
    }
}
