//! Raft consensus between the metadata nodes. Only this directory uses openraft.
//!
//! Log and state are separate stores in separate directories. An append must be on disk before it counts; an apply need
//! not be. In one journal, every apply would wait for the disk writes of appends.
//! - The **log** ([`log`]) is synchronous: one disk write per group of appends.
//! - The **state** ([`machine`]) is not. Each batch also holds the id of the entry that it applies. After a power cut
//!   the state is therefore consistent but older, and the log replays the rest. For this reason the state is
//!   synchronised before the log is purged. It is Raft's snapshot, so no change causes a copy of the whole state.

mod catch_up;
mod consensus;
mod gate;
mod group;
mod installation;
mod joining;
mod log;
mod machine;
mod members;
mod membership;
mod network;
mod peer;
mod peer_levels;
#[cfg(test)]
mod raft_test;
mod readiness;
mod recovery;
#[cfg(test)]
mod released_bytes_test;
mod report;
mod report_exchange;
mod restore;
mod snapshot;
mod space;
#[cfg(test)]
mod stall_test;
mod stripe_log;
mod synced;
mod wire;

pub use self::consensus::{Consensus, ConsensusError, LogPosition, MemberStatus};
pub use self::joining::JoinOptions;
pub use self::log::{LogEnd, LogStore, last_entry};
pub use self::machine::{StateMachine, StateStore};
pub use self::members::Members;
pub use self::network::RaftPeers;
pub use self::recovery::DirectoryReport;
pub use self::report::{NodeReport, NodeReports, OwnDirectory, ReceivedReport};
pub use self::restore::BackupSnapshot;
pub(crate) use self::snapshot::SnapshotEncoder;
pub use self::snapshot::SnapshotFile;
pub use crate::disk_reserve::DiskUsage;
pub use crate::settings::Compaction;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;
use torchfs_protocol::meta::maintenance::ChangeAuthor;
use torchfs_protocol::meta::{Command, MetaResponse, Timestamp};
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{Error, ErrorKind, Result};

openraft::declare_raft_types!(
    /// The type configuration for openraft.
    pub TypeConfig:
        D = Proposal,
        R = ProposalOutcome,
);

/// An entry of the log.
pub type LogEntry = openraft::type_config::alias::EntryOf<TypeConfig>;
/// The id of an entry.
pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
/// A vote.
pub type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
/// The membership, and the log entry that set it.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;

/// The token to whose scope a command is limited, and its author.
pub(crate) type CommandSender = (Option<TokenId>, Option<ChangeAuthor>);

/// A command with its times, as the leader proposes it. It is encoded once and then passed on as bytes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    encoded: Bytes,
}

impl Proposal {
    /// Encodes a proposal. `wall` is the wall time. Only stored entries of format level 1 lack it.
    pub fn new(time: Timestamp, wall: Option<Timestamp>, command: &Command) -> Result<Self> {
        let mut encoded = encode(&(time, command))?;
        if let Some(wall) = wall {
            encoded.extend(encode(&wall)?);
        }
        Ok(Proposal { encoded: encoded.into() })
    }

    /// Adds the sender, if there is one. The proposal must have a wall time then.
    pub(crate) fn with_sender(self, sender: CommandSender) -> Result<Self> {
        let added = match sender {
            (None, None) => return Ok(self),
            (Some(token), None) => encode(&token)?,
            // Level 11 follows the token with whether it counts.
            (token, Some(author)) => encode(&(token.unwrap_or(TokenId::NONE), token.is_some(), author))?,
        };
        Ok(Proposal { encoded: [&self.encoded[..], &added].concat().into() })
    }

    /// Decodes the arguments of [`Proposal::new`].
    /// Fails with [`ErrorKind::Corrupt`] if this is not a proposal of this version.
    pub fn decode(&self) -> Result<(Timestamp, Option<Timestamp>, Command)> {
        self.decode_with_sender().map(|(time, wall, _, command)| (time, wall, command))
    }

    /// [`Proposal::decode`], with the argument of [`Proposal::with_sender`].
    pub(crate) fn decode_with_sender(&self) -> Result<(Timestamp, Option<Timestamp>, CommandSender, Command)> {
        let damaged = |error| Error::caused(ErrorKind::Corrupt, "decode a log entry", error);
        let ((time, command), rest) = postcard::take_from_bytes(&self.encoded).map_err(damaged)?;
        if rest.is_empty() {
            return Ok((time, None, (None, None), command));
        }
        let (wall, rest) = postcard::take_from_bytes(rest).map_err(damaged)?;
        let sender = match (!rest.is_empty()).then(|| postcard::take_from_bytes(rest)).transpose().map_err(damaged)? {
            None => (None, None),
            Some((token, [])) => (Some(token), None),
            Some((token, rest)) => {
                let (is_scoped, author): (bool, _) = decode(rest, "the author of a log entry")?;
                (is_scoped.then_some(token), Some(author))
            }
        };
        Ok((time, Some(wall), sender, command))
    }

    /// The size in bytes.
    pub fn len(&self) -> usize {
        self.encoded.len()
    }

    /// Whether the encoding is empty, which is never the case.
    pub fn is_empty(&self) -> bool {
        self.encoded.is_empty()
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "proposal of {} bytes", self.encoded.len())
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The outcome of a proposal, which is sent to its proposer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProposalOutcome(pub Result<MetaResponse, Error>);

fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    postcard::to_vec(value).map_err(|error| Error::caused(ErrorKind::Protocol, "encode", error))
}

fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8], what: &str) -> Result<T> {
    postcard::from_bytes(bytes).map_err(|error| Error::caused(ErrorKind::Corrupt, format!("decode {what}"), error))
}

/// Raft has stopped.
fn stopped(error: impl fmt::Display) -> Error {
    Error::new(ErrorKind::Unavailable, format!("the metadata node has stopped: {error}"))
}

/// Converts an error to the type that openraft expects from a store.
fn storage(error: Error) -> std::io::Error {
    std::io::Error::other(error)
}
