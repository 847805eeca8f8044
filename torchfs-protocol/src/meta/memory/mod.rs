//! [`MemoryMeta`]: a simple namespace in maps, in this process.
//!
//! The replicated state machine is tested against it, and examples use it. It is written to be obviously
//! correct. Totals are computed on request, and every operation checks everything before it changes anything. Nothing
//! is fast or durable.

mod cluster;
mod content;
mod delegations;
mod directory_setting;
mod names;
mod origins;
mod paths;
mod publish;
mod queries;
mod quotas;
mod security;
mod versions;

use super::maintenance::MaintenanceOp;
use super::moves::StripeSafety;
use super::publish::PublishOp;
use super::{
    Allocate, Allocation, Attr, ChangeFeed, ChangedObject, Command, DeferredOp, FeatureAnswer, FeatureOp, FeatureQuery,
    FileKind, FileLocks, Heartbeat, HeartbeatReply, InternalOp, Leases, MetaOp, MetaQuery, MetaRequest, MetaResponse,
    MetaStore, Name, NewKind, NodeRecord, OpReply, OriginId, OriginObject, OriginObjectId, OriginRecord, QueryReply,
    Quota, RecallWaits, RepairStatus, RequestChanges, SequenceStep, Timestamp, WRITE_BACK_INODE, Watch, WatchAnswer,
    XattrName,
};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClientId, ClusterId, InodeId, NodeId, NodeUuid, RequestId, ShardId, StripeId, Version};
use crate::layout::{ExtentMap, Profile, Stripe};
use crate::placement::FailureDomain;
use crate::security::{TokenId, TokenRecord};
use crate::settings::LEASE;
use async_trait::async_trait;
use delegations::ModelDelegation;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use versions::{ModelVersion, VersionKey};

/// Maximum number of shards to delete in the answer to one heartbeat.
const DELETE_MAX: usize = 256;

/// A metadata store in memory. Its clock stands still unless it is set.
#[derive(Debug)]
pub struct MemoryMeta {
    model: Mutex<NamespaceModel>,
    feed: ChangeFeed,
    leases: Leases,
    recalls: RecallWaits,
}

impl MemoryMeta {
    /// Creates a cluster with this erasure code on the root directory and without storage nodes. Nodes
    /// [register](MetaOp::Register) as in any cluster.
    pub fn new(cluster: ClusterId, profile: Profile) -> Self {
        let model = Mutex::new(NamespaceModel::new(cluster, profile, Timestamp::default()));
        MemoryMeta { model, feed: ChangeFeed::new(0), leases: Leases::new(LEASE), recalls: RecallWaits::default() }
    }

    /// Creates a cluster with a random id, the default erasure code and `count` storage nodes, numbered from 1.
    pub fn with_nodes(count: u32) -> Self {
        let meta = MemoryMeta::new(ClusterId::random(), Profile::DEFAULT);
        for number in 1..=count {
            let (addr, domain) = (format!("node{number}:1"), FailureDomain::default());
            let registered = meta.model().register(NodeUuid(number.into()), &addr, &domain, 1 << 40);
            debug_assert!(registered.is_ok(), "{registered:?}");
        }
        meta
    }

    /// Sets the time of later operations.
    pub fn set_time(&self, now: Timestamp) {
        self.model().now = now;
    }

    /// Applies an operation that only the cluster itself may propose: see [`InternalOp`].
    pub fn internal(&self, op: InternalOp) -> Result<OpReply> {
        self.model().run_internal(&op)
    }

    /// [`MetaStore::apply`] without waiting for clients with a lease or a delegation.
    pub fn apply_now(&self, command: &Command) -> Result<MetaResponse> {
        self.apply_numbered(command).map(|(response, _)| response)
    }

