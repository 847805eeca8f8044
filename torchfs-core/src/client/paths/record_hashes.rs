//! [`hash_records`]: reads the records of a file for an index, so that their readers can fetch them as bare ranges.

use crate::client::Client;
use crate::content::FileContent;
use crate::error::Result;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::ops::Range;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::integrity::FileHash;

const SPAN_BYTES_MAX: u64 = 4 << 20;
const SPANS_AT_A_TIME: usize = 8;

/// Reading over a gap of this size costs less than another request.
const GAP_BYTES_MAX: u64 = 32 << 10;

/// Records that one read covers.
struct RecordSpan {
    range: Range<u64>,
    /// Each with its index among all records.
    records: Vec<(usize, Range<u64>)>,
}

/// Returns the hash of each range. Empty and large ones get none.
pub(super) async fn hash_records(
    client: &Client,
    content: &FileContent,
    ranges: Vec<Range<u64>>,
) -> Result<Vec<Option<FileHash>>> {
    let mut hashes = vec![None; ranges.len()];
    let size = content.attr().size;
    let spans = blocking(move || Ok(spans_of(ranges, size))).await?;

    let reader = &client.content().without_group();
    let hash = |span: RecordSpan| {
        async move {
            let pieces = reader.read_pieces(content.range(span.range.clone())?).await?;
            blocking(move || Ok(span.hashes(&pieces.concat()))).await
        }
        .boxed()
    };
    let mut hashed = stream::iter(spans).map(hash).buffer_unordered(SPANS_AT_A_TIME).boxed();
    while let Some(some) = hashed.try_next().await? {
        for (number, hash) in some {
            hashes[number] = Some(hash);
        }
    }
    Ok(hashes)
}

fn spans_of(ranges: Vec<Range<u64>>, file_bytes: u64) -> Vec<RecordSpan> {
    let lengths = 1..=*FileHash::FILE_BYTES.end();
    let mut records: Vec<_> = ranges.into_iter().enumerate().collect();
    records.retain(|(_, range)| range.end <= file_bytes && lengths.contains(&(range.end - range.start)));
    records.sort_by_key(|(_, range)| range.start);

    let mut spans: Vec<RecordSpan> = Vec::new();
    for (number, range) in records {
        match spans.last_mut().filter(|last| last.can_take(&range)) {
            Some(last) => {
                last.range.end = last.range.end.max(range.end);
                last.records.push((number, range));
            }
            None => spans.push(RecordSpan { range: range.clone(), records: vec![(number, range)] }),
        }
    }
    spans
}

impl RecordSpan {
    fn can_take(&self, next: &Range<u64>) -> bool {
        next.start <= self.range.end + GAP_BYTES_MAX && next.end - self.range.start <= SPAN_BYTES_MAX
    }

    fn hashes(self, bytes: &[u8]) -> Vec<(usize, FileHash)> {
        let within = |offset: u64| (offset - self.range.start) as usize;
        let hash = |range: Range<u64>| FileHash::of(&bytes[within(range.start)..within(range.end)]);
        self.records.into_iter().map(|(number, range)| (number, hash(range))).collect()
    }
}
