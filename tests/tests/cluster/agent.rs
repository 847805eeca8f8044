//! The process of the agent: its start and end, its socket, and the commands that use it. The tests of `torchfs-agent`
//! cover the requests.

use rustix::process::{Pid, Signal, Uid, geteuid, kill_process};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;
use torchfs_tests::{Cluster, CommandOutput, command, exit, run, wait_until, write_small_files};

/// A small cluster, and a place for agents. They are stopped when this is dropped.
struct AgentHost {
    cluster: Cluster,
    directory: TempDir,
}

impl AgentHost {
    fn new() -> AgentHost {
        let cluster = Cluster::start_small();
        AgentHost { cluster, directory: tempfile::tempdir_in("/tmp").expect("a directory") }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = self.cluster.command(args);
        command.env("TORCHFS_AGENT_DIR", self.directory.path()).env("TORCHFS_CACHE_DIR", self.directory.path());
        command
    }

    fn torchfs(&self, args: &[&str]) -> CommandOutput {
        run(&mut self.command(args))
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.torchfs(&[args, &["--json"]].concat()).ok()).expect("JSON")
    }

    /// `agent status` would list the agents of other tests too, and keep them from being idle.
    fn sockets(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.directory.path().join(format!("torchfs-{}", geteuid().as_raw())));
        let paths = entries.expect("exists").map(|entry| entry.expect("is listed").path());
        paths.filter(|path| path.extension().is_some_and(|extension| extension == "sock")).collect()
    }
}

impl Drop for AgentHost {
    fn drop(&mut self) {
        // `--all` would also stop the agents of other tests.
        self.torchfs(&["agent", "stop"]);
    }
}

fn socket_of(agent: &Value) -> &Path {
    Path::new(agent["socket"].as_str().expect("a path"))
}

fn receive(socket: &mut UnixStream) -> (Vec<u8>, Value) {
    let mut part = |length_bytes: usize| {
        let mut length = [0; 8];
        socket.read_exact(&mut length[..length_bytes]).expect("a length");
        let mut bytes = vec![0; u64::from_le_bytes(length) as usize];
        socket.read_exact(&mut bytes).expect("its bytes");
        bytes
    };
    (part(8), serde_json::from_slice(&part(4)).expect("JSON"))
}

fn call(socket: &mut UnixStream, header: Value, payload: &[u8]) -> (Vec<u8>, Value) {
    let header = header.to_string();
    let lengths = [header.len() as u32, payload.len() as u32].map(u32::to_le_bytes).concat();
    socket.write_all(&[&lengths, header.as_bytes(), payload].concat()).expect("sent");
    receive(socket)
}

fn connect(agent: &Value) -> UnixStream {
    let mut socket = UnixStream::connect(socket_of(agent)).expect("connects");
    assert_eq!(call(&mut socket, json!({"op": "hello", "protocol": 1}), b"").1["pid"], agent["pid"]);
    socket
}

#[test]
fn concurrent_starts_share_one_agent_and_a_killed_one_is_replaced() {
    let host = AgentHost::new();
    let agents: Vec<Value> = std::thread::scope(|scope| {
        let starts: Vec<_> = (0..6).map(|_| scope.spawn(|| host.json(&["agent", "start"]))).collect();
        starts.into_iter().map(|start| start.join().expect("starts")).collect()
    });
    assert!(agents.iter().all(|agent| *agent == agents[0]), "{agents:?}");
    let (first, mut socket) = (&agents[0], connect(&agents[0]));
    assert_eq!(std::fs::read_link(format!("/proc/{}/cwd", first["pid"])).expect("runs"), Path::new("/"));
    assert_eq!(call(&mut socket, json!({"op": "put", "files": [["f", 3]]}), b"old").1, json!({"errors": []}));
    let handle = call(&mut socket, json!({"op": "create", "path": "f"}), b"").1["handle"].take();
    assert_eq!(call(&mut socket, json!({"op": "write", "handle": handle}), b"new").1, json!({}));
    let mut oversized = connect(first);
    oversized.write_all(&[0xff; 8]).expect("sent");
    assert_eq!(receive(&mut oversized).1["error"]["errno"], 7);

    let pid = Pid::from_raw(first["pid"].as_i64().expect("a number") as i32).expect("a process");
    kill_process(pid, Signal::KILL).expect("runs");
    assert!(!matches!(socket.read(&mut [0]), Ok(1)) && socket_of(first).exists());
    let second = host.json(&["agent", "start"]);
    assert!(second["socket"] == first["socket"] && second["pid"] != first["pid"], "{second}");
    assert_eq!(second["cache_dir"], first["cache_dir"]);
    assert_eq!(call(&mut connect(&second), json!({"op": "read", "count": 1}), b"f").0[8..], *b"old");
    host.torchfs(&["agent", "stop"]).ok();
    assert!(host.sockets().is_empty() && !socket_of(first).exists());
}

