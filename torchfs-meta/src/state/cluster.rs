//! The state of the cluster itself: its id, its storage nodes, and the range of stripe ids in use.

use super::EntryTimes;
use super::inode::{counters, edit_counters};
use super::keys;
use super::levels::{FORMAT_LEVEL_LIMITS, FORMAT_LEVEL_QUOTAS};
use super::record::{InodeBody, InodeRecord, StateCounters};
use super::revocations;
use super::totals::{cluster_id, node_records};
use super::tree_cache::CountProgress;
use super::tree_totals;
use super::tx::{Tx, TxResult, fail};
use crate::kv::KvRead;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{NodeRecord, NodeState, OpReply};
use torchfs_protocol::placement::FailureDomain;
use torchfs_protocol::{ClusterId, Error, ErrorKind, InodeId, MapVersion, NodeId, NodeUuid, Result, StripeId};

/// Maximum length of `host:port`. A DNS name has at most 253 bytes.
const ADDR_BYTES_MAX: usize = 260;

/// Maximum number of records of forgotten stripes that one advance of the low watermark deletes. The next advance deletes
/// more.
const FORGOTTEN_MAX: usize = 4096;

/// Maximum length of a failure domain as text. Six levels with a DNS name each fit.
const DOMAIN_BYTES_MAX: usize = 2048;

/// Maximum number of storage nodes. All of them are read at each registration and heartbeat.
const NODES_MAX: usize = 1024;

/// Checks the registration data of a storage node. The leader calls this before it proposes the registration, because
/// all replicas store the data and terminals display it. The error does not quote the data.
pub fn check_registration(addr: &str, domain: &FailureDomain) -> Result<()> {
    let domain_bytes: usize = domain.levels().map(|(level, value)| level.len() + value.len() + 2).sum();
    let (bytes, what, bytes_max) = match addr.len() > ADDR_BYTES_MAX {
        true => (addr.len(), "an address", ADDR_BYTES_MAX),
        false => (domain_bytes, "a failure domain", DOMAIN_BYTES_MAX),
    };
    if bytes > bytes_max {
        return Err(Error::new(
            ErrorKind::InvalidInput,
            format!("{what} of {bytes} bytes; at most {bytes_max} are possible"),
        ));
    }
    let mut texts = domain.levels().flat_map(|(level, value)| [level, value]).chain([addr]);
    if texts.any(|text| text.contains(char::is_control)) {
        return Err(Error::new(ErrorKind::InvalidInput, "an address or a failure domain with control characters"));
    }
    Ok(())
}

pub(super) fn require_founded(tx: &Tx<'_>) -> TxResult<()> {
    cluster_id(tx).map(|_| ())
}

pub(super) fn found(tx: &mut Tx<'_>, times: EntryTimes, cluster: ClusterId, profile: Profile) -> TxResult<()> {
    profile.checked()?;
    if tx.get::<ClusterId>(&keys::cluster())?.is_some() {
        return Ok(());
    }
    tx.put(keys::cluster(), &cluster)?;
    let root = InodeBody::Directory { parent: InodeId::ROOT, profile: Some(profile) };
    tx.put(keys::inode(InodeId::ROOT), &InodeRecord::new(root, 0o755, times.wall))?;
    if tx.format_level()? >= FORMAT_LEVEL_QUOTAS {
        tree_totals::set_progress(tx, &CountProgress::Complete { plain_from: InodeId::ROOT })?;
    }
    let counters = StateCounters {
        next_inode: InodeId::ROOT.0 + 1,
        next_stripe: StripeId(1),
        next_node: NodeId(1),
        map_version: MapVersion(1),
        low_watermark: StripeId(1),
        inodes: 1,
        files: 0,
        bytes: 0,
        stripes: 0,
        stored_bytes: 0,
        bad_shards: 0,
    };
    tx.put(keys::counters(), &counters)
}

