//! `torchfs import`: lazy files on mounts, in Python and in commands. A proxy counts the requests to the origin.

use bytes::Bytes;
use serde_json::Value;
use std::fs;
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::process::Command;
use tokio::runtime::Runtime;
use torchfs_objects::testing::{MockHub, TestProxy, TestServer};
use torchfs_tests::{Cluster, CommandOutput, Mount, fuse_or_skip, run, wait_until};

mod origins;

const URL: &str = "s3://bucket/train";

/// A small cluster, and MinIO behind a proxy.
struct BucketHost {
    cluster: Cluster,
    server: TestServer,
    proxy: TestProxy,
    runtime: Runtime,
}

impl BucketHost {
    /// Imports objects that are named by their index.
    fn with_import(contents: &[Bytes]) -> BucketHost {
        let runtime = Runtime::new().expect("a runtime");
        let server = runtime.block_on(TestServer::minio());
        let proxy = runtime.block_on(TestProxy::start(server.address()));
        let host = BucketHost { cluster: Cluster::start_small(), server, proxy, runtime };
        contents.iter().enumerate().for_each(|(number, content)| host.put(number, content));
        assert_eq!(host.json(&["import", "--lazy", URL, "/train"])["copied_files"], contents.len());
        assert_eq!(host.take_fetches(), 0);
        host
    }

    fn put(&self, number: usize, content: &Bytes) {
        self.runtime.block_on(self.server.put_raw("bucket", &format!("train/{number}"), content.clone()));
    }

    fn variables(&self) -> Vec<(String, String)> {
        self.server.variables(self.proxy.address())
    }

    fn torchfs(&self, args: &[&str]) -> CommandOutput {
        run(self.cluster.command(args).envs(self.variables()))
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.torchfs(&[args, &["--json"]].concat()).ok()).expect("JSON")
    }

    fn mount(&self, name: &str, args: &[&str]) -> Mount {
        let variables: Vec<String> = self.variables().iter().map(|(name, value)| format!("{name}={value}")).collect();
        let wrapper: Vec<&str> = ["env"].into_iter().chain(variables.iter().map(String::as_str)).collect();
        Mount::start_under(&self.cluster, name, &wrapper, args)
    }

    /// The number of requests for objects since the last call. No request may change the bucket.
    fn take_fetches(&self) -> usize {
        let requests = self.proxy.requests();
        self.proxy.clear_requests();
        assert!(requests.iter().all(|line| line.starts_with("GET ") || line.starts_with("HEAD ")), "{requests:?}");
        requests.iter().filter(|line| line.starts_with("GET /bucket/train/")).count()
    }

    fn origin_files(&self) -> Value {
        self.cluster.status()["origin_files"].clone()
    }

    /// Runs a Python program with an agent, which ends afterwards.
    fn python(&self, program: &str) -> String {
        let directory = tempfile::tempdir_in("/tmp").expect("a directory");
        let mut stop = self.cluster.command(["agent", "stop"]);
        stop.env("TORCHFS_AGENT_DIR", directory.path()).env("TORCHFS_CACHE_DIR", directory.path());
        let mut python = Command::new("python3");
        python.envs(stop.get_envs().filter_map(|(name, value)| Some((name, value?)))).envs(self.variables());
        python.env("PYTHONPATH", Path::new(env!("CARGO_MANIFEST_DIR")).join("../torchfs-py/src"));
        python.env("TORCHFS_META", self.cluster.meta_addrs()).env("TORCHFS_BIN", stop.get_program());
        let output = run(python.args(["-B", "-c", program]));
        run(&mut stop).ok();
        output.ok()
    }
}

fn contents(count: usize, len: usize) -> Vec<Bytes> {
    (0..count).map(|number| (0..len).map(|at| (at % 251 + at / 4099 + number) as u8).collect()).collect()
}

