//! Finds the names of an inode. The state records only their directories, so this is a search, with a limit.

use super::record::EntryRecord;
use super::tx::{Tx, TxResult, decode};
use super::xattr::name_in;
use super::{inode, keys};
use torchfs_protocol::InodeId;
use torchfs_protocol::meta::Name;

/// Maximum number of directory entries that the searches of one command read.
pub(super) const SEARCHED_ENTRIES_MAX: usize = 200_000;

/// Changing a name costs as much as reading so many entries.
const ENTRIES_PER_NAME: usize = 20;

/// All names of a file with `count` of them, or `None` at the limit. `guess` is tried first in each directory.
pub(super) fn all_names(
    tx: &mut Tx<'_>,
    ino: InodeId,
    count: u32,
    guess: &Name,
) -> TxResult<Option<Vec<(InodeId, Name)>>> {
    tx.searched_entries += count as usize * ENTRIES_PER_NAME;
    if tx.searched_entries > SEARCHED_ENTRIES_MAX {
        return Ok(None);
    }
    let mut found = Vec::new();
    for (key, bytes) in tx.scan(&keys::names_in(ino, InodeId(0)), &keys::end_of(&keys::names(ino)), count as usize)? {
        let (directory, count) = (InodeId(keys::last_number(&key).unwrap_or_default()), decode::<u32>(&key, &bytes)?);
        let is_guessed = count == 1 && inode::entry(tx, (directory, guess))?.is_some_and(|entry| entry.ino == ino);
        let names = if is_guessed { vec![guess.clone()] } else { names_in(tx, directory, ino, count as usize)? };
        found.extend(names.into_iter().map(|name| (directory, name)));
    }
    Ok(Some(found).filter(|found| found.len() == count as usize))
}

/// The first `count` names of an inode in a directory. Fewer at the limit.
pub(super) fn names_in(tx: &mut Tx<'_>, directory: InodeId, ino: InodeId, count: usize) -> TxResult<Vec<Name>> {
    let (prefix, mut found, mut searched) = (keys::entries(directory), Vec::new(), tx.searched_entries);
    for entry in tx.entries(&prefix, &keys::end_of(&prefix), 256).take(SEARCHED_ENTRIES_MAX.saturating_sub(searched)) {
        let (key, bytes) = entry?;
        searched += 1;
        if decode::<EntryRecord>(&key, &bytes)?.ino == ino {
            found.push(name_in(&key, &prefix)?);
            if found.len() == count {
                break;
            }
        }
    }
    tx.searched_entries = searched;
    Ok(found)
}
