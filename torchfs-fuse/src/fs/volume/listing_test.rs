//! Lists directories while they change, and compares the result with a sorted set of names.

use super::*;
use crate::fs::handles::Handle;
use crate::fs::volume::VolumeSettings;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::runtime::Runtime;
use torchfs_core::Client;
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::meta::{IfExists, NewInode, NewKind};
use torchfs_protocol::shard::memory::MemoryStores;

#[derive(Clone, Debug)]
enum DirectoryStep {
    Create(u8),
    Remove(u8),
    /// A descriptor receives at most `room` entries, and the program continues after entry number `used`.
    Read {
        descriptor: usize,
        room: usize,
        used: usize,
    },
    /// seekdir(3), to an offset that any descriptor has received.
    Seek {
        descriptor: usize,
        offset: usize,
    },
    /// The listing continues with a new open of the directory.
    Reopen {
        descriptor: usize,
    },
}

fn step() -> impl Strategy<Value = DirectoryStep> {
    let read = (0usize..2, 1usize..12, 1usize..12);
    prop_oneof![
        2 => (0u8..40).prop_map(DirectoryStep::Create),
        3 => (0u8..40).prop_map(DirectoryStep::Remove),
        8 => read.prop_map(|(descriptor, room, used)| DirectoryStep::Read { descriptor, room, used }),
        1 => (0usize..2, 0usize..1000).prop_map(|(descriptor, offset)| DirectoryStep::Seek { descriptor, offset }),
        1 => (0usize..2).prop_map(|descriptor| DirectoryStep::Reopen { descriptor }),
    ]
}

/// An offset, and the name of the entry before it.
#[derive(Clone, Debug, Default)]
struct Offset {
    number: u64,
    name: Option<Name>,
}

#[derive(Debug, Default)]
struct Descriptor {
    handle: u64,
    at: Offset,
    /// Whether the descriptor continues at the end of its last reply, not elsewhere.
    is_continuing: bool,
    /// Names that were created since the listing began, and may be missing.
    created_since: BTreeSet<Name>,
}

struct DirectoryModel<'a> {
    volume: &'a Volume,
    dir: InodeId,
    names: BTreeSet<Name>,
    descriptors: [Descriptor; 2],
    sent: Vec<Offset>,
}

fn name(text: impl AsRef<[u8]>) -> Name {
    Name::new(text.as_ref()).expect("a name")
}

fn inode(kind: NewKind) -> NewInode {
    NewInode { kind, mode: 0o755, uid: 0, gid: 0, mtime: None }
}

fn insert_dir(volume: &Volume, dir: InodeId) -> u64 {
    volume.handles.insert(0, Handle::Directory(Arc::new(OpenDir::new(dir))))
}

/// The entries of a reply with room for `room` entries. `.` and `..` have no name.
async fn reply(volume: &Volume, handle: u64, offset: u64, room: usize) -> Vec<Offset> {
    let mut reply = Vec::new();
    let take = |entry: ReaddirEntry<'_>| {
        let is_full = reply.len() == room;
        if !is_full {
            reply.push(Offset { number: entry.next, name: Name::new(entry.name).ok() });
        }
        is_full
    };
    let dir = volume.handles.dir(handle).expect("is open");
    volume.read_dir(&dir, offset, take).await.expect("lists");
    reply
}

