//! Earlier versions: what is kept, for how long, and what it costs.

use super::levels::FORMAT_LEVEL_VERSIONS;
use super::state_test::{Machine, create, file, name, one_stripe, time};
use super::*;
use std::time::Duration;
use torchfs_protocol::meta::{
    ContentChange, FileVersion, IfExists, MetaQuery, Name, NewInode, NewKind, QueryReply, RETENTION_DEFAULT,
    RetainedTotals, SetTime, VERSIONS_MAX, VersionEnd,
};
use torchfs_protocol::{InodeId, NodeId};

fn unlink(text: &str) -> MetaOp {
    MetaOp::Unlink { parent: InodeId::ROOT, name: name(text) }
}

fn truncate(ino: InodeId, change: ContentChange) -> MetaOp {
    MetaOp::Commit { ino, change: ContentChange { keep_bytes: Some(0), ..change } }
}

fn restore(version: InodeId, text: &str, may_replace: bool) -> MetaOp {
    MetaOp::RestoreVersion { version, parent: InodeId::ROOT, name: name(text), may_replace }
}

fn versions(machine: &Machine, ino: InodeId, name: Option<Name>) -> Vec<FileVersion> {
    match query(&machine.kv, &MetaQuery::Versions { ino, name, after: None }) {
        Ok(QueryReply::Versions(listing)) => listing.versions,
        answer => panic!("{answer:?}"),
    }
}

fn totals(machine: &Machine) -> RetainedTotals {
    match query(&machine.kv, &MetaQuery::RetainedTotals) {
        Ok(QueryReply::RetainedTotals(totals)) => totals,
        answer => panic!("{answer:?}"),
    }
}

fn made(machine: &mut Machine, op: MetaOp) -> InodeId {
    machine.run(op).expect("creates").attr().expect("an inode").ino
}

fn bytes(machine: &Machine, ino: InodeId) -> u64 {
    match query(&machine.kv, &MetaQuery::Open(ino)) {
        Ok(QueryReply::Opened(attr, _)) => attr.allocated,
        answer => panic!("{answer:?}"),
    }
}

#[test]
fn a_deleted_file_is_kept_for_the_retention_and_its_grace_period() {
    let mut machine = Machine::founded();
    machine.keep_versions(50);
    let ino = made(&mut machine, create(InodeId::ROOT, "a", Some(one_stripe(1, 0, 1000))));
    machine.run(unlink("a")).expect("unlinks");
    machine.sound();
    let found = versions(&machine, InodeId::ROOT, Some(name("a")));
    assert_eq!(found.len(), 1);
    assert_eq!((found[0].attr.ino, found[0].end, found[0].kept_until), (ino, VersionEnd::Deleted, time(150)));
    assert_eq!(totals(&machine), RetainedTotals { versions: 1, bytes: 1000 });
    assert_eq!(orphans(&machine.kv, &[], time(150), 9).expect("reads").len(), 0);
    assert_eq!(orphans(&machine.kv, &[], time(151), 9).expect("reads").len(), 1);
    machine.run(MetaOp::Internal(InternalOp::CollectInodes(vec![ino]))).expect("collects");
    machine.sound();
    assert_eq!(totals(&machine), RetainedTotals::default());
    // Its shards can be deleted at once: the file was deleted long ago.
    assert_eq!(garbage_shards(&machine.kv, NodeId(1), time(101), 9).expect("reads").len(), 1);
    assert_eq!(machine.run(restore(ino, "a", false)).expect_err("is gone").kind(), ErrorKind::NotFound);
}

