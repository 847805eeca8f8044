//! The pure state machine: the namespace, the stripes and the cluster, as records in an ordered key-value store.
//!
//! [`apply`] depends only on its arguments and on what it reads. It uses no clock, no random numbers and no unordered
//! map. Replicas that apply the same commands with the same times are equal byte for byte.
//!
//! - An entry has two times ([`EntryTimes`]). Ages are differences of cluster times. Files get the wall time.
//! - A failed operation changes nothing but leaves its answer. Operations of a batch succeed or fail independently,
//!   unless it is a sequence.
//! - Stored answers contain the texts of errors. A changed text makes replicas of different releases differ.
//! - Every part of a [`Command`] is checked before use. No input causes a panic.
//! - The scope of a token is checked here (`scope_rules.rs`). Other permissions are not, because the user is unknown.
//!   Therefore chown does not clear the suid and sgid
//!   bits. Callers that enforce permissions send the new mode too.

mod allocation;
#[cfg(test)]
mod allocation_test;
mod ancestry;
mod backup_hold;
mod balance;
mod census;
#[cfg(test)]
mod census_test;
mod charges;
mod claim_table;
mod cluster;
mod content;
mod dedup;
mod delegation;
#[cfg(test)]
mod delegation_test;
mod dir;
mod directory_setting;
mod entry_owners;
mod extent;
mod extent_move;
#[cfg(test)]
mod extent_move_test;
mod failed_save;
mod file_hashes;
mod format;
mod forwarding;
mod frozen;
mod fsck;
mod health;
mod inode;
mod key;
pub mod keys;
mod lazy_file;
mod levels;
mod list;
mod lock;
mod lost_entries;
mod maintenance;
mod members;
#[cfg(test)]
mod model_test;
mod move_search;
mod moved;
mod name_search;
#[cfg(test)]
mod nodes_test;
mod origin;
mod parity;
mod parity_claims;
mod publish;
#[cfg(test)]
mod publish_test;
mod query;
mod quota;
#[cfg(test)]
mod quota_test;
mod read_ahead;
mod reclaim;
mod record;
mod rename;
mod repair_survey;
mod resolve;
mod restore;
mod retention;
mod revocations;
mod rule_checker;
mod scope;
mod scope_borders;
mod scope_cache;
mod scope_rules;
#[cfg(test)]
mod scope_test;
mod security;
mod sequence;
#[cfg(test)]
mod share_test;
mod snapshot;
mod sorted_sums;
mod staging_names;
mod standalone;
#[cfg(test)]
mod state_test;
mod stripe;
mod stripe_walk;
mod tolerance;
mod totals;
mod transaction;
mod tree_cache;
mod tree_count;
mod tree_totals;
mod tx;
mod undelete;
mod unhashed;
mod unnamed_files;
#[cfg(test)]
mod untrusted_test;
mod version;
#[cfg(test)]
mod version_test;
mod walk_cache;
mod xattr;

