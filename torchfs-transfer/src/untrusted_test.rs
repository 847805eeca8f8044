//! Tests of copies from and to directories of another user, who replaces entries during the copy.

use crate::local_file::{
    CreatedEntry, DatalessEntry, FetchedPiece, FileMetadata, LocalFile, create_directory, finish_directory, make,
    write_pieces,
};
use crate::local_tree::LocalTree;
use crate::options::ExistingPermissions;
use crate::rig_test::{self, TransferRig, exact, write};
use crate::walk::{OwnerPolicy, SourceTree, WalkEvent, Walker};
use crate::{TreeOptions, TreeReport, get_tree, put_stream, put_tree};
use bytes::Bytes;
use std::fs::Permissions;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use torchfs_core::ErrorKind;
use torchfs_protocol::meta::{Attr, AttrChange, FileKind, IfExists, Name, NewInode, NewKind};

/// A destination, and a directory that only its owner should access.
struct AttackFixture {
    _temporary: TempDir,
    destination: PathBuf,
    secret: PathBuf,
}

impl AttackFixture {
    fn new() -> Self {
        let temporary = tempfile::tempdir().expect("a directory");
        let paths = ["destination", "secret"].map(|name| temporary.path().join(name));
        paths.iter().for_each(|path| std::fs::create_dir(path).expect("makes a directory"));
        let [destination, secret] = paths;
        write(secret.join("f"), "root only");
        AttackFixture { _temporary: temporary, destination, secret }
    }

    /// Replaces a directory in the destination by a link to the secret directory.
    fn swap(&self, name: &str) {
        let path = self.destination.join(name);
        std::fs::rename(&path, self.destination.join("moved away")).expect("renames");
        symlink(&self.secret, path).expect("links");
    }

    #[track_caller]
    fn assert_secret_untouched(&self) {
        let found = std::fs::metadata(self.secret.join("f")).expect("is there");
        assert_eq!(std::fs::read(self.secret.join("f")).expect("reads"), b"root only");
        assert_eq!(found.nlink(), 1);
        assert_eq!(std::fs::read_dir(&self.secret).expect("lists").count(), 1, "something was made there");
    }
}

fn metadata(kind: FileKind) -> FileMetadata {
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let attr = Attr { mode: 0o755, uid, gid, size: 3, ..rig_test::attr(2, kind) };
    FileMetadata { attr, xattrs: Vec::new(), existing_permissions: ExistingPermissions::Keep }
}

fn finish(file: &Arc<LocalFile>) -> torchfs_core::Result<u64> {
    let piece = FetchedPiece { file: Arc::clone(file), offset: 0, data: Ok(Bytes::from_static(b"new")) };
    write_pieces(vec![piece], &Default::default()).pop().expect("settled").result
}

#[test]
fn get_does_not_write_through_a_link_that_replaced_a_directory() {
    let fixture = AttackFixture::new();
    let (tree, d) = (Arc::new(LocalTree::new(&fixture.destination).unwrap()), fixture.destination.join("d"));
    let CreatedEntry::Directory { new: Some(new), .. } =
        create_directory(&tree, d.clone(), metadata(FileKind::Directory))
    else {
        panic!("a new directory")
    };
    let file = |name| Arc::new(LocalFile::new(tree.clone(), d.join(name), metadata(FileKind::File), 1));
    let (first, second) = (file("first"), file("f"));
    finish(&first).expect("writes");
    fixture.swap("d");

    assert_eq!(finish(&second).expect_err("a link").kind(), ErrorKind::NotDirectory);
    for plain in [
        DatalessEntry::Directory(d.join("g"), metadata(FileKind::Directory)),
        DatalessEntry::Symlink(d.join("f"), metadata(FileKind::Symlink).attr, b"x".to_vec()),
        DatalessEntry::Special(d.join("f"), metadata(FileKind::Fifo).attr),
    ] {
        let Some(CreatedEntry::Other(_, Err(error))) = make(&tree, plain) else { panic!("made behind a link") };
        assert_eq!(error.kind(), ErrorKind::NotDirectory, "{error}");
    }
    assert_eq!(first.link(&d.join("f")).expect_err("a link").kind(), ErrorKind::NotDirectory);
    assert!(finish_directory(&tree, &new).is_err());
    fixture.assert_secret_untouched();
}

