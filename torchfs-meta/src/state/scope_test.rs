//! Scopes in cases that need control over collection. `tests/tests/cluster/scopes/` has the table of all requests.

use super::state_test::{Machine, create, file, name, one_stripe, time};
use super::*;
use crate::kv::{Durability, Kv};
use std::time::Duration;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::{ContentChange, IfExists, MetaQuery, NewInode, NewKind};
use torchfs_protocol::security::{
    ClientAccess, NewToken, ScopeDirectory, SecurityOp, TokenDescription, TokenGrant, TokenRecord,
};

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
        machine.run(ExtendedOp::CountEntries(1).into()).expect("counts");
        let [team, secret] = ["team", "secret"].map(|text| machine.directory(InodeId::ROOT, text));
        let (new, _) = NewToken::generate(TokenGrant::Client(ClientAccess::ReadWrite), Duration::ZERO);
        let (token, scope) = (new.id, vec![ScopeDirectory::writable(team, "/team".to_owned())]);
        machine.run(ExtendedOp::CreateToken(new, TokenDescription::new(None, scope)).into()).expect("creates");
        Team { machine, token, team, secret }
    }

    fn batch(&mut self, ops: Vec<MetaOp>) -> Vec<Result<(), ErrorKind>> {
        let command = Command { op: MetaRequest::Batch(ops), ..self.machine.command(MetaOp::ReportShards(Vec::new())) };
        let (batch, answer) =
            apply_extended(&self.machine.kv, time(100).into(), Some(self.token), &command).expect("is sound");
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
fn a_revoked_token_gives_way_once_its_certificates_have_expired() {
    const DAY: i64 = 24 * 3600;
    let new = |id| {
        let lifetime = Duration::from_secs(3650 * DAY as u64);
        NewToken { id: TokenId(id), ..NewToken::generate(TokenGrant::Client(ClientAccess::ReadWrite), lifetime).0 }
    };
    let (mut machine, mut batch) = (Machine::founded(), WriteBatch::default());
    for token in (1..=4096).map(new) {
        let mut record = TokenRecord::new(&token, time(100));
        record.note_renewal(token.id, time(100)).expect("is valid");
        batch.changes.push((keys::token(token.id), Some(tx::encode(&record).expect("encodes"))));
    }
    machine.kv.write(batch, Durability::Process).expect("writes");
    machine.run(MetaOp::Security(SecurityOp::RevokeToken(TokenId(1)))).expect("revokes");
    let mut create_on = |day: i64, id| {
        machine.now = day * DAY;
        machine.run(MetaOp::Security(SecurityOp::CreateToken(new(id)))).map(drop).map_err(|error| error.kind())
    };
    assert_eq!(create_on(366, 5000), Err(ErrorKind::TooLarge));
    assert_eq!(create_on(368, 5000), Ok(()));
    assert_eq!(create_on(368, 5001), Err(ErrorKind::TooLarge));
}

#[test]
fn a_missing_snapshot_of_a_scope_directory_is_not_found() {
    let Team { machine, token, .. } = Team::new();
    let lookup =
        |text| query_in_scope(&machine.kv, Some(token), &MetaQuery::Lookup { parent: InodeId::ROOT, name: name(text) });
    let kinds = ["team@v1", "secret@v1", "other"].map(|text| lookup(text).expect_err("is missing").kind());
    assert_eq!(kinds, [ErrorKind::NotFound, ErrorKind::PermissionDenied, ErrorKind::PermissionDenied]);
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