#[test]
#[ignore = "long tier"]
fn a_client_that_may_write_can_choose_to_store_nothing() {
    if !fuse_or_skip() {
        return;
    }
    let files = contents(3, 3000);
    let host = BucketHost::with_import(&files);
    let with_fill =
        |value: &str, args: &[&str]| run(host.cluster.command(args).envs(host.variables()).env("TORCHFS_FILL", value));
    let mount = host.mount("mnt", &["-o", "nofill"]);
    assert!(fs::read(mount.join("train/0")).expect("reads") == files[0]);
    fs::write(mount.join("written"), "x").expect("writes");
    mount.unmount();
    assert!(with_fill("0", &["cat", "/train/1"]).stdout == files[1]);
    host.python(
        "import os; os.environ['TORCHFS_FILL'] = '0'\nimport subprocess, torchfs\n\
                 torchfs.file_dataset('torchfs:///train')[2]\n\
                 subprocess.run([os.environ['TORCHFS_BIN'], 'agent', 'stop'], check=True)",
    );
    assert_eq!(host.origin_files(), 3);

    assert!(with_fill("no", &["cat", "/train/1"]).failed_with(2).contains("TORCHFS_FILL"));
    with_fill("1", &["cat", "/train/1"]).ok();
    assert_eq!(host.origin_files(), 2);
    with_fill("0", &["import", "--fill", "/train"]).ok();
    assert_eq!(host.origin_files(), 0);
}

#[test]
fn a_repository_is_imported_lazily_read_counted_and_filled() {
    let (cluster, runtime) = (Cluster::start_small(), Runtime::new().expect("a runtime"));
    let hub = runtime.block_on(MockHub::start());
    for (path, content) in [("a", "one"), ("d/b", "two"), ("d/c", "three"), ("empty", "")] {
        hub.put(path, content);
    }
    let torchfs = |args: &[&str]| run(cluster.command(args).envs(hub.variables(hub.address()))).ok();
    let json = |args: &[&str]| serde_json::from_str::<Value>(&torchfs(&[args, &["--json"]].concat())).expect("JSON");
    torchfs(&["import", "--lazy", &hub.url().to_string(), "/data"]);
    assert_eq!(torchfs(&["cat", "/data/a", "/data/empty"]), "one");
    for counts in [cluster.status(), json(&["du", "-s", "/data"])[0].clone(), json(&["fsck", "/data"])] {
        assert_eq!((&counts["origin_files"], &counts["origin_bytes"]), (&2.into(), &8.into()), "{counts}");
    }
    assert!(torchfs(&["status"]).contains("only at their origin: 2 files, 8 B"));
    let stat = json(&["stat", "/data/d/c"])[0].clone();
    assert!(
        stat["origin_bytes"] == 5 && stat["origin_url"].as_str().is_some_and(|url| url.ends_with("/d/c")),
        "{stat}"
    );
    torchfs(&["compact", "/data"]);
    assert_eq!(json(&["import", "--fill", "/data"])["filled_files"], 2);
    drop(runtime);
    assert_eq!(cluster.torchfs(["cat", "/data/d/b", "/data/d/c"]).ok(), "twothree");
}

#[test]
#[ignore = "long tier"]
fn a_mount_pulls_each_object_once_in_an_announced_epoch_and_none_in_the_next() {
    if !fuse_or_skip() {
        return;
    }
    let files = contents(120, 100_000);
    let host = BucketHost::with_import(&files);
    let mount = host.mount("mount", &["--cache-size", "4M"]);
    for (epoch, fetches) in [(0, 120), (1, 0)] {
        let order: Vec<usize> = (0..120).map(|place| (place * 49 + epoch * 7) % 120).collect();
        let lines: Vec<String> = order.iter().map(|number| format!("train/{number}\n")).collect();
        fs::write(mount.join(".torchfs/schedule"), format!("{{\"epoch\": {epoch}}}\n{}", lines.concat()))
            .expect("announces");
        wait_until("files are prefetched", || mount.stats()["origin"]["fetches"].as_u64() > Some(1));
        for number in order {
            assert!(fs::read(mount.join(format!("train/{number}"))).expect("reads") == files[number]);
        }
        assert_eq!(host.take_fetches(), fetches, "epoch {epoch}");
    }
    mount.unmount();
    assert_eq!(host.origin_files(), 0);
}

