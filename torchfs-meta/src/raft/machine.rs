//! The state machine for openraft: applies entries to the state, and creates and installs snapshots.
//!
//! The key space `state-N` holds the state and the id of the last applied entry, so one batch changes both. A snapshot
//! is installed into `state-N+1`. Then one synchronous write of the key `generation` in the key space `current`
//! switches to it. A crash before that write leaves the old state, a crash after it the new one.
//!
//! The state itself is Raft's snapshot. Taking one writes nothing, and a follower is sent a view of the latest state.

use super::group::GroupedState;
use super::snapshot::{SnapshotEncoder, SnapshotFile, SnapshotMeta};
use super::stripe_log::StripeLog;
use super::{LogEntry, LogId, ProposalOutcome, StoredMembership, TypeConfig, decode, encode, storage};
use crate::disk_reserve::DiskUsage;
use crate::kv::{Durability, END, Kv, KvRead, KvStore, WriteBatch};
use crate::state::{self, AccessRules, StripeChange};
use futures::{Stream, StreamExt};
use openraft::entry::RaftEntry;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use tokio::sync::watch;
use torchfs_protocol::blocking::spawn_blocking;
use torchfs_protocol::meta::{
    ChangeFeed, InternalOp, MetaOp, MetaQuery, MetaRequest, MetaResponse, OpReply, QueryReply, RequestChanges,
    RestoredBackup, Timestamp,
};
use torchfs_protocol::{ClusterId, Error, ErrorKind, IoContext, MetaId, Result, private_dir};

/// The key of the [`AppliedRecord`]; the state's own keys never begin with this byte.
const RECORD: &[u8] = b"\xffapplied";
const GENERATION: &[u8] = b"generation";

/// Maximum number of entries that one blocking task applies.
const APPLY_MAX: usize = 256;

/// A group of entries ends when their changes have this size. An entry of this size begins a new group, so that earlier
/// ones do not wait for it.
const GROUP_BYTES_MAX: usize = 32 << 10;

/// Number of records in a batch of a copy of the state.
const COPY_RECORDS: usize = 1024;

/// Room for the journals of a copy of the state, and for the records that no table has yet.
const COPY_MARGIN_BYTES: u64 = 512 << 20;

type SnapshotOf = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// The last applied entry, the membership and the cluster time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct AppliedRecord {
    applied: Option<LogId>,
    membership: StoredMembership,
    /// The latest cluster time of all applied entries. It never goes back, even after a change of leader.
    time: Timestamp,
}

/// The state of one node, shared by all readers. Only the [`StateMachine`] changes it.
#[derive(Debug)]
pub struct StateStore {
    store: Arc<dyn KvStore>,
    directory: PathBuf,
    current: RwLock<StateGeneration>,
    /// The snapshot file of a data directory from 0.1, until the state is at least as new.
    snapshot: Mutex<Option<(SnapshotMeta, SnapshotFile)>>,
    /// Number of blocks of snapshots that were verified or installed.
    pub(super) snapshot_progress: AtomicU64,
    cluster: watch::Sender<Option<ClusterId>>,
    access_rules: watch::Sender<Arc<AccessRules>>,
    format_level: AtomicU32,
    cluster_time: Mutex<Timestamp>,
    feed: ChangeFeed,
    stripe_log: Mutex<StripeLog>,
}

#[derive(Clone, Debug)]
struct StateGeneration {
    kv: Arc<dyn Kv>,
    generation: u64,
}

/// What the state machine keeps from one entry to the next.
#[derive(Debug)]
struct Applier {
    state: GroupedState,
    record: AppliedRecord,
}

/// What follows when the changes of an entry are written.
struct EntryEffects {
    index: u64,
    outcome: Result<MetaResponse>,
    changed: Option<RequestChanges>,
    sets_level: bool,
    changes_access: bool,
}

type Responder = ApplyResponder<TypeConfig>;

impl AppliedRecord {
    /// The index of the last applied entry.
    fn index(&self) -> u64 {
        self.applied.map_or(0, |id| id.index)
    }
}

