//! Runs random operations on the state machine and on the reference model. All answers and the visible state must be
//! equal.

mod holders;
mod operations;
mod stores;

use super::state_test::Machine;
use crate::kv::memory::MemoryKv;
use crate::kv::{Durability, KeyValue, Kv, KvRead};
use holders::{HolderRun, run_step};
use operations::{ino, path};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, TestRunner};
use std::cell::RefCell;
use stores::{ComparedStores, OutcomeCounts, step};
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{
    Command, DELEGATED_DEPTH_MAX, DELEGATION_PARTS_MAX, DeferredOp, DelegationId, FORMAT_LEVEL, FeatureOp, IfExists,
    InternalOp, MetaOp, MetaRequest, MetaResponse, Name, NewInode, NewKind, OpReply, Timestamp,
};
use torchfs_protocol::{ClientId, ClusterId, InodeId, RequestId, Result};

/// Random requests that often succeed if they are applied in this order.
pub(super) fn requests() -> impl Strategy<Value = Vec<MetaRequest>> {
    vec(step(), 40..120).prop_map(|steps| {
        let mut pair = ComparedStores::new();
        steps.iter().for_each(|step| pair.same(step));
        pair.log.into_iter().map(|(_, _, request)| request).collect()
    })
}

proptest! {
    #[test]
    fn the_state_machine_does_what_the_model_does(
        steps in vec(step(), 1..80),
        paths in vec((ino(), path()), 20),
    ) {
        let mut pair = ComparedStores::new();
        for step in &steps {
            pair.same(step);
        }
        pair.sound();
        pair.all_the_same();
        paths.iter().for_each(|(from, path)| pair.same_path(*from, path));
    }

    /// Two replicas that read from their stores in different ways must be equal byte for byte.
    #[test]
    fn replicas_hold_the_same_bytes(steps in vec(step(), 1..40), level in select(vec![1, FORMAT_LEVEL])) {
        let mut pair = ComparedStores::new();
        steps.iter().for_each(|step| pair.same(step));
        prop_assert_eq!(Replica::Live.run(level, &pair.log), Replica::View.run(level, &pair.log));
    }
}

proptest! {
    // A case checks the whole state dozens of times.
    #![proptest_config(Config::with_cases(96))]

    /// The level rises in the middle of a run, and entries are counted between its later steps.
    #[test]
    fn totals_are_right_at_each_step_of_an_upgrade(
        steps in vec(step(), 20..100),
        level in select(vec![6, 8]),
        upgrade_at in 16usize..50,
        gap in 1usize..6,
    ) {
        let mut pair = ComparedStores::new();
        steps.iter().for_each(|step| pair.same(step));
        let (mut machine, upgrade_at) = (Machine::at_level(level), upgrade_at.min(pair.log.len().saturating_sub(1)));
        for (number, (_, _, op)) in pair.log.into_iter().enumerate() {
            if number == upgrade_at {
                let upgrade = InternalOp::SetFormatLevel { level: FORMAT_LEVEL, release: String::new() };
                machine.run(MetaOp::Internal(upgrade)).expect("upgrades");
            }
            if number >= upgrade_at && number % gap == 0 {
                machine.run(FeatureOp::CountEntries(1).into()).expect("counts");
            }
            let command = Command { op, ..machine.command(MetaOp::ReportShards(Vec::new())) };
            drop(machine.send(&command));
            if number + 1 >= upgrade_at {
                machine.sound();
            }
        }
    }
}

/// Ensures that the steps of the two tests above have effects of every kind.
#[test]
#[ignore = "long tier"]
fn random_operations_often_succeed_and_often_fail() {
    let (mut runner, mut outcomes) = (TestRunner::deterministic(), OutcomeCounts::default());
    for _ in 0..240 {
        let mut pair = ComparedStores::new();
        pair.outcomes = OutcomeCounts::default();
        vec(step(), 80).new_tree(&mut runner).expect("draws").current().iter().for_each(|step| pair.same(step));
        outcomes.add(pair.outcomes);
    }
    outcomes.assert_at_least(5, &["Create ok", "Link ok", "Unlink ok", "Rmdir ok", "Rename ok", "CreateLazy ok"]);
    outcomes.assert_at_least(5, &["SetAttr ok", "Commit ok", "SetXattr ok", "RemoveXattr ok", "SetProfile ok"]);
    outcomes.assert_at_least(5, &["SetLock ok", "Security ok", "MoveShard ok", "RestoreVersion ok", "SetRetention ok"]);
    outcomes.assert_at_least(3, &["Commit Stale", "Commit InvalidInput", "Rename NotEmpty", "Rename InvalidInput"]);
    outcomes.assert_at_least(3, &["SetQuota ok", "Create NoSpace", "Commit NoSpace", "Rename NoSpace"]);
    outcomes.assert_at_least(1, &["RemoveNode ok"]);
}

