//! [`ZipIndex`]: the index of a zip archive, checked against its end record. The entries are counted, because the record's
//! count and offset wrap around in the large archives of programs without zip64, such as that of macOS.

use super::archive_file::{ArchiveCursor, sought};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use torchfs_core::{Error, ErrorKind};

const MEMBER: &[u8] = b"PK\x03\x04";
const ENTRY: &[u8] = b"PK\x01\x02";
const SIGNATURE: &[u8] = b"PK\x05\x05";
const END: &[u8] = b"PK\x05\x06";
const END_64: &[u8] = b"PK\x06\x06";
const LOCATOR: &[u8] = b"PK\x06\x07";

/// The fixed parts of the records.
const ENTRY_BYTES: usize = 46;
const END_BYTES: usize = 22;
const END_64_BYTES: usize = 56;
const LOCATOR_BYTES: usize = 20;

/// The flag of a member whose true header is in an encrypted index.
const MASKED_HEADER: u64 = 1 << 13;

/// The end of a file that is searched: the longest comment, and the zeros with which some programs pad their output.
const TAIL_BYTES: u64 = 128 << 10;

/// Offsets without zip64 are stored modulo this.
pub const OFFSET_MODULUS: u64 = 1 << 32;

/// Where the entries of all members are.
#[derive(Debug)]
pub struct ZipIndex {
    bytes: Range<u64>,
    pub entries: u64,
    /// Whether the offsets of members are stored modulo [`OFFSET_MODULUS`].
    pub has_wrapped_offsets: bool,
}

/// What the records at the end of an archive say.
struct EndRecord {
    position: u64,
    is_zip64: bool,
    volume: u64,
    entries: u64,
    index_bytes: u64,
    index_offset: u64,
}

