//! [`Incarnations`]: distinguishes a metadata node from earlier or copied versions of itself.
//!
//! - An **incarnation** is one life of a data directory. A directory that was wiped, copied or restored gets a new one.
//! - A **start** is one process that uses the directory. The directory keeps the ids of the last starts. Peers remember
//!   the latest start that they know.
//!
//! A peer accepts a new start if the new process knows the previous one, or if it does not vote yet. It never returns
//! to an earlier start. So if two processes claim to be the same node, the peer accepts only one of them. The directory
//! of the other is outdated from then on.

use super::damage;
use super::file::{KnownPeer, MetaIdentity, StoreDamage};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::{Error, ErrorKind, MetaId, Result};
use tracing::warn;

/// How a node introduces itself to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The node's id.
    pub from: MetaId,
    /// The incarnation of its data directory.
    pub incarnation: u128,
    /// The start id of this process.
    pub start: u128,
    /// The ids of earlier starts in the same directory.
    pub before: Vec<u128>,
    /// Whether the node may vote.
    pub admitted: bool,
    /// Whether the receiver does not know this process yet.
    pub is_first: bool,
}

/// How a peer's introduction compares to what is remembered of the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMatch {
    /// The peer was unknown.
    First,
    /// The peer has the same incarnation as before.
    Same,
    /// The peer has another incarnation than before, so it has lost its data.
    Replaced,
    /// The peer's directory does not know a start that this node remembers. The directory is a copy, or was restored
    /// from a backup.
    Outdated,
}

/// What a node knows about its own starts and those of its peers. It is stored in the data directory.
#[derive(Debug)]
pub struct Incarnations {
    directory: PathBuf,
    /// Locked while the file is written, so that readers do not wait for the disk. The value is true once no more
    /// changes are allowed.
    writing: Mutex<bool>,
    identity: Mutex<MetaIdentity>,
    process: Mutex<ProcessState>,
    is_restored: bool,
}

#[derive(Debug, Default)]
struct ProcessState {
    /// The peers that know this start.
    greeted: BTreeSet<MetaId>,
    /// The peers that reported that they do not vote yet, with the time of the report.
    joining: BTreeMap<MetaId, Instant>,
    /// The latest start of each peer that reported that it votes. Its earlier reports may still arrive.
    voting: BTreeMap<MetaId, u128>,
}

impl Incarnations {
    pub(super) fn new(directory: PathBuf, identity: MetaIdentity, is_restored: bool) -> Self {
        let (writing, process) = (Mutex::default(), Mutex::default());
        Incarnations { directory, writing, identity: Mutex::new(identity), process, is_restored }
    }

    /// Changes the identity. The change is on disk when this returns.
    fn change<T>(&self, change: impl FnOnce(&mut MetaIdentity) -> Result<T>) -> Result<T> {
        let is_over = self.writing.lock();
        if *is_over {
            return Err(Error::new(ErrorKind::Cancelled, "this metadata node is out of date and stops"));
        }
        let mut identity = self.identity.lock().clone();
        let before = identity.clone();
        let result = change(&mut identity)?;
        if identity != before {
            identity.write(&self.directory)?;
            *self.identity.lock() = identity;
        }
        Ok(result)
    }

    /// How this node introduces itself to a peer.
    pub fn introduction(&self, to: MetaId) -> Introduction {
        let is_first = !self.process.lock().greeted.contains(&to);
        let identity = self.identity.lock();
        let (start, before) = match identity.starts.split_last() {
            Some((start, before)) => (*start, before.to_vec()),
            None => (0, Vec::new()),
        };
        let (from, incarnation, admitted) = (identity.id, identity.incarnation, identity.admitted);
        Introduction { from, incarnation, start, before, admitted, is_first }
    }

    /// The start id of this process.
    pub fn start(&self) -> u128 {
        self.identity.lock().starts.last().copied().unwrap_or_default()
    }

    /// Whether this process found that its data directory was copied, or restored from a backup.
    pub fn is_restored(&self) -> bool {
        self.is_restored
    }