impl StateStore {
    /// Opens the state in `store`. Snapshots are in `directory`.
    pub fn open(store: Arc<dyn KvStore>, directory: &Path) -> Result<Self> {
        std::fs::create_dir_all(directory).io(|| format!("make directory {}", directory.display()))?;
        let pointer = store.space("current")?;
        let generation = match pointer.get(GENERATION)? {
            Some(value) => decode(&value, "the generation of the state")?,
            None => 0,
        };
        for left_over in store.spaces()? {
            if left_over != "current" && left_over != space_name(generation) {
                // Later changes must follow those of the leftover in the journal. Otherwise the journal looks damaged.
                let changes = vec![(GENERATION.to_vec(), Some(encode(&generation)?))];
                pointer.write(WriteBatch { changes }, Durability::Disk)?;
                store.remove(&left_over)?;
            }
        }
        let current = StateGeneration { kv: store.space(&space_name(generation))?, generation };
        let format_level = AtomicU32::new(state::format_level(&*current.kv)?);
        let snapshot = newest_snapshot(directory)?;
        let (cluster, _) = watch::channel(None);
        let (access_rules, _) = watch::channel(Arc::new(state::access_rules(&*current.kv)?));
        let record = read_record(&*current.kv)?;
        let feed = ChangeFeed::new(record.index());
        let state = StateStore {
            store,
            directory: directory.to_path_buf(),
            current: RwLock::new(current),
            snapshot: Mutex::new(snapshot),
            snapshot_progress: AtomicU64::new(0),
            cluster,
            access_rules,
            format_level,
            cluster_time: Mutex::new(record.time),
            feed,
            stripe_log: Mutex::default(),
        };
        state.learn_cluster()?;
        Ok(state)
    }

    /// A consistent view of the current state.
    pub fn view(&self) -> Result<Box<dyn KvRead>> {
        self.current().kv.view()
    }

    /// Takes the changes of stripes between the entry `seen` and a view, unless some are missing. Also returns the index
    /// of the view.
    pub(crate) fn take_stripe_changes(&self, seen: u64, view: &dyn KvRead) -> Result<(u64, Option<Vec<StripeChange>>)> {
        let index = read_record(view)?.index();
        Ok((index, self.stripe_log.lock().take(seen, index)))
    }

    /// The id of the last entry that the state reflects.
    pub fn applied(&self) -> Result<Option<LogId>> {
        Ok(read_record(&*self.current().kv)?.applied)
    }

    /// The last entry of the snapshot, if the snapshot is newer than the state. Raft installs it at its start.
    /// Fails with [`ErrorKind::Corrupt`] if the snapshot is incomplete.
    pub fn newer_snapshot(&self, applied: Option<LogId>) -> Result<Option<LogId>> {
        match &*self.snapshot.lock() {
            Some((meta, file)) if meta.last_log_id > applied => {
                file.for_each(|_| Ok(()))?;
                Ok(meta.last_log_id)
            }
            _ => Ok(None),
        }
    }

    /// The id of the cluster; `None` until the state has it.
    pub fn cluster(&self) -> watch::Receiver<Option<ClusterId>> {
        self.cluster.subscribe()
    }

    /// The rules for connections. They change at the latest when the change is acknowledged.
    pub fn access_rules(&self) -> watch::Receiver<Arc<AccessRules>> {
        self.access_rules.subscribe()
    }

    /// The active format level. The log may hold operations up to this level.
    pub fn format_level(&self) -> u32 {
        self.format_level.load(Ordering::Acquire)
    }

    /// The cluster time of the last applied entry.
    pub fn cluster_time(&self) -> Timestamp {
        *self.cluster_time.lock()
    }

    fn set_cluster_time(&self, time: Timestamp) {
        *self.cluster_time.lock() = time;
    }

    /// Recent changes, numbered by log index.
    pub fn feed(&self) -> &ChangeFeed {
        &self.feed
    }

    /// The directory of the snapshots.
    pub fn snapshot_directory(&self) -> &Path {
        &self.directory
    }

    /// Makes all applied changes durable.
    pub fn sync(&self) -> Result<()> {
        self.store.sync()
    }

    fn current(&self) -> StateGeneration {
        self.current.read().clone()
    }

