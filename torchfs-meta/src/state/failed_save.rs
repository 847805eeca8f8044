//! The marks of files whose last save has failed. Such a file gets no other name, and neither does a directory above it.
//!
//! Those directories therefore stay the same, and an index leads from each of them to the file.

use super::keys::{self, TreeTable};
use super::record::{EntryRecord, InodeBody};
use super::tx::{Tx, TxResult, decode};
use super::{charges, frozen, inode, name_search, quota};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use torchfs_protocol::meta::publish::FailedSave;
use torchfs_protocol::meta::{FileKind, Name, Timestamp};
use torchfs_protocol::text::printable;
use torchfs_protocol::{InodeId, Version};

const MESSAGE_CHARS_MAX: usize = 400;

/// A mark guards so many directories above its file.
const LEVELS_MAX: usize = 32;

/// A rename looks at so many marks. It deletes those that have ended.
const MARKS_CHECKED_MAX: usize = 4096;

#[derive(Debug, Serialize, Deserialize)]
struct FailedSaveRecord {
    save: FailedSave,
    /// The directories whose index has the file, from its own upwards.
    above: Vec<InodeId>,
}

fn record(tx: &Tx<'_>, ino: InodeId) -> TxResult<Option<FailedSaveRecord>> {
    tx.get(&TreeTable::FailedSaves.key(ino.0))
}

pub(super) fn find(tx: &Tx<'_>, ino: InodeId) -> TxResult<Option<FailedSave>> {
    Ok(record(tx, ino)?.map(|record| record.save))
}

/// See [`PublishOp::MarkFailedSave`](torchfs_protocol::meta::publish::PublishOp::MarkFailedSave).
pub(super) fn mark(tx: &mut Tx<'_>, ino: InodeId, version: Option<Version>, save: &FailedSave) -> TxResult<()> {
    let file = inode::get(tx, ino)?;
    inode::require_file(ino, &file)?;
    frozen::require_changeable(&file)?;
    if version.is_some_and(|version| version != file.version) {
        return Ok(());
    }
    let mut save = save.clone();
    save.message = printable(save.message.chars().take(MESSAGE_CHARS_MAX).collect::<String>().as_bytes());
    // The content that this save has left alone may be a partial one.
    if take(tx, ino)?.is_some_and(|earlier| earlier.until.is_none()) {
        save.until = None;
    }
    put(tx, ino, save)
}

fn put(tx: &mut Tx<'_>, ino: InodeId, save: FailedSave) -> TxResult<()> {
    let above = directories_above(tx, ino)?;
    above.iter().try_for_each(|directory| tx.put(keys::failed_save_below(*directory, ino), &()))?;
    tx.put(TreeTable::FailedSaves.key(ino.0), &FailedSaveRecord { save, above })
}

fn directories_above(tx: &Tx<'_>, ino: InodeId) -> TxResult<Vec<InodeId>> {
    let file = inode::get_named(tx, ino)?;
    let directory = match (charges::names(tx, ino, &file)?, &file.body) {
        (Some(names), _) => names.charged,
        (None, InodeBody::File { directory: Some(directory), .. }) if file.nlink > 0 => *directory,
        _ => return Ok(Vec::new()),
    };
    let mut above = quota::upwards(tx, directory, &BTreeSet::from([InodeId::ROOT]))?;
    above.truncate(LEVELS_MAX);
    Ok(above)
}

/// Removes the mark of a file, if it has one.
pub(super) fn take(tx: &mut Tx<'_>, ino: InodeId) -> TxResult<Option<FailedSave>> {
    let Some(FailedSaveRecord { save, above }) = record(tx, ino)? else { return Ok(None) };
    above.into_iter().for_each(|directory| tx.delete(keys::failed_save_below(directory, ino)));
    tx.delete(TreeTable::FailedSaves.key(ino.0));
    Ok(Some(save))
}

/// Call this after an inode has lost a name, or was restored.
pub(super) fn follow_names(tx: &mut Tx<'_>, ino: InodeId) -> TxResult<()> {
    take(tx, ino)?.map_or(Ok(()), |save| put(tx, ino, save))
}

/// Checks an inode before it gets another name. Errors call it `name`.
pub(super) fn require_none(tx: &mut Tx<'_>, now: Timestamp, entry: EntryRecord, name: Option<&Name>) -> TxResult<()> {
    let files = if entry.kind == FileKind::Directory {
        let prefix = TreeTable::FailedSavesBelow.key(entry.ino.0);
        let file = |key: &[u8], _: &[u8]| Ok(InodeId(keys::last_number(key).unwrap_or_default()));
        tx.read_range(&prefix, &keys::end_of(&prefix), MARKS_CHECKED_MAX, file)?
    } else {
        vec![entry.ino]
    };
    for ino in files {
        let Some(FailedSaveRecord { save, above }) = record(tx, ino)? else { continue };
        if save.counts_at(now) {
            let path = name.map_or(Ok(None), |name| path_below(tx, (entry.ino, name), ino, &above))?;
            return Err(save.refusal(&path.unwrap_or_else(|| format!("file {ino}"))).into());
        }
        take(tx, ino)?;
    }
    Ok(())
}

/// The path of a file from `top` on, in quotes. `None` at the limit of the search.
fn path_below(tx: &mut Tx<'_>, top: (InodeId, &Name), mut ino: InodeId, above: &[InodeId]) -> TxResult<Option<String>> {
    let mut below = Vec::new();
    for &directory in above {
        if ino == top.0 {
            break;
        }
        let Some(name) = name_search::names_in(tx, directory, ino, 1)?.pop() else { return Ok(None) };
        (below, ino) = ([b"/", name.as_bytes(), &below].concat(), directory);
    }
    Ok(Some(format!("'{}'", printable(&[top.1.as_bytes(), &below].concat()))))
}

/// The rules for `fsck`.
pub(super) fn faults(tx: &Tx<'_>) -> TxResult<Vec<String>> {
    let all = |table: TreeTable| tx.scan(&table.start(), &table.end(), usize::MAX);
    let (mut faults, mut expected) = (Vec::new(), BTreeSet::new());
    for (key, bytes) in all(TreeTable::FailedSaves)? {
        let (ino, record) =
            (InodeId(keys::last_number(&key).unwrap_or_default()), decode::<FailedSaveRecord>(&key, &bytes)?);
        if inode::find(tx, ino)?.is_none() || directories_above(tx, ino)? != record.above {
            faults.push(format!("the failed save of inode {ino} names other directories than that has"));
        }
        expected.extend(record.above.iter().map(|directory| keys::failed_save_below(*directory, ino).to_vec()));
    }
    if !all(TreeTable::FailedSavesBelow)?.into_iter().map(|(key, _)| key).eq(expected) {
        faults.push("the index of failed saves does not match their marks".to_owned());
    }
    Ok(faults)
}
