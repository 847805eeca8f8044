//! The blocks of a table. A block holds either files or samples, each coded as its difference from the previous one.

use super::header::damaged;
use crate::error::{Error, Result};
use bytes::Bytes;
use std::ops::Range;

pub(super) const NAME_BYTES_MAX: usize = 8192;

/// Bytes that a sample reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordedRange {
    /// The position of the file in the accompanying list.
    pub file: u32,
    /// The first byte.
    pub offset: u64,
    /// The number of bytes.
    pub length: u64,
}

impl RecordedRange {
    /// The offset to which that of the next range is relative.
    fn base_for(&self, file: u32) -> u64 {
        if file == self.file { self.offset.wrapping_add(self.length) } else { 0 }
    }
}

/// A file that samples read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedFile {
    /// Its path. A lookup returns it without the root of the table.
    pub name: Vec<u8>,
    /// Its size when it was read. Unlike times and inodes, it is the same in a copy of the dataset.
    pub size: u64,
    /// The bytes that belong to no sample, such as a header that a library reads once.
    pub ranges: Vec<Range<u64>>,
}

#[derive(Default)]
pub(super) struct EntryEncoder {
    pub bytes: Vec<u8>,
    pub entries: u64,
    previous_name: Vec<u8>,
    previous_range: RecordedRange,
}

impl EntryEncoder {
    pub fn file(&mut self, file: RecordedFile) {
        let prefix = shared_length(file.name.iter(), self.previous_name.iter());
        let suffix = shared_length(file.name[prefix..].iter().rev(), self.previous_name[prefix..].iter().rev());
        let middle = &file.name[prefix..file.name.len() - suffix];
        for length in [prefix, suffix, middle.len()] {
            self.number(length as u64);
        }
        self.bytes.extend_from_slice(middle);

        self.number(file.size);
        self.number(file.ranges.len() as u64);
        for range in file.ranges {
            self.number(range.start);
            self.number(range.end - range.start);
        }
        self.previous_name = file.name;
        self.entries += 1;
    }

    pub fn sample(&mut self, ranges: &[RecordedRange]) {
        self.number(ranges.len() as u64);
        for range in ranges {
            self.difference(range.file.into(), self.previous_range.file.into());
            self.difference(range.offset, self.previous_range.base_for(range.file));
            self.number(range.length);
            self.previous_range = *range;
        }
        self.entries += 1;
    }

    fn difference(&mut self, value: u64, base: u64) {
        let signed = value.wrapping_sub(base).cast_signed();
        self.number(((signed << 1) ^ (signed >> 63)).cast_unsigned());
    }

    fn number(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.bytes.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.bytes.push(value as u8);
    }
}

#[derive(Default)]
pub(super) struct EntryDecoder {
    bytes: Bytes,
    position: usize,
    /// The number of files in the table.
    files: u64,
    previous_name: Vec<u8>,
    previous_range: RecordedRange,
}

impl EntryDecoder {
    pub fn new(block: u64, stored: &Bytes, files: u64) -> Result<Self> {
        match stored.split_last_chunk() {
            Some((entries, checksum)) if *checksum == block_checksum(block, entries) => {
                Ok(Self { bytes: stored.slice(..entries.len()), files, ..Self::default() })
            }
            _ => Err(damaged("a block has a wrong checksum")),
        }
    }

    pub fn file(&mut self) -> Result<RecordedFile> {
        let known = self.previous_name.len();
        let prefix = self.length(known)?;
        let suffix = self.length(known - prefix)?;
        let length = self.length(NAME_BYTES_MAX - prefix - suffix)?;
        let middle = self.bytes.get(self.position..self.position + length).ok_or_else(invalid_entry)?;
        self.previous_name = [&self.previous_name[..prefix], middle, &self.previous_name[known - suffix..]].concat();
        self.position += length;

        let size = self.number()?;
        let mut ranges = Vec::new();
        for _ in 0..self.number()? {
            let start = self.number()?;
            ranges.push(start..start.checked_add(self.number()?).ok_or_else(invalid_entry)?);
        }
        Ok(RecordedFile { name: self.previous_name.clone(), size, ranges })
    }

    pub fn sample(&mut self) -> Result<Vec<RecordedRange>> {
        let count = self.length(self.bytes.len())?;
        let mut ranges = Vec::with_capacity(count);
        for _ in 0..count {
            let file = match u32::try_from(self.difference(self.previous_range.file.into())?) {
                Ok(file) if u64::from(file) < self.files => file,
                _ => return Err(invalid_entry()),
            };
            let offset = self.difference(self.previous_range.base_for(file))?;
            self.previous_range = RecordedRange { file, offset, length: self.number()? };
            ranges.push(self.previous_range);
        }
        Ok(ranges)
    }

    fn length(&mut self, max: usize) -> Result<usize> {
        let length = self.number()?;
        if length <= max as u64 { Ok(length as usize) } else { Err(invalid_entry()) }
    }

    fn difference(&mut self, base: u64) -> Result<u64> {
        let zigzag = self.number()?;
        Ok(base.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg()))
    }

    fn number(&mut self) -> Result<u64> {
        let bytes: &[u8] = &self.bytes;
        let mut value = 0;
        let mut shift = 0;
        while shift < u64::BITS && self.position < bytes.len() {
            let byte = bytes[self.position];
            self.position += 1;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
            shift += 7;
        }
        Err(invalid_entry())
    }
}

/// Covers the number of the block too, so a damaged index cannot lead to another valid block.
pub(super) fn block_checksum(block: u64, entries: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(&block.to_le_bytes()), entries).to_le_bytes()
}

pub(super) fn shared_length<'a>(one: impl Iterator<Item = &'a u8>, other: impl Iterator<Item = &'a u8>) -> usize {
    one.zip(other).take_while(|(one, other)| one == other).count()
}

fn invalid_entry() -> Error {
    damaged("a block has an invalid entry")
}