/// With the owner and mode of the copy, another directory or file at that path would become accessible to everyone.
#[test]
fn get_does_not_change_the_owner_of_a_replacement() {
    let fixture = AttackFixture::new();
    let (tree, d) = (Arc::new(LocalTree::new(&fixture.destination).unwrap()), fixture.destination.join("d"));
    let CreatedEntry::Directory { new: Some(new), .. } =
        create_directory(&tree, d.clone(), metadata(FileKind::Directory))
    else {
        panic!("a new directory")
    };
    std::fs::rename(&d, fixture.destination.join("moved away")).unwrap();
    std::fs::rename(&fixture.secret, &d).unwrap();
    std::fs::set_permissions(&d, Permissions::from_mode(0o700)).unwrap();
    assert_eq!(finish_directory(&tree, &new).expect_err("another directory").kind(), ErrorKind::Conflict);
    assert_eq!(std::fs::metadata(&d).unwrap().mode() & 0o777, 0o700);

    let path = fixture.destination.join("first");
    let first = Arc::new(LocalFile::new(tree, path.clone(), metadata(FileKind::File), 1));
    finish(&first).expect("writes");
    std::fs::rename(d.join("f"), &path).unwrap();
    let second = fixture.destination.join("second");
    assert_eq!(first.link(&second).expect_err("another file").kind(), ErrorKind::Conflict);
    assert!(second.symlink_metadata().is_err());
}

/// Copies a whole tree while another thread swaps links in and out as fast as it can.
#[tokio::test(flavor = "multi_thread")]
async fn get_never_leaves_the_destination_while_links_are_swapped_in() {
    let (fixture, source) = (AttackFixture::new(), tempfile::tempdir().unwrap());
    for number in 0..20 {
        let directory = source.path().join(format!("{number}"));
        std::fs::create_dir(&directory).unwrap();
        write(directory.join("f"), "of the copy");
    }
    let rig = TransferRig::new().await;
    rig.put(source.path(), "/t").await;
    let stop = Arc::new(AtomicBool::new(false));
    let attacker = std::thread::spawn({
        let (stop, destination, secret) = (stop.clone(), fixture.destination.clone(), fixture.secret.clone());
        move || {
            while !stop.load(Relaxed) {
                for number in 0..20 {
                    let (path, away) = (destination.join(format!("{number}")), destination.join(format!("x{number}")));
                    if std::fs::rename(&path, &away).is_ok() {
                        let _ = symlink(&secret, &path);
                        std::thread::yield_now();
                        let _ = std::fs::remove_file(&path);
                        let _ = std::fs::rename(&away, &path);
                    }
                }
            }
        }
    });
    for _ in 0..10 {
        // Failed files are reported. The test checks only that nothing was written outside.
        let _ = get_tree(&rig.client, "/t", &fixture.destination, exact()).await;
    }
    stop.store(true, Relaxed);
    attacker.join().unwrap();
    fixture.assert_secret_untouched();
}

#[tokio::test]
async fn get_replaces_links_pipes_and_setuid_files_instead_of_writing_to_them() {
    let (fixture, source) = (AttackFixture::new(), tempfile::tempdir().unwrap());
    let names = ["link", "pipe", "setuid"];
    names.iter().for_each(|name| write(source.path().join(name), "new"));
    let at = |name| fixture.destination.join(name);
    symlink(fixture.secret.join("f"), at("link")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, at("pipe"), rustix::fs::Mode::RUSR).unwrap();
    write(at("setuid"), "old");
    std::fs::set_permissions(at("setuid"), Permissions::from_mode(0o4755)).unwrap();

    let rig = TransferRig::new().await;
    rig.put(source.path(), "/t").await;
    rig.get("/t", &fixture.destination).await;
    // A single file is handled in the same way.
    symlink(fixture.secret.join("f"), at("single")).unwrap();
    rig.get("/t/link", &at("single")).await;
    for name in names.into_iter().chain(["single"]) {
        let found = std::fs::symlink_metadata(at(name)).unwrap();
        assert!(found.is_file() && found.mode() & 0o6000 == 0, "{name}: {:o}", found.mode());
        assert_eq!(std::fs::read(at(name)).unwrap(), b"new");
    }
    fixture.assert_secret_untouched();
}

