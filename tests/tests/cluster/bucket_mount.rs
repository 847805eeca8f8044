//! `torchfs mount URL` and `LocalBucket`: buckets without a cluster. A proxy counts and fails the requests.

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use torchfs_local::{BucketOptions, LocalBucket};
use torchfs_objects::checksum::{ChecksumAlgorithm, ObjectChecksum};
use torchfs_objects::testing::{MockHub, MockResponse, MockServer, ProxyFault, TestProxy, TestServer};
use torchfs_tests::{Cluster, Mount, Noise, binary, command, fuse_or_skip, mounts_below, run, wait_until};

const URL: &str = "s3://bucket/train";
const DENIED: ProxyFault = ProxyFault::Status { code: 403, retry_after_seconds: None };

/// The content of each file by its path.
type Tree = BTreeMap<String, Bytes>;

/// A server behind a proxy, and a model of its objects below [`URL`].
struct ModelBucket {
    objects: Tree,
    noise: Noise,
    server: TestServer,
    proxy: TestProxy,
    runtime: Runtime,
    directory: TempDir,
}

impl ModelBucket {
    fn start(server: impl Future<Output = TestServer>, keys: &[&str]) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let server = runtime.block_on(server);
        let proxy = runtime.block_on(TestProxy::start(server.address()));
        let directory = tempfile::tempdir().expect("a directory");
        let mut bucket = ModelBucket { objects: Tree::new(), noise: Noise::new(1), server, proxy, runtime, directory };
        keys.iter().for_each(|key| bucket.put(key, 3000));
        bucket
    }

    fn put(&mut self, key: &str, length: usize) {
        let content = Bytes::from(self.noise.bytes(length));
        self.runtime.block_on(self.server.put_raw("bucket", &format!("train/{key}"), content.clone()));
        self.objects.insert(key.to_owned(), content);
    }

    fn delete(&mut self, key: &str) {
        let suffix = format!("/train/{key}");
        let request = self.server.send("DELETE".parse().expect("a method"), "bucket", &suffix, Bytes::new());
        self.runtime.block_on(request).expect("deletes");
        self.objects.remove(key);
    }

    fn variables(&self) -> Vec<(String, String)> {
        self.server.variables(self.proxy.address())
    }

    fn point(&self) -> PathBuf {
        self.directory.path().join("mnt")
    }

    fn mount(&self) -> Mount {
        // Prefetching would fetch objects that a test wants to change first.
        Mount::start_url(URL, &self.point(), &self.variables(), &["--prefetch=schedule"])
    }

    fn log(&self) -> String {
        fs::read_to_string(self.point().with_extension("log")).expect("has a log")
    }

    /// The requests since the last call. None may change the bucket.
    fn take_requests(&self) -> Vec<String> {
        let requests = self.proxy.requests();
        self.proxy.clear_requests();
        assert!(requests.iter().all(|line| line.starts_with("GET ") || line.starts_with("HEAD ")), "{requests:?}");
        requests
    }

    /// The sorted keys of the GETs since the last call.
    fn take_fetched(&self) -> Vec<String> {
        let requests = self.take_requests();
        let mut keys: Vec<String> =
            requests.iter().filter_map(|line| line.strip_prefix("GET /bucket/train/")).map(str::to_owned).collect();
        keys.sort();
        keys.dedup();
        keys
    }
}

fn tree_of(root: &Path) -> Tree {
    let mut tree = Tree::new();
    for entry in fs::read_dir(root).expect("lists").map(|entry| entry.expect("lists")) {
        let name = entry.file_name().into_string().expect("is UTF-8");
        if entry.path().is_file() {
            tree.insert(name, fs::read(entry.path()).expect("reads").into());
        } else if name != ".torchfs" {
            tree.extend(tree_of(&entry.path()).into_iter().map(|(path, content)| (format!("{name}/{path}"), content)));
        }
    }
    tree
}

#[track_caller]
fn assert_shows(root: &Path, objects: &Tree) {
    let shown = tree_of(root);
    assert!(shown == *objects, "{:?} instead of {:?}, or other content", shown.keys(), objects.keys());
}

