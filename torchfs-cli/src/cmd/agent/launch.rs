//! Starts an agent in the background. Of any number of concurrent callers, one starts it and the others wait.

use super::{RunningAgent, identity};
use crate::args::{AgentOptions, GlobalArgs};
use crate::cmd::metas;
use crate::exit::{CommandError, CommandResult, Exit};
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, absolute};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};
use torchfs_agent::AgentFiles;
use torchfs_core::IoContext;

/// Time for the end of an earlier agent, and for opening a cache of millions of files.
pub const START_DEADLINE: Duration = Duration::from_secs(120);

/// Time between two attempts to reach a new agent.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(10);

/// How long an agent that has lost its socket may take to make it again, or to end.
const RESTORE_DEADLINE: Duration = Duration::from_secs(5);

/// Connects to an agent, and starts it first if necessary. Without options, it takes them from the environment.
/// `retry_timeout` is its time for a slow cluster.
pub async fn ensure_running(
    global: &GlobalArgs,
    files: &AgentFiles,
    options: Option<&AgentOptions>,
    retry_timeout: Duration,
) -> CommandResult<RunningAgent> {
    if let Some(agent) = RunningAgent::at(files).await? {
        return Ok(agent);
    }
    let deadline = START_DEADLINE.saturating_add(retry_timeout);
    let _starting = files.lock_starting(deadline).await?;
    // All ranks of a job take the lock in turn, so they must not each search the processes.
    if let Some(agent) = RunningAgent::at(files).await? {
        return Ok(agent);
    }
    // After the loss of the directory, no lock keeps a second agent from starting beside the first.
    let waiting = Instant::now();
    loop {
        // A directory that was renamed before it was removed leaves only the name of the socket in common.
        let is_lost =
            |other: &AgentFiles| other.socket().file_name() == files.socket().file_name() && !other.socket().exists();
        let is_nameless = AgentFiles::of_processes().iter().any(|other| other == files || is_lost(other));
        match RunningAgent::at(files).await? {
            Some(agent) => return Ok(agent),
            None if is_nameless && waiting.elapsed() < RESTORE_DEADLINE => sleep(10 * ATTEMPT_INTERVAL).await,
            None => break,
        }
    }
    let (log, began) = (files.log(), Instant::now());
    let logged_bytes = log.metadata().map_or(0, |found| found.len());
    let mut child = spawn(global, options, &log)?;
    loop {
        sleep(ATTEMPT_INTERVAL).await;
        // Looked at first: the child also ends when it finds the agent of a caller that was killed.
        let ended = child.try_wait().io(|| "wait for the agent")?;
        match (RunningAgent::at(files).await?, ended) {
            (Some(agent), _) => {
                // Beside another agent, the child would wait for the lock, and take over when that one is stopped.
                if child.id().is_some_and(|own| own != agent.connection.pid()) {
                    child.kill().await.io(|| "stop a second agent")?;
                }
                return Ok(agent);
            }
            (None, Some(status)) => return Err(start_failure(status, &log, logged_bytes)),
            (None, None) if began.elapsed() < deadline => {}
            (None, None) => {
                child.start_kill().io(|| "stop the agent")?;
                let message = format!("the agent is not ready after {} s", deadline.as_secs());
                return Err(CommandError::new(Exit::Unavailable, message).hint(format!("see {}", log.display())));
            }
        }
    }
}

fn spawn(global: &GlobalArgs, options: Option<&AgentOptions>, log: &Path) -> CommandResult<Child> {
    let mut command = Command::new(std::env::current_exe().io(|| "find this program")?);
    command.args(["agent", "run", "--meta", &metas(global)?.join(","), "--background-log"]).arg(log);
    command.arg("--encryption").arg(global.encryption_arg());
    command.args(global.log.iter().flat_map(|filter| ["--log", filter]));
    if let Some(AgentOptions { cache_dir, cache_size, memory, group, idle, timeout, metrics }) = options {
        command.args([format!("--cache-size={cache_size}"), format!("--idle={}s", idle.0.as_secs())]);
        command.arg(format!("--timeout={}s", timeout.0.as_secs()));
        command.args(memory.map(|size| format!("--memory={size}"))).args(group.flags());
        command.args(metrics.iter().map(|addr| format!("--metrics={addr}")));
        if let Some(dir) = cache_dir {
            command.arg("--cache-dir").arg(absolute(dir).io(|| dir.display().to_string())?);
        }
    }
    command.envs(identity::absolute_paths());
    let opened = File::options().create(true).append(true).mode(0o600).open(log);
    let log = opened.map(Stdio::from).unwrap_or_else(|error| {
        note!("torchfs: warning: the agent runs without a log: open {}: {error}", log.display());
        Stdio::null()
    });
    close_inherited_on_exec();
    let command = command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    Ok(command.spawn().io(|| "start the agent")?)
}

/// A shell or a job scheduler may have passed further pipes and locks, and waits until they are closed.
fn close_inherited_on_exec() {
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    for descriptor in numbers.filter(|&descriptor| descriptor > libc::STDERR_FILENO) {
        #[expect(unsafe_code, reason = "no Rust value owns an inherited descriptor")]
        // SAFETY: F_SETFD takes two integers and closes nothing. It fails without harm if the descriptor is not open.
        unsafe {
            libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC);
        }
    }
}

/// The failure of an agent that has ended at once, with what it has logged.
fn start_failure(status: ExitStatus, log: &Path, logged_bytes: u64) -> CommandError {
    let text = std::fs::read(log).unwrap_or_default();
    let said = String::from_utf8_lossy(text.get(logged_bytes as usize..).unwrap_or(&text)).into_owned();
    let reason = said.lines().find_map(|line| line.strip_prefix("torchfs: agent").or(line.strip_prefix("error")));
    let hint = match reason {
        Some(_) => format!("its log is {}", log.display()),
        None => format!("see {}; if that is empty, `torchfs agent run` shows the reason", log.display()),
    };
    let reason = reason.map_or_else(|| status.to_string(), |reason| reason.trim_start_matches([':', ' ']).to_owned());
    let exit = status.code().and_then(|code| Exit::from_code(code.try_into().ok()?)).filter(|&exit| exit != Exit::Ok);
    CommandError::new(exit.unwrap_or(Exit::Failed), format!("it did not start: {reason}")).hint(hint)
}
