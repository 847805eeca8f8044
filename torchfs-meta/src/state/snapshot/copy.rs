//! Adds the parts that the leader has read from its view to the tree of a snapshot.
//!
//! Between two steps of a build, others may make later copies of the same inodes. So it records the copies that it will
//! name again: those of directories, of inodes with several names, and the last one.

use super::account::AccountId;
use super::hold::{self, RunningBuild};
use crate::state::extent::{self, CHUNK_EXTENTS, LiveChange};
use crate::state::frozen::{self, FrozenRecord, SnapshotRecord};
use crate::state::keys::{self, TreeTable};
use crate::state::record::{EntryRecord, InodeBody, InodeRecord};
use crate::state::tx::{Tx, TxResult, fail};
use crate::state::{EntryTimes, inode, stripe, tree_totals, xattr};
use std::collections::BTreeMap;
use torchfs_protocol::layout::Extent;
use torchfs_protocol::meta::{Attr, FROZEN_VERSION, FileKind, FrozenPart, Name, TreeTotals};
use torchfs_protocol::{ErrorKind, InodeId};

/// What one name of an inode adds to the totals in a snapshot. Only a walk can tell which names share an inode.
pub(super) fn weight(attr: &Attr) -> TreeTotals {
    let mut weight = TreeTotals::of(attr, 0);
    weight += TreeTotals::of_shared_names((attr.kind != FileKind::Directory && attr.nlink > 1).into());
    weight
}

pub(super) fn add_parts(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    number: u64,
    record: &mut SnapshotRecord,
    parts: &[FrozenPart],
) -> TxResult<()> {
    tx.delete(keys::unwatched());
    let (account, directories) = (AccountId::of_snapshot(tx, number)?, BTreeMap::new());
    read_ahead(tx, number, parts)?;
    let mut running = hold::running(tx)?;
    let build = running.get_mut(&number);
    let mut step = CopyStep { number, record, build, account, account_bytes: 0, directories, live: LiveChange::new() };
    parts.iter().try_for_each(|part| step.add(tx, times, part))?;
    step.account.map_or(Ok(()), |account| account.add_bytes(tx, step.account_bytes))?;
    for growth in step.directories.into_values() {
        let mut inode = inode::get_named(tx, growth.copy)?;
        inode.size += growth.entries;
        inode.nlink = inode.nlink.saturating_add(TreeTotals::clamped(growth.totals.directories) as u32);
        inode::put_any(tx, growth.copy, &inode)?;
        tree_totals::charge(tx, growth.copy, growth.totals);
    }
    for (id, bytes) in step.live {
        if stripe::find(tx, id)?.is_none_or(|record| record.garbage_since.is_some()) {
            return fail(ErrorKind::Stale, format!("stripe {id} was deleted"));
        }
        stripe::adjust(tx, times.cluster, id, bytes, bytes)?;
    }
    hold::put_running(tx, &running)
}

/// Reads what the parts will look up.
fn read_ahead(tx: &mut Tx<'_>, number: u64, parts: &[FrozenPart]) -> TxResult<()> {
    let named = |part: &FrozenPart| if let FrozenPart::Name { source, .. } = part { Some(*source) } else { None };
    let sources: Vec<InodeId> = parts.iter().filter_map(named).collect();
    tx.read_ahead(&TreeTable::BuildCopies.key(number), &sources)?;
    let mut copies = read_latest_copies(tx, &sources)?;
    let first_new = inode::counters(tx)?.next_inode;
    copies.extend((first_new..).take(parts.len() - sources.len()).map(InodeId));
    tx.read_ahead(&TreeTable::AccountNames.start(), &copies)
}

/// Reads the records of the latest copies of inodes in advance, and returns these copies.
pub(super) fn read_latest_copies(tx: &mut Tx<'_>, sources: &[InodeId]) -> TxResult<Vec<InodeId>> {
    tx.read_ahead(&TreeTable::LatestCopies.start(), sources)?;
    let copies = sources.iter().filter_map(|source| frozen::latest_copy(tx, *source).transpose());
    let copies = copies.collect::<TxResult<Vec<_>>>()?;
    tx.read_ahead(&[keys::INODES], &copies)?;
    tx.read_ahead(&TreeTable::Frozen.start(), &copies).map(|()| copies)
}