fn objects_change_vanish_or_are_refused(server: impl Future<Output = TestServer>) {
    if !fuse_or_skip() {
        return;
    }
    let keys = ["cached", "changed", "d/deleted", "d/kept", "later denied", "replaced/file"];
    let mut bucket = ModelBucket::start(server, &keys);
    bucket.put("large", 20 << 20);
    let listed = bucket.objects.clone();
    let mount = bucket.mount();
    assert_eq!(fs::write(mount.join("new"), "x").expect_err("is refused").kind(), ErrorKind::ReadOnlyFilesystem);
    for key in ["cached", "d/kept", "later denied"] {
        assert!(fs::read(mount.join(key)).expect("reads") == listed[key]);
    }
    let large = fs::File::open(mount.join("large")).expect("opens");
    let mut page = [0; 4096];
    large.read_exact_at(&mut page, 8 << 20).expect("reads");
    assert!(mount.stats()["traffic"]["received_bytes"].as_u64().is_some_and(|bytes| (4096..1 << 20).contains(&bytes)));

    // The same sizes, and probably the same second.
    for key in ["cached", "changed", "later denied", "new"] {
        bucket.put(key, 3000);
    }
    bucket.put("large", 20 << 20);
    bucket.delete("d/deleted");
    assert!(fs::read(mount.join("cached")).expect("reads") == listed["cached"] && !mount.join("new").exists());
    large.read_exact_at(&mut page, 18 << 20).expect_err("would mix two versions");
    drop(large);
    for key in ["changed", "d/deleted"] {
        fs::read(mount.join(key)).expect_err("its version is gone");
        wait_until("the log names the object", || bucket.log().contains(&format!("{URL}/{key}")));
    }
    assert!(
        bucket.log().contains("mount or open its URL again") && !bucket.log().contains("import"),
        "{}",
        bucket.log()
    );
    mount.unmount();

    bucket.delete("replaced/file");
    bucket.proxy.inject("/train/later", usize::MAX, DENIED);
    let mount = bucket.mount();
    assert!(bucket.log().contains(&format!("will fail, such as {URL}/later denied")), "{}", bucket.log());
    assert_eq!(fs::read(mount.join("later denied")).expect_err("is denied").kind(), ErrorKind::PermissionDenied);
    bucket.proxy.clear_faults();
    wait_until("the object is granted", || fs::read(mount.join("later denied")).is_ok());
    bucket.take_requests();
    assert_shows(mount.path(), &bucket.objects);
    assert_eq!(bucket.take_fetched(), ["cached", "changed", "large", "new"], "the cache keeps d/kept");
    let mounts = fs::read_to_string("/proc/self/mounts").expect("reads");
    let is_own = |line: &&str| line.contains(&format!(" {} ", bucket.point().display()));
    assert!(!mounts.lines().find(is_own).expect("is mounted").contains("allow_other"), "other users have no keys");
    mount.unmount();
    assert!(!bucket.point().with_extension("credentials").exists(), "the clusters of the user stay as they are");
}

#[test]
#[ignore = "long tier"]
fn objects_of_minio_change_vanish_or_are_refused() {
    objects_change_vanish_or_are_refused(TestServer::minio());
}

#[test]
#[ignore = "long tier"]
fn objects_of_seaweedfs_change_vanish_or_are_refused() {
    objects_change_vanish_or_are_refused(TestServer::seaweedfs());
}

