//! [`IndexAttributes`]: the owners, modes and times in a snapshot. Only readers that look up paths need them.

use super::block::append;
use super::damaged;
use super::head::IndexHead;
use crate::credentials::UserCredentials;
use crate::error::Result;
use crate::ids::InodeId;
use crate::policy::DataFile;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use torchfs_protocol::meta::{Attr, FileKind, Timestamp};

/// A block of 256 rows with the longest numbers is smaller.
const BLOCK_BYTES_MAX: u32 = 32 << 10;

const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// The number of a template, and the nanoseconds by which atime, mtime and ctime differ from those of the row before.
type AttributeRow = (u32, [i128; 3]);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct IndexAttributes {
    /// The attributes of files, without inode, sizes and times.
    templates: Vec<Attr>,
    /// All but the root, sorted by inode.
    directories: Vec<Attr>,
    /// The offset and the length of the rows for each block of files.
    blocks: Vec<(u64, u32)>,
}

#[derive(Debug, Default)]
pub(super) struct AttributeWriter {
    attributes: IndexAttributes,
    /// By their encoding.
    template_numbers: FxHashMap<Vec<u8>, u32>,
    times: [i128; 3],
    /// The rows of the next block.
    pub rows: Vec<u8>,
}

impl AttributeWriter {
    pub fn add_directory(&mut self, attr: Attr) {
        self.attributes.directories.push(attr);
    }

    pub fn add_file(&mut self, attr: &Attr) -> Result<()> {
        let (atime, mtime, ctime, mut encoded) = Default::default();
        let template = Attr { ino: InodeId(0), size: 0, allocated: 0, atime, mtime, ctime, ..attr.clone() };
        append(&template, &mut encoded)?;
        let number = *self.template_numbers.entry(encoded).or_insert_with(|| {
            self.attributes.templates.push(template);
            self.attributes.templates.len() as u32 - 1
        });
        let nanos = |time: Timestamp| i128::from(time.seconds) * NANOS_PER_SECOND + i128::from(time.nanos);
        let before = std::mem::replace(&mut self.times, [attr.atime, attr.mtime, attr.ctime].map(nanos));
        let row: AttributeRow = (number, std::array::from_fn(|at| self.times[at] - before[at]));
        append(&row, &mut self.rows)
    }

    /// Appends the rows, which begin at `offset` in the index, and begins the next block.
    pub fn end_block(&mut self, offset: u64, out: &mut Vec<u8>) {
        self.attributes.blocks.push((offset, self.rows.len() as u32));
        self.times = [0; 3];
        out.append(&mut self.rows);
    }

    pub fn finish(mut self, out: &mut Vec<u8>) -> Result<()> {
        self.attributes.directories.sort_by_key(|attr| attr.ino);
        append(&self.attributes, out)
    }
}

impl IndexAttributes {
    pub fn decode(bytes: &[u8], head: &IndexHead) -> Result<IndexAttributes> {
        let end = head.attributes.as_ref().map_or(0, |range| range.start);
        let are_all = |attrs: &[Attr], kind| attrs.iter().all(|attr| attr.kind == kind && attr.is_frozen());
        let is_sound = |it: &IndexAttributes| {
            it.blocks.len() == head.files.blocks.len()
                && it.blocks.iter().all(|&(at, len)| len <= BLOCK_BYTES_MAX && at.saturating_add(len.into()) <= end)
                && are_all(&it.templates, FileKind::File)
                && are_all(&it.directories, FileKind::Directory)
        };
        postcard::from_bytes(bytes).ok().filter(is_sound).ok_or_else(|| damaged("its attributes cannot be decoded"))
    }

    /// Whether a user may read all that is below the root.
    pub fn is_open_to(&self, user: &UserCredentials) -> bool {
        self.templates.iter().chain(&self.directories).all(|attr| user.may_read(attr))
            && self.directories.iter().all(|attr| user.may_search(attr))
    }

    pub fn directory(&self, ino: InodeId) -> Option<&Attr> {
        self.directories.binary_search_by_key(&ino, |attr| attr.ino).ok().map(|at| &self.directories[at])
    }

    pub fn block_range(&self, block: u32) -> Range<u64> {
        let (start, len) = self.blocks[block as usize];
        start..start + u64::from(len)
    }

    /// The attributes of a file without holes, which has this row in a block. `None` if the block is damaged.
    pub fn file(&self, mut block: &[u8], row: u32, DataFile { key, bytes }: DataFile) -> Option<Attr> {
        let (mut template, mut times) = (0, [0i128; 3]);
        for _ in 0..=row {
            let steps;
            ((template, steps), block) = postcard::take_from_bytes::<AttributeRow>(block).ok()?;
            times = std::array::from_fn(|at| times[at].wrapping_add(steps[at]));
        }
        let [atime, mtime, ctime] = times.map(|nanos| Timestamp {
            seconds: nanos.div_euclid(NANOS_PER_SECOND) as i64,
            nanos: nanos.rem_euclid(NANOS_PER_SECOND) as u32,
        });
        let template = self.templates.get(template as usize)?.clone();
        Some(Attr { ino: key.ino, size: bytes, allocated: bytes, atime, mtime, ctime, ..template })
    }
}
