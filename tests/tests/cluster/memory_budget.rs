//! A mount and an agent in a cgroup of 512 MiB find their memory budget, and stay within it under a load for which they
//! would otherwise take more. `tests/suites/run budget` has a larger load.

use serde_json::{Value, json};
use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Barrier;
use torchfs_tests::{Cluster, Mount, Noise, exit, fuse_or_skip, run, wait_until, write_file};

const LIMIT_BYTES: u64 = 512 << 20;
const BUDGET_BYTES: u64 = 256 << 20;

const READERS: usize = 200;
const SHARDS: usize = 40;
const SHARD_BYTES: usize = 3 << 20;

/// Each writes a file of two pieces.
const WRITERS: usize = 16;
const PIECE_BYTES: usize = 7 << 20;

/// A memory cgroup of version 1 or 2. It is removed when this is dropped.
struct MemoryGroup {
    directory: PathBuf,
    processes: String,
}

impl MemoryGroup {
    fn create_or_skip(name: &str) -> Option<MemoryGroup> {
        let is_first = Path::new("/sys/fs/cgroup/memory/memory.limit_in_bytes").exists();
        let (root, limit) = if is_first { ("memory", "memory.limit_in_bytes") } else { ("", "memory.max") };
        let directory = Path::new("/sys/fs/cgroup").join(root).join(format!("torchfs-{name}-{}", std::process::id()));
        let group = MemoryGroup { processes: directory.join("cgroup.procs").display().to_string(), directory };
        let limit = || fs::OpenOptions::new().write(true).open(group.directory.join(limit));
        let made =
            fs::create_dir(&group.directory).and_then(|()| limit()?.write_all(LIMIT_BYTES.to_string().as_bytes()));
        made.inspect_err(|error| torchfs_skip::skip(&format!("no memory cgroup can be made: {error}"))).ok()?;
        Some(group)
    }

    /// The words before a command that runs in the group.
    fn wrapper(&self) -> [&str; 4] {
        ["sh", "-c", r#"echo $$ > "$0" && exec "$@""#, &self.processes]
    }

    /// Asserts that its processes have found the limit, and have stayed within the budget.
    fn assert_within_budget(&self, stats: &Value) {
        let expected = json!({"budget_bytes": BUDGET_BYTES, "source": "cgroup", "limit_bytes": LIMIT_BYTES});
        let peak_of = |process: &str| {
            let status = fs::read_to_string(format!("/proc/{process}/status")).expect("it runs");
            let bytes = |field| {
                let kilobytes = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"));
                kilobytes.and_then(|number| number.trim().parse::<u64>().ok()).expect("the kernel says") * 1024
            };
            // The pages of a debug build say nothing about its buffers.
            bytes("VmHWM:").saturating_sub(bytes("RssFile:"))
        };
        let peak: u64 = fs::read_to_string(&self.processes).expect("exists").lines().map(peak_of).sum();
        assert!((1..=BUDGET_BYTES).contains(&peak), "it took {} MiB", peak >> 20);
        assert_eq!(stats["memory"], expected);
    }
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        // After a failure, an agent may still run in it.
        for process in fs::read_to_string(&self.processes).unwrap_or_default().lines() {
            let process = process.parse().ok().and_then(rustix::process::Pid::from_raw);
            process.map(|process| rustix::process::kill_process(process, rustix::process::Signal::KILL));
        }
        if !std::thread::panicking() && self.directory.exists() {
            wait_until("the cgroup is empty", || fs::remove_dir(&self.directory).is_ok());
        }
        fs::remove_dir(&self.directory).ok();
    }
}

/// A cluster with shards, bytes of which each file has a part, and the order of the shards.
fn dataset() -> (Cluster, Vec<u8>, String) {
    let (cluster, content) = (Cluster::start_small(), Noise::new(5).bytes(PIECE_BYTES));
    let source = cluster.dir().join("source");
    fs::create_dir(&source).expect("a directory");
    (0..SHARDS).for_each(|shard| write_file(&source.join(shard.to_string()), &content[shard..][..SHARD_BYTES]));
    cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), "/shards"]).ok();
    let order: Vec<String> = (0..SHARDS).map(|shard| format!("shards/{shard}\n")).collect();
    (cluster, content, order.concat())
}

