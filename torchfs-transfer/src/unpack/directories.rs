//! [`DirectoryTable`]: the directories that members are in. Each is found by one name in its parent, and only if it is a
//! directory itself. So no symbolic link leads a member out of the target.

use super::member::{Member, split, with_parents};
use crate::op_queue::is_of_the_cluster;
use crate::scratch::{ScratchList, ScratchTable, TableMark};
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use torchfs_core::{Client, Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::{Attr, AttrChange, FileKind, IfExists, Name, NewInode, NewKind, SetTime};
use torchfs_protocol::text::printable;

/// Concurrent requests to metadata. The client batches those that change something.
pub const REQUESTS_AT_ONCE: usize = 128;

/// Directories whose attributes are in memory at a time.
const ATTRIBUTES_AT_ONCE: usize = if cfg!(test) { 4 } else { 4096 };

const SETGID_BIT: u32 = 0o2000;

/// A directory at or below the target, as it was first found.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct FoundDirectory {
    /// `None` in a dry run, if it does not exist.
    pub ino: Option<InodeId>,
    /// Whether it has entries that are not from this run.
    pub has_entries: bool,
    /// No member that was unpacked before this moment is in it.
    pub found_at: TableMark,
    setgid_bit: u32,
    has_replaced: bool,
}

impl From<&Attr> for FoundDirectory {
    fn from(attr: &Attr) -> Self {
        let setgid_bit = attr.mode & SETGID_BIT;
        FoundDirectory { ino: Some(attr.ino), has_entries: attr.size > 0, setgid_bit, ..FoundDirectory::default() }
    }
}

/// The directories of one run, by their path below the target.
#[derive(Debug)]
pub struct DirectoryTable<'a> {
    client: &'a Client,
    target: &'a [u8],
    is_dry_run: bool,
    found: ScratchTable<[u8], FoundDirectory>,
    /// The directories of the latest members that could not be created.
    failed: HashMap<Vec<u8>, Error>,
    /// The attributes that directories get when everything is in them.
    attributes: ScratchList<(Vec<u8>, InodeId, AttrChange)>,
}

impl<'a> DirectoryTable<'a> {
    pub fn new(client: &'a Client, target: &'a [u8], is_dry_run: bool) -> Self {
        let (found, failed, attributes) = Default::default();
        DirectoryTable { client, target, is_dry_run, found, failed, attributes }
    }

    /// Creates the target, unless that was done.
    pub async fn create_target(&mut self) -> Result<()> {
        if !self.contains(b"")? {
            let found = match self.is_dry_run {
                true => if_exists(self.client.stat(self.target).await)?,
                false => Some(self.client.mkdir_all(self.target).await?),
            };
            self.found.insert(b"", &found.as_ref().map(FoundDirectory::from).unwrap_or_default())?;
        }
        Ok(())
    }

    /// Creates the directories that members need, level by level. Returns the paths of the entries that they have replaced.
    /// `now` is from the table of unpacked members. [`DirectoryTable::get`] returns the errors of single directories.
    pub async fn create_for(&mut self, members: &[Member], now: TableMark) -> Result<Vec<Vec<u8>>> {
        let mut levels: BTreeMap<usize, BTreeMap<&[u8], Option<&NewInode>>> = BTreeMap::new();
        for member in members {
            for path in member.directories() {
                if self.contains(path)? {
                    break;
                }
                let level = levels.entry(path.iter().filter(|&&byte| byte == b'/').count()).or_default();
                let inode = level.entry(path).or_default();
                *inode = (path == member.path).then_some(&member.inode).or(*inode);
            }
        }
        self.failed.clear();
        let mut replaced = Vec::new();
        for level in levels.into_values() {
            let creations: Vec<_> = level.iter().map(|(path, inode)| self.create(path, *inode)).collect();
            let results: Vec<_> = stream::iter(creations).buffered(REQUESTS_AT_ONCE).collect().await;
            for (path, result) in level.into_keys().zip(results) {
                match result {
                    Ok(directory) => {
                        replaced.extend(directory.has_replaced.then(|| path.to_vec()));
                        self.found.insert(path, &FoundDirectory { found_at: now, ..directory })?;
                    }
                    Err(error) if is_of_the_cluster(error.kind()) => return Err(error),
                    Err(error) => drop(self.failed.insert(path.to_vec(), error)),
                }
            }
        }
        Ok(replaced)
    }

