//! Tests of announced orders: resolving entries to files, prefetching them, and listing them again after changes.

use super::*;
use crate::cache::Cache;
use crate::client::Client;
use crate::client::test::{ClientRig, open_or_create, pattern, write_packed};
use crate::ids::FileKey;
use crate::policy::Dataset;
use std::time::Duration;
use tempfile::TempDir;
use torchfs_protocol::meta::{AttrChange, ContentChange, MetaOp};
use torchfs_protocol::shard::ShardStore;

const DEADLINE: Duration = Duration::from_secs(60);

struct Cached {
    rig: ClientRig,
    client: Client,
    _dir: TempDir,
}

impl Cached {
    async fn new(cache_bytes: u64) -> Cached {
        let (rig, dir) = (ClientRig::new().await, tempfile::tempdir().expect("folder"));
        let client = rig.client_with(Client::builder().cache(Cache::builder(dir.path()).max_bytes(cache_bytes))).await;
        Cached { rig, client, _dir: dir }
    }

    /// Creates files of a few KiB that are packed like by `put -r`.
    async fn put(&self, paths: &[String]) {
        let name = |path: &str| path.rsplit('/').next().expect("a name").to_owned();
        let file = |path: &String| (format!("/data/{path}"), content(name(path).as_bytes()).into());
        write_packed(&self.client, paths.iter().map(file)).await;
    }

    async fn dataset(&self, scope: Scope) -> Arc<Dataset> {
        self.client.inner.orders.catalog(scope, &UserCredentials::ROOT).await.expect("listed").dataset().clone()
    }
}

fn content(name: &[u8]) -> Vec<u8> {
    let seed = name.iter().fold(7u64, |seed, &byte| seed.wrapping_mul(31) + u64::from(byte));
    pattern(seed, 3000 + (seed % 2000) as usize).to_vec()
}

fn names(count: usize) -> Vec<String> {
    (0..count).map(|file| format!("class{}/image{file:05}", file % 7)).collect()
}

fn tree() -> Scope {
    Scope::Tree(b"data".to_vec())
}

#[test]
fn paths_have_one_form() {
    for (path, directory, name) in
        [("a", "", "a"), ("/a/b", "a", "b"), ("//a/./c//b/", "a/c", "b"), ("./x", "", "x"), ("a/../b", "a/..", "b")]
    {
        assert_eq!(directory_of(path.as_bytes()).as_deref(), Some(directory.as_bytes()), "{path}");
        assert_eq!(&*plain(path.as_bytes()), format!("{directory}/{name}").trim_start_matches('/').as_bytes());
    }
    assert_eq!((directory_of(b"/"), directory_of(b"")), (None, None));
    assert_eq!(&*plain(b"/"), b"");
}

/// `indices += indices[:padding]; indices[rank:total:world_size]`, as in torch.
#[test]
fn ranks_share_an_order_as_the_distributed_sampler_does() {
    let share = |count: u32, rank, world| {
        let order = EpochOrder::indices(0, "/", (0..count).collect()).with_rank(rank, world).expect("a rank");
        order.share().collect::<Vec<_>>()
    };
    assert_eq!(share(7, 0, 1), [0, 1, 2, 3, 4, 5, 6]);
    assert_eq!([share(7, 0, 3), share(7, 1, 3), share(7, 2, 3)], [[0, 3, 6], [1, 4, 0], [2, 5, 1]]);
    assert_eq!([share(2, 0, 5), share(2, 3, 5), share(2, 4, 5)], [[0], [1], [0]]);
    assert!(share(0, 1, 2).is_empty());
    EpochOrder::indices(0, "/", Vec::new()).with_rank(3, 3).expect_err("ranks begin with 0");
}

