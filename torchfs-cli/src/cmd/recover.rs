//! `torchfs recover`: writes to a mount that could not be stored in the cluster.

use super::paths::{check_parent, find_path};
use super::{blocking, connect};
use crate::args::{GlobalArgs, RecoverAction, RecoverArgs, RemotePath};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, counted, json, printable, short_time_text, size_text, table, time_text};
use serde::Serialize;
use std::ffi::OsStr;
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use torchfs_core::client::{DamagedRecord, Recovered, UnsavedWrite, damaged_records, unsaved_writes};
use torchfs_core::text::shell_quoted;
use torchfs_core::{Error, ErrorKind, IoContext, config};
use torchfs_fuse::cache_dirs;

/// Maximum number of ranges in a message.
const RANGES_SHOWN_MAX: usize = 3;

pub async fn run(global: &GlobalArgs, args: RecoverArgs) -> CommandResult {
    let found = blocking(move || UnsavedWrites::find(args.cache_dir)).await?;
    match args.action.unwrap_or(RecoverAction::List { json: false }) {
        RecoverAction::List { json } => list(global, &found, json),
        RecoverAction::Put { append: true, id, .. } => append(global, &found.one(&id)?).await,
        RecoverAction::Put { id, path, .. } => put(global, &found.one(&id)?, path.as_deref()).await,
        RecoverAction::Drop { ids } => drop_all(&found, &ids),
    }
}

/// Unsaved writes in the cache directories of one or several mounts.
#[derive(Default)]
struct UnsavedWrites {
    whole: Vec<UnsavedWrite>,
    damaged: Vec<DamagedRecord>,
    /// The cache directories that were searched.
    places: Vec<PathBuf>,
    /// Cache directories of running mounts that this user cannot read.
    private: Vec<PathBuf>,
}

impl UnsavedWrites {
    /// Searches one cache directory, or the default ones of this user and those of all running mounts.
    fn find(cache_dir: Option<PathBuf>) -> CommandResult<UnsavedWrites> {
        let mut found = UnsavedWrites::default();
        if let Some(dir) = cache_dir {
            std::fs::read_dir(&dir).io(|| format!("cache directory {}", dir.display()))?;
            found.add(&dir)?;
            found.places.push(dir);
            return Ok(found);
        }
        let root = config::cache_root()?;
        let what = || format!("list {}", root.display());
        match std::fs::read_dir(&root) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            entries => {
                for entry in entries.io(what)? {
                    found.add(&entry.io(what)?.path())?;
                }
            }
        }
        let running = cache_dirs()?.into_iter().filter(|dir| !dir.starts_with(&root)).collect::<Vec<_>>();
        found.places.push(root);
        for dir in running {
            if found.add(&dir)? {
                found.places.push(dir);
            }
        }
        // Mounts that share a cache directory report their own parts of it, so duplicates are possible.
        found.whole.sort_by_key(|aside| (aside.at(), aside.id().to_owned()));
        found.whole.dedup_by(|one, other| one.id() == other.id());
        found.damaged.sort_by(|one, other| one.id().cmp(other.id()));
        found.damaged.dedup_by(|one, other| one.id() == other.id());
        Ok(found)
    }

    /// Adds the unsaved writes in a cache directory. Returns `false` if this user cannot read it.
    fn add(&mut self, dir: &Path) -> CommandResult<bool> {
        if std::fs::read_dir(dir).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
            self.private.push(dir.to_owned());
            return Ok(false);
        }
        self.whole.extend(unsaved_writes(dir)?);
        self.damaged.extend(damaged_records(dir)?);
        Ok(true)
    }

    fn one(&self, id: &str) -> CommandResult<UnsavedWrite> {
        if let Some(damaged) = self.damaged(id) {
            return Err(unreadable(damaged));
        }
        let unknown = || {
            let failure = CommandError::new(Exit::NotFound, "nothing of this id is set aside").context(id);
            failure.hint("`torchfs recover` lists all ids; use --cache-dir for another cache directory")
        };
        self.whole.iter().find(|aside| aside.id() == id).cloned().ok_or_else(unknown)
    }

    fn damaged(&self, id: &str) -> Option<&DamagedRecord> {
        self.damaged.iter().find(|record| record.id() == id)
    }
}

