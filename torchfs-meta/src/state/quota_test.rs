//! Limits of quotas, and totals in cases that random runs do not reach.

use super::state_test::{Machine, create, file, name, one_stripe};
use super::*;
use torchfs_protocol::meta::{
    ContentChange, FeatureAnswer, FeatureQuery, IfExists, NewInode, NewKind, Quota, RenameMode, TreeTotals,
};
use torchfs_protocol::settings::BATCH_OPS_MAX;
use torchfs_protocol::settings::DIRECTORY_DEPTH_MAX;

const ROOT: InodeId = InodeId::ROOT;

impl Machine {
    pub(super) fn made(&mut self, op: MetaOp) -> InodeId {
        self.run(op).expect("succeeds").attr().expect("an inode").ino
    }

    pub(super) fn directory(&mut self, parent: InodeId, text: &str) -> InodeId {
        let inode = NewInode { kind: NewKind::Directory, ..file() };
        self.made(MetaOp::Create { parent, name: name(text), inode, if_exists: IfExists::Fail, content: None })
    }

    pub(super) fn limit(&mut self, ino: InodeId, bytes: Option<u64>, files: Option<u64>) -> Result<OpReply> {
        self.run(FeatureOp::SetQuota { ino, quota: Quota::new(bytes, files), path: "/team".to_owned() }.into())
    }

    pub(super) fn below(&self, directory: InodeId) -> Option<TreeTotals> {
        let answer = query_feature(&self.kv, None, &FeatureQuery::TreeTotals(vec![directory])).expect("answers");
        let FeatureAnswer::TreeTotals(totals) = answer else { panic!("{answer:?}") };
        totals[0]
    }
}

pub(super) fn rename(from: (InodeId, &str), to: (InodeId, &str)) -> MetaOp {
    let mode = RenameMode::Replace;
    MetaOp::Rename { parent: from.0, name: name(from.1), new_parent: to.0, new_name: name(to.1), mode }
}

#[test]
fn a_batch_fills_a_quota_exactly_and_a_repeat_gets_the_same_refusal() {
    let mut machine = Machine::founded();
    let team = machine.directory(ROOT, "team");
    let below = machine.directory(team, "below");
    machine.limit(team, Some(250), None).expect("sets");
    let sizes = [100, 100, 51, 50, 1];
    let ops = (1..).zip(sizes).map(|(id, size)| create(below, &id.to_string(), Some(one_stripe(id, 0, size))));
    let refused = machine.batch(ops.collect()).into_iter().map(|reply| reply.is_err_and(|error| error.is_over_quota()));
    assert_eq!(refused.collect::<Vec<_>>(), [false, false, true, false, true]);

    let command = machine.command(create(below, "more", Some(one_stripe(9, 0, 1))));
    for _ in 0..2 {
        let error = machine.send(&command).expect_err("is full");
        assert_eq!(error.to_string(), "quota exceeded: /team may have 250 bytes, and would have 251");
        assert!(error.is_over_quota());
    }
    machine.sound();
}

#[test]
fn above_a_limit_everything_works_that_adds_nothing() {
    let mut machine = Machine::founded();
    let team = machine.directory(ROOT, "team");
    let below = machine.directory(team, "below");
    let ino = machine.made(create(team, "a", Some(one_stripe(1, 0, 1000))));
    machine.limit(team, Some(10), Some(1)).expect("sets");
    assert!(machine.run(create(team, "b", None)).expect_err("is full").is_over_quota());
    let sparse = ContentChange { size_min: 1 << 40, ..ContentChange::nothing() };
    for op in [
        MetaOp::Commit { ino, change: one_stripe(2, 0, 500) },
        MetaOp::Commit { ino, change: sparse },
        rename((team, "a"), (below, "b")),
        MetaOp::Link { ino, parent: team, name: name("c") },
        MetaOp::Unlink { parent: team, name: name("c") },
        rename((team, "below"), (ROOT, "below")),
    ] {
        machine.run(op).expect("adds nothing");
        machine.sound();
    }
    assert_eq!(machine.below(team), Some(TreeTotals::default()));
}

