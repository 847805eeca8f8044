//! A block of rows. It has all that is needed to read their bytes, and each row is stored as its difference to the one before.

use super::{BLOCK_ROWS, PATH_BYTES_MAX, damaged};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{FileKey, InodeId};
use crate::layout::Stripe;
use crate::policy::DataFile;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::integrity::FileHash;
use torchfs_protocol::meta::FROZEN_VERSION;

/// A file, or a byte range of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IndexRow {
    /// From the root of the snapshot, or in the archive.
    pub path: Vec<u8>,
    /// Zero for a range of an archive.
    pub ino: InodeId,
    pub size: u64,
    pub place: RowPlace,
    pub hash: Option<FileHash>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RowPlace {
    /// The file has no bytes.
    Nowhere,
    /// The file is one piece of one stripe.
    Stripe(Arc<Stripe>, u32),
    /// The extents of the file are in this range of the index.
    Extents(Range<u64>),
    /// The number of the archive in the head, and the offset in it.
    Archive(u32, u64),
}

#[derive(Serialize, Deserialize)]
struct EncodedRow<'a> {
    /// How many bytes at the beginning and at the end of the path are those of the row before.
    shared: (u32, u32),
    middle: &'a [u8],
    ino_step: i64,
    size: u64,
    place: EncodedPlace,
}

#[derive(Serialize, Deserialize)]
enum EncodedPlace {
    Nowhere,
    /// In the stripe or archive of the last row that has one, so many bytes after its end.
    After(u64),
    /// The number of the stripe in the block, and the offset.
    Stripe(u32, u32),
    Extents(u64, u64),
    Archive(u32, u64),
}

/// A stripe of the block, or an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Area {
    Stripe(u32),
    Archive(u32),
}

/// What the next row is compared with.
#[derive(Debug, Default)]
struct LastRow {
    path: Vec<u8>,
    ino: u64,
    end: Option<(Area, u64)>,
}

#[derive(Debug, Default)]
pub(super) struct BlockEncoder {
    stripes: Vec<Arc<Stripe>>,
    rows: Vec<u8>,
    hashes: Vec<Option<FileHash>>,
    last: LastRow,
}

impl IndexRow {
    pub fn file(&self) -> DataFile {
        DataFile { key: FileKey { ino: self.ino, version: FROZEN_VERSION }, bytes: self.size }
    }
}

pub(super) fn append(value: &impl Serialize, out: &mut Vec<u8>) -> Result<()> {
    postcard::to_extend(value, out).map_err(|error| Error::caused(ErrorKind::InvalidInput, "encode an index", error))
}

fn common_bytes<'a>(one: impl Iterator<Item = &'a u8>, other: impl Iterator<Item = &'a u8>) -> usize {
    one.zip(other).take_while(|(one, other)| one == other).count()
}

impl BlockEncoder {
    pub fn push(&mut self, row: &IndexRow) -> Result<()> {
        if row.path.len() > PATH_BYTES_MAX {
            let message = format!("a path has {} bytes, and an index takes {PATH_BYTES_MAX}", row.path.len());
            return Err(Error::new(ErrorKind::NameTooLong, message));
        }
        let place = match &row.place {
            RowPlace::Nowhere => EncodedPlace::Nowhere,
            RowPlace::Extents(range) => EncodedPlace::Extents(range.start, range.end - range.start),
            RowPlace::Archive(number, at) => {
                self.follow(Area::Archive(*number), *at, row.size).unwrap_or(EncodedPlace::Archive(*number, *at))
            }
            RowPlace::Stripe(stripe, at) => {
                let number = self.stripes.iter().rposition(|known| known.id == stripe.id).unwrap_or_else(|| {
                    self.stripes.push(stripe.clone());
                    self.stripes.len() - 1
                }) as u32;
                self.follow(Area::Stripe(number), (*at).into(), row.size).unwrap_or(EncodedPlace::Stripe(number, *at))
            }
        };
        let start = common_bytes(row.path.iter(), self.last.path.iter());
        let end = common_bytes(row.path[start..].iter().rev(), self.last.path[start..].iter().rev());
        let (shared, middle) = ((start as u32, end as u32), &row.path[start..row.path.len() - end]);
        let ino_step = row.ino.0.wrapping_sub(self.last.ino).cast_signed();
        self.last.ino = row.ino.0;
        self.hashes.push(row.hash);
        self.last.path.clone_from(&row.path);
        append(&EncodedRow { shared, middle, ino_step, size: row.size, place }, &mut self.rows)
    }

    fn follow(&mut self, area: Area, at: u64, size: u64) -> Option<EncodedPlace> {
        let (_, end) = self.last.end.replace((area, at + size)).filter(|(last, _)| *last == area)?;
        at.checked_sub(end).map(EncodedPlace::After)
    }

