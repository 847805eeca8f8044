//! A cluster of `torchfs meta` and `torchfs store` processes.

use crate::addresses::random_loopback_address;
use crate::network::{ClusterNode, NodeNetwork};
use crate::waiting::wait_until;
use serde_json::Value;
use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use tempfile::TempDir;
use torchfs_core::{Client, ClientBuilder};
use torchfs_protocol::security::Keyring;

/// The exit codes that `torchfs --help` lists and the tests rely on.
pub mod exit {
    /// Any reason without a code of its own.
    pub const FAILED: i32 = 1;
    /// The command line is wrong.
    pub const USAGE: i32 = 2;
    /// The file does not exist.
    pub const NOT_FOUND: i32 = 3;
    /// The name exists.
    pub const EXISTS: i32 = 4;
    /// Access is refused.
    pub const PERMISSION: i32 = 5;
    /// Too few nodes answer.
    pub const UNAVAILABLE: i32 = 6;
    /// Content is lost.
    pub const DATA_LOST: i32 = 7;
    /// Disks are full.
    pub const NO_SPACE: i32 = 8;
    /// Another cluster, protocol or format version.
    pub const WRONG_CLUSTER: i32 = 9;
    /// A directory is required, or a path is a directory and must not be.
    pub const WRONG_KIND: i32 = 10;
    /// `torchfs status`: a part of the redundancy is missing.
    pub const AT_RISK: i32 = 11;
}

/// The environment variable with the directory of credentials. Tests never use the developer's own.
pub const CREDENTIALS: &str = "TORCHFS_CREDENTIALS";

/// Maximum time for a command. Generous, because the machine may be busy.
const COMMAND_DEADLINE: Duration = Duration::from_secs(600);

/// The `torchfs` binary of the same build as the tests. `cargo test --workspace` builds it for the tests of `torchfs-cli`.
/// If it is missing or older than the sources, for example when only these tests run, it is built here.
pub fn binary() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| {
        // Every test that sends signals asks for the binary first.
        crate::signals::stop_passing_on_ignored();
        let dir = profile_directory();
        let (binary, workspace) = (dir.join("torchfs"), Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
        // Not every source file is a part of the binary. The mark spares all further test processes a run of cargo.
        let mark = dir.join("torchfs.checked");
        let modified = |path: &Path| std::fs::metadata(path).and_then(|found| found.modified()).ok();
        if !binary.exists() || modified(&binary).max(modified(&mark)) < Some(newest_source(&workspace)) {
            let began = SystemTime::now();
            let release = dir.ends_with("release").then_some("--release");
            // The features are those of `cargo test --workspace`, so only what has changed is compiled.
            let mut cargo = Command::new(env!("CARGO"));
            cargo.args(["test", "--quiet", "--workspace", "--test", "offline", "--no-run"]).args(release);
            cargo.current_dir(workspace);
            assert!(cargo.status().expect("cargo runs").success(), "the torchfs binary does not build");
            std::fs::File::create(mark).and_then(|mark| mark.set_modified(began)).expect("the mark can be written");
        }
        binary
    })
}

/// The directory `target/<profile>` of this test.
pub fn profile_directory() -> PathBuf {
    let test = std::env::current_exe().expect("a test knows its own path");
    let build = test.ancestors().find(|path| path.ends_with("build"));
    build.and_then(Path::parent).expect("cargo puts tests below target/<profile>/build").to_owned()
}

/// Returns a `torchfs` command that knows no cluster, and uses credentials of the tests instead of the developer's own.
pub fn command() -> Command {
    let mut command = Command::new(binary());
    command.env_remove("TORCHFS_META").env_remove("TORCHFS_CACHE_GROUP");
    command.env(CREDENTIALS, binary().with_file_name("test-credentials"));
    command
}