#[test]
#[ignore = "long tier"]
fn an_idle_agent_ends_and_holds_no_pipe_of_its_caller() {
    let host = AgentHost::new();
    // Reading the output ends only when no process has the pipe.
    let (start, mut shell) = (host.command(&[]), Command::new("sh"));
    shell.args(["-c", r#""$0" agent start --idle 1h 7>&1"#]).arg(start.get_program());
    run(shell.envs(start.get_envs().filter_map(|(name, value)| Some((name, value?))))).ok();
    let agent = host.json(&["agent", "start"]);
    std::fs::remove_file(socket_of(&agent)).expect("exists");
    wait_until("the agent has its socket again", || UnixStream::connect(socket_of(&agent)).is_ok());
    host.torchfs(&["agent", "stop"]).ok();

    host.torchfs(&["agent", "run", "--idle", "1s"]).ok();
    assert!(!socket_of(&agent).exists());
}

#[test]
#[ignore = "long tier"]
fn another_user_cannot_use_the_agent() {
    if !geteuid().is_root() {
        return torchfs_skip::skip("needs root");
    }
    let host = AgentHost::new();
    let agent = host.json(&["agent", "start"]);
    let socket = socket_of(&agent);
    let open = |path: &Path| std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o777)).expect("chmod");
    let connect_as_other = || {
        let connect = || {
            rustix::thread::set_thread_uid(Uid::from_raw(4321)).expect("is root");
            UnixStream::connect(socket)
        };
        std::thread::scope(|scope| scope.spawn(connect).join().expect("ends"))
    };
    open(host.directory.path());
    assert_eq!(connect_as_other().expect_err("private").kind(), std::io::ErrorKind::PermissionDenied);
    let private = socket.parent().expect("a directory");
    [private, socket].into_iter().for_each(open);
    let connected = connect_as_other();
    std::fs::set_permissions(private, std::fs::Permissions::from_mode(0o700)).expect("chmod");
    assert_eq!(receive(&mut connected.expect("connects")).1["error"]["errno"], 13);
}

#[test]
#[ignore = "long tier"]
fn stats_warm_and_pin_use_the_agent() {
    let host = AgentHost::new();
    let local = host.cluster.dir().join("images");
    write_small_files(&local, 2, 10, 5000);
    host.torchfs(&["put", "-r", local.to_str().expect("text"), "/images"]).ok();
    assert!(host.torchfs(&["stats", "torchfs://"]).failed_with(exit::NOT_FOUND).contains("no agent"));
    let warmed = host.json(&["warm", "torchfs:///images"]);
    assert!(warmed["files"].as_u64() > Some(0) && warmed["cached_files"] == warmed["files"], "{warmed}");
    assert_eq!(host.json(&["stats", "torchfs://"])["cache"]["files"], warmed["files"]);
    host.torchfs(&["warm", "torchfs:///missing"]).failed_with(exit::NOT_FOUND);
    host.torchfs(&["pin", "torchfs://images"]).ok();
    host.torchfs(&["agent", "stop"]).ok();
    assert!(host.torchfs(&["pin", "--list", "torchfs://"]).ok().contains("torchfs:///images"));
    host.torchfs(&["unpin", "torchfs:///images"]).ok();
    assert_eq!(host.json(&["pin", "--list", "torchfs://"]), json!([]));
    host.torchfs(&["stats", "torchfs://", "--epochs"]).ok();
}

#[test]
#[ignore = "long tier"]
fn a_start_that_fails_names_the_cause() {
    let mut host = AgentHost::new();
    let mut unconfigured = command();
    unconfigured.args(["agent", "start"]).env(torchfs_tests::CREDENTIALS, host.directory.path().join("none"));
    assert!(run(&mut unconfigured).failed_with(exit::USAGE).contains("no cluster is given"));
    let said = host.torchfs(&["agent", "start", "--cache-dir", "/dev/null"]).failed_with(10);
    assert!(said.contains("cache directory") && said.contains(".log"), "{said}");
    host.cluster.kill_all();
    assert!(host.torchfs(&["agent", "start"]).failed_with(exit::UNAVAILABLE).contains("connect to"));
}

#[test]
#[ignore = "long tier"]
fn recover_finds_the_refused_queue_of_an_agent_that_has_ended() {
    let mut host = AgentHost::new();
    host.torchfs(&["mkdir", "/queued"]).ok();
    host.torchfs(&["policy", "set", "/queued", "--write-back"]).ok();
    let agent = host.json(&["agent", "start", "--timeout", "1s"]);
    let (mut socket, cache_dir) = (connect(&agent), agent["cache_dir"].as_str().expect("a path"));
    (0..3).for_each(|number| host.cluster.kill_store(number));
    let queues = |args: &[&str]| -> Vec<Value> {
        let listed = host.json(args);
        let listed = listed.as_array().expect("an array").iter();
        listed.filter(|entry| entry["is_queue"] == true).map(|entry| entry["id"].clone()).collect()
    };
    let (mut saved, mut attempts) = (Vec::new(), 0);
    wait_until("the agent has saved a queue", || {
        attempts += 1;
        call(&mut socket, json!({"op": "put", "files": [[format!("queued/{attempts}"), 3]]}), b"new");
        saved = queues(&["recover", "list", "--cache-dir", cache_dir]);
        !saved.is_empty()
    });
    // It fails, because the queue is not stored.
    host.torchfs(&["agent", "stop"]);
    wait_until("the agent has ended", || host.sockets().is_empty());
    let id = saved[0].as_str().expect("an id");
    // Other tests may have records in the directories that this searches too.
    assert!(String::from_utf8_lossy(&host.torchfs(&["recover"]).stdout).contains(id));
    host.torchfs(&["recover", "drop", id]).ok();
    assert!(!queues(&["recover", "list", "--cache-dir", cache_dir]).contains(&saved[0]));
}

#[test]
fn empty_variables_count_as_unset() {
    let host = AgentHost::new();
    let mut start = host.command(&["agent", "start"]);
    start.envs(["TORCHFS_MEMORY", "TORCHFS_CACHE_SIZE", "TORCHFS_AGENT_IDLE"].map(|name| (name, "")));
    run(&mut start).ok();
    assert_eq!(host.sockets().len(), 1);
}
