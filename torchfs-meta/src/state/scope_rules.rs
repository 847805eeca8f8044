//! What each request of a client with a scope needs, and which changes it may learn.
//!
//! Operations are checked when they are applied, so no other change can come between. A new request does not compile
//! before it has a rule.

use super::keys::{self, TreeTable};
use super::scope::{self, permits, refuse, require};
use super::scope_cache::Right::{Pass, Read, Write};
use super::tx::{Tx, TxResult};
use super::{inode, stripe, version};
use crate::kv::KvRead;
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::layout::Stripe;
use torchfs_protocol::meta::maintenance::MaintenanceQuery;
use torchfs_protocol::meta::publish::{PublishOp, PublishedContent};
use torchfs_protocol::meta::{
    AllocationOp, ChangedObject, ContentChange, DeferredOp, FROZEN_HASHES_MAX, FeatureOp, FeatureQuery, FileKind,
    IfExists, LockAction, MetaOp, MetaQuery, Name, ORIGIN_OBJECTS_MAX, OriginObjectId, RequestChanges, SnapshotOp,
    VERSIONS_DROPPED_MAX,
};
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{InodeId, Result, StripeId};

const ADMINISTER: &str = "administer the cluster";

/// Checks an operation.
pub(super) fn check_op(tx: &Tx<'_>, op: &MetaOp) -> TxResult<()> {
    if tx.scope.is_none() {
        return Ok(());
    }
    match op {
        // `mkdir -p` names each directory on its way.
        MetaOp::Create { parent, name, if_exists: IfExists::Keep | IfExists::Fail, content: None, .. }
            if scope::is_passed_name(tx, (*parent, name))? => {}
        MetaOp::Create { parent, .. } => require(tx, *parent, Write)?,
        MetaOp::Link { ino, parent, name } | MetaOp::RestoreVersion { version: ino, parent, name, .. } => {
            require(tx, *ino, Write)?;
            require_entry(tx, (*parent, name))?;
        }
        MetaOp::Unlink { parent, name } | MetaOp::Rmdir { parent, name } => require_entry(tx, (*parent, name))?,
        MetaOp::Rename { parent, name, new_parent, new_name, .. } => {
            require_entry(tx, (*parent, name))?;
            require_entry(tx, (*new_parent, new_name))?;
        }
        // Metadata cannot tell whether the new extents have the same bytes.
        MetaOp::MoveExtents { ino, .. } if inode::find(tx, *ino)?.is_some_and(|inode| inode.is_frozen()) => {
            refuse(tx, "compact a snapshot")?;
        }
        MetaOp::SetAttr { ino, .. }
        | MetaOp::Commit { ino, .. }
        | MetaOp::CommitIfVersion { ino, .. }
        | MetaOp::MoveExtents { ino, .. }
        | MetaOp::SetXattr { ino, .. }
        | MetaOp::RemoveXattr { ino, .. }
        | MetaOp::SetProfile { ino, .. }
        | MetaOp::SetRetention { ino, .. } => require(tx, *ino, Write)?,
        // A file may have left the scope while it was locked.
        MetaOp::SetLock { ino, action, lock }
            if !matches!(action, LockAction::Try | LockAction::Queue)
                && tx.get::<()>(&keys::client_lock(lock.owner.client, *ino))?.is_some() => {}
        MetaOp::SetLock { ino, .. } => require(tx, *ino, Read)?,
        MetaOp::DropVersions(all) => all.iter().take(VERSIONS_DROPPED_MAX).try_for_each(|ino| check_drop(tx, *ino))?,
        MetaOp::Feature(op) => return check_feature_op(tx, op),
        MetaOp::NestedBatch => {}
        MetaOp::ReportShards(_) => refuse(tx, "report shards")?,
        MetaOp::Register { .. }
        | MetaOp::Internal(_)
        | MetaOp::RemoveNode(_)
        | MetaOp::ReportGoodShards(_)
        | MetaOp::Security(_)
        | MetaOp::MoveShard { .. }
        | MetaOp::ReportHashes { .. }
        | MetaOp::SetDraining { .. }
        | MetaOp::SetRebalancing(_) => refuse(tx, ADMINISTER)?,
    }
    op.content().map_or(Ok(()), |change| check_stripes(tx, change))
}

/// Checks a name that is added, removed or replaced. It may lead to a scope directory that is only readable.
fn require_entry(tx: &Tx<'_>, location: (InodeId, &Name)) -> TxResult<()> {
    require(tx, location.0, Write)?;
    let directory = inode::entry(tx, location)?.filter(|entry| entry.kind == FileKind::Directory);
    directory.map_or(Ok(()), |entry| require(tx, entry.ino, Write))
}

