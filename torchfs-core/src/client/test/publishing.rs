//! Staged files and directories, on the real state machine.

use crate::{
    Client, ErrorKind, FileKey, LinkHandling, OpenOptions, PublishOptions, ReceiptState, RemotePath, StagedDirectory,
    UploadOptions,
};
use futures::TryStreamExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::meta::publish::TRANSACTION_OPS_MAX;
use torchfs_protocol::meta::{AttrChange, LockMode, Quota, RenameMode, Timestamp, XattrMode, XattrName};
use torchfs_protocol::shard::memory::MemoryStores;

/// The first one caches metadata, so it must learn what its own publications change.
async fn clients() -> (Client, Client) {
    let (meta, stores) = (Arc::new(StandaloneMetaStore::with_nodes(6)), Arc::new(MemoryStores::with_nodes(6)));
    meta.set_time(SystemTime::now().into());
    let connect = async || Client::builder().build_with(meta.clone(), stores.clone()).await.expect("builds");
    let (client, other) = (connect().await, connect().await);
    client.namespace().cache_metadata().await;
    (client, other)
}

async fn stage(client: &Client, files: &[impl AsRef<str>], content: &'static str) -> StagedDirectory {
    let staged = client.stage_directory("/top/m").await.expect("stages");
    let files =
        files.iter().map(|file| (staged.path().join(file.as_ref().as_bytes()).bytes().to_vec(), content.into()));
    let options = UploadOptions { makes_parents: true, ..UploadOptions::default() };
    client.write_files(files.collect(), options).await.into_iter().for_each(|written| _ = written.expect("writes"));
    staged
}

async fn tree(client: &Client) -> String {
    let mut paths: Vec<_> = client.walk("/top").map_ok(|it| it.path.to_string()).try_collect().await.expect("lists");
    paths.sort();
    paths.join(" ").replace("/top/", "")
}

fn attribute(name: &str) -> XattrName {
    XattrName::new(name).expect("a name")
}

#[tokio::test]
async fn a_replaced_file_keeps_its_readers_links_attributes_and_versions() {
    let (client, other) = clients().await;
    client.mkdir("/d").await.expect("creates");
    client.write_file("/f", "first").await.expect("writes");
    let old = client.write_file("/f", "old").await.expect("writes");
    client.link("/f", "/d/other name").await.expect("links");
    client.symlink("f", "/link").await.expect("links");
    for name in ["user.label", "user.torchfs.content.type"] {
        client.namespace().set_xattr(old.ino, attribute(name), vec![1], XattrMode::Either).await.expect("sets");
    }
    let copy = client.copy_file("/f", "/copy").await.expect("copies");
    assert_eq!(other.namespace().xattrs(copy.ino).await.expect("lists"), [attribute("user.torchfs.content.type")]);
    let readers = [client.open("/d/other name").await.expect("opens"), other.open("/f").await.expect("opens")];

    let new = client.write_file("/link", "new").await.expect("writes");
    for (client, reader) in [&client, &other].into_iter().zip(readers) {
        client.refresh(old.ino).await.expect("asks");
        assert_eq!(client.read_file("/d/other name").await.expect("reads"), "new");
        assert_eq!(reader.read_at(0, 9).await.expect("reads"), "old");
    }
    assert_eq!((new.nlink, new.version.0), (2, 3));
    assert_eq!(other.namespace().xattrs(new.ino).await.expect("lists"), [attribute("user.label")]);
    let versions = other.versions("/d/other name").await.expect("lists");
    assert_eq!(versions.iter().map(|version| version.attr.size).collect::<Vec<_>>(), [5, 3]);

    for path in ["/link", "/d/other name"] {
        let options = UploadOptions { links: LinkHandling::Replace, ..UploadOptions::default() };
        let attr = client.upload(path, options).await.expect("begins").commit().await.expect("commits");
        assert_eq!((attr.nlink, other.read_file("/f").await.expect("reads")), (1, "new".into()));
    }
}

#[tokio::test]
async fn an_exclusive_lock_continues_protecting_a_replaced_file() {
    let (client, other) = clients().await;
    client.write_file("/count", "1").await.expect("writes");
    let open = async |client| OpenOptions::new().write(true).open(client, "/count").await.expect("opens");
    let held = open(&client).await;
    assert!(held.try_lock(LockMode::Exclusive).await.expect("asks"));
    client.write_file("/count", "2").await.expect("writes");
    assert!(!open(&other).await.try_lock(LockMode::Exclusive).await.expect("asks"));
}