pub(super) fn register(
    tx: &mut Tx<'_>,
    uuid: NodeUuid,
    addr: &str,
    domain: &FailureDomain,
    capacity_bytes: u64,
) -> TxResult<OpReply> {
    if addr.is_empty() || addr.len() > ADDR_BYTES_MAX {
        return fail(ErrorKind::InvalidInput, format!("an address of {} bytes; give host:port", addr.len()));
    }
    // No parser has checked a domain that comes from the network.
    if domain.to_string().parse::<FailureDomain>()? != *domain {
        return fail(ErrorKind::InvalidInput, format!("'{domain}' is not a failure domain"));
    }
    require_not_removed(tx, uuid)?;
    let records = node_records(tx)?;
    let known = records.iter().find(|record| record.uuid == uuid);
    let id = match known {
        Some(record) => record.id,
        None if records.len() >= NODES_MAX && tx.format_level()? >= FORMAT_LEVEL_LIMITS => {
            let message = format!(
                "the cluster has {} storage nodes, and more are not possible: remove those that will not come back \
                 with `torchfs node rm`",
                records.len()
            );
            return fail(ErrorKind::TooLarge, message);
        }
        None => new_node_id(tx)?,
    };
    let state = match known.map(|record| record.state) {
        Some(NodeState::Draining) => NodeState::Draining,
        _ => state_when_up(tx, id)?,
    };
    let record = NodeRecord { id, uuid, addr: addr.to_owned(), domain: domain.clone(), capacity_bytes, state };
    let changed = known != Some(&record);
    for mut other in records.into_iter().filter(|other| other.id != id && other.addr == addr) {
        // Another node now answers at this address. The old one is down until it registers again.
        if other.state != NodeState::Down {
            other.state = NodeState::Down;
            put_node(tx, &other)?;
        }
    }
    if changed {
        put_node(tx, &record)?;
    }
    Ok(OpReply::Registered { node: id, cluster: cluster_id(tx)? })
}

/// The state of a node that runs.
fn state_when_up(tx: &Tx<'_>, node: NodeId) -> TxResult<NodeState> {
    let is_draining = tx.get::<()>(&keys::draining_node(node))?.is_some();
    Ok(if is_draining { NodeState::Draining } else { NodeState::Up })
}

/// See [`MetaOp::SetDraining`](torchfs_protocol::meta::MetaOp::SetDraining).
pub(super) fn set_draining(tx: &mut Tx<'_>, node: NodeId, is_draining: bool) -> TxResult<()> {
    let Some(mut record) = tx.get::<NodeRecord>(&keys::node(node))? else {
        return fail(ErrorKind::NotFound, format!("there is no storage node {node}"));
    };
    match is_draining {
        true => tx.put(keys::draining_node(node), &())?,
        false => tx.delete(keys::draining_node(node)),
    }
    let state = state_when_up(tx, node)?;
    if record.state == NodeState::Down || record.state == state {
        return Ok(());
    }
    record.state = state;
    put_node(tx, &record)
}

fn require_not_removed(tx: &Tx<'_>, uuid: NodeUuid) -> TxResult<()> {
    let Some(id) = tx.get::<NodeId>(&keys::removed_node(uuid))? else { return Ok(()) };
    let message = format!(
        "storage node {id} was removed from the cluster and cannot come back: start it with an empty data directory \
         to add it as a new node"
    );
    fail(ErrorKind::Exists, message)
}

fn node_that_is_down(tx: &Tx<'_>, node: NodeId) -> TxResult<NodeRecord> {
    let Some(record) = tx.get::<NodeRecord>(&keys::node(node))? else {
        return fail(ErrorKind::NotFound, format!("there is no storage node {node}"));
    };
    if record.state != NodeState::Down {
        return fail(ErrorKind::InvalidInput, format!("storage node {node} ({}) is up: stop it first", record.addr));
    }
    Ok(record)
}

/// Prevents a node that is down from coming back while its shards are dropped, or allows it again.
pub(super) fn set_removal(tx: &mut Tx<'_>, node: NodeId, has_begun: bool) -> TxResult<()> {
    let key = keys::removed_node(node_that_is_down(tx, node)?.uuid);
    if has_begun {
        return tx.put(key, &node);
    }
    tx.delete(key);
    Ok(())
}

/// Removes a node that is down and that no stripe uses. Its id is remembered, so that it cannot register again.
pub(super) fn remove_node(tx: &mut Tx<'_>, node: NodeId) -> TxResult<()> {
    let uuid = forget_node(tx, node)?;
    tx.put(keys::removed_node(uuid), &node)
}

