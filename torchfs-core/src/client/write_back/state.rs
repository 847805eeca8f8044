//! [`QueueState`]: all mutable state of the write-back queue, behind one lock and without I/O.
//!
//! Changes are grouped into *sequences*, which are sealed by age, count or size. Within a sequence, a later change of a
//! file is coalesced with an earlier one where possible. Each sequence also has an overlay of the names and attributes
//! that it changes. The limits on the queue's age and size apply backpressure, and bound what a crash loses.
//!
//! The state also has the client's record of its delegation ([`Grant`]), and the unresolved queues ([`QueueRefusal`]).

use super::change::QueuedChange;
use super::job::Job;
use super::reach::{ChangeOrigin, LossReach, named_directories};
use crate::client::recovery::entries::{RecoveryEntry, UnsavedWrite};
use crate::error::{Error, Result};
use crate::ids::InodeId;
use crate::layout::Profile;
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::SetOnce;
use tokio::time::Instant;
use torchfs_protocol::meta::{Attr, DelegationId, FileKind, MetaOp, Name};
use torchfs_protocol::settings::BATCH_OPS_MAX;

/// A sequence takes changes for this long, unless a caller waits for it.
const SEQUENCE_TIME: Duration = Duration::from_millis(200);
/// Maximum number of changes in a sequence. Its batch has one more operation.
const SEQUENCE_CHANGES_MAX: usize = BATCH_OPS_MAX - 1;
/// A sequence ends at this much content: with its last file and padding, one stripe of the default erasure code.
pub(super) const SEQUENCE_BYTES_MAX: u64 = 14 << 20;
/// Callers wait while the oldest change has this age. It limits what a crash loses.
const QUEUE_AGE_MAX: Duration = Duration::from_secs(1);
/// Callers wait while this many changes are queued.
const QUEUE_CHANGES_MAX: usize = 4096;
/// A delegation is returned after this time without a change.
const GRANT_IDLE_MAX: Duration = Duration::from_secs(5);
/// A delegation is returned at this age. So a directory that has moved gets the settings of its new place.
const GRANT_AGE_MAX: Duration = Duration::from_secs(60);
/// For this long, the client does not ask again for a directory that it was refused.
const DENIAL_TIME: Duration = Duration::from_secs(30);
/// Maximum number of refused directories to remember.
const DENIALS_MAX: usize = 4096;

/// The inode of a name after the queued changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueuedName {
    pub ino: Option<InodeId>,
    /// Whether other clients may have cached the inode that it had before. They do not hear of a new one in time.
    pub was_public: bool,
}

/// What a change does to inodes and names.
#[derive(Debug, Default)]
pub(super) struct ChangeEffects {
    pub inodes: FxHashMap<InodeId, Attr>,
    pub names: Vec<((InodeId, Name), QueuedName)>,
    pub new_directory: Option<(InodeId, HeldDirectory)>,
}

/// The part of a sequence that queries and waiting callers keep after its commit.
#[derive(Debug, Default)]
pub(super) struct SequenceView {
    pub inodes: Mutex<FxHashMap<InodeId, Attr>>,
    pub outcome: SetOnce<Result<()>>,
}

/// Changes that are committed together. A change is folded only into one of the same sequence, so the cluster always has
/// a prefix of the accepted ones.
#[derive(Debug)]
pub(super) struct QueuedSequence {
    pub changes: Vec<QueuedChange>,
    pub origins: FxHashSet<ChangeOrigin>,
    pub bytes: u64,
    pub began: Instant,
    /// A caller waits for it.
    pub is_awaited: bool,
    /// It takes no more changes.
    pub is_sealed: bool,
    /// Its request ends the delegation. Others may then change its inodes before this client has the answer.
    pub is_last: bool,
    pub view: Arc<SequenceView>,
    names: FxHashMap<(InodeId, Name), QueuedName>,
    new_directories: FxHashSet<InodeId>,
    /// The latest change of each inode, if later ones can be folded into it.
    foldable: FxHashMap<InodeId, usize>,
}

impl QueuedSequence {
    fn new() -> Self {
        let (changes, origins, view, names, new_directories, foldable) = Default::default();
        let began = Instant::now();
        QueuedSequence {
            changes,
            origins,
            bytes: 0,
            began,
            is_awaited: false,
            is_sealed: false,
            is_last: false,
            view,
            names,
            new_directories,
            foldable,
        }
    }

    /// When to commit it.
    pub fn due(&self) -> Instant {
        if self.is_awaited || self.is_sealed { self.began } else { self.began + SEQUENCE_TIME }
    }