    /// Applies a command, and returns the number of commands so far.
    fn apply_numbered(&self, command: &Command) -> Result<(MetaResponse, u64)> {
        if !command.op.is_public() {
            return fail(ErrorKind::NotPermitted, "only the metadata cluster itself may propose this");
        }
        let mut model = self.model();
        let (mut what, before) = (model.involved(&command.op), model.notices());
        let answer = model.apply(command);
        what.extend(model.involved(&command.op));
        if command.op.ops().iter().any(|op| matches!(op.deferred(), Some(DeferredOp::SetWriteBack { .. }))) {
            what.insert(ChangedObject::Inode(WRITE_BACK_INODE));
        }
        what.extend(before.difference(&model.notices()).map(|(notice, ..)| ChangedObject::Inode(*notice)));
        self.publish(&mut model, RequestChanges { by: command.request, what: what.into_iter().collect() });
        Ok((answer?, model.applied))
    }

    /// Recalls the delegations of all clients but one.
    fn recall_others(&self, client: Option<ClientId>) -> Result<()> {
        let mut model = self.model();
        let before = model.notices();
        model.recall(|holder, _| Some(holder) != client);
        let what = before.difference(&model.notices()).map(|(notice, ..)| ChangedObject::Inode(*notice)).collect();
        self.publish(&mut model, RequestChanges { by: RequestId { client: ClientId(0), sequence: 0 }, what });
        Ok(())
    }

    fn publish(&self, model: &mut NamespaceModel, changes: RequestChanges) {
        model.applied += 1;
        self.feed.push(model.applied, changes);
    }

    /// [`MetaStore::query`] without waiting for clients with a delegation.
    pub fn query_now(&self, query: &MetaQuery) -> Result<QueryReply> {
        if let Some(FeatureQuery::Changes { client, seen }) = query.feature() {
            let last = self.feed.last_change();
            return Ok(FeatureAnswer::Changes { answer: self.feed.since(*seen).for_client(*client), last }.into());
        }
        self.model().query(None, query)
    }

    fn model(&self) -> MutexGuard<'_, NamespaceModel> {
        self.model.lock()
    }
}

#[async_trait]
impl MetaStore for MemoryMeta {
    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        let client = command.request.client;
        let attempt = || self.apply_numbered(&command).map_err(Error::into_refusal);
        let recall = || self.recall_others(Some(client));
        let (reply, number) = self.recalls.apply(&command.op, attempt, recall).await?;
        if RecallWaits::delegates(&command.op) {
            self.leases.seen_by_all(self.feed.last_change_by_others(client, number)).await;
        }
        self.leases.seen_by_others(client, self.feed.last_change_by(client, number)).await;
        Ok(reply)
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        let recall = || self.recall_others(query.sender());
        self.recalls.repeat(|| self.query_now(&query), recall).await
    }

    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>> {
        self.model().allocate(&request)
    }

    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply> {
        self.model().heartbeat(&beat)
    }

    async fn watch(&self, watch: Watch) -> Result<WatchAnswer> {
        Ok(self.leases.watch(&self.feed, watch, Some(Duration::ZERO)).await)
    }
}

#[derive(Clone, Debug)]
struct NamespaceModel {
    now: Timestamp,
    cluster: ClusterId,
    inodes: BTreeMap<InodeId, Inode>,
    /// The entries of each directory that has a name.
    directories: BTreeMap<InodeId, BTreeMap<Name, InodeId>>,
    /// The number of names of each inode that has one.
    links: BTreeMap<InodeId, usize>,
    next_inode: u64,
    stripes: BTreeMap<StripeId, StripeState>,
    /// Stripes whose last shard was deleted.
    forgotten: BTreeSet<StripeId>,
    next_stripe: u64,
    skipped_numbers: u64,
    low_watermark: StripeId,
    nodes: Vec<NodeRecord>,
    next_node: u32,
    removed_nodes: BTreeSet<NodeUuid>,
    draining: BTreeSet<NodeId>,
    loads: BTreeMap<NodeId, super::NodeLoad>,
    map_version: u64,
    clients: BTreeMap<ClientId, ClientState>,
    locks: BTreeMap<InodeId, FileLocks>,
    /// Earlier versions, oldest first.
    versions: BTreeMap<VersionKey, Vec<ModelVersion>>,
    /// The directories that set how long versions are kept.
    retentions: BTreeMap<InodeId, Duration>,
    /// The directories that set whether changes may be queued.
    write_backs: BTreeMap<InodeId, bool>,
    quotas: BTreeMap<InodeId, Quota>,
    delegations: BTreeMap<ClientId, ModelDelegation>,
    /// The step of the current operation, in a sequence.
    step: Option<SequenceStep>,
    origins: BTreeMap<OriginId, OriginRecord>,
    /// All objects that ever existed. Queries leave out those that no extent names.
    objects: BTreeMap<OriginObjectId, OriginObject>,
    /// The object that the current operation creates. Extents may name no other.
    new_object: Option<OriginObjectId>,
    tokens: BTreeMap<TokenId, TokenRecord>,
    /// Whether connections without TLS are possible, if that was ever set.
    allows_plain: Option<bool>,
    /// Until when a backup needs the stripes that compaction empties.
    backup_held_until: Option<Timestamp>,
    /// The client of the current request.
    client: ClientId,
    /// The inodes that the current request creates have this number or a higher one.
    first_new_inode: InodeId,
    /// Number of commands so far.
    applied: u64,
}