#[tokio::test]
async fn what_an_order_names_wrongly_is_counted_and_shown() {
    let cached = Cached::new(64 << 20).await;
    cached.put(&names(20)).await;
    let client = &cached.client;
    client.meta().attr(crate::InodeId::ROOT).await.expect("there");
    let paths = [
        "/data/class0/image00000",
        "data/class1//image00001",
        "/data/class0/image00000",
        "/data/class0",
        "./data/class0/missing",
        "/nowhere/image",
        "/data/class0/missing",
        "/",
        "/data/class1/image00008",
        "data/class1/../class1/image00008",
    ];
    let announced =
        client.announce(EpochOrder::paths(4, paths.into_iter().collect::<PathList>())).await.expect("known");
    let first = announced.first_unknown.clone();
    assert_eq!((announced.epoch, announced.entries, announced.unknown), (4, 5, 4), "{announced:?}");
    assert_eq!(first.as_deref(), Some("/data/class0/missing"));
    assert_eq!((announced.not_files, announced.first_not_file.as_deref()), (1, Some("/data/class0")));
    assert_eq!((announced.repeated, announced.first_repeated.as_deref()), (2, Some("/data/class0/image00000")));

    let indices = client.announce(EpochOrder::indices(5, "/data/", vec![19, 20, 3])).await.expect("known");
    assert_eq!((indices.entries, indices.unknown), (2, 1));
    assert_eq!(indices.first_unknown.as_deref(), Some("index 20 of the 20 files below /data/"));

    let nothing = EpochOrder::paths(6, vec!["images/1.png".to_owned(), "images/2.png".to_owned()]);
    let error = client.announce(nothing).await.expect_err("nothing is known");
    let message = error.to_string();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert!(message.contains("none of its 2 entries") && message.contains("/images/1.png"), "{message}");
    let empty = client.announce(EpochOrder::paths(6, PathList::default())).await.expect_err("nothing is said");
    assert_eq!(empty.kind(), ErrorKind::InvalidInput);
    let late = client.announce(EpochOrder::indices(u64::MAX, "/data", vec![1])).await.expect_err("no such number");
    assert!(late.kind() == ErrorKind::InvalidInput && late.to_string().contains("9223372036854775807"), "{late}");
    let nowhere = client.announce(EpochOrder::indices(6, "/nowhere", vec![1])).await.expect_err("no such folder");
    assert!(nowhere.kind() == ErrorKind::NotFound && nowhere.to_string().contains("/nowhere"), "{nowhere}");
    let uncached = cached.rig.client().await;
    let error = uncached.announce(EpochOrder::indices(0, "/data", vec![1])).await.expect_err("no cache");
    assert_eq!(error.kind(), ErrorKind::Unsupported);
}

#[tokio::test]
async fn indices_count_the_files_in_the_order_of_their_paths() {
    let cached = Cached::new(64 << 20).await;
    let mut paths: Vec<String> = ["a/x", "a.txt", "a-b/y", "a", "b/c/d/e", "b/c.d", "b/c-", "z", "0/1/2", "0/1.2"]
        .into_iter()
        .filter(|path| *path != "a")
        .map(str::to_owned)
        .collect();
    cached.put(&paths).await;
    let client = &cached.client;
    let linked = client.stat("/data/z").await.expect("there");
    let directory = client.stat("/data/b").await.expect("there");
    client
        .meta()
        .link(linked.ino, directory.ino, torchfs_protocol::meta::Name::new("linked").expect("a name"))
        .await
        .expect("linked");
    client.meta().forget(linked.ino);
    paths.push("b/linked".to_owned());
    paths.sort_unstable();
    let catalog = client.inner.orders.catalog(tree(), &UserCredentials::ROOT).await.expect("listed");
    assert_eq!((catalog.len(), catalog.dataset().files().len()), (paths.len(), paths.len() - 1));
    for (place, path) in paths.iter().enumerate() {
        let attr = client.stat(format!("/data/{path}")).await.expect("there");
        let Named::File(file) = catalog.at(place as u32) else { panic!("{place} is {path}") };
        assert_eq!(catalog.dataset().files()[file as usize].key.ino, attr.ino, "{place} is {path}");
    }
    assert_eq!(catalog.at(paths.len() as u32), Named::Unknown);
}

