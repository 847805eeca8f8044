//! The table of uncommitted stripes: who can give up what, and how much a token may hold.

use super::state_test::{Machine, create, one_stripe, time};
use super::*;
use crate::kv::{Durability, Kv};
use std::collections::BTreeMap;
use std::time::Duration;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{Allocation, AllocationOp, NodeState, Quota, ReleaseCause};
use torchfs_protocol::security::{ClientAccess, NewToken, ScopeDirectory, TokenDescription, TokenGrant};
use torchfs_protocol::{NodeId, StripeId};

/// A stripe with such shards has 16 MiB.
const SHARD_BYTES: u32 = 4 << 20;
const MIB: u64 = 1 << 20;

fn machine() -> Machine {
    let mut machine = Machine::founded();
    machine.run(FeatureOp::CountEntries(1).into()).expect("counts");
    (1..=6).for_each(|node| machine.set_node(node, NodeState::Up));
    machine
}

impl Machine {
    fn set_node(&mut self, node: u32, state: NodeState) {
        self.run(MetaOp::Internal(InternalOp::SetNodeState { node: NodeId(node), state })).expect("sets");
    }

    fn limited_directory(&mut self, parent: InodeId, name: &str, bytes: Option<u64>) -> InodeId {
        let ino = self.directory(parent, name);
        self.run(FeatureOp::SetQuota { ino, quota: Quota::new(bytes, None), path: name.into() }.into()).expect("sets");
        ino
    }

    fn writer_of(&mut self, directories: &[InodeId]) -> TokenId {
        let (new, _) = NewToken::generate(TokenGrant::Client(ClientAccess::ReadWrite), Duration::from_secs(3600));
        let (token, scope) = (new.id, directories.iter().map(|&ino| ScopeDirectory::writable(ino, "/d".into())));
        self.run(FeatureOp::CreateToken(new, TokenDescription::new(None, scope.collect())).into()).expect("creates");
        token
    }

    fn allocate(&mut self, token: TokenId, stripe: u64) -> Result<()> {
        let stripes = vec![Allocation { stripe: StripeId(stripe), nodes: (1..=6).map(NodeId).collect() }];
        let op = AllocationOp::Record { token, profile: Profile::DEFAULT, shard_bytes: SHARD_BYTES, stripes };
        self.run(FeatureOp::Allocation(op).into()).map(drop)
    }

    fn run_with_token(&mut self, token: Option<TokenId>, op: MetaOp) -> Result<()> {
        let command = self.command(op);
        let (batch, answer) = apply_from(&self.kv, time(self.now).into(), (token, None), &command).expect("is sound");
        self.kv.write(batch, Durability::Process).expect("writes");
        self.sound();
        answer.map(drop)
    }

    fn release(&mut self, token: Option<TokenId>, stripe: u64, cause: ReleaseCause) {
        let op = FeatureOp::Allocation(AllocationOp::Release(vec![(StripeId(stripe), cause)]));
        self.run_with_token(token, op.into()).expect("releases");
    }

    fn commit_stripe(&mut self, token: TokenId, directory: InodeId, stripe: u64) -> Result<(), ErrorKind> {
        let mut change = one_stripe(stripe, 0, 100);
        for index in change.stripes[0].shape.stored_shards().collect::<Vec<_>>() {
            change.stripes[0].set_hash(index, ShardHash::of(b"shard"));
        }
        self.run_with_token(Some(token), create(directory, &stripe.to_string(), Some(change))).map_err(|it| it.kind())
    }

    fn given_up(&self) -> Vec<u64> {
        let shards = given_up_shards(&self.kv, NodeId(1), 512).expect("reads");
        shards.iter().filter(|shard| shard.index == 0).map(|shard| shard.stripe.0).collect()
    }

    fn confirm_deletions(&mut self, node: u32) {
        let (node, shards) = (NodeId(node), given_up_shards(&self.kv, NodeId(node), 512).expect("reads"));
        assert_eq!(finished_deletions(&self.kv, node, &shards[..5]).expect("reads"), [], "one shard is left");
        let stripes = finished_deletions(&self.kv, node, &shards).expect("reads");
        self.run_with_token(None, FeatureOp::Allocation(AllocationOp::Deleted { node, stripes }).into())
            .expect("notes");
    }
}

#[test]
fn a_client_gives_up_only_uncommitted_stripes_of_its_own_token() {
    let mut machine = machine();
    let directory = machine.limited_directory(InodeId::ROOT, "shared", None);
    let (own, other) = (machine.writer_of(&[directory]), machine.writer_of(&[directory]));
    (1..=3).for_each(|stripe| machine.allocate(own, stripe).expect("allocates"));
    machine.commit_stripe(own, directory, 1).expect("commits");
    for (token, stripe) in [(Some(own), 1), (Some(other), 2), (None, 2), (Some(own), 3), (Some(own), 4)] {
        machine.release(token, stripe, ReleaseCause::GivenUp);
    }
    assert_eq!(machine.given_up(), [3]);
    assert_eq!(machine.commit_stripe(own, directory, 3), Err(ErrorKind::Stale));
    assert_eq!(machine.commit_stripe(other, directory, 2), Err(ErrorKind::Stale));
    assert_eq!(machine.commit_stripe(own, directory, 2), Ok(()));
    let expire = FeatureOp::Allocation(AllocationOp::Expire(vec![StripeId(1), StripeId(2)]));
    machine.run_with_token(None, expire.into()).expect("passes over them");
    assert_eq!(machine.given_up(), [3]);
}