#[derive(Clone, Debug)]
struct Inode {
    kind: NewKind,
    mode: u32,
    uid: u32,
    gid: u32,
    atime: Timestamp,
    mtime: Timestamp,
    ctime: Timestamp,
    version: Version,
    /// A file's size.
    size: u64,
    extents: ExtentMap,
    /// The erasure code that a directory sets, or the one in effect when a file was created.
    profile: Option<Profile>,
    /// The parent of a directory, or the directory in which a file got its last name.
    parent: InodeId,
    xattrs: BTreeMap<XattrName, Vec<u8>>,
    /// When it lost its last name.
    orphan_since: Option<Timestamp>,
}

#[derive(Clone, Debug)]
struct StripeState {
    stripe: Stripe,
    bad: BTreeSet<usize>,
    garbage_since: Option<Timestamp>,
    live_bytes: u64,
    /// When it last lost some of its live bytes.
    trimmed: Option<Timestamp>,
}

#[derive(Clone, Debug, Default)]
struct ClientState {
    floor: u64,
    seen: Timestamp,
    answers: BTreeMap<u64, Result<MetaResponse>>,
}

fn fail<T>(kind: ErrorKind, message: impl Into<String>) -> Result<T> {
    Err(Error::new(kind, message))
}

impl NamespaceModel {
    fn new(cluster: ClusterId, profile: Profile, now: Timestamp) -> Self {
        let mut root = Inode::new(NewKind::Directory, now);
        (root.mode, root.profile, root.parent) = (0o755, Some(profile), InodeId::ROOT);
        NamespaceModel {
            now,
            cluster,
            inodes: BTreeMap::from([(InodeId::ROOT, root)]),
            directories: BTreeMap::from([(InodeId::ROOT, BTreeMap::new())]),
            links: BTreeMap::new(),
            next_inode: 2,
            stripes: BTreeMap::new(),
            forgotten: BTreeSet::new(),
            next_stripe: 1,
            skipped_numbers: 0,
            low_watermark: StripeId(1),
            nodes: Vec::new(),
            next_node: 1,
            removed_nodes: BTreeSet::new(),
            draining: BTreeSet::new(),
            loads: BTreeMap::new(),
            map_version: 1,
            clients: BTreeMap::new(),
            locks: BTreeMap::new(),
            versions: BTreeMap::new(),
            retentions: BTreeMap::new(),
            write_backs: BTreeMap::new(),
            quotas: BTreeMap::new(),
            delegations: BTreeMap::new(),
            step: None,
            origins: BTreeMap::new(),
            objects: BTreeMap::new(),
            new_object: None,
            tokens: BTreeMap::new(),
            allows_plain: None,
            backup_held_until: None,
            client: ClientId(0),
            first_new_inode: InodeId(2),
            applied: 0,
        }
    }

    /// The time that files get. Ages are always measured with `now`.
    fn file_time(&self) -> Timestamp {
        self.step.as_ref().map_or(self.now, |step| step.time)
    }