/// Returns the latest modification time of the source files of the product's crates.
fn newest_source(workspace: &Path) -> SystemTime {
    let mut newest = SystemTime::UNIX_EPOCH;
    let members = std::fs::read_dir(workspace).expect("the workspace").flatten().map(|entry| entry.path());
    let is_crate = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("torchfs-"))
            && path.join("Cargo.toml").exists()
    };
    let mut dirs: Vec<PathBuf> = members.filter(is_crate).map(|path| path.join("src")).collect();
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(found) if found.is_dir() => dirs.push(entry.path()),
                Ok(found) => newest = newest.max(found.modified().unwrap_or(SystemTime::UNIX_EPOCH)),
                // The file was deleted meanwhile, so it is not part of any build.
                Err(_) => {}
            }
        }
    }
    newest
}

/// The result of a finished command.
#[derive(Debug)]
pub struct CommandOutput {
    /// The exit code; `None` if a signal ended the command.
    pub code: Option<i32>,
    /// The standard output.
    pub stdout: Vec<u8>,
    /// The standard error as text.
    pub stderr: String,
}

impl CommandOutput {
    /// Returns the output as text, if the command succeeded.
    ///
    /// # Panics
    /// With the output, if the command failed.
    #[track_caller]
    pub fn ok(self) -> String {
        assert_eq!(self.code, Some(0), "failed with: {}", self.stderr);
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// The text on stderr without the lines that say what was copied or removed, as in `3 files, 12 B in 0.1 s to /a`.
    pub fn messages(&self) -> String {
        let is_summary = |line: &str| line.starts_with(|first: char| first.is_ascii_digit()) && line.contains(" s");
        self.stderr.split_inclusive('\n').filter(|line| !(is_summary(line) && line.contains(" in "))).collect()
    }

    /// Returns the error text, if the command failed with this code.
    ///
    /// # Panics
    /// With the output, if it succeeded or failed with another code.
    #[track_caller]
    pub fn failed_with(self, code: i32) -> String {
        assert_eq!(self.code, Some(code), "stdout: {} stderr: {}", String::from_utf8_lossy(&self.stdout), self.stderr);
        assert!(!self.stderr.trim().is_empty(), "a failure must say why");
        self.stderr
    }
}

/// Runs a command with a deadline.
///
/// # Panics
/// If it cannot be started or does not end.
pub fn run(command: &mut Command) -> CommandOutput {
    run_with_input(command, b"")
}

/// Like [`run`], with bytes for the command's standard input.
///
/// # Panics
/// See [`run`].
pub fn run_with_input(command: &mut Command, input: &[u8]) -> CommandOutput {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|error| panic!("{command:?} does not start: {error}"));
    let pid = rustix::process::Pid::from_child(&child);
    let (done, watch) = std::sync::mpsc::channel::<()>();
    let watchdog = std::thread::spawn(move || {
        let timed_out = watch.recv_timeout(COMMAND_DEADLINE) == Err(std::sync::mpsc::RecvTimeoutError::Timeout);
        if timed_out {
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        }
        timed_out
    });
    // A command may exit early and break the pipe.
    let _ = child.stdin.take().expect("piped").write_all(input);
    let output = child.wait_with_output().expect("the command can be waited for");
    drop(done);
    let timed_out = watchdog.join().expect("the watchdog does not panic");
    assert!(!timed_out, "{command:?} hung: {}", String::from_utf8_lossy(&output.stderr));
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    CommandOutput { code: output.status.code(), stdout: output.stdout, stderr }
}

/// The options of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Number of metadata nodes.
    pub metas: usize,
    /// Number of storage nodes.
    pub stores: usize,
    /// Erasure coding as k+m.
    pub ec: &'static str,
    /// Arguments for every `torchfs meta`.
    pub meta_args: Vec<String>,
    /// Arguments for every `torchfs store`.
    pub store_args: Vec<String>,
    /// Whether storage nodes serve metrics, at [`Cluster::store_metrics_addr`].
    pub has_store_metrics: bool,
    /// Directory for the data of storage nodes. Default: the cluster's temporary directory.
    pub store_root: Option<PathBuf>,
    /// Directory for the data of the first metadata nodes, with their number. Default: the cluster's temporary
    /// directory.
    pub meta_root: Option<(usize, PathBuf)>,
    /// An archive of `tests/fixtures` with the data directories that the nodes start with.
    pub fixture: Option<String>,
    /// A metadata node of the fixture that does not start with the others.
    pub lost_meta: Option<usize>,
    /// A network in which each node has its own address. Default: all nodes have the same loopback address.
    pub network: Option<Arc<NodeNetwork>>,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        ClusterOptions {
            metas: 3,
            stores: 6,
            ec: "4+2",
            meta_args: Vec::new(),
            store_args: Vec::new(),
            has_store_metrics: false,
            store_root: None,
            meta_root: None,
            fixture: None,
            lost_meta: None,
            network: None,
        }
    }
}