    /// The current start id of a peer. Messages of its other starts are refused.
    pub fn start_of(&self, peer: MetaId) -> Option<u128> {
        self.identity.lock().met.get(&peer)?.start
    }

    /// Whether a peer has ever greeted this node, or answered its greeting.
    pub fn has_met(&self, peer: MetaId) -> bool {
        self.identity.lock().met.contains_key(&peer)
    }

    /// Whether this node may vote.
    pub fn is_admitted(&self) -> bool {
        self.identity.lock().admitted
    }

    /// How long ago a peer reported that it does not vote yet, if that was its last report.
    pub fn joining(&self, peer: MetaId) -> Option<Duration> {
        self.process.lock().joining.get(&peer).map(Instant::elapsed)
    }

    /// Allows this node to vote. All damaged data has been replaced.
    pub fn admit(&self) -> Result<()> {
        self.change(|identity| {
            if identity.damage.as_ref().is_some_and(|damage| damage.is_kept) {
                if let Some(kept) = damage::keep(&self.directory)? {
                    warn!(
                        "the cluster continued without the damaged files of this metadata node. They are kept in {}; \
                         remove them when no data is missing",
                        kept.display()
                    );
                }
            } else {
                damage::discard(&self.directory)?;
            }
            identity.admitted = true;
            identity.damage = None;
            Ok(())
        })
    }

    /// Marks the damaged stores to be kept, because the cluster continues without them.
    pub fn keep_damaged(&self) -> Result<()> {
        self.change(|identity| {
            identity.damage.iter_mut().for_each(|damage| damage.is_kept = true);
            Ok(())
        })
    }

    /// The path of the damaged stores, if they were moved aside.
    pub fn damaged_stores(&self) -> Option<PathBuf> {
        let is_quarantined = self.identity.lock().damage.as_ref().is_some_and(|damage| damage.is_quarantined);
        is_quarantined.then(|| damage::directory(&self.directory))
    }

    /// The damage of the data directory, until the node has received everything again.
    pub fn damage(&self) -> Option<String> {
        self.identity.lock().damage.as_ref().map(|damage| damage.description.clone())
    }

    /// Moves damaged stores aside, unless this is already done. New stores can then be created.
    pub fn quarantine_damage(&self) -> Result<()> {
        self.change(|identity| match &mut identity.damage {
            Some(damage) if !damage.is_quarantined => {
                damage::quarantine(&self.directory)?;
                damage.is_quarantined = true;
                Ok(())
            }
            _ => Ok(()),
        })
    }

    /// Moves damaged stores back, to use their readable part.
    pub fn restore_damaged(&self) -> Result<()> {
        self.change(|identity| match &mut identity.damage {
            Some(damage) => {
                damage::restore(&self.directory)?;
                damage.is_quarantined = false;
                Ok(())
            }
            None => Ok(()),
        })
    }

    /// Marks this node's directory as outdated. The next start has a new incarnation, and does not vote before it has
    /// caught up. No further changes are recorded.
    pub fn renew(&self) -> Result<()> {
        self.end_with(MetaIdentity::renew)
    }

    /// Marks the stores in the directory as damaged. The next start moves them aside. Otherwise as
    /// [`Incarnations::renew`].
    pub fn renew_damaged(&self, description: String) -> Result<()> {
        self.end_with(|identity| {
            identity.renew();
            identity.damage = Some(StoreDamage { description, is_quarantined: false, is_kept: false });
        })
    }

    fn end_with(&self, change: impl FnOnce(&mut MetaIdentity)) -> Result<()> {
        let mut is_over = self.writing.lock();
        *is_over = true;
        let mut identity = self.identity.lock().clone();
        change(&mut identity);
        identity.write(&self.directory)
    }

    /// Records that a peer knows this start. When all `others` do, earlier starts are forgotten.
    pub fn note_greeted(&self, peer: MetaId, others: &BTreeSet<MetaId>) -> Result<()> {
        let do_all_know = {
            let mut process = self.process.lock();
            process.greeted.insert(peer);
            others.is_subset(&process.greeted)
        };
        self.change(|identity| {
            if do_all_know {
                let old = identity.starts.len().saturating_sub(2);
                identity.starts.drain(..old);
            }
            Ok(())
        })
    }

