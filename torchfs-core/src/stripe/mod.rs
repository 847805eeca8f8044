//! Reads and writes stripes. [`StripeIo`] writes content as k+m shards on distinct nodes, and reads byte ranges with as
//! few shards as possible.
//!
//! - `write` has the entry points of writes. `encode` makes the shards. `stripe_write` sends them, and replaces nodes
//!   that fail. `allocation_pool` allocates small stripes in advance.
//! - `fetch` cuts a read into rows. `range_read` reads one: from any k shards, or with hedged reads for missing,
//!   damaged or late ones.
//! - `shard_read` reads or reconstructs whole shards, for repair.
//! - `many` reads many ranges with few requests. With a hash from `file_hashes`, a small file needs no proof.
//! - `block_read` verifies what nodes send.
//! - `parity_fit` checks parity for writers, and for the scrub in `parity_check`. `decoding` verifies what parity restores.
//!   After a mismatch, `parity_audit` finds the wrong shards.
//! - `packer` assigns small files to positions in shared stripes.
//! - `spread` decides which nodes may hold which shards.
//! - `flow` queues all requests. `window` decides how much a node gets at a time, `latency` when it is late.
//! - `report` tells metadata about damage, and finds shards that have moved. `relocated` remembers their nodes.
//! - `forwarded` remembers where the content of deleted stripes has moved.
//!
//! Every byte that this module returns was checked against the hash in metadata or, without one, the writer's checksum, or
//! decoded from such bytes.

mod allocation_pool;
mod block_read;
mod decoding;
mod encode;
mod fetch;
mod file_hashes;
mod flow;
mod forwarded;
mod latency;
mod lookups;
mod many;
mod packer;
mod parity_audit;
mod parity_check;
mod parity_fit;
mod range_read;
mod release;
mod relocated;
mod report;
mod shard_read;
mod spread;
mod stripe_write;
mod uncommitted;
mod window;
mod write;

#[cfg(test)]
mod decoding_test;
#[cfg(test)]
mod encode_test;
#[cfg(test)]
mod fetch_test;
#[cfg(test)]
mod flow_test;
#[cfg(test)]
mod links_test;
#[cfg(test)]
mod many_test;
#[cfg(test)]
mod proof_test;
#[cfg(test)]
mod rig_test;
#[cfg(test)]
mod scope_test;
#[cfg(test)]
mod store_test;

pub(crate) use decoding::ShardSet;
pub(crate) use fetch::check_range;
pub(crate) use file_hashes::find_file_hashes;
pub use packer::{PackedFile, PackedStripe, StripePacker, content_bytes_per_stripe};
pub(crate) use parity_audit::find_wrong_parity;

use crate::erasure::ChosenCodes;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeId;
use crate::layout::{Profile, Stripe};
use crate::memory::{MemoryBudget, MemoryUse};
use crate::traffic::TrafficStats;
use bytes::Bytes;
use flow::{FlowControl, Lateness, SMALL_REQUEST_BYTES};
use lookups::StripeLookups;
use parity_audit::ParityAudits;
use release::ReleaseQueue;
use relocated::RelocatedStripes;
use report::DamageReporter;
use std::ops::Range;
use std::sync::Arc;
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::blocking::spawn_blocking;
use torchfs_protocol::buffer_pool;
use torchfs_protocol::meta::MetaSession;
use torchfs_protocol::metrics::{CLIENT_HEDGED_REQUESTS, CLIENT_HEDGES_WON, CLIENT_USED_BYTES, InstanceCounter};
use torchfs_protocol::settings::SHARD_BYTES_MAX;
use torchfs_protocol::shard::ShardStores;
use uncommitted::StripeOwner;

/// The smallest [`StripeIo::read_window_bytes`], if memory allows: three stripes of the default erasure code.
const READ_WINDOW_BYTES_MIN: u64 = 48 << 20;

/// The smallest [`StripeIo::write_window_bytes`], if memory allows.
const WRITE_WINDOW_BYTES_MIN: u64 = 32 << 20;

/// Work on more bytes than this (checksums, copies, decoding: about 0.2 ms) leaves the runtime's threads.
const INLINE_BYTES_MAX: usize = 512 * 1024;

/// Reads and writes stripes over a set of storage nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct StripeIo {
    shared: Arc<StripeIoState>,
    /// See [`StripeIo::with_new_owner`].
    owner: Option<Arc<StripeOwner>>,
    /// Marks the allocations of [`StripeIo::for_compaction`] and [`StripeIo::for_recoding`].
    move_marker: Option<NodeId>,
}

