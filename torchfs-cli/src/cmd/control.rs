//! Sends requests to a mount on this machine through its `.torchfs/control` (docs/mount/control.md), or to an agent.

use super::blocking;
use super::cache_owner::{CacheOwner, connect_agent};
use super::paths::mount_error;
use crate::exit::{CommandError, CommandResult, Exit};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tokio_util::sync::CancellationToken;
use torchfs_core::{Error, ErrorKind, IoContext};
use torchfs_fuse::control::{ControlAnswer, ControlRequest};

/// Bytes of an order per write.
const WRITE_BYTES: usize = 256 * 1024;

/// So often, a request is sent again to the next server of a mount.
const RESTARTS_MAX: u32 = 100;

/// Sends a request, followed by the order in a file if there is one (`-` is stdin). Passes intermediate
/// answers to `on_answer` and returns the last one. Dropping the future cancels the request.
pub async fn send_request(
    owner: CacheOwner,
    request: ControlRequest,
    order: Option<PathBuf>,
    mut on_answer: impl FnMut(&ControlAnswer) + Send + 'static,
) -> CommandResult<ControlAnswer> {
    let (line, order) = blocking(move || encode(&request, order.as_deref())).await?;
    let mountpoint = match owner {
        CacheOwner::Mount(mountpoint) => mountpoint,
        CacheOwner::Agent(socket) => {
            return match connect_agent(&socket).await?.control(&[line, order].concat(), on_answer).await? {
                ControlAnswer::Failed { kind, message } => Err(Error::new(kind, message).into()),
                last => Ok(last),
            };
        }
    };
    let cancel = CancellationToken::new();
    let _cancel_on_drop = cancel.clone().drop_guard();
    blocking(move || {
        let mut restarts = 0;
        loop {
            let mut file = open_control_file(&mountpoint)?;
            let sent = [&line[..]].into_iter().chain(order.chunks(WRITE_BYTES)).try_for_each(|it| file.write_all(it));
            let sent = sent.io(|| "send the request to the mount");
            match sent.and_then(|()| read_answers(BufReader::new(file), &cancel, &mut on_answer)) {
                Err(error) if error.os_error() == Some(libc::ESTALE) && restarts < RESTARTS_MAX => restarts += 1,
                answer => return answer?.ok_or_else(|| CommandError::silent(Exit::Interrupted)),
            }
        }
    })
    .await
}

/// The line of a request, and the text of its order.
fn encode(request: &ControlRequest, order: Option<&Path>) -> CommandResult<(Vec<u8>, Vec<u8>)> {
    let mut line = serde_json::to_vec(request).map_err(|error| CommandError::new(Exit::Failed, error.to_string()))?;
    line.push(b'\n');
    let (shown, mut order): (String, Box<dyn Read>) = match order {
        Some(path) if path == Path::new("-") => ("stdin".to_owned(), Box::new(io::stdin())),
        Some(path) => {
            let shown = path.display().to_string();
            let opened = File::open(path).io(|| format!("open {shown}"))?;
            (shown, Box::new(opened))
        }
        None => return Ok((line, Vec::new())),
    };
    let mut text = Vec::new();
    order.read_to_end(&mut text).io(|| format!("read {shown}"))?;
    let text = torchfs_objects::decode_paths(text);
    if text.is_empty() {
        return Err(CommandError::usage(format!("{shown} is empty: it lists no files")));
    }
    Ok((line, text))
}

fn open_control_file(mountpoint: &Path) -> CommandResult<File> {
    let shown = String::from_utf8_lossy(mountpoint.as_os_str().as_bytes()).into_owned();
    let opened = File::options().read(true).write(true).open(mountpoint.join(".torchfs/control"));
    opened.map_err(|error| match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem => {
            CommandError::new(Exit::Permission, format!("{shown} is mounted read-only and accepts no requests"))
                .hint("mount it with `-o ro` from the start: only `remount,ro` has this limit")
        }
        io::ErrorKind::NotFound => {
            CommandError::new(Exit::WrongPeer, format!("{shown} accepts no requests")).hint("use the mountpoint itself")
        }
        _ => mount_error(mountpoint, &format!("open the control file of {shown}"), error),
    })
}

/// `None` if the request was cancelled.
fn read_answers(
    mut file: impl BufRead,
    cancel: &CancellationToken,
    mut on_answer: impl FnMut(&ControlAnswer),
) -> torchfs_core::Result<Option<ControlAnswer>> {
    let mut line = String::new();
    loop {
        line.clear();
        file.read_line(&mut line).io(|| "read the response of the mount")?;
        if cancel.is_cancelled() {
            return Ok(None);
        }
        let answer = serde_json::from_str(&line)
            .map_err(|error| Error::caused(ErrorKind::Protocol, "the mount runs another version of torchfs", error))?;
        match answer {
            ControlAnswer::Failed { kind, message } => return Err(Error::new(kind, message)),
            last if last.is_last() => return Ok(Some(last)),
            other => on_answer(&other),
        }
    }
}