#[test]
fn a_refused_move_of_a_tree_leaves_later_operations_of_its_batch_right() {
    let mut machine = Machine::founded();
    let (team, tree) = (machine.directory(ROOT, "team"), machine.directory(ROOT, "tree"));
    machine.limit(team, None, Some(2)).expect("sets");
    let (moved, unlink) =
        (rename((ROOT, "tree"), (team, "tree")), |text| MetaOp::Unlink { parent: tree, name: name(text) });
    let ops =
        [create(tree, "a", None), create(tree, "b", None), moved.clone(), unlink("a"), moved, create(tree, "c", None)];
    let accepted: Vec<bool> = machine.batch(ops.to_vec()).iter().map(Result::is_ok).collect();
    assert_eq!(accepted, [true, true, false, true, true, false]);
    machine.sound();
}

#[test]
fn a_removal_passes_although_it_moves_a_charge_above_a_limit() {
    let mut machine = Machine::founded();
    let team = machine.directory(ROOT, "team");
    machine.limit(team, Some(10), None).expect("sets");
    let ino = machine.made(create(ROOT, "a", Some(one_stripe(1, 0, 1000))));
    machine.run(MetaOp::Link { ino, parent: team, name: name("a") }).expect("is charged to the root");
    assert_eq!(machine.below(team), None);
    machine.run(MetaOp::Unlink { parent: ROOT, name: name("a") }).expect("removes");
    assert_eq!(machine.below(team).map(|totals| totals.allocated), Some(1000));
    machine.sound();
}

#[test]
fn limits_wait_for_the_count_after_an_upgrade() {
    let mut machine = Machine::at_level(8);
    let team = machine.directory(ROOT, "team");
    machine.made(create(team, "a", Some(one_stripe(1, 0, 1000))));
    machine.run(MetaOp::Internal(InternalOp::SetFormatLevel { level: 9, release: String::new() })).expect("upgrades");
    machine.run(FeatureOp::CountEntries(1).into()).expect("counts");
    assert_eq!(machine.limit(team, Some(1), None).expect_err("is counting").kind(), ErrorKind::Conflict);
    assert_eq!(machine.below(team), None);
    machine.run(FeatureOp::CountEntries(10).into()).expect("counts");
    assert_eq!(machine.below(team).map(|totals| totals.allocated), Some(1000));
    machine.limit(team, Some(1), None).expect("sets");
    machine.sound();
}

#[test]
fn a_full_batch_fits_at_the_greatest_depth() {
    let mut machine = Machine::founded();
    // The tree grows at its top, where a new directory changes few totals.
    let deepest = machine.directory(ROOT, "0");
    for level in 1..DIRECTORY_DEPTH_MAX {
        let above = machine.directory(ROOT, &level.to_string());
        machine.run(rename((ROOT, &(level - 1).to_string()), (above, "d"))).expect("moves");
    }
    machine.directory(ROOT, "deeper");
    let refused = machine.run(rename((ROOT, "deeper"), (deepest, "d"))).expect_err("is too deep");
    assert_eq!(refused.kind(), ErrorKind::NameTooLong);
    let ops = (0..BATCH_OPS_MAX).map(|number| create(deepest, &number.to_string(), None)).collect();
    assert!(machine.batch(ops).iter().all(Result::is_ok));
    assert_eq!(machine.below(ROOT).map(|totals| totals.files), Some(BATCH_OPS_MAX as i128));
}

#[test]
fn fsck_finds_a_wrong_total() {
    use crate::kv::{Durability, Kv};
    let mut machine = Machine::founded();
    machine.made(create(ROOT, "a", None));
    let changes = vec![(keys::tree_totals(ROOT).to_vec(), None)];
    machine.kv.write(WriteBatch { changes }, Durability::Process).expect("writes");
    assert_eq!(fsck(&machine.kv).expect("reads"), ["directory 1 has no totals"]);
}