    fn add(&mut self, change: QueuedChange) {
        let ino = change.attr.ino;
        self.bytes += change.content.len() as u64;
        let earlier = self.foldable.get(&ino).map(|at| &mut self.changes[*at]);
        match (&change.op, earlier) {
            (MetaOp::SetAttr { .. }, Some(earlier)) => earlier.attr = change.attr,
            (MetaOp::Commit { .. }, Some(earlier)) if matches!(earlier.op, MetaOp::Create { .. }) => {
                (earlier.attr, earlier.content) = (change.attr, change.content);
            }
            _ => {
                // The times of a directory also change with its entries.
                if change.is_shown && change.attr.kind != FileKind::Directory {
                    self.foldable.insert(ino, self.changes.len());
                } else {
                    self.foldable.remove(&ino);
                }
                change.replaced.inspect(|(replaced, _)| _ = self.foldable.remove(replaced));
                self.changes.push(change);
            }
        }
        self.is_sealed = self.changes.len() >= SEQUENCE_CHANGES_MAX || self.bytes >= SEQUENCE_BYTES_MAX;
    }
}

/// What new entries inherit from a delegated directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct HeldDirectory {
    pub depth: usize,
    pub profile: Profile,
    pub has_own_profile: bool,
    /// The nearest directory at or above it that was not made under this grant. It has the same readers.
    pub delegated: InodeId,
}

/// The client's side of a delegation.
#[derive(Debug)]
pub(super) struct Grant {
    pub directories: FxHashMap<InodeId, HeldDirectory>,
    /// The reserved inode numbers.
    pub reserved: Vec<Range<u64>>,
    /// Those that no inode has yet.
    pub unused: Range<u64>,
    /// Number of directories and reservations that metadata has granted.
    pub parts: usize,
    /// Inodes with a reserved number that may have a name outside of the delegation.
    pub exposed: FxHashSet<InodeId>,
    /// Pairs of delegated directories. The second has no reader that the first lacks.
    pub harmless_moves: FxHashSet<(InodeId, InodeId)>,
    /// The directory of each inode with a reserved number, except for directories.
    parents: FxHashMap<InodeId, InodeId>,
    /// It takes no more changes, and is returned when the queue is empty.
    pub is_ending: bool,
    began: Instant,
    pub used: Instant,
}

impl Grant {
    pub fn new() -> Self {
        let (directories, reserved, exposed, parents) = Default::default();
        let now = Instant::now();
        Grant {
            directories,
            reserved,
            unused: 0..0,
            parts: 0,
            exposed,
            harmless_moves: FxHashSet::default(),
            parents,
            is_ending: false,
            began: now,
            used: now,
        }
    }

    pub fn has_reserved(&self, ino: InodeId) -> bool {
        self.reserved.iter().any(|range| range.contains(&ino.0))
    }

    pub fn holds(&self, ino: InodeId) -> bool {
        self.directories.contains_key(&ino) || self.has_reserved(ino)
    }

    /// Whether other clients can reach the inode only through a recall.
    pub fn is_private(&self, ino: InodeId) -> bool {
        self.has_reserved(ino) && !self.exposed.contains(&ino)
    }

    /// When to return it.
    pub fn due(&self) -> Instant {
        if self.is_ending { self.began } else { (self.used + GRANT_IDLE_MAX).min(self.began + GRANT_AGE_MAX) }
    }
}

/// Whether the cluster has tokens with a scope.
#[derive(Debug, Default)]
pub(super) struct ScopeKnowledge {
    /// The number of the last change that it reflects.
    pub seen: Option<u64>,
    /// Rises when tokens may have changed. An answer counts only if it has not risen since the request.
    pub generation: u64,
    /// `None` until metadata is asked.
    pub may_have_scopes: Option<bool>,
}

/// Where the client need not ask for a delegation.
#[derive(Debug, Default)]
pub(super) struct Denials {
    /// Rises when settings may have changed. An answer counts only if it has not risen since the request.
    pub generation: u64,
    /// No directory of the cluster has write-back.
    pub is_everywhere: bool,
    directories: FxHashMap<InodeId, Instant>,
}

impl Denials {
    pub fn covers(&self, directory: InodeId) -> bool {
        self.is_everywhere || self.directories.get(&directory).is_some_and(|at| at.elapsed() < DENIAL_TIME)
    }

