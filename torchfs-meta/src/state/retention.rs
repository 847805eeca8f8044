//! How long earlier versions are kept: the rules on top of the directory setting [`RETENTION`].

use super::directory_setting::RETENTION;
use super::keys;
use super::levels::FORMAT_LEVEL_VERSIONS;
use super::record::{InodeBody, InodeRecord};
use super::tx::{Tx, TxResult};
use torchfs_protocol::InodeId;

/// The retention of new versions in a directory, in seconds. It is zero before the format level that keeps versions.
/// `None` stands for an unknown directory, which has the default retention.
pub(super) fn seconds(tx: &Tx<'_>, directory: Option<InodeId>) -> TxResult<u32> {
    if tx.format_level()? < FORMAT_LEVEL_VERSIONS {
        return Ok(0);
    }
    Ok(RETENTION.effective(tx, directory.unwrap_or(InodeId::ROOT))?.value)
}

/// How long a directory is kept that is deleted now, in seconds. It is the only way to the deleted directories below it,
/// so their retentions count too.
pub(super) fn of_deleted_directory(tx: &Tx<'_>, directory: InodeId) -> TxResult<u32> {
    let (mut longest, mut steps) = (seconds(tx, Some(directory))?, 0);
    for (mut at, seconds) in RETENTION.table(tx)? {
        while seconds > longest {
            steps += 1;
            // In doubt, the directory is kept.
            if at == directory || steps > RETENTION.reach {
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
