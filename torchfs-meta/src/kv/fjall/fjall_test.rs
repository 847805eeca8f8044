//! What [`FjallStore`] keeps, what it costs, and how it gets along with the worker of fjall.

use super::*;
use crate::kv::{DamagePolicy, END, conformance};
use fjall::compaction::Leveled;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

const OPTIONS: StoreOptions = StoreOptions {
    cache_bytes: 1 << 20,
    memtable_bytes: 1 << 20,
    durability: Durability::Process,
    damage: DamagePolicy::Refuse,
};

const DEADLINE: std::time::Duration = std::time::Duration::from_secs(60);

fn store(directory: &tempfile::TempDir) -> FjallStore {
    FjallStore::open(directory.path(), &OPTIONS).expect("opens")
}

/// A counter of this thread's reads and writes.
fn thread_bytes(name: &str) -> u64 {
    let io = std::fs::read_to_string("/proc/thread-self/io").expect("reads");
    io.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).expect("a number")
}

#[test]
fn the_bytes_written_for_a_name_grow_slowly_with_the_number_of_names() {
    // As many names as fill a memtable. With memtables of 16 MiB, the sizes would be 100,000 and a million.
    const NAMES: u32 = 100;
    let directory = tempfile::tempdir().expect("directory");
    let store = FjallStore::open(directory.path(), &StoreOptions { memtable_bytes: 128 << 10, ..OPTIONS });
    let store = store.expect("opens");
    let kv = store.space("state").expect("space");
    let space = store.with(|files| Ok(files.spaces["state"].clone())).expect("is open");
    let start = thread_bytes("wchar: ");
    let mut bytes_per_name = Vec::new();
    for round in 0..60 {
        // A name in a snapshot has records in seven tables.
        let record = |table: u8, name: u32| ([&[table][..], &name.to_be_bytes()].concat(), Some(vec![table; 40]));
        let names = || round * NAMES..(round + 1) * NAMES;
        let changes = (0..7).flat_map(|table| names().map(move |name| record(table, name))).collect();
        kv.write(WriteBatch { changes }, Durability::Process).expect("writes");
        // This is what the threads of the store do.
        flush(&space).expect("flushes");
        space.tree.compact(Arc::new(merger::strategy(128 << 10)), 0).expect("compacts");
        bytes_per_name.push((thread_bytes("wchar: ") - start) / u64::from((round + 1) * NAMES));
    }
    let (few, many) = (bytes_per_name[5], bytes_per_name[59]);
    assert!(2 * many < 5 * few, "{few} bytes for each of few names, {many} for each of ten times as many");
}

#[test]
fn a_key_space_for_another_size_of_memtables_is_outdated() {
    let directory = tempfile::tempdir().expect("directory");
    // As releases 0.2 and 0.3 create it.
    let earlier = || space_options(16 << 20).compaction_strategy(Arc::new(Leveled::default()));
    drop(Database::builder(directory.path()).open().expect("opens").keyspace("earlier", earlier).expect("creates"));
    for (memtable_bytes, is_outdated) in [(16 << 20, false), (64 << 20, true), (16 << 20, false)] {
        let store = FjallStore::open(directory.path(), &StoreOptions { memtable_bytes, ..OPTIONS }).expect("opens");
        store.space("new").expect("space");
        assert_eq!(["earlier", "new"].map(|name| store.is_outdated(name).expect("reads")), [true, is_outdated]);
    }
}

