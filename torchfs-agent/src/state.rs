//! What all connections of an agent share, and what each has for itself.
//!
//! Each connection may use a little memory at any time. More comes from pools, so a stalled peer slows down only large
//! requests of others, and only until its deadline.

use crate::answer::{RequestError, RequestResult};
use crate::appends::BufferedAppends;
use crate::connection::AgentInfo;
use crate::dataset_table::DatasetTable;
use crate::handles::HandleTable;
use crate::receipt::CommitAcknowledgement;
use rustix::io::Errno;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, RwLock, Semaphore};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use torchfs_core::client::unsaved_writes;
use torchfs_core::control::{self, ControlFile, OrderInput, ScheduleFile};
use torchfs_core::{Client, MemoryUse};
use torchfs_protocol::latency::Latency;

/// Memory that a connection may use for a request, and again for its answer, without a share of a pool.
pub const OWN_BYTES: usize = 256 << 10;

/// How long a large request waits for memory.
const MEMORY_DEADLINE: Duration = Duration::from_secs(300);

/// Deadline for deleting the stripes of discarded uploads. The cluster deletes the rest after a day.
const RELEASE_DEADLINE: Duration = Duration::from_secs(2);

/// Snapshots that are compared or restored at a time.
const TREES_AT_A_TIME: usize = 2;

#[derive(Debug)]
pub struct AgentState {
    pub client: Client,
    pub info: AgentInfo,
    pub began: Instant,
    pub schedule: ScheduleFile,
    pub control: ControlFile,
    pub handles: HandleTable,
    pub datasets: DatasetTable,
    pub request_pool: MemoryPool,
    /// Peers that stall while they send a request cannot hold it.
    pub work_pool: MemoryPool,
    /// Copies hold it for long.
    pub copy_pool: MemoryPool,
    pub answer_pool: MemoryPool,
    pub upload_pool: MemoryPool,
    pub socket_pool: MemoryPool,
    /// One digest of a snapshot is computed at a time.
    pub digest_turns: Semaphore,
    /// For the requests that compare or restore snapshots.
    pub tree_turns: Semaphore,
    /// Locked for reading by all that have stored stripes and may still commit them.
    pub writing: Arc<RwLock<()>>,
    pub appends: Arc<BufferedAppends>,
    _append_committer: AbortOnDropHandle<()>,
    pub counters: AgentCounters,
    pub stop: CancellationToken,
    /// The agent ends, and takes no further requests.
    pub closing: CancellationToken,
    pub receipt: CommitAcknowledgement,
    has_used_live_data: OnceCell<()>,
}

/// One share of the memory budget.
#[derive(Debug)]
pub struct MemoryPool {
    permits: Arc<Semaphore>,
    bytes: usize,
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
    /// Zero if it is in another pid namespace.
    pub process: u32,
    /// Creates files with the group and umask of the process.
    pub client: Client,
    pub orders: OrderInput,
}

impl AgentState {
    pub fn new(client: Client, info: AgentInfo, receipt: CommitAcknowledgement) -> Self {
        let (schedule, control) = control::files(Path::new("/"));
        let memory = client.memory().for_agent();
        let pool = |purpose| MemoryPool::new(memory.share_bytes(purpose));
        let writing = Arc::<RwLock<()>>::default();
        let (appends, _append_committer) = BufferedAppends::start(client.clone(), writing.clone());
        AgentState {
            client,
            info,
            began: Instant::now(),
            schedule,
            control,
            handles: HandleTable::new(),
            datasets: DatasetTable::new(memory.share_bytes(MemoryUse::AgentScans)),
            request_pool: pool(MemoryUse::AgentRequests),
            work_pool: pool(MemoryUse::AgentWork),
            copy_pool: pool(MemoryUse::AgentCopies),
            answer_pool: pool(MemoryUse::AgentAnswers),
            upload_pool: pool(MemoryUse::AgentUploads),
            socket_pool: pool(MemoryUse::AgentSockets),
            digest_turns: Semaphore::new(1),
            tree_turns: Semaphore::new(TREES_AT_A_TIME),
            writing,
            appends,
            _append_committer,
            counters: AgentCounters::default(),
            stop: CancellationToken::new(),
            closing: CancellationToken::new(),
            receipt,
            has_used_live_data: OnceCell::new(),
        }
    }

    /// Precedes each request that may name live data. Until the first, the agent takes no lease and watches no changes,
    /// so the readers of snapshots leave the metadata leader alone.
    pub async fn use_live_data(&self) {
        self.has_used_live_data.get_or_init(|| Box::pin(self.client.allow_write_back())).await;
    }

    /// Updates the commit acknowledgement, if no change is queued or refused.
    pub fn confirm_stored(&self) {
        self.receipt.confirm_if(|| {
            // In this order, because a commit may move appends into the queue.
            let has_appends = !self.appends.is_empty();
            let queue = self.client.write_back_stats().unwrap_or_default();
            !has_appends && queue.queued_changes == 0 && self.client.own_refusal().is_none()
        });
    }

    /// Whether it has changes that neither the cluster nor the cache directory has taken.
    pub fn has_only_copy(&self) -> bool {
        let queue = self.client.write_back_stats().unwrap_or_default();
        let is_saved = |dir: &Path| {
            let entries = unsaved_writes(dir).unwrap_or_default();
            entries.iter().any(|entry| entry.is_queue() && !entry.is_lost() && entry.pid() == self.info.pid)
        };
        let has_refused = queue.refused_changes > 0 && self.client.own_refusal().is_some();
        !self.appends.is_empty() || (has_refused && !self.client.cache_dir().is_some_and(is_saved))
    }

    /// Waits until the stripes of discarded uploads are freed, unless an upload is still open.
    pub async fn release_discarded(&self) {
        if let Ok(_alone) = self.writing.try_write() {
            self.client.release_uncommitted(RELEASE_DEADLINE).await;
        }
    }
}

impl MemoryPool {
    fn new(bytes: u64) -> Self {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        MemoryPool { permits: Arc::new(Semaphore::new(bytes)), bytes }
    }

    pub fn free_bytes(&self) -> usize {
        self.permits.available_permits()
    }

    /// `None` if the pool has fewer bytes left.
    pub fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.permits.clone().try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()
    }

    /// Waits for a share, unless the connection's own memory is enough. A request that is larger than the pool takes all
    /// of it, and so runs alone.
    pub async fn reserve(&self, bytes: usize) -> RequestResult<Option<OwnedSemaphorePermit>> {
        if bytes <= OWN_BYTES {
            return Ok(None);
        }
        let taking = self.permits.clone().acquire_many_owned(bytes.min(self.bytes) as u32);
        let message = "other large requests keep the memory of the agent in use: give it more with TORCHFS_MEMORY";
        let busy = || RequestError::new(Errno::NOMEM, message);
        timeout(MEMORY_DEADLINE, taking).await.ok().and_then(Result::ok).map(Some).ok_or_else(busy)
    }
}
