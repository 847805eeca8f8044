//! No token uses up a table of the state, and a token that is alone has the whole limit.

use super::levels::FORMAT_LEVEL_0_4;
use super::state_test::{Machine, create, time};
use super::*;
use crate::kv::{Durability, Kv};
use std::time::Duration;
use torchfs_protocol::meta::{DelegationId, FileLock, LockAction, LockMode, LockOwner};
use torchfs_protocol::security::{
    ClientAccess, NewToken, ScopeDirectory, SecurityOp, TokenDescription, TokenGrant, TokenRecord,
};
use torchfs_protocol::{ClientId, RequestId};

const DAY: i64 = 24 * 3600;
const CLIENT: TokenGrant = TokenGrant::Client(ClientAccess::ReadWrite);

/// A token that may write one directory.
#[derive(Clone, Copy)]
struct Team {
    token: TokenId,
    directory: InodeId,
}

fn two_teams(level: u32) -> (Machine, [Team; 2]) {
    let mut machine = Machine::at_level(level);
    let teams = ["a", "b"].map(|text| {
        let (directory, (new, _)) =
            (machine.directory(InodeId::ROOT, text), NewToken::generate(CLIENT, Duration::ZERO));
        let (token, scope) = (new.id, vec![ScopeDirectory::writable(directory, format!("/{text}"))]);
        machine.run(FeatureOp::CreateToken(new, TokenDescription::new(None, scope)).into()).expect("creates");
        Team { token, directory }
    });
    (machine, teams)
}

impl Team {
    fn run(self, machine: &mut Machine, client: u64, op: impl Into<MetaOp>) -> Result<()> {
        let command = machine.command(op.into());
        let command = Command { request: RequestId { client: ClientId(client), ..command.request }, ..command };
        let (batch, answer) =
            apply_from(&machine.kv, time(100).into(), (Some(self.token), None), &command).expect("is sound");
        machine.kv.write(batch, Durability::Process).expect("writes");
        answer.map(drop)
    }

    /// Sets the retention of new directories until that is refused. Returns those that have one, and the error.
    fn fill_retentions(self, machine: &mut Machine) -> (Vec<InodeId>, String) {
        let mut set = Vec::new();
        loop {
            let ino = machine.directory(self.directory, &set.len().to_string());
            match self.run(machine, 1, MetaOp::SetRetention { ino, retention: Some(Duration::ZERO) }) {
                Ok(()) => set.push(ino),
                Err(error) => return (set, error.to_string()),
            }
        }
    }

    fn delegate(self, machine: &mut Machine, client: u64) -> Result<()> {
        let directory = machine.directory(self.directory, &client.to_string());
        self.run(
            machine,
            client,
            DeferredOp::Delegate { delegation: id(client), is_new: true, directory, time: time(100) },
        )
    }

    fn hold_appends(self, machine: &mut Machine, client: u64) -> Result<()> {
        self.run(machine, client, FeatureOp::HoldAppends { delegation: id(client), directory: self.directory })
    }
}

fn id(client: u64) -> DelegationId {
    DelegationId { notice: InodeId(u64::MAX - 10_000 + client), number: 1 }
}

#[test]
fn each_token_has_a_share_of_the_directories_with_a_setting() {
    let (mut machine, [a, b]) = two_teams(FORMAT_LEVEL_0_4);
    let (of_a, error) = a.fill_retentions(&mut machine);
    assert_eq!((of_a.len(), error.as_str()), (1024, "1024 directories have a retention of their own already"));
    let (of_b, error) = b.fill_retentions(&mut machine);
    assert!(of_b.len() == 512 && error.contains("the share of this token is 512"), "{error}");
    machine.keep_versions(5);
    let set = |ino, seconds: Option<u64>| MetaOp::SetRetention { ino, retention: seconds.map(Duration::from_secs) };
    a.run(&mut machine, 1, set(of_a[0], Some(9))).expect("a change takes no place");
    of_b[..2].iter().for_each(|ino| b.run(&mut machine, 1, set(*ino, None)).expect("inherits"));
    b.run(&mut machine, 1, set(b.directory, Some(9))).expect("has room again");
    machine.sound();
}

#[test]
fn each_token_has_a_share_of_the_delegations_from_level_10_on() {
    for (level, share) in [(FORMAT_LEVEL_0_4 - 1, 0), (FORMAT_LEVEL_0_4, 64)] {
        let (mut machine, [a, b]) = two_teams(level);
        machine.run(DeferredOp::SetWriteBack { ino: InodeId::ROOT, write_back: Some(true) }.into()).expect("sets");
        assert_eq!((1000..).take_while(|client| a.delegate(&mut machine, *client).is_ok()).count(), 128);
        assert_eq!((2000..).take_while(|client| b.delegate(&mut machine, *client).is_ok()).count(), share);
        a.run(&mut machine, 1000, DeferredOp::ReserveInodes(id(1000))).expect("a holder goes on");
        machine.sound();
    }
}

