//! The revocations that a restored backup lacks. Storage nodes keep the revoked tokens on their disks, and report them.
//!
//! A revocation reaches at least one storage node of each backup. So after a restore, earlier tokens wait for all of its nodes.

use super::inode::{counters, edit_counters};
use super::keys;
use super::security::{self, RETIRED_MAX, REVOKED_TOKEN_KEPT};
use super::totals::node_records;
use super::tx::{Tx, TxResult};
use crate::kv::KvRead;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::meta::{FORMAT_LEVEL_14, NodeRecord, RestoredBackup, Timestamp};
use torchfs_protocol::security::{Role, TokenId, TokenRecord};
use torchfs_protocol::{Error, ErrorKind, NodeId, NodeUuid, Result};

/// More versions of the map than a cluster has between two backups, so that running storage nodes notice the restore.
const SKIPPED_MAP_VERSIONS: u64 = 1 << 20;

/// The storage nodes of a restored backup that have not reported their revoked tokens yet.
#[derive(Debug, Default, Serialize, Deserialize)]
struct AwaitedRevocations {
    nodes: BTreeMap<NodeUuid, NodeId>,
    /// When the last token of the backup was created. Later ones that are listed are from after the restore.
    last_created: Timestamp,
}

fn awaited(tx: &Tx<'_>) -> TxResult<AwaitedRevocations> {
    Ok(tx.get(&keys::awaited_revocations())?.unwrap_or_default())
}

fn is_unconfirmed(tx: &Tx<'_>) -> TxResult<bool> {
    Ok(tx.get::<RestoredBackup>(&keys::restored_backup())?.is_some())
}

/// For each backup, the number that the next storage node got. So the backup has the nodes with lower numbers.
fn backup_boundaries(tx: &Tx<'_>) -> TxResult<BTreeSet<NodeId>> {
    Ok(tx.get(&keys::backup_boundaries())?.unwrap_or_default())
}

/// Records which storage nodes a backup has, and forgets the backups whose nodes have all left.
pub(super) fn note_backup(tx: &mut Tx<'_>) -> TxResult<()> {
    if tx.format_level()? < FORMAT_LEVEL_14 {
        return Ok(());
    }
    let nodes = node_records(tx)?;
    let mut boundaries = backup_boundaries(tx)?;
    boundaries.insert(counters(tx)?.next_node);
    boundaries.retain(|boundary| nodes.iter().any(|node| node.id < *boundary));
    tx.put(keys::backup_boundaries(), &boundaries)
}

/// The storage nodes of the oldest backup that still has any. All later backups have them too.
pub(crate) fn nodes_of_oldest_backup(view: &dyn KvRead) -> Result<Vec<NodeRecord>> {
    let tx = Tx::new(view);
    let mut nodes = node_records(&tx)?;
    let oldest = backup_boundaries(&tx)?.into_iter().find(|boundary| nodes.iter().any(|node| node.id < *boundary));
    nodes.retain(|node| oldest.is_some_and(|boundary| node.id < boundary));
    Ok(nodes)
}

/// Begins the wait, in the state of a backup. Where connections need no certificate, tokens protect nothing.
pub(super) fn await_reports(tx: &mut Tx<'_>) -> TxResult<()> {
    if tx.get::<bool>(&keys::plain_access())? != Some(false) {
        return Ok(());
    }
    let nodes = node_records(tx)?.iter().map(|node| (node.uuid, node.id)).collect();
    let created = security::tokens(tx)?.into_iter().map(|(id, record)| record.listed(id).created);
    let last_created = created.max().unwrap_or_default();
    tx.put(keys::awaited_revocations(), &AwaitedRevocations { nodes, last_created })?;
    edit_counters(tx, |counters| counters.map_version.0 += SKIPPED_MAP_VERSIONS)
}

/// The tokens to [`recover`] from the report of a storage node, given those that are `revoked` now. `None` if the report
/// changes nothing. A node of the backup is heard once even after the confirmation, and others only before it.
pub(crate) fn lost_revocations(
    view: &dyn KvRead,
    node: NodeUuid,
    stored: &[TokenId],
    revoked: &BTreeSet<TokenId>,
) -> Result<Option<Vec<TokenId>>> {
    let tx = Tx::new(view);
    let is_lost = |token: &TokenId| *token != TokenId::NONE && !revoked.contains(token);
    let room = RETIRED_MAX.saturating_sub(security::retired(&tx)?.len());
    let lost: Vec<TokenId> = stored.iter().copied().filter(is_lost).take(room).collect();
    let is_news = awaited(&tx)?.nodes.contains_key(&node) || !lost.is_empty() && is_unconfirmed(&tx)?;
    Ok(is_news.then_some(lost))
}

/// See [`MaintenanceOp::RecoverRevocations`](torchfs_protocol::meta::maintenance::MaintenanceOp::RecoverRevocations).
pub(super) fn recover(tx: &mut Tx<'_>, now: Timestamp, node: NodeUuid, tokens: &[TokenId]) -> TxResult<()> {
    let mut retired = security::retired(tx)?;
    for &token in tokens {
        if let Some(mut record) = tx.get::<TokenRecord>(&keys::token(token))? {
            record.revoke(now);
            tx.put(keys::token(token), &record)?;
        }
        // The backup does not know the last renewal either, so the record may be dropped too early.
        retired.insert(token, now.plus(REVOKED_TOKEN_KEPT));
    }
    if !tokens.is_empty() {
        tx.put(keys::retired_tokens(), &retired)?;
        security::announce_revocations(tx)?;
    }
    stop_awaiting(tx, node)
}