impl ClusterOptions {
    /// One metadata node and three storage nodes with 2+1.
    pub fn small() -> Self {
        ClusterOptions { metas: 1, stores: 3, ec: "2+1", ..ClusterOptions::default() }
    }
}

/// A running cluster. Its processes are killed when it is dropped.
#[derive(Debug)]
pub struct Cluster {
    options: ClusterOptions,
    address: String,
    dir: TempDir,
    metas: Vec<Option<Child>>,
    stores: Vec<Option<Child>>,
}

impl Cluster {
    /// Starts three metadata nodes and six storage nodes with 4+2.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub fn start() -> Self {
        Cluster::start_with(ClusterOptions::default())
    }

    /// Starts a [small](ClusterOptions::small) cluster, which suffices for most tests that inject no fault.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub fn start_small() -> Self {
        Cluster::start_with(ClusterOptions::small())
    }

    /// Starts a cluster, and waits until it accepts writes.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub fn start_with(options: ClusterOptions) -> Self {
        let address = random_loopback_address().to_string();
        let dir = tempfile::Builder::new().prefix("torchfs-test-").tempdir().expect("a temporary directory");
        if let Some(fixture) = &options.fixture {
            let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(fixture);
            run(Command::new("tar").arg("-xzSf").arg(archive).arg("-C").arg(dir.path())).ok();
        }
        let none = |count| (0..count).map(|_| None).collect();
        let (metas, stores) = (none(options.metas), none(options.stores));
        let mut cluster = Cluster { options, address, dir, metas, stores };
        let has_authority = cluster.options.fixture.is_some() && cluster.meta_dir(0).join("authority.pem").exists();
        let lost = cluster.options.lost_meta;
        if lost.is_some() {
            (0..cluster.metas.len()).for_each(|number| forget_location(&cluster.meta_dir(number)));
        }
        (0..cluster.metas.len()).filter(|number| Some(*number) != lost).for_each(|number| cluster.start_meta(number));
        if has_authority {
            // The storage nodes of a fixture have no certificates. They get new ones with these credentials.
            wait_until("the metadata nodes have saved credentials", || cluster.try_status().is_some());
        }
        (0..cluster.stores.len()).for_each(|number| cluster.start_store(number));
        cluster.wait_until_up();
        cluster
    }

    /// Waits until the cluster reports every running process as up.
    ///
    /// # Panics
    /// If that does not happen in time.
    pub fn wait_until_up(&self) {
        let running = self.stores.iter().flatten().count();
        // A node that had another address before is up only when it has registered at this one.
        let hosts: Vec<String> = (0..self.stores.len()).map(|number| self.host(ClusterNode::Store(number))).collect();
        let is_here = |store: &Value| {
            store["addr"].as_str().is_some_and(|addr| hosts.iter().any(|host| addr.starts_with(host.as_str())))
        };
        wait_until("all storage nodes are up", || {
            self.try_status().is_some_and(|status| {
                let stores = status["stores"].as_array().map(Vec::as_slice).unwrap_or_default();
                stores.iter().filter(|store| store["state"] == "up" && is_here(store)).count() >= running
            })
        });
    }

    /// The directory of the cluster. Tests may add their own files.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The directory with the credentials of the user who starts the nodes.
    pub fn credentials(&self) -> PathBuf {
        self.dir().join("credentials")
    }

    /// Returns a builder for clients in this process.
    pub fn client_builder(&self) -> ClientBuilder {
        Client::builder().metadata_addrs(self.meta_addrs().split(',')).keyring(Keyring::at(self.credentials()))
    }

    /// The value of `--meta` for clients.
    pub fn meta_addrs(&self) -> String {
        (0..self.metas.len()).map(|number| self.meta_addr(number)).collect::<Vec<_>>().join(",")
    }

    /// The address of a metadata node.
    pub fn meta_addr(&self, number: usize) -> String {
        format!("{}:{}", self.host(ClusterNode::Meta(number)), 7100 + number)
    }

    /// The address of a storage node.
    pub fn store_addr(&self, number: usize) -> String {
        format!("{}:{}", self.host(ClusterNode::Store(number)), 7200 + number)
    }

    /// Where a storage node serves metrics, with [`ClusterOptions::has_store_metrics`].
    pub fn store_metrics_addr(&self, number: usize) -> String {
        format!("{}:{}", self.host(ClusterNode::Store(number)), 9200 + number)
    }

    fn host(&self, node: ClusterNode) -> String {
        self.options.network.as_ref().map_or_else(|| self.address.clone(), |network| network.host(node))
    }

    /// The data directory of a storage node.
    pub fn store_dir(&self, number: usize) -> PathBuf {
        let root = self.options.store_root.clone().unwrap_or_else(|| self.dir().to_owned());
        root.join(format!("store-{number}"))
    }

    /// The data directory of a metadata node.
    pub fn meta_dir(&self, number: usize) -> PathBuf {
        let root = self.options.meta_root.as_ref().filter(|(nodes, _)| number < *nodes).map(|(_, root)| root.as_path());
        root.unwrap_or(self.dir()).join(format!("meta-{}", number + 1))
    }

    /// The log of a node.
    pub fn log(&self, node: &str) -> String {
        std::fs::read_to_string(self.dir().join(format!("{node}.log"))).unwrap_or_default()
    }

    fn spawn(&self, node: ClusterNode, args: &[String]) -> Child {
        let path = self.dir().join(format!("{node}.log"));
        let file = std::fs::OpenOptions::new().create(true).append(true).open(path).expect("a log file");
        let mut command = self.options.network.as_ref().map_or_else(command, |network| network.command(node, binary()));
        command.env_remove("TORCHFS_META").env(CREDENTIALS, self.credentials());
        command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(file);
        command.spawn().expect("the node starts")
    }

    /// The arguments of metadata node `number` (from 0; its id is one more).
    pub fn meta_args(&self, number: usize) -> Vec<String> {
        let peers: Vec<String> =
            (0..self.metas.len()).map(|peer| format!("{}={}", peer + 1, self.meta_addr(peer))).collect();
        let (id, listen, peers) = ((number + 1).to_string(), self.meta_addr(number), peers.join(","));
        let data = self.meta_dir(number).display().to_string();
        let args =
            ["meta", "--id", &id, "--listen", &listen, "--peers", &peers, "--data", &data, "--ec", self.options.ec];
        args.map(str::to_owned).into_iter().chain(self.options.meta_args.clone()).collect()
    }

    /// The arguments of storage node `number` (from 0).
    pub fn store_args(&self, number: usize) -> Vec<String> {
        let (listen, metas) = (self.store_addr(number), self.meta_addrs());
        let data = self.store_dir(number).display().to_string();
        let args = ["store", "--listen", &listen, "--meta", &metas, "--data", &data];
        let metrics = self.options.has_store_metrics.then(|| format!("--metrics={}", self.store_metrics_addr(number)));
        args.map(str::to_owned).into_iter().chain(metrics).chain(self.options.store_args.clone()).collect()
    }

    /// Starts a metadata node.
    pub fn start_meta(&mut self, number: usize) {
        self.start_meta_with(number, &self.meta_args(number));
    }

    /// Starts a metadata node with the given arguments instead of its own.
    pub fn start_meta_with(&mut self, number: usize, args: &[String]) {
        self.metas[number] = Some(self.spawn(ClusterNode::Meta(number), args));
    }

    /// Starts a storage node.
    pub fn start_store(&mut self, number: usize) {
        self.start_store_with(number, &self.store_args(number));
    }

    /// Starts a storage node with the given arguments instead of its own.
    pub fn start_store_with(&mut self, number: usize, args: &[String]) {
        self.stores[number] = Some(self.spawn(ClusterNode::Store(number), args));
    }

    /// Kills a metadata node with SIGKILL.
    pub fn kill_meta(&mut self, number: usize) {
        kill(self.metas[number].take());
    }

    /// Stops a metadata node with SIGTERM, and returns its exit code.
    pub fn terminate_meta(&mut self, number: usize) -> Option<i32> {
        signal(self.metas[number].as_ref(), rustix::process::Signal::TERM);
        self.wait_for_end_of_meta(number)
    }

    /// Kills a storage node with SIGKILL.
    pub fn kill_store(&mut self, number: usize) {
        kill(self.stores[number].take());
    }

    /// Suspends a storage node with SIGSTOP, like a hung machine. Returns when it can answer no more.
    ///
    /// # Panics
    /// If it does not run.
    pub fn freeze_store(&self, number: usize) {
        freeze(self.stores[number].as_ref());
    }

    /// Resumes a storage node after [`Cluster::freeze_store`].
    ///
    /// # Panics
    /// If it does not run.
    pub fn thaw_store(&self, number: usize) {
        signal(self.stores[number].as_ref(), rustix::process::Signal::CONT);
    }

    /// Suspends a metadata node with SIGSTOP. Returns when it can answer no more.
    ///
    /// # Panics
    /// If it does not run.
    pub fn freeze_meta(&self, number: usize) {
        freeze(self.metas[number].as_ref());
    }

    /// Resumes a metadata node after [`Cluster::freeze_meta`].
    ///
    /// # Panics
    /// If it does not run.
    pub fn thaw_meta(&self, number: usize) {
        signal(self.metas[number].as_ref(), rustix::process::Signal::CONT);
    }

    /// Waits until a metadata node ends by itself, and returns its exit code.
    ///
    /// # Panics
    /// If it does not end in time.
    pub fn wait_for_end_of_meta(&mut self, number: usize) -> Option<i32> {
        wait_for_end(self.metas[number].take())
    }

    /// Waits until a storage node ends by itself, and returns its exit code.
    ///
    /// # Panics
    /// If it does not end in time.
    pub fn wait_for_end_of_store(&mut self, number: usize) -> Option<i32> {
        wait_for_end(self.stores[number].take())
    }

    /// Whether a node that was not killed has ended.
    ///
    /// # Panics
    /// If it does not run.
    pub fn has_ended(&mut self, node: ClusterNode) -> bool {
        let child = match node {
            ClusterNode::Meta(number) => &mut self.metas[number],
            ClusterNode::Store(number) => &mut self.stores[number],
        };
        child.as_mut().expect("the node was started").try_wait().expect("it can be asked").is_some()
    }

    /// Kills every process.
    pub fn kill_all(&mut self) {
        self.metas.iter_mut().chain(&mut self.stores).for_each(|child| kill(child.take()));
    }

    /// Starts every process that is not running.
    pub fn start_all(&mut self) {
        (0..self.metas.len())
            .filter(|&n| self.metas[n].is_none())
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|n| self.start_meta(n));
        (0..self.stores.len())
            .filter(|&n| self.stores[n].is_none())
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|n| self.start_store(n));
    }

    /// Returns a `torchfs` command with the cluster's address.
    pub fn command<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Command {
        let mut command = command();
        command.env("TORCHFS_META", self.meta_addrs()).env(CREDENTIALS, self.credentials()).args(args);
        command
    }

    /// Runs a `torchfs` command against the cluster.
    pub fn torchfs<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> CommandOutput {
        run(&mut self.command(args))
    }

    /// Returns the output of `torchfs status --json`.
    ///
    /// # Panics
    /// If the command fails.
    #[track_caller]
    pub fn status(&self) -> Value {
        let finished = self.torchfs(["status", "--json"]);
        serde_json::from_slice(&finished.stdout).unwrap_or_else(|_| panic!("no status: {}", finished.stderr))
    }

    fn try_status(&self) -> Option<Value> {
        serde_json::from_slice(&self.torchfs(["status", "--json"]).stdout).ok()
    }

    /// Returns the number of the leading metadata node (from 0).
    ///
    /// # Panics
    /// If there is no leader.
    #[track_caller]
    pub fn leader(&self) -> usize {
        self.status()["leader"]["id"].as_u64().expect("a leader") as usize - 1
    }

    /// Waits until this many storage nodes are in a state (`up`, `down`).
    ///
    /// # Panics
    /// If that does not happen in time.
    pub fn wait_for_stores(&self, state: &str, count: usize) {
        wait_until(&format!("{count} storage nodes are {state}"), || {
            self.try_status().is_some_and(|status| count_stores(&status, state) == count)
        });
    }

    /// Returns the shard files of a storage node.
    pub fn shard_files(&self, store: usize) -> Vec<PathBuf> {
        let mut found = Vec::new();
        let mut dirs = vec![self.store_dir(store).join("data")];
        while let Some(dir) = dirs.pop() {
            for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
                let path = entry.path();
                if path.is_dir() { dirs.push(path) } else { found.push(path) }
            }
        }
        found
    }
}

