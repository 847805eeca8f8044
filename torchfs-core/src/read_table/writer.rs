//! Writes a table as a stream: its files in the order of their names, then its samples. Equal input gives equal bytes.

use super::block::{EntryEncoder, NAME_BYTES_MAX, RecordedFile, RecordedRange, block_checksum, shared_length};
use super::header::{BLOCK_BYTES_MAX, BLOCK_ENTRIES, HEADER_BYTES_MAX, ReadTableHeader};
use crate::error::{Error, ErrorKind, IoContext, Result};
use std::io::{BufWriter, Seek, Write};

/// Writes a table, or a part of one, to an empty output. The files may be in any order.
/// Fails with `InvalidInput` if a range names no file, or a limit of the format is exceeded.
pub fn write_table(
    output: impl Write + Seek,
    notes: String,
    files: Vec<RecordedFile>,
    samples: impl IntoIterator<Item = Vec<RecordedRange>>,
) -> Result<()> {
    let root = common_directory(files.iter().map(|file| &file.name[..]));
    let mut writer = ReadTableWriter::new(output, root, notes)?;

    let mut numbers = vec![0; files.len()];
    let mut sorted: Vec<_> = files.into_iter().enumerate().collect();
    sorted.sort_by(|(_, one), (_, other)| one.name.cmp(&other.name));
    for (position, file) in sorted {
        numbers[position] = writer.add_file(file)?;
    }
    for ranges in samples {
        writer.add_sample(ranges, &numbers)?;
    }
    writer.finish()
}

pub(super) struct ReadTableWriter<W: Write> {
    output: BufWriter<W>,
    /// Its `index_offset` is the end of the blocks so far.
    header: ReadTableHeader,
    block: EntryEncoder,
    block_offsets: Vec<u64>,
    /// The latest file, which may be added again with further ranges.
    pending_file: Option<RecordedFile>,
}

impl<W: Write + Seek> ReadTableWriter<W> {
    pub fn new(output: W, root: Vec<u8>, notes: String) -> Result<Self> {
        let mut header = ReadTableHeader { root, notes, ..ReadTableHeader::default() };
        header.index_offset = header.encode().len() as u64;
        check_limit("bytes in its header", header.index_offset, HEADER_BYTES_MAX)?;

        let mut output = BufWriter::with_capacity(1 << 16, output);
        output.write_all(&vec![0; header.index_offset as usize]).io(writing)?;
        Ok(Self { output, header, block: EntryEncoder::default(), block_offsets: Vec::new(), pending_file: None })
    }

    /// Adds a file whose name starts with the root, and returns its number. Successive files of one name become one.
    pub fn add_file(&mut self, mut file: RecordedFile) -> Result<u32> {
        assert!(self.header.samples == 0 && file.name.starts_with(&self.header.root));
        check_limit("bytes in a name", file.name.len() as u64, NAME_BYTES_MAX as u64)?;
        file.name.drain(..self.header.root.len());

        if let Some(same) = self.pending_file.take_if(|pending| pending.name == file.name) {
            file.ranges.extend(same.ranges);
        } else {
            self.encode_pending_file()?;
            self.header.files += 1;
            check_limit("files", self.header.files, u32::MAX.into())?;
        }
        unite_ranges(&mut file);
        self.pending_file = Some(file);
        Ok((self.header.files - 1) as u32)
    }

    /// Adds the next sample. `numbers` translates its files to the results of [`Self::add_file`].
    pub fn add_sample(&mut self, mut ranges: Vec<RecordedRange>, numbers: &[u32]) -> Result<()> {
        for range in &mut ranges {
            let Some(&number) = numbers.get(range.file as usize) else {
                let message = format!("a range is in file {}, but there are {} files", range.file, numbers.len());
                return Err(Error::new(ErrorKind::InvalidInput, message));
            };
            range.file = number;
        }
        if self.header.samples.is_multiple_of(BLOCK_ENTRIES) {
            self.encode_pending_file()?;
            self.end_block()?;
        }
        self.block.sample(&ranges);
        self.header.samples += 1;
        self.header.ranges += ranges.len() as u64;
        Ok(())
    }

    pub fn finish(mut self) -> Result<()> {
        self.encode_pending_file()?;
        self.end_block()?;
        for offset in self.block_offsets.iter().chain([&self.header.index_offset]) {
            self.output.write_all(&offset.to_le_bytes()).io(writing)?;
        }
        self.output.rewind().io(writing)?;
        self.output.write_all(&self.header.encode()).io(writing)?;
        self.output.flush().io(writing)
    }

    fn encode_pending_file(&mut self) -> Result<()> {
        let Some(file) = self.pending_file.take() else { return Ok(()) };
        if self.block.entries == BLOCK_ENTRIES {
            self.end_block()?;
        }
        self.header.ranges += file.ranges.len() as u64;
        self.block.file(file);
        Ok(())
    }

    fn end_block(&mut self) -> Result<()> {
        let mut bytes = std::mem::take(&mut self.block).bytes;
        if bytes.is_empty() {
            return Ok(());
        }
        self.header.content_checksum = crc32c::crc32c_append(self.header.content_checksum, &bytes);
        bytes.extend(block_checksum(self.block_offsets.len() as u64, &bytes));
        check_limit("bytes in a block", bytes.len() as u64, BLOCK_BYTES_MAX)?;

        self.block_offsets.push(self.header.index_offset);
        self.header.index_offset += bytes.len() as u64;
        self.output.write_all(&bytes).io(writing)
    }
}

/// The longest start of all paths that ends with `/`.
pub(super) fn common_directory<'a>(paths: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let shared = paths.reduce(|shared, path| &shared[..shared_length(shared.iter(), path.iter())]).unwrap_or_default();
    let length = shared.iter().rposition(|&byte| byte == b'/').map_or(0, |slash| slash + 1);
    shared[..length].to_vec()
}

fn unite_ranges(file: &mut RecordedFile) {
    file.ranges.retain(|range| !range.is_empty());
    file.ranges.sort_by_key(|range| range.start);
    file.ranges.dedup_by(|next, united| {
        let touches = next.start <= united.end;
        if touches {
            united.end = united.end.max(next.end);
        }
        touches
    });
}

fn check_limit(what: &str, count: u64, max: u64) -> Result<()> {
    if count > max {
        return Err(Error::new(ErrorKind::InvalidInput, format!("a read table has at most {max} {what}, not {count}")));
    }
    Ok(())
}

fn writing() -> &'static str {
    "write the read table"
}
