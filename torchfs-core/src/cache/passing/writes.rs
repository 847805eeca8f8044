//! [`GroupWrite`]: takes the kept bytes of a group to the disk, after its readers have them.

use super::plan::PlannedFetch;
use crate::cache::Shared;
use crate::cache::store::StoreWrite;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// It also starts when it is dropped: the task of a group may be aborted after its last delivery.
pub(super) struct GroupWrite {
    shared: Arc<Shared>,
    write: Option<Box<dyn StoreWrite>>,
    reserved: Vec<Range<u64>>,
    /// From the first arrival on, [`Cache::settle`](crate::cache::Cache::settle) waits for it.
    unsettled: Option<TaskTrackerToken>,
}

impl GroupWrite {
    pub fn new(shared: &Arc<Shared>, write: Option<Box<dyn StoreWrite>>, reserved: Vec<Range<u64>>) -> GroupWrite {
        GroupWrite { shared: shared.clone(), write, reserved, unsettled: None }
    }

    /// Takes the bytes of a fetch. `None` if it has failed.
    pub fn fill(&mut self, fetch: &PlannedFetch, content: Option<&Bytes>) {
        let Some(write) = &mut self.write else { return };
        for number in fetch.reservations.clone() {
            self.unsettled.get_or_insert_with(|| self.shared.group_writes.token());
            let Range { start, end } = self.reserved[number];
            let own = (start - fetch.range.start) as usize..(end - fetch.range.start) as usize;
            write.fill(number, content.map(|content| content.slice(own)));
        }
    }

    /// Writes on this thread. Returns whether the store has kept all bytes.
    pub fn write_now(mut self) -> bool {
        self.write.take().is_none_or(StoreWrite::write)
    }

    /// Leaves the write to another thread. If too much waits for the disk already, returns the wait for its turn.
    pub fn start(&mut self) -> Option<BoxFuture<'static, ()>> {
        let write = self.write.take()?;
        let bytes = write.bytes()?;
        let unsettled = self.unsettled.take();
        tokio::runtime::Handle::try_current().ok()?;
        let shared = self.shared.clone();
        let run = move |permit: OwnedSemaphorePermit, unsettled: Option<TaskTrackerToken>| {
            shared.writers.run(bytes.max(1), move || {
                write.write();
                drop((permit, unsettled));
            });
        };
        if let Some(permit) = self.shared.try_write_permit(bytes) {
            run(permit, unsettled);
            return None;
        }

        let shared = self.shared.clone();
        let backlog = if bytes > 0 { shared.buffers.take_for_backlog(bytes) } else { None };
        let Some(backlog) = backlog else {
            // It is polled only after the other waits of its group, and must hold no permit until then.
            let in_turn = async move {
                if let Some(permit) = shared.queue_for_disk(bytes).await {
                    run(permit, None);
                }
            };
            return Some(in_turn.boxed());
        };
        let turn = shared.queue_for_disk(bytes);
        shared.group_writes.spawn(async move {
            if let Some(permit) = turn.await {
                run(permit, unsettled);
            }
            drop(backlog);
        });
        None
    }
}

impl Drop for GroupWrite {
    fn drop(&mut self) {
        drop(self.start());
    }
}