#[test]
fn a_lookup_reads_no_filter_although_the_cache_is_too_small_for_it() {
    let read_bytes = || thread_bytes("rchar: ");
    let directory = tempfile::tempdir().expect("directory");
    let open = || FjallStore::open(directory.path(), &StoreOptions { cache_bytes: 1024, ..OPTIONS }).expect("opens");
    let key = |number: u32| number.to_be_bytes().to_vec();
    create_outdated_space(directory.path(), "outdated");
    let store = open();
    for name in ["outdated", "new"] {
        let changes = (0..20_000).map(|number| (key(2 * number), Some(Vec::new()))).collect();
        store.space(name).expect("space").write(WriteBatch { changes }, Durability::Process).expect("writes");
        let space = store.with(|files| Ok(files.spaces[name].clone())).expect("is open");
        flush(&space).expect("flushes");
        // The table leaves the first level, whose filters fjall always keeps.
        space.tree.compact(Arc::new(Leveled::default()), 0).expect("compacts");
    }
    assert!(store.drop_journals().expect("flushes"));
    let [outdated, new] = ["outdated", "new"].map(|name| {
        let (kv, before) = (store.space(name).expect("space"), read_bytes());
        (0..100).for_each(|number| assert_eq!(kv.get(&key(2 * number + 1)).expect("reads"), None));
        read_bytes() - before
    });
    // A filter has more than 20 KB. The few absent keys that pass it cost a block of 4 KB.
    assert!(outdated > 2_000_000 && new < 100_000, "{outdated} and {new} bytes");
}

/// Writes more than a memtable holds.
fn overfill(kv: &dyn Kv) {
    let changes = vec![(b"large".to_vec(), Some(vec![0; OPTIONS.memtable_bytes as usize]))];
    kv.write(WriteBatch { changes }, Durability::Process).expect("writes");
}

#[test]
fn reads_that_wait_for_the_worker_do_not_stop_other_tasks() {
    let directory = tempfile::tempdir().expect("directory");
    let store = store(&directory);
    let kv = store.space("state").expect("space");
    let space = store.with(|files| Ok(files.spaces["state"].clone())).expect("is open");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().expect("starts");
    let flushing = space.tree.get_flush_lock();
    overfill(&*kv);
    let views: [Arc<dyn KvRead>; 2] = [kv.clone(), kv.view().expect("view").into()];
    // The worker holds this lock while it synchronises tables and frees memtables.
    let versions = space.tree.get_version_history_lock();
    let (starts, started) = std::sync::mpsc::channel();
    let read = |view: Arc<dyn KvRead>, is_scan: bool| {
        let starts = starts.clone();
        runtime.spawn(async move {
            starts.send(()).expect("is awaited");
            if is_scan {
                view.scan(b"a", b"z", 1).map(|all| all.len() == 1)
            } else {
                view.get(b"large").map(|it| it.is_some())
            }
        })
    };
    let reads: Vec<_> =
        views.iter().flat_map(|view| [false, true].map(|is_scan| read(view.clone(), is_scan))).collect();
    let other = runtime.spawn(async move { starts.send(()) });
    let running = (0..=reads.len()).map_while(|_| started.recv_timeout(DEADLINE).ok()).count();
    drop((versions, flushing, other));
    assert_eq!(running, reads.len() + 1, "tasks wait for the only thread");
    assert!(reads.into_iter().all(|read| runtime.block_on(read).expect("ends").expect("reads")));
}

/// Regression: each write to a full memtable queued a message, and the worker then waited for room in its own queue.
#[test]
fn memtables_are_written_after_many_writes_during_a_long_flush() {
    let directory = tempfile::tempdir().expect("directory");
    let store = store(&directory);
    let kv = store.space("state").expect("space");
    let (space, database) =
        store.with(|files| Ok((files.spaces["state"].clone(), files.database.clone()))).expect("is open");
    let write = || kv.write(WriteBatch { changes: vec![(vec![1], None)] }, Durability::Process).expect("writes");
    let end = std::time::Instant::now() + DEADLINE;
    let flushing = space.tree.get_flush_lock();
    overfill(&*kv);
    while space.tree.sealed_memtable_count() == 0 || database.outstanding_flushes() > 0 {
        assert!(std::time::Instant::now() < end, "no flush begins");
        std::thread::yield_now();
    }
    overfill(&*kv);
    (0..2000).for_each(|_| write());
    drop(flushing);
    while database.write_buffer_size() > OPTIONS.memtable_bytes {
        assert!(std::time::Instant::now() < end, "the worker has stopped");
        write();
    }
}

