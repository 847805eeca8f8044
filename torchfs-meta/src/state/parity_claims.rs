//! Replaces the hash of a parity shard that does not fit its data, from format level 14 on.
//!
//! A storage node *claims* the right hash, and the shard counts as bad from then on. The hash changes only when a second node
//! claims the same, so that no single node can alter decoded bytes. Repair then restores the shard like any other.

use super::claim_table::{ParityClaim, claims, forget};
use super::keys::{self, TreeTable};
use super::moved::find_in_use;
use super::rule_checker::RuleChecker;
use super::tx::{Tx, TxResult, fail};
use super::{stripe, unhashed};
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::NodeRecord;
use torchfs_protocol::{ErrorKind, NodeId, ShardId, StripeId};

/// See [`MaintenanceOp::ClaimParity`](torchfs_protocol::meta::maintenance::MaintenanceOp::ClaimParity).
pub(super) fn claim(tx: &mut Tx<'_>, node: NodeId, shard: ShardId, hash: Option<ShardHash>) -> TxResult<()> {
    let Some(mut record) = find_in_use(tx, shard.stripe)? else { return Ok(()) };
    let index = usize::from(shard.index);
    if !(record.stripe.shape.profile.data.into()..record.stripe.nodes.len()).contains(&index) {
        return fail(ErrorKind::InvalidInput, format!("there is no parity shard {shard}"));
    }
    if tx.get::<NodeRecord>(&keys::node(node))?.is_none() {
        return fail(ErrorKind::NotFound, format!("there is no storage node {node}"));
    }

    let mut open = claims(tx, shard.stripe)?;
    let is_right = hash.is_some() && hash == record.stripe.hash(index);
    match (open.remove(&shard.index), hash) {
        _ if is_right => {}
        (Some(earlier), Some(hash)) if earlier.node != node && earlier.hash == Some(hash) => {
            unhashed::remove(tx, &record.stripe)?;
            record.stripe.set_hash(index, hash);
            unhashed::add(tx, &record.stripe)?;
            tx.put(keys::stripe(shard.stripe), &record)?;
        }
        (Some(earlier), None) => drop(open.insert(shard.index, earlier)),
        _ => drop(open.insert(shard.index, ParityClaim { node, hash })),
    }
    if open.is_empty() {
        forget(tx, shard.stripe)?;
    } else {
        tx.put(TreeTable::ParityClaims.key(shard.stripe.0), &open)?;
    }
    if is_right { Ok(()) } else { stripe::mark_bad(tx, &[shard]) }
}

/// The rules of this module, for [`fsck`](super::fsck()).
pub(super) fn check_rules(check: &mut RuleChecker<'_>) -> TxResult<()> {
    for row in check.table(TreeTable::ParityClaims) {
        let id = StripeId(keys::last_number(&row?.0).unwrap_or_default());
        let is_in_use = find_in_use(check.tx, id)?.is_some();
        check.expect(is_in_use, || format!("stripe {id} has claims on its parity and is not in use"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::state_test::{Machine, create, one_stripe};
    use super::*;
    use torchfs_protocol::InodeId;
    use torchfs_protocol::meta::maintenance::MaintenanceOp;
    use torchfs_protocol::meta::{FeatureOp, MetaOp};

    #[test]
    fn parity_is_bad_from_the_first_claim_and_gets_only_a_hash_that_two_nodes_name() {
        let mut machine = Machine::founded();
        let [old, right, invented] = [b"1", b"2", b"3"].map(|bytes| ShardHash::of(bytes));
        let mut content = one_stripe(1, 0, 1 << 20);
        content.stripes[0].hashes = vec![Some(old); 6];
        machine.made(create(InodeId::ROOT, "file", Some(content.clone())));
        let shard = content.stripes[0].shard(4);
        let claim =
            |node, hash| FeatureOp::Maintenance(MaintenanceOp::ClaimParity { node: NodeId(node), shard, hash }).into();
        let restore = MetaOp::MoveShard { shard, from: Some(NodeId(5)), to: NodeId(5) };
        let report = MetaOp::ReportHashes { node: NodeId(5), hashes: vec![(shard, old)] };

        let steps = [
            (claim(1, None), old, true),
            (report.clone(), old, true),
            (restore.clone(), old, true),
            (claim(5, Some(old)), old, true),
            (restore.clone(), old, false),
            (claim(2, Some(invented)), old, true),
            (claim(2, Some(invented)), old, true),
            (claim(1, Some(right)), old, true),
            (claim(1, None), old, true),
            (claim(5, Some(right)), right, true),
            (report, right, true),
            (restore, right, false),
        ];
        for (step, (op, hash, is_bad)) in steps.into_iter().enumerate() {
            drop(machine.run(op));
            machine.sound();
            let record = stripe::get_named(&Tx::new(&machine.kv), shard.stripe).expect("reads");
            assert_eq!((record.stripe.hash(4), record.bad != 0), (Some(hash), is_bad), "step {step}");
        }

        machine.run(create(InodeId::ROOT, "copy", Some(content.clone()))).expect("takes the record from before");
        content.stripes[0].hashes[0] = Some(invented);
        machine.run(create(InodeId::ROOT, "other data", Some(content))).expect_err("differs");
    }
}