#[tokio::test]
async fn an_order_has_only_the_files_that_its_user_may_read() {
    let cached = Cached::new(64 << 20).await;
    cached.put(&["a", "closed/c", "secret", "unlisted/u", "z"].map(str::to_owned)).await;
    let client = &cached.client;
    let chmod = async |path: &str, mode| {
        cached.rig.advance_time();
        let change = AttrChange { mode: Some(mode), ..AttrChange::default() };
        client.set_attr(format!("/data/{path}"), change).await.expect("changes");
    };
    for (path, mode) in [("closed", 0o700), ("secret", 0o600), ("unlisted", 0o711)] {
        chmod(path, mode).await;
    }
    client.symlink("secret", "/data/to-secret").await.expect("links");
    client.symlink("a", "/data/to-a").await.expect("links");
    let user = UserCredentials { uid: 4321, gid: 4321, ..UserCredentials::ROOT };
    let counts = async |order: EpochOrder| {
        let announced = client.announce(order.readable_by(user.clone())).await.expect("announces");
        (announced.entries, announced.repeated, announced.not_files, announced.unknown)
    };
    let indices = || EpochOrder::indices(0, "/data", (0..5).collect());
    assert_eq!(counts(indices()).await, (2, 0, 1, 2), "the secret file keeps its index");
    let paths = ["a", "to-a", "unlisted/u", "secret", "to-secret", "closed", "closed/c"];
    let paths: PathList = paths.iter().map(|path| format!("/data/{path}")).collect();
    assert_eq!(counts(EpochOrder::paths(0, paths)).await, (3, 1, 3, 1));
    let secret = client.stat("/data/secret").await.expect("is there");
    let key = FileKey { ino: secret.ino, version: secret.version };
    assert!(client.inner.orders.catalogs.read(client.namespace(), key).is_none());

    chmod("closed", 0o755).await;
    assert_eq!(counts(indices()).await, (3, 0, 1, 1));
    assert_eq!(client.announce(indices()).await.expect("announces").entries, 5);
}

#[tokio::test]
async fn the_same_files_are_one_dataset_until_something_changes() {
    let cached = Cached::new(64 << 20).await;
    cached.put(&names(30)).await;
    let directories = |names: &[&str]| Scope::Folders(names.iter().map(|name| name.as_bytes().to_vec()).collect());
    let (all, some) = (directories(&["data/class0", "data/class1"]), directories(&["data/class1"]));
    let (of_tree, of_folders) = (cached.dataset(tree()).await, cached.dataset(all.clone()).await);
    assert!(Arc::ptr_eq(&of_tree, &cached.dataset(tree()).await));
    assert!(Arc::ptr_eq(&of_folders, &cached.dataset(some.clone()).await), "it covers what is asked for");

    // Another client adds a file.
    cached.rig.advance_time();
    let other = cached.rig.client().await;
    other.write_file("/data/class1/new", "new").await.expect("written");
    let grown = cached.dataset(tree()).await;
    assert!(!Arc::ptr_eq(&of_tree, &grown));
    assert_eq!(grown.files().len(), 31);
    assert_eq!(cached.dataset(some).await.files().len(), of_folders.files().len() - 4, "class0 is not asked for");

    // A file is modified. Its directory does not change, but opening the file detects it.
    let file = open_or_create(&other, "/data/class2/image00002").await;
    file.write_at(0, "changed".into()).await.expect("written");
    let attr = file.commit().await.expect("committed");
    cached.client.open("/data/class2/image00002").await.expect("opened");
    let changed = cached.dataset(tree()).await;
    assert!(changed.index_of(FileKey { ino: attr.ino, version: attr.version }).is_some());
}

/// Their directory does not change: the names were created first, and the content was written later.
#[tokio::test]
async fn files_that_were_empty_when_they_were_listed_are_listed_again() {
    let cached = Cached::new(64 << 20).await;
    let client = &cached.client;
    client.mkdir("/data").await.expect("made");
    let mut files = Vec::new();
    for number in 0..100 {
        files.push(client.create(format!("/data/{number:03}")).await.expect("made"));
    }
    assert_eq!(cached.dataset(tree()).await.files().iter().map(|file| file.bytes).sum::<u64>(), 0);
    for file in files {
        file.write_at(0, "content".into()).await.expect("written");
        file.commit().await.expect("committed");
    }
    assert_eq!(cached.dataset(tree()).await.files().iter().map(|file| file.bytes).sum::<u64>(), 700);
}