pub(crate) use allocation::{
    AllocationExpiry, allocatable, expired_allocations, finished_deletions, given_up_shards, saved_in_the_way,
};
pub(crate) use backup_hold::{BackupHold, does_backup_need, kept_before, pinned_before};
pub(crate) use balance::NodeBalance;
pub use balance::{BalancePlan, is_rebalancing};
pub(crate) use census::{Amount, StripeCensus, StripeChange, StripeTally, stripe_changes};
pub use cluster::{check_registration, holds_shards, node_uuid};
pub use content::{COLLECT_INODES_MAX, are_collected};
pub use dedup::is_answered;
pub(crate) use delegation::{blocking_delegation, delegated_profiles, delegations, holders_of_appends};
pub use format::format_level;
pub(crate) use forwarding::has_expired_forwards;
pub use fsck::fsck;
pub(crate) use fsck::fsck_on_disk;
pub use health::{health, shards_of_node, stripe_conditions, stripes_lost_without, suspect_stripes};
pub(crate) use health::{nodes_missed_by_new, root_profile};
pub(crate) use levels::entry_times;
pub(crate) use lock::lock_holders_after;
pub(crate) use lost_entries::drops_versions;
pub(crate) use maintenance::{RepairSettings, early_expiry};
pub use members::{last_meta_id, restored_backup};
pub(crate) use move_search::MoveSearch;
pub use parity::are_stripes_counted;
pub use query::{query, query_feature};
pub(crate) use query::{query_in_scope, query_names};
pub(crate) use reclaim::{UnrestorableInode, deleted_on, unrestorable_inodes, versions_to_drop};
pub use repair_survey::{NodeAvailability, RepairSurvey, RepairableStripe, repair_survey};
pub use restore::restore;
pub(crate) use revocations::{check_restored_token, lost_revocations, nodes_of_oldest_backup};
pub(crate) use scope::creates_scope;
pub(crate) use scope_rules::changes_in_scope;
pub use security::{AccessRules, access_rules, changes_access, check_token, security_state};
pub(crate) use security::{is_unlisted, scope_of};
pub(crate) use snapshot::{SnapshotHost, run_snapshot_work, snapshots_being_removed};
pub use standalone::StandaloneMetaStore;
pub(crate) use tolerance::tolerance_table;
pub use totals::{
    Totals, abandoned, are_used_only_by, do_answers_exceed, fs_stat, garbage_bytes, garbage_shards, has_silent_clients,
    low_watermark, map, next_stripe, nodes, orphans, orphans_in, orphans_key, orphans_with_data, totals,
};
pub(crate) use totals::{garbage_within, map_version, node_record};
pub(crate) use tree_count::{COUNTED_ENTRIES_MAX, are_entries_counted};
pub(crate) use tx::BlockingDelegation;
pub(crate) use unhashed::are_hashes_counted;
pub use version::next_versions;
pub(crate) use version::retained_bytes;

use crate::kv::{KvRead, WriteBatch};
use levels::FORMAT_LEVEL_LIMITS;
use std::borrow::Cow;
use torchfs_protocol::meta::maintenance::ChangeAuthor;
use torchfs_protocol::meta::moves::StripeSafety;
use torchfs_protocol::meta::publish::PublishOp;
use torchfs_protocol::meta::{
    Attr, ChangedObject, Command, DeferredOp, FeatureOp, InternalOp, MetaOp, MetaRequest, MetaResponse, OpReply,
    SnapshotOp, Timestamp,
};
use torchfs_protocol::security::{SecurityOp, TokenId};
use torchfs_protocol::{Error, ErrorKind, InodeId, Result};
use tree_cache::TreeCache;
use tree_totals::OnExcess;
use tx::{Tx, TxError, TxResult, fail};

/// Maximum length of an error text in a stored answer.
const ERROR_CHARS_MAX: usize = 1024;

/// The times of a log entry, chosen by the leader that proposed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryTimes {
    /// Measures intervals and never goes back. It advances while a leader leads, independently of wall clocks. Only
    /// differences have a meaning.
    pub cluster: Timestamp,
    /// The wall time, used for the times of files. It goes back when the clock is set back.
    pub wall: Timestamp,
}

impl From<Timestamp> for EntryTimes {
    /// Uses one time for both, as before format level 2.
    fn from(time: Timestamp) -> Self {
        EntryTimes { cluster: time, wall: time }
    }
}

/// Applies a command. Returns the changes to write, and the answer.
///
/// The changes must be written even if the operation failed, because they include the stored answer. The caller has
/// already checked that a client may propose the operation ([`MetaRequest::is_public`]).
/// Fails if the store fails or holds an invalid record. No further command may be applied then.
pub fn apply(view: &dyn KvRead, times: EntryTimes, command: &Command) -> Result<(WriteBatch, Result<MetaResponse>)> {
    apply_from(view, times, (None, None), command)
}