#[test]
fn a_token_takes_neither_the_places_for_appends_nor_the_record_of_a_loss_from_another() {
    let (mut machine, [a, b]) = two_teams(FORMAT_LEVEL_0_4);
    assert_eq!((1000..).take_while(|client| a.hold_appends(&mut machine, *client).is_ok()).count(), 64);
    b.hold_appends(&mut machine, 2000).expect("has a share");
    b.run(&mut machine, 2000, FeatureOp::AbandonDelegation(id(2000))).expect("abandons");
    for client in 1000..1300 {
        a.hold_appends(&mut machine, client).expect("holds");
        a.run(&mut machine, client, FeatureOp::AbandonDelegation(id(client))).expect("abandons");
    }
    assert_eq!(
        delegation::lost_since(&Tx::new(&machine.kv), b.directory, time(100)).expect("reads"),
        Some(b.directory)
    );
}

#[test]
fn the_holders_of_locks_can_be_read_in_pages() {
    let mut machine = Machine::founded();
    let ino = machine.made(create(InodeId::ROOT, "f", None));
    let clients = [1, 2, 3].map(ClientId);
    for client in clients {
        let lock =
            FileLock { owner: LockOwner { client, number: 1 }, pid: 1, mode: LockMode::Shared, start: 0, end: 0 };
        machine.run(MetaOp::SetLock { ino, action: LockAction::Try, lock }).expect("locks");
    }
    let page = |after| lock_holders_after(&machine.kv, after, 2).expect("reads");
    assert_eq!([page(None), page(Some(clients[1]))], [&clients[..2], &clients[2..]]);
}

fn new_token(id: u32, grant: TokenGrant) -> MetaOp {
    MetaOp::Security(SecurityOp::CreateToken(token(id, grant)))
}

fn token(id: u32, grant: TokenGrant) -> NewToken {
    NewToken { id: TokenId(id), ..NewToken::generate(grant, Duration::from_secs(3650 * DAY as u64)).0 }
}

/// A cluster with 4,096 used tokens of clients. The first one is revoked.
fn with_all_tokens(level: u32) -> Machine {
    let (mut machine, mut batch) = (Machine::at_level(level), WriteBatch::default());
    for token in (1..=4096).map(|id| token(id, CLIENT)) {
        let mut record = TokenRecord::new(&token, time(100));
        record.note_renewal(token.id, time(100)).expect("is valid");
        batch.changes.push((keys::token(token.id).to_vec(), Some(tx::encode(&record).expect("encodes"))));
    }
    machine.kv.write(batch, Durability::Process).expect("writes");
    machine.run(MetaOp::Security(SecurityOp::RevokeToken(TokenId(1)))).expect("revokes");
    machine
}

fn create_on(machine: &mut Machine, day: i64, op: MetaOp) -> Result<(), ErrorKind> {
    machine.now = day * DAY;
    machine.run(op).map(drop).map_err(|error| error.kind())
}

#[test]
fn below_level_10_a_revoked_token_gives_way_once_its_certificates_have_expired() {
    let machine = &mut with_all_tokens(FORMAT_LEVEL_0_4 - 1);
    assert_eq!(create_on(machine, 366, new_token(5000, CLIENT)), Err(ErrorKind::TooLarge));
    assert_eq!(create_on(machine, 368, new_token(5000, CLIENT)), Ok(()));
    assert_eq!(create_on(machine, 368, new_token(5001, CLIENT)), Err(ErrorKind::TooLarge));
}

#[test]
fn a_revoked_token_makes_room_and_stays_refused_and_nodes_find_room_anyway() {
    let machine = &mut with_all_tokens(FORMAT_LEVEL_0_4);
    let is_refused = |machine: &Machine| {
        let revoked = access_rules(&machine.kv).expect("reads").revoked;
        assert_eq!(revoked, security_state(&machine.kv).expect("reads").revoked);
        revoked.contains(&TokenId(1))
    };
    assert_eq!(create_on(machine, 1, new_token(5000, CLIENT)), Ok(()));
    assert_eq!(create_on(machine, 1, new_token(5001, CLIENT)), Err(ErrorKind::TooLarge));
    assert_eq!(create_on(machine, 1, new_token(5002, TokenGrant::Store)), Ok(()));
    assert_eq!(create_on(machine, 1, MetaOp::Security(SecurityOp::RevokeToken(TokenId(1)))), Ok(()));
    assert_eq!(create_on(machine, 366, new_token(1, TokenGrant::Store)), Err(ErrorKind::Exists));
    assert_eq!(create_on(machine, 366, new_token(5003, TokenGrant::Meta)), Ok(()));
    assert!(is_refused(machine));
    assert_eq!(create_on(machine, 368, new_token(5004, TokenGrant::Admin)), Ok(()));
    assert!(!is_refused(machine), "its certificates have expired");
}
