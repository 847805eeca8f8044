//! The files that the readers of a tree can open although no listing has them: earlier versions, and deleted files.

use super::record::VersionOwner;
use super::scope_cache::{Right, ScopeCache};
use super::tx::{Tx, TxResult, successor};
use super::{health, inode, keys, scope, version};
use torchfs_protocol::InodeId;
use torchfs_protocol::meta::FileKind;
use torchfs_protocol::meta::maintenance::UnnamedFiles;
use torchfs_protocol::security::{ScopeDirectory, TokenDescription, TokenId};

/// The inodes without a name that one query examines.
const UNNAMED_MAX: usize = 4096;

/// See [`MaintenanceQuery::UnnamedFiles`](torchfs_protocol::meta::maintenance::MaintenanceQuery::UnnamedFiles).
pub(super) fn of(tx: &Tx<'_>, owners: &[InodeId], from: &[u8]) -> TxResult<UnnamedFiles> {
    health::check_count(owners.len())?;
    let mut directories = Vec::new();
    let mut found = Vec::new();
    for &ino in owners {
        match inode::find(tx, ino)? {
            _ if !scope::permits(tx, ino, Right::Read)? => {}
            Some(owner) if owner.is_directory() => directories.push(ScopeDirectory::readable(ino, String::new())),
            Some(_) if from.is_empty() => {
                found.extend(version::list(tx, &VersionOwner { ino, name: None })?.iter().map(|version| version.ino));
            }
            _ => {}
        }
    }
    if directories.is_empty() {
        return Ok(UnnamedFiles { files: found, next: None });
    }

    let trees = ScopeCache::new(TokenId::NONE, TokenDescription::new(None, directories));
    let page = tx.scan(&[&[keys::ORPHANS], from].concat(), &keys::end_of(&[keys::ORPHANS]), UNNAMED_MAX)?;
    for (key, bytes) in &page {
        let ino = InodeId(keys::last_number(key).unwrap_or_default());
        let owner = version::decode_owner(key, bytes)?.map_or(ino, |owner| owner.ino);
        if scope::permits_in(tx, &trees, owner, Right::Read)?
            && inode::find(tx, ino)?.is_some_and(|inode| inode.kind() == FileKind::File && inode.allocated > 0)
        {
            found.push(ino);
        }
    }
    let next = page.get(UNNAMED_MAX - 1).map(|(key, _)| successor(&key[1..]));
    Ok(UnnamedFiles { files: found, next })
}