/// Runs all readers and writers at once, and compares what they have read and written.
fn load(cluster: &Cluster, content: &[u8], read: impl Fn(String) -> Vec<u8> + Sync, write: impl Fn(String) + Sync) {
    let (begin, read, write) = (&Barrier::new(READERS + WRITERS), &read, &write);
    std::thread::scope(|scope| {
        for number in 0..READERS + WRITERS {
            scope.spawn(move || {
                begin.wait();
                match (number.checked_sub(READERS), number % SHARDS) {
                    (Some(writer), _) => write(format!("checkpoint-{writer}")),
                    (None, shard) => assert!(read(format!("shards/{shard}")) == content[shard..][..SHARD_BYTES]),
                }
            });
        }
    });
    assert!(cluster.torchfs(["cat", "/checkpoint-3"]).stdout == content.repeat(2));
}

#[test]
#[ignore = "long tier"]
fn a_mount_stays_within_the_budget_of_its_cgroup() {
    let Some(group) = fuse_or_skip().then(|| MemoryGroup::create_or_skip("mount")).flatten() else { return };
    let (cluster, content, order) = dataset();
    let mount = Mount::start_under(&cluster, "mnt", &group.wrapper(), &[]);
    fs::write(mount.join(".torchfs/schedule"), order).expect("announces");
    let write = |path| {
        let mut file = fs::File::create(mount.join(path)).expect("creates");
        (0..2).for_each(|_| file.write_all(&content).expect("writes"));
        file.sync_all().expect("commits");
    };
    load(&cluster, &content, |path| fs::read(mount.join(path)).expect("reads"), write);
    group.assert_within_budget(&mount.stats());
    mount.unmount();
}

/// Sends a request to an agent, and returns the payload and the header of its successful answer.
fn call(socket: &mut UnixStream, header: &Value, payload: &[u8]) -> (Vec<u8>, Value) {
    let header = header.to_string();
    let lengths = [header.len() as u32, payload.len() as u32].map(u32::to_le_bytes).concat();
    [&lengths, header.as_bytes(), payload].iter().for_each(|part| socket.write_all(part).expect("sends"));
    let mut part = |length_bytes: usize| {
        let mut length = [0; 8];
        socket.read_exact(&mut length[..length_bytes]).expect("a length");
        let mut bytes = vec![0; u64::from_le_bytes(length) as usize];
        socket.read_exact(&mut bytes).expect("its bytes");
        bytes
    };
    let (payload, answer): (_, Value) = (part(8), serde_json::from_slice(&part(4)).expect("JSON"));
    assert!(answer["error"].is_null() && answer["errors"][0].is_null(), "{header}: {answer}");
    (payload, answer)
}

#[test]
#[ignore = "long tier"]
fn an_agent_stays_within_the_budget_of_its_cgroup() {
    let Some(group) = MemoryGroup::create_or_skip("agent") else { return };
    let ((cluster, content, order), directory) = (dataset(), tempfile::tempdir_in("/tmp").expect("a directory"));
    let torchfs = |args: &[&str]| {
        let (inner, mut command) = (cluster.command(args), Command::new("sh"));
        command.args(&group.wrapper()[1..]).arg(inner.get_program()).args(inner.get_args());
        command.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
        run(command.env("TORCHFS_AGENT_DIR", directory.path()).env("TORCHFS_CACHE_DIR", directory.path()))
    };
    let refusal = torchfs(&["agent", "start", "--memory", "100M"]).failed_with(exit::USAGE);
    assert!(refusal.contains("the minimum is 256 MiB"), "{refusal}");
    let path = torchfs(&["agent", "start"]).ok();
    let connect = || {
        let mut socket = UnixStream::connect(path.trim()).expect("connects");
        call(&mut socket, &json!({"op": "hello", "protocol": 1}), b"");
        socket
    };
    call(&mut connect(), &json!({"op": "announce"}), order.as_bytes());
    let read = |path: String| call(&mut connect(), &json!({"op": "read", "count": 1}), path.as_bytes()).0.split_off(8);
    let write = |path: String| {
        let socket = &mut connect();
        let handle = call(socket, &json!({"op": "create", "path": path}), b"").1["handle"].take();
        (0..2).for_each(|_| drop(call(socket, &json!({"op": "write", "handle": handle}), &content)));
        call(socket, &json!({"op": "commit", "handles": [handle]}), b"");
    };
    load(&cluster, &content, read, write);
    group.assert_within_budget(&call(&mut connect(), &json!({"op": "stats"}), b"").1);
    let warning = torchfs(&["agent", "start", "--memory", "1G"]).stderr;
    assert!(warning.contains("TORCHFS_MEMORY=1073741824 does not apply"), "{warning}");
    let stats = torchfs(&["stats", "torchfs://"]).ok();
    assert!(stats.contains("a budget of 256 MiB, the default for a cgroup with 512 MiB"), "{stats}");
    torchfs(&["agent", "stop"]).ok();
}
