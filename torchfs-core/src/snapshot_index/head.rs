//! [`IndexHead`]: the directories and archives of a snapshot, and where the blocks of each table are. It is read whole.

use super::block::append;
use super::kinds::Kinds;
use super::{BLOCK_ROWS, damaged};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The end of an index: the offset of the head, its CRC32C, the version, and [`MAGIC`].
pub(crate) const TRAILER_BYTES: u64 = 24;

const MAGIC: &[u8; 8] = b"TFSINDEX";

const VERSION: u32 = 1;

const HEAD_BYTES_MAX: u64 = 1 << 30;

/// A block of the longest paths, each with a stripe of its own, is smaller.
const BLOCK_BYTES_MAX: u32 = 32 << 20;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct IndexHead {
    /// Sorted by their prefixes. The root is the first.
    pub(super) directories: Vec<IndexedDirectory>,
    /// Sorted by their paths.
    pub(super) archives: Vec<IndexedArchive>,
    /// The regular files, sorted by the bytes of their paths.
    pub(super) files: RowTable,
    /// The files in the archives.
    pub(super) members: RowTable,
    /// The runs of members that webdataset takes for one sample.
    pub(super) samples: RowTable,
    /// Where the attributes are. It follows the other fields, and indexes of release 0.4 end before it.
    #[serde(skip)]
    pub attributes: Option<Range<u64>>,
    /// Whether blocks end with hashes. It follows `attributes`.
    #[serde(skip)]
    pub(super) has_hashes: bool,
    /// Sorted by their paths. They follow `has_hashes`.
    #[serde(skip)]
    pub(super) texts: Vec<IndexedText>,
}

/// A file whose lines the index has.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct IndexedText {
    pub file: IndexedArchive,
    /// The range of the index that has a row for each line.
    pub rows: Range<u64>,
    /// The range that has its first lines again, with their hashes. Those of all texts follow the texts.
    #[serde(skip)]
    pub hashed_rows: Range<u64>,
}

