//! A background mount: this program starts itself again in a new session. The new process reports on its stdout that
//! the mount is usable, that it waits for the cluster, or why it failed.

use super::{LogFile, RunningMount, WAITING, bucket, cache_dir};
use crate::args::{GlobalArgs, MountArgs};
use crate::exit::{CommandError, CommandResult, Exit};
use rustix::fs::OFlags;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use torchfs_core::IoContext;
use torchfs_core::cache::check_entries;
use torchfs_core::config::bucket_dir;
use torchfs_protocol::private_dir::make_private;
use torchfs_protocol::settings::META_DEADLINE;

/// Reported by the serving process when the mount is usable.
const USABLE: &str = "usable\n";

/// Reported when the cluster does not answer yet. All other output is a failure.
const UNCONNECTED: &str = "unconnected\n";

/// Time for connecting (at most a metadata deadline), mounting and the first answer.
const START_DEADLINE: Duration = META_DEADLINE.saturating_add(Duration::from_secs(15));

/// Starts the serving process and returns when the mount is usable.
pub async fn start(global: &GlobalArgs, args: &MountArgs) -> CommandResult {
    // Errors of the command line are reported by this process.
    let metas = args.url().is_none().then(|| crate::cmd::metas(global)).transpose()?;
    let mountpoint = super::mountpoint(global, args).await?;
    let dir = cache_dir(args, &mountpoint)?;
    let mut listing_id = None;
    if args.url().is_some() {
        // Here the listing has the terminal, and Ctrl-C ends it.
        let listed = Box::pin(bucket::list(global, args, &bucket_dir(&dir, &mountpoint))).await?;
        listing_id = Some(listed.listing_id().to_owned());
        listed.shutdown().await?;
    }
    let log = LogFile::path(&dir);
    let opened = open_log(&log).inspect_err(|error| note!("torchfs: warning: the mount runs without a log: {error}"));
    let logged = if opened.is_ok() { format!("; errors are logged to {}", log.display()) } else { String::new() };
    let mut child = spawn(global, args, metas, listing_id, &dir, opened.map_or_else(|_| Stdio::null(), Stdio::from))?;
    let said = match tokio::time::timeout(START_DEADLINE, first_words(&mut child)).await {
        Ok(said) => said.io(|| "read from the mount in the background")?,
        Err(_) => {
            child.start_kill().io(|| "stop the mount in the background")?;
            let message = format!("the mount is not usable after {} s", START_DEADLINE.as_secs());
            return Err(CommandError::new(Exit::Unavailable, message));
        }
    };
    if said == USABLE || said == UNCONNECTED {
        remark!(global, "mounted on {}{logged}", mountpoint.display());
        if said == UNCONNECTED {
            remark!(global, "{WAITING}");
        }
        return Ok(());
    }
    Err(decode(&said).unwrap_or_else(|| {
        let message = format!("the mount in the background ended at once; see its log {}", log.display());
        CommandError::new(Exit::Failed, message)
    }))
}

