//! `fsck` on states with snapshots: what it finds, and its memory.

use super::*;
use crate::kv::WriteBatch;
use crate::state::fsck::check_all;
use crate::state::keys::TreeTable;
use crate::state::state_test::file;
use torchfs_protocol::external_sort::SpillSettings;

/// Two snapshots of directories with ten files each. One file has two names, and one is an earlier version.
fn frozen_twice(directories: u64) -> Leader {
    let mut leader = Leader::new();
    let machine = leader.machine();
    machine.keep_versions(1000);
    for directory in 0..directories {
        let inode = NewInode { kind: NewKind::Directory, ..file() };
        let text = directory.to_string();
        let mkdir = MetaOp::Create { parent: ROOT, name: name(&text), inode, if_exists: IfExists::Fail, content: None };
        machine.run(mkdir).expect("creates");
        let parent = machine.find(&text).ino;
        let file = |at| create(parent, &format!("f{at}"), Some(one_stripe(1 + directory * 10 + at, 0, 100)));
        assert!(machine.batch((0..10).map(file).collect()).iter().all(Result::is_ok));
    }
    let ino = machine.find("0/f0").ino;
    machine.run(MetaOp::Link { ino, parent: ROOT, name: name("link") }).expect("links");
    leader.0.get_mut().repeated_steps = usize::MAX;
    leader.take(None, "one").expect("builds");
    let parent = leader.machine().find("0").ino;
    leader.machine().run(MetaOp::Unlink { parent, name: name("f1") }).expect("removes");
    leader.take(None, "two").expect("builds");
    leader.machine().run(MetaOp::Unlink { parent, name: name("f2") }).expect("removes");
    leader
}

#[test]
fn each_lost_record_of_files_and_snapshots_is_found_also_with_sums_on_disk() {
    let (mut leader, directory) = (frozen_twice(2), tempfile::tempdir().expect("directory"));
    let kv = &leader.machine().kv;
    let spill = Some(SpillSettings { directory: directory.path(), run_additions: 20 });
    assert_eq!(check_all(kv, spill).expect("reads"), Vec::<String>::new());

    use TreeTable::{AccountIds, AccountNames, Accounts, Frozen, FrozenBytes, Snapshots, Totals};
    use keys::{ENTRIES, EXTENTS, INODES, NAMES, ORPHANS, STRIPES, STRIPES_OF_NODE, VERSIONS};
    let tables =
        [INODES, ENTRIES, EXTENTS, STRIPES, STRIPES_OF_NODE, ORPHANS, NAMES, VERSIONS].map(|table| vec![table]);
    let trees = [Totals, Snapshots, Frozen, FrozenBytes, Accounts, AccountIds, AccountNames];
    for prefix in tables.into_iter().chain(trees.map(|table| table.start().to_vec())) {
        let records = kv.scan(&prefix, &keys::end_of(&prefix), usize::MAX).expect("reads");
        assert!(!records.is_empty(), "{prefix:?}");
        // Every third keeps the test short.
        for (key, value) in records.into_iter().step_by(3) {
            let set = |value| kv.write(WriteBatch { changes: vec![(key.clone(), value)] }, Durability::Process);
            set(None).expect("deletes");
            let faults = check_all(kv, spill).expect("reads");
            assert!(!faults.is_empty() && faults == check_all(kv, None).expect("reads"), "{key:02x?}: {faults:?}");
            set(Some(value)).expect("restores");
        }
    }
}

#[test]
fn the_memory_of_fsck_does_not_grow_with_the_files() {
    let directory = tempfile::tempdir().expect("directory");
    let spill = Some(SpillSettings { directory: directory.path(), run_additions: 200 });
    let [small, large] = [30, 90].map(|directories| {
        let mut leader = frozen_twice(directories);
        let kv = &leader.machine().kv;
        allocation_counter::measure(|| assert_eq!(check_all(kv, spill).expect("reads"), Vec::<String>::new())).bytes_max
    });
    assert!(large < small * 3 / 2, "{small} and {large} bytes");
}

#[test]
fn a_record_whose_key_has_another_length_is_found() {
    let mut leader = frozen_twice(1);
    let kv = &leader.machine().kv;
    for prefix in [vec![keys::INODES], vec![keys::STRIPES], TreeTable::Totals.start().to_vec()] {
        let (key, value) = kv.scan(&prefix, &keys::end_of(&prefix), 1).expect("reads").remove(0);
        for wrong in [key[..key.len() - 1].to_vec(), [&key[..], &[0]].concat()] {
            let set = |value| kv.write(WriteBatch { changes: vec![(wrong.clone(), value)] }, Durability::Process);
            set(Some(value.clone())).expect("writes");
            assert_eq!(check_all(kv, None).expect_err("is damaged").kind(), ErrorKind::Corrupt);
            set(None).expect("deletes");
        }
    }
}
