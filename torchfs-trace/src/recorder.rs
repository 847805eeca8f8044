//! [`TraceRecorder`]: records the operations of a mount while a program reads the trace. Otherwise an operation costs one
//! atomic load.
//!
//! Records wait in a bounded queue. If the reader is too slow, the trace contains the number of missing records.

use crate::format::TraceEncoder;
use crate::operation::{OperationRecord, TraceItem};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::Notify;
use torchfs_core::{Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::Name;

/// Maximum number of entries that wait for the reader: some ten megabytes.
const QUEUE_MAX: usize = 65_536;

/// How long a read waits for entries. This limits the delay when a reader stops, and each read gets many entries at
/// once.
const TIMEOUT: Duration = Duration::from_millis(100);

/// Allows one recording at a time.
#[derive(Debug, Default)]
pub struct TraceRecorder {
    /// A program is reading the trace.
    is_recording: AtomicBool,
    /// The mount ends, and the trace with it.
    is_stopped: AtomicBool,
    queue: Mutex<RecordQueue>,
    /// The queue is half full.
    filled: Notify,
    stream: Mutex<Option<TraceStream>>,
}

#[derive(Debug, Default)]
struct RecordQueue {
    began: Option<Instant>,
    items: Vec<TraceItem>,
    lost: u64,
}

#[derive(Debug)]
struct TraceStream {
    began: Instant,
    encoder: TraceEncoder,
    /// Encoded bytes that no read has taken yet.
    ready: BytesMut,
}

/// An operation that is recorded when it is answered.
#[derive(Debug)]
pub struct PendingRecord {
    recorder: Arc<TraceRecorder>,
    record: OperationRecord,
    since: Instant,
}

impl TraceRecorder {
    /// Begins a recording. Fails with `Exists` while another recording is being read.
    pub fn open(&self) -> Result<()> {
        let mut stream = self.stream.lock();
        if stream.is_some() {
            return Err(Error::new(
                ErrorKind::Exists,
                "this mount is being recorded already: stop that recording first",
            ));
        }
        let began = Instant::now();
        let mut encoder = TraceEncoder::new(SystemTime::now());
        let ready = BytesMut::from(&encoder.take()[..]);
        *stream = Some(TraceStream { began, encoder, ready });
        *self.queue.lock() = RecordQueue { began: Some(began), ..RecordQueue::default() };
        self.is_stopped.store(false, Ordering::Release);
        self.is_recording.store(true, Ordering::Release);
        Ok(())
    }

    /// Whether operations are recorded.
    pub fn is_recording(&self) -> bool {
        self.is_recording.load(Ordering::Relaxed)
    }

    /// Ends the recording, because the reader has closed the trace.
    pub fn close(&self) {
        self.is_recording.store(false, Ordering::Release);
        *self.queue.lock() = RecordQueue::default();
        *self.stream.lock() = None;
    }

    /// Ends the trace after the current entries. Returns whether a program is reading it.
    pub fn stop(&self) -> bool {
        self.is_stopped.store(true, Ordering::Release);
        self.filled.notify_one();
        self.is_recording()
    }

    /// Records the start of an operation; `None` if there is no recording.
    pub fn begin(self: &Arc<Self>, record: OperationRecord) -> Option<PendingRecord> {
        self.is_recording().then(|| PendingRecord { recorder: self.clone(), record, since: Instant::now() })
    }

    /// Records a name that the kernel learns.
    pub fn name(&self, parent: InodeId, name: &Name, ino: InodeId) {
        if self.is_recording() {
            self.push(|_| Some(TraceItem::Name { ino, parent, name: name.clone() }));
        }
    }

    fn push(&self, item: impl FnOnce(Instant) -> Option<TraceItem>) {
        let mut queue = self.queue.lock();
        let Some(item) = queue.began.and_then(item) else { return };
        if queue.items.len() >= QUEUE_MAX {
            queue.lost += 1;
            return;
        }
        queue.items.push(item);
        if queue.items.len() == QUEUE_MAX / 2 {
            self.filled.notify_one();
        }
    }

    /// Returns the next bytes of the trace. Without new entries, it returns a mark with the time. So an empty result
    /// means the end.
    pub async fn read(&self, len: usize) -> Bytes {
        if self.ready_bytes() == 0 && !self.is_stopped.load(Ordering::Acquire) {
            // After a timeout, the available entries are returned.
            let _ = tokio::time::timeout(TIMEOUT, self.filled.notified()).await;
        }
        // A read that returns less than requested has returned everything.
        if self.ready_bytes() < len {
            self.encode();
        }
        let mut stream = self.stream.lock();
        let Some(stream) = stream.as_mut() else { return Bytes::new() };
        let len = len.min(stream.ready.len());
        stream.ready.split_to(len).freeze()
    }

    fn encode(&self) {
        let mut stream = self.stream.lock();
        let Some(stream) = stream.as_mut() else { return };
        let (items, lost) = {
            let mut queue = self.queue.lock();
            (std::mem::take(&mut queue.items), std::mem::take(&mut queue.lost))
        };
        items.iter().for_each(|item| stream.encoder.add(item));
        if lost > 0 {
            stream.encoder.add(&TraceItem::Lost(lost));
        }
        if items.is_empty() && !self.is_stopped.load(Ordering::Acquire) {
            stream.encoder.add(&TraceItem::Mark(stream.began.elapsed()));
        }
        stream.ready.extend_from_slice(&stream.encoder.take());
    }

    fn ready_bytes(&self) -> usize {
        self.stream.lock().as_ref().map_or(0, |stream| stream.ready.len())
    }
}

impl PendingRecord {
    /// Records the operation with its result.
    pub fn answered(self, outcome: OperationOutcome) {
        let took = self.since.elapsed();
        let record = OperationRecord {
            took,
            ino: outcome.ino.unwrap_or(self.record.ino),
            handle: outcome.handle.unwrap_or(self.record.handle),
            result: outcome.result,
            errno: outcome.errno,
            ..self.record
        };
        // Operations that began before the trace are left out.
        let since_began = |began| self.since.checked_duration_since(began);
        self.recorder.push(|began| Some(TraceItem::Op(OperationRecord { began: since_began(began)?, ..record })));
    }
}

/// The result of an operation.
#[derive(Clone, Copy, Debug, Default)]
pub struct OperationOutcome {
    /// The new file of a create.
    pub ino: Option<InodeId>,
    /// The new handle of an open or create.
    pub handle: Option<u64>,
    /// [`OperationRecord::result`].
    pub result: u64,
    /// [`OperationRecord::errno`].
    pub errno: u16,
}

#[cfg(test)]
#[path = "recorder_test.rs"]
mod tests;
