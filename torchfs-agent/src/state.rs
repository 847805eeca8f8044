//! What all connections of an agent share, and what each has for itself.
//!
//! Each connection may use a little memory at any time. More comes from pools, so a stalled peer slows down only large
//! requests of others, and only until its deadline.

use crate::answer::{RequestError, RequestResult};
use crate::appends::GatheredAppends;
use crate::connection::AgentInfo;
use crate::handles::{AgentHandle, HandleTable};
use crate::receipt::Receipt;
use rustix::io::Errno;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, RwLock, Semaphore};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use torchfs_core::Client;
use torchfs_core::client::unsaved_writes;
use torchfs_core::control::{self, ControlFile, OrderInput, ScheduleFile};
use torchfs_core::latency::Latency;

/// Memory that a connection may use for a request, and again for its answer, without a share of a pool.
pub const OWN_BYTES: usize = 256 << 10;

/// Memory for large requests.
const REQUEST_POOL_BYTES: usize = 512 << 20;

/// Memory for executing large batches and copies. Peers that stall while they send a request cannot hold it.
const WORK_POOL_BYTES: usize = 512 << 20;

/// Memory for the bytes of answers between the cache or storage and the socket.
const ANSWER_POOL_BYTES: usize = 256 << 20;

/// Memory for written bytes that wait for their stripe to fill.
const UPLOAD_POOL_BYTES: usize = 512 << 20;

/// How long a large request waits for memory.
const MEMORY_DEADLINE: Duration = Duration::from_secs(300);

/// Deadline for deleting the stripes of discarded uploads. The cluster deletes the rest after a day.
const RELEASE_DEADLINE: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct AgentState {
    pub client: Client,
    pub info: AgentInfo,
    pub began: Instant,
    pub schedule: ScheduleFile,
    pub control: ControlFile,
    pub handles: HandleTable,
    pub request_pool: Arc<Semaphore>,
    pub work_pool: Arc<Semaphore>,
    pub answer_pool: Arc<Semaphore>,
    pub upload_pool: Arc<Semaphore>,
    /// Locked for reading by all that have stored stripes and may still commit them.
    pub writing: Arc<RwLock<()>>,
    pub appends: Arc<GatheredAppends>,
    _append_committer: AbortOnDropHandle<()>,
    pub counters: AgentCounters,
    pub stop: CancellationToken,
    /// The agent ends, and takes no further requests.
    pub closing: CancellationToken,
    pub receipt: Receipt,
}

#[derive(Debug, Default)]
pub struct AgentCounters {
    pub connections: AtomicU64,
    pub in_flight: AtomicU64,
    pub requests: AtomicU64,
    pub opens: AtomicU64,
    pub entries_read: AtomicU64,
    pub bytes_read: AtomicU64,
    pub bytes_written: AtomicU64,
    pub small_files_written: Latency,
}

/// The process at the other end of one connection.
#[derive(Debug)]
pub struct AgentPeer {
    pub agent: Arc<AgentState>,
    pub connection: u64,
    /// Creates files with the group and umask of the process.
    pub client: Client,
    pub orders: OrderInput,
}

impl AgentState {
    pub fn new(client: Client, info: AgentInfo, receipt: Receipt) -> Self {
        let (schedule, control) = control::files(Path::new("/"));
        let pool = |bytes| Arc::new(Semaphore::new(bytes));
        let writing = Arc::<RwLock<()>>::default();
        let (appends, _append_committer) = GatheredAppends::start(client.clone(), writing.clone());
        AgentState {
            client,
            info,
            began: Instant::now(),
            schedule,
            control,
            handles: HandleTable::new(),
            request_pool: pool(REQUEST_POOL_BYTES),
            work_pool: pool(WORK_POOL_BYTES),
            answer_pool: pool(ANSWER_POOL_BYTES),
            upload_pool: pool(UPLOAD_POOL_BYTES),
            writing,
            appends,
            _append_committer,
            counters: AgentCounters::default(),
            stop: CancellationToken::new(),
            closing: CancellationToken::new(),
            receipt,
        }
    }

    /// Updates the receipt, if no change is queued or refused.
    pub fn confirm_stored(&self) {
        self.receipt.confirm_if(|| {
            // In this order, because a commit may move appends into the queue.
            let has_appends = !self.appends.is_empty();
            let queue = self.client.write_back_stats().unwrap_or_default();
            !has_appends && queue.queued_changes == 0 && queue.refusal.is_none()
        });
    }

    /// Whether it has changes that neither the cluster nor the cache directory has taken.
    pub fn has_only_copy(&self) -> bool {
        let queue = self.client.write_back_stats().unwrap_or_default();
        let is_saved = |dir: &Path| {
            let entries = unsaved_writes(dir).unwrap_or_default();
            entries.iter().any(|entry| entry.is_queue() && !entry.is_lost() && entry.pid() == self.info.pid)
        };
        let has_refused = queue.refused_changes > 0 && queue.refusal.is_some();
        !self.appends.is_empty() || (has_refused && !self.client.cache_dir().is_some_and(is_saved))
    }

    /// Closes handles that were removed from the table.
    pub async fn close(&self, handles: Vec<AgentHandle>) {
        let has_uploads = handles.iter().any(|handle| matches!(handle, AgentHandle::Upload(_)));
        drop(handles);
        if has_uploads {
            self.release_discarded().await;
        }
    }

    /// Deletes the stripes of discarded uploads, unless another upload is open. The client cannot tell them apart.
    pub async fn release_discarded(&self) {
        if let Ok(_alone) = self.writing.try_write() {
            self.client.release_uncommitted(RELEASE_DEADLINE).await;
        }
    }
}

/// Waits for a share of a pool, unless the connection's own memory is enough.
pub async fn reserve(pool: &Arc<Semaphore>, bytes: usize) -> RequestResult<Option<OwnedSemaphorePermit>> {
    if bytes <= OWN_BYTES {
        return Ok(None);
    }
    let taking = pool.clone().acquire_many_owned(bytes as u32);
    let busy = || RequestError::new(Errno::NOMEM, "other large requests keep the memory of the agent in use");
    timeout(MEMORY_DEADLINE, taking).await.ok().and_then(Result::ok).map(Some).ok_or_else(busy)
}
