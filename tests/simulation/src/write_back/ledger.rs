//! [`Ledger`]: what all clients have done and seen. It outlives their crashes, and checks these invariants:
//!
//! - The cluster has a prefix of each [`ChangeHistory`], with the attributes and bytes that its client was shown. The prefix
//!   never shrinks, and includes everything before a successful `sync` or waiting call.
//! - An open sees every earlier close, unless that close is lost. What a reader has missed is never committed later.
//! - Of two exclusive creates of a name, one fails or is lost.
//! - Only a revocation after a long silence, or a full disk, refuses a queue. `sync` reports it.
//! - No two inodes get the same number.
//! - Every call ends after the faults.

use super::history::{ChangeHistory, StoredTree, WorkloadChange};
use crate::cluster::Machines;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use torchfs_core::{ClientId, Error, ErrorKind, InodeId, Result, WriteBackStats};
use torchfs_meta::kv::KvRead;
use torchfs_meta::state;
use torchfs_protocol::meta::{Attr, DirEntry, FeatureAnswer, FeatureQuery, FileKind, MetaQuery, QueryReply};
use torchfs_protocol::settings::LIST_ENTRIES_MAX;

/// The directory with write-back, and one without.
pub const MARKED: &str = "/marked";
pub const UNMARKED: &str = "/unmarked";

/// All machines of the scenario share it.
pub type SharedLedger = Arc<Mutex<Ledger>>;

/// What is known about the machine of a client.
#[derive(Clone, Debug, Default)]
pub struct ClientLedger {
    pub operations_left: u64,
    /// What it does now, for the report of a hang.
    pub activity: String,
    /// The queue of its present process, after its last call.
    pub stats: WriteBackStats,
    pub has_crashed: bool,
    /// Whether it was cut off for long enough to lose a delegation.
    pub was_silent: bool,
    pub has_left: bool,
}

/// A name for which the clients compete.
#[derive(Clone, Debug)]
pub struct SharedName {
    pub path: String,
    /// The client whose exclusive create has succeeded.
    pub creator: usize,
    /// Whether any client has given the file content.
    pub is_filled: bool,
}

/// What the checks have met, besides the counters of the queues.
#[derive(Debug, Default)]
pub struct WriteBackTotals {
    pub revocations: u64,
    pub refusals_for_space: u64,
    pub checked_reads: u64,
    /// Exclusive creates that have failed because the name exists.
    pub taken_names: u64,
    pub checked_prefixes: u64,
}

/// The state of the scenario.
#[derive(Debug)]
pub struct Ledger {
    pub machines: Arc<Machines>,
    pub clients: Vec<ClientLedger>,
    pub histories: Vec<ChangeHistory>,
    /// In the order of their creation.
    pub shared: Vec<SharedName>,
    pub counts: WriteBackTotals,
    pub is_prepared: bool,
    pub was_full: bool,
    pub are_faults_over: bool,
    /// The ids of all processes of clients.
    processes: Vec<ClientId>,
    /// The queues of crashed processes.
    crashed_stats: Vec<WriteBackStats>,
    /// What each inode number was given to.
    numbers: BTreeMap<InodeId, String>,
}

/// The beginning of the names that a history has in [`MARKED`] and [`UNMARKED`].
pub fn name_prefix(history: usize) -> String {
    format!("h{history}-")
}

impl Ledger {
    /// Creates the ledger for clients that have so many operations each.
    pub fn new(machines: Arc<Machines>, clients: usize, operations: u64) -> Self {
        Ledger {
            machines,
            clients: vec![ClientLedger { operations_left: operations, ..ClientLedger::default() }; clients],
            histories: Vec::new(),
            shared: Vec::new(),
            counts: WriteBackTotals::default(),
            is_prepared: false,
            was_full: false,
            are_faults_over: false,
            processes: Vec::new(),
            crashed_stats: Vec::new(),
            numbers: BTreeMap::new(),
        }
    }

    /// Records that an invariant does not hold.
    pub fn violation(&self, description: String) {
        self.machines.violation(description);
    }

    /// Records a new process of a client. Returns how many there were before.
    pub fn begin_process(&mut self, client: usize, id: ClientId) -> usize {
        self.crashed_stats.push(std::mem::take(&mut self.clients[client].stats));
        self.processes.push(id);
        self.processes.len() - 1
    }

    /// Returns the number of a new history.
    pub fn begin_history(&mut self, client: usize) -> usize {
        self.histories.push(ChangeHistory::new(client));
        self.histories.len() - 1
    }