/// A checkpoint is truncated, a part of it is written, and the program crashes; several times.
#[test]
fn truncated_content_is_kept_and_empty_content_is_not() {
    let mut machine = Machine::founded();
    machine.keep_versions(3600);
    let ino = made(&mut machine, create(InodeId::ROOT, "a", Some(one_stripe(1, 0, 1000))));
    for id in 2..40 {
        machine.now += 30;
        machine.run(truncate(ino, ContentChange::nothing())).expect("truncates");
        machine.run(truncate(ino, one_stripe(id, 0, 100))).expect("writes a part");
        machine.sound();
    }
    let found = versions(&machine, ino, None);
    assert_eq!(found.len(), VERSIONS_MAX);
    assert_eq!((found[0].attr.size, found[1].attr.size, found[0].end), (1000, 100, VersionEnd::Overwritten));
    machine.run(restore(found[0].attr.ino, "a", true)).expect("restores");
    machine.sound();
    assert_eq!(bytes(&machine, found[0].attr.ino), 1000);
    let replaced = versions(&machine, InodeId::ROOT, Some(name("a")));
    assert_eq!((replaced[0].attr.ino, replaced[0].end), (ino, VersionEnd::Replaced));
    machine.run(restore(ino, "a", true)).expect("undoes that");
    machine.sound();
    assert_eq!(bytes(&machine, ino), 100);
}

#[test]
fn appends_and_compaction_keep_no_version() {
    let mut machine = Machine::founded();
    machine.keep_versions(3600);
    let ino = made(&mut machine, create(InodeId::ROOT, "a", Some(one_stripe(1, 0, 1000))));
    machine.run(MetaOp::Commit { ino, change: one_stripe(2, 1000, 500) }).expect("appends");
    machine.run(MetaOp::Commit { ino, change: one_stripe(3, 0, 1500) }).expect("overwrites in place");
    let QueryReply::Attr(attr) = query(&machine.kv, &MetaQuery::Attr(ino)).expect("is there") else { panic!("attr") };
    let moved = ContentChange {
        keep_bytes: Some(0),
        size_min: attr.size,
        mtime: SetTime::At(attr.mtime),
        ..one_stripe(4, 0, 1500)
    };
    machine.now += 5;
    machine.run(MetaOp::CommitIfVersion { ino, version: attr.version, change: moved }).expect("moves the content");
    assert_eq!(versions(&machine, ino, None), []);
    machine.sound();
}

#[test]
fn temporary_files_are_not_kept() {
    let mut machine = Machine::founded();
    machine.keep_versions(3600);
    // As open(2) with O_TMPFILE.
    let replies = machine.batch(vec![create(InodeId::ROOT, "tmp", None), unlink("tmp")]);
    assert!(replies.iter().all(Result::is_ok), "{replies:?}");
    assert_eq!(totals(&machine).versions, 0);
    // As tmpfile(3): the file is written after it was removed.
    let ino = made(&mut machine, create(InodeId::ROOT, "tmp", None));
    machine.run(unlink("tmp")).expect("unlinks");
    assert_eq!(totals(&machine).versions, 1);
    machine.run(MetaOp::Commit { ino, change: one_stripe(1, 0, 1000) }).expect("writes");
    assert_eq!(totals(&machine).versions, 0);
    assert_eq!(orphans(&machine.kv, &[], time(101), 9).expect("reads").len(), 2, "both were deleted at 100");
    machine.sound();
}

#[test]
fn a_removed_tree_can_be_restored_from_the_top_down() {
    let mut machine = Machine::founded();
    machine.keep_versions(3600);
    let directory = |parent, text| MetaOp::Create {
        parent,
        name: name(text),
        inode: NewInode { kind: NewKind::Directory, ..file() },
        if_exists: IfExists::Fail,
        content: None,
    };
    let top = made(&mut machine, directory(InodeId::ROOT, "top"));
    let below = made(&mut machine, directory(top, "below"));
    let file = made(&mut machine, create(below, "f", Some(one_stripe(1, 0, 10))));
    let rmdir = |parent, text| MetaOp::Rmdir { parent, name: name(text) };
    let removals =
        [MetaOp::Unlink { parent: below, name: name("f") }, rmdir(top, "below"), rmdir(InodeId::ROOT, "top")];
    for op in removals {
        machine.run(op).expect("removes");
    }
    machine.sound();
    for (version, parent, text) in [(top, InodeId::ROOT, "again"), (below, top, "below"), (file, below, "f")] {
        assert_eq!(versions(&machine, below, None).len(), 1, "also while the directory has no name");
        let op = MetaOp::RestoreVersion { version, parent, name: name(text), may_replace: false };
        machine.run(op).expect("restores");
        machine.sound();
    }
    assert_eq!((bytes(&machine, file), totals(&machine)), (10, RetainedTotals::default()));
}