    fn apply(&mut self, command: &Command) -> Result<MetaResponse> {
        let RequestId { client, sequence } = command.request;
        if let Some(known) = self.clients.get(&client) {
            if let Some(answer) = known.answers.get(&sequence) {
                return answer.clone();
            }
            if sequence < known.floor {
                return fail(ErrorKind::Stale, format!("request {sequence} was completed long ago"));
            }
        }
        // A sequence never waits. The answer to another request that must wait is not stored.
        if !matches!(command.op.ops().first().and_then(MetaOp::deferred), Some(DeferredOp::Sequence { .. })) {
            for object in self.involved(&command.op) {
                let (ChangedObject::Inode(ino) | ChangedObject::Name(ino, _)) = object;
                self.check_free(Some(client), ino)?;
            }
        }
        self.client = client;
        self.first_new_inode = InodeId(self.next_inode);
        let answer = self.run_request(&command.op);
        let known = self.clients.entry(client).or_default();
        known.floor = known.floor.max(command.answered_below.min(sequence));
        known.seen = self.now;
        known.answers = known.answers.split_off(&known.floor);
        known.answers.insert(sequence, answer.clone());
        answer
    }

    fn run_request(&mut self, request: &MetaRequest) -> Result<MetaResponse> {
        MetaOp::check_count(request.ops())?;
        match request {
            MetaRequest::Single(op) => self.run_within_quotas(op).map(MetaResponse::Single),
            MetaRequest::Batch(ops) => match ops.first().and_then(MetaOp::feature) {
                Some(FeatureOp::Publish(PublishOp::Transaction { without_settings, expected })) => {
                    self.within_quotas(|model| model.run_transaction(*without_settings, &ops[1..], expected))
                }
                Some(FeatureOp::Deferred(DeferredOp::Sequence { delegation, steps, is_last })) => {
                    self.run_sequence((*delegation, *is_last), &ops[1..], steps)
                }
                _ => Ok(MetaResponse::Batch(
                    ops.iter().map(|op| self.run_within_quotas(op).map(OpReply::into_short)).collect(),
                )),
            },
        }
    }

    fn run(&mut self, op: &MetaOp) -> Result<OpReply> {
        match op {
            MetaOp::Feature(op) => self.run_feature(op),
            MetaOp::NestedBatch => fail(ErrorKind::InvalidInput, "a batch inside a batch"),
            MetaOp::Create { parent, name, inode, if_exists, content } => {
                let attr = self.create(*parent, name, inode, *if_exists, content.as_ref())?;
                self.named_reply(*parent, attr)
            }
            MetaOp::Link { ino, parent, name } => {
                let attr = self.link(*ino, *parent, name)?;
                self.named_reply(*parent, attr)
            }
            MetaOp::Unlink { parent, name } => {
                let attr = self.unlink(*parent, name)?;
                self.named_reply(*parent, attr)
            }
            MetaOp::Rmdir { parent, name } => {
                let attr = self.rmdir(*parent, name)?;
                self.named_reply(*parent, attr)
            }
            MetaOp::Rename { parent, name, new_parent, new_name, mode } => {
                self.rename((*parent, name), (*new_parent, new_name), *mode)
            }
            MetaOp::SetAttr { ino, change } => self.set_attr(*ino, change).map(OpReply::Attr),
            MetaOp::Commit { ino, change } => self.commit(*ino, None, change).map(OpReply::Attr),
            MetaOp::CommitIfVersion { ino, version, change } => {
                self.commit(*ino, Some(*version), change).map(OpReply::Attr)
            }
            MetaOp::MoveExtents { ino, version, change } => {
                self.move_extents(*ino, *version, change, StripeSafety::check_move_to).map(done)
            }
            MetaOp::SetXattr { ino, name, value, mode } => self.set_xattr(*ino, name, value, *mode).map(done),
            MetaOp::RemoveXattr { ino, name } => self.remove_xattr(*ino, name).map(done),
            MetaOp::SetProfile { ino, profile } => self.set_profile(*ino, *profile).map(done),
            MetaOp::ReportShards(shards) => self.mark_bad(shards).map(done),
            MetaOp::Register { uuid, addr, domain, capacity_bytes } => {
                self.register(*uuid, addr, domain, *capacity_bytes)
            }
            MetaOp::Internal(op) => self.run_internal(op),
            MetaOp::RemoveNode(node) => self.remove_node(*node).map(done),
            MetaOp::ReportGoodShards(shards) => {
                self.mark_good(shards);
                Ok(OpReply::Done)
            }
            MetaOp::SetLock { ino, action, lock } => {
                self.require_file(*ino)?;
                let conflict = self.locks.entry(*ino).or_default().apply(*action, *lock)?;
                Ok(OpReply::Lock { attr: self.attr(*ino)?, conflict })
            }
            MetaOp::Security(op) => self.change_security(op).map(done),
            MetaOp::MoveShard { shard, from, to } => self.move_shard(*shard, *from, *to).map(done),
            MetaOp::ReportHashes { node, hashes } => {
                self.report_hashes(*node, hashes);
                Ok(OpReply::Done)
            }
            // Only a leader moves shards, and this store has none.
            MetaOp::SetRebalancing(_) => Ok(OpReply::Done),
            MetaOp::SetDraining { node, is_draining } => self.set_draining(*node, *is_draining).map(done),
            MetaOp::RestoreVersion { version, parent, name, may_replace } => {
                self.restore_version(*version, (*parent, name), *may_replace)
            }
            MetaOp::DropVersions(versions) => self.drop_versions(versions).map(done),
            MetaOp::SetRetention { ino, retention } => self.set_retention(*ino, *retention).map(done),
        }
    }

