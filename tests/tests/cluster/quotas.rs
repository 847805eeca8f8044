//! Quotas in commands, on mounts and between clients, and `du` from the totals of directories.

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::join_all;
use rustix::io::Errno;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::fs;
use std::io::Write;
use std::os::unix::fs::FileExt;
use torchfs_core::{Client, UploadOptions};
use torchfs_protocol::meta::{FileKind, Quota};
use torchfs_tests::{Cluster, Mount, Noise, exit, fuse_or_skip, write_file, write_small_files};

const MIB: usize = 1 << 20;

fn json_of(cluster: &Cluster, words: &[&str]) -> Value {
    serde_json::from_str(&cluster.torchfs(words.iter().chain(&["--json"])).ok()).expect("JSON")
}

async fn connect(cluster: &Cluster) -> Client {
    cluster.client_builder().connect().await.expect("connects")
}

/// Compares the usage of a directory with a walk. Returns what counts against a quota: bytes and files.
pub async fn assert_usage_equals_a_walk(client: &Client, path: &[u8]) -> (u64, u64) {
    let (mut entries, mut seen) = (client.walk(path), HashSet::new());
    let (mut bytes, mut allocated) = (0, 0);
    while let Some(entry) = entries.try_next().await.expect("walks") {
        if seen.insert(entry.attr.ino) && entry.attr.kind == FileKind::File {
            bytes += entry.attr.size;
            allocated += entry.attr.allocated;
        }
    }
    let (usage, below) = (client.usage(path).await.expect("counts"), seen.len() as u64);
    let counted = (usage.bytes, usage.allocated_bytes, usage.files + usage.directories + usage.others);
    assert_eq!(counted, (bytes, allocated, below + 1), "{}", String::from_utf8_lossy(path));
    (allocated, below)
}

#[test]
fn commands_set_limits_and_stop_at_them() {
    let cluster = Cluster::start_small();
    let local = |name: &str| cluster.dir().join(name).display().to_string();
    cluster.torchfs(["mkdir", "/team"]).ok();
    cluster.torchfs(["quota", "set", "/te*", "--bytes", "1M"]).ok();
    cluster.torchfs(["quota", "set", "torchfs:///team", "--files", "5"]).ok();
    let listed = json!([{
        "path": "/team", "bytes": 0, "files": 0, "quota_bytes": MIB, "quota_files": 5,
        "bytes_in_snapshots": 0, "quota_snapshot_bytes": null,
    }]);
    assert_eq!(json_of(&cluster, &["quota", "ls"]), listed);

    fs::File::create(local("sparse")).and_then(|file| file.set_len(1 << 30)).expect("creates");
    cluster.torchfs(["put", &local("sparse"), "/team/"]).ok();
    write_file(&cluster.dir().join("large"), &Noise::new(1).bytes(9 * MIB));
    let put_large = || cluster.torchfs(["put", &local("large"), "/team/"]);
    let text = put_large().failed_with(exit::NO_SPACE);
    assert!(text.contains("quota exceeded: the upload needs") && text.contains("torchfs quota ls"), "{text}");
    cluster.torchfs(["quota", "set", "/team", "--bytes", "10M"]).ok();
    put_large().ok();
    // The file that is replaced makes room.
    put_large().ok();

    write_small_files(&cluster.dir().join("tree"), 1, 20, 100);
    let text = cluster.torchfs(["put", "-r", &local("tree"), "/team/"]).failed_with(exit::NO_SPACE);
    assert_eq!(text.matches("quota exceeded: /team may have 5 files").count(), 1, "{text}");
    let space = json_of(&cluster, &["df", "/team/large"]);
    assert!(space["quota_bytes"] == 10 * MIB && space["quota_files"] == 5 && space["quota_free_files"] == 0, "{space}");
    assert!(cluster.torchfs(["df", "/team"]).ok().contains("0 of 5 files are free"));
    cluster.torchfs(["mkdir", "/huge"]).ok();
    cluster.torchfs(["quota", "set", "/huge", "--bytes", "900T"]).ok();
    let text = cluster.torchfs(["df", "/huge"]).ok();
    assert!(text.contains("900 TiB of 900 TiB are free, but the cluster has space for only "), "{text}");
    cluster.torchfs(["rm", "-r", "/huge"]).ok();
    assert!(json_of(&cluster, &["df"])["quota_bytes"].is_null());
    let notices = |path| {
        let warning = cluster.torchfs(["policy", "set", path, "--write-back"]).stderr;
        let shown = cluster.torchfs(["policy", "get", path]).ok();
        cluster.torchfs(["policy", "set", path, "--write-back=inherit"]).ok();
        [warning, shown].map(|text| text.contains("too little is left of a quota"))
    };
    assert_eq!([notices("/team"), notices("/")], [[true; 2], [false; 2]]);

    cluster.torchfs(["quota", "set", "/team", "--snapshot-bytes", "1M"]).ok();
    let text = cluster.torchfs(["snapshot", "/team", "v1"]).failed_with(exit::NO_SPACE);
    assert!(text.contains("snapshots of /team may have 1.00 MiB, and") && text.contains("torchfs quota ls"), "{text}");
    cluster.torchfs(["quota", "set", "/team", "--snapshot-bytes", "10M"]).ok();
    cluster.torchfs(["snapshot", "/team", "v2"]).ok();
    let quota = &json_of(&cluster, &["df"])["snapshots_by_quota"][0];
    assert!(quota["bytes_in_snapshots"] == quota["bytes"] && quota["quota_snapshot_bytes"] == 10 * MIB, "{quota}");
    assert!(cluster.torchfs(["df"]).ok().contains("snapshots of /team have 9"));

    let lowered = cluster.torchfs(["quota", "set", "/team", "--bytes", "10", "--files", "none"]);
    assert!(lowered.stderr.contains("exceeds this quota already"), "{lowered:?}");
    cluster.torchfs(["mkdir", "/team/more"]).ok();
    cluster.torchfs(["rm", "/team/large"]).ok();
    cluster.torchfs(["quota", "set", "/team/sparse", "--files", "1"]).failed_with(exit::WRONG_KIND);
    cluster.torchfs(["quota", "rm", "/team"]).ok();
    assert_eq!(json_of(&cluster, &["quota", "ls"]), json!([]));
}

