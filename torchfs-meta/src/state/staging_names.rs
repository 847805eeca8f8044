//! An index of the names of unfinished work, from format level 13 on. With it, clients expire that work without a walk of
//! all directories. Names from before that level are not in it.

use super::inode;
use super::key::Key;
use super::keys::TreeTable;
use super::levels::FORMAT_LEVEL_0_7;
use super::tx::{Tx, TxResult, broken};
use super::xattr::name_in;
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::InodeId;
use torchfs_protocol::meta::Name;
use torchfs_protocol::meta::publish::{MULTIPART_NAME, is_staging_name};

/// A query reads at most so many names, and so many directories above them.
const READS_MAX: usize = 10_000;

fn key((directory, name): (InodeId, &Name)) -> Key {
    Key::of(&[&TreeTable::StagingNames.key(directory.0), name.as_bytes()])
}

fn location(key: &[u8]) -> TxResult<(InodeId, Name)> {
    let Some(number) = key[TreeTable::StagingNames.start().len()..].first_chunk() else {
        return broken("the key of a staging name has no directory");
    };
    let directory = u64::from_be_bytes(*number);
    Ok((InodeId(directory), name_in(key, &TreeTable::StagingNames.key(directory))?))
}

pub(super) fn add(tx: &mut Tx<'_>, location: (InodeId, &Name)) -> TxResult<()> {
    if is_staging_name(location.1.as_bytes()) && tx.format_level()? >= FORMAT_LEVEL_0_7 {
        tx.put(key(location), &())?;
    }
    Ok(())
}

pub(super) fn remove(tx: &mut Tx<'_>, location: (InodeId, &Name)) -> TxResult<()> {
    if is_staging_name(location.1.as_bytes()) { tx.delete_if_present(key(location)) } else { Ok(()) }
}

/// The directories from `top` down to each staging name below it. `None` at the limit.
pub(super) fn below(tx: &Tx<'_>, top: InodeId) -> TxResult<Option<Vec<InodeId>>> {
    let names = tx.scan(&TreeTable::StagingNames.start(), &TreeTable::StagingNames.end(), READS_MAX)?;
    if names.len() == READS_MAX {
        return Ok(None);
    }
    let mut is_below = BTreeMap::from([(InodeId::ROOT, false)]);
    let mut found = BTreeSet::new();
    is_below.insert(top, true);
    for (key, _) in names {
        let (mut directory, name) = location(&key)?;
        if is_without_uploads(tx, (directory, &name))? {
            continue;
        }
        let mut way = Vec::new();
        while !is_below.contains_key(&directory) {
            way.push(directory);
            directory = inode::parent_of(directory, &inode::get_named(tx, directory)?)?;
        }
        let is_found = is_below[&directory];
        is_below.extend(way.iter().map(|&ino| (ino, is_found)));
        if is_below.len() > READS_MAX {
            return Ok(None);
        }
        if is_found {
            found.extend(way.into_iter().chain([top]));
        }
    }
    Ok(Some(found.into_iter().collect()))
}

/// A bucket keeps the directory of its multipart uploads when that is empty.
fn is_without_uploads(tx: &Tx<'_>, location: (InodeId, &Name)) -> TxResult<bool> {
    if location.1.as_bytes() != MULTIPART_NAME.as_bytes() {
        return Ok(false);
    }
    inode::entry(tx, location)?.map_or(Ok(true), |entry| Ok(inode::get_named(tx, entry.ino)?.size == 0))
}

/// The violated rules, for [`fsck`](super::fsck()).
pub(super) fn faults(tx: &Tx<'_>) -> TxResult<Vec<String>> {
    let mut faults = Vec::new();
    for record in tx.entries(&TreeTable::StagingNames.start(), &TreeTable::StagingNames.end(), 256) {
        let (directory, name) = location(&record?.0)?;
        if inode::entry(tx, (directory, &name))?.is_none() {
            faults.push(format!("the staging name '{name}' is not in directory {directory}"));
        }
    }
    Ok(faults)
}
