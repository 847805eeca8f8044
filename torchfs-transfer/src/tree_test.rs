//! Tests of copying trees in and out, over in-memory stores.

use crate::rig_test::{TransferRig, assert_same, bytes, exact, visible_entries, write};
use crate::{SourceLink, TreeOptions, get_stream, get_tree, put_stream, put_tree};
use proptest::prelude::*;
use std::ffi::OsStr;
use std::fs::{File, FileTimes, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};
use torchfs_core::ErrorKind;
use torchfs_protocol::shard::fault::Fault;

pub fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

pub fn set_mtime(path: &Path, seconds: u64, nanos: u32) {
    let time = SystemTime::UNIX_EPOCH + Duration::new(seconds, nanos);
    File::open(path).unwrap().set_times(FileTimes::new().set_modified(time)).unwrap();
}

fn make_directory(path: PathBuf) -> PathBuf {
    std::fs::create_dir_all(&path).unwrap();
    path
}

/// Creates a tree with every kind of entry.
pub fn create_mixed_tree(root: &Path) {
    let names: [&[u8]; 7] =
        [b"with space", b"new\nline", b"\xff\xfe\x80", &[b'n'; 255], b"-rf", b"...", "ünï".as_bytes()];
    for (seed, name) in names.iter().enumerate() {
        write(root.join(OsStr::from_bytes(name)), bytes(seed as u64, 1000 * seed));
        write(make_directory(root.join("folders").join(OsStr::from_bytes(name))).join("x"), name);
    }
    for number in 0..3000 {
        let make_directory = make_directory(root.join(format!("small/{}", number % 13)));
        write(make_directory.join(format!("{number}")), bytes(number, (number * 7919 % 9000) as usize));
    }
    let mut deep = root.join("deep");
    (0..60).for_each(|level| deep.push(format!("level{level}")));
    write(make_directory(deep).join("bottom"), "bottom");
    write(root.join("large"), bytes(1, 40 << 20));
    write(root.join("exactly one stripe"), bytes(2, 16 << 20));
    write(root.join("largest that is packed"), bytes(3, 1 << 20));
    write(root.join("smallest that is not"), bytes(4, (1 << 20) + 1));
    write(root.join("small/shared"), "shared");
    std::fs::hard_link(root.join("small/shared"), root.join("again")).unwrap();
    std::fs::hard_link(root.join("small/shared"), root.join("small/0/again")).unwrap();
    std::fs::hard_link(root.join("large"), root.join("large again")).unwrap();
    symlink("small/1", root.join("link")).unwrap();
    symlink("/nowhere\nat all", root.join("dangling")).unwrap();
    symlink("loop", root.join("loop")).unwrap();
    let sparse = File::create(root.join("sparse")).unwrap();
    sparse.write_all_at(&bytes(5, 10_000), 0).unwrap();
    sparse.write_all_at(&bytes(6, 3 << 20), 5 << 20).unwrap();
    sparse.set_len(64 << 20).unwrap();
    File::create(root.join("one hole")).unwrap().set_len(1 << 30).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, root.join("pipe"), rustix::fs::Mode::RUSR).unwrap();
    std::os::unix::net::UnixListener::bind(root.join("socket")).unwrap();
    for mode in [0o000, 0o4755, 0o2711, 0o1777, 0o444] {
        write(root.join(format!("{mode:o}")), "x");
        set_mode(&root.join(format!("{mode:o}")), mode);
        set_mode(&make_directory(root.join(format!("folder {mode:o}"))), mode | 0o700);
    }
    set_mtime(&root.join("large"), 1_000_000_000, 123_456_789);
    set_mtime(&root.join("folders/-rf"), 1, 5);
    set_mtime(&root.join("deep"), 77, 0);
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::chown(root.join("large"), Some(1234), Some(5678)).unwrap();
        std::os::unix::fs::lchown(root.join("dangling"), Some(1234), Some(5678)).unwrap();
        std::os::unix::fs::chown(root.join("folders"), Some(12), Some(34)).unwrap();
    } else {
        std::fs::remove_file(root.join("0")).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn a_tree_with_every_kind_of_entry_is_copied_exactly() {
    let local = tempfile::tempdir().unwrap();
    let (source, back) = (local.path().join("source"), local.path().join("back"));
    create_mixed_tree(&make_directory(source.clone()));
    let rig = TransferRig::new().await;
    let options = exact();
    let put = put_tree(&rig.client, &source, "/tree", options.clone()).await.unwrap();
    assert!(put.failed.is_empty(), "{:?}", put.failed);

    let status = rig.client.status().await.unwrap();
    assert!((3..20).contains(&status.stripes), "{} stripes for {} files", status.stripes, status.files);
    assert_eq!(status.files, put.files);
    assert!(put.files > 3000);
    assert!(status.stored_bytes < 150 << 20, "holes were stored: {}", status.stored_bytes);
    assert_eq!(options.progress.files.load(Relaxed), options.progress.files_total.load(Relaxed));
    assert_eq!(options.progress.bytes.load(Relaxed), options.progress.bytes_total.load(Relaxed));

    rig.reads();
    let options = exact();
    let get = get_tree(&rig.client, "/tree", &back, options.clone()).await.unwrap();
    assert!(get.failed.is_empty(), "{:?}", get.failed);
    // A busy machine cuts large reads into more requests, and hedges some.
    let reads = rig.reads() as u64;
    assert!(reads < get.files / 4, "{reads} reads: small files were fetched one by one");
    assert_same(&source, &back);
    assert_eq!(
        (get.files, get.directories, get.others, get.bytes),
        (put.files, put.directories, put.others, put.bytes)
    );
    assert_eq!(options.progress.files.load(Relaxed), get.files);
    assert_eq!(options.progress.bytes.load(Relaxed), options.progress.bytes_total.load(Relaxed));
    for name in ["sparse", "one hole"] {
        let blocks = std::fs::metadata(back.join(name)).unwrap().blocks();
        assert!(blocks * 512 < 4 << 20, "{name}: {blocks} blocks");
    }
}

/// Sets an attribute. Returns whether the file system supports it.
pub fn set_xattr(path: &Path, name: &str, value: &[u8]) -> bool {
    match rustix::fs::lsetxattr(path, name, value, rustix::fs::XattrFlags::empty()) {
        Ok(()) => true,
        Err(rustix::io::Errno::NOTSUP) => false,
        Err(error) => panic!("{}: {error}", path.display()),
    }
}

#[tokio::test]
async fn user_attributes_are_copied() {
    let local = tempfile::tempdir().unwrap();
    let (source, back) = (local.path().join("source"), local.path().join("back"));
    make_directory(source.join("folder"));
    for name in ["plain", "labelled", "empty", "read only"] {
        write(source.join(name), if name == "empty" { "" } else { name });
    }
    if !set_xattr(&source.join("labelled"), "user.label", b"cat\0dog") {
        torchfs_skip::skip(&format!("no attributes in {}", source.display()));
        return;
    }
    set_xattr(&source.join("labelled"), "user.empty", b"");
    set_xattr(&source.join("labelled"), "user.a/b", b"a slash");
    for name in ["empty", "read only", "folder", "."] {
        set_xattr(&source.join(name), "user.label", name.as_bytes());
    }
    set_mode(&source.join("read only"), 0o444);
    std::fs::hard_link(source.join("labelled"), source.join("folder/again")).unwrap();

    let rig = TransferRig::new().await;
    rig.put(&source, "/t").await;
    let ino = rig.client.stat("/t/labelled").await.unwrap().ino;
    let name = torchfs_protocol::meta::XattrName::new("user.label").unwrap();
    assert_eq!(rig.client.meta().xattr(ino, name).await.unwrap(), b"cat\0dog");

    rig.get("/t", &back).await;
    assert_same(&source, &back);
    assert_eq!(visible_entries(&back)[Path::new("labelled")].xattrs.len(), 3, "the comparison sees them");
    rig.get("/t/labelled", &local.path().join("alone")).await;
    assert_eq!(
        visible_entries(&local.path().join("alone"))[Path::new("")].xattrs,
        visible_entries(&back)[Path::new("labelled")].xattrs
    );
    // An existing directory is filled but keeps its attributes.
    let there = make_directory(local.path().join("there"));
    rig.get("/t", &there).await;
    assert!(visible_entries(&there)[Path::new("")].xattrs.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn put_replaces_the_entries_of_an_existing_tree() {
    let local = tempfile::tempdir().unwrap();
    let (old, new) = (local.path().join("old"), local.path().join("new"));
    let (back, again) = (local.path().join("back"), local.path().join("again"));
    for (root, seed) in [(make_directory(old.clone()), 1), (make_directory(new.clone()), 100)] {
        for number in 0..40 {
            write(make_directory(root.join("d")).join(format!("{number}")), bytes(seed + number, 3000));
        }
        write(root.join("large"), bytes(seed, (2 << 20) + seed as usize));
        symlink(format!("target {seed}"), root.join("link")).unwrap();
        std::fs::hard_link(root.join("d/1"), root.join("same")).unwrap();
    }
    write(old.join("a link later"), "a file first");
    symlink("large", new.join("a link later")).unwrap();
    symlink("large", old.join("a file later")).unwrap();
    write(new.join("a file later"), "a file now");
    write(old.join("joined later"), "by itself");
    std::fs::hard_link(new.join("d/2"), new.join("joined later")).unwrap();

    let rig = TransferRig::new().await;
    rig.put(&old, "/t").await;
    rig.put(&new, "/t").await;
    rig.get("/t", &back).await;
    assert_same(&new, &back);
    // Copies again without changes.
    rig.put(&new, "/t").await;
    rig.get("/t", &again).await;
    assert_same(&new, &again);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn a_replaced_file_is_always_complete() {
    let local = tempfile::tempdir().unwrap();
    let sources: Vec<PathBuf> = (0..2).map(|seed| make_directory(local.path().join(format!("{seed}")))).collect();
    for (seed, source) in sources.iter().enumerate() {
        write(source.join("small"), bytes(seed as u64, 5000 + seed));
        write(source.join("large"), bytes(seed as u64, (17 << 20) + seed));
    }
    let rig = TransferRig::new().await;
    rig.put(&sources[0], "/t").await;
    let stop = Arc::new(AtomicBool::new(false));
    let reader = tokio::spawn({
        let (client, stop) = (rig.client.clone(), stop.clone());
        async move {
            let mut versions = [0, 0];
            while !stop.load(Relaxed) {
                for (name, len) in [("small", 5000), ("large", 17 << 20)] {
                    let read = client.read_file(format!("/t/{name}")).await.expect("reads");
                    let seed = read.len() - len;
                    assert_eq!(read, bytes(seed as u64, len + seed), "{name}");
                    versions[seed] += 1;
                }
            }
            versions
        }
    });
    for round in 0..8 {
        rig.put(&sources[round % 2], "/t").await;
    }
    stop.store(true, Relaxed);
    assert!(reader.await.unwrap().iter().sum::<i32>() > 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn nodes_that_fail_midway_end_the_copy_and_the_old_files_stay() {
    let local = tempfile::tempdir().unwrap();
    let (old, new, back) = (local.path().join("old"), local.path().join("new"), local.path().join("back"));
    for (root, seed) in [(make_directory(old.clone()), 1), (make_directory(new.clone()), 2)] {
        for number in 0..20 {
            write(root.join(format!("{number}")), bytes(seed * 1000 + number, 400_000));
        }
        write(root.join("zz large"), bytes(seed, 70 << 20));
    }
    let rig = TransferRig::new().await;
    rig.put(&old, "/t").await;
    // One stripe is stored, then every node fails.
    for store in &rig.faults {
        store.script([None]);
        store.set(Some(Fault::Fail(ErrorKind::Unavailable)));
    }
    let error = put_tree(&rig.client, &new, "/t", Default::default()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");

    rig.fail(0, Fault::Hang);
    rig.get("/t", &back).await;
    let (old, new, back) = (visible_entries(&old), visible_entries(&new), visible_entries(&back));
    assert_eq!(old.len(), back.len());
    for (path, one) in back.iter().filter(|(path, _)| *path != Path::new("")) {
        assert!(one == &old[path] || one == &new[path], "{} is neither old nor new", path.display());
    }
    let large = Path::new("zz large");
    assert_eq!(back[large], old[large]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn two_missing_nodes_are_harmless_and_three_lose_only_their_files() {
    let local = tempfile::tempdir().unwrap();
    let (source, back, spoiled) = (local.path().join("s"), local.path().join("b"), local.path().join("c"));
    for number in 0..300 {
        write(make_directory(source.clone()).join(format!("{number}")), bytes(number, 50_000));
    }
    File::create(source.join("empty")).unwrap();
    let rig = TransferRig::new().await;
    rig.put(&source, "/t").await;
    rig.fail(2, Fault::Fail(ErrorKind::Unavailable));
    rig.get("/t", &back).await;
    assert_same(&source, &back);

    rig.fail(3, Fault::Fail(ErrorKind::Unavailable));
    let report = get_tree(&rig.client, "/t", &spoiled, Default::default()).await.unwrap();
    assert!(!report.failed.is_empty());
    assert!(report.failed.iter().all(|(_, error)| error.kind() == ErrorKind::Unavailable), "{:?}", report.failed);
    assert_eq!(report.failed.len() as u64 + report.files, 301);
    let (source, spoiled) = (visible_entries(&source), visible_entries(&spoiled));
    for (path, one) in &spoiled {
        assert_eq!(source.get(path), Some(one), "{} is half a file or a leftover", path.display());
    }
    assert_eq!(spoiled.len() as u64, report.files + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn get_replaces_existing_files_and_keeps_the_others() {
    let local = tempfile::tempdir().unwrap();
    let (source, back) = (local.path().join("s"), make_directory(local.path().join("b")));
    for name in ["a", "b", "d/c", "in the way"] {
        make_directory(source.join(name).parent().unwrap().to_owned());
        write(source.join(name), format!("new {name}"));
    }
    write(back.join("a"), "old and longer than the new one");
    write(back.join("other"), "other");
    std::fs::create_dir(back.join("in the way")).unwrap();
    write(make_directory(back.join("d")).join("c"), "old");
    let rig = TransferRig::new().await;
    rig.put(&source, "/t").await;
    let report = get_tree(&rig.client, "/t", &back, Default::default()).await.unwrap();
    assert_eq!(report.failed.len(), 1, "{:?}", report.failed);
    assert_eq!(report.failed[0].0, back.join("in the way"));
    assert_eq!(report.files, 3);
    for (name, content) in [("a", "new a"), ("b", "new b"), ("d/c", "new d/c"), ("other", "other")] {
        assert_eq!(std::fs::read_to_string(back.join(name)).unwrap(), content);
    }
    assert_eq!(visible_entries(&back).len(), 7, "temporary names are left: {:?}", visible_entries(&back).keys());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn a_constantly_changing_file_is_complete_or_reported() {
    let local = tempfile::tempdir().unwrap();
    let source = make_directory(local.path().join("s"));
    write(source.join("calm"), "calm");
    write(source.join("busy"), bytes(0, 900_000));
    write(source.join("busy and large"), bytes(0, 20 << 20));
    std::fs::hard_link(source.join("busy"), source.join("second name")).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = ["busy", "busy and large"]
        .into_iter()
        .map(|name| {
            let (file, stop) = (File::options().append(true).open(source.join(name)).unwrap(), stop.clone());
            std::thread::spawn(move || {
                use std::io::Write;
                while !stop.load(Relaxed) {
                    (&file).write_all(b"more").unwrap();
                }
            })
        })
        .collect();
    let rig = TransferRig::new().await;
    let report = put_tree(&rig.client, &source, "/t", Default::default()).await.unwrap();
    stop.store(true, Relaxed);
    writers.into_iter().for_each(|writer| writer.join().unwrap());
    assert!(report.failed.iter().all(|(_, error)| error.kind() == ErrorKind::Conflict), "{:?}", report.failed);
    // Whether a moment without writes occurs is random. But the copy must never contain a torn file.
    for (name, len) in [("busy", 900_000), ("busy and large", 20 << 20)] {
        match rig.client.read_file(format!("/t/{name}")).await {
            Ok(read) => {
                assert!(read[..len] == bytes(0, len)[..], "{name} is torn");
                assert!(read[len..].chunks(4).all(|piece| piece == b"more"), "{name} is torn");
            }
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::NotFound);
                assert!(report.failed.iter().any(|(path, _)| path == &source.join(name)), "{name} is missing silently");
            }
        }
    }
    assert_eq!(rig.client.read_file("/t/calm").await.unwrap(), "calm");
    assert_eq!(report.files + report.others + report.failed.len() as u64, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn single_files_and_wrong_targets() {
    let local = tempfile::tempdir().unwrap();
    let (file, back) = (local.path().join("f"), local.path().join("back"));
    write(&file, "one file");
    let rig = TransferRig::new().await;
    rig.put(&file, "/name").await;
    rig.get("/name", &back).await;
    assert_eq!(std::fs::read_to_string(&back).unwrap(), "one file");
    rig.client.mkdir("/folder").await.unwrap();

    let none = TreeOptions::default();
    let put = |source: PathBuf, target: &'static str| {
        let (client, options) = (rig.client.clone(), none.clone());
        async move { put_tree(&client, &source, target, options).await }
    };
    assert_eq!(put(local.path().join("missing"), "/x").await.unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(put(file.clone(), "/no/such/folder").await.unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(put(file.clone(), "/folder").await.unwrap_err().kind(), ErrorKind::IsDirectory);
    assert_eq!(put(file.clone(), "/").await.unwrap_err().kind(), ErrorKind::IsDirectory);
    assert_eq!(put(local.path().to_owned(), "/name").await.unwrap_err().kind(), ErrorKind::NotDirectory);
    let get = |source: &'static str, target: PathBuf| {
        let (client, options) = (rig.client.clone(), none.clone());
        async move { get_tree(&client, source, &target, options).await }
    };
    assert_eq!(get("/missing", back.clone()).await.unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(get("/folder", file.clone()).await.unwrap_err().kind(), ErrorKind::NotDirectory);
    assert_eq!(get("/name", local.path().to_owned()).await.unwrap_err().kind(), ErrorKind::IsDirectory);
    assert_eq!(get("/folder", local.path().join("no/such")).await.unwrap_err().kind(), ErrorKind::NotFound);

    let link = local.path().join("link");
    symlink("f", &link).unwrap();
    let follow = TreeOptions { source_link: SourceLink::Follow, ..TreeOptions::default() };
    put_tree(&rig.client, &link, "/followed", follow.clone()).await.unwrap();
    assert_eq!(rig.client.read_file("/followed").await.unwrap(), "one file");
    rig.put(&link, "/link").await;
    assert_eq!(rig.client.read_link("/link").await.unwrap(), b"f");
    rig.client.symlink("/followed", "/link to it").await.unwrap();
    let followed = local.path().join("followed");
    get_tree(&rig.client, "/link to it", &followed, follow).await.unwrap();
    assert_eq!(std::fs::read_to_string(followed).unwrap(), "one file");

    // Copies into the root, which exists and has no name.
    std::fs::remove_file(&back).unwrap();
    rig.put(local.path(), "/").await;
    assert_eq!(rig.client.read_file("/f").await.unwrap(), "one file");
    assert_eq!(rig.client.read_file("/name").await.unwrap(), "one file");
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_are_copied_exactly() {
    let rig = TransferRig::new().await;
    for len in [0, 1, 100_000, 16 << 20, (50 << 20) + 3] {
        let content = bytes(len as u64, len);
        let attr = put_stream(&rig.client, &content[..], "/f", 0o600).await.unwrap();
        assert_eq!((attr.size, attr.mode), (len as u64, 0o600));
        let mut back = Vec::new();
        assert_eq!(get_stream(&rig.client, "/f", &mut back).await.unwrap(), len as u64);
        assert!(back == content, "{len} bytes differ");
    }
    use tokio::io::AsyncReadExt;
    let broken = bytes(1, 20 << 20);
    let broken = (&broken[..]).chain(FailingReader);
    let error = put_stream(&rig.client, broken, "/f", 0o600).await.unwrap_err();
    assert!(error.to_string().contains("cable pulled"), "{error}");
    assert_eq!(rig.client.stat("/f").await.unwrap().size, (50 << 20) + 3);
    assert_eq!(put_stream(&rig.client, &b""[..], "/", 0o600).await.unwrap_err().kind(), ErrorKind::IsDirectory);
    assert_eq!(get_stream(&rig.client, "/", &mut Vec::new()).await.unwrap_err().kind(), ErrorKind::IsDirectory);
}

/// Regression: the file got back the permissions that it had when the stream began.
#[tokio::test]
async fn a_stream_keeps_permissions_that_are_set_while_it_runs() {
    use tokio::io::AsyncWriteExt;
    let client = TransferRig::new().await.client;
    client.write_file("/f", "old").await.unwrap();
    let (mut writer, reader) = tokio::io::duplex(1);
    let write = async {
        writer.write_all(b"new").await.unwrap();
        let private = torchfs_protocol::meta::AttrChange { mode: Some(0o600), ..Default::default() };
        client.set_attr("/f", private).await.unwrap();
        writer.shutdown().await.unwrap();
    };
    let (attr, ()) = tokio::join!(put_stream(&client, reader, "/f", 0o666), write);
    assert_eq!(attr.unwrap().mode, 0o600);
    assert_eq!(client.read_file("/f").await.unwrap(), "new");
}

#[tokio::test]
async fn a_stream_goes_to_its_directory_also_if_that_is_renamed_meanwhile() {
    use tokio::io::AsyncWriteExt;
    let client = TransferRig::new().await.client;
    client.mkdir("/run.tmp").await.unwrap();
    let (mut writer, reader) = tokio::io::duplex(1);
    let write = async {
        writer.write_all(b"log").await.unwrap();
        client.rename("/run.tmp", "/run").await.unwrap();
        writer.shutdown().await.unwrap();
    };
    let (attr, ()) = tokio::join!(put_stream(&client, reader, "/run.tmp/f", 0o666), write);
    assert_eq!(attr.unwrap().size, 3);
    assert_eq!(client.read_file("/run/f").await.unwrap(), "log");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn hundreds_of_links_are_replaced_in_a_deep_directory() {
    let (rig, deep) = (TransferRig::new().await, "/d".repeat(100));
    rig.client.mkdir_all(&deep).await.unwrap();
    let parent = rig.client.stat(&deep).await.unwrap().ino;
    let links = |target: &str| {
        let kind = torchfs_protocol::meta::NewKind::Symlink(target.into());
        let link = |number: u32| torchfs_protocol::meta::MetaOp::Create {
            parent,
            name: torchfs_protocol::meta::Name::new(number.to_string()).unwrap(),
            inode: torchfs_protocol::meta::NewInode { kind: kind.clone(), mode: 0o777, uid: 0, gid: 0, mtime: None },
            if_exists: torchfs_protocol::meta::IfExists::Fail,
            content: None,
        };
        (0..400).map(link).collect()
    };
    let (namespace, permissions) = (rig.client.namespace(), torchfs_core::client::bulk::ExistingPermissions::Ignore);
    namespace.batch(links("old")).await.unwrap();
    let replaced = torchfs_core::client::bulk::replace_entries(namespace, links("newer"), permissions).await;
    assert_eq!(replaced.unwrap().into_iter().find_map(Result::err), None);
    let sizes: Vec<u64> = rig.client.list(&deep).await.unwrap().iter().map(|entry| entry.attr.size).collect();
    assert_eq!(sizes, [5; 400]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sparse_stream_has_its_zeros() {
    let local = tempfile::tempdir().unwrap();
    let path = local.path().join("sparse");
    let file = File::create(&path).unwrap();
    file.write_all_at(b"here", 3 << 20).unwrap();
    file.set_len(6 << 20).unwrap();
    let rig = TransferRig::new().await;
    rig.put(&path, "/sparse").await;
    let mut back = Vec::new();
    get_stream(&rig.client, "/sparse", &mut back).await.unwrap();
    assert!(back == std::fs::read(&path).unwrap());
}

/// A stream that fails at once.
struct FailingReader;

impl tokio::io::AsyncRead for FailingReader {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        _: &mut tokio::io::ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Poll::Ready(Err(std::io::Error::other("cable pulled")))
    }
}

/// A small random tree, by path component.
#[derive(Clone, Debug)]
enum TreeNode {
    File(u32),
    Sparse(u32),
    Link(Vec<u8>),
    Directory(Vec<(Vec<u8>, TreeNode)>),
}

fn name() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop_oneof![1u8..=46, 48u8..=255], 1..20)
        .prop_filter("dots", |name| name != b"." && name != b"..")
}

fn node() -> impl Strategy<Value = TreeNode> {
    let leaf = prop_oneof![
        (0u32..3_000).prop_map(TreeNode::File),
        (0u32..3_000_000).prop_map(TreeNode::File),
        (1u32..200).prop_map(TreeNode::Sparse),
        name().prop_map(TreeNode::Link),
    ];
    leaf.prop_recursive(4, 40, 8, |inner| prop::collection::vec((name(), inner), 0..8).prop_map(TreeNode::Directory))
}

fn build(path: &Path, node: &TreeNode) {
    match node {
        TreeNode::File(len) => write(path, bytes(u64::from(*len), *len as usize)),
        TreeNode::Sparse(blocks) => {
            let file = File::create(path).unwrap();
            (0..*blocks)
                .step_by(3)
                .for_each(|at| file.write_all_at(&bytes(at.into(), 4096), u64::from(at) * 65536).unwrap());
        }
        TreeNode::Link(target) => symlink(OsStr::from_bytes(target), path).unwrap(),
        TreeNode::Directory(children) => {
            make_directory(path.to_owned());
            for (name, child) in children {
                let path = path.join(OsStr::from_bytes(name));
                if path.symlink_metadata().is_err() {
                    build(&path, child);
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]
    #[test]
    #[ignore = "long tier"]
    fn random_trees_are_copied_exactly(first in node(), second in node()) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(async {
            let local = tempfile::tempdir().unwrap();
            let rig = TransferRig::new().await;
            for (number, tree) in [first, second].iter().enumerate() {
                let (source, back) = (local.path().join("s"), local.path().join("b"));
                build(&source, tree);
                let target = format!("/{number}");
                rig.put(&source, &target).await;
                rig.get(&target, &back).await;
                assert_same(&source, &back);
                for path in [source, back] {
                    let removed = std::fs::remove_dir_all(&path).or_else(|_| std::fs::remove_file(&path));
                    removed.unwrap();
                }
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tiny_files_do_not_wait_in_memory_until_they_fill_a_stripe() {
    let rig = TransferRig::new().await;
    let source = tempfile::tempdir().unwrap();
    (0..4100).for_each(|number| write(source.path().join(number.to_string()), "x"));
    assert_eq!(rig.put(source.path(), "/tiny").await.files, 4100);
    assert_eq!(rig.client.status().await.unwrap().stripes, 2);
}