#[expect(clippy::disallowed_methods, reason = "it waits for real threads")]
fn wait_until(what: &str, is_done: impl Fn() -> bool) {
    let end = std::time::Instant::now() + DEADLINE;
    while !is_done() {
        assert!(std::time::Instant::now() < end, "{what}");
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
}

/// Regression: one thread wrote memtables and merged tables, so all writes halted during a long merge.
#[test]
fn memtables_are_written_during_a_long_merge_and_their_tables_are_merged_after_it() {
    let directory = tempfile::tempdir().expect("directory");
    let store = store(&directory);
    let kv = store.space("state").expect("space");
    let space = store.with(|files| Ok(files.spaces["state"].clone())).expect("is open");
    let merger = store.with(|files| Ok(files.merger.state.clone())).expect("is open");
    let merging = merger.merging.lock();
    for tables in 1..=12 {
        let value = Some(vec![tables as u8; OPTIONS.memtable_bytes as usize]);
        // The key ranges overlap, so each table is a run of its own.
        let changes = vec![(vec![0], Some(vec![1])), (vec![tables as u8], value), (vec![255], Some(vec![1]))];
        kv.write(WriteBatch { changes }, Durability::Process).expect("writes");
        wait_until("a flush waits for the merge", || space.tree.sealed_memtable_count() == 0);
        // fjall may move the first table to the last level.
        assert!(space.tree.l0_run_count() + 1 >= tables, "the thread that flushes has merged tables");
    }
    drop(merging);
    wait_until("the tables are not merged", || space.tree.l0_run_count() < 4);
    assert_eq!(kv.scan(&[], &END, 100).expect("reads").len(), 14);
}

#[test]
fn writes_slow_down_gradually_before_fjall_would_halt_them() {
    let pauses: Vec<_> = (0..30).map(|tables| merger::pause_after(100_000, tables).as_millis()).collect();
    assert!(pauses.is_sorted() && pauses[8] == 0 && (50..200).contains(&pauses[27]), "{pauses:?}");
}

/// Regression: a backup kept each memtable that was filled while it ran.
#[test]
fn a_prolonged_view_reads_its_own_time_and_keeps_no_later_memtable() {
    let directory = tempfile::tempdir().expect("directory");
    let store = FjallStore::open(directory.path(), &StoreOptions { memtable_bytes: 32 << 10, ..OPTIONS });
    let store = store.expect("opens");
    let kv = store.space("state").expect("space");
    let space = store.with(|files| Ok(files.spaces["state"].clone())).expect("is open");
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    let key = |number: u16| number.to_be_bytes().to_vec();
    let mut model = BTreeMap::new();
    let mut views = Vec::new();
    let mut memtables = Vec::new();
    for round in 0..200 {
        let mut change = || (key(random.random_range(0..500)), random.random_bool(0.7).then(|| vec![round; 200]));
        let changes: Vec<_> = (0..50).map(|_| change()).collect();
        for (key, value) in changes.clone() {
            match value {
                Some(value) => model.insert(key, value),
                None => model.remove(&key),
            };
        }
        kv.write(WriteBatch { changes }, Durability::Process).expect("writes");
        if round % 10 == 5 && round < 50 {
            views.push((kv.view().expect("view"), model.clone()));
        }
        // A view may be prolonged after later writes.
        if round % 10 == 9 {
            views.iter_mut().for_each(|(view, _)| view.prolong());
        }
        memtables.extend((60..100).contains(&round).then(|| Arc::downgrade(&space.tree.active_memtable())));
    }
    assert!(memtables.iter().all(|memtable| memtable.strong_count() == 0), "a later memtable is kept");
    for (view, model) in views {
        assert!((0..500).all(|number| view.get(&key(number)).expect("reads").as_ref() == model.get(&key(number))));
        let expected: Vec<_> = model.range(key(100)..key(400)).take(150).map(|(k, v)| (k.clone(), v.clone())).collect();
        assert_eq!(view.scan(&key(100), &key(400), 150).expect("reads"), expected);
    }
}

/// Regression: a flush or a merge made the first part of a batch visible.
#[test]
fn a_view_has_all_of_a_batch_or_nothing() {
    const KEYS: u16 = 2000;
    let directory = tempfile::tempdir().expect("directory");
    let store = FjallStore::open(directory.path(), &StoreOptions { memtable_bytes: 128 << 10, ..OPTIONS });
    let kv = store.expect("opens").space("state").expect("space");
    std::thread::scope(|threads| {
        let writer = threads.spawn(|| {
            for round in 0..100 {
                let changes = (0..KEYS).map(|key| (key.to_be_bytes().to_vec(), Some(vec![round]))).collect();
                kv.write(WriteBatch { changes }, Durability::Process).expect("writes");
            }
        });
        while !writer.is_finished() {
            let view = kv.view().expect("view");
            let [last, first] = [KEYS - 1, 0].map(|key| view.get(&key.to_be_bytes()).expect("reads"));
            assert_eq!(first, last);
        }
    });
}

#[test]
fn conforms() {
    conformance::run(|| {
        let directory = tempfile::tempdir().expect("directory");
        let kv = store(&directory).space("test").expect("space");
        (directory, kv)
    });
}

#[test]
fn what_was_written_is_there_after_opening_again() {
    let directory = tempfile::tempdir().expect("directory");
    for round in 0..5u8 {
        let store = store(&directory);
        let kv = store.space("a").expect("space");
        for earlier in 0..round {
            assert_eq!(kv.get(&[earlier]).expect("reads"), Some(vec![earlier; 100]));
        }
        let durability = if round % 2 == 0 { Durability::Process } else { Durability::Disk };
        kv.write(WriteBatch { changes: vec![(vec![round], Some(vec![round; 100]))] }, durability).expect("writes");
    }
}

#[test]
fn a_removed_space_is_gone_but_its_views_are_readable() {
    let directory = tempfile::tempdir().expect("directory");
    {
        let store = store(&directory);
        let kv = store.space("old").expect("space");
        kv.write(WriteBatch { changes: vec![(b"k".to_vec(), Some(b"v".to_vec()))] }, Durability::Disk).expect("writes");
        let view = kv.view().expect("view");
        store.remove("old").expect("removes");
        assert!(!store.spaces().expect("is open").contains(&"old".to_string()));
        assert_eq!(view.get(b"k").expect("reads"), Some(b"v".to_vec()));
    }
    assert!(store(&directory).spaces().expect("is open").is_empty());
    assert_eq!(store(&directory).space("old").expect("space").get(b"k").expect("reads"), None);
}

#[test]
fn journals_are_dropped_and_nothing_else() {
    let directory = tempfile::tempdir().expect("directory");
    let journal_bytes = || std::fs::metadata(directory.path().join("0.jnl")).expect("is there").len();
    let put = |kv: &Arc<dyn Kv>, key: u8| {
        kv.write(WriteBatch { changes: vec![(vec![key], Some(vec![key; 100]))] }, Durability::Process)
    };
    for round in 0..3u8 {
        let store = store(&directory);
        let (one, other) = (store.space("one").expect("space"), store.space("other").expect("space"));
        put(&one, round).expect("writes");
        put(&other, round).expect("writes");
        let view = one.view().expect("view");
        assert!(!store.drop_journals().expect("waits for the view"));
        drop(view);
        store.compact().expect("compacts");
        assert!(store.drop_journals().expect("drops"));
        assert_eq!(journal_bytes(), 0);
        put(&one, 100 + round).expect("writes");
        for kv in [&one, &other] {
            assert!((0..=round).all(|key| kv.get(&[key]).expect("reads") == Some(vec![key; 100])));
        }
        assert_eq!(one.get(&[100 + round]).expect("reads"), Some(vec![100 + round; 100]));
    }
}

#[test]
fn a_store_in_use_is_refused() {
    let directory = tempfile::tempdir().expect("directory");
    let _held = store(&directory);
    let error = FjallStore::open(directory.path(), &OPTIONS).expect_err("in use");
    assert_eq!(error.kind(), ErrorKind::Unavailable);
}