#[test]
fn the_limit_follows_from_the_quotas_of_the_writable_directories() {
    let mut machine = machine();
    let teams = machine.limited_directory(InodeId::ROOT, "teams", Some(40 * MIB));
    let [small, one, two] = [("small", Some(8 * MIB)), ("one", None), ("two", Some(1 << 40))]
        .map(|(name, bytes)| machine.limited_directory(teams, name, bytes));
    let free = machine.limited_directory(InodeId::ROOT, "free", None);
    let mut ids = 1..;
    for (scope, stripes) in [(&[small][..], 3), (&[one, two], 7), (&[small, one], 8), (&[small, free], 20)] {
        let token = machine.writer_of(scope);
        let granted = ids.by_ref().take(20).take_while(|&stripe| machine.allocate(token, stripe).is_ok()).count();
        assert_eq!(granted, stripes, "{scope:?}");
    }
    let token = machine.writer_of(&[small]);
    assert_eq!(allocatable(&machine.kv, token, Profile::DEFAULT, 256 << 10).expect("has room"), 12, "a quarter");
}

#[test]
fn a_stripe_counts_until_the_nodes_that_are_up_have_deleted_it() {
    let mut machine = machine();
    let directory = machine.limited_directory(InodeId::ROOT, "team", Some(1000));
    let token = machine.writer_of(&[directory]);
    (1..=2).for_each(|stripe| machine.allocate(token, stripe).expect("allocates"));
    assert!(machine.allocate(token, 3).expect_err("is at its limit").is_over_quota());
    machine.release(Some(token), 2, ReleaseCause::Unused);
    machine.allocate(token, 3).expect("an unused stripe needs no deletion");
    machine.release(Some(token), 3, ReleaseCause::GivenUp);
    (1..=5).for_each(|node| machine.confirm_deletions(node));
    assert!(machine.allocate(token, 4).expect_err("one node has a shard").is_busy());
    machine.set_node(6, NodeState::Down);
    machine.allocate(token, 4).expect("does not wait for the node");
    machine.confirm_deletions(6);

    machine.release(Some(token), 1, ReleaseCause::Saved);
    assert!(machine.allocate(token, 5).expect_err("a saved stripe counts").is_busy());
    assert_eq!(saved_in_the_way(&machine.kv, token, Profile::DEFAULT, SHARD_BYTES).expect("reads"), [StripeId(1)]);
}

#[test]
fn stripes_expire_by_age_unless_they_are_reported_or_saved() {
    let mut machine = machine();
    let directory = machine.limited_directory(InodeId::ROOT, "team", None);
    let token = machine.writer_of(&[directory]);
    (1..=3).for_each(|stripe| machine.allocate(token, stripe).expect("allocates"));
    machine.release(Some(token), 1, ReleaseCause::Saved);
    let expired = |reported_before: Option<i64>, saved_before, oldest: u64| {
        let oldest_reported = BTreeMap::from([(token, StripeId(oldest))]);
        let expiry = AllocationExpiry {
            reported_before: reported_before.map(time),
            oldest_reported,
            saved_before: time(saved_before),
        };
        expired_allocations(&machine.kv, &expiry).expect("reads")
    };
    let expire = |stripes: &[u64]| AllocationOp::Expire(stripes.iter().copied().map(StripeId).collect());
    assert_eq!(expired(None, 200, 9), []);
    assert_eq!(expired(Some(100), 0, 9), []);
    assert_eq!(expired(Some(200), 0, 3), [expire(&[2])]);
    assert_eq!(expired(Some(200), 200, 9), [expire(&[2, 3]), expire(&[1])]);
}

#[test]
fn hashes_of_files_come_only_from_the_writer_of_a_stripe_and_end_with_it() {
    use crate::state::{file_hashes, keys::TreeTable, tx::Tx};
    let mut machine = machine();
    let directory = machine.limited_directory(InodeId::ROOT, "shared", None);
    let (own, other) = (machine.writer_of(&[directory]), machine.writer_of(&[directory]));
    let table = |byte| torchfs_protocol::integrity::FileHashes::of(&[(0, vec![byte; 2000].into())]);
    let record = |machine: &mut Machine, token, stripe, byte| {
        let op = FeatureOp::RecordFileHashes(StripeId(stripe), table(byte));
        machine.run_with_token(token, op.into()).expect("passes over what it refuses");
    };
    let stored = |machine: &Machine| {
        let (from, to) = (TreeTable::FileHashes.start(), TreeTable::FileHashes.end());
        Tx::new(&machine.kv).scan(&from, &to, 10).map_or(0, |found| found.len())
    };
    for stripe in 1..=5 {
        machine.allocate(own, stripe).expect("allocates");
        record(&mut machine, Some(own), stripe, 1);
    }
    record(&mut machine, Some(other), 1, 2);
    let mut change = one_stripe(1, 0, 2000);
    change.stripes[0].set_hash(0, ShardHash::of(b"shard"));
    machine.run_with_token(None, create(directory, "file", Some(change))).expect("commits");
    record(&mut machine, None, 1, 3);
    let asked = [b"shard", b"guess"].map(|content| (StripeId(1), ShardHash::of(content)));
    assert_eq!(file_hashes::of_stripes(&Tx::new(&machine.kv), &asked).ok(), Some(vec![table(1), Default::default()]));

    machine.commit_stripe(own, directory, 2).expect("is too short for its table");
    machine.release(Some(own), 3, ReleaseCause::Unused);
    machine.release(Some(own), 4, ReleaseCause::GivenUp);
    assert_eq!(stored(&machine), 2);
    machine.run(MetaOp::Internal(InternalOp::AdvanceLowWatermark { stripe: StripeId(6) })).expect("advances");
    assert_eq!(stored(&machine), 1);
}