#[derive(Debug)]
struct StripeIoState {
    codes: ChosenCodes,
    meta: MetaSession,
    stores: Arc<dyn ShardStores>,
    read_window_bytes_min: u64,
    read_window_bytes_max: u64,
    write_window_bytes_min: u64,
    write_window_bytes_max: u64,
    reads: Arc<FlowControl>,
    sends: Arc<FlowControl>,
    relocated: Arc<RelocatedStripes>,
    lookups: StripeLookups,
    audits: ParityAudits,
    /// `None` for the records of other clients.
    reporter: Option<DamageReporter>,
    writes: write::Writes,
    releases: Arc<ReleaseQueue>,
    /// Requests that were sent because another was late or had failed.
    hedged_requests: InstanceCounter,
    /// Those whose answer a read used.
    hedges_won: InstanceCounter,
    /// Bytes of files that the readers above got.
    used_bytes: InstanceCounter,
}

/// One read of [`StripeIo::read_many`].
#[derive(Clone, Debug)]
pub struct StripeRead {
    /// The stripe and where its shards are, or were when the record was read.
    pub stripe: Arc<Stripe>,
    /// The bytes of the stripe.
    pub range: Range<u32>,
}

impl StripeIo {
    /// Creates the reader and writer. `meta` allocates stripes and receives damage reports.
    pub fn new(meta: MetaSession, stores: Arc<dyn ShardStores>) -> Self {
        StripeIo::within(MemoryBudget::default(), ChosenCodes::default(), meta, stores)
    }

    /// As [`StripeIo::new`], with windows that fit into a budget.
    pub(crate) fn within(
        memory: MemoryBudget,
        codes: ChosenCodes,
        meta: MetaSession,
        stores: Arc<dyn ShardStores>,
    ) -> Self {
        let relocated = Arc::<RelocatedStripes>::default();
        let reporter = Some(DamageReporter::new(meta.clone(), relocated.clone()));
        // Two requests fit into the smallest window, so that one is on the link while the node works on the other.
        let reads = FlowControl::new(stores.clone(), 2 * SMALL_REQUEST_BYTES);
        let sends = FlowControl::new(stores.clone(), 2 * SHARD_BYTES_MAX as u64);
        let writes = write::Writes::default();
        let hedged_requests = InstanceCounter::new(&CLIENT_HEDGED_REQUESTS);
        let hedges_won = InstanceCounter::new(&CLIENT_HEDGES_WON);
        let used_bytes = InstanceCounter::new(&CLIENT_USED_BYTES);
        let shared = StripeIoState {
            codes,
            audits: ParityAudits::default(),
            lookups: StripeLookups::new(&meta),
            releases: ReleaseQueue::new(meta.clone(), stores.clone()),
            meta,
            stores,
            read_window_bytes_min: memory.window_bytes().max(READ_WINDOW_BYTES_MIN),
            read_window_bytes_max: memory.share_bytes(MemoryUse::Prefetches),
            write_window_bytes_min: memory.window_bytes().max(WRITE_WINDOW_BYTES_MIN),
            write_window_bytes_max: memory.share_bytes(MemoryUse::SentStripes),
            reads,
            sends,
            relocated,
            reporter,
            writes,
            hedged_requests,
            hedges_won,
            used_bytes,
        };
        StripeIo { shared: Arc::new(shared), owner: None, move_marker: None }
    }

    pub(crate) fn meta(&self) -> &MetaSession {
        &self.shared.meta
    }

    /// A reader of the same nodes for records that other clients have sent, and that may be invented. It reports no damage
    /// and looks for no moved shards, so use only [`StripeIo::read_shard`] and [`StripeIo::audit_parity`]. It shares no queue
    /// with this one.
    pub(crate) fn for_foreign_records(&self) -> StripeIo {
        let own = &*self.shared;
        let shared = StripeIoState {
            codes: own.codes.clone(),
            meta: own.meta.clone(),
            stores: own.stores.clone(),
            read_window_bytes_min: own.read_window_bytes_min,
            read_window_bytes_max: own.read_window_bytes_max,
            write_window_bytes_min: own.write_window_bytes_min,
            write_window_bytes_max: own.write_window_bytes_max,
            // Restoring a whole shard takes k of them. A crowd that keeps storage busy must not cause that.
            reads: FlowControl::with_lateness(own.stores.clone(), 2 * SMALL_REQUEST_BYTES, Lateness::Silence),
            sends: own.sends.clone(),
            relocated: Arc::default(),
            audits: ParityAudits::default(),
            lookups: StripeLookups::new(&own.meta),
            reporter: None,
            writes: write::Writes::default(),
            releases: own.releases.clone(),
            hedged_requests: InstanceCounter::new(&CLIENT_HEDGED_REQUESTS),
            hedges_won: InstanceCounter::new(&CLIENT_HEDGES_WON),
            used_bytes: InstanceCounter::new(&CLIENT_USED_BYTES),
        };
        StripeIo { shared: Arc::new(shared), owner: None, move_marker: None }
    }

