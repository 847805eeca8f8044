//! Commands of the `torchfs` binary, with a cluster in the test process.

mod administration;
mod buckets;
mod contexts;
mod cp;
mod files;
mod library;
mod links;
mod paths;
mod privileges;
mod repair;
mod secrets;
mod sync;
mod undelete;
mod unpack;

use rustix::process::{Pid, Signal, kill_process};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::mpsc::{RecvTimeoutError, Sender};
use std::time::Duration;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use torchfs_core::layout::Profile;
use torchfs_local::{Builder, LocalCluster};
use torchfs_tests::{CommandOutput, run};

/// Longer than any command takes, even on a busy machine.
const DEADLINE: Duration = Duration::from_secs(300);

/// A small cluster and a temporary directory.
pub struct CliFixture {
    // Declared before the runtime, because the nodes need it to stop.
    pub cluster: LocalCluster,
    pub runtime: Runtime,
    pub directory: TempDir,
}

impl CliFixture {
    /// One metadata node and three storage nodes, 2+1.
    pub fn start() -> CliFixture {
        let profile = Profile::new(2, 1).expect("profile");
        CliFixture::start_with(LocalCluster::builder().metas(1).stores(3).profile(profile))
    }

    pub fn start_with(cluster: Builder) -> CliFixture {
        let runtime = Runtime::new().expect("runtime");
        let cluster = runtime.block_on(cluster.start()).expect("a cluster starts");
        CliFixture { cluster, runtime, directory: tempfile::tempdir().expect("temporary directory") }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn command<S: AsRef<OsStr>>(&self, words: impl IntoIterator<Item = S>) -> Command {
        let mut command = torchfs(words);
        self.give_access(&mut command);
        command
    }

    /// Lets a command find the cluster and its credentials.
    pub fn give_access(&self, command: &mut Command) {
        command.env("TORCHFS_META", self.cluster.meta_addrs().join(","));
        command.env("TORCHFS_CREDENTIALS", self.cluster.keyring().directory());
    }

    pub fn run<S: AsRef<OsStr>>(&self, words: impl IntoIterator<Item = S>) -> CommandOutput {
        run(&mut self.command(words))
    }

    /// Runs a command that must succeed without messages on stderr. Returns its stdout.
    #[track_caller]
    pub fn ok<S: AsRef<OsStr>>(&self, words: impl IntoIterator<Item = S>) -> String {
        let finished = self.run(words);
        assert_eq!((finished.code, finished.messages().as_str()), (Some(0), ""));
        String::from_utf8_lossy(&finished.stdout).into_owned()
    }

    /// Runs a command that must fail with this code. Returns its stderr.
    #[track_caller]
    pub fn fails<S: AsRef<OsStr>>(&self, code: i32, words: impl IntoIterator<Item = S>) -> String {
        let finished = self.run(words);
        assert_eq!(finished.code, Some(code), "{finished:?}");
        assert!(finished.stderr.starts_with("torchfs: "), "{finished:?}");
        finished.stderr
    }
}

/// The binary without a configured cluster.
pub fn torchfs<S: AsRef<OsStr>>(words: impl IntoIterator<Item = S>) -> Command {
    let mut command = torchfs_tests::command();
    command.args(words).env_remove("RUST_LOG");
    command
}

/// Waits for the end and returns the exit code; `None` if the process had to be killed.
pub fn ended(child: &mut Child) -> Option<i32> {
    let _watchdog = Watchdog::over(child);
    child.wait().expect("can be waited for").code()
}

/// Kills a command that exceeds the deadline while this value exists.
pub struct Watchdog {
    _done: Sender<()>,
}

impl Watchdog {
    pub fn over(child: &Child) -> Watchdog {
        let pid = Pid::from_child(child);
        let (done, waiting) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            if waiting.recv_timeout(DEADLINE) == Err(RecvTimeoutError::Timeout) {
                eprintln!("killing process {}, which runs on", pid.as_raw_nonzero());
                let _ = kill_process(pid, Signal::KILL);
            }
        });
        Watchdog { _done: done }
    }
}

/// All regular files below a directory with their content, sorted.
pub fn contents(root: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).expect("lists") {
            let path = entry.expect("entry").path();
            if path.is_dir() {
                directories.push(path);
            } else {
                let name = path.strip_prefix(root).expect("below the root").to_owned();
                found.push((name, std::fs::read(path).expect("reads")));
            }
        }
    }
    found.sort_unstable();
    found
}