#[test]
fn directories_inherit_the_retention_of_those_above() {
    let mut machine = Machine::founded();
    let retention = |machine: &Machine, ino| match query(&machine.kv, &MetaQuery::Retention(ino)) {
        Ok(QueryReply::Retention(retention, own)) => (retention.as_secs(), own),
        answer => panic!("{answer:?}"),
    };
    let op = MetaOp::Create {
        parent: InodeId::ROOT,
        name: name("scratch"),
        inode: NewInode { kind: NewKind::Directory, ..file() },
        if_exists: IfExists::Fail,
        content: None,
    };
    let scratch = made(&mut machine, op);
    machine.run(MetaOp::SetRetention { ino: InodeId::ROOT, retention: None }).expect("sets");
    assert_eq!(retention(&machine, scratch), (RETENTION_DEFAULT.as_secs(), false));
    machine.run(MetaOp::SetRetention { ino: scratch, retention: Some(Duration::ZERO) }).expect("sets");
    assert_eq!(retention(&machine, scratch), (0, true));
    let ino = made(&mut machine, create(scratch, "f", Some(one_stripe(1, 0, 10))));
    machine.run(truncate(ino, one_stripe(2, 0, 10))).expect("overwrites");
    machine.run(MetaOp::Unlink { parent: scratch, name: name("f") }).expect("unlinks");
    assert_eq!(totals(&machine).versions, 0);
    machine.keep_versions(7);
    assert_eq!(retention(&machine, InodeId::ROOT), (7, true));
    machine.run(MetaOp::Rmdir { parent: InodeId::ROOT, name: name("scratch") }).expect("removes");
    machine.run(MetaOp::Internal(InternalOp::CollectInodes(vec![scratch]))).expect("collects");
    machine.sound();
}

#[test]
fn the_versions_that_end_next_are_dropped_first_when_space_is_needed() {
    let mut machine = Machine::founded();
    machine.keep_versions(3600);
    let mut inodes = Vec::new();
    for (id, text) in (1..).zip(["a", "b", "c", "d"]) {
        inodes.push(made(&mut machine, create(InodeId::ROOT, text, Some(one_stripe(id, 0, 100)))));
        machine.now += 10;
        machine.run(unlink(text)).expect("unlinks");
    }
    assert_eq!(next_versions(&machine.kv, time(999), 150).expect("reads"), inodes[..2]);
    assert_eq!(
        next_versions(&machine.kv, time(121), u64::MAX).expect("reads"),
        inodes[..2],
        "the others are too young"
    );
    machine.run(MetaOp::DropVersions(inodes[..2].to_vec())).expect("drops");
    machine.sound();
    assert_eq!(totals(&machine), RetainedTotals { versions: 2, bytes: 200 });
    let deleted = orphans(&machine.kv, &[], time(0), 9).expect("reads");
    assert_eq!(deleted.into_iter().map(|(_, ino)| ino).collect::<Vec<_>>(), inodes[..2], "they are due for collection");
}

/// The replay of a stored log must write what its first application wrote.
#[test]
fn below_the_format_level_nothing_is_kept_and_records_are_the_old_ones() {
    let mut machine = Machine::at_level(FORMAT_LEVEL_VERSIONS - 1);
    let ino = made(&mut machine, create(InodeId::ROOT, "a", Some(one_stripe(1, 0, 1000))));
    machine.run(truncate(ino, one_stripe(2, 0, 10))).expect("overwrites");
    machine.run(unlink("a")).expect("unlinks");
    let all = machine.kv.scan(keys::FROM, keys::TO, usize::MAX).expect("reads");
    assert!(all.iter().all(|(key, _)| key[0] != keys::VERSIONS && *key != keys::retained_totals()));
    let queued: Vec<_> = all.iter().filter(|(key, _)| key[0] == keys::ORPHANS).collect();
    assert_eq!(queued, [&(keys::orphan(time(100), ino).to_vec(), vec![1])]);
    let (_, inode) = all.iter().find(|(key, _)| *key == keys::inode(ino)).expect("is there");
    assert_eq!(inode[..2], [1, 0], "a file without its directory");
}