/// A program issues credentials that have always just expired, so each request gets the present ones.
fn credentials_expire(server: impl Future<Output = TestServer>) {
    if !fuse_or_skip() {
        return;
    }
    let bucket = ModelBucket::start(server, &["a", "b"]);
    let (keys, mut variables): (Vec<_>, _) = bucket.variables().into_iter().partition(|(name, _)| name.contains("KEY"));
    let (issued, config) = (bucket.directory.path().join("issued"), bucket.directory.path().join("config"));
    let issue = |secret: &str| {
        let expiration = run(Command::new("date").args(["--utc", "--date=2 seconds", "+%FT%TZ"])).ok();
        let credentials = serde_json::json!({
            "Version": 1, "AccessKeyId": keys[0].1, "SecretAccessKey": secret, "Expiration": expiration.trim(),
        });
        fs::write(&issued, credentials.to_string()).expect("writes");
    };
    fs::write(&config, format!("[default]\ncredential_process = cat {}\n", issued.display())).expect("writes");
    variables.push(("AWS_CONFIG_FILE".to_owned(), config.display().to_string()));
    variables.push(("AWS_SHARED_CREDENTIALS_FILE".to_owned(), "/dev/null".to_owned()));

    issue("expired");
    let refusal = run(&mut Mount::url_command(URL, &bucket.point(), &variables));
    assert!(refusal.code != Some(0) && refusal.stderr.contains(URL), "{}", refusal.stderr);
    assert!(mounts_below(bucket.directory.path()).is_empty());

    issue(&keys[1].1);
    let mount = Mount::start_url(URL, &bucket.point(), &variables, &["--prefetch=schedule"]);
    assert!(fs::read(mount.join("a")).expect("reads") == bucket.objects["a"]);
    issue("expired");
    // The credentials of the mount expire.
    bucket.runtime.block_on(async { tokio::time::sleep(Duration::from_secs(3)).await });
    fs::read(mount.join("b")).expect_err("is denied");
    wait_until("the log names the object", || bucket.log().contains(&format!("{URL}/b")));
    assert!(fs::read(mount.join("a")).expect("is cached") == bucket.objects["a"]);
    wait_until("the mount has new credentials", || {
        issue(&keys[1].1);
        fs::read(mount.join("b")).is_ok_and(|content| content == bucket.objects["b"])
    });
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn credentials_for_minio_expire() {
    credentials_expire(TestServer::minio());
}

#[test]
#[ignore = "long tier"]
fn credentials_for_seaweedfs_expire() {
    credentials_expire(TestServer::seaweedfs());
}

/// Each mount is killed after a number of requests, or while its node starts. The next one shows the present objects.
fn listings_are_killed(server: impl Future<Output = TestServer>) {
    if !fuse_or_skip() {
        return;
    }
    let mut bucket = ModelBucket::start(server, &["z.last"]);
    let mut random = StdRng::seed_from_u64(1);
    for round in 0..6 {
        for _ in 0..20 {
            let key = format!("{}/{}", random.random_range(0..3), random.random_range(0..15));
            if random.random_ratio(1, 4) { bucket.delete(&key) } else { bucket.put(&key, random.random_range(0..3)) }
        }
        bucket.put("z.last", 1);
        bucket.proxy.inject("z.last", usize::MAX, ProxyFault::Stall);
        bucket.take_requests();
        let mut command = Mount::url_command(URL, &bucket.point(), &bucket.variables());
        let mut listing =
            command.args((round % 2 == 1).then_some("--background")).stderr(Stdio::null()).spawn().expect("starts");
        let has_started_node = || fs::read_dir(bucket.point().with_extension("cache").join("mounts")).is_ok();
        let has_reached_last = || bucket.proxy.requests().iter().any(|line| line.contains("z.last"));
        wait_until("the listing has begun", || if round == 0 { has_started_node() } else { has_reached_last() });
        listing.kill().and_then(|()| listing.wait()).expect("is killed");
        assert!(mounts_below(bucket.directory.path()).is_empty(), "an incomplete listing is not mounted");

        bucket.proxy.clear_faults();
        if round % 3 != 1 {
            let mount = bucket.mount();
            assert_shows(mount.path(), &bucket.objects);
            mount.unmount();
        }
    }
}

#[test]
#[ignore = "long tier"]
fn listings_of_minio_are_killed() {
    listings_are_killed(TestServer::minio());
}

#[test]
#[ignore = "long tier"]
fn listings_of_seaweedfs_are_killed() {
    listings_are_killed(TestServer::seaweedfs());
}

#[test]
#[ignore = "long tier"]
fn a_restarted_server_needs_no_listing_and_keeps_its_cache_and_pins() {
    if !fuse_or_skip() {
        return;
    }
    let mut bucket = ModelBucket::start(TestServer::minio(), &["open", "pinned/a", "warm/b"]);
    let listed = bucket.objects.clone();
    let mount = bucket.mount();
    run(command().arg("pin").arg(mount.join("pinned"))).ok();
    run(command().arg("warm").arg(mount.join("pinned")).arg(mount.join("warm"))).ok();
    let open = fs::File::open(mount.join("open")).expect("opens");
    assert_eq!(bucket.take_fetched(), ["pinned/a", "warm/b"]);
    bucket.put("new", 1);

    run(command().args(["mount", "--upgrade"]).arg(mount.path())).ok();
    mount.kill_server();
    let mut content = [0; 3000];
    open.read_exact_at(&mut content, 0).expect("reads");
    assert!(content[..] == listed["open"]);
    assert_shows(mount.path(), &listed);
    assert_eq!(bucket.take_requests(), ["GET /bucket/train/open"]);
    assert!(run(command().arg("pin").arg("--list").arg(mount.path())).ok().contains("pinned"));
    assert!(run(command().arg("stats").arg(mount.path())).ok().contains(&format!("received from {URL}")));
    drop(open);
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn the_helper_of_fstab_mounts_urls_that_share_nothing() {
    if !fuse_or_skip() {
        return;
    }
    let bucket = ModelBucket::start(TestServer::minio(), &["a", "d/b"]);
    let directory = bucket.directory.path();
    let helper = directory.join("mount.fuse.torchfs");
    std::os::unix::fs::symlink(binary(), &helper).expect("links");
    let keys: Vec<_> = bucket.variables().into_iter().filter(|(name, _)| name.contains("KEY")).collect();
    let cache_dir = directory.join("cache");
    let options =
        format!("rw,endpoint=http://{},region=us-east-1,cache_dir={}", bucket.proxy.address(), cache_dir.display());
    let mount = |url: &str, name: &str| {
        let point = directory.join(name);
        fs::create_dir_all(&point).expect("a mountpoint");
        let output = run(Command::new(&helper).arg(url).arg(&point).args(["-o", &options]).envs(keys.clone()));
        assert_eq!((output.code, output.stderr.as_str()), (Some(0), ""));
        assert!(
            fs::read_to_string("/proc/self/mounts").expect("reads").contains(&format!("{url} {}", point.display()))
        );
        let tree = tree_of(&point);
        (point, tree)
    };
    let unmount =
        |point: &Path| wait_until("it is unmounted", || run(command().arg("umount").arg(point)).code == Some(0));
    let only = |name: &str, key: &str| Tree::from([(name.to_owned(), bucket.objects[key].clone())]);

    let (first, all) = mount(URL, "first");
    let (second, below) = mount("s3://bucket/train/d/", "second");
    unmount(&first);
    unmount(&second);
    assert!(all == bucket.objects && below == only("b", "d/b"));

    bucket.take_requests();
    let (second, _) = mount("s3://bucket/train/d/", "second");
    unmount(&second);
    assert!(bucket.take_fetched().is_empty(), "it finds its cache, although the first mount has gone");
    let (first, one) = mount("s3://bucket/train/a", "first");
    unmount(&first);
    assert!(one == only("a", "a"), "nothing of the earlier URL stays");
}

#[test]
fn a_path_on_a_mounted_bucket_never_means_a_file_of_the_default_cluster() {
    if !fuse_or_skip() {
        return;
    }
    let (cluster, runtime) = (Cluster::start_small(), Runtime::new().expect("a runtime"));
    let hub = runtime.block_on(MockHub::start());
    hub.put("d/a", "object");
    hub.put("only-on-the-hub", "x");
    hub.put("only-excluded", "x");
    hub.put(".torchfs/version", "would hide the control files");
    let (url, variables) = (hub.url().to_string(), hub.variables(hub.address()));
    let refusal = run(&mut Mount::url_command(&url, &cluster.dir().join("hub"), &variables)).failed_with(2);
    assert!(refusal.contains(".torchfs/version") && refusal.contains("exclude=PATTERN"), "{refusal}");
    let excluded = ["-oexclude=/.torchfs,exclude=*-excluded"];
    let mount = Mount::start_url(&url, &cluster.dir().join("hub"), &variables, &excluded);
    let [point, directory, file] = ["", "d", "d/a"].map(|path| mount.join(path).display().to_string());

    assert!(mount.join(".torchfs/stats").exists() && !mount.join("only-excluded").exists());
    cluster.torchfs(["sync", &directory, "//d"]).ok();
    cluster.torchfs(["mount", "-o", "remount,rw,noexec", &url, &point]).ok();
    let refused: [&[&str]; 8] = [
        &["rm", &file],
        &["snapshot", &directory, "v1"],
        &["ls", &directory],
        &["web", &directory],
        &["sync", "src", &directory],
        &["sync", &directory, "copy"],
        &["import", &url, &directory],
        &["mount", "-oremount,rw", &point],
    ];
    for args in refused {
        let message = cluster.torchfs(args).failed_with(2);
        assert!(message.contains("needs a cluster") && message.contains(&url), "{args:?}: {message}");
    }
    assert_eq!(cluster.torchfs(["cat", "/d/a"]).ok(), "object");
    assert_ne!(cluster.torchfs(["pin", "/only-on-the-hub"]).code, Some(0), "this is a path in the cluster");
    mount.unmount();

    for (flag, cause) in [("--cache-group=g", "needs a cluster"), ("--meta=a:1", "--meta"), ("--subdir=/d", "--subdir")]
    {
        let message = run(Mount::url_command(&url, &cluster.dir().join("hub"), &variables).arg(flag)).failed_with(2);
        assert!(message.contains(cause), "{message}");
    }
}

#[test]
fn a_rust_program_reads_without_a_cluster_and_objects_that_need_a_copy_are_refused_by_name() {
    use torchfs_core::ErrorKind;
    let runtime = Runtime::new().expect("a runtime");
    let _context = runtime.enter();
    let large = Bytes::from(vec![7; 17 << 20]);
    let web = MockServer::start(move |request| {
        let content = if request.target.contains("large") { large.clone() } else { Bytes::from("small") };
        MockResponse::new(200, content).header("etag", "\"e\"")
    });
    let directory = tempfile::tempdir().expect("a directory");
    let (list, names) = (directory.path().join("list"), directory.path().join("bucket"));
    let [large_url, small_url] = ["large", "small"].map(|name| format!("http://{}/{name}", web.address()));
    fs::write(&list, format!("{large_url}\n{small_url}\n")).expect("writes");
    let list_url = format!("urls://{}", list.display());

    runtime.block_on(Box::pin(async {
        let error = LocalBucket::open(&large_url, &names, BucketOptions::default()).await.expect_err("shows nothing");
        assert!(error.to_string().contains(&large_url) && error.to_string().contains("ranges"), "{error}");
        let error =
            LocalBucket::open(&list_url, directory.path(), BucketOptions::default()).await.expect_err("has files");
        assert_eq!(error.kind(), ErrorKind::InvalidInput);

        // Another program has the port of the last start.
        let layout = fs::read_to_string(names.join("names/node/local-cluster")).expect("reads");
        let address = layout.lines().find_map(|line| line.strip_prefix("meta ")).expect("has a node");
        let mut taken = None;
        wait_until("the port is free", || taken.insert(std::net::TcpListener::bind(address)).is_ok());

        let error = LocalBucket::open(&list_url, &names, BucketOptions::default()).await.expect_err("lacks a file");
        assert!(error.to_string().contains("exclude=") && error.to_string().contains("large"), "{error}");
        let mut options = BucketOptions::default();
        options.exclude = vec!["large".to_owned()];
        let bucket = LocalBucket::open(&list_url, &names, options).await.expect("opens");
        assert_eq!(fs::metadata(&names).expect("exists").permissions().mode() & 0o077, 0);
        let client = bucket.client().await.expect("connects");
        assert_eq!(client.list("/").await.expect("lists").len(), 1);
        assert_eq!(client.read_file("/small").await.expect("reads"), "small");
        assert_eq!(client.unlink("/small").await.expect_err("is read-only").kind(), ErrorKind::PermissionDenied);
        client.shutdown().await.expect("shuts down");
        let listing_id = bucket.listing_id().to_owned();
        bucket.shutdown().await.expect("shuts down");

        // Another mount lists before the next server of this one starts.
        let other = LocalBucket::open(&small_url, &names, BucketOptions::default()).await.expect("opens");
        other.shutdown().await.expect("shuts down");
        let error = LocalBucket::take_over(&names, &listing_id, Default::default()).await.expect_err("has other names");
        assert_eq!(error.kind(), ErrorKind::Conflict);
    }));
}

/// An S3 server with the one object `key`. It sends a wrong first byte while `is_damaging`.
fn damaging_server(content: Bytes, is_damaging: Arc<AtomicBool>) -> MockServer {
    let algorithm = ChecksumAlgorithm::Crc32c;
    let checksum = ObjectChecksum::new(algorithm, &algorithm.digest(&content)).value;
    MockServer::start(move |request| {
        if !request.target.starts_with("/bucket/key") {
            let root = if request.target.contains("versions") { "ListVersionsResult" } else { "ListBucketResult" };
            return MockResponse::new(200, format!("<{root}><IsTruncated>false</IsTruncated></{root}>"));
        }
        let range = request.headers.get("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        let Some((first, last)) = range else {
            return MockResponse::new(200, content.clone()).header("etag", "e").header(&algorithm.header(), &checksum);
        };

        let offset = |text: &str| text.parse::<usize>().expect("a number");
        let mut body = content[offset(first)..=offset(last)].to_vec();
        if offset(first) == 0 && is_damaging.load(Ordering::Relaxed) {
            body[0] ^= 1;
        }
        let range = format!("bytes {first}-{last}/{}", content.len());
        MockResponse::new(206, body).header("content-range", range).header("etag", "e")
    })
}

#[test]
#[ignore = "long tier"]
fn neither_the_kernel_nor_the_next_mount_serves_an_object_that_has_failed_its_checksum() {
    if !fuse_or_skip() {
        return;
    }
    let runtime = Runtime::new().expect("a runtime");
    let _context = runtime.enter();
    let content = Bytes::from(Noise::new(1).bytes(17 << 20));
    let is_damaging = Arc::new(AtomicBool::new(true));
    let server = damaging_server(content.clone(), is_damaging.clone());
    let endpoint = format!("http://{}", server.address());
    let args = ["--anonymous", "--region=us-east-1", "--endpoint", &endpoint];
    let directory = tempfile::tempdir().expect("a directory");
    let start = || Mount::start_url("s3://bucket/key", &directory.path().join("mnt"), &[], &args);

    let mount = start();
    assert!(fs::read(mount.join("key")).is_err());
    is_damaging.store(false, Ordering::Relaxed);
    let read_start = || fs::File::open(mount.join("key"))?.read_exact_at(&mut [0], 0);
    wait_until("the damaged page is gone", || read_start().is_err());
    mount.unmount();

    let mount = start();
    assert!(fs::read(mount.join("key")).expect("reads") == content);
    mount.unmount();
}

/// A killed server keeps its locks and its port while one of its threads waits in the kernel.
#[test]
#[ignore = "long tier"]
fn the_next_server_takes_over_the_locks_of_a_lingering_one() {
    let bucket = ModelBucket::start(TestServer::minio(), &["a"]);
    let directory = bucket.directory.path().join("bucket");
    let mut options = BucketOptions::default();
    options.access = bucket.server.access(bucket.proxy.address());
    let first = bucket.runtime.block_on(LocalBucket::open(URL, &directory, options.clone())).expect("opens");
    let files = run(Command::new("find").arg(&directory).args(["-type", "f"])).ok();
    let locks: Vec<_> = files.lines().flat_map(fs::File::open).filter(|file| file.try_lock().is_err()).collect();
    assert!(locks.len() >= 2, "{files}");
    let listing_id = first.listing_id().to_owned();
    bucket.runtime.block_on(first.shutdown()).expect("shuts down");
    wait_until("the locks are free", || locks.iter().all(|file| file.try_lock().is_ok()));

    bucket.runtime.block_on(Box::pin(async {
        let next = LocalBucket::take_over(&directory, &listing_id, options.access).await.expect("takes over");
        let client = next.client().await.expect("connects");
        assert!(client.read_file("/a").await.expect("reads") == bucket.objects["a"]);
    }));
}
