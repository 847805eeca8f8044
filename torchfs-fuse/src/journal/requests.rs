//! [`RequestRecord`]: a request of the kernel that must not take effect twice, from its arrival to its reply.

use super::slots::{JournalSlot, SlotTable};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use torchfs_core::{Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::{EarlierOutcome, MetaOp, MetaSession, Receipt, SentOp};

/// The kernel sets this bit in the number of a request that it sends again.
const RESENT: u64 = 1 << 63;

/// Outcomes that are requested at a time.
const QUESTIONS_MAX: usize = 32;

/// The words of a slot. The first is the number of the request, and the values follow the state.
const STATE_AT: usize = 1;
const VALUES_AT: usize = 2;

/// Nothing has happened.
const NEW: u64 = 0;
/// Its operation may have reached metadata. Values: the sequence number and the position in the batch.
const SENT: u64 = 1;
/// Its operation has succeeded. Third value: the inode of the answer.
const DONE: u64 = 2;
/// Metadata has forgotten its outcome.
const UNKNOWN: u64 = 3;
/// It appends. Value: the offset.
const APPENDS: u64 = 4;
/// Values: a [`RepeatableRequest`].
const REPEATABLE: u64 = 5;

pub fn is_resent(request: u64) -> bool {
    request & RESENT != 0
}

/// The number that a request had at first.
pub fn unique(request: u64) -> u64 {
    request & !RESENT
}

/// A request that the next server makes up again, if the kernel cannot resend it. Repeating it does no harm.
#[derive(Clone, Copy, Debug)]
pub struct RepeatableRequest {
    pub opcode: u32,
    pub thread: u32,
    pub node: u64,
    /// The first words of its argument. The others are 0.
    pub argument: [u64; 3],
}

#[derive(Debug)]
pub struct RequestRecords {
    table: &'static SlotTable,
    /// The requests of earlier servers that the kernel has not resent. Some were answered just before the crash.
    inherited: Mutex<HashMap<u64, Arc<RequestRecord>>>,
    /// Those whose outcome is open, also if they were resent.
    unsettled: Mutex<Vec<Arc<RequestRecord>>>,
}

/// Keep it until the reply is sent.
#[derive(Debug)]
pub struct RequestRecord(JournalSlot);

impl Drop for RequestRecord {
    fn drop(&mut self) {
        self.0.free();
    }
}

impl RequestRecords {
    pub(super) fn new(table: &'static SlotTable) -> Self {
        let inherited: HashMap<_, _> =
            table.occupied().map(|slot| (slot.get(0), Arc::new(RequestRecord(slot)))).collect();
        let unsettled = inherited.values().filter(|record| record.0.get(STATE_AT) == SENT).cloned().collect();
        RequestRecords { table, inherited: Mutex::new(inherited), unsettled: Mutex::new(unsettled) }
    }

    /// The record of a request, which an earlier server may have begun.
    pub fn begin(&self, request: u64) -> Arc<RequestRecord> {
        let earlier = is_resent(request).then(|| self.inherited.lock().remove(&unique(request))).flatten();
        earlier.unwrap_or_else(|| Arc::new(RequestRecord(self.table.insert(&[unique(request), NEW]))))
    }

    pub fn begin_repeatable(&self, request: u64, repeatable: RepeatableRequest) -> Arc<RequestRecord> {
        let RepeatableRequest { opcode, thread, node, argument: [first, second, third] } = repeatable;
        let words = [request, REPEATABLE, opcode.into(), thread.into(), node, first, second, third];
        Arc::new(RequestRecord(self.table.insert(&words)))
    }

    /// For a kernel that resends nothing: the requests that may have changed metadata, and those to repeat.
    pub fn take_inherited(&self) -> (Vec<u64>, Vec<(u64, RepeatableRequest)>) {
        let (mut changes, mut repeatable) = (Vec::new(), Vec::new());
        for (request, record) in self.inherited.lock().drain() {
            let [opcode, thread, node, argument @ ..]: [u64; 6] = std::array::from_fn(|at| record.value(at));
            let (opcode, thread) = (opcode as u32, thread as u32);
            match record.0.get(STATE_AT) {
                NEW => {}
                REPEATABLE => repeatable.push((request, RepeatableRequest { opcode, thread, node, argument })),
                _ => changes.push(request),
            }
        }
        (changes, repeatable)
    }

    /// Call this when the kernel has had time to resend all requests.
    pub fn forget_inherited(&self) {
        self.inherited.lock().clear();
    }

    /// Asks metadata what became of the operations of earlier servers.
    pub async fn settle(&self, meta: &MetaSession) -> Result<()> {
        let settle = |record: Arc<RequestRecord>| async move {
            let sent = SentOp { sequence: record.value(0), index: record.value(1) };
            let state = match meta.earlier_outcome(sent).await? {
                EarlierOutcome::Applied(reply) => {
                    record.0.set(VALUES_AT + 2, reply.attr().map_or(0, |attr| attr.ino.0));
                    DONE
                }
                EarlierOutcome::NoEffect => NEW,
                EarlierOutcome::Unknown => UNKNOWN,
            };
            record.0.set(STATE_AT, state);
            Ok::<_, Error>(())
        };
        let unsettled = self.unsettled.lock().clone();
        stream::iter(unsettled).map(Ok).try_for_each_concurrent(QUESTIONS_MAX, settle).await?;
        self.unsettled.lock().clear();
        Ok(())
    }
}

impl RequestRecord {
    fn value(&self, at: usize) -> u64 {
        self.0.get(VALUES_AT + at)
    }

    /// Records the operation of this request, which is the one that `concerns` chooses.
    pub fn receipt(self: Arc<Self>, concerns: fn(&MetaOp) -> bool) -> Arc<Receipt> {
        Receipt::new(concerns, move |sent| {
            // An operation is followed by another only if it has failed.
            self.0.set(STATE_AT, NEW);
            self.0.set(VALUES_AT, sent.sequence);
            self.0.set(VALUES_AT + 1, sent.index);
            self.0.set(STATE_AT, SENT);
        })
    }

    /// The inode in the answer, if an earlier server has made the change.
    pub fn earlier_result(&self) -> Result<Option<InodeId>> {
        match self.0.get(STATE_AT) {
            DONE => Ok(Some(InodeId(self.value(2)))),
            UNKNOWN => Err(Error::new(ErrorKind::Io, "the mount was restarted, and the change may have taken effect")),
            _ => Ok(None),
        }
    }

    /// The offset of an append: the `end` that its first server has seen. Writing there again changes nothing.
    pub fn append_offset(&self, end: u64) -> u64 {
        if self.0.get(STATE_AT) != APPENDS {
            self.0.set(VALUES_AT, end);
            self.0.set(STATE_AT, APPENDS);
        }
        self.value(0)
    }
}
