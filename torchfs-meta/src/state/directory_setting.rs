//! [`DirectorySetting`]: a setting that a directory has of its own, or inherits from the nearest one above that has it.

use super::entry_owners::EntryOwners;
use super::key::Key;
use super::keys;
use super::record::{InodeBody, InodeRecord};
use super::tx::{Tx, TxResult, broken, fail};
use super::walk_cache::{Inherited, InheritedValues, WalkCache};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::RETENTION_DEFAULT;
use torchfs_protocol::{ErrorKind, InodeId};

/// The erasure code of new files. The root always has its own.
pub(super) const PROFILE: DirectorySetting<Profile> = DirectorySetting {
    name: "profile",
    storage: SettingStorage::Inode(|body| match body {
        InodeBody::Directory { profile, .. } => Some(profile),
        _ => None,
    }),
    default: Profile::DEFAULT,
    // `ancestry` limits the walks before it asks.
    reach: usize::MAX,
    cached: |cache| &cache.profiles,
};

/// How many seconds earlier versions are kept.
pub(super) const RETENTION: DirectorySetting<u32> = DirectorySetting {
    name: "retention",
    storage: SettingStorage::Table(keys::retentions),
    default: RETENTION_DEFAULT.as_secs() as u32,
    reach: 1100,
    cached: |cache| &cache.retentions,
};

/// Whether clients may queue changes.
pub(super) const WRITE_BACK: DirectorySetting<bool> = DirectorySetting {
    name: "write-back setting",
    storage: SettingStorage::Table(keys::write_backs),
    default: false,
    reach: 1100,
    cached: |cache| &cache.write_backs,
};

/// Forgets the settings of a directory that is deleted for good.
pub(super) fn forget(tx: &mut Tx<'_>, directory: InodeId) -> TxResult<()> {
    RETENTION.forget(tx, directory)?;
    WRITE_BACK.forget(tx, directory)
}

/// The directories that the tables name, each with the name of the setting.
pub(super) fn directories(tx: &Tx<'_>) -> TxResult<Vec<(InodeId, &'static str)>> {
    let retentions = RETENTION.table(tx)?.into_keys().map(|directory| (directory, RETENTION.name));
    Ok(retentions.chain(WRITE_BACK.table(tx)?.into_keys().map(|directory| (directory, WRITE_BACK.name))).collect())
}

/// The limit of directories in a table, of which tokens have shares. Most changes of names read all of them.
const DIRECTORIES_MAX: usize = 1024;

/// The description of a setting. It determines the results of operations, so a change needs a new format level.
pub(super) struct DirectorySetting<T> {
    /// For error texts, which are stored.
    name: &'static str,
    storage: SettingStorage<T>,
    /// In effect where no directory within reach has a value.
    default: T,
    /// Maximum number of directories that one search visits.
    pub reach: usize,
    cached: fn(&WalkCache) -> &InheritedValues<T>,
}

/// Where the own values of directories are stored.
enum SettingStorage<T> {
    /// In a field of the directory's record.
    Inode(fn(&mut InodeBody) -> Option<&mut Option<T>>),
    /// In one record with this key, for all directories. It leaves the format of inodes as it is.
    Table(fn() -> Key),
}

impl<T: Copy + Serialize + DeserializeOwned> DirectorySetting<T> {
    /// The value in effect in a directory.
    pub(super) fn effective(&self, tx: &Tx<'_>, directory: InodeId) -> TxResult<Inherited<T>> {
        let cached = (self.cached)(&tx.walks).borrow().get(&directory).copied();
        let found = cached.map_or_else(|| self.search(tx, directory), Ok)?;
        Ok(if found.distance < self.reach { found } else { self.unset() })
    }