    /// Compares a peer's introduction with what is remembered, and records it.
    /// Fails with [`ErrorKind::InvalidInput`] if the peer has the id of this node.
    pub fn meet(&self, peer: &Introduction) -> Result<PeerMatch> {
        let met = self.change(|identity| {
            let met = compare(identity, peer)?;
            if met != PeerMatch::Outdated {
                let incarnation = identity.met.get(&peer.from).map_or(peer.incarnation, |known| known.incarnation);
                identity.met.insert(peer.from, KnownPeer { incarnation, start: Some(peer.start) });
            }
            Ok(met)
        })?;
        if met != PeerMatch::Outdated {
            let mut process = self.process.lock();
            if peer.admitted {
                process.joining.remove(&peer.from);
                process.voting.insert(peer.from, peer.start);
            } else if process.voting.get(&peer.from) != Some(&peer.start) {
                process.joining.insert(peer.from, Instant::now());
            }
        }
        Ok(met)
    }

    /// Returns the result of [`Incarnations::meet`] without recording it. Also returns whether another process of the
    /// same node is known.
    pub fn compare_only(&self, peer: &Introduction) -> Result<(PeerMatch, bool)> {
        let identity = self.identity.lock();
        let known = identity.met.get(&peer.from).and_then(|known| known.start);
        Ok((compare(&identity, peer)?, known.is_some_and(|known| known != peer.start)))
    }
}

