//! `torchfs recover`: writes to a mount, and write-back queues, that could not be stored in the cluster.

use super::agent::{RunningAgent, unusual_cache_dirs};
use super::paths::{check_parent, find_path};
use super::{CLEANUP_DEADLINE, connect};
use crate::args::{GlobalArgs, RecoverAction, RecoverArgs, RemotePath};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, json, printable, short_time_text, size_text, table, time_text};
use futures::future::join;
use serde::Serialize;
use std::ffi::OsStr;
use std::io::Write;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use torchfs_core::client::{DamagedRecord, Recovered, UnsavedWrite};
use torchfs_core::config::UnsavedWrites;
use torchfs_core::{Client, Error, ErrorKind};
use torchfs_fuse::cache_dirs;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::text::shell_quoted;

/// Maximum number of ranges in a message.
const RANGES_SHOWN_MAX: usize = 3;

const QUEUE_HINT: &str = "`torchfs recover put ID` replays queued changes, and `drop ID` discards them. Until then, \
                          their jobs and directories refuse changes on this machine";

const LOST_HINT: &str = "check the files that were closed there since then, and acknowledge the loss with `torchfs \
                         recover drop ID`. Until then, their jobs and directories refuse changes on this machine";

const LOST_FILE_HINT: &str = "a file whose writes are lost has what was committed before. Its entry is deleted when \
                              it is written again or removed through its mount, or with `torchfs recover drop ID`";

/// How long the list waits for the cluster, which only turns inode numbers into paths.
const PATHS_DEADLINE: Duration = Duration::from_secs(3);

pub async fn run(global: &GlobalArgs, args: RecoverArgs) -> CommandResult {
    let of_agents = if args.cache_dir.is_some() { Vec::new() } else { agent_cache_dirs(global).await };
    let is_elsewhere = args.cache_dir.is_some();
    let search = move || match args.cache_dir {
        Some(dir) => UnsavedWrites::in_directory(dir),
        None => UnsavedWrites::of_user([cache_dirs()?, of_agents].concat()),
    };
    let found = blocking(search).await?;
    match args.action.unwrap_or(RecoverAction::List { json: false }) {
        RecoverAction::List { json } => {
            let listed = list(global, &found, json).await;
            if is_elsewhere && !json && !global.quiet && !found.whole.is_empty() {
                note!("  hint: `put` and `drop` need the same --cache-dir");
            }
            listed
        }
        RecoverAction::Put { append: true, id, path } => append(global, one(&found, &id)?, path.as_deref()).await,
        RecoverAction::Put { id, path, .. } => put(global, one(&found, &id)?, path.as_deref()).await,
        RecoverAction::Drop { ids } => drop_all(&found, &ids),
    }
}

/// An agent that hangs must not keep a user from the writes of mounts.
async fn agent_cache_dirs(global: &GlobalArgs) -> Vec<PathBuf> {
    let found = Box::pin(RunningAgent::cache_dirs()).await;
    if found.is_err() && !global.quiet {
        note!("  hint: the agents could not be queried for their cache directories: see `torchfs agent status`");
    }
    let mut dirs = found.unwrap_or_default();
    match unusual_cache_dirs() {
        Ok(unusual) => dirs.extend(unusual),
        Err(_) if global.quiet => {}
        Err(_) => note!("  hint: the caches of ended agents could not be listed: check TORCHFS_CACHE_DIR"),
    }
    dirs.sort();
    dirs.dedup();
    dirs
}

/// The unsaved write with this id.
fn one<'a>(found: &'a UnsavedWrites, id: &str) -> CommandResult<&'a UnsavedWrite> {
    if let Some(damaged) = damaged(found, id) {
        return Err(unreadable(damaged));
    }
    let unknown = || {
        let failure = CommandError::new(Exit::NotFound, "no unsaved writes have this id").context(id);
        failure.hint("`torchfs recover` lists all ids; use --cache-dir for another cache directory")
    };
    found.whole.iter().find(|aside| aside.id() == id).ok_or_else(unknown)
}

