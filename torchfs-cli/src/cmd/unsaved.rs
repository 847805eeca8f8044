//! Reports the writes that a mount or agent has left for `torchfs recover`.

use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::counted;
use std::path::Path;
use torchfs_core::Client;
use torchfs_core::cache::root_of_instance;
use torchfs_core::client::{UnsavedWrite, unsaved_writes};
use torchfs_protocol::text::shell_quoted;

/// Checks at the end of a mount or agent whether it left unsaved writes.
/// Fails if there are unsaved writes of the process `pid`.
pub fn check_unsaved_writes(cache_dir: &Path, pid: u32) -> CommandResult {
    check_entries(cache_dir, |aside| aside.pid() == pid)
}

/// The same for the client of this process.
pub fn check_own_writes(cache_dir: &Path, client: &Client) -> CommandResult {
    check_entries(cache_dir, is_own_write(client))
}

/// An earlier process may have had the same id, as in containers.
pub fn is_own_write(client: &Client) -> impl Fn(&UnsavedWrite) -> bool + use<> {
    let inherited = client.write_back_stats().unwrap_or_default().inherited;
    move |aside| aside.pid() == std::process::id() && !inherited.iter().any(|id| id == aside.id())
}

pub fn recover_command(cache_dir: &Path) -> String {
    format!("torchfs recover --cache-dir {}", shell_quoted(root_of_instance(cache_dir)))
}

/// Fails if the cache directory of a process has an entry that counts.
pub fn check_entries(cache_dir: &Path, counts: impl Fn(&UnsavedWrite) -> bool) -> CommandResult {
    let cache_dir = root_of_instance(cache_dir);
    let left = unsaved_writes(cache_dir)?.into_iter().filter(counts);
    let (queues, files): (Vec<_>, Vec<_>) = left.partition(UnsavedWrite::is_queue);
    let command = recover_command(cache_dir);
    if let Some(lost) = queues.iter().find(|queue| queue.is_lost()) {
        let message = format!("queued changes (write-back) may be lost: {}", lost.why());
        let hint = format!("`{command}` says when and where; `{command} drop {}` acknowledges it", lost.id());
        return Err(CommandError::new(Exit::Failed, message).hint(hint));
    }
    if let Some(lost) = files.iter().find(|file| file.is_lost()) {
        let count = counted(files.iter().filter(|file| file.is_lost()).count() as u64, "file", "files");
        let message = format!("writes to {count} are lost: {}", lost.why());
        return Err(CommandError::new(Exit::Failed, message).hint(format!("`{command}` lists them")));
    }
    let files_text = counted(files.len() as u64, "file", "files");
    let what = match (files.len(), queues.len()) {
        (0, 0) => return Ok(()),
        (_, 0) => files_text,
        (0, _) => "queued changes (write-back)".to_owned(),
        _ => format!("{files_text} and queued changes (write-back)"),
    };
    let message = format!("{what} could not be stored; the written data is kept in {}", cache_dir.display());
    Err(CommandError::new(Exit::Failed, message).hint(format!("`{command}` lists and stores it")))
}