fn count_stores(status: &Value, state: &str) -> usize {
    let stores = status["stores"].as_array().map(Vec::as_slice).unwrap_or_default();
    stores.iter().filter(|store| store["state"] == state).count()
}

fn signal(child: Option<&Child>, signal: rustix::process::Signal) {
    let pid = rustix::process::Pid::from_child(child.expect("the node runs"));
    rustix::process::kill_process(pid, signal).expect("it takes signals");
}

/// Sends SIGSTOP and waits until no thread runs. The signal takes effect only when its receiving thread is scheduled.
fn freeze(child: Option<&Child>) {
    freeze_process(rustix::process::Pid::from_child(child.expect("it runs")));
}

pub(crate) fn freeze_process(pid: rustix::process::Pid) {
    rustix::process::kill_process(pid, rustix::process::Signal::STOP).expect("it takes signals");
    let threads = format!("/proc/{}/task", pid.as_raw_nonzero());
    let is_still = |thread: std::fs::DirEntry| {
        // A thread that has ended meanwhile has no state.
        let status = std::fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        status.is_empty() || status.contains("State:\tT") || status.contains("State:\tZ")
    };
    wait_until("all threads are suspended", || std::fs::read_dir(&threads).expect("it runs").flatten().all(is_still));
}

fn wait_for_end(child: Option<Child>) -> Option<i32> {
    let mut node = child.expect("the node runs");
    wait_until("the node ends", || node.try_wait().expect("it can be asked").is_some());
    node.wait().expect("it has ended").code()
}

