//! [`SnapshotSourceWalk`]: reads a directory tree from one view of the state, in blocks of limited size.

use crate::kv::KvRead;
use crate::state::list::{self, ListDetail, PrefetchedRecords};
use crate::state::record::{InodeBody, InodeRecord};
use crate::state::tx::{Tx, TxResult, fail};
use crate::state::{inode, tree_totals, xattr};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use torchfs_protocol::layout::Extent;
use torchfs_protocol::meta::publish::is_staging_name;
use torchfs_protocol::meta::{Name, OriginObjectId, TreeTotals, XattrName};
use torchfs_protocol::{ErrorKind, InodeId, Result};

/// A block or a step ends after this much work. An extent counts as one.
pub(super) const STEP_WORK: usize = 2048;

/// The work of an entry, besides its further extents.
pub(super) const ENTRY_WORK: usize = 4;

/// So many bytes of a link's target or an attribute's value count as one extent.
pub(super) const BYTES_PER_WORK: usize = 256;

/// An inode with more work is read only for its first name.
const REPEATED_WORK_MAX: usize = 32;

/// Number of entries that one scan reads.
const PAGE_ENTRIES: usize = STEP_WORK / ENTRY_WORK;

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

/// A name in the source. It comes after the name of its directory.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotSourceEntry {
    /// The root has none.
    pub location: Option<(InodeId, Name)>,
    pub ino: InodeId,
    /// `None` if an earlier name has it.
    pub inode: Option<SourceInode>,
}

/// All that a copy needs.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SourceInode {
    pub record: InodeRecord,
    pub extents: Vec<Extent>,
    pub xattrs: Vec<(XattrName, Vec<u8>)>,
}

impl SourceInode {
    pub(super) fn target(&self) -> &[u8] {
        if let InodeBody::Symlink(target) = &self.record.body { target } else { &[] }
    }

    fn work(&self) -> usize {
        let xattrs: usize = self.xattrs.iter().map(|(_, value)| 1 + value.len() / BYTES_PER_WORK).sum();
        ENTRY_WORK + self.extents.len().saturating_sub(1) + self.target().len() / BYTES_PER_WORK + xattrs
    }
}

#[derive(Debug)]
pub(super) struct SnapshotSourceWalk {
    view: Box<dyn KvRead>,
    /// The directories with entries that are not read yet: those after a name.
    directories: Vec<(InodeId, Option<Name>)>,
    /// The rest of a page, and the records of its inodes.
    page: VecDeque<(Option<(InodeId, Name)>, InodeId)>,
    records: PrefetchedRecords,
    /// The large inodes with several names that were read.
    large: BTreeSet<InodeId>,
}

impl SnapshotSourceWalk {
    pub(super) fn new(mut view: Box<dyn KvRead>, source: InodeId) -> Result<Self> {
        view.prolong();
        check_source(&Tx::new(&*view), source)?;
        let (directories, records, large) = Default::default();
        Ok(SnapshotSourceWalk { view, directories, page: [(None, source)].into(), records, large })
    }

    /// The next entries, or none at the end.
    pub(super) fn next_block(&mut self) -> Result<Vec<SnapshotSourceEntry>> {
        let (tx, mut block, mut work) = (Tx::new(&*self.view), Vec::new(), 0);
        while work < STEP_WORK {
            if let Some((location, ino)) = self.page.pop_front() {
                if self.large.contains(&ino) {
                    work += ENTRY_WORK;
                    block.push(SnapshotSourceEntry { location, ino, inode: None });
                } else if let Some(inode) = read_inode(&tx, ino, &self.records)? {
                    if inode.record.is_directory() {
                        self.directories.push((ino, None));
                    } else if inode.record.nlink > 1 && inode.work() > REPEATED_WORK_MAX {
                        self.large.insert(ino);
                    }
                    work += inode.work();
                    block.push(SnapshotSourceEntry { location, ino, inode: Some(inode) });
                }
            } else if let Some((directory, after)) = self.directories.pop() {
                let mut page = list::entries(&tx, directory, after.as_ref(), PAGE_ENTRIES)?;
                let last = page.last().filter(|_| page.len() == PAGE_ENTRIES);
                self.directories.extend(last.map(|(name, _)| (directory, Some(name.clone()))));
                page.retain(|(name, _)| !is_staging_name(name.as_bytes()));
                self.records = PrefetchedRecords::of(&tx, &page, ListDetail::Content)?;
                self.page.extend(page.into_iter().map(|(name, entry)| (Some((directory, name)), entry.ino)));
            } else {
                break;
            }
        }
        Ok(block)
    }
}

/// `None` for the root of another snapshot.
fn read_inode(tx: &Tx<'_>, ino: InodeId, records: &PrefetchedRecords) -> TxResult<Option<SourceInode>> {
    let record = records.inode(tx, ino)?;
    if record.is_frozen() {
        return Ok(None);
    }
    let extents = if record.allocated > 0 { records.extents(tx, ino)? } else { Vec::new() };
    // A file with several names may count in the totals of another directory.
    if extents.iter().any(|extent| OriginObjectId::of(extent.stripe).is_some()) {
        return refuse_lazy_files();
    }
    let xattrs = if record.xattr_bytes > 0 { xattr::all(tx, ino)? } else { Vec::new() };
    Ok(Some(SourceInode { record, extents, xattrs }))
}
