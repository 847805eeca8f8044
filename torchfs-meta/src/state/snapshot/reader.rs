//! [`SourceReader`]: cuts a directory tree in one view of the state into the steps of a build.

use super::copy::frozen_inode;
use super::hold;
use crate::kv::KvRead;
use crate::state::extent::{self, CHUNK_EXTENTS};
use crate::state::record::{EntryRecord, InodeBody, InodeRecord};
use crate::state::tx::{Tx, TxResult, fail};
use crate::state::{frozen, inode, list, tree_totals, xattr};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use torchfs_protocol::layout::Extent;
use torchfs_protocol::meta::{FrozenPart, Name, OriginObjectId, TreeTotals};
use torchfs_protocol::{ErrorKind, InodeId, Result};

/// A step ends after this much work. An extent counts as one.
const STEP_WORK: usize = 2048;

/// The work of an entry, besides its further extents.
const ENTRY_WORK: usize = 4;

/// So many bytes of a link's target or an attribute's value count as one extent.
const BYTES_PER_WORK: usize = 256;

/// Number of entries that one scan reads.
const PAGE_ENTRIES: usize = 512;

/// Checks that a directory can have a snapshot, and returns its totals.
pub(super) fn check_source(tx: &Tx<'_>, source: InodeId) -> TxResult<TreeTotals> {
    if inode::directory(tx, source)?.is_frozen() {
        return fail(ErrorKind::InvalidInput, "this directory is in a snapshot, so it never changes anyway");
    }
    tree_totals::require_complete(tx)?;
    let totals = tree_totals::record(tx, source)?.totals;
    if totals.origin_files > 0 { refuse_lazy_files() } else { Ok(totals) }
}

fn refuse_lazy_files<T>() -> TxResult<T> {
    let message =
        "it has files of a lazy import, whose origin may change: store them first with 'torchfs import --fill'";
    fail(ErrorKind::InvalidInput, message)
}

#[derive(Debug)]
pub(super) struct SourceReader {
    view: Arc<dyn KvRead>,
    /// That of the snapshot.
    number: u64,
    /// The directories that have a copy, and entries that are not read yet: those after a name.
    directories: Vec<(InodeId, Option<Name>)>,
    /// Entries that are read, with their directory.
    entries: VecDeque<(InodeId, Name, EntryRecord)>,
    /// The remaining parts of one entry.
    parts: VecDeque<FrozenPart>,
    /// The inodes with several names whose copies the state does not have whole yet.
    copied: BTreeSet<InodeId>,
    /// The copies that other builds may still add to. No snapshot may share them.
    unfinished: BTreeSet<InodeId>,
}

impl SourceReader {
    pub(super) fn new(view: Arc<dyn KvRead>, number: u64, source: InodeId) -> Result<Self> {
        let (directories, entries, parts, copied, unfinished) = Default::default();
        let mut reader = SourceReader { view: view.clone(), number, directories, entries, parts, copied, unfinished };
        let then = Tx::new(&*view);
        check_source(&then, source)?;
        reader.copy(&then, None, source, &inode::get_named(&then, source)?)?;
        Ok(reader)
    }

    /// The parts of the next step, or none at the end. `state` must have all earlier steps, and no step of
    /// another snapshot may come before this one.
    pub(super) fn next_step(&mut self, state: &dyn KvRead) -> Result<Vec<FrozenPart>> {
        let view = self.view.clone();
        let (then, now) = (Tx::new(&*view), Tx::new(state));
        if self.parts.is_empty() {
            self.copied.clear();
        }
        let others = hold::running(&now)?.into_iter().filter(|(number, _)| *number != self.number);
        self.unfinished = others.filter_map(|(_, build)| build.last_copy).collect();
        let (mut step, mut work) = (Vec::new(), 0);
        while work < STEP_WORK {
            if let Some(part) = self.parts.pop_front() {
                work += work_of(&part);
                step.push(part);
            } else if let Some((directory, name, entry)) = self.entries.pop_front() {
                self.read_entry((&then, &now), directory, name, entry.ino)?;
            } else if let Some((directory, after)) = self.directories.pop() {
                let page = list::entries(&then, directory, after.as_ref(), PAGE_ENTRIES)?;
                let last = page.last().filter(|_| page.len() == PAGE_ENTRIES);
                self.directories.extend(last.map(|(name, _)| (directory, Some(name.clone()))));
                self.entries.extend(page.into_iter().map(|(name, entry)| (directory, name, entry)));
            } else {
                break;
            }
        }
        Ok(step)
    }