/// One step of a build. Directories and stripes are written once, at its end.
struct CopyStep<'a> {
    number: u64,
    record: &'a mut SnapshotRecord,
    /// `None` below format level 10, where the latest copy of an inode is always the right one.
    build: Option<&'a mut RunningBuild>,
    account: Option<AccountId>,
    /// What this step adds to the account.
    account_bytes: i128,
    /// By the number of the source.
    directories: BTreeMap<InodeId, DirectoryGrowth>,
    live: LiveChange,
}

struct DirectoryGrowth {
    copy: InodeId,
    entries: u64,
    totals: TreeTotals,
}

impl CopyStep<'_> {
    fn add(&mut self, tx: &mut Tx<'_>, times: EntryTimes, part: &FrozenPart) -> TxResult<()> {
        match part {
            FrozenPart::Inode { location, attr, target, extents } => {
                let ino = inode::new_id(tx)?;
                let parent =
                    location.as_ref().map_or(Ok(ino), |(source, _)| self.directory(tx, *source).map(|it| it.copy))?;
                let mut inode = frozen_inode(attr, target, parent)?;
                self.add_extents(tx, ino, &mut inode, extents)?;
                inode::put_any(tx, ino, &inode)?;
                let (source, source_version, snapshot) = (attr.ino, attr.version, self.number);
                let names = location.is_some().into();
                tx.put(keys::frozen(ino), &FrozenRecord { source, source_version, snapshot, names, hash: None })?;
                if self.build.is_none() || !inode.is_directory() {
                    tx.put(TreeTable::LatestCopies.key(source.0), &ino)?;
                }
                self.build.iter_mut().for_each(|build| build.last_copy = Some(ino));
                self.remember(tx, source, &inode.attr(ino))?;
                let Some((directory, name)) = location else {
                    (self.record.root, self.record.created) = (Some(ino), times.wall);
                    self.account = AccountId::join(tx, self.number, source)?;
                    return Ok(());
                };
                self.add_entry(tx, (*directory, name), &inode.attr(ino), 0)
            }
            FrozenPart::Name { directory, name, source } => {
                let ino = self.copy_of(tx, *source)?;
                let record = frozen::get_named(tx, ino)?;
                tx.put(keys::frozen(ino), &FrozenRecord { names: record.names + 1, ..record })?;
                let key = keys::frozen_names_in(ino, self.directory(tx, *directory)?.copy);
                let (attr, others) = (inode::get_named(tx, ino)?.attr(ino), tx.get(&key)?.unwrap_or(0));
                self.remember(tx, *source, &attr)?;
                self.add_entry(tx, (*directory, name), &attr, others)
            }
            FrozenPart::Extents { directory, source, extents } => {
                let ino = self.continued_copy(tx, *source)?;
                let mut inode = inode::get_named(tx, ino)?;
                let bytes = self.add_extents(tx, ino, &mut inode, extents)?;
                self.directory(tx, *directory)?.totals.allocated += i128::from(bytes);
                self.account_bytes += i128::from(bytes);
                inode::put_any(tx, ino, &inode)
            }
            FrozenPart::Xattr { source, name, value } => {
                let ino = self.continued_copy(tx, *source)?;
                let mut inode = inode::get_named(tx, ino)?;
                inode.xattr_bytes = inode.xattr_bytes.saturating_add(xattr::list_bytes(name));
                tx.put(keys::xattr(ino, name), value)?;
                inode::put_any(tx, ino, &inode)
            }
        }
    }

    /// Records a copy if the build may name it again.
    fn remember(&self, tx: &mut Tx<'_>, source: InodeId, copy: &Attr) -> TxResult<()> {
        if self.build.is_some() && (copy.kind == FileKind::Directory || copy.nlink > 1) {
            tx.put(keys::build_copy(self.number, source), &copy.ino)?;
        }
        Ok(())
    }

    fn copy_of(&self, tx: &Tx<'_>, source: InodeId) -> TxResult<InodeId> {
        frozen::build_copy(tx, self.number, source)?.map_or_else(|| latest_copy(tx, source), Ok)
    }

    /// The copy that gets further extents or attributes.
    fn continued_copy(&self, tx: &Tx<'_>, source: InodeId) -> TxResult<InodeId> {
        self.build.as_ref().and_then(|build| build.last_copy).map_or_else(|| latest_copy(tx, source), Ok)
    }

    fn directory(&mut self, tx: &Tx<'_>, source: InodeId) -> TxResult<&mut DirectoryGrowth> {
        let copy = self.directories.get(&source).map_or_else(|| self.copy_of(tx, source), |known| Ok(known.copy))?;
        Ok(self.directories.entry(source).or_insert(DirectoryGrowth {
            copy,
            entries: 0,
            totals: TreeTotals::default(),
        }))
    }

    /// Adds a name of a frozen inode, which has `others` in the same directory.
    fn add_entry(
        &mut self,
        tx: &mut Tx<'_>,
        (source, name): (InodeId, &Name),
        attr: &Attr,
        others: u32,
    ) -> TxResult<()> {
        if let Some(account) = self.account.filter(|_| attr.kind == FileKind::File && attr.allocated > 0)
            && account.add_name(tx, attr.ino)?
        {
            self.account_bytes += i128::from(attr.allocated);
        }
        let directory = self.directory(tx, source)?;
        directory.entries += 1;
        directory.totals += weight(attr);
        if attr.kind != FileKind::Directory {
            tx.put(keys::frozen_names_in(attr.ino, directory.copy), &others.saturating_add(1))?;
        }
        tx.put(keys::entry(directory.copy, name), &EntryRecord { ino: attr.ino, kind: attr.kind })
    }

    /// Appends extents, and returns their size. The inode is changed but not written.
    fn add_extents(
        &mut self,
        tx: &mut Tx<'_>,
        ino: InodeId,
        inode: &mut InodeRecord,
        extents: &[Extent],
    ) -> TxResult<u64> {
        extent::put(tx, ino, extents.chunks(CHUNK_EXTENTS))?;
        extents.iter().for_each(|extent| *self.live.entry(extent.stripe).or_default() += i64::from(extent.len));
        let bytes: u64 = extents.iter().map(|extent| u64::from(extent.len)).sum();
        inode.allocated += bytes;
        self.record.added_bytes = self.record.added_bytes.saturating_add(bytes);
        Ok(bytes)
    }
}