fn spawn(
    global: &GlobalArgs,
    args: &MountArgs,
    metas: Option<Vec<String>>,
    listing_id: Option<String>,
    cache_dir: &Path,
    log: Stdio,
) -> CommandResult<Child> {
    let program = std::env::current_exe().io(|| "find this program")?;
    let mut command = Command::new(program);
    command.arg("mount").arg("--serve-background").arg("--cache-size").arg(args.cache_size().to_string());
    command.arg("--eviction").arg(args.eviction().name()).arg("--prefetch").arg(args.prefetch().name());
    command.arg("--cache-dir").arg(cache_dir);
    command.args(metas.map(|metas| format!("--meta={}", metas.join(","))));
    command.args(args.bucket().words()).args(args.bucket.requests.map(|count| format!("--requests={count}")));
    if args.is_without_filling() {
        command.arg("-onofill");
    }
    if let Some(addr) = args.metrics() {
        command.arg("--metrics").arg(addr);
    }
    if let Some(subdir) = &args.subdir {
        command.arg("--subdir").arg(OsStr::from_bytes(subdir.bytes()));
    }
    if args.read_only() == Some(true) {
        command.arg("-oro");
    }
    if args.no_exec() == Some(true) {
        command.arg("-onoexec");
    }
    if args.has_local_locks() {
        command.arg("-olocal_lock=all");
    }
    if args.hides_snapshots() {
        command.arg("-ohide_snapshots");
    }
    if args.has_instance_credentials() {
        command.arg("-oinstance_credentials");
    }
    if let Some(interval) = args.commit_interval() {
        command.arg(format!("-ocommit={}", interval.as_secs()));
    }
    command.args(args.memory().map(|size| format!("--memory={size}")));
    command.args(args.group().flags());
    command.args(args.read_buffer_bytes().map(|bytes| format!("-oread_buffers={bytes}")));
    let retry_timeout = args.retry_timeout();
    let unmount_timeout = args.unmount_timeout().as_secs();
    if retry_timeout < Duration::MAX {
        command.arg(format!("-osoft,timeo={}", retry_timeout.as_secs()));
    }
    command.arg(format!("-oumount_timeo={unmount_timeout},restarts={}", args.restarts_max()));
    if let Some(allow) = args.allow_other() {
        command.arg(if allow { "-oallow_other" } else { "-onoallow_other" });
    }
    command.arg("--encryption").arg(global.encryption_arg());
    if let Some(filter) = &global.log {
        command.arg("--log").arg(filter);
    }
    command.arg("--").args(args.url()).arg(args.mountpoint());
    command.envs(listing_id.map(|id| (bucket::LISTING_VARIABLE, id)));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
    Ok(command.spawn().io(|| "start the mount in the background")?)
}

fn open_log(path: &Path) -> torchfs_core::Result<File> {
    let no_link = OFlags::NOFOLLOW.bits() as i32;
    let log = OpenOptions::new().create(true).append(true).custom_flags(no_link).open(path);
    log.io(|| format!("open {}", path.display()))
}

/// Makes the log in `cache_dir` the stderr of this process. Its disk may have been replaced.
pub fn reopen_log(cache_dir: &Path) {
    let checked = make_private(cache_dir).and_then(|_| check_entries(cache_dir));
    match checked.and_then(|()| open_log(&LogFile::path(cache_dir))) {
        #[expect(unsafe_code, reason = "the standard library has no dup2(2)")]
        // SAFETY: dup2 takes two integers, and stderr is open before and after it.
        Ok(log) => _ = unsafe { libc::dup2(log.as_raw_fd(), libc::STDERR_FILENO) },
        Err(error) => tracing::warn!("cannot open the log again: {error}"),
    }
}

/// The output of the child, up to the report that the file system is mounted.
async fn first_words(child: &mut Child) -> io::Result<String> {
    let mut said = Vec::new();
    if let Some(stdout) = &mut child.stdout {
        while ![USABLE, UNCONNECTED].map(str::as_bytes).contains(&&said[..]) && stdout.read_buf(&mut said).await? > 0 {}
    }
    Ok(String::from_utf8_lossy(&said).into_owned())
}

/// Tells the process that has started this one whether the file system is mounted.
pub fn report(started: CommandResult<RunningMount>) -> CommandResult<RunningMount> {
    let served = match started {
        Ok(served) => served,
        Err(failure) => {
            say(&encode(&failure))?;
            return Err(CommandError::silent(failure.exit));
        }
    };
    // The working directory would keep its file system busy.
    std::env::set_current_dir("/").io(|| "leave the working directory")?;
    say(if served.mounted.client().is_some() { USABLE } else { UNCONNECTED })?;
    Ok(served)
}

fn say(text: &str) -> CommandResult {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    Ok(stdout.flush()?)
}

/// The failure of the process in the background, for the process that started it.
fn encode(failure: &CommandError) -> String {
    serde_json::to_string(failure).unwrap_or_default()
}

fn decode(text: &str) -> Option<CommandError> {
    serde_json::from_str(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_survives_the_pipe() {
        let failure = CommandError::usage("no such\ndirectory").hint("make it");
        assert_eq!(decode(&encode(&failure)), Some(failure));
        let failure = CommandError::new(Exit::Unavailable, "m").context("/mnt");
        assert_eq!(decode(&encode(&failure)), Some(failure));
        assert_eq!(decode("thread panicked"), None);
        assert_eq!(decode(""), None);
    }
}
