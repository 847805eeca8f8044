//! [`ServerProcess`]: the child of a keeper, and the cause of its end.

use super::link::Link;
use rustix::fs::{Mode, OFlags};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::Signal;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout};
use torchfs_protocol::process_limit::memory_kills_file;

/// Tells a server the id of its keeper and, after a space, the descriptor of its link.
pub const KEEPER_VARIABLE: &str = "TORCHFS_MOUNT_KEEPER";

/// Time between two looks at a server that may be dead without an end.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time between two readings of the number of kills for memory.
const MEMORY_KILLS_INTERVAL: Duration = Duration::from_secs(2);

/// The program of this process. The descriptor keeps it when its file is replaced.
pub fn own_program() -> io::Result<OwnedFd> {
    Ok(rustix::fs::open("/proc/self/exe", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
}

/// The command line and the additional environment of all servers of a mount.
#[derive(Debug)]
pub struct ServerCommand {
    pub words: Vec<OsString>,
    pub variables: Vec<(String, PathBuf)>,
}

#[derive(Debug)]
pub struct ServerProcess {
    child: Child,
    /// Its number in /proc, which may be that of another pid namespace.
    pub proc_id: Option<u32>,
    /// It has ended the mount. A write to a slow cache may outlast its exit.
    pub is_ending: bool,
    /// The last two readings, the older one first, and the time of the latest.
    memory_kills: ([u64; 2], Instant),
}

/// How a server has ended.
#[derive(Debug)]
pub struct ServerEnd {
    pub status: ExitStatus,
    /// Whether one of its threads still waits in the kernel, for a request that only the next server can answer.
    pub is_lingering: bool,
    is_short_of_memory: bool,
}

impl ServerProcess {
    pub fn spawn(program: &OwnedFd, ServerCommand { words, variables }: &ServerCommand) -> io::Result<(Self, Link)> {
        let (link, other) = Link::pair()?;
        // No other thread starts a process.
        fcntl_setfd(&other, FdFlags::empty())?;
        let mut command = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
        if let Some((name, arguments)) = words.split_first() {
            command.arg0(name).args(arguments);
        }
        command.envs(variables.iter().cloned());
        command.env(KEEPER_VARIABLE, format!("{} {}", std::process::id(), other.as_raw_fd()));
        let memory_kills = ([memory_kills(); 2], Instant::now());
        Ok((ServerProcess { child: command.spawn()?, proc_id: None, is_ending: false, memory_kills }, link))
    }

    pub fn kill(&mut self) {
        // It may have ended.
        let _ = self.child.start_kill();
    }

    /// /proc also shows 0 to a reader without permission.
    fn status_of(&self, code: i32) -> ExitStatus {
        ExitStatus::from_raw(if code == 0 && !self.is_ending { Signal::KILL.as_raw() } else { code })
    }

    /// Returns when no thread of the server can take a request or write the journal. Loses nothing if it is cancelled.
    pub async fn end(&mut self) -> io::Result<ServerEnd> {
        loop {
            let (status, is_lingering) = match timeout(POLL_INTERVAL, self.child.wait()).await {
                Ok(status) => (Some(status?), false),
                Err(_) => (self.proc_id.and_then(lingering_code).map(|code| self.status_of(code)), true),
            };
            let ([older, latest], read_at) = self.memory_kills;
            if let Some(status) = status {
                return Ok(ServerEnd { status, is_lingering, is_short_of_memory: memory_kills() > older });
            } else if read_at.elapsed() >= MEMORY_KILLS_INTERVAL {
                self.memory_kills = ([latest, memory_kills()], Instant::now());
            }
        }
    }
}

impl ServerEnd {
    /// The label of its cause, and a clause about it.
    pub fn cause(&self) -> (&'static str, String) {
        match self.status.signal() {
            Some(signal) if signal == Signal::KILL.as_raw() && self.is_short_of_memory => {
                ("memory", "was killed for lack of memory".to_owned())
            }
            Some(signal) if signal == Signal::KILL.as_raw() => ("kill", "was killed".to_owned()),
            _ => ("crash", format!("has ended with {}", self.status)),
        }
    }
}

/// The status of a process whose main thread has ended, and whose other threads wait uninterruptibly.
fn lingering_code(proc_id: u32) -> Option<i32> {
    // proc_pid_stat(5) numbers fields from 1. These begin with the third, the state.
    let fields = |directory: PathBuf| -> Option<Vec<String>> {
        let stat = String::from_utf8_lossy(&fs::read(directory.join("stat")).ok()?).into_owned();
        Some(stat.rsplit_once(") ")?.1.split_whitespace().map(str::to_owned).collect())
    };
    let tasks = PathBuf::from(format!("/proc/{proc_id}/task"));
    let main = fields(tasks.join(proc_id.to_string())).filter(|main| main.first().is_some_and(|state| state == "Z"))?;
    let states = fs::read_dir(tasks).ok()?.flatten().filter_map(|thread| fields(thread.path())?.into_iter().next());
    let states: Vec<String> = states.filter(|state| state != "Z").collect();
    let status = main.get(52 - 3).and_then(|code| code.parse().ok()).unwrap_or(0);
    (!states.is_empty() && states.iter().all(|state| state == "D")).then_some(status)
}

/// How many processes the kernel has killed for memory, in the cgroup of the mount.
fn memory_kills() -> u64 {
    let counters = fs::read_to_string(memory_kills_file("/".as_ref())).unwrap_or_default();
    counters.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok()).unwrap_or(0)
}