#[tokio::test]
async fn a_publication_with_a_receipt_happens_once() {
    let (client, other) = clients().await;
    let publish = async |directory| {
        let options = PublishOptions { receipt: Some((directory, "a label".to_owned())), ..PublishOptions::default() };
        client.upload("/f", UploadOptions::default()).await?.publish(b"/f", options).await
    };
    let (used, cancelled) =
        (client.mkdir("/1").await.expect("creates").ino, client.mkdir("/2").await.expect("creates").ino);
    let first = publish(used).await.expect("publishes");
    other.write_file("/f", "later").await.expect("writes");
    let published = ReceiptState::Published(FileKey { ino: first.ino, version: first.version }, "a label".to_owned());
    for (directory, state) in [(used, published), (cancelled, ReceiptState::Cancelled)] {
        assert_eq!(other.cancel_receipt(directory).await.expect("asks"), state);
        assert_eq!(publish(directory).await.expect_err("is refused").kind(), ErrorKind::Exists);
    }
    assert_eq!(client.read_file("/f").await.expect("reads"), "later");
}

#[tokio::test]
async fn a_replaced_directory_keeps_what_belongs_to_its_names() {
    let (client, other) = clients().await;
    stage(&client, &["sub/w", "gone/deep/x", "file", "directory/x", "same"], "old")
        .await
        .publish()
        .await
        .expect("publishes");
    client.set_attr("/top/m/sub/w", AttrChange { uid: Some(7), ..AttrChange::default() }).await.expect("sets");
    client.set_quota("/top/m", Quota::new(Some(15), None)).await.expect("sets");
    let (before, sub) = (tree(&client).await, client.stat("/top/m/sub").await.expect("finds").ino);

    let large = stage(&client, &["sub/w"], "more than the quota").await;
    assert!(large.publish().await.expect_err("is refused").is_over_quota());
    large.abort().await.expect("aborts");
    let staged = stage(&client, &["sub/w", "file/x", "directory"], "new").await;
    client.link("/top/m/same", staged.path().join(b"same")).await.expect("links");
    assert_eq!(staged.publish_if_absent().await.expect_err("is refused").kind(), ErrorKind::Exists);
    assert_eq!(tree(&other).await, before);

    staged.publish().await.expect("publishes");
    let resumed = other.resume_directory("/top/m", staged.path(), staged.ino()).expect("is staged");
    // A late writer has made the path again.
    other.mkdir_all(staged.path()).await.expect("creates");
    assert_eq!(resumed.publish().await.expect_err("changes nothing").kind(), ErrorKind::Stale);
    resumed.abort().await.expect("aborts");
    for client in [&client, &other] {
        assert_eq!(tree(client).await, "m m/directory m/file m/file/x m/same m/sub m/sub/w");
        assert_eq!(client.read_file("/top/m/sub/w").await.expect("reads"), "new");
    }
    assert_eq!(
        (other.stat("/top/m/sub").await.expect("finds").ino, other.stat("/top/m/sub/w").await.expect("finds").uid),
        (sub, 7)
    );
    for path in ["/top/m/sub/w", "/top/m/gone/deep/x"] {
        assert_eq!(other.versions(path).await.expect("lists").len(), 1, "{path}");
    }
    let top = other.stat("/top").await.expect("finds");
    assert_eq!((top.size, other.versions_in(top.ino).await.expect("lists").len()), (1, 0));
}

#[tokio::test]
async fn of_concurrent_publications_one_stays_whole() {
    let (client, other) = clients().await;
    for _ in 0..3 {
        let (one, two) = (stage(&client, &["d/1", "1"], "").await, stage(&other, &["d/2", "2"], "").await);
        tokio::try_join!(one.publish(), two.publish()).expect("both succeed");
        let found = tree(&client).await;
        assert!(["m m/1 m/d m/d/1", "m m/2 m/d m/d/2"].contains(&&found[..]), "{found}");
    }
}

#[tokio::test]
#[ignore = "long tier"]
async fn beyond_one_transaction_directories_are_exchanged_unless_a_setting_would_be_lost() {
    for (below, files, is_kept) in
        [("", TRANSACTION_OPS_MAX - 3, true), ("sub/", TRANSACTION_OPS_MAX, true), ("", TRANSACTION_OPS_MAX, false)]
    {
        let (client, _) = clients().await;
        stage(&client, &[&format!("{below}old"), "small/f"], "").await.publish().await.expect("publishes");
        let ino = client.stat("/top/m/small").await.expect("finds").ino;
        let staged = stage(&client, &Vec::from_iter((0..files).map(|number| format!("{below}{number}"))), "").await;
        staged.mkdir(b"small").await.expect("creates");
        let directory = format!("/top/m/{below}");
        if files == TRANSACTION_OPS_MAX {
            client.set_retention(&directory, Some(Duration::ZERO)).await.expect("sets");
            let refusal = staged.publish().await.expect_err("is refused").to_string();
            assert!(refusal.contains("`keep-deleted`") && refusal.contains("4095"), "{refusal}");
            client.set_retention(&directory, None).await.expect("sets");
        }
        staged.publish().await.expect("publishes");
        assert_eq!(client.stat("/top/m/small").await.expect("finds").ino == ino, is_kept);
        assert_eq!(client.list(&directory).await.expect("lists").len(), files + usize::from(below.is_empty()));
        assert_eq!(client.list("/top").await.expect("lists").len(), 1);
    }
}