#[test]
fn a_mount_shows_its_quota_and_keeps_what_exceeds_it() {
    let Some(cluster) = fuse_or_skip().then(Cluster::start_small) else { return };
    cluster.torchfs(["mkdir", "-p", "/team/a"]).ok();
    cluster.torchfs(["quota", "set", "/team", "--bytes", "1M", "--files", "3"]).ok();
    let mount = Mount::start_with(&cluster, "mnt", &["--subdir", "/team/a"]);
    fs::write(mount.join("first"), vec![1; MIB / 2]).expect("writes");
    let space = rustix::fs::statvfs(mount.path()).expect("answers");
    assert_eq!((space.f_frsize, space.f_blocks, space.f_bavail, space.f_files, space.f_ffree), (4096, 256, 128, 3, 1));

    let (content, over_quota) = (Noise::new(1).bytes(MIB / 2 + 1), Some(Errno::DQUOT.raw_os_error()));
    let mut second = fs::File::create(mount.join("second")).expect("creates");
    assert_eq!(second.write_all(&content).expect_err("one byte too many").raw_os_error(), over_quota);
    cluster.torchfs(["quota", "set", "/team", "--bytes", "2M"]).ok();
    second.write_all_at(&content, 0).expect("writes");
    cluster.torchfs(["quota", "set", "/team", "--bytes", "1M"]).ok();
    assert_eq!(second.sync_all().expect_err("one byte too many").raw_os_error(), over_quota);
    drop(second);
    assert_eq!(fs::create_dir(mount.join("third")).expect_err("one file too many").raw_os_error(), over_quota);

    let cache = cluster.dir().join("mnt-cache").display().to_string();
    let kept = json_of(&cluster, &["recover", "list", "--cache-dir", &cache]);
    let recover = || cluster.torchfs(["recover", "--cache-dir", &cache, "put", kept[0]["id"].as_str().expect("an id")]);
    recover().failed_with(exit::NO_SPACE);
    cluster.torchfs(["quota", "set", "/team", "--bytes", "1000P"]).ok();
    recover().ok();
    assert!(cluster.torchfs(["cat", "/team/a/second"]).stdout == content);
    let space = rustix::fs::statvfs(mount.path()).expect("answers");
    assert!(space.f_bavail * space.f_frsize < 1 << 50, "the cluster has less room than the quota");
}