/// [`apply`] within the scope of a token. If the command replaces or deletes files, their versions record its author.
pub(crate) fn apply_from(
    view: &dyn KvRead,
    times: EntryTimes,
    (token, author): (Option<TokenId>, Option<ChangeAuthor>),
    command: &Command,
) -> Result<(WriteBatch, Result<MetaResponse>)> {
    let mut tx = Tx::new(view);
    (tx.now, tx.author) = (times.cluster, author);
    scope::enter(&mut tx, token)?;
    let mut command = Cow::Borrowed(command);
    if token.is_some() {
        // Each operation must show them, also if the first one fails.
        command.to_mut().op.restore_repeated_hashes();
    }
    match apply_once(&mut tx, times, &command) {
        // The answer is stored, so it holds for all attempts of the request.
        Ok(reply) => Ok((tx.into_batch(), reply.map_err(Error::into_refusal))),
        // This error occurs before any write. The answer cannot or must not be stored.
        Err(TxError::Refused(error)) => Ok((WriteBatch::default(), Err(error))),
        Err(TxError::Broken(error)) => Err(error),
    }
}

/// The inodes and names that a batch of [`apply`] changes.
pub fn changes(batch: &WriteBatch) -> Vec<ChangedObject> {
    // The steps of a snapshot would overflow the feed, which empties the caches of all clients.
    let unwatched = keys::unwatched();
    if batch.changes.iter().any(|(key, _)| unwatched == *key) {
        return Vec::new();
    }
    let mut changes: Vec<ChangedObject> = batch.changes.iter().filter_map(|(key, _)| keys::subject(key)).collect();
    changes.sort_unstable();
    changes.dedup();
    changes
}

fn apply_once(tx: &mut Tx<'_>, times: EntryTimes, command: &Command) -> TxResult<Result<MetaResponse>> {
    let is_first = matches!(
        command.op,
        MetaRequest::Single(MetaOp::Internal(InternalOp::Found { .. } | InternalOp::SetFormatLevel { .. }))
    );
    if !is_first {
        cluster::require_founded(tx)?;
    }
    if let Some(answer) = dedup::recall(tx, command)? {
        return Ok(answer);
    }
    tx.client = Some(command.request.client);
    if let Some(blocking) = delegation::blocking(tx, &command.op)? {
        // No answer is stored, so the client can repeat the request.
        return Err(blocking.error().into());
    }
    let answer = match &command.op {
        MetaRequest::Single(op) => attempt(tx, op, |tx| run(tx, times, op))?.map(MetaResponse::Single),
        MetaRequest::Batch(ops) => batch(tx, times, ops)?,
    };
    tree_totals::write(tx)?;
    dedup::remember(tx, times.cluster, command, &answer)?;
    Ok(answer)
}

fn batch(tx: &mut Tx<'_>, times: EntryTimes, ops: &[MetaOp]) -> TxResult<Result<MetaResponse>> {
    if let Err(error) = MetaOp::check_count(ops) {
        return Ok(Err(error));
    }
    if let Some(PublishOp::Transaction { without_settings, expected }) = ops.first().and_then(MetaOp::publishing) {
        let apply = |tx: &mut Tx<'_>| transaction::apply(tx, times, *without_settings, &ops[1..], expected);
        return or_rollback(tx, |tx| tracked(tx, OnExcess::Refuse, apply));
    }
    if let Some(response) = or_rollback(tx, |tx| sequence::apply(tx, times, ops))?.transpose() {
        if response.is_err() {
            tx.tree = TreeCache::default();
        }
        return Ok(response);
    }
    let answers =
        ops.iter().map(|op| attempt(tx, op, |tx| run_in_batch(tx, times, op))).collect::<TxResult<Vec<_>>>()?;
    Ok(Ok(MetaResponse::Batch(answers)))
}

fn attempt(
    tx: &mut Tx<'_>,
    op: &MetaOp,
    run: impl FnOnce(&mut Tx<'_>) -> TxResult<OpReply>,
) -> TxResult<Result<OpReply>> {
    let on_excess = if matches!(op, MetaOp::Unlink { .. }) { OnExcess::Accept } else { OnExcess::Refuse };
    or_rollback(tx, |tx| tracked(tx, on_excess, run))
}

fn tracked<T>(tx: &mut Tx<'_>, on_excess: OnExcess, work: impl FnOnce(&mut Tx<'_>) -> TxResult<T>) -> TxResult<T> {
    tree_totals::tracked(tx, on_excess, work).map(|(reply, _)| reply)
}

