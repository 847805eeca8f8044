//! [`SourceReader`]: cuts a directory tree in one view of the state into the steps of a build.
//!
//! An open view keeps the store from freeing the tables that it reads. So the walk runs far ahead of the steps, into a
//! temporary file, and closes the view at its end.

use super::copy::{frozen_inode, read_latest_copies};
use super::hold;
use super::source::{BYTES_PER_WORK, ENTRY_WORK, STEP_WORK, SnapshotSourceEntry, SnapshotSourceWalk, SourceInode};
use crate::kv::KvRead;
use crate::state::extent::{self, CHUNK_EXTENTS};
use crate::state::record::InodeRecord;
use crate::state::tx::{Tx, TxResult, decode, encode};
use crate::state::{frozen, inode, scope, xattr};
use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use torchfs_protocol::meta::FrozenPart;
use torchfs_protocol::spool::Spool;
use torchfs_protocol::{InodeId, Result};

/// The walk reads so many blocks before each step. Together they take about as long as a few steps.
const BLOCKS_PER_STEP: usize = 32;

#[derive(Debug)]
pub(super) struct SourceReader {
    /// `None` after its end.
    walk: Option<SnapshotSourceWalk>,
    spool: Spool,
    /// That of the snapshot.
    number: u64,
    /// The rest of a block.
    entries: VecDeque<SnapshotSourceEntry>,
    /// The remaining parts of one entry.
    parts: VecDeque<FrozenPart>,
    /// The inodes with several names whose copies the state does not have whole yet.
    copied: BTreeSet<InodeId>,
    /// The copies that other builds may still add to. No snapshot may share them.
    unfinished: BTreeSet<InodeId>,
    /// Whether some token has a scope.
    has_scopes: bool,
}

impl SourceReader {
    /// The temporary file is in `directory`.
    pub(super) fn new(view: Box<dyn KvRead>, number: u64, source: InodeId, directory: &Path) -> Result<Self> {
        let has_scopes = !scope::all(&Tx::new(&*view))?.is_empty();
        let (walk, spool) = (Some(SnapshotSourceWalk::new(view, source)?), Spool::create(directory)?);
        let (entries, parts, copied, unfinished) = Default::default();
        Ok(SourceReader { walk, spool, number, entries, parts, copied, unfinished, has_scopes })
    }

    /// The parts of the next step, or none at the end. `state` must have all earlier steps, and no step of
    /// another snapshot may come before this one.
    pub(super) fn next_step(&mut self, state: &dyn KvRead) -> Result<Vec<FrozenPart>> {
        self.walk_on()?;
        let mut now = Tx::new(state);
        if self.parts.is_empty() {
            self.copied.clear();
        }
        let others = hold::running(&now)?.into_iter().filter(|(number, _)| *number != self.number);
        self.unfinished = others.filter_map(|(_, build)| build.last_copy).collect();
        // The number of entries whose copies are read in advance.
        let (mut step, mut work, mut prepared) = (Vec::new(), 0, 0);
        while work < STEP_WORK {
            if let Some(part) = self.parts.pop_front() {
                work += work_of(&part);
                step.push(part);
            } else if prepared > 0
                && let Some(entry) = self.entries.pop_front()
            {
                prepared -= 1;
                self.add_entry(&now, entry)?;
            } else if !self.entries.is_empty() {
                prepared = self.entries.len().min((STEP_WORK - work).div_ceil(ENTRY_WORK));
                let sources: Vec<InodeId> = self.entries.iter().take(prepared).map(|entry| entry.ino).collect();
                read_latest_copies(&mut now, &sources)?;
            } else if let Some(block) = self.spool.pop()? {
                self.entries = decode(&[], &block)?;
            } else {
                // The step is not empty unless the walk has ended, because each entry has a part.
                break;
            }
        }
        Ok(step)
    }

    fn walk_on(&mut self) -> Result<()> {
        for _ in 0..BLOCKS_PER_STEP {
            let Some(walk) = &mut self.walk else { break };
            match walk.next_block()? {
                block if block.is_empty() => self.walk = None,
                block => self.spool.push(&encode(&block)?)?,
            }
        }
        Ok(())
    }

    fn add_entry(
        &mut self,
        now: &Tx<'_>,
        SnapshotSourceEntry { location, ino: source, inode }: SnapshotSourceEntry,
    ) -> TxResult<()> {
        let inode = match inode {
            Some(inode) if inode.record.is_directory() || !self.has_copy(now, source, &inode)? => inode,
            _ => {
                self.parts.extend(location.map(|(directory, name)| FrozenPart::Name { directory, name, source }));
                return Ok(());
            }
        };
        if inode.record.nlink > 1 && !inode.record.is_directory() {
            self.copied.insert(source);
        }
        let directory = location.as_ref().map_or(source, |(directory, _)| *directory);
        let (attr, target, mut extents) = (inode.record.attr(source), inode.target().to_vec(), inode.extents);
        let further = extents.split_off(extents.len().min(CHUNK_EXTENTS));
        self.parts.push_back(FrozenPart::Inode { location, attr, target, extents });
        let further = further.chunks(CHUNK_EXTENTS).map(<[_]>::to_vec);
        self.parts.extend(further.map(|extents| FrozenPart::Extents { directory, source, extents }));
        self.parts.extend(inode.xattrs.into_iter().map(|(name, value)| FrozenPart::Xattr { source, name, value }));
        Ok(())
    }

    /// Whether an inode that is no directory needs only a further name.
    fn has_copy(&self, now: &Tx<'_>, source: InodeId, inode: &SourceInode) -> TxResult<bool> {
        let has_names = inode.record.nlink > 1;
        if self.copied.contains(&source) || has_names && frozen::build_copy(now, self.number, source)?.is_some() {
            return Ok(true);
        }
        let latest = frozen::latest_copy(now, source)?.filter(|copy| !self.unfinished.contains(copy));
        let Some(copy) = latest else { return Ok(false) };
        // The file may have moved out of a stripe that the readers of this snapshot must not get.
        Ok(is_equal_copy(now, copy, source, inode)? && (!self.has_scopes || extent::all(now, copy)? == inode.extents))
    }
}

/// Whether a copy has all of this version of an inode, with the same attributes. The inode is no directory.
fn is_equal_copy(now: &Tx<'_>, copy: InodeId, source: InodeId, inode: &SourceInode) -> TxResult<bool> {
    let InodeRecord { allocated, xattr_bytes, version, .. } = inode.record;
    let empty = frozen_inode(&inode.record.attr(source), inode.target(), source)?;
    Ok(inode::get_named(now, copy)? == InodeRecord { allocated, xattr_bytes, ..empty }
        && frozen::get_named(now, copy)?.source_version == version
        // A clock that is set back can give another value the same ctime.
        && (xattr_bytes == 0 || xattr::all(now, copy)? == inode.xattrs))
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