/// Removes a node that is down and that no stripe uses. It may register again.
pub(super) fn forget_node(tx: &mut Tx<'_>, node: NodeId) -> TxResult<NodeUuid> {
    let record = node_that_is_down(tx, node)?;
    if has_shards(tx, node)? {
        return fail(
            ErrorKind::Conflict,
            format!("storage node {node} holds shards that files cannot be read without"),
        );
    }
    tx.delete(keys::node(node));
    revocations::stop_awaiting(tx, record.uuid)?;
    if tx.get::<()>(&keys::draining_node(node))?.is_some() {
        tx.delete(keys::draining_node(node));
    }
    edit_counters(tx, |counters| counters.map_version = MapVersion(counters.map_version.0 + 1))?;
    Ok(record.uuid)
}

/// The id of a storage node by its number; `None` if there is no such node.
pub fn node_uuid(view: &dyn KvRead, node: NodeId) -> Result<Option<NodeUuid>> {
    let record: Option<NodeRecord> = Tx::new(view).get(&keys::node(node))?;
    Ok(record.map(|record| record.uuid))
}

/// Whether a node has shards of any stripe, in use or garbage.
pub fn holds_shards(view: &dyn KvRead, node: NodeId) -> Result<bool> {
    Ok(has_shards(&Tx::new(view), node)?)
}

fn has_shards(tx: &Tx<'_>, node: NodeId) -> TxResult<bool> {
    for shards in [keys::stripes_of_node(node), keys::garbage_of(node)] {
        if !tx.scan(&shards, &keys::end_of(&shards), 1)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn new_node_id(tx: &mut Tx<'_>) -> TxResult<NodeId> {
    let id = counters(tx)?.next_node;
    let Some(next) = id.0.checked_add(1) else {
        return fail(ErrorKind::TooLarge, "all numbers for storage nodes are used up");
    };
    edit_counters(tx, |counters| counters.next_node = NodeId(next))?;
    Ok(id)
}

fn put_node(tx: &mut Tx<'_>, record: &NodeRecord) -> TxResult<()> {
    tx.put(keys::node(record.id), record)?;
    edit_counters(tx, |counters| counters.map_version = MapVersion(counters.map_version.0 + 1))
}

pub(super) fn set_node_state(tx: &mut Tx<'_>, node: NodeId, state: NodeState) -> TxResult<()> {
    let Some(mut record) = tx.get::<NodeRecord>(&keys::node(node))? else {
        return fail(ErrorKind::NotFound, format!("there is no storage node {node}"));
    };
    let state = if state == NodeState::Up { state_when_up(tx, node)? } else { state };
    if record.state == state {
        return Ok(());
    }
    if state != NodeState::Down {
        require_not_removed(tx, record.uuid)?;
    }
    record.state = state;
    put_node(tx, &record)
}

/// See [`InternalOp::SkipNumbers`](torchfs_protocol::meta::InternalOp::SkipNumbers).
pub(super) fn skip_numbers(tx: &mut Tx<'_>, first: u64) -> TxResult<()> {
    edit_counters(tx, |counters| {
        counters.next_inode = counters.next_inode.max(first);
        counters.next_stripe = counters.next_stripe.max(StripeId(first));
    })?;
    let skipped: u64 = tx.get(&keys::skipped_numbers())?.unwrap_or_default();
    tx.put(keys::skipped_numbers(), &skipped.max(first))
}

pub(super) fn reserve_stripes(tx: &mut Tx<'_>, count: u32) -> TxResult<StripeId> {
    let first = counters(tx)?.next_stripe;
    let Some(next) = first.0.checked_add(count.into()) else {
        return fail(ErrorKind::TooLarge, "all stripe ids are used up");
    };
    edit_counters(tx, |counters| counters.next_stripe = StripeId(next))?;
    Ok(first)
}

/// Advances the low watermark. It never goes back, and never passes the last reserved id.
pub(super) fn advance_low_watermark(tx: &mut Tx<'_>, stripe: StripeId) -> TxResult<()> {
    let low_watermark = edit_counters(tx, |counters| {
        counters.low_watermark = stripe.min(counters.next_stripe).max(counters.low_watermark);
        counters.low_watermark
    })?;
    super::file_hashes::expire(tx, low_watermark)?;
    for (key, _) in tx.scan(&[keys::FORGOTTEN], &keys::forgotten(low_watermark), FORGOTTEN_MAX)? {
        tx.delete(key);
    }
    Ok(())
}