    /// The number of storage nodes that reads have asked so far.
    pub(crate) fn known_nodes(&self) -> usize {
        self.shared.reads.known_nodes()
    }

    /// Gives a read its present stripe and nodes, as far as they are known.
    pub(crate) fn locate(&self, read: &mut StripeRead) {
        self.shared.lookups.forwarded.redirect(read);
        read.stripe = self.shared.relocated.locate(&read.stripe);
    }

    /// Whether the present credentials have a scope.
    pub(crate) fn is_scoped(&self) -> bool {
        self.shared.stores.is_scoped()
    }

    /// Counts bytes of files that a reader got.
    pub(crate) fn note_used(&self, bytes: u64) {
        self.shared.used_bytes.add(bytes);
    }

    pub(crate) fn traffic(&self) -> TrafficStats {
        TrafficStats {
            received_bytes: self.shared.stores.received_bytes(),
            used_bytes: self.shared.used_bytes.get(),
            spare_requests: self.shared.hedged_requests.get(),
            spares_won: self.shared.hedges_won.get(),
        }
    }

    /// Bytes that a sequential reader should request ahead to keep all nodes busy. It grows as reads meet more nodes.
    pub fn read_window_bytes(&self) -> u64 {
        self.shared
            .reads
            .ordered_busy_bytes()
            .max(self.shared.read_window_bytes_min)
            .min(self.shared.read_window_bytes_max)
    }

    pub(crate) fn read_nodes_in_use(&self) -> usize {
        self.shared.reads.nodes_in_use()
    }

    /// Makes [`StripeIo::read_window_bytes`] count the nodes of a stripe that is about to be read.
    pub(crate) fn count_nodes(&self, stripe: &Stripe) {
        self.shared.reads.note_in_use(stripe.nodes.iter().flatten().copied());
    }

    /// The part of [`StripeIo::write_window_bytes`] that the budget grants, or that gives each node two shards. It leaves
    /// out what delay adds, which on a busy machine takes memory without gain.
    pub(crate) fn upload_window_bytes(&self, profile: Profile) -> u64 {
        let stripes = 2 * self.shared.sends.nodes_in_use() / profile.shards().max(1);
        self.write_window_bytes(profile)
            .min(self.shared.write_window_bytes_min.max(stripes as u64 * profile.stripe_bytes_max()))
    }

    /// Bytes of content that a writer should have in flight to keep all nodes busy. It grows as writes meet more nodes.
    pub fn write_window_bytes(&self, profile: Profile) -> u64 {
        let content_bytes = self.shared.sends.busy_bytes() * u64::from(profile.data) / profile.shards().max(1) as u64;
        content_bytes.max(self.shared.write_window_bytes_min).min(self.shared.write_window_bytes_max)
    }
}

/// Runs requests that [queue](flow) in a task, which ends when the result is dropped.
fn run_as_task<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> impl Future<Output = Result<T>> {
    let task = AbortOnDropHandle::new(tokio::spawn(work));
    let failed = |error: JoinError| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(error) => Error::caused(ErrorKind::Cancelled, "requests to storage nodes", error),
    };
    async move { task.await.map_err(failed) }
}

/// Concatenates pieces. A single piece is not copied.
pub(crate) async fn join(mut pieces: Vec<Bytes>) -> Result<Bytes> {
    if pieces.len() == 1 {
        return Ok(pieces.swap_remove(0));
    }
    let len = pieces.iter().map(Bytes::len).sum();
    offload(len, move || buffer_pool::concat(&pieces)).await
}

/// Runs work on `bytes` bytes, on another thread if it would block the runtime.
pub(crate) async fn offload<T: Send + 'static>(bytes: usize, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    if bytes <= INLINE_BYTES_MAX {
        return Ok(work());
    }
    spawn_blocking(work).await.map_err(|error| Error::caused(ErrorKind::Cancelled, "work on a blocking thread", error))
}
