//! Reports the writes that a mount or agent has left for `torchfs recover`.

use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::counted;
use std::path::Path;
use torchfs_core::client::{UnsavedWrite, unsaved_writes};
use torchfs_core::text::shell_quoted;

/// Checks at the end of a mount or agent whether it left unsaved writes.
///
/// # Errors
/// If there are unsaved writes of the process `pid`.
pub fn check_unsaved_writes(cache_dir: &Path, pid: u32) -> CommandResult {
    let left = unsaved_writes(cache_dir)?.into_iter().filter(|aside| aside.pid() == pid);
    let (queues, files): (Vec<_>, Vec<_>) = left.partition(UnsavedWrite::is_queue);
    let files_text = counted(files.len() as u64, "file", "files");
    let what = match (files.len(), queues.len()) {
        (0, 0) => return Ok(()),
        (_, 0) => files_text,
        (0, _) => "queued changes (write-back)".to_owned(),
        _ => format!("{files_text} and queued changes (write-back)"),
    };
    let message = format!("{what} could not be stored; the written data is kept in {}", cache_dir.display());
    let hint = format!("`torchfs recover --cache-dir {}` lists and stores it", shell_quoted(cache_dir));
    Err(CommandError::new(Exit::Failed, message).hint(hint))
}
