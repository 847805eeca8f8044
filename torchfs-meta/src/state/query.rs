//! Answers queries that depend only on the state.

use super::directory_setting::RETENTION;
use super::inode::{self, parent_of};
use super::record::{InodeBody, InodeRecord};
use super::scope_cache::Right;
use super::tx::{BlockingDelegation, Tx, TxResult, fail};
use super::unhashed::UnhashedCount;
use super::{
    ancestry, delegation, extent, health, list, lock, moved, origin, quota, resolve, scope, scope_rules, security,
    snapshot, stripe, totals, undelete, version, xattr,
};
use crate::kv::KvRead;
use std::collections::BTreeSet;
use std::time::Duration;
use torchfs_protocol::layout::{Extent, Stripe};
use torchfs_protocol::meta::{
    Content, FeatureAnswer, FeatureQuery, MetaQuery, Name, ORIGIN_OBJECTS_MAX, OriginObjectId, QueryReply, QuotaRoom,
    TOTALS_MAX, VersionListing, WriteRoom,
};
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{ClientId, Error, ErrorKind, InodeId, Result, StripeId};

/// Answers a query. [`MetaQuery::FsStat`], [`MetaQuery::Status`] and [`MetaQuery::Health`] also need data from
/// heartbeats and are `Unsupported` here: see [`totals`](super::totals()), [`fs_stat`](super::fs_stat()) and
/// [`health`](super::health()).
pub fn query(view: &dyn KvRead, query: &MetaQuery) -> Result<QueryReply> {
    query_in_scope(view, None, query)
}

/// [`query`] for a client with the scope of a token, if one is given.
pub(crate) fn query_in_scope(view: &dyn KvRead, token: Option<TokenId>, query: &MetaQuery) -> Result<QueryReply> {
    if let MetaQuery::Feature(query) = query {
        return query_feature(view, token, query).map(QueryReply::from);
    }
    let tx = checked(view, token, query)?;
    match query {
        MetaQuery::Map => return totals::map(view).map(QueryReply::Map),
        MetaQuery::Security => return security::security_state(view).map(QueryReply::Security),
        MetaQuery::Abandoned(stripes) => return totals::abandoned(view, stripes).map(QueryReply::Stripes),
        MetaQuery::StripeConditions(stripes) => {
            return health::stripe_conditions(view, stripes).map(QueryReply::StripeConditions);
        }
        MetaQuery::ShardHashes(shards) => return health::shard_hashes(view, shards).map(QueryReply::ShardHashes),
        MetaQuery::StripeRecords(stripes) => {
            return moved::stripe_records(view, stripes).map(QueryReply::StripeRecords);
        }
        MetaQuery::StripeUsage(stripes) => return moved::stripe_usage(view, stripes).map(QueryReply::StripeUsage),
        MetaQuery::BadShards => return health::bad_shards(view).map(QueryReply::BadShards),
        MetaQuery::NodeShards { node, after } => {
            return health::node_shards(view, *node, *after).map(QueryReply::NodeShards);
        }
        _ => {}
    }
    Ok(answer(&tx, query)?)
}

/// Starts a transaction for a query that the scope of a token permits.
fn checked<'a>(view: &'a dyn KvRead, token: Option<TokenId>, query: &MetaQuery) -> TxResult<Tx<'a>> {
    let mut tx = Tx::new(view);
    scope::enter(&mut tx, token)?;
    scope_rules::check_query(&tx, query).map(|()| tx)
}