/// Runs `work`. If it fails, its writes are rolled back.
fn or_rollback<T>(tx: &mut Tx<'_>, work: impl FnOnce(&mut Tx<'_>) -> TxResult<T>) -> TxResult<Result<T>> {
    let savepoint = tx.savepoint();
    match work(tx) {
        Ok(reply) => Ok(Ok(reply)),
        Err(TxError::Refused(error)) => {
            tx.rollback(savepoint);
            Ok(Err(if tx.format_level()? < FORMAT_LEVEL_LIMITS { error } else { shortened(error) }))
        }
        Err(broken) => Err(broken),
    }
}

/// Shortens the text of an error. Answers are stored, and an error may quote input of any length.
fn shortened(error: Error) -> Error {
    let text = error.to_string();
    if text.len() <= ERROR_CHARS_MAX {
        return error;
    }
    let beginning: String = text.chars().take(ERROR_CHARS_MAX).collect();
    Error::new(error.kind(), format!("{beginning}...")).with_detail(error.detail())
}

fn run_in_batch(tx: &mut Tx<'_>, times: EntryTimes, op: &MetaOp) -> TxResult<OpReply> {
    match op.feature() {
        // Its changes must be alone in their entry: see `changes`.
        Some(FeatureOp::Snapshot(SnapshotOp::Build { .. } | SnapshotOp::Clean | SnapshotOp::Clear(_))) => {
            fail(ErrorKind::InvalidInput, "a step of a snapshot cannot be part of a batch")
        }
        _ => run(tx, times, op).map(OpReply::into_short),
    }
}

fn run(tx: &mut Tx<'_>, times: EntryTimes, op: &MetaOp) -> TxResult<OpReply> {
    scope_rules::check_op(tx, op)?;
    match op {
        MetaOp::Create { parent, name, inode, if_exists, content } => {
            let attr = dir::create(tx, times, (*parent, name), inode, *if_exists, content.as_ref())?;
            named(tx, *parent, attr)
        }
        MetaOp::Link { ino, parent, name } => {
            let attr = dir::link(tx, times, *ino, (*parent, name))?;
            named(tx, *parent, attr)
        }
        MetaOp::Unlink { parent, name } => {
            let attr = dir::unlink(tx, times, (*parent, name))?;
            failed_save::follow_names(tx, attr.ino)?;
            named(tx, *parent, attr)
        }
        MetaOp::Rmdir { parent, name } => {
            let attr = dir::rmdir(tx, times, (*parent, name))?;
            named(tx, *parent, attr)
        }
        MetaOp::Rename { parent, name, new_parent, new_name, mode } => {
            rename::rename(tx, times, (*parent, name), (*new_parent, new_name), *mode)
        }
        MetaOp::SetAttr { ino, change } => inode::set_attr(tx, times, *ino, change).map(OpReply::Attr),
        MetaOp::Commit { ino, change } => content::commit(tx, times, *ino, None, change).map(OpReply::Attr),
        MetaOp::CommitIfVersion { ino, version, change } => {
            content::commit(tx, times, *ino, Some(*version), change).map(OpReply::Attr)
        }
        MetaOp::MoveExtents { ino, version, change } => {
            content::move_extents(tx, times, *ino, *version, change, StripeSafety::check_move_to).map(done)
        }
        MetaOp::SetXattr { ino, name, value, mode } => xattr::set(tx, times, *ino, name, value, *mode).map(done),
        MetaOp::RemoveXattr { ino, name } => xattr::remove(tx, times, *ino, name).map(done),
        MetaOp::SetProfile { ino, profile } => {
            delegation::recall_in_tree(tx, *ino)?;
            inode::set_profile(tx, times, *ino, *profile).map(done)
        }
        MetaOp::Feature(op) => run_feature(tx, times, op),
        MetaOp::NestedBatch => {
            fail(ErrorKind::InvalidInput, "a batch inside a batch; send its operations by themselves")
        }
        MetaOp::ReportShards(shards) => stripe::mark_bad(tx, shards).map(done),
        MetaOp::Register { uuid, addr, domain, capacity_bytes } => {
            cluster::register(tx, *uuid, addr, domain, *capacity_bytes)
        }
        MetaOp::Internal(op) => run_internal(tx, times, op),
        MetaOp::RemoveNode(node) => cluster::remove_node(tx, *node).map(done),
        MetaOp::ReportGoodShards(shards) => stripe::mark_good(tx, shards).map(done),
        MetaOp::SetLock { ino, action, lock } => lock::set(tx, *ino, *action, *lock),
        MetaOp::Security(op) => {
            if let SecurityOp::RevokeToken(token) = op {
                snapshot::cancel_builds_of(tx, *token)?;
            }
            security::change(tx, times, op).map(done)
        }
        MetaOp::MoveShard { shard, from, to } => moved::move_shard(tx, *shard, *from, *to).map(done),
        MetaOp::ReportHashes { node, hashes } => moved::report_hashes(tx, *node, hashes).map(done),
        MetaOp::SetRebalancing(is_rebalancing) => balance::set_rebalancing(tx, *is_rebalancing).map(done),
        MetaOp::SetDraining { node, is_draining } => cluster::set_draining(tx, *node, *is_draining).map(done),
        MetaOp::RestoreVersion { version, parent, name, may_replace } => {
            undelete::restore(tx, times, *version, (*parent, name), *may_replace)
        }
        MetaOp::DropVersions(versions) => undelete::drop_versions(tx, times.cluster, versions).map(done),
        MetaOp::SetRetention { ino, retention } => inode::set_retention(tx, *ino, *retention).map(done),
    }
}