#[tokio::test]
#[ignore = "long tier"]
async fn the_parts_of_a_large_announced_file_arrive_in_their_places() {
    let cached = Cached::new(256 << 20).await;
    let data = pattern(3, (33 << 20) + 5);
    cached.rig.client().await.write_file("/large", data.clone()).await.expect("written");
    let order: PathList = ["/large".to_owned()].into_iter().collect();
    cached.client.announce(EpochOrder::paths(0, order)).await.expect("announced");
    let fetched = || cached.client.cache_stats().expect("a cache").storage_bytes;
    let all = async {
        while fetched() < data.len() as u64 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(DEADLINE, all).await.expect("the file is prefetched");
    assert!(cached.client.read_file("/large").await.expect("read") == data);
    assert_eq!(fetched(), data.len() as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_announced_epoch_is_fetched_with_few_requests_and_read_right() {
    const FILES: usize = 600;
    let cached = Cached::new(64 << 20).await;
    let paths = names(FILES);
    cached.put(&paths).await;
    let client = &cached.client;
    cached.rig.requests();
    cached.rig.take_meta_requests();
    let order: PathList = paths.iter().map(|path| format!("/data/{path}")).collect();
    let announced = client.announce(EpochOrder::paths(0, order).with_workers(2, 16)).await.expect("announced");
    assert_eq!((announced.entries, announced.unknown), (FILES as u64, 0));
    let all = async {
        while client.cache_stats().expect("a cache").storage_bytes < announced.bytes {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(DEADLINE, all).await.expect("everything fits and is fetched");
    let (changes, questions) = cached.rig.take_meta_requests();
    assert!(changes == 0 && questions <= 7 * 5, "{questions} questions for seven folders");
    let requests = cached.rig.requests();
    assert!(requests as f64 <= 0.05 * FILES as f64, "{requests} requests for {FILES} files");
    client.inner.cache.as_ref().expect("a cache").settle().await;
    for path in &paths {
        let data = client.read_file(format!("/data/{path}")).await.expect("read");
        assert!(data == content(path.rsplit('/').next().expect("a name").as_bytes()), "{path}");
    }
    let epochs = client.epochs().expect("a cache");
    let [epoch] = &epochs[..] else { panic!("{epochs:?}") };
    assert_eq!((epoch.epoch, epoch.opens, epoch.hits), (Some(0), FILES as u64, FILES as u64), "{epoch:?}");
    assert_eq!(cached.rig.requests(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_that_change_or_go_after_they_were_announced_are_read_as_they_are() {
    let cached = Cached::new(64 << 20).await;
    let paths = names(100);
    cached.put(&paths).await;
    let (client, other) = (&cached.client, cached.rig.client().await);
    let order = || paths.iter().map(|path| format!("/data/{path}")).collect::<PathList>();
    client.announce(EpochOrder::paths(0, order())).await.expect("announced");
    for path in paths.iter().step_by(10) {
        other.write_file(format!("/data/{path}"), "another").await.expect("replaced");
    }
    for path in paths.iter().skip(1).step_by(10) {
        other.unlink(format!("/data/{path}")).await.expect("removed");
    }
    for (at, path) in paths.iter().enumerate() {
        let read = tokio::time::timeout(DEADLINE, client.read_file(format!("/data/{path}"))).await.expect("in time");
        match at % 10 {
            0 => assert_eq!(read.expect("read"), "another"),
            1 => assert_eq!(read.expect_err("gone").kind(), ErrorKind::NotFound),
            _ => assert!(read.expect("read") == content(path.rsplit('/').next().expect("a name").as_bytes())),
        }
    }
    let announced = client.announce(EpochOrder::paths(1, order())).await.expect("announced");
    assert_eq!((announced.entries, announced.unknown), (90, 10));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_was_compacted_after_it_was_listed_is_prefetched() {
    let cached = Cached::new(64 << 20).await;
    cached.put(&names(1)).await;
    let FileKey { ino, version } = cached.dataset(tree()).await.files()[0].key;
    let other = cached.rig.client().await;
    let old = other.meta().open(ino).await.expect("opens").1.stripes.remove(0);
    let copy = other.write_file("/copy", content(b"image00000")).await.expect("writes");
    let extents = other.meta().open(copy.ino).await.expect("opens").1.extents;
    let change = ContentChange { extents, ..ContentChange::nothing() };
    other.meta().apply_for_done(MetaOp::MoveExtents { ino, version, change }).await.expect("moves");
    for node in &cached.rig.nodes {
        node.delete(old.shape.stored_shards().map(|index| old.shard(index)).collect()).await.expect("deletes");
    }
    let announced = cached.client.announce(EpochOrder::indices(0, "/data", vec![0])).await.expect("announces");
    let fetched = async {
        while cached.client.cache_stats().expect("a cache").storage_bytes < announced.bytes {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(DEADLINE, fetched).await.expect("is fetched from its new stripe");
    assert!(cached.client.read_file("/data/class0/image00000").await.expect("reads") == content(b"image00000"));
}