    fn learn_cluster(&self) -> Result<()> {
        if self.cluster.borrow().is_some() {
            return Ok(());
        }
        match state::query(&*self.current().kv, &MetaQuery::Map) {
            Ok(QueryReply::Map(map)) => {
                self.cluster.send_replace(Some(map.cluster));
                Ok(())
            }
            Ok(_) => Err(Error::new(
                ErrorKind::Protocol,
                "the state responded to a query for the cluster map with another kind \
                 of message",
            )),
            // The cluster is not founded yet.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unavailable) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Removes the snapshot files of a data directory from 0.1, unless the state is older.
    fn remove_outdated_snapshots(&self) -> Result<()> {
        let (applied, mut snapshot) = (self.applied()?, self.snapshot.lock());
        if snapshot.take_if(|(meta, _)| meta.last_log_id <= applied).is_none() {
            return Ok(());
        }
        self.sync()?;
        for path in snapshot_files(&self.directory)? {
            std::fs::remove_file(&path).io(|| format!("remove old snapshot {}", path.display()))?;
        }
        private_dir::sync(&self.directory)
    }

    /// The present state as a snapshot.
    fn take_snapshot(&self) -> Result<SnapshotOf> {
        let mut view = self.view()?;
        view.prolong();
        let view: Arc<dyn KvRead> = view.into();
        let record = read_record(&*view)?;
        let meta = SnapshotMeta { last_log_id: record.applied, last_membership: record.membership };
        // A start removes leftovers with this extension.
        let path = self.directory.join(format!("{:016x}.tmp", rand::random::<u64>()));
        Ok(Snapshot { snapshot: SnapshotFile::of_view(view, meta.clone(), path), meta })
    }

    /// As [`StateStore::take_snapshot`], for Raft, which may then purge the entries that the snapshot reflects.
    fn take_durable_snapshot(&self) -> Result<SnapshotOf> {
        let snapshot = self.take_snapshot()?;
        self.sync().map(|()| snapshot)
    }

    /// Applies entries in groups. Each group is one write.
    fn apply(&self, applier: &mut Applier, entries: Vec<EntryResponder<TypeConfig>>) -> Result<()> {
        let mut group = Vec::new();
        for (entry, responder) in entries {
            if matches!(&entry.payload, EntryPayload::Normal(proposal) if proposal.len() >= GROUP_BYTES_MAX) {
                self.commit(applier, &mut group)?;
            }
            let effects = match self.apply_entry(applier, &entry) {
                Ok(effects) => effects,
                Err(error) => return self.commit(applier, &mut group).and(Err(error)),
            };
            // The times of the next entry depend on the format level.
            let is_last = effects.sets_level || applier.state.unwritten_bytes() >= GROUP_BYTES_MAX;
            group.push((effects, responder));
            if is_last {
                self.commit(applier, &mut group)?;
            }
        }
        self.commit(applier, &mut group)?;
        self.learn_cluster()
    }

    /// Adds the changes of an entry to its group. After an error, it has added nothing.
    fn apply_entry(&self, Applier { state, record }: &mut Applier, entry: &LogEntry) -> Result<EntryEffects> {
        let (index, outcome) = (entry.log_id().index, Ok(OpReply::Done.into()));
        let mut effects = EntryEffects { index, outcome, changed: None, sets_level: false, changes_access: false };
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                record.membership = StoredMembership::new(Some(entry.log_id()), membership.clone());
            }
            EntryPayload::Normal(proposal) => {
                let (time, wall, sender, command) = proposal.decode_with_sender()?;
                let times = state::entry_times(self.format_level(), record.time, time, wall);
                let batch;
                (batch, effects.outcome) = state::apply_from(state, times, sender, &command)?;
                let stripes = state::stripe_changes(state, &batch)?;
                self.stripe_log.lock().push(index, stripes);
                effects.sets_level =
                    matches!(command.op, MetaRequest::Single(MetaOp::Internal(InternalOp::SetFormatLevel { .. })));
                effects.changed = Some(RequestChanges { by: command.request, what: state::changes(&batch) });
                effects.changes_access = state::changes_access(&batch);
                record.time = times.cluster;
                state.add(batch);
            }
        }
        record.applied = Some(entry.log_id());
        Ok(effects)
    }

