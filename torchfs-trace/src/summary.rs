//! [`TraceSummary`]: statistics of a trace.

use crate::format::TraceReader;
use crate::opens::{OpensCollector, TracedOpens};
use crate::operation::{OperationRecord, TraceItem, TracedOp};
use serde::Serialize;
use std::collections::{BTreeMap, HashSet};
use std::io::Read;
use std::time::{Duration, SystemTime};
use torchfs_core::Result;
use torchfs_protocol::latency::{Latency, LatencyStats};

/// Statistics of one kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct OpSummary {
    /// The kind of operation.
    pub op: TracedOp,
    /// Number and latency of the operations.
    #[serde(flatten)]
    pub latency: LatencyStats,
    /// Bytes read or written.
    pub bytes: u64,
}

/// Statistics of one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct EpochSummary {
    /// Seconds from the beginning of the trace to its first open.
    pub began_seconds: f64,
    /// Seconds to the first open of the next epoch. For the last epoch, to its last open.
    pub seconds: f64,
    /// Opens for reading.
    pub opens: u64,
    /// Number of different files.
    pub files: u64,
    /// Total size of the opened files.
    pub bytes: u64,
    /// Bytes read from them through the mount's process.
    pub read_bytes: u64,
}

/// Statistics of a trace.
#[derive(Clone, Debug)]
pub struct TraceSummary {
    /// When it began.
    pub began: SystemTime,
    /// Its duration.
    pub length: Duration,
    /// Number of operations.
    pub records: u64,
    /// Number of entries missing because the queue was full.
    pub lost: u64,
    /// Whether the end of the file is missing.
    pub is_torn: bool,
    /// By kind of operation, the most frequent first.
    pub ops: Vec<OpSummary>,
    /// All opens for reading, with their files.
    pub opens: TracedOpens,
    /// Statistics of each epoch.
    pub epochs: Vec<EpochSummary>,
}

impl TraceSummary {
    /// Computes the statistics of a trace.
    pub fn read(source: impl Read) -> Result<TraceSummary> {
        let mut reader = TraceReader::new(source)?;
        let mut sum = SummaryCollector::default();
        while let Some(item) = reader.next()? {
            sum.add(&item);
        }
        Ok(sum.finish(reader.began(), reader.is_torn()))
    }
}

#[derive(Debug, Default)]
struct SummaryCollector {
    length: Duration,
    records: u64,
    lost: u64,
    ops: BTreeMap<TracedOp, (Latency, u64)>,
    opens: OpensCollector,
}

impl SummaryCollector {
    fn add(&mut self, item: &TraceItem) {
        match item {
            TraceItem::Op(record) => self.add_op(record),
            TraceItem::Mark(time) => self.length = self.length.max(*time),
            TraceItem::Lost(count) => self.lost = self.lost.saturating_add(*count),
            TraceItem::Name { .. } => {}
        }
        self.opens.add(item);
    }

    fn add_op(&mut self, record: &OperationRecord) {
        self.records += 1;
        self.length = self.length.max(record.ended());
        let (latency, bytes) = self.ops.entry(record.op).or_default();
        latency.add(record.took, record.errno != 0);
        if matches!(record.op, TracedOp::Read | TracedOp::Write | TracedOp::CopyFileRange) {
            *bytes = bytes.saturating_add(record.result);
        }
    }

    fn finish(self, began: SystemTime, is_torn: bool) -> TraceSummary {
        let op = |(op, (latency, bytes)): (TracedOp, (Latency, u64))| OpSummary { op, latency: latency.stats(), bytes };
        let mut ops: Vec<OpSummary> = self.ops.into_iter().map(op).collect();
        ops.sort_by_key(|op| std::cmp::Reverse(op.latency.requests));
        let opens = self.opens.finish();
        let epochs = epochs(&opens);
        TraceSummary { began, length: self.length, records: self.records, lost: self.lost, is_torn, ops, opens, epochs }
    }
}