impl ZipIndex {
    /// Returns `None` if the file has no end record. Fails if the end record is not that of this whole file.
    pub fn find(archive: &mut ArchiveCursor) -> io::Result<Option<ZipIndex>> {
        let tail_start = archive.seek(SeekFrom::End(0))?.saturating_sub(TAIL_BYTES);
        let (mut tail, mut first_error) = (Vec::new(), None);
        archive.seek(SeekFrom::Start(tail_start))?;
        archive.read_to_end(&mut tail)?;
        for (at, record) in tail.windows(END_BYTES).enumerate().rev().filter(|(_, bytes)| bytes.starts_with(END)) {
            let Some(rest) = tail.get(at + END_BYTES + number(&record[20..]) as usize..) else { continue };
            if rest.windows(MEMBER.len()).any(|bytes| bytes == MEMBER) {
                return Err(first_error.unwrap_or_else(foreign_end));
            }
            match EndRecord::read(archive, tail_start + at as u64, record)?.index(archive)? {
                Ok(index) => return Ok(Some(index)),
                // These bytes may be part of a comment.
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        first_error.map_or(Ok(None), Err)
    }

    /// The archive with zip64 end records that have the true count and offset.
    pub fn with_true_end(&self, archive: ArchiveCursor) -> ZipView {
        let Range { start, end } = self.bytes;
        let numbers = |numbers: &[u64]| numbers.iter().flat_map(|number| number.to_le_bytes()).collect::<Vec<u8>>();
        let versions_and_volumes = [45, 0, 45, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let records: [&[u8]; 12] = [
            END_64,
            &numbers(&[END_64_BYTES as u64 - 12]),
            &versions_and_volumes,
            &numbers(&[self.entries, self.entries, end - start, start]),
            LOCATOR,
            &0_u32.to_le_bytes(),
            &end.to_le_bytes(),
            &1_u32.to_le_bytes(),
            END,
            &[0; 4],
            &[0xff; 12],
            &[0; 2],
        ];
        ZipView { archive, position: 0, bytes: 0..end, suffix: records.concat() }
    }

    /// The members of the archive, without the index.
    pub fn members(&self, archive: ArchiveCursor) -> ZipView {
        ZipView { archive, position: 0, bytes: 0..self.bytes.start, suffix: Vec::new() }
    }
}

impl EndRecord {
    fn read(archive: &mut ArchiveCursor, position: u64, record: &[u8]) -> io::Result<EndRecord> {
        if let Some(before) = position.checked_sub(LOCATOR_BYTES as u64)
            && let Some(locator) = record_at::<LOCATOR_BYTES>(archive, before, LOCATOR)?
        {
            // With bytes in front of the archive, or in a later volume, the locator's offset is not one of this file.
            for position in [number(&locator[8..16]), before.saturating_sub(END_64_BYTES as u64)] {
                if let Some(long) = record_at::<END_64_BYTES>(archive, position.min(before), END_64)? {
                    let [volume, entries, index_bytes, index_offset] =
                        [16..20, 32..40, 40..48, 48..56].map(|field| number(&long[field]));
                    return Ok(EndRecord { position, is_zip64: true, volume, entries, index_bytes, index_offset });
                }
            }
        }
        let [volume, entries, index_bytes, index_offset] =
            [4..6, 10..12, 12..16, 16..20].map(|field| number(&record[field]));
        Ok(EndRecord { position, is_zip64: false, volume, entries, index_bytes, index_offset })
    }

    /// The first member has a flag for it, and the zip64 end record names the method after its fixed part.
    fn has_encrypted_index(&self, archive: &mut ArchiveCursor) -> io::Result<bool> {
        let is_flagged = |member: [u8; 8]| number(&member[6..]) & MASKED_HEADER != 0;
        let names_method = |end: [u8; END_64_BYTES + 20]| {
            number(&end[4..12]) >= end.len() as u64 - 12 && end[14] >= 62 && number(&end[END_64_BYTES + 18..]) != 0
        };
        Ok(record_at(archive, 0, MEMBER)?.is_some_and(is_flagged)
            || record_at(archive, self.position, END_64)?.is_some_and(names_method))
    }

    /// Counts the entries. The inner error says why this record does not describe the file.
    fn index(&self, archive: &mut ArchiveCursor) -> io::Result<io::Result<ZipIndex>> {
        if self.volume > 0 {
            return Ok(Err(split_archive("last")));
        }
        let missed_bytes = self.position.saturating_sub(self.index_bytes).saturating_sub(self.index_offset);
        let has_wrapped_offsets = !self.is_zip64 && missed_bytes > 0 && missed_bytes.is_multiple_of(OFFSET_MODULUS);
        let start = self.index_offset + if has_wrapped_offsets { missed_bytes } else { 0 };
        let (mut end, mut entries) = (start, 0_u64);
        while end < self.position
            && let Some(entry) = record_at::<ENTRY_BYTES>(archive, end, ENTRY)?
        {
            end += ENTRY_BYTES as u64 + entry[28..34].chunks(2).map(number).sum::<u64>();
            entries += 1;
        }
        if entries == 0 && self.entries > 0 && self.has_encrypted_index(archive)? {
            let message = "has an encrypted zip index; unpack it with another program";
            return Ok(Err(io::Error::other(Error::new(ErrorKind::Unsupported, message))));
        }
        let signature = if end < self.position { record_at::<6>(archive, end, SIGNATURE)? } else { None };
        let is_whole = end + signature.map_or(0, |record| 6 + number(&record[4..])) == self.position;
        let short_counts = [entries % (1 << 16), entries.min(u16::MAX.into())];
        let is_counted = entries == self.entries || (!self.is_zip64 && short_counts.contains(&self.entries));
        Ok(match (is_whole, is_counted) {
            (true, true) => Ok(ZipIndex { bytes: start..end, entries, has_wrapped_offsets }),
            (false, _) if missed_bytes > 0 && !has_wrapped_offsets => Err(foreign_end()),
            (false, _) => Err(corrupt(format!("is damaged: the zip index breaks off after {entries} entries"))),
            (true, false) => {
                let stated = self.entries;
                Err(corrupt(format!("is damaged: the zip index has {entries} entries, and its end says {stated}")))
            }
        })
    }
}

/// A range of an archive, followed by other bytes.
#[derive(Debug)]
pub struct ZipView {
    archive: ArchiveCursor,
    position: u64,
    pub bytes: Range<u64>,
    suffix: Vec<u8>,
}

impl ZipView {
    fn archive_bytes(&self) -> u64 {
        self.bytes.end.saturating_sub(self.bytes.start)
    }
}

impl Read for ZipView {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let bytes = match self.position.checked_sub(self.archive_bytes()) {
            Some(offset) => self.suffix.get(offset as usize..).unwrap_or_default().read(room)?,
            None => {
                let left_bytes = self.archive_bytes() - self.position;
                self.archive.seek(SeekFrom::Start(self.bytes.start + self.position))?;
                (&mut self.archive).take(left_bytes).read(room)?
            }
        };
        self.position += bytes as u64;
        Ok(bytes)
    }
}

impl Seek for ZipView {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.position = sought(to, self.position, self.archive_bytes() + self.suffix.len() as u64)?;
        Ok(self.position)
    }
}

/// The error for the first or last file of an archive that has several.
pub fn split_archive(which: &str) -> io::Error {
    let message = format!(
        "is the {which} volume of a split zip archive, which is not supported; join the volumes with \
         `zip -s 0 NAME.zip --out whole.zip`"
    );
    io::Error::other(Error::new(ErrorKind::Unsupported, message))
}

fn foreign_end() -> io::Error {
    corrupt(
        "is truncated, joined, or self-extracting with wrong offsets: its last zip index does not describe the whole \
         file. `zip -A` repairs a self-extracting archive"
            .to_owned(),
    )
}

fn corrupt(message: String) -> io::Error {
    io::Error::other(Error::new(ErrorKind::Corrupt, message))
}

/// The bytes at `position`, if they begin with `magic`.
fn record_at<const N: usize>(archive: &mut ArchiveCursor, position: u64, magic: &[u8]) -> io::Result<Option<[u8; N]>> {
    let mut record = [0; N];
    archive.seek(SeekFrom::Start(position))?;
    match archive.read_exact(&mut record) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        result => result.map(|()| record.starts_with(magic).then_some(record)),
    }
}

fn number(little_endian: &[u8]) -> u64 {
    little_endian.iter().rev().fold(0, |number, &byte| number << 8 | u64::from(byte))
}
