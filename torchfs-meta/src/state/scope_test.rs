//! Scopes in cases that need control over collection. `tests/tests/cluster/scopes/` has the table of all requests.

use super::state_test::{Machine, create, file, name, one_stripe, time};
use super::*;
use crate::kv::{Durability, Kv};
use std::time::Duration;
use torchfs_protocol::StripeId;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::maintenance::MaintenanceOp;
use torchfs_protocol::meta::{ContentChange, FeatureAnswer, FeatureQuery, IfExists, MetaQuery, NewInode, NewKind};
use torchfs_protocol::security::{ClientAccess, NewToken, ScopeDirectory, TokenDescription, TokenGrant};

/// A cluster with `/team`, `/secret`, and a token that may write the former.
struct Team {
    machine: Machine,
    token: TokenId,
    team: InodeId,
    secret: InodeId,
}

impl Team {
    fn new() -> Self {
        let mut machine = Machine::founded();
        machine.run(FeatureOp::CountEntries(1).into()).expect("counts");
        let [team, secret] = ["team", "secret"].map(|text| machine.directory(InodeId::ROOT, text));
        let (new, _) = NewToken::generate(TokenGrant::Client(ClientAccess::ReadWrite), Duration::ZERO);
        let (token, scope) = (new.id, vec![ScopeDirectory::writable(team, "/team".to_owned())]);
        machine.run(FeatureOp::CreateToken(new, TokenDescription::new(None, scope)).into()).expect("creates");
        Team { machine, token, team, secret }
    }

    fn batch(&mut self, ops: Vec<MetaOp>) -> Vec<Result<(), ErrorKind>> {
        let command = Command { op: MetaRequest::Batch(ops), ..self.machine.command(MetaOp::ReportShards(Vec::new())) };
        let (batch, answer) =
            apply_from(&self.machine.kv, time(100).into(), (Some(self.token), None), &command).expect("is sound");
        self.machine.kv.write(batch, Durability::Process).expect("writes");
        answer.expect("a batch").outcomes().map(|outcome| outcome.map(drop).map_err(Error::kind)).collect()
    }
}

#[test]
fn a_batch_shows_the_hashes_of_a_stripe_once_even_if_that_operation_fails() {
    let mut team = Team::new();
    team.machine.made(create(team.team, "taken", None));
    let (mut hashed, bare) = (one_stripe(1, 0, 100), one_stripe(1, 0, 100));
    for index in hashed.stripes[0].shape.stored_shards().collect::<Vec<_>>() {
        hashed.stripes[0].set_hash(index, ShardHash::of(b"shard"));
    }
    let ops = vec![create(team.team, "taken", Some(hashed)), create(team.team, "a", Some(bare.clone()))];
    assert_eq!(team.batch(ops), [Err(ErrorKind::Exists), Ok(())]);
    assert_eq!(team.batch(vec![create(team.team, "b", Some(bare))]), [Err(ErrorKind::PermissionDenied)]);
}

#[test]
fn a_file_without_a_name_grows_only_as_far_as_it_would_fit_with_one() {
    const MIB: u32 = 1 << 20;
    let mut team = Team::new();
    team.machine.limit(team.team, Some((3 * MIB).into()), None).expect("sets");
    let temporary = team.machine.directory(team.team, "tmp");
    let ino = team.machine.made(create(temporary, "f", None));
    team.machine.made(MetaOp::Unlink { parent: temporary, name: name("f") });
    team.machine.run(MetaOp::Rmdir { parent: team.team, name: name("tmp") }).expect("removes");
    let append = |number: u32| {
        let mut change = one_stripe(number.into(), (number * MIB).into(), MIB);
        for index in change.stripes[0].shape.stored_shards().collect::<Vec<_>>() {
            change.stripes[0].set_hash(index, ShardHash::of(b"shard"));
        }
        MetaOp::Commit { ino, change }
    };
    assert_eq!(team.batch((1..=2).map(append).collect()), [Ok(()), Ok(())]);
    let query = FeatureQuery::WriteRoom { ino, profile: Profile::DEFAULT, bytes: 1 };
    let answer = query_feature(&team.machine.kv, Some(team.token), &query).expect("answers");
    assert!(matches!(answer, FeatureAnswer::WriteRoom(room) if room.quota.is_some_and(|it| it.free == MIB.into())));
    assert_eq!(team.batch((3..=4).map(append).collect()), [Ok(()), Err(ErrorKind::NoSpace)]);
    team.machine.run(append(5)).expect("a client without a scope has no such limit");
}