fn damaged<'a>(found: &'a UnsavedWrites, id: &str) -> Option<&'a DamagedRecord> {
    found.damaged.iter().find(|record| record.id() == id)
}

/// Says where the changes of each lost queue were.
async fn lost_places(client: Option<&Client>, found: &UnsavedWrites) -> Vec<String> {
    let mut lines = Vec::new();
    for aside in found.whole.iter().filter(|aside| !aside.lost_in().is_empty()) {
        let paths = match client {
            Some(client) => timeout(PATHS_DEADLINE, Box::pin(client.lost_paths(aside))).await.ok().and_then(Result::ok),
            None => None,
        };
        let paths = paths.into_iter().flatten().chain(std::iter::repeat(None));
        let shown =
            |(ino, path): (_, Option<Vec<u8>>)| path.map_or_else(|| format!("inode {ino}"), |path| printable(&path));
        let mut places: Vec<String> = aside.lost_in().iter().zip(paths).map(shown).collect();
        places.sort();
        let (id, since) = (aside.id(), time_text(aside.at()));
        lines.push(format!("{id}: changes since {since} may be missing in or below {}", places.join(", ")));
    }
    lines
}

/// Names the file of each entry: by its present path if the cluster tells that in time.
async fn file_labels(client: Option<&Client>, found: &UnsavedWrites) -> Vec<String> {
    let (mut labels, end) = (Vec::new(), Instant::now() + PATHS_DEADLINE);
    for aside in &found.whole {
        let path = match client.filter(|_| !aside.is_queue() && Instant::now() < end) {
            Some(client) => {
                timeout_at(end, Box::pin(client.unsaved_path(aside))).await.ok().and_then(Result::ok).flatten()
            }
            None => None,
        };
        labels.push(path.map_or_else(|| file(aside), |path| format!("{} (inode {})", printable(&path), aside.ino())));
    }
    labels
}

async fn list(global: &GlobalArgs, found: &UnsavedWrites, as_json: bool) -> CommandResult {
    let has_inodes = !as_json && found.whole.iter().any(|aside| !aside.is_queue() || !aside.lost_in().is_empty());
    let client = if has_inodes {
        timeout(PATHS_DEADLINE, Box::pin(connect(global))).await.ok().and_then(Result::ok)
    } else {
        None
    };
    let (places, labels) =
        Box::pin(join(lost_places(client.as_ref(), found), file_labels(client.as_ref(), found))).await;
    let mut out = output::stdout();
    if as_json {
        json::write(&mut out, &found.whole.iter().map(write_json).collect::<Vec<_>>())?;
    } else if found.whole.is_empty() && found.damaged.is_empty() {
        let searched: Vec<_> = found.places.iter().map(|place| place.display().to_string()).collect();
        writeln!(out, "no unsaved writes in {}", searched.join(", "))?;
    } else {
        let mut rows = table(&["id", "when", "size", "written", "file", "why it was not stored"], "<<>><<");
        for (aside, label) in found.whole.iter().zip(labels) {
            let size = if aside.is_queue() || aside.is_lost() { "-".to_owned() } else { size_text(aside.size()) };
            let is_lost_file = aside.is_lost() && !aside.is_queue();
            let written = if is_lost_file { "lost".to_owned() } else { size_text(aside.written_bytes()) };
            let why = printable(aside.why().as_bytes());
            rows.add_row([aside.id().to_owned(), short_time_text(aside.at()), size, written, label, why]);
        }
        output::write_table(&mut out, &rows)?;
        places.iter().try_for_each(|line| writeln!(out, "{line}"))?;
    }
    out.flush()?;
    if !as_json && !global.quiet && found.whole.iter().any(|aside| aside.is_queue() && !aside.is_lost()) {
        note!("  hint: {QUEUE_HINT}");
    }
    if !as_json && !global.quiet && found.whole.iter().any(|aside| aside.is_queue() && aside.is_lost()) {
        note!("  hint: {LOST_HINT}");
    }
    if !as_json && !global.quiet && found.whole.iter().any(|aside| !aside.is_queue() && aside.is_lost()) {
        note!("  hint: {LOST_FILE_HINT}");
    }
    for dir in found.private.iter().filter(|_| !global.quiet) {
        note!("  hint: {} is private: use sudo torchfs recover --cache-dir {}", dir.display(), shell_quoted(dir));
    }
    let mut results = BatchResult::new("recover");
    for record in &found.damaged {
        results.note(Err(unreadable(record)))?;
    }
    results.finish()
}

