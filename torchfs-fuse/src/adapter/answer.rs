//! Runs requests of the kernel as tasks and sends their replies.

use super::convert::KernelRequest;
use super::errno::logged_errno;
use super::reply::{ErrorReply, Reply, SizedXattrReply};
use super::{Adapter, AdapterMode};
use crate::fs::caller::Caller;
use crate::fs::job::job_of;
use crate::fs::kernel_cache::PermissionCheck;
use crate::fs::special::ControlInode;
use crate::fs::volume::Volume;
use crate::journal::{RepeatableRequest, crash_point, is_resent};
use fuser::{Errno, INodeNo};
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::future::Future;
use std::panic::{self, AssertUnwindSafe};
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Waker};
use std::time::Instant;
use torchfs_core::cache::{AnsweredRequest, called_by};
use torchfs_core::client::Job;
use torchfs_core::{InodeId, Result};
use torchfs_protocol::metrics::{Histogram, MOUNT_OPERATION_SECONDS};
use torchfs_protocol::waits::{WaitCause, measured, waiting_for};
use torchfs_trace::{OperationOutcome, PendingRecord, TracedOp};

/// The latency of each kind of operation.
static OPERATION_SECONDS: LazyLock<BTreeMap<TracedOp, Histogram>> =
    LazyLock::new(|| TracedOp::ALL.iter().map(|&op| (op, MOUNT_OPERATION_SECONDS.of(op.name()))).collect());

/// Whether an operation stores written data, which would be lost otherwise. It continues after its caller is
/// interrupted. Other operations are cancelled. None is left half done, but a change of names may still take effect.
fn stores_data(op: TracedOp) -> bool {
    matches!(op, TracedOp::Setattr | TracedOp::Flush | TracedOp::Fsync | TracedOp::Fsyncdir | TracedOp::Release)
}

/// Whether an operation can change what the end of the server would lose.
fn changes_files(op: TracedOp) -> bool {
    use TracedOp::*;
    let changes_names = matches!(op, Create | Mknod | Mkdir | Symlink | Link | Unlink | Rmdir | Rename);
    let changes_content = matches!(op, OpenWrite | Write | Fallocate | CopyFileRange | Flush | Fsync | Release);
    changes_names || changes_content || matches!(op, Setattr | Setxattr | Removexattr)
}

/// What stays in the journal until the reply is sent.
type HeldRecord = Option<Arc<dyn Send + Sync>>;

impl Adapter {
    /// Runs `work` as a task and sends its result. If a signal ends the caller first, the reply is EINTR.
    pub fn answer<T, R, W>(&self, request: KernelRequest, reply: R, work: impl FnOnce(Arc<Volume>, InodeId) -> W)
    where
        T: Send + 'static,
        R: Reply<T>,
        W: Future<Output = Result<T>> + Send + 'static,
    {
        self.answer_holding(request, reply, self.repeatable_record(&request), work);
    }

    fn repeatable_record(&self, request: &KernelRequest) -> HeldRecord {
        let is_needed = !self.volume.resends_requests() && self.mode != AdapterMode::ControlFiles;
        let (opcode, argument) = request.repeatable.filter(|_| is_needed)?;
        let repeatable =
            RepeatableRequest { opcode, thread: request.record.thread, node: request.record.ino.0, argument };
        Some(self.volume.journal?.requests.begin_repeatable(request.id, repeatable))
    }

    pub(super) fn answer_holding<T, R, W>(
        &self,
        request: KernelRequest,
        reply: R,
        held: HeldRecord,
        work: impl FnOnce(Arc<Volume>, InodeId) -> W,
    ) where
        T: Send + 'static,
        R: Reply<T>,
        W: Future<Output = Result<T>> + Send + 'static,
    {
        let pending = self.begin_record(request);
        // Boxed at once: the future has kilobytes, and each layer around it would copy them.
        let work = Box::pin(work(self.volume.clone(), self.ino(INodeNo(request.record.ino.0))));
        self.run(request, pending, reply, held, work);
    }