    /// Appends the block, and begins the next one.
    pub fn finish(&mut self, out: &mut Vec<u8>) -> Result<()> {
        let BlockEncoder { stripes, rows, mut hashes, .. } = std::mem::take(self);
        append(&stripes.iter().map(Arc::as_ref).collect::<Vec<&Stripe>>(), out)?;
        out.extend(rows);
        while hashes.pop_if(|hash| hash.is_none()).is_some() {}
        out.extend(hashes.iter().flat_map(|hash| hash.unwrap_or_default().0));
        out.extend((hashes.len() as u16).to_le_bytes());
        Ok(())
    }
}

/// The hashes of the first rows, at the end of a block. Indexes of release 0.4 lack them.
pub(super) fn hashes_of_block(bytes: &[u8]) -> Option<&[[u8; 16]]> {
    let (rest, count) = bytes.split_last_chunk()?;
    let all = rest.as_rchunks().1;
    all.get(all.len().checked_sub(u16::from_le_bytes(*count).into())?..)
}

/// Decodes the rows whose paths `is_wanted` accepts, until it has `count` of them.
pub(crate) fn decode_block(
    bytes: &[u8],
    hashes: &[[u8; 16]],
    count: usize,
    mut is_wanted: impl FnMut(&[u8]) -> bool,
) -> Result<Vec<IndexRow>> {
    let unreadable = |_| damaged("a block cannot be decoded");
    let (stripes, mut rest) = postcard::take_from_bytes::<Vec<Stripe>>(bytes).map_err(unreadable)?;
    let stripes: Vec<Arc<Stripe>> = stripes.into_iter().map(Arc::new).collect();
    let (mut last, mut found) = (LastRow::default(), Vec::with_capacity(count));
    for number in 0..BLOCK_ROWS as usize {
        if found.len() == count {
            break;
        }
        let row: EncodedRow<'_>;
        (row, rest) = postcard::take_from_bytes(rest).map_err(unreadable)?;
        let at = last.advance(&row).ok_or_else(|| damaged("a row does not follow the one before"))?;
        if is_wanted(&last.path) {
            let place = place_of(&row, at, &stripes).ok_or_else(|| damaged("a row has an impossible place"))?;
            let hash = hashes.get(number).and_then(|&hash| FileHash(hash).if_known());
            found.push(IndexRow { path: last.path.clone(), ino: InodeId(last.ino), size: row.size, place, hash });
        }
    }
    if found.len() == count { Ok(found) } else { Err(damaged("a block lacks rows")) }
}

impl LastRow {
    /// Returns the offset of the row in its area, if it has one. `None` for an impossible row.
    #[expect(clippy::option_option, reason = "the outer one is the result of the check")]
    fn advance(&mut self, row: &EncodedRow<'_>) -> Option<Option<(Area, u64)>> {
        let (start, end) = (row.shared.0 as usize, self.path.len().checked_sub(row.shared.1 as usize)?);
        if start > end || self.path.len() - (end - start) + row.middle.len() > PATH_BYTES_MAX {
            return None;
        }
        match end - start == row.middle.len() {
            true => self.path[start..end].copy_from_slice(row.middle),
            false => drop(self.path.splice(start..end, row.middle.iter().copied())),
        }
        self.ino = self.ino.wrapping_add_signed(row.ino_step);
        let (area, at) = match row.place {
            EncodedPlace::Nowhere | EncodedPlace::Extents(..) => return Some(None),
            EncodedPlace::After(gap) => self.end.and_then(|(area, end)| Some((area, end.checked_add(gap)?)))?,
            EncodedPlace::Stripe(number, at) => (Area::Stripe(number), at.into()),
            EncodedPlace::Archive(number, at) => (Area::Archive(number), at),
        };
        self.end = Some((area, at.checked_add(row.size)?));
        Some(Some((area, at)))
    }
}

fn place_of(row: &EncodedRow<'_>, at: Option<(Area, u64)>, stripes: &[Arc<Stripe>]) -> Option<RowPlace> {
    match (at, &row.place) {
        (Some((Area::Archive(number), at)), _) => Some(RowPlace::Archive(number, at)),
        (Some((Area::Stripe(number), at)), _) => {
            let stripe = stripes.get(number as usize)?;
            let shape = stripe.shape.checked().ok()?;
            let fits = stripe.nodes.len() == shape.profile.shards() && at + row.size <= shape.data_bytes.into();
            fits.then(|| RowPlace::Stripe(stripe.clone(), at as u32))
        }
        (None, &EncodedPlace::Extents(start, len)) => Some(RowPlace::Extents(start..start.checked_add(len)?)),
        (None, _) => (row.size == 0).then_some(RowPlace::Nowhere),
    }
}
