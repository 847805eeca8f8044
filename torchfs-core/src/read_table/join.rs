//! Joins parts into one table. Memory holds one block of each part, and four bytes for each file of each part.

use super::block::{EntryDecoder, RecordedFile, RecordedRange};
use super::header::{BLOCK_ENTRIES, HEADER_BYTES_MAX, ReadTableHeader, damaged};
use super::writer::{ReadTableWriter, common_directory};
use crate::error::{Error, ErrorKind, IoContext, Result};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom, Write};
use std::ops::Range;

/// Writes the table whose sample `i` is sample `i / n` of part `i % n`. It gets the notes of the first part.
///
/// `input` holds the `n` parts one after another, so one descriptor is enough. `part_bytes` are their lengths.
/// Fails if a part has a defect, and with `InvalidInput` if the numbers of their samples do not fit.
pub fn join_parts(mut input: impl Read + Seek, part_bytes: &[u64], output: impl Write + Seek) -> Result<()> {
    let mut parts = Vec::new();
    let mut offset = 0;
    for &bytes in part_bytes {
        let header = ReadTableHeader::decode(&read(&mut input, offset, 0..bytes.min(HEADER_BYTES_MAX))?, bytes)?;
        parts.push(PartCursor { header, offset, ..PartCursor::default() });
        offset += bytes;
    }
    let samples = total_samples(&parts)?;
    let root = common_directory(parts.iter().filter(|part| part.header.files > 0).map(|part| &part.header.root[..]));
    let notes = parts.first().map(|part| part.header.notes.clone()).unwrap_or_default();
    let mut writer = ReadTableWriter::new(output, root, notes)?;

    let mut next_files = BTreeMap::new();
    for (number, part) in parts.iter_mut().enumerate() {
        if let Some(file) = part.next_file(&mut input)? {
            next_files.insert((file.name.clone(), number), file);
        }
    }
    while let Some(((name, number), file)) = next_files.pop_first() {
        let part = &mut parts[number];
        part.file_numbers.push(writer.add_file(file)?);
        if let Some(file) = part.next_file(&mut input)? {
            if file.name <= name {
                return Err(damaged("its files are not sorted"));
            }
            next_files.insert((file.name.clone(), number), file);
        }
    }

    for number in (0..parts.len()).cycle().take(samples as usize) {
        let part = &mut parts[number];
        writer.add_sample(part.next_sample(&mut input)?, &part.file_numbers)?;
    }
    writer.finish()
}

fn total_samples(parts: &[PartCursor]) -> Result<u64> {
    let total: u64 = parts.iter().map(|part| part.header.samples).sum();
    for (number, part) in parts.iter().enumerate() {
        let expected = total.saturating_sub(number as u64).div_ceil(parts.len() as u64);
        if part.header.samples != expected {
            let message = format!("part {number} has {} samples instead of {expected}", part.header.samples);
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
    }
    Ok(total)
}

/// Reads all files of a part, and then all its samples.
#[derive(Default)]
struct PartCursor {
    header: ReadTableHeader,
    /// The start of the part in the input.
    offset: u64,
    block: EntryDecoder,
    files_read: u64,
    samples_read: u64,
    /// The numbers of its files in the joined table.
    file_numbers: Vec<u32>,
}

impl PartCursor {
    /// The name includes the root.
    fn next_file(&mut self, input: &mut (impl Read + Seek)) -> Result<Option<RecordedFile>> {
        if self.files_read == self.header.files {
            return Ok(None);
        }
        if self.files_read.is_multiple_of(BLOCK_ENTRIES) {
            self.load(input, self.files_read / BLOCK_ENTRIES)?;
        }
        self.files_read += 1;
        let file = self.block.file()?;
        Ok(Some(RecordedFile { name: [&self.header.root[..], &file.name].concat(), ..file }))
    }

    fn next_sample(&mut self, input: &mut (impl Read + Seek)) -> Result<Vec<RecordedRange>> {
        if self.samples_read.is_multiple_of(BLOCK_ENTRIES) {
            self.load(input, self.header.file_blocks() + self.samples_read / BLOCK_ENTRIES)?;
        }
        self.samples_read += 1;
        self.block.sample()
    }

    fn load(&mut self, input: &mut (impl Read + Seek), block: u64) -> Result<()> {
        let bounds = read(input, self.offset, self.header.index_range(block))?;
        let stored = read(input, self.offset, self.header.block_range(&bounds)?)?;
        self.block = EntryDecoder::new(block, &stored, self.header.files)?;
        Ok(())
    }
}

fn read(input: &mut (impl Read + Seek), part_offset: u64, range: Range<u64>) -> Result<Bytes> {
    let reading = || "read a part of the read table";
    let mut bytes = vec![0; (range.end - range.start) as usize];
    input.seek(SeekFrom::Start(part_offset + range.start)).io(reading)?;
    input.read_exact(&mut bytes).io(reading)?;
    Ok(bytes.into())
}