/// Ends the wait for a storage node that has reported, or that has left the cluster.
pub(super) fn stop_awaiting(tx: &mut Tx<'_>, node: NodeUuid) -> TxResult<()> {
    let mut awaited = awaited(tx)?;
    if awaited.nodes.remove(&node).is_none() {
        return Ok(());
    }
    tx.put(keys::awaited_revocations(), &awaited)
}

/// Checks a token in restored metadata. Storage nodes do not wait, because they bring the revocations.
/// Fails with `Unavailable` while the token waits, and `PermissionDenied` if it is revoked.
pub(crate) fn check_restored_token(view: &dyn KvRead, token: TokenId, role: Role) -> Result<()> {
    let tx = Tx::new(view);
    if token == TokenId::NONE {
        return Ok(());
    }
    let Some(AwaitedRevocations { nodes, last_created }) = tx.get(&keys::awaited_revocations())? else {
        return Ok(());
    };
    let record: Option<TokenRecord> = tx.get(&keys::token(token))?;
    // Connections learn of a revocation a moment later than the state, in which the wait has ended.
    let is_revoked = match &record {
        Some(record) => record.is_revoked(),
        None => security::retired(&tx)?.contains_key(&token),
    };
    if is_revoked {
        return Err(Error::new(ErrorKind::PermissionDenied, format!("the certificate was revoked (token {token})")));
    }

    let is_new = record.is_some_and(|record| record.listed(token).created > last_created);
    if is_new || matches!(role, Role::Store(_)) {
        return Ok(());
    }
    let Some(first) = nodes.values().min() else { return Ok(()) };
    let others = if nodes.len() > 1 { format!(" and {} more", nodes.len() - 1) } else { String::new() };
    let message = format!(
        "the metadata was restored from a backup, and token {token} may have been revoked since: it waits for storage node \
         {first}{others}; start all storage nodes, also newer ones; then, on the machine of the metadata node, remove the \
         lost ones with `torchfs node rm`, or create a new token"
    );
    Err(Error::new(ErrorKind::Unavailable, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Durability, Kv};
    use crate::state::restore;
    use crate::state::state_test::{Machine, time};
    use std::time::Duration;
    use torchfs_protocol::MetaId;
    use torchfs_protocol::meta::maintenance::MaintenanceOp;
    use torchfs_protocol::meta::{FeatureOp, InternalOp, MetaOp, NodeState};
    use torchfs_protocol::security::{NewToken, SecurityOp, TokenGrant};

    /// A restored cluster with six storage nodes, and a token of its backup.
    fn restored() -> (Machine, TokenId) {
        let mut machine = Machine::founded();
        let (token, _) = NewToken::generate(TokenGrant::Admin, Duration::ZERO);
        let id = token.id;
        machine.run(MetaOp::Security(SecurityOp::SetPlainAccess(false))).expect("requires certificates");
        machine.run(MetaOp::Security(SecurityOp::CreateToken(token))).expect("creates");

        let backup = RestoredBackup { created: time(1), entry: 1 };
        let batch = restore(&machine.kv, backup, MetaId(1)).expect("reads");
        machine.kv.write(batch, Durability::Process).expect("writes");
        (machine, id)
    }

    fn report(machine: &mut Machine, node: NodeUuid, tokens: Vec<TokenId>) {
        let op = MaintenanceOp::RecoverRevocations { node, tokens };
        machine.run(FeatureOp::Maintenance(op).into()).expect("reports");
    }

    /// With five more nodes since the backup, those and one of its six are a majority.
    #[test]
    fn a_token_waits_for_the_only_node_of_the_backup_that_knows_its_revocation() {
        let (mut machine, token) = restored();
        for number in 1..=5 {
            report(&mut machine, NodeUuid(number), Vec::new());
        }
        let error = check_restored_token(&machine.kv, token, Role::Admin).expect_err("waits");
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.to_string().contains("storage node 6"), "{error}");

        report(&mut machine, NodeUuid(6), vec![token]);
        let error = check_restored_token(&machine.kv, token, Role::Admin).expect_err("is revoked");
        assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    }

    #[test]
    fn no_token_waits_for_a_node_that_was_removed_or_replaced() {
        let (mut machine, token) = restored();
        report(&mut machine, NodeUuid(1), Vec::new());
        for node in (2..=6).map(NodeId) {
            check_restored_token(&machine.kv, token, Role::Admin).expect_err("waits");
            machine.run(MetaOp::Internal(InternalOp::SetNodeState { node, state: NodeState::Down })).expect("is down");
            let is_replaced = node > NodeId(3);
            let op =
                if is_replaced { MetaOp::Internal(InternalOp::ForgetNode(node)) } else { MetaOp::RemoveNode(node) };
            machine.run(op).expect("leaves");
        }
        check_restored_token(&machine.kv, token, Role::Admin).expect("is admitted");
    }
}
