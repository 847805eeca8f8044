//! The retention of directories: how long earlier versions are kept in them. Directories without one inherit it.

use super::keys;
use super::record::{InodeBody, InodeRecord};
use super::tx::{Tx, TxResult, fail};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use torchfs_protocol::meta::{FORMAT_LEVEL_VERSIONS, RETENTION_DEFAULT, RETENTION_MAX};
use torchfs_protocol::{ErrorKind, InodeId};

/// Maximum number of directories with a retention of their own. Most changes of names read all of them.
const DIRECTORIES_MAX: usize = 1024;

/// Maximum number of directories that one search visits. Trees can be deeper, and then use the default.
const STEPS_MAX: usize = 1100;

/// The directories that have a retention of their own, with the number of seconds.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Retentions(pub(super) BTreeMap<InodeId, u32>);

pub(super) fn read_all(tx: &Tx<'_>) -> TxResult<Retentions> {
    Ok(tx.get(&keys::retentions())?.unwrap_or_default())
}

/// The retention of new versions in a directory, in seconds. It is zero before the format level that keeps versions.
/// `None` stands for an unknown directory, which has the default retention.
pub(super) fn seconds(tx: &Tx<'_>, directory: Option<InodeId>) -> TxResult<u32> {
    if tx.format_level()? < FORMAT_LEVEL_VERSIONS {
        return Ok(0);
    }
    let directory = directory.unwrap_or(InodeId::ROOT);
    if let Some((_, seconds)) = tx.ancestry_cache.retention.get().filter(|(known, _)| *known == directory) {
        return Ok(seconds);
    }
    let seconds = find(tx, directory)?.0;
    tx.ancestry_cache.retention.set(Some((directory, seconds)));
    Ok(seconds)
}

/// How long a directory is kept that is deleted now, in seconds. It is the only way to the deleted directories below it,
/// so their retentions count too.
pub(super) fn of_deleted_directory(tx: &Tx<'_>, directory: InodeId) -> TxResult<u32> {
    let (mut longest, mut steps) = (seconds(tx, Some(directory))?, 0);
    for (mut at, seconds) in read_all(tx)?.0 {
        while seconds > longest {
            steps += 1;
            // In doubt, the directory is kept.
            if at == directory || steps > STEPS_MAX {
                longest = seconds;
                break;
            }
            let deleted = tx.get::<InodeRecord>(&keys::inode(at))?.filter(|inode| inode.orphan_since.is_some());
            let Some(InodeBody::Directory { parent, .. }) = deleted.map(|inode| inode.body) else { break };
            at = parent;
        }
    }
    Ok(longest)
}

/// The retention in effect, and whether the directory itself sets it.
pub(super) fn effective(tx: &Tx<'_>, directory: InodeId) -> TxResult<(Duration, bool)> {
    let (seconds, source) = find(tx, directory)?;
    Ok((Duration::from_secs(seconds.into()), source == Some(directory)))
}

/// Returns the retention of the nearest directory that has one, and that directory.
fn find(tx: &Tx<'_>, directory: InodeId) -> TxResult<(u32, Option<InodeId>)> {
    let known = read_all(tx)?.0;
    let mut at = directory;
    for _ in 0..STEPS_MAX {
        if let Some(seconds) = known.get(&at) {
            return Ok((*seconds, Some(at)));
        }
        if at == InodeId::ROOT || known.is_empty() {
            break;
        }
        at = match tx.get::<InodeRecord>(&keys::inode(at))?.map(|inode| inode.body) {
            Some(InodeBody::Directory { parent, .. }) => parent,
            // The directory of a file with several names may have been removed.
            _ => InodeId::ROOT,
        };
    }
    Ok((RETENTION_DEFAULT.as_secs() as u32, None))
}

/// See [`MetaOp::SetRetention`](torchfs_protocol::meta::MetaOp::SetRetention). The caller has checked that it is a
/// directory with a name.
pub(super) fn set(tx: &mut Tx<'_>, directory: InodeId, retention: Option<Duration>) -> TxResult<()> {
    if retention.is_some_and(|retention| retention > RETENTION_MAX) {
        return fail(ErrorKind::InvalidInput, format!("deleted files can be kept for at most {RETENTION_MAX:?}"));
    }
    let mut known = read_all(tx)?;
    match retention {
        Some(retention) => known.0.insert(directory, retention.as_secs() as u32),
        None => known.0.remove(&directory),
    };
    if known.0.len() > DIRECTORIES_MAX {
        let message = format!("{DIRECTORIES_MAX} directories have a retention of their own already");
        return fail(ErrorKind::TooLarge, message);
    }
    tx.put(keys::retentions(), &known)?;
    tx.ancestry_cache.forget();
    Ok(())
}

/// Forgets a directory that is deleted for good.
pub(super) fn forget(tx: &mut Tx<'_>, directory: InodeId) -> TxResult<()> {
    let mut known = read_all(tx)?;
    if known.0.remove(&directory).is_some() { tx.put(keys::retentions(), &known) } else { Ok(()) }
}
