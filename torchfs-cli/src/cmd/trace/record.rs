//! `torchfs trace record`: copies `.torchfs/trace` of a mount into a file until it is stopped.

use super::blocking;
use crate::args::{GlobalArgs, TraceRecordArgs};
use crate::cmd::paths::mount_error;
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{printable, size_text};
use crate::signal::StopSignals;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use torchfs_core::{ErrorKind, IoContext};
use torchfs_protocol::text::shell_quoted;

/// Bytes per read.
const BUFFER_BYTES: usize = 256 * 1024;

pub async fn run(global: &GlobalArgs, args: TraceRecordArgs, stop: &mut StopSignals) -> CommandResult {
    let began = Instant::now();
    let (mountpoint, path) = (args.mountpoint.clone(), args.file.clone());
    let (source, target) = blocking(move || open(&mountpoint, &path)).await?;
    let shown = printable(args.file.as_os_str().as_bytes());
    remark!(global, "recording into {shown}; Ctrl-C stops it");
    let is_stopping = Arc::new(AtomicBool::new(false));
    let mut copying = tokio::spawn(blocking({
        let is_stopping = is_stopping.clone();
        move || copy(source, target, &is_stopping)
    }));
    let until = async {
        match args.length {
            Some(length) => tokio::time::sleep(length.0).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        // The mount ended, or something went wrong.
        copied = &mut copying => return finish(global, &args.file, copied, began),
        _ = stop.before(until) => is_stopping.store(true, Ordering::Release),
    }
    let Some(copied) = stop.before(copying).await else { return Err(CommandError::silent(Exit::Interrupted)) };
    finish(global, &args.file, copied, began)
}

fn finish(
    global: &GlobalArgs,
    file: &Path,
    copied: Result<CommandResult<u64>, tokio::task::JoinError>,
    began: Instant,
) -> CommandResult {
    let bytes = copied.unwrap_or_else(|error| Err(CommandError::new(Exit::Failed, error.to_string())));
    let bytes = bytes.map_err(|failure| failure.context(printable(file.as_os_str().as_bytes())))?;
    let seconds = began.elapsed().as_secs();
    remark!(
        global,
        "recorded {seconds} s, {}; show it with `torchfs trace summary {}`",
        size_text(bytes),
        shell_quoted(file)
    );
    Ok(())
}

/// Opens the trace of the mount and creates the recording.
fn open(mountpoint: &Path, path: &Path) -> CommandResult<(File, File)> {
    let target = make_recording(path).map_err(|error| match error.kind() {
        ErrorKind::Exists => CommandError::new(Exit::Exists, "already exists")
            .hint("use another name or delete the file first")
            .context(path.display()),
        _ => CommandError::from(error).context(path.display()),
    })?;
    open_mount(mountpoint, &target).map(|source| (source, target)).inspect_err(|_| {
        // The file was just created and is empty.
        let _ = fs::remove_file(path);
    })
}

/// Creates a file that only its owner can read: traces contain names from directories that other users may not list.
fn make_recording(path: &Path) -> torchfs_core::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path).io(|| "create the file")
}

fn open_mount(mountpoint: &Path, target: &File) -> CommandResult<File> {
    let shown = mountpoint.display();
    let source = File::open(mountpoint.join(".torchfs/trace")).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            CommandError::new(Exit::Exists, "is being recorded already").hint("stop that recording first")
        }
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
            let hint = "use the directory given to `torchfs mount`";
            CommandError::new(Exit::NotFound, "is not a TorchFS mountpoint").hint(hint)
        }
        _ => mount_error(mountpoint, "open its trace", error),
    });
    let source = source.map_err(|failure| failure.context(&shown))?;
    let device = |file: &File| Ok::<u64, CommandError>(file.metadata().io(|| shown.to_string())?.dev());
    if device(&source)? == device(target)? {
        let message = "the file is on the recorded mount, and would record itself";
        return Err(CommandError::usage(message).hint("use a file outside the mount"));
    }
    Ok(source)
}

/// Copies until the mount ends, or until all operations before the stop are written. Returns the number of bytes.
fn copy(mut source: File, mut target: File, is_stopping: &AtomicBool) -> CommandResult<u64> {
    let (mut buffer, mut bytes) = (vec![0; BUFFER_BYTES], 0);
    loop {
        let is_last = is_stopping.load(Ordering::Acquire);
        let read = match source.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::StaleNetworkFileHandle => {
                let failure = CommandError::new(Exit::Failed, "ends here: the server of the mount was restarted");
                return Err(failure.hint("what was recorded so far is kept; record the rest into another file"));
            }
            read => read.io(|| "read the mount's trace")?,
        };
        target.write_all(&buffer[..read]).io(|| "write")?;
        bytes += read as u64;
        // After a full buffer there may be more.
        if read == 0 || (is_last && read < BUFFER_BYTES) {
            target.sync_all().io(|| "write")?;
            return Ok(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recording_shows_other_users_no_names_of_private_directories() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = make_recording(&directory.path().join("trace")).expect("makes");
        assert_eq!(file.metadata().expect("stat").mode() & 0o077, 0);
    }
}