fn compare(identity: &MetaIdentity, peer: &Introduction) -> Result<PeerMatch> {
    if peer.from == identity.id {
        let message = format!("two metadata nodes have the id {}: start each with its own --id", identity.id);
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    let Some(known) = identity.met.get(&peer.from) else { return Ok(PeerMatch::First) };
    let follows = known.start.is_none_or(|start| start == peer.start || peer.before.contains(&start));
    Ok(match () {
        () if follows && known.incarnation == peer.incarnation => PeerMatch::Same,
        // A node that does not vote yet may have forgotten anything, and may replace the previous process.
        () if follows || (!peer.admitted && peer.is_first) => PeerMatch::Replaced,
        () => PeerMatch::Outdated,
    })
}

#[cfg(test)]
mod tests {
    use super::super::claim;
    use super::*;
    use std::path::Path;

    fn open(directory: &Path, id: u64) -> Incarnations {
        claim(directory, MetaId(id), &[1, 2, 3].map(MetaId).into()).expect("opens").1
    }

    fn peer(incarnation: u128, starts: &[u128]) -> Introduction {
        let (start, before) = starts.split_last().expect("a start");
        let (from, before) = (MetaId(1), before.to_vec());
        Introduction { from, incarnation, start: *start, before, admitted: true, is_first: true }
    }

    fn joining(incarnation: u128, starts: &[u128]) -> Introduction {
        Introduction { admitted: false, ..peer(incarnation, starts) }
    }

    #[test]
    fn a_peer_is_followed_from_start_to_start_and_never_back() {
        let directory = tempfile::tempdir().expect("directory");
        let node = open(directory.path(), 2);
        let meet = |node: &Incarnations, peer: &Introduction| node.meet(peer).expect("writes");
        assert_eq!(meet(&node, &joining(7, &[10])), PeerMatch::First);
        assert_eq!(meet(&node, &peer(7, &[10])), PeerMatch::Same);
        assert_eq!(meet(&node, &peer(7, &[10, 11, 12])), PeerMatch::Same, "one start was not heard of");
        drop(node);
        let node = open(directory.path(), 2);
        assert_eq!(node.start_of(MetaId(1)), Some(12), "it is remembered");
        for (starts, why) in [(&[10, 21][..], "a backup"), (&[10], "the original"), (&[10, 11], "an earlier process")] {
            assert_eq!(meet(&node, &peer(7, starts)), PeerMatch::Outdated, "{why}");
        }
        assert_eq!(node.start_of(MetaId(1)), Some(12));
        assert_eq!(meet(&node, &peer(7, &[11, 12, 31])), PeerMatch::Same);
        assert_eq!(meet(&node, &peer(7, &[11, 12, 32])), PeerMatch::Outdated, "the other one was faster");
    }

    /// A greeting of the peer may overtake its answer to one of this node.
    #[test]
    fn a_late_introduction_does_not_make_a_voter_a_joining_node() {
        let directory = tempfile::tempdir().expect("directory");
        let node = open(directory.path(), 2);
        for introduction in [joining(7, &[10]), peer(7, &[10]), joining(7, &[10])] {
            node.meet(&introduction).expect("writes");
        }
        assert!(node.joining(MetaId(1)).is_none());
        node.meet(&joining(8, &[20])).expect("writes");
        assert!(node.joining(MetaId(1)).is_some());
    }

    #[test]
    fn one_that_does_not_vote_takes_over_once_and_has_forgotten_something() {
        let directory = tempfile::tempdir().expect("directory");
        let node = open(directory.path(), 2);
        let meet = |peer: &Introduction| node.meet(peer).expect("writes");
        assert_eq!(meet(&peer(7, &[10])), PeerMatch::First);
        assert_eq!(node.compare_only(&joining(8, &[20])).expect("reads"), (PeerMatch::Replaced, true));
        assert_eq!(meet(&joining(8, &[20])), PeerMatch::Replaced);
        assert!(node.joining(MetaId(1)).is_some());
        assert_eq!(meet(&peer(7, &[10])), PeerMatch::Outdated, "the one that was here before");
        assert_eq!(meet(&joining(9, &[30])), PeerMatch::Replaced);
        let superseded = Introduction { is_first: false, ..joining(8, &[20]) };
        assert_eq!(meet(&superseded), PeerMatch::Outdated);
        assert_eq!(meet(&peer(9, &[30, 31])), PeerMatch::Replaced, "the first incarnation is what counts");
        assert!(node.joining(MetaId(1)).is_none());
        assert_eq!(meet(&joining(7, &[40])), PeerMatch::Replaced, "the first one, from before it voted");
    }

    #[test]
    fn earlier_starts_are_forgotten_when_every_peer_has_heard_of_the_present_one() {
        let directory = tempfile::tempdir().expect("directory");
        (0..3).for_each(|_| drop(open(directory.path(), 2)));
        let (node, others) = (open(directory.path(), 2), [1, 3].map(MetaId).into());
        assert_eq!(node.introduction(MetaId(1)).before.len(), 3);
        node.note_greeted(MetaId(1), &others).expect("writes");
        assert_eq!(node.introduction(MetaId(1)).before.len(), 3);
        node.note_greeted(MetaId(3), &others).expect("writes");
        assert_eq!(node.introduction(MetaId(1)).before.len(), 1);
    }

    #[test]
    fn a_renewed_directory_does_not_vote_and_knows_to_whom_it_has_spoken() {
        let directory = tempfile::tempdir().expect("directory");
        let node = open(directory.path(), 2);
        node.admit().expect("writes");
        node.note_greeted(MetaId(1), &[MetaId(1), MetaId(3)].into()).expect("writes");
        assert!(!node.introduction(MetaId(1)).is_first && node.introduction(MetaId(3)).is_first);
        node.renew().expect("writes");
        assert!(node.meet(&peer(7, &[10])).is_err(), "it ends");
        let (before, after) = (node.introduction(MetaId(1)), open(directory.path(), 2).introduction(MetaId(1)));
        assert_ne!(before.incarnation, after.incarnation);
        assert!(before.admitted && !after.admitted && after.is_first);
    }

    #[test]
    fn a_peer_with_the_same_id_is_refused() {
        let directory = tempfile::tempdir().expect("directory");
        let node = open(directory.path(), 2);
        let double = Introduction { from: MetaId(2), ..peer(7, &[10]) };
        assert_eq!(node.meet(&double).expect_err("no peer").kind(), ErrorKind::InvalidInput);
    }
}