    /// Walks up to the nearest value, and caches the result for the directories on the way.
    fn search(&self, tx: &Tx<'_>, directory: InodeId) -> TxResult<Inherited<T>> {
        let table = self.table(tx)?;
        let is_unused = table.is_empty() && matches!(self.storage, SettingStorage::Table(_));
        let mut cached = (self.cached)(&tx.walks).borrow_mut();
        let (mut below, mut at) = (Vec::new(), directory);
        let mut found = loop {
            if let Some(found) = cached.get(&at) {
                break *found;
            }
            if is_unused || below.len() == self.reach {
                // The directories above the first one may have a value within their reach.
                cached.insert(directory, self.unset());
                return Ok(self.unset());
            }
            let mut body = tx.get::<InodeRecord>(&keys::inode(at))?.map(|inode| inode.body);
            let own = match self.storage {
                SettingStorage::Inode(field) => body.as_mut().and_then(field).and_then(|own| *own),
                SettingStorage::Table(_) => table.get(&at).copied(),
            };
            if own.is_some() || at == InodeId::ROOT {
                let found = own.map_or(self.unset(), |value| Inherited { value, distance: 0 });
                break *cached.entry(at).or_insert(found);
            }
            below.push(at);
            at = match body {
                Some(InodeBody::Directory { parent, .. }) => parent,
                // The directory of a file with several names may have been removed.
                _ => InodeId::ROOT,
            };
        };
        for ino in below.into_iter().rev() {
            found.distance = found.distance.saturating_add(1);
            cached.insert(ino, found);
        }
        Ok(found)
    }

    fn unset(&self) -> Inherited<T> {
        Inherited { value: self.default, distance: usize::MAX }
    }

    /// Sets the own value of a directory; with `None` it inherits. The caller has checked the directory and the value.
    pub(super) fn set(&self, tx: &mut Tx<'_>, directory: InodeId, value: Option<T>) -> TxResult<()> {
        match self.storage {
            SettingStorage::Inode(field) => {
                let mut inode = tx.get::<InodeRecord>(&keys::inode(directory))?;
                let Some(own) = inode.as_mut().and_then(|inode| field(&mut inode.body)) else {
                    return broken(format!("inode {directory} cannot have a {}", self.name));
                };
                *own = value;
                inode.map_or(Ok(()), |inode| tx.put(keys::inode(directory), &inode))?;
            }
            SettingStorage::Table(key) => {
                let (mut table, mut owners) = (self.table(tx)?, EntryOwners::read(tx, &key())?);
                match value {
                    Some(value) if table.insert(directory, value).is_none() => {
                        owners.add(tx, directory)?;
                        if !owners.fits(DIRECTORIES_MAX, &table, |_| 1) {
                            return self.refuse(table.keys().map(|at| owners.of(at) == owners.of(&directory)));
                        }
                    }
                    Some(_) => {}
                    None => {
                        table.remove(&directory);
                        owners.keep_those_in(tx, &table)?;
                    }
                }
                tx.put(key(), &table)?;
            }
        }
        tx.walks.forget();
        Ok(())
    }

    /// Refuses a new entry. `are_own` tells for each entry, with the new one, whether the sender has made it.
    fn refuse(&self, are_own: impl ExactSizeIterator<Item = bool>) -> TxResult<()> {
        let (all, own) = (are_own.len() - 1, are_own.filter(|is_own| *is_own).count() - 1);
        let share = if own < all { format!(", and the share of this token is {own} of them") } else { String::new() };
        fail(ErrorKind::TooLarge, format!("{all} directories have a {} of their own already{share}", self.name))
    }

    /// The own values in the setting's table. It is empty if inodes hold them.
    pub(super) fn table(&self, tx: &Tx<'_>) -> TxResult<BTreeMap<InodeId, T>> {
        match self.storage {
            SettingStorage::Inode(_) => Ok(BTreeMap::new()),
            SettingStorage::Table(key) => Ok(tx.get(&key())?.unwrap_or_default()),
        }
    }

    fn forget(&self, tx: &mut Tx<'_>, directory: InodeId) -> TxResult<()> {
        if self.table(tx)?.contains_key(&directory) { self.set(tx, directory, None) } else { Ok(()) }
    }
}