    fn run_feature(&mut self, op: &FeatureOp) -> Result<OpReply> {
        match op {
            FeatureOp::Deferred(op) => self.run_deferred(op),
            FeatureOp::Publish(op) => self.run_publish(op),
            FeatureOp::RevertToOrigin { ino, version } => self.revert_to_origin(*ino, *version).map(OpReply::Attr),
            FeatureOp::SeparateExtents { ino, version, change } => {
                self.move_extents(*ino, *version, change, StripeSafety::check_separation_to).map(done)
            }
            FeatureOp::SetQuota { ino, quota, .. } => self.set_quota(*ino, *quota).map(done),
            // The model counts on request.
            FeatureOp::CountEntries(_) => Ok(OpReply::Done),
            FeatureOp::Snapshot(_)
            | FeatureOp::SetSnapshotQuota { .. }
            | FeatureOp::CreateToken(..)
            | FeatureOp::RecoverScope(..) => {
                fail(ErrorKind::Unsupported, "metadata in memory has no snapshots, and no tokens with a name")
            }
            // Without the note, each user of a stripe gets a copy of its own.
            FeatureOp::Maintenance(MaintenanceOp::NoteCopy { .. }) => Ok(OpReply::Done),
            FeatureOp::Maintenance(_) => fail(ErrorKind::Unsupported, "metadata in memory repairs nothing"),
            // Only tokens with a scope have allocations.
            FeatureOp::Allocation(_) | FeatureOp::RecordFileHashes(..) => Ok(OpReply::Done),
            // Only snapshots look at them.
            FeatureOp::HoldAppends { .. } => Ok(OpReply::Done),
            FeatureOp::AbandonDelegation(id) => self.run_deferred(&DeferredOp::ReturnDelegation(*id)),
        }
    }