/// Answers the query of a feature. Only the leader can describe the holders, so that is `Unsupported` here.
pub fn query_feature(view: &dyn KvRead, token: Option<TokenId>, query: &FeatureQuery) -> Result<FeatureAnswer> {
    let tx = &mut Tx::new(view);
    scope::enter(tx, token)?;
    scope_rules::check_feature_query(tx, query)?;
    Ok(match query {
        FeatureQuery::Origin(id) => FeatureAnswer::Origin(origin::get(tx, *id)?),
        FeatureQuery::OriginObjects(ids) if ids.len() > ORIGIN_OBJECTS_MAX => {
            let message = format!("{} objects in one query; at most {ORIGIN_OBJECTS_MAX} are possible", ids.len());
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        FeatureQuery::OriginObjects(ids) => FeatureAnswer::OriginObjects(origin::objects(tx, ids)?),
        FeatureQuery::UnhashedStripes => FeatureAnswer::UnhashedStripes(UnhashedCount::read(tx)?.of_all()),
        FeatureQuery::OriginTotals => FeatureAnswer::OriginTotals(origin::totals(tx)?),
        FeatureQuery::WriteBack(ino) => FeatureAnswer::WriteBack(delegation::setting(tx, *ino)?),
        FeatureQuery::Holders | FeatureQuery::Machines | FeatureQuery::Changes { .. } => {
            return Err(Error::new(ErrorKind::Unsupported, "the state alone cannot serve this request"));
        }
        FeatureQuery::IsDelegated(id) => FeatureAnswer::IsDelegated(delegation::exists(tx, *id)?),
        FeatureQuery::Names { holder, query } => {
            FeatureAnswer::Names(query_names(view, token, Some(*holder), query)?.map_err(BlockingDelegation::error)?)
        }
        FeatureQuery::TreeTotals(directories) => {
            let delegated = delegation::directories(tx, &directories[..directories.len().min(TOTALS_MAX)])?;
            FeatureAnswer::TreeTotals(quota::exact_totals(tx, directories, &delegated)?)
        }
        // The totals of an ancestor directory are those of other scopes.
        FeatureQuery::QuotaRoom(ino) if !scope::permits(tx, *ino, Right::Read)? => {
            FeatureAnswer::QuotaRoom(QuotaRoom::default())
        }
        FeatureQuery::QuotaRoom(ino) => FeatureAnswer::QuotaRoom(quota::room(tx, *ino)?),
        FeatureQuery::WriteRoom { ino, .. } => {
            FeatureAnswer::WriteRoom(WriteRoom { quota: quota::write_room(tx, *ino)?, ..WriteRoom::default() })
        }
        FeatureQuery::Maintenance(query) => FeatureAnswer::Maintenance(super::maintenance::answer(tx, query)?),
        FeatureQuery::FormatLevel => FeatureAnswer::FormatLevel(tx.format_level()?),
        FeatureQuery::Successor(ino) => FeatureAnswer::Successor(super::publish::successor(tx, *ino)?),
        FeatureQuery::FileHashes(stripes) => FeatureAnswer::FileHashes(super::file_hashes::of_stripes(tx, stripes)?),
        FeatureQuery::Xattrs { inodes, prefix } => FeatureAnswer::Xattrs(xattr::of_inodes(tx, inodes, prefix)?),
        FeatureQuery::FailedSave(ino) => FeatureAnswer::FailedSave(super::failed_save::find(tx, *ino)?),
        FeatureQuery::FileDirectory(ino) => FeatureAnswer::FileDirectory(quota::charged_directory(tx, *ino)?),
        FeatureQuery::SnapshotSource(ino) => FeatureAnswer::SnapshotSource(snapshot::source_of(tx, *ino)?),
        FeatureQuery::SnapshotUsage(directories) => FeatureAnswer::SnapshotUsage(snapshot::usage(tx, directories)?),
        FeatureQuery::ScopeDirectories => FeatureAnswer::ScopeDirectories(scope::readable_directories(tx)?),
        FeatureQuery::Quotas { after } => FeatureAnswer::Quotas(quota::list(tx, *after)?),
        FeatureQuery::Snapshots(query) => FeatureAnswer::Snapshots(snapshot::answer(tx, query)?),
        FeatureQuery::TokenDescriptions => FeatureAnswer::TokenDescriptions(security::descriptions(tx)?),
    })
}

/// Answers a query for names, or returns the delegation that it must wait for. Those of `client` do not count.
pub(crate) fn query_names(
    view: &dyn KvRead,
    token: Option<TokenId>,
    client: Option<ClientId>,
    query: &MetaQuery,
) -> Result<Result<QueryReply, BlockingDelegation>> {
    if !query.reads_names() {
        return Err(Error::new(ErrorKind::InvalidInput, "a holder's query must be a lookup, a listing or a path"));
    }
    let mut tx = checked(view, token, query)?;
    tx.client = client;
    let answer = answer(&tx, query);
    tx.blocking.get().map_or_else(|| Ok(Ok(answer?)), |blocking| Ok(Err(blocking)))
}

fn answer(tx: &Tx<'_>, query: &MetaQuery) -> TxResult<QueryReply> {
    match query {
        MetaQuery::Lookup { parent, name } => lookup(tx, *parent, name),
        MetaQuery::Attr(ino) => match inode::get(tx, *ino)? {
            // It fails after the removal of its snapshot.
            found if found.is_frozen() && found.is_directory() => {
                Ok(QueryReply::Attr(inode::directory(tx, *ino)?.attr(*ino)))
            }
            found => Ok(QueryReply::Attr(found.attr(*ino))),
        },
        MetaQuery::Open(ino) => open(tx, *ino),
        MetaQuery::List { ino, after, limit, extents } => {
            let detail = if *extents { list::ListDetail::Content } else { list::ListDetail::Attributes };
            list::list(tx, *ino, after.as_ref(), *limit, detail).map(QueryReply::Listing)
        }
        MetaQuery::Resolve { from, path, follow } => {
            let last = if *follow { resolve::LastLink::Follow } else { resolve::LastLink::Keep };
            resolve::resolve(tx, *from, path, last).map(QueryReply::Resolved)
        }
        MetaQuery::Parent(ino) => parent(tx, *ino),
        MetaQuery::ReadLink(ino) => read_link(tx, *ino),
        MetaQuery::Xattr { ino, name } => {
            inode::get(tx, *ino)?;
            if !scope::permits(tx, *ino, Right::Read)? {
                return fail(ErrorKind::NoAttribute, format!("there is no attribute '{name}'"));
            }
            xattr::get(tx, *ino, name).map(QueryReply::Bytes)
        }
        MetaQuery::Xattrs(ino) => {
            inode::get(tx, *ino)?;
            let is_readable = scope::permits(tx, *ino, Right::Read)?;
            Ok(QueryReply::Names(if is_readable { xattr::listed_names(tx, *ino)? } else { Vec::new() }))
        }
        MetaQuery::Profile(ino) => profile(tx, *ino),
        MetaQuery::Lock { ino, lock } => lock::conflict(tx, *ino, lock).map(QueryReply::Lock),
        MetaQuery::Versions { ino, .. } if !scope::permits(tx, *ino, Right::Read)? => {
            inode::get(tx, *ino).map(|_| QueryReply::Versions(VersionListing::default()))
        }
        MetaQuery::Versions { ino, name, after } => {
            undelete::versions(tx, *ino, name.as_ref(), after.as_ref()).map(QueryReply::Versions)
        }
        MetaQuery::Retention(ino) => {
            inode::directory(tx, *ino)?;
            let seconds = RETENTION.effective(tx, *ino)?;
            Ok(QueryReply::Retention(Duration::from_secs(seconds.value.into()), seconds.distance == 0))
        }
        MetaQuery::RetainedTotals => version::totals(tx).map(QueryReply::RetainedTotals),
        MetaQuery::FsStat
        | MetaQuery::Feature(_)
        | MetaQuery::Status
        | MetaQuery::Health
        | MetaQuery::Map
        | MetaQuery::BadShards
        | MetaQuery::ShardHashes(_)
        | MetaQuery::StripeRecords(_)
        | MetaQuery::StripeUsage(_)
        | MetaQuery::ShardMoves(_)
        | MetaQuery::Repair
        | MetaQuery::Abandoned(_)
        | MetaQuery::StripeConditions(_)
        | MetaQuery::NodeShards { .. }
        | MetaQuery::Security => fail(ErrorKind::Unsupported, "the state alone cannot serve this request"),
    }
}

fn lookup(tx: &Tx<'_>, parent: InodeId, name: &Name) -> TxResult<QueryReply> {
    delegation::check_names(tx, parent)?;
    inode::directory(tx, parent)?;
    let Some(entry) = scope::visible_entry(tx, (parent, name))? else {
        return fail(ErrorKind::NotFound, format!("there is no '{name}'"));
    };
    Ok(QueryReply::Attr(inode::get_named(tx, entry.ino)?.attr(entry.ino)))
}

fn open(tx: &Tx<'_>, ino: InodeId) -> TxResult<QueryReply> {
    let inode = inode::get(tx, ino)?;
    inode::require_file(ino, &inode)?;
    let extents = extent::all(tx, ino)?;
    let stripes = stripes_of(tx, extents.iter())?;
    Ok(QueryReply::Opened(inode.attr(ino), Content { extents, stripes }))
}

/// The stripes that the extents refer to, without duplicates, ordered by id. Objects at origins are left out.
pub(super) fn stripes_of<'a>(tx: &Tx<'_>, extents: impl Iterator<Item = &'a Extent>) -> TxResult<Vec<Stripe>> {
    let ids: BTreeSet<StripeId> =
        extents.map(|extent| extent.stripe).filter(|id| OriginObjectId::of(*id).is_none()).collect();
    ids.into_iter().map(|id| Ok(stripe::get_named(tx, id)?.stripe)).collect()
}

fn parent(tx: &Tx<'_>, ino: InodeId) -> TxResult<QueryReply> {
    let directory = inode::directory(tx, ino)?;
    let parent = parent_of(ino, &directory)?;
    Ok(QueryReply::Attr(inode::get_named(tx, parent)?.attr(parent)))
}

fn read_link(tx: &Tx<'_>, ino: InodeId) -> TxResult<QueryReply> {
    match inode::get(tx, ino)?.body {
        InodeBody::Symlink(target) => Ok(QueryReply::Bytes(target)),
        _ => fail(ErrorKind::InvalidInput, format!("inode {ino} is not a symbolic link")),
    }
}

fn profile(tx: &Tx<'_>, ino: InodeId) -> TxResult<QueryReply> {
    let found: InodeRecord = inode::get(tx, ino)?;
    let (profile, own) = match found.body {
        InodeBody::File { profile, .. } => (profile, false),
        InodeBody::Directory { profile, .. } => {
            (ancestry::ancestry(tx, ino, &inode::directory(tx, ino)?)?.profile, profile.is_some())
        }
        _ => return fail(ErrorKind::InvalidInput, format!("inode {ino} has no content and no erasure code")),
    };
    Ok(QueryReply::Profile(profile, own))
}