    pub fn add(&mut self, directory: InodeId) {
        if self.directories.len() >= DENIALS_MAX {
            self.directories.clear();
        }
        self.directories.insert(directory, Instant::now());
    }

    pub fn forget(&mut self) {
        *self = Denials { generation: self.generation + 1, ..Denials::default() };
    }
}

/// A request that goes to metadata without the queue, and has no answer yet.
#[derive(Debug)]
pub(super) struct DirectRequest {
    pub inodes: Vec<InodeId>,
    /// Whether it may remove or move a directory that it does not name.
    pub is_broad: bool,
}

impl DirectRequest {
    /// Whether the answers of the queue could contradict it.
    pub fn meets(&self, grant: &Grant) -> bool {
        self.is_broad || self.inodes.iter().any(|ino| grant.holds(*ino))
    }
}

/// A queue that was not committed, and that no person has replayed or discarded.
#[derive(Debug)]
pub(super) struct QueueRefusal {
    pub error: Error,
    /// Its entry in `recover`, if it has one.
    pub entry: Option<RecoveryEntry>,
    /// The changes and why they were refused, while the disk does not take them.
    pub unsaved: Option<(Vec<QueuedChange>, Error)>,
    pub reach: LossReach,
    /// Whether an earlier process has left it.
    pub is_inherited: bool,
    /// The saved changes, until they were read for their reach. That is everywhere meanwhile.
    pub unread: Option<UnsavedWrite>,
}

impl QueueRefusal {
    pub fn new(error: Error, entry: Option<RecoveryEntry>, reach: LossReach) -> Self {
        QueueRefusal { error, entry, unsaved: None, reach, is_inherited: false, unread: None }
    }
}

/// The write-back queue of a client: what is in it, and what has passed it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[serde(default)]
pub struct WriteBackStats {
    /// Changes that are not committed yet. A new file with its content and attributes usually counts once.
    pub queued_changes: u64,
    /// Their content.
    pub queued_bytes: u64,
    /// The age of the oldest of them.
    pub oldest_ms: u64,
    /// Directories that are delegated to the client now.
    pub directories: u64,
    /// Changes that were committed.
    pub committed_changes: u64,
    /// Requests in which they were committed.
    pub commits: u64,
    /// How often another client has needed a delegated directory.
    pub recalls: u64,
    /// Changes that could not be committed.
    pub refused_changes: u64,
    /// The error of the calls that depend on missing changes, until `torchfs recover` has replayed or discarded all
    /// refused and lost queues.
    pub refusal: Option<String>,
    /// The ids of those queues in `torchfs recover`. They include the queues of earlier processes.
    pub unsettled: Vec<String>,
    /// Those of them that earlier processes have left.
    pub inherited: Vec<String>,
}

#[derive(Debug)]
pub(super) struct QueueState {
    /// The oldest first. It stays here until its commit has an outcome.
    pub sequences: VecDeque<QueuedSequence>,
    /// Callers wait while this much content is queued.
    pub bytes_max: u64,
    /// The present or the last delegation; its number is 0 before the first.
    pub delegation: DelegationId,
    pub grant: Option<Grant>,
    /// When to return a delegation that metadata may have although the client has no grant.
    pub owed_return: Option<Instant>,
    pub denials: Denials,
    pub scopes: ScopeKnowledge,
    /// By the order of their beginning.
    pub direct: BTreeMap<u64, DirectRequest>,
    /// The oldest first.
    pub refusals: Vec<QueueRefusal>,
    /// Counts those of this process.
    pub refusals_added: u64,
    pub is_closed: bool,
    /// The counters; the other fields are not kept up to date.
    pub totals: WriteBackStats,
}

impl QueueState {
    pub fn new(bytes_max: u64, refusals: Vec<QueueRefusal>) -> Self {
        let (sequences, denials, direct, totals) = Default::default();
        // Far above the numbers of files, and below those of a mount's own files.
        let delegation = DelegationId::first();
        QueueState {
            sequences,
            bytes_max,
            delegation,
            grant: None,
            owed_return: None,
            denials,
            scopes: ScopeKnowledge::default(),
            direct,
            refusals,
            refusals_added: 0,
            is_closed: false,
            totals,
        }
    }

    /// The grant, if it takes changes.
    pub fn open_grant(&self) -> Option<&Grant> {
        self.grant.as_ref().filter(|grant| !grant.is_ending)
    }

    pub fn end_grant(&mut self) {
        self.grant.iter_mut().for_each(|grant| grant.is_ending = true);
    }