/// It has runs of its own, because delegations block most other operations.
#[test]
fn write_back_does_what_the_model_does() {
    let outcomes = RefCell::new(OutcomeCounts::default());
    let mut runner = TestRunner::new(Config { cases: 128, failure_persistence: None, ..Config::default() });
    let result = runner.run(&vec(run_step(), 1..120), |steps| {
        let mut run = HolderRun::new();
        run.stores.outcomes = OutcomeCounts::default();
        steps.iter().for_each(|step| run.same(step));
        let mut pair = run.stores;
        outcomes.borrow_mut().add(std::mem::take(&mut pair.outcomes));
        pair.sound();
        pair.revoke_all();
        pair.all_the_same();
        pair.same_after_collection();
        prop_assert_eq!(Replica::Live.run(FORMAT_LEVEL, &pair.log), Replica::View.run(FORMAT_LEVEL, &pair.log));
        Ok(())
    });
    result.unwrap_or_else(|error| panic!("{error}"));
    let outcomes = outcomes.into_inner();
    for expected in [
        &["SetWriteBack ok", "SetWriteBack Unavailable", "ReturnDelegation ok", "RecallDelegation ok"][..],
        &["Delegate ok", "Delegate Conflict", "Delegate Stale", "Delegate Unavailable", "Delegate NotDirectory"],
        &["ReserveInodes ok", "ReserveInodes Conflict", "ReserveInodes Stale"],
        &["Sequence ok", "Sequence Stale", "Sequence InvalidInput", "Sequence Exists", "Sequence NotFound"],
        &["queued Create ok", "queued Commit ok", "queued SetAttr ok"],
        &["queued Unlink ok", "queued Rmdir ok", "queued Rename ok"],
        &["Create ok", "Create Unavailable", "Rename Unavailable", "Commit Unavailable"],
        &["List ok", "List Unavailable", "Lookup ok", "Lookup Unavailable", "Resolve ok", "Resolve Unavailable"],
    ] {
        outcomes.assert_at_least(2, expected);
    }
}

/// Random runs are too short to reach these limits.
#[test]
fn both_have_the_same_limits_of_delegations() {
    fn send(pair: &mut ComparedStores, client: u64, op: impl Into<MetaOp>) -> Result<OpReply> {
        pair.send(ClientId(client), MetaRequest::Single(op.into()))?.into_single()
    }
    let id = |client: u64| DelegationId { notice: InodeId((1 << 60) + client), number: 1 };
    // Returns a new directory, if the client gets it as its only one.
    let delegate_new = |pair: &mut ComparedStores, client: u64, parent: InodeId| {
        let inode = NewInode { kind: NewKind::Directory, mode: 0o755, uid: 0, gid: 0, mtime: None };
        let name = Name::new(client.to_string()).expect("a name");
        let create = MetaOp::Create { parent, name, inode, if_exists: IfExists::Fail, content: None };
        let directory = send(pair, client, create).expect("creates").attr().expect("an inode").ino;
        let delegate = DeferredOp::Delegate { delegation: id(client), is_new: true, directory, time: pair.now() };
        send(pair, client, delegate).ok().map(|_| directory)
    };
    let mut pair = HolderRun::new().stores;
    let nested = std::iter::successors(Some(InodeId::ROOT), |parent| delegate_new(&mut pair, 0, *parent));
    assert_eq!(nested.skip(1).take(99).count(), DELEGATED_DEPTH_MAX);
    let holders = 1 + (1..140).filter_map(|client| delegate_new(&mut pair, client, InodeId::ROOT)).count();
    assert_eq!(holders, 128);
    let mut reserve_all = |client| {
        (0..200).take_while(|_| send(&mut pair, client, DeferredOp::ReserveInodes(id(client))).is_ok()).count()
    };
    let reservations: Vec<usize> = (0..20).map(&mut reserve_all).collect();
    assert_eq!(reservations[0], DELEGATION_PARTS_MAX - 1);
    assert_eq!(holders + reservations.iter().sum::<usize>(), 2048);
}

/// How a replica reads the state to which it applies commands.
#[derive(Clone, Copy, Debug)]
enum Replica {
    Live,
    /// Through a view. Every command is applied twice, and only the second result is written.
    View,
}

impl Replica {
    fn run(self, level: u32, log: &[(Timestamp, ClientId, MetaRequest)]) -> (Vec<KeyValue>, Vec<Result<MetaResponse>>) {
        let kv = MemoryKv::new();
        let setup = [
            InternalOp::SetFormatLevel { level, release: String::new() },
            InternalOp::Found { cluster: ClusterId(7), profile: Profile::DEFAULT },
        ];
        let setup = setup.map(|op| (Timestamp::default(), ClientId(1), MetaOp::Internal(op).into()));
        let mut answers = Vec::new();
        for (number, (time, client, op)) in setup.into_iter().chain(log.iter().cloned()).enumerate() {
            let request = RequestId { client, sequence: number as u64 + 1 };
            let command = Command { request, answered_below: number as u64, op };
            let (batch, answer) = match self {
                Replica::Live => super::apply(&kv, time.into(), &command).expect("applies"),
                Replica::View => {
                    let view = kv.view().expect("views");
                    let first = super::apply(&*view, time.into(), &command).expect("applies");
                    assert_eq!(super::apply(&*view, time.into(), &command).expect("applies"), first);
                    first
                }
            };
            kv.write(batch, Durability::Process).expect("writes");
            answers.push(answer);
        }
        (kv.scan(super::keys::FROM, super::keys::TO, usize::MAX).expect("reads"), answers)
    }
}