    /// Writes the changes of a group, announces them, and answers.
    fn commit(&self, applier: &mut Applier, group: &mut Vec<(EntryEffects, Option<Responder>)>) -> Result<()> {
        if group.is_empty() {
            return Ok(());
        }
        let Applier { state, record } = applier;
        state.add(WriteBatch { changes: vec![(RECORD.to_vec(), Some(encode(record)?))] });
        state.write()?;
        self.set_cluster_time(record.time);
        if group.iter().any(|(effects, _)| effects.sets_level) {
            self.format_level.store(state::format_level(state)?, Ordering::Release);
        }
        if group.iter().any(|(effects, _)| effects.changes_access) {
            self.access_rules.send_replace(Arc::new(state::access_rules(state)?));
        }
        // The feed comes before the answers, so that every query after an acknowledgement sees the change.
        for (effects, _) in group.iter_mut() {
            effects.changed.take().into_iter().for_each(|changed| self.feed.push(effects.index, changed));
        }
        for (EntryEffects { outcome, .. }, responder) in group.drain(..) {
            if let Some(responder) = responder {
                responder.send(ProposalOutcome(outcome));
            }
        }
        Ok(())
    }

    /// The index of the last applied entry, and an encoder of the present state. It has a view until its last part.
    pub(crate) fn stream_backup(&self) -> Result<(u64, SnapshotEncoder)> {
        let Snapshot { meta, snapshot } = self.take_snapshot()?;
        Ok((meta.last_log_id.map_or(0, |id| id.index), snapshot.encoder()?))
    }

    /// Fills a new store with the state of a backup. `last` becomes its last applied entry.
    pub(super) fn restore(
        &self,
        backup: &SnapshotFile,
        membership: StoredMembership,
        (last, source, last_meta_id): (LogId, RestoredBackup, MetaId),
    ) -> Result<()> {
        let kv = self.current().kv;
        backup.for_each(|entries| {
            let changes = entries.into_iter().map(|(key, value)| (key, Some(value))).collect();
            kv.write(WriteBatch { changes }, Durability::Process)
        })?;
        let record = AppliedRecord { applied: Some(last), membership, time: read_record(&*kv)?.time };
        let mut batch = state::restore(&*kv, source, last_meta_id)?;
        batch.changes.push((RECORD.to_vec(), Some(encode(&record)?)));
        kv.write(batch, Durability::Process)?;
        self.sync()
    }

    fn install(&self, meta: &SnapshotMeta, file: &SnapshotFile) -> Result<AppliedRecord> {
        let generation = self.current().generation + 1;
        let name = space_name(generation);
        if self.store.spaces()?.contains(&name) {
            self.store.remove(&name)?;
        }
        let kv = self.store.space(&name)?;
        file.for_each(|entries| {
            self.snapshot_progress.fetch_add(1, Ordering::Relaxed);
            let changes = entries.into_iter().map(|(key, value)| (key, Some(value))).collect();
            kv.write(WriteBatch { changes }, Durability::Process)
        })?;
        let record = read_record(&*kv)?;
        if record.applied != meta.last_log_id {
            let path = file.path().display();
            return Err(Error::new(
                ErrorKind::Corrupt,
                format!(
                    "the content of snapshot {path} does not match its \
                 description"
                ),
            ));
        }
        let format_level = state::format_level(&*kv)?;
        self.stripe_log.lock().skip_to(record.index());
        let old = self.switch_to(StateGeneration { kv, generation })?;
        self.format_level.store(format_level, Ordering::Release);
        self.set_cluster_time(record.time);
        self.feed.reset(record.index());
        self.store.remove(&space_name(old.generation))?;
        self.remove_outdated_snapshots()?;
        self.access_rules.send_replace(Arc::new(state::access_rules(&*self.current().kv)?));
        self.learn_cluster()?;
        Ok(record)
    }

    /// Makes a complete key space the state. Returns the previous one.
    fn switch_to(&self, new: StateGeneration) -> Result<StateGeneration> {
        // The new state must be on disk before the pointer to it.
        self.store.sync()?;
        let pointer = vec![(GENERATION.to_vec(), Some(encode(&new.generation)?))];
        self.store.space("current")?.write(WriteBatch { changes: pointer }, Durability::Disk)?;
        Ok(std::mem::replace(&mut *self.current.write(), new))
    }