fn unreadable(record: &DamagedRecord) -> CommandError {
    let (id, data) = (record.id(), record.data_path());
    let hint = format!("the data may be intact in {}; `torchfs recover drop {id}` deletes it", data.display());
    CommandError::from(record.error().clone()).hint(hint)
}

/// The original file, or the number of queued changes, for messages.
fn file(aside: &UnsavedWrite) -> String {
    match aside.name() {
        Some((_, count)) if aside.is_queue() => format!("{} (write-back)", printable(count.as_bytes())),
        Some((_, name)) => format!("{} (inode {})", printable(name.as_bytes()), aside.ino()),
        None => format!("inode {}", aside.ino()),
    }
}

/// An element of `recover list --json`.
fn write_json(aside: &UnsavedWrite) -> impl Serialize {
    json::object! {
        id: aside.id(),
        at: time_text(aside.at()),
        ino: aside.ino().0,
        /// The name of the file, and the inode number of its directory.
        name: aside.name().map(|(_, name)| name.to_string()),
        folder: aside.name().map(|(folder, _)| folder.0),
        /// The version of the file that was being changed.
        version: aside.version().0,
        size: aside.size(),
        written_bytes: aside.written_bytes(),
        why: aside.why(),
        /// Whether these are the changes of a write-back queue. `name` then counts them, and `ino` is 0.
        is_queue: aside.is_queue(),
        /// Whether the changes were not saved. Those of a queue were in or below the directories with these inodes.
        is_lost: aside.is_lost(),
        lost_in: aside.lost_in().iter().map(|ino| ino.0).collect::<Vec<_>>(),
    }
}

async fn put(global: &GlobalArgs, aside: &UnsavedWrite, path: Option<&OsStr>) -> CommandResult {
    let (client, path) = match path {
        Some(path) => {
            let (client, path) = find_path(global, path).await?;
            check_parent(&client, &path).await?;
            (client, Some(path))
        }
        None => (connect(global).await?, None),
    };
    let path = path.as_ref();
    let shown = path.map_or_else(|| file(aside), ToString::to_string);
    let stored = client.recover(aside, path.map(RemotePath::bytes)).await;
    // The next run needs the space.
    client.release_uncommitted(CLEANUP_DEADLINE).await;
    let Recovered { replaced, lost, .. } = stored.map_err(|error| not_stored(error, aside, path).context(&shown))?;
    if !replaced.is_empty() && !global.quiet {
        note!("{shown}: {} are those of a version that is gone, and are zeros now", bytes_text(&replaced));
    }
    let Some((_, error)) = lost.first() else { return Ok(aside.remove()?) };
    let ranges: Vec<Range<u64>> = lost.iter().map(|(range, _)| range.clone()).collect();
    let message = format!("stored, but {} are unreadable and were replaced by zeros: {error}", bytes_text(&ranges));
    let hint = format!("the entry is kept until `torchfs recover drop {}`", aside.id());
    Err(CommandError::new(Exit::DataLoss, message).context(shown).hint(hint))
}