    /// All requests with the same kind of reply share this code.
    fn run<T: Send + 'static, R: Reply<T>>(
        &self,
        request: KernelRequest,
        pending: Option<PendingRecord>,
        reply: R,
        held: HeldRecord,
        work: BoxFuture<'static, Result<T>>,
    ) {
        let (call, volume) = (request.record, self.volume.clone());
        let (caller, exits, interrupts) = (Caller(call.thread), self.exits.clone(), self.interrupts.clone());
        let began = Instant::now();
        let is_change = volume.journal.is_some() && changes_files(call.op) && ControlInode::of(call.ino).is_none();
        let mut task: BoxFuture<'static, ()> = Box::pin(async move {
            let mut work = pin!(measured(async {
                let failed = |error| logged_errno(call.op.name(), &error);
                if request.can_time_out {
                    waiting_for(WaitCause::Metadata, volume.wait_for_client()).await.map_err(failed)?;
                } else {
                    waiting_for(WaitCause::Metadata, volume.client.wait()).await;
                }
                let _turn = if is_change { Some(volume.changes.read().await) } else { None };
                if is_resent(request.id) {
                    volume.drop_undelivered(request.id);
                }
                Job::scope_of_thread(caller.0, job_of, called_by(caller.0, work)).await.map_err(failed)
            }));
            // Requests that need no waiting never poll this.
            let signal = async { interrupts.watch(request.id, caller).ending_signal(|| volume.outage()).await };
            let result = tokio::select! {
                biased;
                (result, waits) = &mut work => {
                    let (thread, ended) = (caller.0, Instant::now());
                    if let Some(client) = volume.client.connected() {
                        client.vfs().request_answered(&AnsweredRequest { thread, began, ended, waits });
                    }
                    Some(result)
                }
                // Polled before the signals, because a killed thread may still show its signal while it exits.
                () = exits.overdue(caller, || volume.outage().is_some()) => None,
                () = signal => None,
            };
            let (is_answered, result) = (result.is_some(), result.unwrap_or(Err(Errno::EINTR)));
            OPERATION_SECONDS[&call.op].record(began.elapsed());
            // Recorded before the reply, so that the trace has the operation when the program continues.
            if let Some(pending) = pending {
                let failed =
                    |errno: &Errno| OperationOutcome { errno: errno.code() as u16, ..OperationOutcome::default() };
                pending.answered(result.as_ref().map_or_else(failed, R::outcome));
            }
            crash_point();
            match result {
                Ok(answer) => reply.send(answer, &volume),
                Err(errno) => reply.error(errno),
            }
            crash_point();
            drop(held);
            if !is_answered && stores_data(call.op) {
                // A failure is logged, and unstored writes are saved for `torchfs recover`.
                drop(work.await);
            } else if is_resent(request.id) {
                // It may have failed before it began.
                volume.client.wait().await;
                volume.drop_undelivered(request.id);
            }
        });
        // The first poll runs on this thread. It completes requests that need no waiting, and waking another thread
        // takes longer than they do.
        let _context = self.runtime.enter();
        let mut first = || task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        // If a request panics, its reply is dropped, which sends EIO. This thread continues with other requests.
        if panic::catch_unwind(AssertUnwindSafe(&mut first)).is_ok_and(|polled| polled.is_pending()) {
            // The runtime polls the task again at once, with a real waker.
            self.tasks.spawn_on(task, &self.runtime);
        }
    }

    /// Commits all writes for `torchfs umount`. Other users must not publish files that are half written.
    pub fn commit_all(&self, request: KernelRequest, reply: SizedXattrReply) {
        if request.uid != 0 && request.uid != rustix::process::geteuid().as_raw() {
            return reply.error(Errno::EPERM);
        }
        self.answer(request, reply, |volume, _| async move { volume.commit_all().await.map(|()| Vec::new()) });
    }

    /// Records an operation that is answered immediately.
    pub fn note(&self, request: KernelRequest) {
        if let Some(pending) = self.begin_record(request) {
            pending.answered(OperationOutcome::default());
        }
    }

    /// Notes what a request shows of its user's groups, and begins its record. Operations on files of `.torchfs` are
    /// not recorded.
    fn begin_record(&self, KernelRequest { id, record: call, uid, .. }: KernelRequest) -> Option<PendingRecord> {
        self.note_request(id);
        let check = match call.op {
            TracedOp::Lookup | TracedOp::Open | TracedOp::OpenWrite | TracedOp::Opendir => Some(PermissionCheck::Now),
            TracedOp::Read | TracedOp::Readdir if self.skips_open() => Some(PermissionCheck::AtOpen),
            _ => None,
        };
        if let Some(check) = check {
            self.volume.kernel.access_granted(uid, self.ino(INodeNo(call.ino.0)), check);
        }
        self.volume.recorder.begin(call).filter(|_| ControlInode::of(call.ino).is_none())
    }
}
