//! [`ContentReader`]: returns one version of a file in order. It fetches whole stripes ahead, as many as keep all nodes
//! busy.

use crate::tasks::joined;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::LazyLock;
use tokio_util::task::AbortOnDropHandle;
use torchfs_core::content::{FileRange, RangeReader};
use torchfs_core::{Client, InodeId, Result};

/// Most extents that are fetched at a time, however short they are.
const EXTENTS_AHEAD_MAX: usize = 64;

/// Allocated at its first use, because an array would take its size in the program.
static ZEROS: LazyLock<Bytes> = LazyLock::new(|| vec![0; 1 << 20].into());

/// Reads the content of a file from its beginning to its end, without a cache.
#[derive(Debug)]
pub struct ContentReader {
    reader: RangeReader,
    size: u64,
    /// The stored ranges that are not requested yet.
    ranges: VecDeque<FileRange>,
    fetches: VecDeque<(FileRange, AbortOnDropHandle<Result<Vec<Bytes>>>)>,
    arrived: VecDeque<Bytes>,
    /// Offset of the first byte after those that have arrived.
    offset: u64,
}

impl ContentReader {
    /// Opens the present version of a file.
    pub async fn open(client: &Client, ino: InodeId) -> Result<Self> {
        let file = client.content().open(ino).await?;
        Ok(ContentReader {
            reader: client.content().for_stream(),
            size: file.attr().size,
            ranges: file.stored_ranges()?.into(),
            fetches: VecDeque::new(),
            arrived: VecDeque::new(),
            offset: 0,
        })
    }

    /// The size of the content.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the next bytes, or `None` at the end. Holes are zeros.
    ///
    /// # Errors
    /// If the cluster fails. The bytes before the failure are correct. The next call tries again.
    pub async fn next_bytes(&mut self) -> Result<Option<Bytes>> {
        while self.arrived.is_empty() {
            self.start_fetches();
            let data_at = self.fetches.front().map_or(self.size, |(range, _)| range.offsets().start);
            if self.offset < data_at {
                let len = (data_at - self.offset).min(ZEROS.len() as u64);
                self.offset += len;
                return Ok(Some(ZEROS.slice(..len as usize)));
            }
            let Some((range, fetch)) = self.fetches.front_mut() else { break };
            match joined(fetch.await).and_then(|pieces| pieces) {
                Ok(pieces) => (self.arrived, self.offset) = (pieces.into(), range.offsets().end),
                Err(error) => {
                    self.fetches.drain(..).rev().for_each(|(range, _)| self.ranges.push_front(range));
                    return Err(error);
                }
            }
            self.fetches.pop_front();
            self.start_fetches();
        }
        Ok(self.arrived.pop_front())
    }

    fn start_fetches(&mut self) {
        while self.fetches.len() < EXTENTS_AHEAD_MAX
            && self.fetches.iter().map(|(range, _)| range.bytes()).sum::<u64>() < self.reader.window_bytes()
            && let Some(range) = self.ranges.pop_front()
        {
            self.reader.count_nodes(&range);
            let (reader, wanted) = (self.reader.clone(), range.clone());
            let fetch = tokio::spawn(async move { reader.read_pieces(wanted).await });
            self.fetches.push_back((range, AbortOnDropHandle::new(fetch)));
        }
    }
}