async fn append(global: &GlobalArgs, aside: &UnsavedWrite, path: Option<&OsStr>) -> CommandResult {
    if aside.is_queue() {
        let failure = CommandError::new(Exit::Usage, "these are changes of several files, and cannot be appended");
        return Err(failure.context(aside.id()).hint(format!("`torchfs recover put {}` replays them", aside.id())));
    }
    if let Some(path) = path {
        let (client, path) = find_path(global, path).await?;
        let stored = client.recover_append_to(aside, path.bytes()).await;
        stored.map_err(|error| not_stored(error, aside, Some(&path)).context(aside.id()))?;
    } else if let Err(error) = connect(global).await?.recover_append(aside).await {
        let failure = match error.kind() {
            ErrorKind::Conflict | ErrorKind::NotFound => CommandError::from(error)
                .hint(format!("`torchfs recover put --append {} /PATH` appends to another file", aside.id())),
            _ => not_stored(error, aside, None),
        };
        return Err(failure.context(file(aside)));
    }
    Ok(aside.remove()?)
}

/// "bytes 0 to 5 and 100 to 199"; of many ranges only the first.
fn bytes_text(ranges: &[Range<u64>]) -> String {
    let shown = ranges.iter().take(RANGES_SHOWN_MAX).map(|range| format!("{} to {}", range.start, range.end - 1));
    let mut shown: Vec<String> = shown.collect();
    if ranges.len() > RANGES_SHOWN_MAX {
        shown.push(format!("{} more ranges", ranges.len() - RANGES_SHOWN_MAX));
    }
    let last = shown.pop().unwrap_or_default();
    if shown.is_empty() { format!("bytes {last}") } else { format!("bytes {} and {last}", shown.join(", ")) }
}

fn not_stored(error: Error, aside: &UnsavedWrite, path: Option<&RemotePath>) -> CommandError {
    let (kind, id) = (error.kind(), aside.id());
    let failure = CommandError::from(error);
    let own = format!("`torchfs recover put {id} /PATH` stores the writes as a new file");
    match kind {
        _ if aside.is_lost() => failure.hint(format!("`torchfs recover drop {id}` acknowledges the loss")),
        ErrorKind::Conflict if aside.is_queue() && path.is_some() => failure.hint(format!(
            "the entry stays; `torchfs recover put {id}` replays the changes in place; \
             `torchfs recover drop {id}` discards the rest"
        )),
        ErrorKind::Conflict if aside.is_queue() => failure.hint(format!(
            "`torchfs recover put {id}` continues once `torchfs mv` has cleared the way; \
             `torchfs recover put {id} /DIR` stores all saved files below a new directory; \
             `torchfs recover drop {id}` discards the rest"
        )),
        ErrorKind::NoSpace if aside.is_queue() => {
            failure.hint("free space or raise the quota, and the same command continues")
        }
        _ if path.is_some() || aside.is_queue() => failure,
        ErrorKind::Conflict if aside.is_append() => {
            failure.hint(format!("`torchfs recover put --append {id}` appends to the file; {own}"))
        }
        ErrorKind::Conflict
        | ErrorKind::NotFound
        | ErrorKind::InvalidInput
        | ErrorKind::Corrupt
        | ErrorKind::DataLoss => failure.hint(own),
        _ => failure,
    }
}

fn drop_all(found: &UnsavedWrites, ids: &[String]) -> CommandResult {
    let mut results = BatchResult::new("recover");
    for id in ids {
        let dropped = match damaged(found, id) {
            Some(damaged) => damaged.remove().map_err(CommandError::from),
            None => one(found, id).and_then(|aside| Ok(aside.remove()?)),
        };
        results.note(dropped)?;
    }
    results.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::single_range_in_vec_init, reason = "a list of one range")]
    fn ranges_are_named_up_to_a_few() {
        assert_eq!(bytes_text(&[0..6]), "bytes 0 to 5");
        assert_eq!(bytes_text(&[0..6, 10..11]), "bytes 0 to 5 and 10 to 10");
        let many: Vec<_> = (0..9).map(|at| at * 10..at * 10 + 5).collect();
        assert_eq!(bytes_text(&many), "bytes 0 to 4, 10 to 14, 20 to 24 and 6 more ranges");
    }
}