    fn run_deferred(&mut self, op: &DeferredOp) -> Result<OpReply> {
        match op {
            DeferredOp::CreateOrigin(origin) => self.create_origin(origin).map(done),
            DeferredOp::CreateLazy { parent, name, inode, if_exists, object, xattr } => {
                let attr = self.create_lazy((*parent, name), inode, *if_exists, object, xattr.as_ref())?;
                self.named_reply(*parent, attr)
            }
            DeferredOp::SetWriteBack { ino, write_back } => self.set_write_back(*ino, *write_back).map(done),
            DeferredOp::Delegate { delegation, is_new, directory, time } => {
                self.delegate((*delegation, *is_new), *directory, *time).map(OpReply::Attr)
            }
            DeferredOp::ReserveInodes(id) => {
                self.reserve_inodes(*id).map(|first| OpReply::ReservedInodes(InodeId(first)))
            }
            DeferredOp::ReturnDelegation(id) => {
                self.return_delegation(*id);
                Ok(OpReply::Done)
            }
            DeferredOp::RecallDelegation { delegation, revokes } => {
                self.recall(|_, id| id == *delegation);
                self.delegations.retain(|_, held| !*revokes || held.id != *delegation);
                Ok(OpReply::Done)
            }
            DeferredOp::Sequence { .. } => fail(ErrorKind::InvalidInput, "a sequence must begin a batch"),
        }
    }

    fn named_reply(&self, directory: InodeId, attr: Attr) -> Result<OpReply> {
        Ok(OpReply::Named { attr, folder: self.attr(directory)? })
    }

    /// What a request mentions, and the inodes of the names in it. It can change nothing else.
    fn involved(&self, request: &MetaRequest) -> BTreeSet<ChangedObject> {
        let mut involved = BTreeSet::from_iter(request.touches());
        let leads_to = |change: &ChangedObject| match change {
            ChangedObject::Name(parent, name) => {
                self.directories.get(parent)?.get(name).copied().map(ChangedObject::Inode)
            }
            ChangedObject::Inode(_) => None,
        };
        let inodes: Vec<ChangedObject> = involved.iter().filter_map(leads_to).collect();
        involved.extend(inodes);
        involved
    }

    fn run_internal(&mut self, op: &InternalOp) -> Result<OpReply> {
        match op {
            InternalOp::Found { profile, .. } => profile.checked().map(|_| OpReply::Done),
            InternalOp::SetNodeState { node, state } => self.set_node_state(*node, *state).map(done),
            InternalOp::ReserveStripes { count } => self.reserve(*count).map(OpReply::Stripes),
            InternalOp::AdvanceLowWatermark { stripe } => {
                self.low_watermark = self.low_watermark.max(StripeId(stripe.0.min(self.next_stripe)));
                Ok(OpReply::Done)
            }
            InternalOp::Deleted(shards) => self.deleted(shards).map(done),
            InternalOp::DropShards(shards) => {
                self.drop_shards(shards);
                Ok(OpReply::Done)
            }
            InternalOp::SetRemoval { node, has_begun } => self.set_removal(*node, *has_begun).map(done),
            InternalOp::ForgetNode(node) => self.forget_node(*node).map(|_| OpReply::Done),
            InternalOp::Collect { before, clients_before } => {
                self.collect(*before);
                self.clients.retain(|_, client| client.seen >= *clients_before);
                Ok(OpReply::Done)
            }
            InternalOp::Damaged(shards) => self.mark_bad(shards).map(done),
            InternalOp::CollectInodes(inodes) => {
                inodes.iter().for_each(|ino| self.collect_inode(*ino));
                Ok(OpReply::Done)
            }
            // The model always behaves like the latest level, and counts on request.
            InternalOp::SetFormatLevel { .. } | InternalOp::CountStripes => Ok(OpReply::Done),
            InternalOp::ExpireLocks(client) => {
                self.locks.values_mut().for_each(|locks| locks.expire(*client));
                Ok(OpReply::Done)
            }
            InternalOp::BeginBackup => {
                self.backup_held_until = Some(self.now.plus(super::BACKUP_HOLD));
                Ok(OpReply::Done)
            }
            // This store has no metadata nodes.
            InternalOp::UseMetaId(_) | InternalOp::ConfirmRestore => Ok(OpReply::Done),
            InternalOp::UseToken { token, key } => self.use_token(*token, key.as_ref()).map(done),
            InternalOp::ShareAuthority(_) => {
                self.allows_plain.get_or_insert(true);
                Ok(OpReply::Done)
            }
            InternalOp::SkipNumbers { first } => {
                for number in [&mut self.next_inode, &mut self.next_stripe, &mut self.skipped_numbers] {
                    *number = (*number).max(*first);
                }
                Ok(OpReply::Done)
            }
        }
    }