fn latest_copy(tx: &Tx<'_>, source: InodeId) -> TxResult<InodeId> {
    frozen::latest_copy(tx, source)?.map_or_else(|| fail(ErrorKind::Stale, format!("inode {source} has no copy")), Ok)
}

/// The copy of an inode, without entries, extents and extended attributes.
pub(super) fn frozen_inode(attr: &Attr, target: &[u8], parent: InodeId) -> TxResult<InodeRecord> {
    let body = match (attr.kind, attr.profile) {
        (FileKind::File, Some(profile)) => InodeBody::File { profile, directory: None },
        (FileKind::File, None) => return fail(ErrorKind::InvalidInput, "a file needs an erasure code"),
        (FileKind::Directory, _) => InodeBody::Directory { parent, profile: None },
        (FileKind::Symlink, _) => InodeBody::Symlink(target.to_vec()),
        (FileKind::Fifo, _) => InodeBody::Fifo,
        (FileKind::Socket, _) => InodeBody::Socket,
        (FileKind::CharDevice, _) => InodeBody::CharDevice(attr.rdev),
        (FileKind::BlockDevice, _) => InodeBody::BlockDevice(attr.rdev),
    };
    let Attr { mode, uid, gid, atime, mtime, ctime, .. } = *attr;
    let empty = InodeRecord { uid, gid, atime, mtime, version: FROZEN_VERSION, ..InodeRecord::new(body, mode, ctime) };
    Ok(if empty.is_directory() { empty } else { InodeRecord { nlink: attr.nlink, size: attr.size, ..empty } })
}