fn run_feature(tx: &mut Tx<'_>, times: EntryTimes, op: &FeatureOp) -> TxResult<OpReply> {
    match op {
        FeatureOp::Deferred(op) => run_deferred(tx, times, op),
        FeatureOp::Publish(PublishOp::File(file)) => publish::file(tx, times, file),
        FeatureOp::Publish(PublishOp::MarkFailedSave { ino, version, save }) => {
            failed_save::mark(tx, *ino, *version, save).map(done)
        }
        FeatureOp::Publish(PublishOp::Transaction { .. }) => {
            fail(ErrorKind::InvalidInput, "a transaction must be the first operation of a batch")
        }
        FeatureOp::RevertToOrigin { ino, version } => lazy_file::revert(tx, times, *ino, *version).map(OpReply::Attr),
        FeatureOp::SeparateExtents { ino, version, change } => {
            content::move_extents(tx, times, *ino, *version, change, StripeSafety::check_separation_to).map(done)
        }
        FeatureOp::Maintenance(op) => maintenance::run(tx, times, op).map(done),
        FeatureOp::RecordFileHashes(stripe, hashes) => {
            let allocated_bytes = allocation::bytes_of_sender(tx, *stripe)?;
            file_hashes::record(tx, *stripe, hashes, allocated_bytes).map(done)
        }
        FeatureOp::Allocation(op) => allocation::run(tx, times.cluster, op).map(done),
        FeatureOp::SetQuota { ino, quota, path } => {
            delegation::recall_in_tree(tx, *ino)?;
            quota::set(tx, *ino, *quota, path).map(done)
        }
        FeatureOp::SetSnapshotQuota { ino, bytes, path } => quota::set_snapshot_limit(tx, *ino, *bytes, path).map(done),
        FeatureOp::CountEntries(limit) => tree_count::count_entries(tx, *limit).map(done),
        FeatureOp::HoldAppends { delegation, directory } => {
            delegation::hold_appends(tx, *delegation, *directory).map(done)
        }
        FeatureOp::AbandonDelegation(id) => delegation::abandon(tx, times, *id).map(done),
        FeatureOp::Snapshot(op) => snapshot::run(tx, times, op),
        FeatureOp::RecoverScope(token, scope) => security::recover_scope(tx, *token, scope).map(done),
        FeatureOp::CreateToken(token, description) => {
            security::create_described(tx, times.wall, token, description).map(done)
        }
    }
}

