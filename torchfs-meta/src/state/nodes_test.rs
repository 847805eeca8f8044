//! Storage nodes: their maximum number, the effects of their removal, and the reported condition of the files on them.

use super::state_test::{Machine, create, name, one_stripe, stripe, time};
use super::*;
use crate::kv::{Durability, Kv};
use torchfs_protocol::layout::{Extent, Profile, Stripe, StripeShape};
use torchfs_protocol::meta::{ContentChange, NodeState, RestoredBackup, StripeCondition};
use torchfs_protocol::placement::FailureDomain;
use torchfs_protocol::{MetaId, NodeId, NodeUuid, StripeId};

/// Regression: fsync(2) and close(2) failed with EINVAL for every file that was being written while a node was removed.
#[test]
fn files_that_are_written_while_a_storage_node_is_removed_can_be_committed() {
    let mut machine = Machine::founded();
    let large = 1 << 20;
    machine.run(create(InodeId::ROOT, "before", Some(one_stripe(1, 0, large)))).expect("creates");
    let remove = |machine: &mut Machine, node| {
        let down = InternalOp::SetNodeState { node, state: NodeState::Down };
        machine.run(MetaOp::Internal(down)).expect("is down");
        let shards = shards_of_node(&machine.kv, node, None).expect("reads");
        machine.run(MetaOp::Internal(InternalOp::DropShards(shards))).expect("drops");
        // Another file in the same stripe. Its writer does not know about the removal.
        let name = format!("with {node}");
        machine.run(create(InodeId::ROOT, &name, Some(one_stripe(1, 0, large)))).expect("creates");
        machine.run(MetaOp::RemoveNode(node)).expect("removes");
        machine.sound();
    };
    remove(&mut machine, NodeId(2));
    machine.run(create(InodeId::ROOT, "a", Some(one_stripe(2, 0, large)))).expect("creates");
    machine.run(create(InodeId::ROOT, "b", Some(one_stripe(2, 0, large)))).expect("creates");
    machine.sound();
    let conditions = stripe_conditions(&machine.kv, &[StripeId(1), StripeId(2)]).expect("reads");
    assert_eq!(conditions, [StripeCondition::Degraded; 2]);
    remove(&mut machine, NodeId(6));
    machine.run(create(InodeId::ROOT, "c", Some(one_stripe(3, 0, large)))).expect("creates");
    let mut unreadable = one_stripe(4, 0, large);
    unreadable.stripes[0].nodes[0] = None;
    let error = machine.run(create(InodeId::ROOT, "d", Some(unreadable))).expect_err("is lost");
    assert_eq!(error.kind(), ErrorKind::Stale, "its writer sends it again: {error}");
    let mut unknown = one_stripe(5, 0, large);
    unknown.stripes[0].nodes[0] = Some(NodeId(7));
    let error = machine.run(create(InodeId::ROOT, "e", Some(unknown))).expect_err("never was a node");
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    machine.sound();
}

/// Regression: a node that came back during its removal was up, with shards that no file named.
#[test]
fn a_storage_node_does_not_come_back_while_it_is_removed() {
    let mut machine = Machine::founded();
    let node = NodeId(2);
    let removal = |has_begun| MetaOp::Internal(InternalOp::SetRemoval { node, has_begun });
    let set = |state| MetaOp::Internal(InternalOp::SetNodeState { node, state });
    assert_eq!(machine.run(removal(true)).expect_err("is up").kind(), ErrorKind::InvalidInput);
    machine.run(set(NodeState::Down)).expect("is down");
    machine.run(removal(true)).expect("begins");
    let error = machine.run(set(NodeState::Up)).expect_err("cannot come back");
    assert!(error.kind() == ErrorKind::Exists && error.to_string().contains("was removed"), "{error}");
    machine.run(removal(false)).expect("is given up");
    machine.run(set(NodeState::Up)).expect("is back");
}

/// Regression: the status was UNREADABLE because of files that were deleted together with 100,000 extents.
#[test]
fn status_leaves_out_deleted_files_however_many_extents_they_have() {
    let mut machine = Machine::founded();
    let one = stripe(1, 1000);
    let extents =
        (0..110_000).map(|at| Extent { offset: at * 2, len: 1, stripe: one.id, stripe_offset: at as u32 % 1000 });
    let fragmented = ContentChange { extents: extents.collect(), stripes: vec![one], ..ContentChange::nothing() };
    machine.run(create(InodeId::ROOT, "a", Some(fragmented))).expect("creates");
    machine.run(create(InodeId::ROOT, "b", Some(one_stripe(2, 0, 1000)))).expect("creates");
    for text in ["a", "b"] {
        machine.now += 1;
        machine.run(MetaOp::Unlink { parent: InodeId::ROOT, name: name(text) }).expect("deletes");
    }
    for node in 1..=6 {
        let down = InternalOp::SetNodeState { node: NodeId(node), state: NodeState::Down };
        machine.run(MetaOp::Internal(down)).expect("is down");
    }
    let (totals, _, storage) = health(&machine.kv).expect("reads");
    assert_eq!((totals.stripes, storage.unavailable_stripes), (0, 0));
}