    /// Answers a query of `client`, which is known if it may hold a delegation.
    fn query(&self, client: Option<ClientId>, query: &MetaQuery) -> Result<QueryReply> {
        match query {
            MetaQuery::Feature(query) => self.answer(query).map(QueryReply::from),
            MetaQuery::Lookup { parent, name } => {
                self.check_free(client, *parent)?;
                let ino = self.existing(*parent, name)?;
                self.attr(ino).map(QueryReply::Attr)
            }
            MetaQuery::Attr(ino) => self.attr(*ino).map(QueryReply::Attr),
            MetaQuery::Open(ino) => self.open(*ino),
            MetaQuery::List { ino, after, limit, extents } => {
                self.list(client, *ino, after.as_ref(), *limit, *extents).map(QueryReply::Listing)
            }
            MetaQuery::Resolve { from, path, follow } => {
                self.resolve(client, *from, path, *follow).map(QueryReply::Resolved)
            }
            MetaQuery::Parent(ino) => {
                self.entries(*ino)?;
                self.attr(self.inode(*ino)?.parent).map(QueryReply::Attr)
            }
            MetaQuery::ReadLink(ino) => match &self.inode(*ino)?.kind {
                NewKind::Symlink(target) => Ok(QueryReply::Bytes(target.clone())),
                _ => fail(ErrorKind::InvalidInput, format!("inode {ino} is not a symbolic link")),
            },
            MetaQuery::Xattr { ino, name } => match self.inode(*ino)?.xattrs.get(name) {
                Some(value) => Ok(QueryReply::Bytes(value.clone())),
                None => fail(ErrorKind::NoAttribute, format!("there is no attribute '{name}'")),
            },
            MetaQuery::Xattrs(ino) => {
                let listed = self.inode(*ino)?.xattrs.keys().filter(|name| !super::publish::is_digest_attribute(name));
                Ok(QueryReply::Names(listed.cloned().collect()))
            }
            MetaQuery::Profile(ino) => self.profile(*ino).map(|(profile, own)| QueryReply::Profile(profile, own)),
            MetaQuery::FsStat => Ok(QueryReply::FsStat(self.fs_stat())),
            MetaQuery::Map => Ok(QueryReply::Map(self.map())),
            MetaQuery::Status => Ok(QueryReply::Status(Box::new(self.status()))),
            MetaQuery::Abandoned(stripes) => Ok(QueryReply::Stripes(self.abandoned(stripes))),
            MetaQuery::BadShards => Ok(QueryReply::BadShards(self.bad_shards())),
            MetaQuery::ShardHashes(shards) => {
                let hash = |shard: &ShardId| self.stripes.get(&shard.stripe)?.stripe.hash(shard.index.into());
                Ok(QueryReply::ShardHashes(shards.iter().map(hash).collect()))
            }
            MetaQuery::StripeRecords(stripes) => {
                Ok(QueryReply::StripeRecords(stripes.iter().map(|stripe| self.stripe_record(*stripe)).collect()))
            }
            MetaQuery::StripeUsage(stripes) => {
                Ok(QueryReply::StripeUsage(stripes.iter().map(|stripe| self.stripe_usage(*stripe)).collect()))
            }
            // Repair is the work of a leader, and this store has none.
            MetaQuery::ShardMoves(_) => Ok(QueryReply::ShardMoves(Vec::new())),
            MetaQuery::Repair => Ok(QueryReply::Repair(RepairStatus::default())),
            MetaQuery::Health => Ok(QueryReply::Health(Box::new(self.health()))),
            MetaQuery::StripeConditions(stripes) => {
                Ok(QueryReply::StripeConditions(stripes.iter().map(|stripe| self.condition(*stripe)).collect()))
            }
            MetaQuery::NodeShards { node, after } => Ok(QueryReply::NodeShards(self.node_shards(*node, *after))),
            MetaQuery::Lock { ino, lock } => {
                self.require_file(*ino)?;
                let locks = self.locks.get(ino).cloned().unwrap_or_default();
                locks.check_client(lock.owner.client)?;
                Ok(QueryReply::Lock(locks.conflict(lock)))
            }
            MetaQuery::Security => Ok(QueryReply::Security(self.security())),
            MetaQuery::Versions { ino, name, after } => {
                self.list_versions(*ino, name.as_ref(), after.as_ref()).map(QueryReply::Versions)
            }
            MetaQuery::Retention(ino) => {
                self.entries(*ino)?;
                let (retention, own) = self.retention(*ino);
                Ok(QueryReply::Retention(retention, own))
            }
            MetaQuery::RetainedTotals => Ok(QueryReply::RetainedTotals(self.retained_totals())),
        }
    }