impl<'a> DirectoryModel<'a> {
    async fn new(volume: &'a Volume, directory: &str) -> DirectoryModel<'a> {
        let made =
            volume.client.meta().create(InodeId::ROOT, name(directory), inode(NewKind::Directory), IfExists::Fail);
        let dir = made.await.expect("makes").ino;
        let descriptors = [(); 2].map(|()| Descriptor { handle: insert_dir(volume, dir), ..Default::default() });
        DirectoryModel { volume, dir, names: BTreeSet::new(), descriptors, sent: vec![Offset::default()] }
    }

    async fn create(&mut self, new: Name) {
        if self.names.insert(new.clone()) {
            for descriptor in &mut self.descriptors {
                descriptor.created_since.insert(new.clone());
            }
            let made = self.volume.client.meta().create(self.dir, new, inode(NewKind::File), IfExists::Fail);
            made.await.expect("creates");
        }
    }

    async fn run(&mut self, step: DirectoryStep) {
        match step {
            DirectoryStep::Create(number) => self.create(name(format!("f{number:02}"))).await,
            DirectoryStep::Remove(number) => {
                let old = name(format!("f{number:02}"));
                if self.names.remove(&old) {
                    self.volume.client.meta().unlink(self.dir, old).await.expect("removes");
                }
            }
            DirectoryStep::Read { descriptor, room, used } => self.read(descriptor, room, used).await,
            DirectoryStep::Seek { descriptor, offset } => {
                let at = self.sent[offset % self.sent.len()].clone();
                let descriptor = &mut self.descriptors[descriptor];
                (descriptor.at, descriptor.is_continuing) = (at, false);
            }
            DirectoryStep::Reopen { descriptor } => {
                let descriptor = &mut self.descriptors[descriptor];
                self.volume.handles.remove(descriptor.handle);
                (descriptor.handle, descriptor.is_continuing) = (insert_dir(self.volume, self.dir), false);
            }
        }
    }

    /// Continues the listing, and checks that the reply skips no name.
    async fn read(&mut self, number: usize, room: usize, used: usize) {
        let DirectoryModel { volume, names, descriptors, sent, .. } = self;
        let Descriptor { handle, at, is_continuing, created_since } = &mut descriptors[number];
        let mut reply = reply(volume, *handle, at.number, room).await;
        let found: Vec<&Name> = reply.iter().filter_map(|entry| entry.name.as_ref()).collect();
        assert!(found.is_sorted() && found.iter().all(|name| names.contains(name)), "{found:?} of {names:?}");
        let starts_again = found.first().is_some_and(|first| at.name.as_ref().is_some_and(|name| *first <= name));
        let is_gone = at.name.as_ref().is_some_and(|name| !names.contains(name));
        assert!(!starts_again || (is_gone && !*is_continuing), "after {at:?} came {found:?}");
        let has_only_dots = found.is_empty() && !reply.is_empty();
        let is_due = |name: &&Name| {
            let is_after = starts_again || at.name.as_ref().is_none_or(|at| *name > at);
            is_after && found.last().is_none_or(|last| name < last) && !created_since.contains(name)
        };
        let mut skipped = names.iter().filter(is_due).filter(|name| !found.contains(name));
        assert!(has_only_dots || skipped.next().is_none(), "after {at:?} came {found:?} of {names:?}");
        reply.truncate(used);
        if let Some(last) = reply.last() {
            (*at, *is_continuing) = (last.clone(), true);
        }
        sent.extend(reply);
    }
}

/// A volume of a cluster in memory. With a lease, it may send entries of pages that it fetched earlier.
fn volume(runtime: &Runtime, has_lease: bool) -> Volume {
    let meta = Arc::new(StandaloneMetaStore::with_nodes(6));
    let client = runtime.block_on(Client::builder().build_with(meta, Arc::new(MemoryStores::with_nodes(6))));
    let client = client.expect("a client");
    if has_lease {
        let meta = client.meta().clone();
        let seen = runtime.block_on(meta.watch(None)).expect("watches").upto;
        runtime.spawn(async move {
            let mut seen = Some(seen);
            while let Ok(changes) = meta.watch(seen).await {
                seen = Some(changes.upto);
            }
        });
    }
    let volume = Volume::new(VolumeSettings::for_tests());
    volume.client.connect(client);
    volume
}

#[test]
fn a_listing_skips_no_entry_while_others_are_created_and_removed() {
    let runtime = Runtime::new().expect("a runtime");
    for has_lease in [false, true] {
        let volume = volume(&runtime, has_lease);
        let cases = Cell::new(0);
        let mut runner = TestRunner::new(Config { cases: 60, failure_persistence: None, ..Config::default() });
        let steps = prop::collection::vec(step(), 1..80);
        let result = runner.run(&steps, |steps| {
            cases.set(cases.get() + 1);
            runtime.block_on(async {
                let mut listed = DirectoryModel::new(&volume, &cases.get().to_string()).await;
                for number in (0..40).step_by(2) {
                    listed.create(name(format!("f{number:02}"))).await;
                }
                listed.descriptors.iter_mut().for_each(|descriptor| descriptor.created_since.clear());
                for step in steps {
                    listed.run(step).await;
                }
            });
            Ok(())
        });
        result.unwrap_or_else(|error| panic!("with a lease: {has_lease}; {error}"));
    }
}

#[test]
fn names_with_the_same_hash_are_all_listed() {
    let (one, other) = (name(";G0rm~k9"), name("vppwvjbq"));
    assert_eq!(offset_after(&one), offset_after(&other));
    let runtime = Runtime::new().expect("a runtime");
    let volume = volume(&runtime, false);
    runtime.block_on(async {
        for (room, used) in (1..9).flat_map(|room| (1..=room).map(move |used| (room, used))) {
            let mut listed = DirectoryModel::new(&volume, &format!("{room}-{used}")).await;
            for name in [one.clone(), other.clone()].into_iter().chain(["a", "b", "w", "x", "y", "z"].map(name)) {
                listed.create(name).await;
            }
            let (mut found, mut offset) = (BTreeSet::new(), 0);
            for replies in 0.. {
                assert!(replies < 40, "{room} {used}: the listing does not end");
                let mut reply = reply(&volume, listed.descriptors[0].handle, offset, room).await;
                reply.truncate(used);
                let Some(last) = reply.last() else { break };
                offset = last.number;
                found.extend(reply.into_iter().filter_map(|entry| entry.name));
            }
            assert_eq!(found, listed.names, "{room} {used}");
        }
    });
}

/// The names in a reply with room for two entries, as a read-only mount requests it, and the next offset.
async fn reply_without_handle(volume: &Volume, dir: InodeId, mut offset: u64) -> (Vec<Name>, u64) {
    let mut names = Vec::new();
    let (first, listed) = (offset, OpenDir::without_handle(dir));
    let take = |entry: ReaddirEntry<'_>| {
        let is_full = names.len() == 2;
        if !is_full {
            names.extend(Name::new(entry.name));
            offset = entry.next;
        }
        is_full
    };
    volume.read_dir(&listed, first, take).await.expect("lists");
    (names, offset)
}

