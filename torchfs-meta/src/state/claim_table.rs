//! The open [claims on wrong parity](super::parity_claims) of each stripe.

use super::keys::TreeTable;
use super::tx::{Tx, TxResult};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::{NodeId, ShardId, StripeId};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct ParityClaim {
    pub node: NodeId,
    pub hash: Option<ShardHash>,
}

/// The open claims of a stripe, by the index of their shard.
pub(super) fn claims(tx: &Tx<'_>, stripe: StripeId) -> TxResult<BTreeMap<u8, ParityClaim>> {
    Ok(tx.get(&TreeTable::ParityClaims.key(stripe.0))?.unwrap_or_default())
}

/// Whether a shard stays bad although it matches its hash.
pub(super) fn is_claimed(tx: &Tx<'_>, shard: ShardId) -> TxResult<bool> {
    Ok(claims(tx, shard.stripe)?.contains_key(&shard.index))
}

pub(super) fn forget(tx: &mut Tx<'_>, stripe: StripeId) -> TxResult<()> {
    tx.delete_if_present(TreeTable::ParityClaims.key(stripe.0))
}