    fn inode(&self, ino: InodeId) -> Result<&Inode> {
        self.inodes.get(&ino).ok_or_else(|| Error::new(ErrorKind::NotFound, format!("there is no inode {ino}")))
    }

    fn inode_mut(&mut self, ino: InodeId) -> Result<&mut Inode> {
        self.inodes.get_mut(&ino).ok_or_else(|| Error::new(ErrorKind::NotFound, format!("there is no inode {ino}")))
    }

    fn attr(&self, ino: InodeId) -> Result<Attr> {
        let inode = self.inode(ino)?;
        let links = self.links.get(&ino).copied().unwrap_or(0);
        let (nlink, size) = match &inode.kind {
            NewKind::Directory => self.directories.get(&ino).map_or((0, 0), |entries| {
                let directories = entries.values().filter(|child| self.directories.contains_key(child)).count();
                (2 + directories, entries.len() as u64)
            }),
            NewKind::Symlink(target) => (links, target.len() as u64),
            _ => (links, inode.size),
        };
        Ok(Attr {
            ino,
            kind: inode.kind.kind(),
            mode: inode.mode,
            nlink: nlink as u32,
            uid: inode.uid,
            gid: inode.gid,
            size,
            allocated: inode.extents.extents().iter().map(|extent| u64::from(extent.len)).sum(),
            atime: inode.atime,
            mtime: inode.mtime,
            ctime: inode.ctime,
            version: inode.version,
            rdev: match inode.kind {
                NewKind::CharDevice(number) | NewKind::BlockDevice(number) => number,
                _ => 0,
            },
            xattr_bytes: list_bytes(inode.xattrs.keys()) as u32,
            profile: inode.profile.filter(|_| inode.kind == NewKind::File),
        })
    }
}

/// Size of names in listxattr(2).
fn list_bytes<'a>(names: impl IntoIterator<Item = &'a XattrName>) -> usize {
    names.into_iter().map(|name| name.as_bytes().len() + 1).sum()
}

fn done((): ()) -> OpReply {
    OpReply::Done
}

impl Inode {
    fn new(kind: NewKind, now: Timestamp) -> Self {
        Inode {
            kind,
            mode: 0,
            uid: 0,
            gid: 0,
            atime: now,
            mtime: now,
            ctime: now,
            version: Version(0),
            size: 0,
            extents: ExtentMap::default(),
            profile: None,
            parent: InodeId::ROOT,
            xattrs: BTreeMap::new(),
            orphan_since: None,
        }
    }

    /// The bytes of a file that are only at an origin.
    fn origin_bytes(&self) -> u64 {
        let extents = self.extents.extents().iter().filter(|extent| OriginObjectId::of(extent.stripe).is_some());
        extents.map(|extent| u64::from(extent.len)).sum()
    }

    fn is_directory(&self) -> bool {
        self.kind.kind() == FileKind::Directory
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::conformance;
    use std::sync::Arc;

    #[tokio::test]
    async fn keeps_the_contract_of_every_metadata_store() {
        conformance::run(|| async { Arc::new(MemoryMeta::new(ClusterId(1), Profile::DEFAULT)) as Arc<dyn MetaStore> })
            .await;
    }
}