    /// Copies the state into a new key space if its own is [outdated](KvStore::is_outdated). Nothing may change the
    /// state meanwhile.
    pub(crate) fn renew_space(&self) -> Result<()> {
        let old = self.current();
        if !self.store.is_outdated(&space_name(old.generation))? {
            return Ok(());
        }
        // New tables are not compressed at first.
        let needed_bytes = 4 * self.store.table_bytes()? + COPY_MARGIN_BYTES;
        if DiskUsage::of(self.store.path())?.available_bytes < needed_bytes {
            let megabytes = needed_bytes / 1_000_000;
            tracing::warn!(
                "metadata stays slow with many files until this node starts with {megabytes} MB of free disk space"
            );
            return Ok(());
        }
        tracing::info!("rewriting the metadata once, so that its store fits this release and this machine");
        let generation = old.generation + 1;
        let (kv, mut from) = (self.store.space(&space_name(generation))?, Vec::new());
        loop {
            let records = old.kv.scan(&from, &END, COPY_RECORDS)?;
            let Some((last, _)) = records.last() else { break };
            from = [&last[..], &[0]].concat();
            let changes = records.into_iter().map(|(key, value)| (key, Some(value))).collect();
            kv.write(WriteBatch { changes }, Durability::Process)?;
        }
        self.switch_to(StateGeneration { kv, generation })?;
        self.store.remove(&space_name(old.generation))
    }
}

fn space_name(generation: u64) -> String {
    format!("state-{generation}")
}

fn read_record(view: &dyn KvRead) -> Result<AppliedRecord> {
    match view.get(RECORD)? {
        Some(value) => decode(&value, "the record of the last applied entry"),
        None => Ok(AppliedRecord::default()),
    }
}

fn snapshot_files(directory: &Path) -> Result<Vec<PathBuf>> {
    private_dir::list_with_extension(directory, "snapshot")
}

/// Opens the newest snapshot, and deletes leftovers of interrupted work.
fn newest_snapshot(directory: &Path) -> Result<Option<(SnapshotMeta, SnapshotFile)>> {
    for extension in ["tmp", "received"] {
        private_dir::list_with_extension(directory, extension)?
            .iter()
            .try_for_each(|path| private_dir::remove_file(path))?;
    }
    snapshot_files(directory)?.last().map(|path| SnapshotFile::open(path)).transpose()
}

/// Applies entries. openraft owns the only instance of a node.
#[derive(Debug)]
pub struct StateMachine {
    state: Arc<StateStore>,
    record: AppliedRecord,
    /// `None` while it is in use, and when its cache may be outdated.
    grouped: Option<GroupedState>,
}

impl StateMachine {
    /// Creates the state machine for `state`.
    pub fn new(state: Arc<StateStore>) -> Result<Self> {
        let record = read_record(&*state.current().kv)?;
        state.remove_outdated_snapshots()?;
        Ok(StateMachine { state, record, grouped: None })
    }

    /// Runs disk access on a blocking thread.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&StateStore) -> Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let state = self.state.clone();
        spawn_blocking(move || work(&state)).await.map_err(io::Error::other)?.map_err(storage)
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.record.applied, self.record.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut chunks = entries.ready_chunks(APPLY_MAX);
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.into_iter().collect::<io::Result<Vec<_>>>()?;
            let state = self.grouped.take().unwrap_or_else(|| GroupedState::new(self.state.current().kv));
            let mut applier = Applier { state, record: self.record.clone() };
            let applier = self.blocking(move |state| state.apply(&mut applier, chunk).map(|()| applier)).await?;
            (self.record, self.grouped) = (applier.record, Some(applier.state));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { state: self.state.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> io::Result<()> {
        let meta = meta.clone();
        self.grouped = None;
        self.record = self.blocking(move |state| state.install(&meta, &snapshot)).await?;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf>> {
        let newer = self.state.snapshot.lock().clone();
        match newer {
            Some((meta, snapshot)) => Ok(Some(Snapshot { meta, snapshot })),
            None if self.record.applied.is_none() => Ok(None),
            None => self.blocking(StateStore::take_durable_snapshot).await.map(Some),
        }
    }
}

/// Synchronises the state, and tells Raft up to which entry the log may be purged. It runs in a task of its own.
#[derive(Debug)]
pub struct SnapshotBuilder {
    state: Arc<StateStore>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf> {
        let state = self.state.clone();
        spawn_blocking(move || state.take_durable_snapshot()).await.map_err(io::Error::other)?.map_err(storage)
    }
}
