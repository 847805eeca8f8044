//! [`ReadTableHeader`]: the start of a table, which locates everything else. [`ReadTableDefect`]: why a file is refused.

use crate::error::{Error, ErrorKind, Result};
use bytes::{Buf, BufMut};
use std::fmt;
use std::ops::Range;

const MAGIC: &[u8; 8] = b"TFSREADS";
const VERSION: u32 = 1;

/// The magic, the version and the length of the header. All versions start with these.
const PREAMBLE_BYTES: usize = 16;
/// The fields before the root.
const FIXED_BYTES: usize = 56;

pub(super) const HEADER_BYTES_MAX: u64 = 32 << 10;
pub(super) const BLOCK_BYTES_MAX: u64 = 64 << 20;
pub(super) const BLOCK_ENTRIES: u64 = 32;
const ENTRIES_MAX: u64 = 1 << 48;

/// The counts and texts of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadTableHeader {
    /// The number of samples.
    pub samples: u64,
    /// The number of files.
    pub files: u64,
    /// The number of ranges of samples and of files.
    pub ranges: u64,
    /// The directory that precedes all names. It is empty, or ends with `/`.
    pub root: Vec<u8>,
    /// Text of the recorder, which this module does not interpret.
    pub notes: String,
    pub(super) index_offset: u64,
    pub(super) content_checksum: u32,
}

impl ReadTableHeader {
    /// The length of the table.
    pub fn table_bytes(&self) -> u64 {
        self.index_offset + 8 * (self.file_blocks() + self.samples.div_ceil(BLOCK_ENTRIES) + 1)
    }

    /// Distinguishes this table from one with other content.
    pub fn identity(&self) -> u32 {
        crc32c::crc32c(&self.fields())
    }

    /// Checks that this is the table that a reader has opened earlier.
    pub fn check_identity(&self, expected: u32) -> Result<()> {
        if self.identity() == expected { Ok(()) } else { Err(ReadTableDefect::Replaced.into()) }
    }

    /// The blocks of the files precede those of the samples.
    pub(super) fn file_blocks(&self) -> u64 {
        self.files.div_ceil(BLOCK_ENTRIES)
    }

    /// The bytes of the index that hold the start and the end of a block.
    pub(super) fn index_range(&self, block: u64) -> Range<u64> {
        let start = self.index_offset + 8 * block;
        start..start + 16
    }

    /// Decodes the bytes at [`Self::index_range`].
    pub(super) fn block_range(&self, mut bounds: &[u8]) -> Result<Range<u64>> {
        let start = bounds.get_u64_le();
        let end = bounds.get_u64_le();
        if start >= end || end > self.index_offset || end - start > BLOCK_BYTES_MAX {
            return Err(damaged("its index has an invalid offset"));
        }
        Ok(start..end)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = self.fields();
        bytes.put_u32_le(self.identity());
        bytes
    }

    fn fields(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u32_le(VERSION);
        bytes.put_u32_le((FIXED_BYTES + self.root.len() + self.notes.len() + 4) as u32);
        for number in [self.samples, self.files, self.ranges, self.index_offset] {
            bytes.put_u64_le(number);
        }
        bytes.put_u32_le(self.content_checksum);
        bytes.put_u32_le(self.root.len() as u32);
        bytes.put_slice(&self.root);
        bytes.put_slice(self.notes.as_bytes());
        bytes
    }

    /// Decodes the first [`HEADER_BYTES_MAX`] bytes of a file, or all of a shorter one.
    pub(super) fn decode(start: &[u8], file_bytes: u64) -> Result<Self> {
        let invalid = || damaged("its header is invalid");
        let (mut fields, texts) =
            checked_fields(start)?.split_at_checked(FIXED_BYTES - PREAMBLE_BYTES).ok_or_else(invalid)?;
        let [samples, files, ranges, index_offset] = std::array::from_fn(|_| fields.get_u64_le());
        let content_checksum = fields.get_u32_le();
        let (root, notes) = texts.split_at_checked(fields.get_u32_le() as usize).ok_or_else(invalid)?;
        let notes = String::from_utf8(notes.to_vec()).map_err(|_| invalid())?;
        if samples.max(files).max(index_offset) > ENTRIES_MAX {
            return Err(invalid());
        }

        let header = Self { samples, files, ranges, root: root.to_vec(), notes, index_offset, content_checksum };
        check_length(file_bytes, header.table_bytes())?;
        if file_bytes > header.table_bytes() {
            return Err(damaged("other bytes follow its end"));
        }
        Ok(header)
    }
}

/// The bytes between the preamble and the checksum. The checksum comes first, so damage never looks like a new version.
fn checked_fields(start: &[u8]) -> Result<&[u8]> {
    let mut preamble = start.strip_prefix(MAGIC).ok_or(ReadTableDefect::NotATable)?;
    check_length(start.len() as u64, PREAMBLE_BYTES as u64)?;
    let version = preamble.get_u32_le();
    let length = preamble.get_u32_le() as usize;
    if version == 0 || !(PREAMBLE_BYTES + 4..=HEADER_BYTES_MAX as usize).contains(&length) {
        return Err(damaged("its header is invalid"));
    }
    check_length(start.len() as u64, length as u64)?;

    let (fields, mut checksum) = start.split_at(length - 4);
    if crc32c::crc32c(fields) != checksum.get_u32_le() {
        return Err(damaged("its header has a wrong checksum"));
    }
    if version > VERSION {
        return Err(ReadTableDefect::NewerVersion(version).into());
    }
    Ok(&fields[PREAMBLE_BYTES..])
}

pub(super) fn check_length(actual: u64, expected: u64) -> Result<()> {
    if actual < expected { Err(ReadTableDefect::Truncated(expected - actual).into()) } else { Ok(()) }
}

pub(super) fn damaged(reason: &'static str) -> Error {
    ReadTableDefect::Damaged(reason).into()
}

/// Why the content of a file is refused. It is the source of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadTableDefect {
    /// The magic is missing.
    NotATable,
    /// A later release has written it, in this format version.
    NewerVersion(u32),
    /// At least these many bytes are missing.
    Truncated(u64),
    /// A checksum or a value is wrong.
    Damaged(&'static str),
    /// It is a valid table, but not the expected one.
    Replaced,
}

impl ReadTableDefect {
    /// The defect that has caused an error. `None` for other errors, such as those of a disk.
    pub fn of(error: &Error) -> Option<Self> {
        std::error::Error::source(error)?.downcast_ref().copied()
    }
}

impl fmt::Display for ReadTableDefect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotATable => write!(f, "the file is not a read table"),
            Self::NewerVersion(found) => {
                write!(f, "the read table has format version {found}, and this release reads version {VERSION}")
            }
            Self::Truncated(bytes) => write!(f, "the read table is truncated by at least {bytes} bytes"),
            Self::Damaged(reason) => write!(f, "the read table is damaged: {reason}"),
            Self::Replaced => write!(f, "the read table was replaced after it was opened"),
        }
    }
}

impl std::error::Error for ReadTableDefect {}

impl From<ReadTableDefect> for Error {
    fn from(defect: ReadTableDefect) -> Self {
        let kind = match defect {
            ReadTableDefect::NotATable => ErrorKind::InvalidInput,
            ReadTableDefect::NewerVersion(_) => ErrorKind::Unsupported,
            ReadTableDefect::Truncated(_) | ReadTableDefect::Damaged(_) => ErrorKind::Corrupt,
            ReadTableDefect::Replaced => ErrorKind::Stale,
        };
        Error::caused(kind, "decode recorded reads", defect)
    }
}