fn run_deferred(tx: &mut Tx<'_>, times: EntryTimes, op: &DeferredOp) -> TxResult<OpReply> {
    match op {
        DeferredOp::CreateOrigin(record) => origin::create(tx, record).map(done),
        DeferredOp::CreateLazy { parent, name, inode, if_exists, object, xattr } => {
            let attr = lazy_file::create(tx, times, (*parent, name), inode, *if_exists, object, xattr.as_ref())?;
            named(tx, *parent, attr)
        }
        DeferredOp::SetWriteBack { ino, write_back } => delegation::set_write_back(tx, *ino, *write_back).map(done),
        DeferredOp::Delegate { delegation, is_new, directory, time } => {
            delegation::delegate(tx, times, (*delegation, *is_new), *directory, *time).map(OpReply::Attr)
        }
        DeferredOp::ReserveInodes(id) => {
            delegation::reserve_inodes(tx, *id).map(|first| OpReply::ReservedInodes(InodeId(first)))
        }
        DeferredOp::ReturnDelegation(id) => delegation::give_back(tx, *id).map(done),
        DeferredOp::RecallDelegation { delegation, revokes: false } => delegation::recall(tx, *delegation).map(done),
        DeferredOp::RecallDelegation { delegation, revokes: true } => {
            delegation::revoke(tx, times, *delegation).map(done)
        }
        DeferredOp::Sequence { .. } => {
            fail(ErrorKind::InvalidInput, "a sequence must be the first operation of a batch")
        }
    }
}

fn run_internal(tx: &mut Tx<'_>, times: EntryTimes, op: &InternalOp) -> TxResult<OpReply> {
    match op {
        InternalOp::Found { cluster, profile } => cluster::found(tx, times, *cluster, *profile).map(done),
        InternalOp::SetNodeState { node, state } => cluster::set_node_state(tx, *node, *state).map(done),
        InternalOp::ReserveStripes { count } => cluster::reserve_stripes(tx, *count).map(OpReply::Stripes),
        InternalOp::AdvanceLowWatermark { stripe } => cluster::advance_low_watermark(tx, *stripe).map(done),
        InternalOp::Deleted(shards) => stripe::deleted(tx, shards).map(done),
        InternalOp::DropShards(shards) => stripe::drop_shards(tx, shards).map(done),
        InternalOp::SetRemoval { node, has_begun } => cluster::set_removal(tx, *node, *has_begun).map(done),
        InternalOp::ForgetNode(node) => cluster::forget_node(tx, *node).map(|_| OpReply::Done),
        InternalOp::Collect { before, clients_before } => {
            content::collect_orphans(tx, *before)?;
            dedup::forget_clients(tx, *clients_before).map(done)
        }
        InternalOp::Damaged(shards) => stripe::mark_bad(tx, shards).map(done),
        InternalOp::CollectInodes(inodes) => content::collect_inodes(tx, inodes).map(done),
        InternalOp::SetFormatLevel { level, release } => format::set(tx, *level, release).map(done),
        InternalOp::SkipNumbers { first } => cluster::skip_numbers(tx, *first).map(done),
        InternalOp::CountStripes => {
            parity::count_stripes(tx)?;
            unhashed::count_stripes(tx).map(done)
        }
        InternalOp::ExpireLocks(client) => lock::expire(tx, *client).map(done),
        InternalOp::UseToken { token, key } => security::use_token(tx, times, *token, key.as_ref()).map(done),
        InternalOp::ShareAuthority(authority) => security::share_authority(tx, authority).map(done),
        InternalOp::UseMetaId(id) => members::use_meta_id(tx, *id).map(done),
        InternalOp::ConfirmRestore => members::confirm_restore(tx, times.wall).map(done),
        InternalOp::BeginBackup => members::begin_backup(tx, times.cluster).map(done),
    }
}

fn named(tx: &Tx<'_>, directory: InodeId, attr: Attr) -> TxResult<OpReply> {
    Ok(OpReply::Named { attr, folder: inode::get(tx, directory)?.attr(directory) })
}

fn done((): ()) -> OpReply {
    OpReply::Done
}