#[tokio::test]
async fn unfinished_work_expires_and_nothing_else() {
    let (client, _) = clients().await;
    for name in [".checkpoint-of-a-user", ".torchfs-uploads/1", &format!(".checkpoint-{:032}", 0)] {
        client.mkdir_all(format!("/top/{name}")).await.expect("creates");
    }
    let (staged, top) = (stage(&client, &["w"], "").await, RemotePath::new(b"/top"));
    assert_eq!(tree(&client).await, ".checkpoint-of-a-user");
    for (hours, left) in [(23, (4, 1)), (25, (2, 1)), (169, (2, 0))] {
        let now = Timestamp::from(SystemTime::now()).plus(Duration::from_secs(hours * 3600));
        client.expire_staged(&top, now).await.expect("expires");
        let count = async |path| client.list(path).await.expect("lists").len();
        assert_eq!((count("/top").await, count("/top/.torchfs-uploads").await), left, "{hours}");
    }
    assert_eq!(staged.publish().await.expect_err("has expired").kind(), ErrorKind::Stale);
}

#[tokio::test]
async fn neither_a_growing_file_nor_a_fast_clock_makes_work_expire() {
    let meta = Arc::new(StandaloneMetaStore::with_nodes(6));
    let client =
        Client::builder().build_with(meta.clone(), Arc::new(MemoryStores::with_nodes(6))).await.expect("builds");
    let path = stage(&client, &["w"], "").await.path().join(b"w");
    let file = OpenOptions::new().write(true).open(&client, &path).await.expect("opens");
    for (hours, is_kept) in [(20, true), (40, true), (65, false)] {
        meta.set_time(Timestamp { seconds: hours * 3600, nanos: 0 });
        client.expire_staged(&RemotePath::new(b"/"), SystemTime::now().into()).await.expect("expires");
        assert_eq!(client.stat(&path).await.is_ok(), is_kept, "after {hours} hours");
        if is_kept {
            file.write_at(hours as u64, bytes::Bytes::from("more")).await.expect("writes");
            file.commit().await.expect("commits");
        }
    }
}

#[tokio::test]
#[ignore = "long tier"]
async fn exchanged_directories_keep_their_files_at_their_paths_also_if_the_publisher_is_killed() {
    let month = Duration::from_secs(30 * 24 * 3600);
    for is_killed in [false, true] {
        let (client, other) = clients().await;
        // One is replaced by a directory, one by a file, and one by nothing.
        let names = ["sub", "file", "gone"].map(|top| (0..1400).map(move |number| format!("{top}/{number}")));
        let old: Vec<_> = names.into_iter().flatten().chain(["sub/deep/x".to_owned()]).collect();
        stage(&client, &old, "").await.publish().await.expect("publishes");
        client.set_retention("/", Some(Duration::ZERO)).await.expect("sets");
        client.set_retention("/top/m", Some(month)).await.expect("sets");
        client.set_quota("/top/m", Quota::new(None, Some(4300))).await.expect("sets");

        let staged = stage(&client, &["sub/0", "sub/deep/y", "file"], "new").await;
        if is_killed {
            assert_eq!(Box::pin(staged.attempt(RenameMode::Replace)).await.expect("publishes"), Some(3));
            let later = Timestamp::from(SystemTime::now()).plus(month);
            client.expire_staged(&RemotePath::new(b"/top"), later).await.expect("expires");
        } else {
            staged.publish().await.expect("publishes");
        }
        assert_eq!(tree(&client).await, "m m/file m/sub m/sub/0 m/sub/deep m/sub/deep/y");
        assert_eq!(other.list("/top").await.expect("lists").len(), 1);
        for path in ["sub/0", "sub/deep/x", "file/7", "gone/7"] {
            let versions = other.versions(format!("/top/m/{path}")).await.expect("lists");
            assert_eq!(Vec::from_iter(versions.iter().map(|it| it.kept_until.since(it.ended))), [month], "{path}");
        }

        let (path, restored) = if is_killed { ("/top/m/sub/deep", 1) } else { ("/top/m", 2801) };
        assert_eq!(client.restore_contents(path).await.expect("restores").restored, restored);
        assert_eq!(other.read_file("/top/m/sub/deep/x").await.expect("reads"), "");
        assert_eq!(other.read_file("/top/m/sub/0").await.expect("reads"), "new");
    }
}