    /// Whether the delegation may have ended while a sequence is still here.
    pub fn is_returning(&self) -> bool {
        self.sequences.front().is_some_and(|oldest| oldest.is_last)
    }

    /// The attributes of an inode that the queue changes.
    pub fn attr(&self, ino: InodeId) -> Option<Attr> {
        self.sequences.iter().rev().find_map(|sequence| sequence.view.inodes.lock().get(&ino).cloned())
    }

    /// The inode of a name, if the queue determines it.
    pub fn name(&self, parent: InodeId, name: &Name) -> Option<QueuedName> {
        let key = (parent, name.clone());
        let changed = self.sequences.iter().rev().find_map(|sequence| sequence.names.get(&key).copied());
        let is_new = || self.sequences.iter().any(|sequence| sequence.new_directories.contains(&parent));
        changed.or_else(|| is_new().then_some(QueuedName { ino: None, was_public: false }))
    }

    /// Whether callers must wait for the oldest sequence.
    pub fn is_full(&self) -> bool {
        let (changes, bytes, age) = self.backlog();
        changes >= QUEUE_CHANGES_MAX || (bytes > 0 && bytes >= self.bytes_max) || age >= QUEUE_AGE_MAX
    }

    fn backlog(&self) -> (usize, u64, Duration) {
        let changes = self.sequences.iter().map(|sequence| sequence.changes.len()).sum();
        let bytes = self.sequences.iter().map(|sequence| sequence.bytes).sum();
        (changes, bytes, self.sequences.front().map_or(Duration::ZERO, |oldest| oldest.began.elapsed()))
    }

    /// The origin of a change that is about to be queued.
    pub fn origin(&self, job: Job, change: &QueuedChange) -> ChangeOrigin {
        let ino = change.attr.ino;
        let own = || [self.grant.as_ref().and_then(|grant| grant.parents.get(&ino).copied()).unwrap_or(ino); 2];
        ChangeOrigin { job, ino, directories: named_directories(&change.op).unwrap_or_else(own) }
    }

    /// Appends a change. Returns whether the oldest sequence may be due at another time now.
    pub fn add(&mut self, change: QueuedChange, effects: ChangeEffects, origin: ChangeOrigin) -> bool {
        if let Some(grant) = &mut self.grant {
            grant.used = Instant::now();
            grant.unused.start += u64::from(matches!(change.op, MetaOp::Create { .. }));
            grant.directories.extend(effects.new_directory);
            if change.attr.kind != FileKind::Directory && grant.has_reserved(origin.ino) {
                grant.parents.insert(origin.ino, origin.directories[1]);
            }
        }
        let open =
            if self.sequences.back().is_some_and(|last| !last.is_sealed) { self.sequences.pop_back() } else { None };
        let is_new = open.is_none();
        let mut sequence = open.unwrap_or_else(QueuedSequence::new);
        sequence.view.inodes.lock().extend(effects.inodes);
        sequence.names.extend(effects.names);
        sequence.new_directories.extend(effects.new_directory.map(|(ino, _)| ino));
        sequence.origins.insert(origin);
        sequence.add(change);
        let is_sealed = sequence.is_sealed;
        self.sequences.push_back(sequence);
        is_new || is_sealed
    }

    /// The error of programs while one of the chosen queues is neither replayed nor discarded.
    pub fn refusal(&self, is_chosen: impl Fn(&QueueRefusal) -> bool) -> Option<Error> {
        let mut chosen = self.refusals.iter().filter(|refusal| is_chosen(refusal));
        let oldest = chosen.next()?;
        Some(match chosen.count() {
            0 => oldest.error.clone(),
            more => Error::new(oldest.error.kind(), format!("{}; `torchfs recover` lists {more} more", oldest.error))
                .with_detail(oldest.error.detail()),
        })
    }

    pub fn stats(&self) -> WriteBackStats {
        let (changes, queued_bytes, age) = self.backlog();
        let id = |refusal: &QueueRefusal| Some(refusal.entry.as_ref()?.id.clone());
        WriteBackStats {
            queued_changes: changes as u64,
            queued_bytes,
            oldest_ms: age.as_millis() as u64,
            directories: self.grant.as_ref().map_or(0, |grant| grant.directories.len() as u64),
            refusal: self.refusal(|_| true).map(|error| error.to_string()),
            unsettled: self.refusals.iter().filter_map(id).collect(),
            inherited: self.refusals.iter().filter(|refusal| refusal.is_inherited).filter_map(id).collect(),
            ..self.totals.clone()
        }
    }
}