/// A drop ignores inodes with a name. A link or special file that is no version has no directory, and nothing to lose.
fn check_drop(tx: &Tx<'_>, ino: InodeId) -> TxResult<()> {
    let Some(inode) = inode::find(tx, ino)? else { return Ok(()) };
    let Some(until) = inode.orphan_since else { return Ok(()) };
    let has_data = matches!(inode.kind(), FileKind::File | FileKind::Directory);
    if has_data || version::owner(tx, ino, until)?.is_some() { require(tx, ino, Write) } else { Ok(()) }
}

/// Checks that the sender knows the hashes of all stripes that a change names. Otherwise it could add a foreign stripe to
/// its own file, and learn the hashes that storage nodes ask for.
fn check_stripes(tx: &Tx<'_>, change: &ContentChange) -> TxResult<()> {
    let has_hashes = |stripe: &&Stripe| {
        stripe.shape.checked().is_ok_and(|shape| shape.stored_shards().all(|at| stripe.hash(at).is_some()))
    };
    let given: BTreeMap<StripeId, &Stripe> = change.stripes.iter().filter(has_hashes).map(|it| (it.id, it)).collect();
    let level = tx.format_level()?;
    for id in change.extents.iter().map(|extent| extent.stripe).collect::<BTreeSet<_>>() {
        let known = stripe::find(tx, id)?.map(|record| record.stripe);
        let is_proof = |given: &&Stripe| {
            known.as_ref().is_none_or(|known| has_hashes(&known) && stripe::has_same_content(level, known, given))
        };
        if !given.get(&id).is_some_and(is_proof) {
            return refuse(tx, &format!("use stripe {id} without the hashes of its shards"));
        }
    }
    Ok(())
}

fn check_feature_op(tx: &Tx<'_>, op: &FeatureOp) -> TxResult<()> {
    match op {
        FeatureOp::Deferred(DeferredOp::SetWriteBack { ino, .. } | DeferredOp::Delegate { directory: ino, .. })
        | FeatureOp::HoldAppends { directory: ino, .. }
        | FeatureOp::Publish(PublishOp::MarkFailedSave { ino, .. })
        | FeatureOp::RevertToOrigin { ino, .. }
        | FeatureOp::Snapshot(
            SnapshotOp::SetDigest { root: ino, .. }
            | SnapshotOp::RemoveIndex { root: ino }
            | SnapshotOp::SetProtection { root: ino, is_protected: true }
            | SnapshotOp::Begin { parent: ino, source: None, .. }
            | SnapshotOp::BeginWith { parent: ino, source: None, .. },
        ) => require(tx, *ino, Write),
        FeatureOp::Snapshot(SnapshotOp::AddIndex { root, content }) => {
            require(tx, *root, Write)?;
            check_stripes(tx, content)
        }
        FeatureOp::SeparateExtents { ino, change, .. } => {
            require(tx, *ino, Write)?;
            // Metadata cannot tell whether the new extents have the same bytes.
            if inode::find(tx, *ino)?.is_some_and(|inode| inode.is_frozen()) {
                refuse(tx, "move a snapshot into another scope (an administrator can)")?;
            }
            check_stripes(tx, change)
        }
        FeatureOp::Publish(PublishOp::File(file)) => {
            require(tx, file.parent, Write)?;
            file.receipt.iter().try_for_each(|receipt| require(tx, receipt.directory, Write))?;
            match &file.content {
                PublishedContent::Stored(change) => check_stripes(tx, change),
                PublishedContent::Lazy(_) => refuse(tx, "import lazily"),
            }
        }
        // Its conditions and operations are checked one by one.
        FeatureOp::Publish(PublishOp::Transaction { .. }) => Ok(()),
        // They change only the sender's delegation. The operations of a sequence are checked one by one.
        FeatureOp::Deferred(
            DeferredOp::ReserveInodes(_) | DeferredOp::ReturnDelegation(_) | DeferredOp::Sequence { .. },
        )
        | FeatureOp::AbandonDelegation(_) => Ok(()),
        // They pass over the stripes of other tokens.
        FeatureOp::Allocation(AllocationOp::Release(_)) | FeatureOp::RecordFileHashes(..) => Ok(()),
        // Other clients would fetch the object with their credentials, and store it where the sender can read it.
        FeatureOp::Deferred(DeferredOp::CreateLazy { .. }) => refuse(tx, "import lazily"),
        FeatureOp::Snapshot(
            SnapshotOp::Begin { parent, source: Some(name), .. }
            | SnapshotOp::BeginWith { parent, source: Some(name), .. }
            | SnapshotOp::Remove { parent, name },
        ) => {
            scope::require_name(tx, (*parent, name))?;
            inode::entry(tx, (*parent, name))?.map_or(Ok(()), |entry| require(tx, entry.ino, Write))
        }
        // An unfinished snapshot has no inode to check, so its cancellation checks its record. So does `Remove`.
        FeatureOp::Snapshot(SnapshotOp::Cancel(_)) => Ok(()),
        FeatureOp::Snapshot(SnapshotOp::SetHashes(all)) => {
            all.iter().take(FROZEN_HASHES_MAX).try_for_each(|(ino, _)| require(tx, *ino, Write))
        }
        FeatureOp::Deferred(DeferredOp::CreateOrigin(_) | DeferredOp::RecallDelegation { .. })
        | FeatureOp::Snapshot(SnapshotOp::Build { .. } | SnapshotOp::Clean | SnapshotOp::Clear(_))
        | FeatureOp::Snapshot(SnapshotOp::SetProtection { is_protected: false, .. })
        | FeatureOp::Snapshot(SnapshotOp::RenewIndex { .. })
        | FeatureOp::SetQuota { .. }
        | FeatureOp::SetSnapshotQuota { .. }
        | FeatureOp::CountEntries(_)
        | FeatureOp::RecoverScope(..)
        | FeatureOp::Maintenance(_)
        | FeatureOp::Allocation(AllocationOp::Record { .. } | AllocationOp::Expire(_) | AllocationOp::Deleted { .. })
        | FeatureOp::CreateToken(..) => refuse(tx, ADMINISTER),
    }
}