#[test]
#[ignore = "long tier"]
fn lazy_files_can_be_changed_on_a_mount_and_errors_name_the_remedy() {
    if !fuse_or_skip() {
        return;
    }
    let files = [contents(6, 50_000), contents(1, 20 << 20)].concat();
    let host = BucketHost::with_import(&files);
    let (mount, read_only) = (host.mount("mount", &[]), host.mount("read-only", &["-o", "ro"]));
    let path = |name: &str| mount.join("train").join(name);
    fs::OpenOptions::new().append(true).open(path("0")).expect("opens").write_all(b"more").expect("appends");
    fs::rename(path("1"), path("renamed")).expect("renames");
    fs::hard_link(path("renamed"), path("linked")).expect("links");
    fs::write(path("2"), "replaced").expect("writes");
    assert_eq!(host.take_fetches(), 0);
    host.torchfs(&["undelete", "/train/2"]).ok();
    assert_eq!(host.take_fetches(), 1);
    fs::copy(path("3"), path("copy")).expect("copies");
    let appended = [&files[0][..], b"more"].concat();
    for (name, expected) in
        [("0", &appended[..]), ("linked", &files[1]), ("2", &files[2]), ("copy", &files[3]), ("6", &files[6])]
    {
        assert!(fs::read(read_only.join("train").join(name)).expect("reads") == expected, "{name}");
    }
    assert_eq!(host.take_fetches(), 6);

    let log = |name: &str| fs::read_to_string(host.cluster.dir().join(name)).expect("a log");
    let stranger = Mount::start(&host.cluster, "stranger");
    assert_eq!(fs::read(stranger.join("train/5")).expect_err("has no credentials").kind(), ErrorKind::PermissionDenied);
    assert!(log("stranger.log").contains("with credentials for the origin"), "{}", log("stranger.log"));
    host.put(4, &files[0]);
    assert_eq!(fs::read(path("4")).expect_err("has changed").raw_os_error(), Some(5));
    assert!(log("mount.log").contains("torchfs import --lazy s3://bucket/train"), "{}", log("mount.log"));
    assert!(host.torchfs(&["import", "--fill", "/train"]).failed_with(7).contains("/train/4"));
    host.torchfs(&["import", "--lazy", "--fill", URL, "/train"]).ok();
    assert!(fs::read(stranger.join("train/4")).expect("reads") == files[0]);
    assert_eq!(host.origin_files(), 0);
}

#[test]
#[ignore = "long tier"]
fn python_and_commands_read_lazy_files_and_store_them_before_they_end() {
    let files = contents(8, 3000);
    let host = BucketHost::with_import(&files);
    host.put(3, &files[0]);
    let program = r#"
import torchfs
dataset = torchfs.file_dataset("torchfs:///train")
print(*(sum(bytes(dataset[index])) for index in (0, 1)))
try:
    dataset[3]
except OSError as error:
    print(error.errno, "torchfs import --lazy" in str(error))
"#;
    let sum = |number: usize| files[number].iter().map(|byte| u64::from(*byte)).sum::<u64>();
    assert_eq!(host.python(program), format!("{} {}\n5 True\n", sum(0), sum(1)));
    assert_eq!(host.json(&["stat", "/train/0"])[0]["origin_bytes"], 0);
    let again = host.json(&["import", "--lazy", URL, "/train"]);
    assert_eq!((&again["copied_files"], &again["unchanged"]), (&1.into(), &7.into()));
    let local = host.cluster.dir().join("local");
    host.torchfs(&["sync", "torchfs:///train", local.to_str().expect("text")]).ok();
    assert!(
        fs::read(local.join("3")).expect("reads") == files[0] && fs::read(local.join("7")).expect("reads") == files[7]
    );
    assert_eq!(host.origin_files(), 0);
}
