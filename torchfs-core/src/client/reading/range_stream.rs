//! [`FileSnapshot::stream_range`]: the one stream of a range. It has all bytes in order, or ends with an error.

use super::snapshot::FileSnapshot;
use crate::client::BatchReader;
use crate::error::Result;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use std::collections::VecDeque;
use std::ops::Range;

/// How [`FileSnapshot::stream_range`] fetches.
#[derive(Clone, Copy, Debug, Default)]
pub struct RangeStreamOptions {
    /// Fetches only the bytes of the range. Otherwise they pass through the cache, which reads ahead.
    pub is_exact: bool,
    /// See [`BatchReader::with_window_bytes`].
    pub window_bytes: Option<u64>,
}

impl FileSnapshot {
    /// Returns the bytes of `range`, which is cut at the end of the file. The stream keeps a removed file in the cluster.
    #[doc(hidden)]
    pub fn stream_range(self, range: Range<u64>, options: RangeStreamOptions) -> BoxStream<'static, Result<Bytes>> {
        let mut reader = if options.is_exact {
            self.open_ranges(&[range])
        } else {
            let start = range.start.min(self.attr().size);
            self.open_batch(&[(start.cast_signed(), range.end.saturating_sub(start))])
        };
        if let Some(bytes) = options.window_bytes {
            reader = reader.with_window_bytes(bytes);
        }
        let stream = RangeStream { file: self, reader, received: VecDeque::new() };
        stream::try_unfold(stream, RangeStream::next).fuse().boxed()
    }
}

struct RangeStream {
    file: FileSnapshot,
    reader: BatchReader,
    /// The reader may return several parts of the range at once.
    received: VecDeque<Result<Bytes>>,
}

impl RangeStream {
    async fn next(mut self) -> Result<Option<(Bytes, Self)>> {
        loop {
            if let Some(bytes) = self.received.pop_front() {
                return Ok(Some((bytes?, self)));
            }
            self.file.check_access().await?;
            let Some(parts) = self.reader.next_parts().await else { return Ok(None) };
            self.received.extend(parts.into_iter().map(|part| part.bytes));
        }
    }
}