pub(super) fn check_query(tx: &Tx<'_>, query: &MetaQuery) -> TxResult<()> {
    if tx.scope.is_none() {
        return Ok(());
    }
    match query {
        // An ancestor directory seems to have no other names, no extended attributes and no versions. A path is checked
        // at each step.
        MetaQuery::Lookup { parent: ino, .. }
        | MetaQuery::Xattr { ino, .. }
        | MetaQuery::Xattrs(ino)
        | MetaQuery::Versions { ino, .. }
        | MetaQuery::Attr(ino)
        | MetaQuery::List { ino, .. }
        | MetaQuery::Resolve { from: ino, .. }
        | MetaQuery::Profile(ino)
        | MetaQuery::Retention(ino) => require(tx, *ino, Pass),
        MetaQuery::Parent(ino) => {
            require(tx, *ino, Pass)?;
            require(tx, inode::parent_of(*ino, &inode::directory(tx, *ino)?)?, Pass)
        }
        MetaQuery::Open(ino) | MetaQuery::ReadLink(ino) | MetaQuery::Lock { ino, .. } => require(tx, *ino, Read),
        MetaQuery::ShardHashes(_) | MetaQuery::NodeShards { .. } | MetaQuery::ShardMoves(_) => {
            refuse(tx, "list shards or their hashes")
        }
        MetaQuery::Feature(query) => check_feature_query(tx, query),
        // The service removes hashes and other tokens from these answers.
        MetaQuery::StripeRecords(_) | MetaQuery::Security => Ok(()),
        // Numbers about the whole cluster.
        MetaQuery::FsStat
        | MetaQuery::Map
        | MetaQuery::Status
        | MetaQuery::Health
        | MetaQuery::Repair
        | MetaQuery::RetainedTotals
        | MetaQuery::BadShards
        | MetaQuery::Abandoned(_)
        | MetaQuery::StripeConditions(_)
        | MetaQuery::StripeUsage(_) => Ok(()),
    }
}

