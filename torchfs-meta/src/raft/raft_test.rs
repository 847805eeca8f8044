//! Runs openraft's test suite for storage. Further tests cover restarts, torn files, purges and snapshots on disk.

use super::*;
use crate::kv::{DamagePolicy, Durability, FjallEngine, KvEngine, StoreOptions, WriteBatch};
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::TypeConfigExt;
use openraft::{RaftLogReader, RaftSnapshotBuilder, StorageError};
use std::sync::Arc;
use tempfile::TempDir;
use torchfs_corpus::Corpus;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{
    FORMAT_LEVEL, FeatureOp, IfExists, InternalOp, MetaOp, MetaQuery, Name, NewInode, NewKind, QueryReply, XattrMode,
    XattrName,
};
use torchfs_protocol::{ClientId, ClusterId, InodeId, RequestId};

const STATE_OPTIONS: StoreOptions = StoreOptions {
    cache_bytes: 1 << 20,
    memtable_bytes: 1 << 20,
    durability: Durability::Process,
    damage: DamagePolicy::Refuse,
};
const LOG_OPTIONS: StoreOptions = StoreOptions { durability: Durability::Disk, ..STATE_OPTIONS };

struct SuiteStores;

pub(super) fn open(directory: &TempDir) -> (LogStore, StateMachine, Arc<StateStore>) {
    let open = || -> Result<_> {
        let log = FjallEngine.open(&directory.path().join("log"), &LOG_OPTIONS)?;
        let store = FjallEngine.open(&directory.path().join("state"), &STATE_OPTIONS)?;
        let state = Arc::new(StateStore::open(store.clone(), &directory.path().join("snapshots"))?);
        Ok((LogStore::open(&*log, store)?, StateMachine::new(state.clone())?, state))
    };
    open().expect("opens")
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for SuiteStores {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let directory = tempfile::tempdir().expect("directory");
        let (log, machine, _) = open(&directory);
        Ok((directory, log, machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn openrafts_storage_suite_passes() {
    Suite::test_all(SuiteStores).await.expect("the suite passes");
}

fn proposal(text: &str) -> Proposal {
    let op = MetaOp::SetXattr {
        ino: InodeId::ROOT,
        name: XattrName::new(text).expect("name"),
        value: text.as_bytes().to_vec(),
        mode: XattrMode::Either,
    };
    let request = RequestId { client: ClientId(1), sequence: text.len() as u64 };
    let command = Command { request, answered_below: 0, op: op.into() };
    Proposal::new(Timestamp { seconds: 1, nanos: 0 }, None, &command).expect("encodes")
}

fn entry(index: u64) -> LogEntry {
    let id = LogId { leader_id: openraft::impls::leader_id_adv::LeaderId { term: 1, node_id: 1 }, index };
    LogEntry { log_id: id, payload: openraft::EntryPayload::Normal(proposal(&format!("user.{index}"))) }
}

async fn append(log: &mut LogStore, indices: std::ops::Range<u64>) {
    let (sender, receiver) = TypeConfig::oneshot();
    let flushed = openraft::storage::IOFlushed::signal(sender);
    log.append(indices.map(entry), flushed).await.expect("appends");
    receiver.await.expect("answers").expect("is on disk");
}

async fn read(log: &mut LogStore) -> Vec<u64> {
    let mut reader = log.get_log_reader().await;
    let entries = reader.try_get_log_entries(..).await.expect("reads");
    entries.iter().map(openraft::entry::RaftEntry::index).collect()
}

async fn apply(machine: &mut StateMachine, indices: std::ops::Range<u64>) {
    let found = MetaOp::Internal(InternalOp::Found { cluster: ClusterId(7), profile: Profile::DEFAULT });
    let request = RequestId { client: ClientId(1), sequence: 0 };
    let command = Command { request, answered_below: 0, op: found.into() };
    let found = Proposal::new(Timestamp::default(), None, &command).expect("encodes");
    let entries = indices.map(|index| {
        let mut entry = entry(index);
        if index == 0 {
            entry.payload = openraft::EntryPayload::Normal(found.clone());
        }
        Ok((entry, None))
    });
    machine.apply(futures::stream::iter(entries)).await.expect("applies");
}

fn dump(state: &StateStore) -> Vec<crate::kv::KeyValue> {
    state.view().expect("view").scan(&[], &crate::kv::END, usize::MAX).expect("scans")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_is_the_same_after_opening_again() {
    let directory = tempfile::tempdir().expect("directory");
    {
        let (mut log, _, _) = open(&directory);
        append(&mut log, 0..50).await;
        log.truncate_after(Some(entry(39).log_id)).await.expect("truncates");
        append(&mut log, 40..45).await;
        log.purge(entry(9).log_id).await.expect("purges");
        log.barrier().wait().await.expect("is on disk");
        assert_eq!(read(&mut log).await, (10..45).collect::<Vec<_>>());
    }
    let (mut log, _, _) = open(&directory);
    assert_eq!(read(&mut log).await, (10..45).collect::<Vec<_>>());
    let state = log.get_log_state().await.expect("reads");
    assert_eq!(state.last_purged_log_id, Some(entry(9).log_id));
    assert_eq!(state.last_log_id, Some(entry(44).log_id));
}

/// Regression: one message of 5 KB from any client ended every metadata node, again at each restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_starts_although_its_log_holds_a_deeply_nested_batch() {
    let directory = tempfile::tempdir().expect("directory");
    let (_, mut machine, state) = open(&directory);
    apply(&mut machine, 0..1).await;
    // The entry that commit d9b5c61 logged: 2,500 nested batches.
    let request = RequestId { client: ClientId(2), sequence: 1 };
    let mut encoded = encode(&(Timestamp::default(), request, 1u64)).expect("encodes");
    encoded.extend([0x0a, 0x01].repeat(2500));
    encoded.extend([0x0b, 0x00]);
    let payload = openraft::EntryPayload::Normal(Proposal { encoded: encoded.into() });
    machine.apply(futures::stream::iter([Ok((LogEntry { payload, ..entry(1) }, None))])).await.expect("applies");
    apply(&mut machine, 2..3).await;
    let view = state.view().expect("view");
    let names = crate::state::query(&*view, &MetaQuery::Xattrs(InodeId::ROOT)).expect("answers");
    assert_eq!(names, QueryReply::Names(vec![XattrName::new("user.2").expect("name")]));
}

#[test]
fn an_entry_that_this_release_cannot_read_is_refused_before_it_is_in_the_log() {
    let unknown =
        LogEntry { payload: openraft::EntryPayload::Normal(Proposal { encoded: vec![0x7f; 40].into() }), ..entry(8) };
    assert!(peer::check_entries(&[entry(6), entry(7)]).is_ok());
    let (index, error) = peer::check_entries(&[entry(7), unknown]).expect_err("is refused");
    assert_eq!((index, error.kind()), (8, ErrorKind::Protocol));
    assert!(error.to_string().contains("install the release of the metadata leader"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_that_wait_together_share_disk_writes() {
    let directory = tempfile::tempdir().expect("directory");
    let (mut log, _, _) = open(&directory);
    let mut waiting = Vec::new();
    for index in 0..200 {
        let (sender, receiver) = TypeConfig::oneshot();
        log.append([entry(index)], openraft::storage::IOFlushed::signal(sender)).await.expect("appends");
        waiting.push(receiver);
    }
    for receiver in waiting {
        receiver.await.expect("answers").expect("is on disk");
    }
    assert!((1..=100).contains(&log.disk_writes()), "{} disk writes for 200 appends", log.disk_writes());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_makes_an_equal_state_that_survives_opening_again() {
    let (from, to) = (tempfile::tempdir().expect("directory"), tempfile::tempdir().expect("directory"));
    let (_, mut source, state) = open(&from);
    apply(&mut source, 0..20).await;
    let snapshot = source.get_snapshot_builder().await.build_snapshot().await.expect("builds");
    {
        let (_, mut machine, copy) = open(&to);
        apply(&mut machine, 0..5).await;
        machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await.expect("installs");
        assert_eq!(dump(&copy), dump(&state));
        assert_eq!(*copy.cluster().borrow(), Some(ClusterId(7)));
    }
    let (_, mut machine, copy) = open(&to);
    assert_eq!(dump(&copy), dump(&state));
    assert_eq!(machine.applied_state().await.expect("reads").0, Some(entry(19).log_id));
    apply(&mut machine, 20..25).await;
    assert_ne!(dump(&copy), dump(&state));
}

/// Entries that read, scan, replace and delete what earlier ones have written. Some fail, and one is large.
fn dependent_entries() -> Vec<LogEntry> {
    let (parent, name) = (InodeId::ROOT, |number: u64| Name::new(format!("{}", number % 7)).expect("name"));
    let inode = NewInode { kind: NewKind::File, mode: 0o644, uid: 1, gid: 2, mtime: None };
    let create = |name| MetaOp::Create { parent, name, inode: inode.clone(), if_exists: IfExists::Fail, content: None };
    let xattr = |bytes| {
        let name = XattrName::new("user.a").expect("name");
        MetaOp::SetXattr { ino: parent, name, value: vec![7; bytes], mode: XattrMode::Either }
    };
    let entry = |index: u64| {
        let op = match index {
            0 => MetaOp::Internal(InternalOp::Found { cluster: ClusterId(7), profile: Profile::DEFAULT }),
            20 => MetaOp::Internal(InternalOp::SetFormatLevel { level: FORMAT_LEVEL, release: "1".to_owned() }),
            30 => FeatureOp::CountEntries(100).into(),
            150 => xattr(40_000),
            _ if index.is_multiple_of(11) => xattr(index as usize * 7 % 1000),
            _ if index.is_multiple_of(3) => MetaOp::Unlink { parent, name: name(index) },
            _ => create(name(index)),
        };
        // Each tenth entry repeats an earlier request.
        let request = RequestId { client: ClientId(index % 2), sequence: index - u64::from(index % 10 == 9) * 2 };
        let command = Command { request, answered_below: index.saturating_sub(9), op: op.into() };
        let proposal = Proposal::new(Timestamp { seconds: index as i64, nanos: 0 }, None, &command);
        LogEntry { payload: openraft::EntryPayload::Normal(proposal.expect("encodes")), ..entry(index) }
    };
    (0..200).map(entry).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_state_and_the_feed_do_not_depend_on_the_grouping_of_entries() {
    let mut results = Vec::new();
    // With 0, each entry has a new state machine, which has cached nothing.
    for group in [0, 1, 2, 7, 64, 200] {
        let directory = tempfile::tempdir().expect("directory");
        let (_, mut machine, state) = open(&directory);
        for entries in dependent_entries().chunks(group.max(1)) {
            if group == 0 {
                machine = StateMachine::new(state.clone()).expect("opens");
            }
            let entries: Vec<_> = entries.iter().map(|entry| Ok((entry.clone(), None))).collect();
            machine.apply(futures::stream::iter(entries)).await.expect("applies");
        }
        assert_eq!(crate::state::fsck(&*state.view().expect("view")).expect("reads"), Vec::<String>::new());
        let changes: Vec<_> = (0..200).map(|index| state.feed().last_change_by(ClientId(1), index)).collect();
        let journal = std::fs::read(directory.path().join("state/0.jnl")).expect("reads");
        let journal_bytes = journal.iter().rposition(|byte| *byte != 0).expect("has batches");
        results.push(((dump(&state), changes), journal_bytes));
    }
    let ((alone, alone_bytes), (_, together_bytes)) = (&results[0], &results[5]);
    assert!(results.iter().all(|(result, _)| result == alone));
    assert!(4 * together_bytes < *alone_bytes, "{together_bytes} bytes in groups, {alone_bytes} alone");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_key_space_of_an_earlier_release_is_copied_once() {
    let directory = tempfile::tempdir().expect("directory");
    let path = directory.path().join("state");
    crate::kv::create_outdated_space(&path, "state-0");
    let before = {
        let (_, mut machine, state) = open(&directory);
        apply(&mut machine, 0..5).await;
        dump(&state)
    };
    // More records than one batch of the copy has.
    let added: Vec<_> = (0..2500u32).map(|number| ([&b"\xfe"[..], &number.to_be_bytes()].concat(), vec![7])).collect();
    let changes = added.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect();
    let old = FjallEngine.open(&path, &STATE_OPTIONS).and_then(|store| store.space("state-0")).expect("opens");
    old.write(WriteBatch { changes }, Durability::Disk).expect("writes");
    drop(old);
    let mut expected = [before, added].concat();
    expected.sort();
    for _ in 0..2 {
        let (_, _, state) = open(&directory);
        state.renew_space().expect("copies");
        assert_eq!(dump(&state), expected);
    }
    let store = FjallEngine.open(&path, &STATE_OPTIONS).expect("opens");
    let mut spaces = store.spaces().expect("lists");
    spaces.sort();
    assert_eq!(spaces, ["current", "state-1"]);
    assert!(!store.is_outdated("state-1").expect("reads"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_is_cut_or_flipped_changes_nothing() {
    let (from, to) = (tempfile::tempdir().expect("directory"), tempfile::tempdir().expect("directory"));
    let (_, mut source, _) = open(&from);
    apply(&mut source, 0..20).await;
    let snapshot = source.get_snapshot_builder().await.build_snapshot().await.expect("builds");
    let whole = std::fs::read(snapshot.snapshot.path()).expect("reads");
    let (_, mut machine, state) = open(&to);
    apply(&mut machine, 0..5).await;
    let before = dump(&state);
    let path = to.path().join("snapshots").join("bad.tmp");
    let mut bad = Vec::new();
    for at in (12..whole.len()).step_by(97) {
        bad.push(whole[..at].to_vec());
        let mut flipped = whole.clone();
        flipped[at] ^= 0x10;
        bad.push(flipped);
    }
    for bytes in bad {
        std::fs::write(&path, bytes).expect("writes");
        if let Ok((_, file)) = SnapshotFile::open(&path) {
            machine.install_snapshot(&snapshot.meta, file).await.expect_err("is refused");
        }
        assert_eq!(dump(&state), before);
    }
}

/// Recreates the files that a crash leaves at each step of an installation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_while_a_snapshot_is_installed_leaves_the_old_state_or_the_new() {
    let (from, to) = (tempfile::tempdir().expect("directory"), tempfile::tempdir().expect("directory"));
    let (_, mut source, state) = open(&from);
    apply(&mut source, 0..20).await;
    let (whole, snapshot) = (dump(&state), source.get_snapshot_builder().await.build_snapshot().await.expect("builds"));
    let before = {
        let (mut log, mut machine, state) = open(&to);
        append(&mut log, 0..5).await;
        apply(&mut machine, 0..5).await;
        dump(&state)
    };
    let leave = |entries: &[crate::kv::KeyValue], switched: bool| {
        let store = FjallEngine.open(&to.path().join("state"), &STATE_OPTIONS).expect("opens");
        let changes = entries.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect();
        store.space("state-1").expect("space").write(WriteBatch { changes }, Durability::Disk).expect("writes");
        if switched {
            let changes = vec![(b"generation".to_vec(), Some(encode(&1u64).expect("encodes")))];
            store.space("current").expect("space").write(WriteBatch { changes }, Durability::Disk).expect("writes");
        }
        let received = to.path().join("snapshots").join("0123456789abcdef.received");
        std::fs::copy(snapshot.snapshot.path(), received).expect("copies");
    };

    leave(&whole[..whole.len() / 2], false);
    {
        let (_, mut machine, state) = open(&to);
        assert_eq!(dump(&state), before, "half of the new state does not count");
        assert_eq!(machine.applied_state().await.expect("reads").0, Some(entry(4).log_id));
        assert_eq!(std::fs::read_dir(to.path().join("snapshots")).expect("lists").count(), 0, "and nothing is left");
    }
    leave(&whole, false);
    assert_eq!(dump(&open(&to).2), before, "nor does all of it before the switch");
    leave(&whole, true);
    {
        let (_, mut machine, state) = open(&to);
        assert_eq!(dump(&state), whole);
        assert_eq!(machine.applied_state().await.expect("reads").0, Some(entry(19).log_id));
        assert_eq!(*state.cluster().borrow(), Some(ClusterId(7)));
        // A sender repeats a snapshot if it received no confirmation.
        machine.install_snapshot(&snapshot.meta, snapshot.snapshot.clone()).await.expect("installs");
        assert_eq!(dump(&state), whole);
    }
    let (_, mut machine, state) = open(&to);
    apply(&mut machine, 20..22).await;
    assert_ne!(dump(&state), whole, "and work goes on");
}

/// The bytes that this thread has written to files.
fn written_bytes() -> u64 {
    let counters = std::fs::read_to_string("/proc/thread-self/io").expect("reads");
    counters.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok()).expect("a counter")
}

/// Regression: every 20,000 entries, each node wrote its whole state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_taken_and_sent_without_writing_the_state() {
    let directory = tempfile::tempdir().expect("directory");
    let (_, mut machine, state) = open(&directory);
    apply(&mut machine, 0..20).await;
    let built = machine.get_snapshot_builder().await.build_snapshot().await.expect("builds");
    assert_eq!(built.meta.last_log_id, Some(entry(19).log_id));
    apply(&mut machine, 20..25).await;
    let current = machine.get_current_snapshot().await.expect("reads").expect("there is a state");
    let expected = dump(&state);
    apply(&mut machine, 25..30).await;

    let (before, mut encoder, mut sent) = (written_bytes(), current.snapshot.encoder().expect("encodes"), Vec::new());
    while !encoder.is_done() {
        sent.extend(encoder.next_part(100).expect("encodes"));
    }
    assert_eq!(written_bytes(), before);
    assert_eq!(std::fs::read_dir(state.snapshot_directory()).expect("lists").count(), 0);

    let (path, mut received) = (directory.path().join("received"), Vec::new());
    std::fs::write(&path, sent).expect("writes");
    let (meta, file) = SnapshotFile::open(&path).expect("opens");
    let take = |entries| {
        received.extend(entries);
        Ok(())
    };
    file.for_each(take).expect("is whole");
    assert_eq!((meta.last_log_id, received), (Some(entry(24).log_id), expected));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_snapshot_file_of_0_1_stays_only_while_the_state_is_older() {
    let (from, to) = (tempfile::tempdir().expect("directory"), tempfile::tempdir().expect("directory"));
    let (_, mut source, state) = open(&from);
    apply(&mut source, 0..20).await;
    let bytes = state.stream_backup().expect("begins").1.next_part(usize::MAX).expect("encodes");
    apply(&mut open(&to).1, 0..5).await;
    let path = to.path().join("snapshots/00000000000000000019-1.snapshot");
    std::fs::write(&path, &bytes).expect("writes");
    {
        let (_, mut machine, copy) = open(&to);
        let snapshot = machine.get_current_snapshot().await.expect("reads").expect("there is the file");
        machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await.expect("installs");
        assert_eq!(dump(&copy), dump(&state));
        assert!(!path.exists());
    }
    std::fs::write(&path, &bytes).expect("writes");
    assert_eq!(dump(&open(&to).2), dump(&state));
    assert!(!path.exists());
}

proptest::proptest! {
    /// Small numbers are variants, lengths and flags, so they lead the decoder further into a message.
    #[test]
    fn messages_of_any_bytes_are_refused_without_a_crash(
        bytes in proptest::collection::vec(proptest::prop_oneof![0u8..16, proptest::prelude::any::<u8>()], 0..200)
    ) {
        drop(decode::<network::Envelope>(&bytes, "a message"));
        drop(decode::<network::PeerResponse>(&bytes, "an answer"));
        drop(decode::<snapshot::SnapshotMeta>(&bytes, "a description"));
        drop(Proposal { encoded: bytes.into() }.decode());
    }
}

#[test]
fn no_bytes_from_a_peer_crash_a_node() {
    Corpus::read("raft_call").fuzz(|bytes| {
        if let Ok(network::Envelope { request: network::PeerRequest::Append(request), .. }) = decode(bytes, "a call") {
            drop(peer::check_entries(&request.entries));
        }
    });
    Corpus::read("raft_answer").fuzz(|bytes| drop(decode::<network::PeerResponse>(bytes, "an answer")));
}