/// The files of each client share a stripe and a request, of which only a part fits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn racing_clients_fill_a_quota_exactly() {
    let cluster = Cluster::start_small();
    let clients = join_all((0..4).map(|_| connect(&cluster))).await;
    clients[0].set_quota("/", Quota::new(Some(25_000), None)).await.expect("sets");
    let file = |number: usize| (format!("/{number}").into_bytes(), Bytes::from(vec![number as u8; 1000]));
    let files = |client: usize| (10 * client..10 * client + 10).map(file).collect::<Vec<_>>();
    let writes = clients.iter().enumerate().map(|(at, client)| client.write_files(files(at), UploadOptions::default()));
    let results = join_all(writes).await.concat();
    for (number, result) in results.into_iter().enumerate() {
        let (path, content) = file(number);
        match result {
            Ok(_) => assert_eq!(clients[0].read_file(path).await.expect("reads"), content),
            Err(error) => assert!(error.is_over_quota(), "{error}"),
        }
    }
    assert_eq!(assert_usage_equals_a_walk(&clients[0], b"/").await, (25_000, 25));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_changes_count_and_nothing_is_queued_near_a_limit() {
    let cluster = Cluster::start_small();
    let (holder, other) = (connect(&cluster).await, connect(&cluster).await);
    for directory in ["/wb/counted", "/wb/limited"] {
        other.mkdir_all(directory).await.expect("creates");
    }
    other.set_write_back("/wb", Some(true)).await.expect("sets");
    holder.allow_write_back().await;
    // A busy machine may lose its lease, and then queues nothing.
    let mut files = 0;
    while holder.write_back_stats().expect("is allowed").queued_changes == 0 {
        assert!(files < 1000, "nothing is queued");
        holder.write_file(format!("/wb/counted/{files}"), "content").await.expect("writes");
        files += 1;
    }
    assert_eq!(other.usage("/").await.expect("counts").files, files);

    holder.write_file("/wb/limited/0", "content").await.expect("writes");
    other.set_quota("/wb/limited", Quota::new(None, Some(5))).await.expect("sets");
    for number in 1..10 {
        let written = holder.write_file(format!("/wb/limited/{number}"), "content").await;
        assert_eq!(written.err().map(|error| error.is_over_quota()), (number >= 5).then_some(true), "file {number}");
    }
    holder.sync().await.expect("no queue was refused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn du_equals_a_walk() {
    let cluster = Cluster::start_small();
    let client = connect(&cluster).await;
    for (number, directory) in ["/d/a/deep", "/d/b", "/d/c/leaf", "/d/a", "/d/c"].into_iter().enumerate() {
        client.mkdir_all(directory).await.expect("creates");
        client.write_file(format!("{directory}/f"), vec![1_u8; 1 << number]).await.expect("writes");
    }
    client.link("/d/a/f", "/d/b/again").await.expect("links");
    client.symlink("f", "/d/c/link").await.expect("links");
    for path in ["/d", "/d/a", "/d/b", "/d/c"] {
        assert_usage_equals_a_walk(&client, path.as_bytes()).await;
    }
    // With -a, every directory is listed.
    let walked = json_of(&cluster, &["du", "-a", "/d"]);
    for (flags, lines) in [("-d9", 6), ("-d1", 4), ("-s", 1), ("-ad1", 4), ("-ad2", 11)] {
        let printed = json_of(&cluster, &["du", flags, "/d"]);
        let (printed, walked) = (printed.as_array().expect("an array"), walked.as_array().expect("an array"));
        assert!(printed.len() == lines && printed.iter().all(|line| walked.contains(line)), "{flags}: {printed:?}");
    }
}