#[tokio::test]
async fn get_restores_setuid_programs_and_devices_only_if_asked() {
    let rig = TransferRig::new().await;
    let root = rig.client.mkdir("/t").await.unwrap().ino;
    let setgid = rig.client.mkdir("/t/directory").await.unwrap().ino;
    let change = AttrChange { mode: Some(0o2775), ..Default::default() };
    rig.client.vfs().set_attr_inode(setgid, change).await.unwrap();
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    for (name, kind, mode) in [
        ("program", NewKind::File, 0o6777),
        ("null", NewKind::CharDevice(0x103), 0o666),
        ("disk", NewKind::BlockDevice(0x700), 0o666),
        ("pipe", NewKind::Fifo, 0o666),
    ] {
        let inode = NewInode { kind, mode, uid, gid, mtime: None };
        rig.client.meta().create(root, Name::new(name).unwrap(), inode, IfExists::Fail).await.unwrap();
    }
    let local = tempfile::tempdir().unwrap();
    let get = async |name: &str, options| {
        let path = local.path().join(name);
        let report: TreeReport = get_tree(&rig.client, "/t", &path, options).await.unwrap();
        assert!(report.failed.is_empty(), "{:?}", report.failed);
        (path, report)
    };
    let mode = |path: &Path| std::fs::symlink_metadata(path).unwrap().mode() & 0o7777;

    let (safe, report) = get("safe", TreeOptions::default()).await;
    assert_eq!((report.setuid_removed, report.devices_skipped), (2, 2));
    assert_eq!((mode(&safe.join("program")), mode(&safe.join("directory"))), (0o755, 0o755));
    assert!(!safe.join("null").exists() && !safe.join("disk").exists());
    assert!(std::fs::symlink_metadata(safe.join("pipe")).unwrap().file_type().is_fifo());

    if !rustix::process::geteuid().is_root() {
        torchfs_skip::skip("only root may make devices");
        return;
    }
    let (all, report) = get("all", exact()).await;
    assert_eq!((report.setuid_removed, report.devices_skipped), (0, 0));
    assert_eq!((mode(&all.join("program")), mode(&all.join("directory"))), (0o6777, 0o2775));
    assert!(std::fs::symlink_metadata(all.join("null")).unwrap().file_type().is_char_device());
    assert_eq!(mode(&all.join("null")), 0o666);
}

#[test]
fn put_does_not_read_through_a_link_that_replaced_a_directory() {
    let fixture = AttackFixture::new();
    std::fs::create_dir(fixture.destination.join("a")).unwrap();
    write(fixture.destination.join("a/f"), "own");
    write(fixture.destination.join("b"), "own");
    let source = Arc::new(SourceTree::new(&fixture.destination, OwnerPolicy::Fixed(1, 1)).unwrap());
    // The channel holds one entry. With `a` in it, the walker waits to send `b`, and lists `a` only after that.
    let (sender, mut found) = tokio::sync::mpsc::channel(1);
    let walk = std::thread::spawn({
        let path = fixture.destination.clone();
        move || Walker::new(source, sender).walk(&path, Name::new("t").unwrap())
    });
    assert!(matches!(found.blocking_recv(), Some(WalkEvent::Entry(_))));
    let deadline = Instant::now() + Duration::from_secs(60);
    while found.is_empty() {
        assert!(Instant::now() < deadline, "the walker does not go on");
        std::thread::yield_now();
    }
    fixture.swap("a");
    let Some(WalkEvent::Entry(a)) = found.blocking_recv() else { panic!("the directory was there") };
    assert_eq!(a.name, Name::new("a").unwrap());
    let rest: Vec<WalkEvent> = std::iter::from_fn(|| found.blocking_recv()).collect();
    walk.join().unwrap();
    let [WalkEvent::Entry(b), WalkEvent::Failed(path, error)] = &rest[..] else { panic!("{rest:?}") };
    assert_eq!((&b.path, path), (&fixture.destination.join("b"), &fixture.destination.join("a")));
    assert_eq!(error.kind(), ErrorKind::NotDirectory);
}

