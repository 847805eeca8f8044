//! The revocations that a restored backup lacks. Storage nodes keep the revoked tokens on their disks, and report them.
//!
//! A revocation waits for more than half of the storage nodes. So after a restore, earlier tokens wait for half of them.

use super::inode::edit_counters;
use super::keys;
use super::security::{self, RETIRED_MAX, REVOKED_TOKEN_KEPT};
use super::totals::node_records;
use super::tx::{Tx, TxResult};
use crate::kv::KvRead;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use torchfs_protocol::meta::{RestoredBackup, Timestamp};
use torchfs_protocol::security::{Role, TokenId, TokenRecord};
use torchfs_protocol::{Error, ErrorKind, NodeUuid, Result};

/// More versions of the map than a cluster has between two backups, so that running storage nodes notice the restore.
const SKIPPED_MAP_VERSIONS: u64 = 1 << 20;

/// The storage nodes of a restored backup that have not reported their revoked tokens yet.
#[derive(Debug, Default, Serialize, Deserialize)]
struct AwaitedRevocations {
    nodes: BTreeSet<NodeUuid>,
    /// Earlier tokens wait until so many more of them have.
    needed: usize,
    /// When the last token of the backup was created. Later ones that are listed are from after the restore.
    last_created: Timestamp,
}

fn awaited(tx: &Tx<'_>) -> TxResult<AwaitedRevocations> {
    Ok(tx.get(&keys::awaited_revocations())?.unwrap_or_default())
}

fn is_unconfirmed(tx: &Tx<'_>) -> TxResult<bool> {
    Ok(tx.get::<RestoredBackup>(&keys::restored_backup())?.is_some())
}

/// Begins the wait, in the state of a backup. Where connections need no certificate, tokens protect nothing.
pub(super) fn await_reports(tx: &mut Tx<'_>) -> TxResult<()> {
    if tx.get::<bool>(&keys::plain_access())? != Some(false) {
        return Ok(());
    }
    let nodes: BTreeSet<NodeUuid> = node_records(tx)?.iter().map(|node| node.uuid).collect();
    let created = security::tokens(tx)?.into_iter().map(|(id, record)| record.listed(id).created);
    let last_created = created.max().unwrap_or_default();
    tx.put(keys::awaited_revocations(), &AwaitedRevocations { needed: nodes.len().div_ceil(2), nodes, last_created })?;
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
    let is_news = awaited(&tx)?.nodes.contains(&node) || !lost.is_empty() && is_unconfirmed(&tx)?;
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

    let mut awaited = awaited(tx)?;
    if !awaited.nodes.remove(&node) {
        return Ok(());
    }
    awaited.needed = awaited.needed.saturating_sub(1);
    tx.put(keys::awaited_revocations(), &awaited)
}

/// A removed storage node never reports, so the wait ends when all others have.
pub(super) fn stop_awaiting(tx: &mut Tx<'_>, node: NodeUuid) -> TxResult<()> {
    let mut awaited = awaited(tx)?;
    if !awaited.nodes.remove(&node) {
        return Ok(());
    }
    awaited.needed = awaited.needed.min(awaited.nodes.len());
    tx.put(keys::awaited_revocations(), &awaited)
}

/// Checks a token in restored metadata. Storage nodes do not wait, because they bring the revocations.
///
/// # Errors
/// `Unavailable` while the token waits, and `PermissionDenied` if it is revoked.
pub(crate) fn check_restored_token(view: &dyn KvRead, token: TokenId, role: Role) -> Result<()> {
    let tx = Tx::new(view);
    if token == TokenId::NONE {
        return Ok(());
    }
    let Some(AwaitedRevocations { needed, last_created, .. }) = tx.get(&keys::awaited_revocations())? else {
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
    if needed == 0 || is_new || matches!(role, Role::Store(_)) {
        return Ok(());
    }
    let message = format!(
        "the metadata was restored from a backup, and token {token} may have been revoked since: start {needed} more of \
         the storage nodes, which know that, or create a new token on the machine of the metadata node"
    );
    Err(Error::new(ErrorKind::Unavailable, message))
}