    /// Whether a fault may have cost a client its queue.
    pub fn may_lose(&self, client: usize) -> bool {
        self.was_full || self.clients[client].has_crashed || self.clients[client].was_silent
    }

    /// Records the attributes that the client was shown of an inode that its last call has changed.
    pub fn show(&mut self, history: usize, path: &str, attr: &Attr) {
        let Some(tree) = self.histories[history].trees.last_mut() else { return };
        let id = tree[path].id;
        tree.values_mut().filter(|inode| inode.id == id).for_each(|inode| inode.shown = Some(attr.clone()));
        self.check_number(attr.ino, format!("the inode of change {id} in history {history}"));
    }

    fn check_number(&mut self, ino: InodeId, owner: String) {
        if let Some(other) = self.numbers.insert(ino, owner.clone()).filter(|other| *other != owner) {
            self.violation(format!("{owner} and {other} have the number {ino}"));
        }
    }

    /// Records that all accepted changes must be in the cluster now, and checks that.
    pub fn make_durable(&mut self, number: usize) {
        let history = &mut self.histories[number];
        history.durable = history.accepted;
        self.report_missed(number);
        self.observe(number);
    }

    /// Records a read that has missed some of the first `from` changes of a history.
    pub fn note_miss(&mut self, number: usize, from: usize, description: String) {
        self.histories[number].missed.push((from, description));
        self.report_missed(number);
    }

    /// Reports the reads that have missed changes which are not lost.
    fn report_missed(&mut self, number: usize) {
        let may_lose = self.may_lose(self.histories[number].client);
        let history = &mut self.histories[number];
        let stored = if may_lose { history.durable.max(history.observed) } else { usize::MAX };
        for (from, read) in history.missed.extract_if(.., |(from, _)| *from <= stored) {
            let changes = &history.changes;
            self.machines.violation(format!("{read}, after {from} of these changes of history {number}: {changes:?}"));
        }
    }

    /// Records that the queue of a client was refused just now. Removals and changes outside of marked directories
    /// still succeed, so such a call may pass the lost changes.
    pub fn note_refusal(&mut self, client: usize) {
        let Some(number) = self.histories.iter().rposition(|history| history.client == client) else { return };
        self.observe(number);
        let history = &mut self.histories[number];
        history.is_void |= history.changes.get(history.accepted).is_some_and(|running| {
            matches!(running, WorkloadChange::Unlink(_) | WorkloadChange::Rmdir(_))
                || running.paths()[1].starts_with(UNMARKED)
        });
    }

    /// Checks the cause of a refusal that `sync` has reported.
    pub fn check_refusal(&mut self, client: usize, error: &Error) {
        if error.kind() == ErrorKind::NoSpace && self.was_full {
            self.counts.refusals_for_space += 1;
        } else if error.to_string().contains("revoked the delegation") && self.clients[client].was_silent {
            self.counts.revocations += 1;
        } else {
            self.violation(format!("the queue of client {client} is refused without a cause: {error}"));
        }
    }

    /// Records an exclusive create that has succeeded.
    pub fn note_creation(&mut self, client: usize, path: &str, ino: InodeId) {
        self.check_number(ino, format!("{path} of client {client}"));
        let mut creators = self.shared.iter().filter(|name| name.path == path).map(|name| name.creator);
        if let Some(other) = creators.find(|other| !self.may_lose(*other) && !self.may_lose(client)) {
            self.violation(format!("clients {other} and {client} have both created {path} exclusively"));
        }
        self.shared.push(SharedName { path: path.to_owned(), creator: client, is_filled: false });
    }

    /// Compares the cluster with all histories.
    pub fn observe_all(&mut self) {
        (0..self.histories.len()).for_each(|number| self.observe(number));
    }

    fn observe(&mut self, number: usize) {
        if self.histories[number].is_void {
            return;
        }
        let stored = self.stored_tree(&name_prefix(number));
        let history = &mut self.histories[number];
        self.counts.checked_prefixes += 1;
        if let Some(difference) = stored.map_or_else(|error| Some(error.to_string()), |stored| history.observe(&stored))
        {
            history.is_void = true;
            let client = history.client;
            self.violation(format!("the cluster has no prefix of history {number} of client {client}: {difference}"));
        }
    }

