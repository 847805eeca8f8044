//! [`ReadTable`]: finds the ranges of some samples with concurrent positional reads. It keeps only the header.

use super::block::{EntryDecoder, RecordedFile, RecordedRange};
use super::header::{BLOCK_ENTRIES, HEADER_BYTES_MAX, ReadTableHeader, check_length, damaged};
use crate::error::{Error, ErrorKind, IoContext, Result};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use rustix::fs::{Advice, Mode, OFlags};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use torchfs_protocol::blocking::blocking;

const CONCURRENT_READS_MAX: usize = 64;

/// Ranges with a gap up to this size share a read, because a request costs more than these bytes.
const GAP_BYTES_MAX: u64 = 16 << 10;
const SHARED_READ_BYTES_MAX: u64 = 256 << 10;

type PositionalRead = Box<dyn Fn(u64, usize) -> BoxFuture<'static, Result<Bytes>> + Send + Sync>;

/// An open table.
pub struct ReadTable {
    header: ReadTableHeader,
    read_at: PositionalRead,
}

/// The result of a lookup.
#[derive(Debug, PartialEq, Eq)]
pub struct RecordedSamples {
    /// The files of these samples.
    pub files: Vec<RecordedFile>,
    /// The ranges of each requested sample.
    pub samples: Vec<Vec<RecordedRange>>,
}

impl ReadTable {
    /// Opens a table of `file_bytes` bytes. `read_at` takes an offset and a length.
    /// Fails with a [`ReadTableDefect`](super::ReadTableDefect) if the table cannot be used.
    pub async fn open<F>(file_bytes: u64, read_at: impl Fn(u64, usize) -> F + Send + Sync + 'static) -> Result<Self>
    where
        F: Future<Output = Result<Bytes>> + Send + 'static,
    {
        let start = read_at(0, file_bytes.min(HEADER_BYTES_MAX) as usize).await?;
        let header = ReadTableHeader::decode(&start, file_bytes)?;
        Ok(Self { header, read_at: Box::new(move |offset, length| Box::pin(read_at(offset, length))) })
    }

    /// Opens a table on a local disk or a mount, without readahead.
    pub async fn open_local(path: PathBuf) -> Result<Self> {
        let opening = || "open the read table";
        let (file_bytes, file) = blocking(move || {
            // Without NONBLOCK, a named pipe would wait for a writer.
            let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
            let file = std::fs::File::from(rustix::fs::open(&path, flags, Mode::empty()).io(opening)?);
            rustix::fs::fadvise(&file, 0, None, Advice::Random).io(opening)?;
            Ok((file.metadata().io(opening)?.len(), Arc::new(file)))
        })
        .await?;

        Self::open(file_bytes, move |offset, length| {
            let file = file.clone();
            blocking(move || {
                let mut bytes = vec![0; length];
                file.read_exact_at(&mut bytes, offset).io(|| "read the read table")?;
                Ok(bytes.into())
            })
        })
        .await
    }

    /// The counts and texts.
    pub fn header(&self) -> &ReadTableHeader {
        &self.header
    }

    /// The file with the first name, if there is any.
    pub async fn first_file(&self) -> Result<Option<RecordedFile>> {
        if self.header.files == 0 {
            return Ok(None);
        }
        Ok(self.entries(0, &[0], EntryDecoder::file).await?.pop())
    }

    /// Looks up samples, which may be in any order and may repeat.
    /// Fails with `InvalidInput` for a sample beyond the table.
    pub async fn lookup(&self, indices: &[u64]) -> Result<RecordedSamples> {
        let wanted = sorted_set(indices.to_vec());
        if let Some(index) = wanted.last().filter(|&&index| index >= self.header.samples) {
            let message = format!("sample {index} is not in a read table of {} samples", self.header.samples);
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let mut found = self.entries(self.header.file_blocks(), &wanted, EntryDecoder::sample).await?;

        let numbers = sorted_set(found.iter().flatten().map(|range| range.file.into()).collect());
        let files = self.entries(0, &numbers, EntryDecoder::file).await?;
        for range in found.iter_mut().flatten() {
            range.file = numbers.partition_point(|&number| number < range.file.into()) as u32;
        }
        let samples = indices.iter().map(|index| found[wanted.partition_point(|other| other < index)].clone());
        Ok(RecordedSamples { files, samples: samples.collect() })
    }

    /// Decodes the entries with these ascending numbers, which count from the start of `first_block`.
    async fn entries<T>(
        &self,
        first_block: u64,
        numbers: &[u64],
        decode: fn(&mut EntryDecoder) -> Result<T>,
    ) -> Result<Vec<T>> {
        let groups: Vec<_> = numbers.chunk_by(|one, next| one / BLOCK_ENTRIES == next / BLOCK_ENTRIES).collect();
        let blocks: Vec<_> = groups.iter().map(|group| first_block + group[0] / BLOCK_ENTRIES).collect();

        let index_ranges: Vec<_> = blocks.iter().map(|&block| self.header.index_range(block)).collect();
        let mut block_ranges = Vec::new();
        self.read_each(&index_ranges, |_, bounds| {
            block_ranges.push(self.header.block_range(&bounds)?);
            Ok(())
        })
        .await?;
        if !block_ranges.is_sorted_by(|one, next| one.end <= next.start) {
            return Err(damaged("its index is not sorted"));
        }

        let mut entries = Vec::with_capacity(numbers.len());
        self.read_each(&block_ranges, |position, stored| {
            let mut block = EntryDecoder::new(blocks[position], &stored, self.header.files)?;
            let mut decoded = 0;
            for number in groups[position] {
                for _ in decoded..number % BLOCK_ENTRIES {
                    decode(&mut block)?;
                }
                entries.push(decode(&mut block)?);
                decoded = number % BLOCK_ENTRIES + 1;
            }
            Ok(())
        })
        .await?;
        Ok(entries)
    }

    /// Calls `visit` with the position and the bytes of each range, in order. Starts and ends must ascend.
    async fn read_each(&self, ranges: &[Range<u64>], mut visit: impl FnMut(usize, Bytes) -> Result<()>) -> Result<()> {
        let neighbours = ranges.chunk_by(|one, next| {
            next.start <= one.end + GAP_BYTES_MAX
                && one.start / SHARED_READ_BYTES_MAX == next.start / SHARED_READ_BYTES_MAX
        });
        let reads = neighbours.map(|group| async move {
            let start = group[0].start;
            let length = group[group.len() - 1].end - start;
            let bytes = (self.read_at)(start, length as usize).await?;
            check_length(bytes.len() as u64, length)?;
            let piece =
                move |range: &Range<u64>| bytes.slice((range.start - start) as usize..(range.end - start) as usize);
            Ok::<_, Error>(group.iter().map(piece))
        });

        let mut reads = stream::iter(reads).buffered(CONCURRENT_READS_MAX);
        let mut position = 0;
        while let Some(pieces) = reads.next().await {
            for piece in pieces? {
                visit(position, piece)?;
                position += 1;
            }
        }
        Ok(())
    }
}

fn sorted_set(mut numbers: Vec<u64>) -> Vec<u64> {
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}
