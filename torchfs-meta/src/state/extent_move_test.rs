//! Moves keep redundancy, the latest backup, and a way from the old locations to the bytes.

use super::state_test::{Machine, create, name, one_stripe, time};
use super::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::maintenance::{BackupStep, MaintenanceAnswer, MaintenanceOp, MaintenanceQuery};
use torchfs_protocol::meta::moves::StripeFate;
use torchfs_protocol::meta::{ContentChange, FeatureAnswer, FeatureQuery, NodeState};
use torchfs_protocol::{NodeId, ShardId, StripeId};

impl Machine {
    pub(super) fn stored(&mut self, parent: InodeId, text: &str, content: ContentChange) -> Attr {
        let Ok(OpReply::Named { attr, .. }) = self.run(create(parent, text, Some(content))) else { panic!("{text}") };
        attr
    }

    pub(super) fn move_to(&mut self, file: &Attr, change: ContentChange) -> Result<(), ErrorKind> {
        self.run(MetaOp::MoveExtents { ino: file.ino, version: file.version, change }).map(drop).map_err(|it| it.kind())
    }

    pub(super) fn maintain(&mut self, op: MaintenanceOp) {
        self.run(FeatureOp::Maintenance(op).into()).expect("applies");
    }

    pub(super) fn fate(&self, token: Option<TokenId>, id: u64, hash: Option<ShardHash>) -> StripeFate {
        let query = FeatureQuery::Maintenance(MaintenanceQuery::StripeFates(vec![(StripeId(id), hash)]));
        match query_feature(&self.kv, token, &query) {
            Ok(FeatureAnswer::Maintenance(MaintenanceAnswer::StripeFates(mut fates))) => fates.remove(0),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn no_file_moves_onto_a_stripe_with_fewer_good_shards() {
    const BYTES: u32 = 1 << 20;
    for (old_bad, new_bad, is_down) in (0..32).map(|case| (case % 4, case / 4 % 4, case >= 16)) {
        let mut machine = Machine::founded();
        let file = machine.stored(InodeId::ROOT, "moved", one_stripe(1, 0, BYTES));
        machine.stored(InodeId::ROOT, "other", one_stripe(2, 0, BYTES));
        for (id, bad) in [(1, old_bad), (2, new_bad)] {
            let shards = (0..bad).map(|index| ShardId { stripe: StripeId(id), index }).collect();
            machine.run(MetaOp::ReportShards(shards)).expect("reports");
        }
        // The source does not become as bad as the target because a node of it is down for a while.
        let state = if is_down { NodeState::Down } else { NodeState::Up };
        machine.run(MetaOp::Internal(InternalOp::SetNodeState { node: NodeId(1), state })).expect("sets");

        let expected = if new_bad <= old_bad.min(2) { Ok(()) } else { Err(ErrorKind::Conflict) };
        assert_eq!(machine.move_to(&file, one_stripe(2, 0, BYTES)), expected, "{old_bad} {new_bad} {is_down}");

        let file = machine.stored(InodeId::ROOT, "separated", one_stripe(3, 0, BYTES));
        let change = one_stripe(2, 0, BYTES);
        let separated = machine.run(FeatureOp::SeparateExtents { ino: file.ino, version: file.version, change }.into());
        // The node that is down has the first shard.
        let missing = new_bad.max(is_down.into());
        assert_eq!(separated.is_ok(), missing <= 1, "{new_bad} {is_down}");
        machine.sound();
    }
}

#[test]
fn forwards_lead_to_the_same_bytes_after_random_moves_and_expire() {
    const BYTES: u32 = 60;
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut machine = Machine::founded();
        let file = machine.stored(InodeId::ROOT, "file", one_stripe(1, 0, BYTES));
        // The bytes of the file are their offsets.
        let mut stripes = BTreeMap::from([(1, Vec::from_iter(0..BYTES))]);
        for id in (2..12).step_by(2) {
            let cut = random.random_range(1..BYTES);
            for (id, range) in [(id, 0..cut), (id + 1, cut..BYTES)] {
                let padding = random.random_range(0..9);
                let mut change = one_stripe(id, range.start.into(), padding + range.len() as u32);
                change.extents[0].stripe_offset = padding;
                change.extents[0].len -= padding;
                change.size_min = 0;
                machine.move_to(&file, change).expect("moves");
                stripes.insert(id, (0..padding).map(|_| u32::MAX).chain(range).collect());
            }
        }
        for (id, bytes) in stripes.range(..10) {
            let mut found = vec![u32::MAX; bytes.len()];
            for forward in machine.fate(None, *id, None).forwards {
                assert!(forward.target.0 >= 10);
                for (old, new) in forward.range.clone().zip(forward.target_range()) {
                    found[old as usize] = stripes[&forward.target.0][new as usize];
                }
            }
            assert_eq!(found, *bytes, "seed {seed}, stripe {id}");
        }
        for (days, is_gone) in [(29, false), (2, true)] {
            machine.now += days * 24 * 3600;
            machine.maintain(MaintenanceOp::ExpireForwards);
            assert_eq!(machine.fate(None, 1, None).forwards.is_empty(), is_gone);
            machine.sound();
        }
    }
}

#[test]
fn a_stripe_is_pinned_for_its_moved_files_until_a_later_backup_is_confirmed() {
    let mut machine = Machine::founded();
    let is_pinned = |machine: &Machine| does_backup_need(&machine.kv, NodeId(1), time(machine.now), |_| false);
    let begin_backup = |machine: &mut Machine| {
        machine.now += 1;
        machine.maintain(MaintenanceOp::Backup(BackupStep::Begin));
        machine.maintain(MaintenanceOp::Backup(BackupStep::Seal));
        MaintenanceOp::Backup(BackupStep::Confirm(time(machine.now), time(machine.now)))
    };
    let delete = |machine: &mut Machine, text, file: &Attr| {
        machine.run(MetaOp::Unlink { parent: InodeId::ROOT, name: name(text) }).expect("removes");
        machine.run(MetaOp::Internal(InternalOp::CollectInodes(vec![file.ino]))).expect("collects");
    };
    let [moved, neighbour, original] = [("moved", 1), ("neighbour", 1), ("original", 2)]
        .map(|(text, id)| machine.stored(InodeId::ROOT, text, one_stripe(id, 0, 100)));
    let first = begin_backup(&mut machine);
    machine.maintain(first.clone());

    let copy = machine.stored(InodeId::ROOT, "copy", one_stripe(2, 0, 100));
    machine.move_to(&copy, one_stripe(3, 0, 100)).expect("moves");
    delete(&mut machine, "original", &original);
    assert_eq!(is_pinned(&machine), Ok(false), "the backup lacks the copy");

    machine.move_to(&moved, one_stripe(4, 0, 100)).expect("moves");
    delete(&mut machine, "neighbour", &neighbour);
    let second = begin_backup(&mut machine);
    machine.maintain(first);
    assert_eq!(is_pinned(&machine), Ok(true), "a confirmation counts only for its own backup");
    machine.maintain(second);
    assert_eq!(is_pinned(&machine), Ok(false));
    machine.sound();
}