#[test]
fn replaced_content_of_a_file_that_was_linked_into_the_scope_stays_outside() {
    let mut team = Team::new();
    team.machine.keep_versions(1000);
    let ino = team.machine.made(create(team.secret, "f", Some(one_stripe(1, 0, 100))));
    team.machine.made(MetaOp::Link { ino, parent: team.team, name: name("f") });
    team.machine.made(MetaOp::Unlink { parent: team.team, name: name("f") });
    team.machine
        .made(MetaOp::Commit { ino, change: ContentChange { keep_bytes: Some(0), ..ContentChange::nothing() } });
    let version = InodeId(ino.0 + 1);
    team.machine.run(MetaOp::DropVersions(vec![version])).expect("drops");
    let opened = query_in_scope(&team.machine.kv, Some(team.token), &MetaQuery::Open(version));
    assert_eq!(opened.expect_err("is foreign").kind(), ErrorKind::PermissionDenied);
}

#[test]
fn a_hidden_name_in_an_ancestor_directory_gets_the_answers_of_a_missing_one() {
    let Team { mut machine, token, .. } = Team::new();
    let answers = |machine: &Machine| {
        let resolve = |path: &str| MetaQuery::Resolve { from: InodeId::ROOT, path: path.into(), follow: true };
        let mut queries = ["secret", "secret/", "secret/file", "secret/../team"].map(resolve).to_vec();
        queries.push(MetaQuery::Versions { ino: InodeId::ROOT, name: Some(name("secret")), after: None });
        queries.push(MetaQuery::Lookup { parent: InodeId::ROOT, name: name("secret") });
        let answer = |query| query_in_scope(&machine.kv, Some(token), &query).map_err(|it| (it.kind(), it.to_string()));
        queries.into_iter().map(answer).collect::<Vec<_>>()
    };
    let hidden = answers(&machine);
    assert!(matches!(hidden.last(), Some(Err((ErrorKind::NotFound, _)))), "{hidden:?}");
    machine.run(MetaOp::Rmdir { parent: InodeId::ROOT, name: name("secret") }).expect("removes");
    assert_eq!(answers(&machine), hidden);
}

#[test]
fn a_drop_passes_over_links_and_files_that_have_a_name_outside() {
    let mut team = Team::new();
    let inode = NewInode { kind: NewKind::Symlink(b"x".to_vec()), ..file() };
    let create_link =
        MetaOp::Create { parent: team.team, name: name("l"), inode, if_exists: IfExists::Fail, content: None };
    let (link, ino) = (team.machine.made(create_link), team.machine.made(create(team.secret, "f", None)));
    team.machine.made(MetaOp::Link { ino, parent: team.team, name: name("f") });
    let unlinks = ["l", "f"].map(|text| MetaOp::Unlink { parent: team.team, name: name(text) });
    assert_eq!(team.batch([&unlinks[..], &[MetaOp::DropVersions(vec![link, ino])]].concat()), [Ok(()); 3]);
    team.machine.made(MetaOp::Unlink { parent: team.secret, name: name("f") });
    assert_eq!(team.batch(vec![MetaOp::DropVersions(vec![ino])]), [Err(ErrorKind::PermissionDenied)]);
}

#[test]
fn a_token_follows_only_copies_of_stripes_that_it_could_read_and_redirects_nobody() {
    let mut team = Team::new();
    let hash = ShardHash::of(b"shard");
    let hashed = |id| {
        let mut change = one_stripe(id, 0, 100);
        let shape = change.stripes[0].shape;
        shape.stored_shards().for_each(|index| change.stripes[0].set_hash(index, hash));
        change
    };
    let [recoded, compacted, own] = [1, 2, 3].map(|id| team.machine.stored(team.team, &id.to_string(), hashed(id)));
    team.machine.maintain(MaintenanceOp::NoteCopy {
        of: StripeId(1),
        offset: 0,
        profile: Profile::DEFAULT,
        copy: StripeId(11),
    });
    team.machine.move_to(&recoded, hashed(11)).expect("moves");
    team.machine.move_to(&compacted, hashed(12)).expect("moves");
    assert_eq!(
        team.batch(vec![MetaOp::MoveExtents { ino: own.ino, version: own.version, change: hashed(13) }]),
        [Ok(())]
    );

    let followed = |token, hash| [1, 2, 3].map(|id| team.machine.fate(token, id, hash).targets.len());
    assert_eq!(followed(None, None), [1, 1, 0]);
    assert_eq!(followed(Some(team.token), Some(hash)), [1, 0, 0]);
    for wrong in [None, Some(ShardHash::of(b"other"))] {
        assert_eq!(followed(Some(team.token), wrong), [0, 0, 0]);
    }
}