/// Lets an unpacked data directory count as the original. A metadata node in a copy would wait for all its peers.
fn forget_location(meta_dir: &Path) {
    let path = meta_dir.join("node");
    let text = std::fs::read_to_string(&path).expect("reads the identity");
    let is_kept = |line: &&str| !line.starts_with("place ") && !line.starts_with("checksum ");
    let body: String = text.split_inclusive('\n').filter(is_kept).collect();
    let checksum = crc32c::crc32c(body.as_bytes());
    std::fs::write(path, format!("{body}checksum {checksum:08x}\n")).expect("writes the identity");
}

fn kill(child: Option<Child>) {
    if let Some(mut child) = child {
        // If the process has already ended, there is nothing to kill.
        let _ = child.kill();
        let status = child.wait().expect("a child can be waited for");
        assert!(status.signal().is_some(), "a node had ended by itself: {status}");
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.metas.iter_mut().chain(&mut self.stores).flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            for node in std::fs::read_dir(self.dir()).into_iter().flatten().flatten() {
                if node.path().extension() == Some(OsStr::new("log")) {
                    let text = std::fs::read_to_string(node.path()).unwrap_or_default();
                    let tail: Vec<&str> = text.lines().rev().take(8).collect();
                    eprintln!("{}:", node.path().display());
                    tail.iter().rev().for_each(|line| eprintln!("  {line}"));
                }
            }
        }
    }
}
