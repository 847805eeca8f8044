//! Tests of the file system over a cluster in memory, without a kernel.

use super::*;
use crate::fs::caller::Caller;
use crate::fs::kernel_cache::KernelNotifier;
use std::io;
use torchfs_core::Version;
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::meta::{ChangedObject, NewKind};
use torchfs_protocol::shard::memory::MemoryStores;

/// Records which inodes were invalidated.
#[derive(Clone, Debug, Default)]
struct RecordingNotifier(Arc<Mutex<Vec<InodeId>>>);

impl RecordingNotifier {
    fn take_invalidated(&self) -> Vec<InodeId> {
        std::mem::take(&mut *self.0.lock())
    }
}

impl KernelNotifier for RecordingNotifier {
    fn invalidate_inode(&self, ino: InodeId, _offset: i64, _len: i64) -> io::Result<()> {
        self.0.lock().push(ino);
        Ok(())
    }

    fn invalidate_name(&self, _parent: InodeId, _name: &Name) -> io::Result<()> {
        Ok(())
    }

    fn expire_name(&self, _parent: InodeId, _name: &Name) -> io::Result<()> {
        Ok(())
    }

    fn expire_all_names(&self) -> io::Result<()> {
        Ok(())
    }

    fn store_pages(&self, _ino: InodeId, _pages: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

/// A mount, its kernel, and a client on another machine.
async fn mount() -> (Volume, RecordingNotifier, Client) {
    let (meta, stores) = (Arc::new(StandaloneMetaStore::with_nodes(6)), Arc::new(MemoryStores::with_nodes(6)));
    let client = Client::builder().build_with(meta.clone(), stores.clone()).await.expect("a client");
    let other = Client::builder().build_with(meta, stores).await.expect("a client");
    let (volume, kernel) = (Volume::new(VolumeSettings::for_tests()), RecordingNotifier::default());
    volume.client.connect(client);
    volume.kernel.notifier.set(Box::new(kernel.clone())).expect("the first");
    (volume, kernel, other)
}

fn open_request(access: AccessMode) -> OpenRequest {
    OpenRequest {
        id: 2,
        truncate: false,
        access,
        is_readable: true,
        is_executed: false,
        caller: Caller::default(),
        ids: (0, 0),
    }
}

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

fn new_file() -> NewInode {
    NewInode { kind: NewKind::File, mode: 0o644, uid: 0, gid: 0, mtime: None }
}

#[tokio::test]
async fn a_written_file_is_visible_to_others_after_close_and_stays_readable_without_a_name() {
    let (volume, _, other) = mount().await;
    let created = volume.create(InodeId::ROOT, name("new"), new_file(), open_request(AccessMode::Write)).await;
    let (attr, opened) = created.expect("created");
    let caller = Caller::default().into();
    volume.write(opened.handle, WritePosition::Offset(0), "content".into(), Some(caller)).await.expect("written");
    assert_eq!(volume.attr(attr.ino).await.expect("attributes").0.size, 7, "visible on this mount at once");
    assert_eq!(other.read_file("/new").await.expect("read"), "", "visible to other clients only after close(2)");
    volume.flush(opened.handle, caller).await.expect("committed");
    assert_eq!(other.read_file("/new").await.expect("read"), "content");

    volume
        .rename((InodeId::ROOT, name("new")), (InodeId::ROOT, name("old")), RenameMode::Replace, Caller::default())
        .await
        .expect("renamed");
    assert_eq!(volume.lookup(InodeId::ROOT, name("old")).await.expect("found").ino, attr.ino);
    volume.unlink(InodeId::ROOT, name("old")).await.expect("removed");
    assert_eq!(volume.read(opened.handle, 0, 100).await.expect("read"), "content");
    volume.release(opened.handle).await.expect("closed");
    assert_eq!(
        volume.lookup(InodeId::ROOT, name("old")).await.expect_err("it has no name").kind(),
        ErrorKind::NotFound
    );
}

#[tokio::test]
async fn an_open_file_follows_a_commit_of_another_client_and_the_kernel_drops_its_pages() {
    let (volume, kernel, other) = mount().await;
    other.write_file("/log", "one").await.expect("written");
    let attr = volume.lookup(InodeId::ROOT, name("log")).await.expect("found");
    let handle = volume.open(attr.ino, open_request(AccessMode::Read)).await.expect("opened").handle;
    assert_eq!(volume.read(handle, 0, 100).await.expect("read"), "one");
    kernel.take_invalidated();

    let writer = other.open_inode(attr.ino).await.expect("opened");
    writer.write_at(3, ", two".into()).await.expect("written");
    writer.close().await.expect("committed");
    volume.refresh(attr.ino).await;
    volume.kernel.pages_dropped(attr.ino).await;
    assert_eq!(volume.read(handle, 0, 100).await.expect("read"), "one, two");
    assert!(kernel.take_invalidated().contains(&attr.ino));
    assert!(volume.attr(attr.ino).await.expect("attributes").0.version > Version::NEW);
}

#[tokio::test]
async fn a_file_of_a_snapshot_opens_only_for_reading() {
    let (volume, _, other) = mount().await;
    other.write_file("/labels", "cat").await.expect("written");
    other.create_snapshot("/", "v1").await.expect("made");
    let root = volume.lookup(InodeId::ROOT, name("@v1")).await.expect("found").ino;
    let ino = volume.lookup(root, name("labels")).await.expect("found").ino;
    let handle = volume.open(ino, open_request(AccessMode::Read)).await.expect("opened").handle;
    let refusals = [
        volume.open(ino, open_request(AccessMode::Write)).await.err(),
        volume.open(ino, OpenRequest { truncate: true, ..open_request(AccessMode::Read) }).await.err(),
        volume.set_attr(ino, Some(0), None, AttrChange::default()).await.err(),
        volume.create(root, name("new"), new_file(), open_request(AccessMode::Write)).await.err(),
    ];
    assert_eq!(refusals.map(|error| error.map(|error| error.kind())), [Some(ErrorKind::ReadOnly); 4]);
    assert_eq!(volume.read(handle, 0, 100).await.expect("read"), "cat");
}

/// An invalidation would let the kernel ignore the first attributes, and refuse access to ordinary users.
#[tokio::test]
async fn the_root_is_not_invalidated_before_the_kernel_has_its_attributes() {
    let (volume, _, _) = mount().await;
    let is_invalidated = || volume.kernel.is_cached(&ChangedObject::Inode(InodeId::ROOT));
    assert_eq!(volume.attr(InodeId::ROOT).await.expect("attributes").1, Duration::ZERO);
    assert!(!is_invalidated() && volume.kernel.inodes().is_empty());

    volume.lookup(InodeId::ROOT, name("missing")).await.expect_err("the root is empty");
    assert_eq!(volume.attr(InodeId::ROOT).await.expect("attributes").1, volume.kernel.ttl);
    assert_eq!(volume.kernel.inodes(), [InodeId::ROOT]);
}

#[tokio::test]
async fn the_open_of_a_replaced_file_is_sent_back_once_and_its_readers_continue() {
    let (volume, _, other) = mount().await;
    let ino = other.write_file("/model", "old").await.expect("written").ino;
    let open =
        async |thread| volume.open(ino, OpenRequest { caller: Caller(thread), ..open_request(AccessMode::Read) }).await;
    let handle = open(0).await.expect("opened").handle;
    other.write_file("/model", "new").await.expect("written");
    for (thread, is_sent_back) in [(1, true), (2, true), (1, false), (1, true), (0, true), (0, false), (0, false)] {
        assert_eq!(open(thread).await.err().map(|error| error.kind()), is_sent_back.then_some(ErrorKind::Stale));
    }
    assert_eq!(volume.read(handle, 0, 100).await.expect("read"), "old");
}