/// More listers than shared pages, each at another place.
#[test]
fn many_listers_without_handles_need_no_more_than_a_request_per_reply() {
    const LISTERS: usize = 100;
    let runtime = Runtime::new().expect("a runtime");
    let volume = volume(&runtime, true);
    runtime.block_on(async {
        let mut listed = DirectoryModel::new(&volume, "large").await;
        for number in 0..300 {
            listed.create(name(format!("f{number:03}"))).await;
        }
        let queries = || volume.client.request_stats().metadata_reads.requests + volume.client.meta().remembered();
        let (before, mut replies) = (queries(), 0);
        let mut listers = vec![(Vec::new(), 0); LISTERS];
        for round in 0..LISTERS + 300 {
            for (found, offset) in listers.iter_mut().take(round + 1).filter(|(found, _)| found.len() < 300) {
                let (names, next) = reply_without_handle(&volume, listed.dir, *offset).await;
                found.extend(names);
                (*offset, replies) = (next, replies + 1);
            }
            // As if files were added all the time.
            if round % 10 == 0 {
                volume.listings.lock().changed(listed.dir);
            }
        }
        assert!(listers.iter().all(|(found, _)| found.iter().eq(&listed.names)));
        // The first reply also asks for the parent.
        assert!(queries() - before <= replies + LISTERS as u64, "{} for {replies} replies", queries() - before);
    });
}

#[test]
fn a_listing_without_a_handle_continues_after_a_change_with_the_new_entries() {
    let runtime = Runtime::new().expect("a runtime");
    let volume = volume(&runtime, true);
    runtime.block_on(async {
        let mut listed = DirectoryModel::new(&volume, "changed").await;
        for number in [1, 2, 4] {
            listed.run(DirectoryStep::Create(number)).await;
        }
        let (first, offset) = reply_without_handle(&volume, listed.dir, 0).await;
        assert_eq!(first, ["f01", "f02"].map(name));
        listed.run(DirectoryStep::Remove(2)).await;
        listed.run(DirectoryStep::Create(3)).await;
        volume.listings.lock().changed(listed.dir);
        assert_eq!(reply_without_handle(&volume, listed.dir, offset).await.0, ["f03", "f04"].map(name));
    });
}