fn list(global: &GlobalArgs, found: &UnsavedWrites, as_json: bool) -> CommandResult {
    let mut out = output::stdout();
    if as_json {
        json::write(&mut out, &found.whole.iter().map(UnsavedWriteJson::new).collect::<Vec<_>>())?;
    } else if found.whole.is_empty() && found.damaged.is_empty() {
        let places: Vec<_> = found.places.iter().map(|place| place.display().to_string()).collect();
        writeln!(out, "nothing is set aside in {}", places.join(", "))?;
    } else {
        let mut rows = table(&["id", "when", "size", "written", "file", "why it was not stored"], "<<>><<");
        for aside in &found.whole {
            let (size, written) = (size_text(aside.size()), size_text(aside.written_bytes()));
            let why = printable(aside.why().as_bytes());
            rows.add_row([aside.id().to_owned(), short_time_text(aside.at()), size, written, file(aside), why]);
        }
        output::write_table(&mut out, &rows)?;
    }
    out.flush()?;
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

/// The original file, for messages.
fn file(aside: &UnsavedWrite) -> String {
    match aside.name() {
        Some((_, name)) => format!("{} (inode {})", printable(name.as_bytes()), aside.ino()),
        None => format!("inode {}", aside.ino()),
    }
}

/// An element of `recover list --json`.
#[derive(Serialize)]
struct UnsavedWriteJson<'a> {
    id: &'a str,
    at: String,
    ino: u64,
    /// The name of the file, and the inode number of its directory.
    name: Option<String>,
    folder: Option<u64>,
    /// The version of the file that was being changed.
    version: u64,
    size: u64,
    written_bytes: u64,
    why: &'a str,
}

impl<'a> UnsavedWriteJson<'a> {
    fn new(aside: &'a UnsavedWrite) -> Self {
        let (folder, name) = aside.name().map(|(folder, name)| (folder.0, name.to_string())).unzip();
        UnsavedWriteJson {
            id: aside.id(),
            at: time_text(aside.at()),
            ino: aside.ino().0,
            name,
            folder,
            version: aside.version().0,
            size: aside.size(),
            written_bytes: aside.written_bytes(),
            why: aside.why(),
        }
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
    let Recovered { replaced, lost, .. } = stored.map_err(|error| not_stored(error, aside, path).context(&shown))?;
    if !replaced.is_empty() && !global.quiet {
        note!("{shown}: {} are those of a version that is gone, and are zeros now", bytes_text(&replaced));
    }
    let Some((_, error)) = lost.first() else { return Ok(aside.remove()?) };
    let ranges: Vec<Range<u64>> = lost.iter().map(|(range, _)| range.clone()).collect();
    let message = format!("stored, but {} are unreadable and were replaced by zeros: {error}", bytes_text(&ranges));
    let hint = format!("it stays set aside until `torchfs recover drop {}`", aside.id());
    Err(CommandError::new(Exit::DataLoss, message).context(shown).hint(hint))
}

async fn append(global: &GlobalArgs, aside: &UnsavedWrite) -> CommandResult {
    let client = connect(global).await?;
    let stored = client.recover_append(aside).await;
    stored.map_err(|error| not_stored(error, aside, None).context(file(aside)))?;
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
        _ if path.is_some() => failure,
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
        let dropped = match found.damaged(id) {
            Some(damaged) => damaged.remove().map_err(CommandError::from),
            None => found.one(id).and_then(|aside| Ok(aside.remove()?)),
        };
        results.note(dropped)?;
    }
    results.finish()
}

/// Checks at the end of a mount whether it left unsaved writes.
///
/// # Errors
/// If there are unsaved writes of the process `pid`.
pub fn check_unsaved_writes(cache_dir: &Path, pid: u32) -> CommandResult {
    let left = unsaved_writes(cache_dir)?.iter().filter(|aside| aside.pid() == pid).count();
    if left == 0 {
        return Ok(());
    }
    let files = counted(left as u64, "file", "files");
    let message = format!("{files} could not be stored; the written data is kept in {}", cache_dir.display());
    let hint = format!("`torchfs recover --cache-dir {}` lists and stores it", shell_quoted(cache_dir));
    Err(CommandError::new(Exit::Failed, message).hint(hint))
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