#[test]
fn a_cluster_has_a_bounded_number_of_storage_nodes() {
    let mut machine = Machine::founded();
    let register = |number: u128| MetaOp::Register {
        uuid: NodeUuid(number),
        addr: format!("n{number}:1"),
        domain: FailureDomain::default(),
        capacity_bytes: 1 << 30,
    };
    for number in 7..=1024 {
        machine.run(register(number)).expect("registers");
    }
    let error = machine.run(register(1025)).expect_err("too many");
    assert!(error.kind() == ErrorKind::TooLarge && error.to_string().contains("torchfs node rm"), "{error}");
    machine.run(register(1024)).expect("is known");
    let down = InternalOp::SetNodeState { node: NodeId(9), state: NodeState::Down };
    machine.run(MetaOp::Internal(down)).expect("is down");
    machine.run(MetaOp::Internal(InternalOp::ForgetNode(NodeId(9)))).expect("is forgotten");
    machine.run(register(9)).expect("registers again");
}

/// Regression: the status said "tolerates 2 storage node failures" although some files had erasure code 1+1.
#[test]
fn status_promises_no_more_failures_than_the_weakest_file_survives() {
    let mut machine = Machine::founded();
    let tolerated = |machine: &Machine| health(&machine.kv).expect("reads").2.failures_tolerated;
    let weak = |id| {
        let shape = StripeShape::for_content(Profile::new(1, 1).expect("profile"), 1000);
        let stripe =
            Stripe { id: StripeId(id), shape, nodes: vec![Some(NodeId(1)), Some(NodeId(2))], hashes: Vec::new() };
        create(InodeId::ROOT, "weak", Some(ContentChange { stripes: vec![stripe], ..one_stripe(id, 0, 1000) }))
    };
    let unlink = || MetaOp::Unlink { parent: InodeId::ROOT, name: name("weak") };
    machine.run(create(InodeId::ROOT, "strong", Some(one_stripe(1, 0, 1000)))).expect("creates");
    assert_eq!(tolerated(&machine), 2);
    machine.run(weak(2)).expect("creates");
    assert_eq!(tolerated(&machine), 1);
    machine.run(unlink()).expect("unlinks");
    assert_eq!(tolerated(&machine), 2, "a deleted file does not count");
    let stronger = MetaOp::SetProfile { ino: InodeId::ROOT, profile: Some(Profile::new(4, 3).expect("profile")) };
    machine.run(stronger).expect("sets");
    assert_eq!(tolerated(&machine), 2, "files from before keep their profile");
    let collect = InternalOp::Collect { before: time(999), clients_before: time(0) };
    machine.run(MetaOp::Internal(collect)).expect("collects");
    machine.sound();
    // The previous release did not count.
    let changes = vec![(keys::parity_counts().to_vec(), None)];
    machine.kv.write(WriteBatch { changes }, Durability::Process).expect("writes");
    machine.run(weak(3)).expect("creates");
    machine.run(unlink()).expect("unlinks");
    machine.sound();
    assert_eq!(tolerated(&machine), 1, "what is certain");
    machine.run(MetaOp::Internal(InternalOp::CountStripes)).expect("counts");
    machine.sound();
    assert!(are_stripes_counted(&machine.kv).expect("reads"));
    assert_eq!(tolerated(&machine), 2);
}

/// Regression: the answer to a registration of 20 MB quoted it, and every retry read it again. No change was possible
/// for 46 s.
#[test]
fn a_registration_with_a_long_failure_domain_is_refused_in_few_words() {
    let mut machine = Machine::founded();
    let domain = |level: String, value: String| -> FailureDomain {
        let bytes = postcard::to_vec(&vec![(level, value)]).expect("encodes");
        postcard::from_bytes(&bytes).expect("decodes")
    };
    let long = domain("/".repeat(1_000_000), "a".to_owned());
    for domain in [&long, &domain("rack".to_owned(), "!".repeat(5000))] {
        let error = check_registration("h:1", domain).expect_err("is refused before it is proposed");
        assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().len() < 100, "{error}");
    }
    check_registration("h:1", &domain("host".to_owned(), "h".repeat(253))).expect("a DNS name");
    let op = MetaOp::Register { uuid: NodeUuid(9), addr: "h:1".to_owned(), domain: long, capacity_bytes: 1 };
    let error = machine.run(op).expect_err("is refused");
    assert!(error.to_string().len() < 1100, "{} bytes are kept", error.to_string().len());
}

/// Regression: each node waited for the other one, and the file was lost.
#[test]
fn two_nodes_swap_their_shards_only_after_a_restore() {
    let mut machine = Machine::founded();
    machine.run(create(InodeId::ROOT, "a", Some(one_stripe(1, 0, 1 << 20)))).expect("creates");
    let shard = |index| stripe(1, 1 << 20).shard(index);
    let claim = |index, from, to| MetaOp::MoveShard { shard: shard(index), from: Some(NodeId(from)), to: NodeId(to) };
    assert_eq!(machine.run(claim(0, 1, 2)).expect_err("has another one").kind(), ErrorKind::Conflict);
    let batch = restore(&machine.kv, RestoredBackup { created: time(1), entry: 1 }, MetaId(1)).expect("reads");
    machine.kv.write(batch, Durability::Process).expect("writes");
    for op in [claim(0, 1, 2), claim(1, 2, 1)] {
        machine.run(op).expect("claims");
        machine.sound();
    }
    assert_eq!(stripe_conditions(&machine.kv, &[StripeId(1)]).expect("reads"), [StripeCondition::Whole]);
}
