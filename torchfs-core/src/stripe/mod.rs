//! Reads and writes stripes. [`StripeIo`] writes content as k+m shards on distinct nodes, and reads byte ranges with as
//! few shards as possible.
//!
//! - `write` has the entry points of writes. `encode` makes the shards. `stripe_write` sends them, and replaces nodes
//!   that fail. `allocation_pool` allocates small stripes in advance.
//! - `fetch` reads one range: data shards first, others for missing, damaged or slow ones.
//! - `shard_read` reads or reconstructs whole shards, for repair.
//! - `many` reads many ranges with few requests.
//! - `block_read` verifies what nodes send. `proof_fallback` reads from nodes that send no proofs.
//! - `packer` assigns small files to positions in shared stripes.
//! - `spread` decides which nodes may hold which shards. `latency` decides when a node is slow.
//! - `report` tells metadata about damage, and finds shards that have moved. `relocated` remembers their nodes.
//!
//! Every byte that this module returns was checked against the hash in metadata or, without one, the writer's checksum, or
//! restored from such bytes.

mod allocation_pool;
mod block_read;
mod encode;
mod fetch;
mod latency;
mod many;
mod packer;
mod proof_fallback;
mod relocated;
mod report;
mod shard_read;
mod spread;
mod stripe_write;
mod write;

#[cfg(test)]
mod fetch_test;
#[cfg(test)]
mod many_test;
#[cfg(test)]
mod proof_test;
#[cfg(test)]
mod rig_test;
#[cfg(test)]
mod store_test;

pub use packer::{PackedFile, PackedStripe, StripePacker, content_bytes_per_stripe};

use crate::blocking::spawn_blocking;
use crate::error::{Error, ErrorKind, Result};
use crate::layout::Stripe;
use crate::meta::MetaSession;
use crate::metrics::{CLIENT_SPARE_REQUESTS, CLIENT_SPARES_WON, InstanceCounter};
use crate::settings::SHARD_DEADLINE;
use crate::shard::ShardStores;
use latency::Latencies;
use proof_fallback::ProofFallback;
use relocated::RelocatedStripes;
use report::DamageReporter;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::error::Elapsed;

/// Maximum time for one stripe: a node that misses its deadline, its replacement, and one more.
const STRIPE_DEADLINE: Duration = SHARD_DEADLINE.saturating_mul(3);

/// Work on more bytes than this (checksums, copies, decoding: about 0.2 ms) leaves the runtime's threads.
const INLINE_BYTES_MAX: usize = 512 * 1024;

/// Reads and writes stripes over a set of storage nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct StripeIo {
    shared: Arc<StripeIoState>,
}

#[derive(Debug)]
struct StripeIoState {
    meta: MetaSession,
    stores: Arc<dyn ShardStores>,
    latencies: Latencies,
    relocated: Arc<RelocatedStripes>,
    reporter: DamageReporter,
    writes: write::Writes,
    /// Requests that were sent because another was late or had failed.
    spare_requests: InstanceCounter,
    /// Those whose answer a read used.
    spares_won: InstanceCounter,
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
    #[must_use]
    pub fn new(meta: MetaSession, stores: Arc<dyn ShardStores>) -> Self {
        let relocated = Arc::<RelocatedStripes>::default();
        let reporter = DamageReporter::new(meta.clone(), relocated.clone());
        let (latencies, writes) = (Latencies::default(), write::Writes::default());
        let stores = ProofFallback::around(stores);
        let spare_requests = InstanceCounter::new(&CLIENT_SPARE_REQUESTS);
        let spares_won = InstanceCounter::new(&CLIENT_SPARES_WON);
        let shared = StripeIoState { meta, stores, latencies, relocated, reporter, writes, spare_requests, spares_won };
        StripeIo { shared: Arc::new(shared) }
    }
}

/// The error of a request to a node that misses [`SHARD_DEADLINE`].
fn no_answer(_: Elapsed) -> Error {
    Error::new(ErrorKind::Timeout, format!("no answer within {SHARD_DEADLINE:?}"))
}

/// Runs work on `bytes` bytes, on another thread if it would block the runtime.
async fn offload<T: Send + 'static>(bytes: usize, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    if bytes <= INLINE_BYTES_MAX {
        return Ok(work());
    }
    match spawn_blocking(work).await {
        Ok(result) => Ok(result),
        Err(error) => Err(Error::caused(ErrorKind::Cancelled, "work on a blocking thread", error)),
    }
}