fn epochs(opens: &TracedOpens) -> Vec<EpochSummary> {
    let ranges = opens.epochs();
    let epoch = |range: &std::ops::Range<usize>| {
        let of_epoch = &opens.opens[range.clone()];
        let began = of_epoch[0].began;
        let next = opens.opens.get(range.end).unwrap_or(&of_epoch[of_epoch.len() - 1]);
        let files: HashSet<u32> = of_epoch.iter().map(|open| open.file).collect();
        EpochSummary {
            began_seconds: began.as_secs_f64(),
            seconds: (next.began - began).as_secs_f64(),
            opens: of_epoch.len() as u64,
            files: files.len() as u64,
            bytes: of_epoch.iter().map(|open| open.bytes).fold(0, u64::saturating_add),
            read_bytes: of_epoch.iter().map(|open| open.read_bytes).fold(0, u64::saturating_add),
        }
    };
    ranges.iter().map(epoch).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::TraceEncoder;
    use crate::opens::ReadPattern;
    use torchfs_core::InodeId;

    fn summary(items: &[TraceItem]) -> TraceSummary {
        let mut encoder = TraceEncoder::new(SystemTime::UNIX_EPOCH);
        items.iter().for_each(|item| encoder.add(item));
        TraceSummary::read(encoder.take().as_slice()).expect("reads")
    }

    fn record(op: TracedOp, began_ms: u64, handle: u64, result: u64) -> OperationRecord {
        let (began, took) = (Duration::from_millis(began_ms), Duration::from_millis(1));
        OperationRecord { began, took, handle, result, ino: InodeId(handle % 10), ..OperationRecord::of(op) }
    }

    #[test]
    fn operations_are_counted_by_kind_and_bytes_belong_to_the_epoch_of_their_open() {
        // Two files twice; the second epoch begins 100 ms after the first.
        let mut items = Vec::new();
        for (began, handle) in [(0, 12), (10, 13), (100, 23), (110, 22)] {
            items.push(TraceItem::Op(record(TracedOp::Open, began, handle, 1000)));
            items.push(TraceItem::Op(OperationRecord { len: 4096, ..record(TracedOp::Read, began + 2, handle, 1000) }));
            items.push(TraceItem::Op(record(TracedOp::Release, began + 5, handle, 0)));
        }
        items.push(TraceItem::Op(OperationRecord { errno: 2, ..record(TracedOp::Lookup, 50, 1, 0) }));
        items.push(TraceItem::Lost(3));
        items.push(TraceItem::Mark(Duration::from_secs(9)));
        let sum = summary(&items);
        assert_eq!((sum.records, sum.lost, sum.is_torn, sum.length), (13, 3, false, Duration::from_secs(9)));
        let of = |op| sum.ops.iter().find(|summed| summed.op == op).expect("was asked");
        assert_eq!((of(TracedOp::Read).latency.requests, of(TracedOp::Read).bytes), (4, 4000));
        assert_eq!((of(TracedOp::Lookup).latency.requests, of(TracedOp::Lookup).latency.failures), (1, 1));
        assert_eq!(of(TracedOp::Open).bytes, 0, "how long a file is was not moved");
        assert_eq!(sum.opens.pattern, ReadPattern { reads: 4, sequential: 4 });
        let epochs: Vec<_> = sum.epochs.iter().map(|epoch| (epoch.opens, epoch.files, epoch.read_bytes)).collect();
        assert_eq!(epochs, [(2, 2, 2000), (2, 2, 2000)]);
        assert_eq!((sum.epochs[0].seconds, sum.epochs[1].began_seconds), (0.1, 0.1));
    }

    #[test]
    fn an_empty_trace_sums_up_to_nothing() {
        let sum = summary(&[]);
        assert_eq!((sum.records, sum.ops.len(), sum.epochs.len(), sum.opens.files.len()), (0, 0, 0, 0));
    }
}