    /// Creates or finds a directory. As with tar(1), only one that is a `member` replaces a file or link.
    async fn create(&self, path: &[u8], member: Option<&NewInode>) -> Result<FoundDirectory> {
        let (namespace, name) = (self.client.namespace(), Name::new(split(path).1)?);
        let Some(parent) = self.get(split(path).0)?.ino else { return Ok(FoundDirectory::default()) };
        let ((uid, gid), mode) = (self.client.owner(), 0o777 & !self.client.umask());
        let inode = member.cloned().unwrap_or(NewInode { kind: NewKind::Directory, mode, uid, gid, mtime: None });
        let create = || namespace.create(parent, name.clone(), inode.clone(), IfExists::Keep);
        let there = match self.is_dry_run {
            true => if_exists(namespace.lookup(parent, name.clone()).await)?,
            false => match create().await {
                Err(error) if error.kind() == ErrorKind::Exists => Some(namespace.lookup(parent, name.clone()).await?),
                created => Some(created?),
            },
        };
        let what = match there {
            None => return Ok(FoundDirectory::default()),
            Some(attr) if attr.kind == FileKind::Directory => return Ok((&attr).into()),
            Some(attr) if attr.kind == FileKind::Symlink => "is a symbolic link, which is not followed",
            Some(_) => "is not a directory",
        };
        if member.is_none() {
            return Err(Error::new(ErrorKind::NotDirectory, format!("'{}' {what}", printable(path))));
        }
        if self.is_dry_run {
            return Ok(FoundDirectory { has_replaced: true, ..FoundDirectory::default() });
        }
        namespace.unlink(parent, name.clone()).await?;
        Ok(FoundDirectory { has_replaced: true, ..(&create().await?).into() })
    }

    /// A directory of a member. The error says why it was not created.
    pub fn get(&self, path: &[u8]) -> Result<FoundDirectory> {
        let unknown = || Error::new(ErrorKind::NotFound, format!("there is no directory '{}'", printable(path)));
        self.found.get(path)?.ok_or_else(|| self.failed.get(path).cloned().unwrap_or_else(unknown))
    }

    /// The nearest directory at or above a path that exists. `None` in a dry run, if the target does not.
    pub fn nearest(&self, path: &[u8]) -> Result<Option<InodeId>> {
        for directory in with_parents(path) {
            if let Some(ino) = self.get(directory)?.ino {
                return Ok(Some(ino));
            }
        }
        Ok(None)
    }

    pub fn contains(&self, path: &[u8]) -> Result<bool> {
        self.found.contains(path)
    }

    /// Forgets an empty directory that a member has replaced.
    pub fn remove(&mut self, path: &[u8]) -> Result<()> {
        self.found.remove(path).map(drop)
    }

    /// Remembers the attributes of a member that is a directory.
    pub fn note_attributes(&mut self, member: &Member) -> Result<()> {
        let (directory, NewInode { mode, uid, gid, mtime, .. }) = (self.get(&member.path)?, &member.inode);
        // The root belongs to all users, so the `./` of one archive does not change it.
        if let Some(ino) = directory.ino.filter(|&ino| ino != InodeId::ROOT && !self.is_dry_run) {
            let is_root = self.client.owner().0 == 0;
            let (uid, gid) = (is_root.then_some(*uid), is_root.then_some(*gid));
            let (mode, mtime) = (Some(mode | directory.setgid_bit), mtime.map(SetTime::At));
            self.attributes.push(&(member.path.clone(), ino, AttrChange { mode, uid, gid, atime: None, mtime }))?;
        }
        Ok(())
    }

    /// Sets the remembered attributes.
    pub async fn set_attributes(&mut self) -> Result<()> {
        let namespace = self.client.namespace();
        let set = |(ino, change)| async move { if_exists(namespace.set_attr(ino, change).await).map(drop) };
        let mut attributes = std::mem::take(&mut self.attributes);
        while attributes.count() > 0 {
            // Of several members for one directory, the last one counts.
            let mut changes = HashMap::new();
            for (path, ino, change) in attributes.take_front(ATTRIBUTES_AT_ONCE)? {
                if self.found.get(&path)?.is_some_and(|directory| directory.ino == Some(ino)) {
                    changes.insert(ino, change);
                }
            }
            let changes: Vec<_> = changes.into_iter().map(set).collect();
            stream::iter(changes).buffer_unordered(REQUESTS_AT_ONCE).try_collect::<()>().await?;
        }
        Ok(())
    }
}

/// Turns `NotFound` into `None`.
pub fn if_exists<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