/// A directory, and what is directly in it besides rows.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct IndexedDirectory {
    /// Its path with a `/` at the end. Empty for the root.
    pub prefix: Vec<u8>,
    pub ino: u64,
    pub links: u64,
    pub special_files: u64,
    /// Whether a name is not UTF-8.
    pub has_raw_names: bool,
    /// Release 0.4 sets it for a staging name. Readers ignore it.
    pub has_uploads: bool,
    /// The lowest and the highest inode of its files.
    pub inodes: Option<(u64, u64)>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct IndexedArchive {
    pub path: Vec<u8>,
    pub ino: u64,
    pub size: u64,
    /// The range of the index that has its extents.
    pub extents: Range<u64>,
    /// Whether the tables have its members, and its samples. Otherwise a reader scans it, and meets what is odd about it.
    pub is_in: (bool, bool),
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct RowTable {
    pub kinds: Kinds,
    /// The offset and the length of each block.
    pub blocks: Vec<(u64, u32)>,
    /// For one block after the other: its kinds, each with its number of rows.
    pub block_kinds: Vec<(u8, u16)>,
    /// All rows in their order.
    pub segments: Vec<RowSegment>,
}

/// Consecutive rows of one directory or archive.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RowSegment {
    /// The number of the directory or archive.
    pub owner: u32,
    pub tallies: Vec<KindTally>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct KindTally {
    pub kind: u8,
    pub rows: u32,
    pub bytes: u64,
}

/// The range of the head in an index of `size` bytes, and its checksum.
pub(crate) fn head_range(trailer: &[u8], size: u64) -> Result<(Range<u64>, u32)> {
    let Some((fields, _)) = trailer.split_first_chunk::<16>().filter(|(_, magic)| magic == MAGIC) else {
        return Err(damaged("it has no trailer"));
    };
    let fields = u128::from_le_bytes(*fields);
    let (start, checksum, version) = (fields as u64, (fields >> 64) as u32, (fields >> 96) as u32);
    if version != VERSION {
        let message = format!("the index of the snapshot has version {version}, and this release reads {VERSION}");
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    let end = size.saturating_sub(TRAILER_BYTES);
    match end.checked_sub(start) {
        Some(1..=HEAD_BYTES_MAX) => Ok((start..end, checksum)),
        _ => Err(damaged("its head has an impossible length")),
    }
}

impl IndexHead {
    /// Appends the head and the trailer. `start` is their offset in the index.
    pub(super) fn encode(&self, start: u64, out: &mut Vec<u8>) -> Result<()> {
        let before = out.len();
        let hashed_rows: Vec<_> = self.texts.iter().map(|text| &text.hashed_rows).collect();
        append(&(self, &self.attributes, self.has_hashes, &self.texts, hashed_rows), out)?;
        if (out.len() - before) as u64 > HEAD_BYTES_MAX {
            return Err(Error::new(ErrorKind::TooLarge, "the snapshot has too many directories for an index"));
        }
        let checksum = crc32c::crc32c(&out[before..]);
        out.extend([&start.to_le_bytes()[..], &checksum.to_le_bytes(), &VERSION.to_le_bytes(), MAGIC].concat());
        Ok(())
    }

    /// Decodes the head of an index whose blocks end at `start`.
    pub(crate) fn decode(bytes: &[u8], start: u64, checksum: u32) -> Result<IndexHead> {
        if crc32c::crc32c(bytes) != checksum {
            return Err(damaged("its head has a wrong checksum"));
        }
        let unreadable = |_| damaged("its head cannot be decoded");
        let (mut head, mut rest): (IndexHead, _) = postcard::take_from_bytes(bytes).map_err(unreadable)?;
        if !rest.is_empty() {
            (head.attributes, rest) = postcard::take_from_bytes(rest).map_err(unreadable)?;
        }
        if !rest.is_empty() {
            ((head.has_hashes, head.texts), rest) = postcard::take_from_bytes(rest).map_err(unreadable)?;
        }
        if !rest.is_empty() {
            let hashed_rows: Vec<Range<u64>> = postcard::from_bytes(rest).map_err(unreadable)?;
            for (text, rows) in head.texts.iter_mut().zip(hashed_rows) {
                text.hashed_rows = rows;
            }
        }
        let fits = |range: &Range<u64>| {
            range.end <= start && range.start < range.end && range.end - range.start <= HEAD_BYTES_MAX
        };
        let is_inside = |rows: &Range<u64>| rows.start <= rows.end && rows.end <= start;
        let is_sound = head.directories.first().is_some_and(|root| root.prefix.is_empty())
            && head.directories.is_sorted_by(|one, next| one.prefix < next.prefix && next.prefix.ends_with(b"/"))
            && head.archives.is_sorted_by(|one, next| one.path < next.path)
            && head.texts.is_sorted_by(|one, next| one.file.path < next.file.path)
            && head.texts.iter().all(|text| is_inside(&text.rows) && is_inside(&text.hashed_rows))
            && head.attributes.as_ref().is_none_or(fits)
            && head.files.is_sound(head.directories.len(), start)
            && head.members.is_sound(head.archives.len(), start)
            && head.samples.is_sound(head.archives.len(), start);
        if is_sound { Ok(head) } else { Err(damaged("its head contradicts itself")) }
    }

    pub(crate) fn has_directory(&self, ino: InodeId) -> bool {
        self.directories.iter().any(|directory| directory.ino == ino.0)
    }
}

impl RowTable {
    /// The kinds of each block.
    pub fn kinds_of_blocks(&self) -> impl Iterator<Item = &[(u8, u16)]> {
        let mut rows = 0;
        self.block_kinds.split_inclusive(move |&(_, count)| {
            rows += u32::from(count);
            let is_full = rows >= BLOCK_ROWS;
            rows *= u32::from(!is_full);
            is_full
        })
    }

    /// Whether blocks and segments have the same rows, and lie within their bounds.
    fn is_sound(&self, owners: usize, end: u64) -> bool {
        let (mut of_blocks, mut of_segments) = ([0u64; 256], [0u64; 256]);
        self.block_kinds.iter().for_each(|&(kind, rows)| of_blocks[usize::from(kind)] += u64::from(rows));
        let tallies = self.segments.iter().flat_map(|segment| &segment.tallies);
        tallies.for_each(|tally| of_segments[usize::from(tally.kind)] += u64::from(tally.rows));
        let rows_of = |kinds: &[(u8, u16)]| kinds.iter().map(|&(_, rows)| u32::from(rows)).sum::<u32>();
        of_blocks == of_segments
            && u32::try_from(of_blocks.iter().sum::<u64>()).is_ok()
            && self.kinds_of_blocks().count() == self.blocks.len()
            && self.kinds_of_blocks().all(|kinds| rows_of(kinds) <= BLOCK_ROWS)
            && self.segments.iter().all(|segment| (segment.owner as usize) < owners)
            && self.blocks.iter().all(|&(at, len)| len <= BLOCK_BYTES_MAX && at.saturating_add(len.into()) <= end)
    }
}