#[tokio::test]
async fn copies_have_the_permissions_that_the_umask_leaves() {
    let local = tempfile::tempdir().unwrap();
    let source = local.path().join("s");
    std::fs::create_dir(&source).unwrap();
    write(source.join("f"), "x");
    std::fs::set_permissions(source.join("f"), Permissions::from_mode(0o666)).unwrap();
    std::fs::set_permissions(&source, Permissions::from_mode(0o777)).unwrap();
    let rig = TransferRig::with_umask(0o027).await;
    let client = &rig.client;
    put_tree(client, &source, "/copy", TreeOptions::default()).await.unwrap();
    rig.put(&source, "/exact").await;
    client.mkdir_all("/made/here").await.unwrap();
    put_stream(client, &b"x"[..], "/made/stream", 0o666).await.unwrap();
    client.write_file("/made/whole", "x").await.unwrap();
    let modes = [
        ("/copy", 0o750),
        ("/copy/f", 0o640),
        ("/exact", 0o777),
        ("/exact/f", 0o666),
        ("/made", 0o750),
        ("/made/here", 0o750),
        ("/made/stream", 0o640),
        ("/made/whole", 0o640),
    ];
    for (path, mode) in modes {
        assert_eq!(client.stat(path).await.unwrap().mode, mode, "{path}");
    }
    get_tree(client, "/exact", &local.path().join("back"), TreeOptions::default()).await.unwrap();
    let mode = |path| std::fs::metadata(local.path().join(path)).unwrap().mode() & 0o7777;
    assert_eq!((mode("back"), mode("back/f")), (0o750, 0o640));
}

#[tokio::test]
async fn a_private_file_that_a_copy_replaces_stays_private() {
    let local = tempfile::tempdir().unwrap();
    let source = local.path().join("s");
    std::fs::create_dir(&source).unwrap();
    write(source.join("f"), "renewed");
    std::fs::set_permissions(source.join("f"), Permissions::from_mode(0o644)).unwrap();
    let rig = TransferRig::new().await;
    let client = &rig.client;
    let private = AttrChange { mode: Some(0o600), uid: Some(7), gid: Some(8), ..AttrChange::default() };
    client.mkdir_all("/t").await.unwrap();
    for path in ["/one", "/stream", "/t/f"] {
        let ino = client.write_file(path, "secret").await.unwrap().ino;
        client.vfs().set_attr_inode(ino, private.clone()).await.unwrap();
    }
    put_tree(client, &source.join("f"), "/one", TreeOptions::default()).await.unwrap();
    put_stream(client, &b"renewed"[..], "/stream", 0o666).await.unwrap();
    put_tree(client, &source, "/t", TreeOptions::default()).await.unwrap();
    for path in ["/one", "/stream", "/t/f"] {
        let found = client.stat(path).await.unwrap();
        assert_eq!((found.mode, found.uid, found.gid), (0o600, 7, 8), "{path}");
        assert_eq!(client.read_file(path).await.unwrap(), "renewed");
    }
    rig.put(&source, "/t").await;
    assert_eq!(client.stat("/t/f").await.unwrap().mode, 0o644, "that of the source was asked for");

    let back = local.path().join("back");
    write(&back, "secret");
    std::fs::set_permissions(&back, Permissions::from_mode(0o600)).unwrap();
    let mode = || std::fs::metadata(&back).unwrap().mode() & 0o7777;
    get_tree(client, "/t/f", &back, TreeOptions::default()).await.unwrap();
    assert_eq!((mode(), std::fs::read(&back).unwrap()), (0o600, b"renewed".to_vec()));
    rig.get("/t/f", &back).await;
    assert_eq!(mode(), 0o644, "that of the source was asked for");
}

#[test]
fn a_file_that_another_user_prepared_in_a_shared_directory_does_not_get_the_copy() {
    if !rustix::process::geteuid().is_root() {
        torchfs_skip::skip("only root may give files to another user");
        return;
    }
    let fixture = AttackFixture::new();
    let path = fixture.destination.join("f");
    let copy = || {
        let _ = std::fs::remove_file(&path);
        write(&path, "old");
        std::fs::set_permissions(&path, Permissions::from_mode(0o604)).unwrap();
        std::os::unix::fs::chown(&path, Some(1234), Some(1234)).unwrap();
        let tree = Arc::new(LocalTree::new(&fixture.destination).unwrap());
        finish(&Arc::new(LocalFile::new(tree, path.clone(), metadata(FileKind::File), 1))).unwrap();
        let found = std::fs::metadata(&path).unwrap();
        (found.mode() & 0o7777, found.uid(), found.gid())
    };
    assert_eq!(copy(), (0o604, 1234, 1234), "in a directory of ours it is theirs on purpose");
    std::fs::set_permissions(&fixture.destination, Permissions::from_mode(0o1777)).unwrap();
    assert_eq!(copy(), (0o755, 0, 0));
}