    /// The committed trees whose names begin with `prefix`. Reading them recalls nothing.
    fn stored_tree(&self, prefix: &str) -> Result<StoredTree> {
        let newest = self.machines.committed.newest();
        let (_, view) = newest.ok_or_else(|| Error::new(ErrorKind::Unavailable, "no metadata node has a state"))?;
        let (mut stored, mut directories) = (StoredTree::new(), vec![(String::new(), InodeId::ROOT)]);
        while let Some((directory, ino)) = directories.pop() {
            for DirEntry { name, attr, .. } in self.list(&*view, ino)? {
                let path = format!("{directory}/{name}");
                let is_wanted = path.split('/').nth(2).is_some_and(|top| top.starts_with(prefix));
                if attr.kind == FileKind::Directory && (is_wanted || directory.is_empty()) {
                    directories.push((path.clone(), attr.ino));
                }
                if is_wanted {
                    stored.insert(path, attr);
                }
            }
        }
        Ok(stored)
    }

    /// Lists a directory in the name of its holder. It fails if two clients hold it.
    fn list(&self, view: &dyn KvRead, ino: InodeId) -> Result<Vec<DirEntry>> {
        let list = MetaQuery::List { ino, after: None, limit: LIST_ENTRIES_MAX as u32, extents: false };
        let mut answer = state::query(view, &list);
        for holder in &self.processes {
            if answer.is_err() {
                let query = FeatureQuery::Names { holder: *holder, query: list.clone() };
                answer = state::query_feature(view, None, &query).map(|answer| match answer {
                    FeatureAnswer::Names(reply) => reply,
                    other => other.into(),
                });
            }
        }
        match answer? {
            QueryReply::Listing(listing) => Ok(listing.entries),
            other => Err(Error::new(ErrorKind::Protocol, format!("expected a listing, got {other:?}"))),
        }
    }

    /// The files that the cluster has, each with its history.
    pub fn stored_files(&mut self) -> Vec<(usize, String)> {
        self.observe_all();
        let mut files = Vec::new();
        for (number, history) in self.histories.iter().enumerate().filter(|(_, history)| !history.is_void) {
            let stored = history.trees[history.observed].iter().filter(|(_, inode)| inode.content.is_some());
            files.extend(stored.map(|(path, _)| (number, path.clone())));
        }
        files
    }

    /// Checks the result of reading one of the [`Ledger::stored_files`] after the faults.
    pub fn check_stored_content(&self, number: usize, path: &str, read: &Result<Bytes>) {
        let history = &self.histories[number];
        let possible: Vec<Option<&str>> =
            history.trees[history.observed..].iter().map(|tree| tree.get(path)?.content.as_deref()).collect();
        let is_right = match read {
            Ok(content) => possible.iter().flatten().any(|expected| expected.as_bytes() == &content[..]),
            Err(error) => error.kind() == ErrorKind::NotFound && possible.contains(&None),
        };
        if !is_right {
            self.violation(format!("in the end {path} has {read:?}, expected one of {possible:?}"));
        }
    }

    /// Checks the histories and the shared names after all clients have left.
    pub fn check_at_end(&mut self) {
        self.observe_all();
        (0..self.histories.len()).for_each(|number| self.report_missed(number));
        let stored = self.stored_tree("shared").unwrap_or_default();
        for SharedName { path, creator, .. } in &self.shared {
            if !self.may_lose(*creator) && !stored.contains_key(path) {
                self.violation(format!("client {creator} has created {path}, which is missing in the end"));
            }
        }
    }

    /// Reports that the scenario has not ended in time.
    pub fn report_hang(&self) {
        let clients: Vec<String> =
            self.clients.iter().enumerate().map(|(number, client)| format!("client {number}: {client:?}")).collect();
        self.violation(format!("calls do not end after the faults:\n  {}", clients.join("\n  ")));
    }

    /// What the seed has exercised.
    pub fn totals(&self) -> String {
        let stats = || self.clients.iter().map(|client| &client.stats).chain(&self.crashed_stats);
        let queued: u64 =
            stats().map(|stats| stats.committed_changes + stats.refused_changes + stats.queued_changes).sum();
        let recalls: u64 = stats().map(|stats| stats.recalls).sum();
        let lossy = self.histories.iter().filter(|history| !history.is_ended && !history.is_complete).count();
        let WriteBackTotals { revocations, refusals_for_space, checked_reads, taken_names, checked_prefixes } =
            &self.counts;
        format!(
            "queued_changes={queued} recalls={recalls} revocations={revocations} \
             refusals_for_space={refusals_for_space} lossy_crashes={lossy} checked_reads={checked_reads} \
             taken_names={taken_names} checked_prefixes={checked_prefixes}"
        )
    }
}