    fn read_entry(
        &mut self,
        (then, now): (&Tx<'_>, &Tx<'_>),
        directory: InodeId,
        name: Name,
        source: InodeId,
    ) -> TxResult<()> {
        let inode = inode::get_named(then, source)?;
        if inode.is_frozen() {
            // Another snapshot.
            return Ok(());
        }
        if !inode.is_directory() && self.has_copy((then, now), source, &inode)? {
            self.parts.push_back(FrozenPart::Name { directory, name, source });
            return Ok(());
        }
        self.copy(then, Some((directory, name)), source, &inode)
    }

    /// Whether an inode that is no directory needs only a further name.
    fn has_copy(&self, (then, now): (&Tx<'_>, &Tx<'_>), source: InodeId, inode: &InodeRecord) -> TxResult<bool> {
        if self.copied.contains(&source) || inode.nlink > 1 && frozen::build_copy(now, self.number, source)?.is_some() {
            return Ok(true);
        }
        let latest = frozen::latest_copy(now, source)?.filter(|copy| !self.unfinished.contains(copy));
        latest.map_or(Ok(false), |copy| is_equal_copy((then, now), copy, source, inode))
    }

    fn copy(
        &mut self,
        then: &Tx<'_>,
        location: Option<(InodeId, Name)>,
        source: InodeId,
        inode: &InodeRecord,
    ) -> TxResult<()> {
        if inode.is_directory() {
            self.directories.push((source, None));
        } else if inode.nlink > 1 {
            self.copied.insert(source);
        }
        let all = if inode.allocated > 0 { extent::all(then, source)? } else { Vec::new() };
        // A file with several names may count in the totals of another directory.
        if all.iter().any(|extent| OriginObjectId::of(extent.stripe).is_some()) {
            return refuse_lazy_files();
        }
        let mut chunks = all.chunks(CHUNK_EXTENTS).map(<[Extent]>::to_vec);
        let directory = location.as_ref().map_or(source, |(directory, _)| *directory);
        let (attr, target, extents) =
            (inode.attr(source), target_of(inode).to_vec(), chunks.next().unwrap_or_default());
        self.parts.push_back(FrozenPart::Inode { location, attr, target, extents });
        self.parts.extend(chunks.map(|extents| FrozenPart::Extents { directory, source, extents }));
        if inode.xattr_bytes > 0 {
            let xattrs = xattr::all(then, source)?.into_iter();
            self.parts.extend(xattrs.map(|(name, value)| FrozenPart::Xattr { source, name, value }));
        }
        Ok(())
    }
}

fn target_of(inode: &InodeRecord) -> &[u8] {
    if let InodeBody::Symlink(target) = &inode.body { target } else { &[] }
}

/// Whether a copy has all of this version of an inode, with the same attributes. The inode is no directory.
fn is_equal_copy(
    (then, now): (&Tx<'_>, &Tx<'_>),
    copy: InodeId,
    source: InodeId,
    inode: &InodeRecord,
) -> TxResult<bool> {
    let (allocated, xattr_bytes) = (inode.allocated, inode.xattr_bytes);
    let wanted = InodeRecord { allocated, xattr_bytes, ..frozen_inode(&inode.attr(source), target_of(inode), source)? };
    Ok(inode::get_named(now, copy)? == wanted
        && frozen::get_named(now, copy)?.source_version == inode.version
        // A clock that is set back can give another value the same ctime.
        && (xattr_bytes == 0 || xattr::all(now, copy)? == xattr::all(then, source)?))
}

fn work_of(part: &FrozenPart) -> usize {
    match part {
        FrozenPart::Inode { target, extents, .. } => {
            ENTRY_WORK + extents.len().saturating_sub(1) + target.len() / BYTES_PER_WORK
        }
        FrozenPart::Name { .. } => ENTRY_WORK,
        FrozenPart::Extents { extents, .. } => extents.len(),
        FrozenPart::Xattr { value, .. } => 1 + value.len() / BYTES_PER_WORK,
    }
}