pub(super) fn check_feature_query(tx: &Tx<'_>, query: &FeatureQuery) -> TxResult<()> {
    if tx.scope.is_none() {
        return Ok(());
    }
    match query {
        FeatureQuery::OriginObjects(ids) => {
            ids.iter().take(ORIGIN_OBJECTS_MAX).try_for_each(|id| check_object(tx, *id))
        }
        FeatureQuery::QuotaRoom(ino) => require(tx, *ino, Pass),
        FeatureQuery::WriteRoom { ino, .. } => require(tx, *ino, Write),
        FeatureQuery::SnapshotSource(ino) | FeatureQuery::FileDirectory(ino) => require(tx, *ino, Read),
        FeatureQuery::FailedSave(ino) | FeatureQuery::Successor(ino) => require(tx, *ino, Read),
        FeatureQuery::FormatLevel => Ok(()),
        FeatureQuery::Maintenance(query) => match query {
            MaintenanceQuery::ContentProfile(ino) => require(tx, *ino, Pass),
            // An ancestor directory seems to have lost nothing.
            MaintenanceQuery::LostEntries(ino) => require(tx, *ino, Pass),
            MaintenanceQuery::StagedBelow(ino) => require(tx, *ino, Read),
            MaintenanceQuery::StripeCopies(_) | MaintenanceQuery::BackupBoundary | MaintenanceQuery::NodeOrders(_) => {
                refuse(tx, "list shards or their hashes")
            }
            MaintenanceQuery::Revocations { .. } => refuse(tx, ADMINISTER),
            // Its answer is empty.
            MaintenanceQuery::Uncommitted(_) => Ok(()),
            // Its answer leaves out the files of other scopes.
            MaintenanceQuery::FileProfiles(_)
            | MaintenanceQuery::StripeFates(_)
            | MaintenanceQuery::LazyFiles(_)
            | MaintenanceQuery::ScopeBorders(_)
            | MaintenanceQuery::WidensAccess(_)
            | MaintenanceQuery::UnnamedFiles { .. } => Ok(()),
            // Like the id of an origin, it only confirms a URL that the sender knows.
            MaintenanceQuery::MayBeAtOrigin(_) => Ok(()),
            // Their answers leave out other tokens.
            MaintenanceQuery::Authors(_) | MaintenanceQuery::Peers | MaintenanceQuery::Report(_) => Ok(()),
            // Numbers about the whole cluster.
            MaintenanceQuery::Overview | MaintenanceQuery::WritableBytes(_) | MaintenanceQuery::Stop(_) => Ok(()),
            MaintenanceQuery::Tolerance | MaintenanceQuery::EarlyExpiry => Ok(()),
        },
        // These ids are hashes or random numbers, and the totals name no file.
        FeatureQuery::Origin(_) | FeatureQuery::IsDelegated(_) | FeatureQuery::OriginTotals => Ok(()),
        // They describe nodes and stripes, as the status does.
        FeatureQuery::Machines | FeatureQuery::UnhashedStripes => Ok(()),
        // Their answers leave out what is not in the scope.
        FeatureQuery::Names { .. }
        | FeatureQuery::WriteBack(_)
        | FeatureQuery::Changes { .. }
        | FeatureQuery::Holders
        | FeatureQuery::Xattrs { .. }
        | FeatureQuery::FileHashes(_)
        | FeatureQuery::TreeTotals(_)
        | FeatureQuery::Quotas { .. }
        | FeatureQuery::SnapshotUsage(_)
        | FeatureQuery::ScopeDirectories
        | FeatureQuery::Snapshots(_)
        | FeatureQuery::TokenDescriptions => Ok(()),
    }
}

fn check_object(tx: &Tx<'_>, id: OriginObjectId) -> TxResult<()> {
    match tx.get(&TreeTable::ObjectFiles.key(id.0))? {
        Some(file) if permits(tx, file, Read)? => Ok(()),
        Some(_) => refuse(tx, "read this"),
        None if tx.get_with(&keys::object(id), |_| Ok(()))?.is_none() => Ok(()),
        None => refuse(tx, "read a lazy import of release 0.2 before 'torchfs import --fill'"),
    }
}

/// The changes that the clients of a token may learn. `None` if they must forget everything.
///
/// That is so if a request has changed names outside of the scope and something inside. It may have moved a directory
/// across the border, whose changes were left out while it was outside.
pub(crate) fn changes_in_scope(
    view: &dyn KvRead,
    token: TokenId,
    all: Vec<RequestChanges>,
) -> Result<Option<Vec<RequestChanges>>> {
    let mut tx = Tx::new(view);
    scope::enter(&mut tx, Some(token))?;
    let (mut told, next_inode) = (Vec::new(), inode::counters(&tx)?.next_inode);
    for RequestChanges { by, what } in all {
        let (mut shown, mut hidden_in) = (Vec::new(), BTreeSet::new());
        for object in what {
            match &object {
                _ if is_shown(&tx, &object)? => shown.push(object),
                ChangedObject::Name(directory, _) => drop(hidden_in.insert(*directory)),
                ChangedObject::Inode(_) => {}
            }
        }
        // A directory above the scope changes with each of its names. The notices of recalls are no inodes.
        let is_outside = |ino: &InodeId| hidden_in.contains(ino) || !(InodeId::ROOT.0..next_inode).contains(&ino.0);
        let is_inside = |object: &ChangedObject| !matches!(object, ChangedObject::Inode(ino) if is_outside(ino));
        if !hidden_in.is_empty() && shown.iter().any(is_inside) {
            return Ok(None);
        }
        told.extend((!shown.is_empty()).then_some(RequestChanges { by, what: shown }));
    }
    Ok(Some(told))
}

fn is_shown(tx: &Tx<'_>, object: &ChangedObject) -> TxResult<bool> {
    Ok(match object {
        ChangedObject::Name(directory, name) => {
            permits(tx, *directory, Read)? || scope::is_passed_name(tx, (*directory, name))?
        }
        // Nothing tells where a collected inode or a removed snapshot was. Notices of recalls have no inode either.
        ChangedObject::Inode(ino) => {
            permits(tx, *ino, Pass)?
                || inode::find(tx, *ino)?.map_or(Ok(true), |inode| scope::is_of_removed_snapshot(tx, *ino, &inode))?
        }
    })
}
