//! [`MemoryBudget`]: one limit for the memory of a client, and the table that divides it.
//!
//! Each use has a cap of its own, so none waits for another. What grows with the dataset or with the number of readers
//! comes on top: docs/reference/limits.md has its sizes.

use crate::error::{Error, ErrorKind, Result};
use crate::messages::size_text;
use serde::{Deserialize, Serialize};
use std::path::Path;
use torchfs_protocol::process_limit::ProcessLimit;

const MIB: u64 = 1 << 20;

/// The default budget is this part of what the process may use. The rest is for the training and the page cache.
const LIMIT_PART: u64 = 4;

/// The windows of reads and writes are at least this part of a budget.
const WINDOW_PART: u64 = 128;

/// The most that the pool and an agent's answers each get of a surplus: what 100 Gbit/s carry in 60 ms.
const LINK_SURPLUS_BYTES_MAX: u64 = 768 * MIB;

/// The memory that a [`Client`](crate::Client) and its program may use for buffers and caches.
///
/// ```
/// use torchfs_core::{Client, MemoryBudget};
/// # fn main() -> torchfs_core::Result<()> {
/// let chosen = Client::builder().memory(MemoryBudget::new(1 << 30)?);
/// let as_a_mount = Client::builder().memory(MemoryBudget::of_process());
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryBudget {
    /// `None` gives each use its largest cap.
    bytes: Option<u64>,
    /// The limit from which `bytes` follows, unless it was chosen.
    limit: Option<ProcessLimit>,
    is_agent: bool,
    is_gateway: bool,
    is_cache_node: bool,
}

/// A budget, and where it came from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MemoryStats {
    /// The budget.
    pub budget_bytes: u64,
    /// `setting`, or what has the limit from which the budget follows: `cgroup` or `machine`.
    pub source: String,
    /// That limit.
    pub limit_bytes: Option<u64>,
}

/// What gets a part of a [`MemoryBudget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryUse {
    /// Code, stacks, connections to nodes, buffers of FUSE.
    Program,
    /// Freed memory that the allocator keeps.
    Allocator,
    /// Unused buffers of the [pool](torchfs_protocol::buffer_pool).
    ReceiveBuffers,
    /// Cached answers of metadata. Listed files get as much again, and known names an eighth.
    Metadata,
    /// Readahead, prefetched records, and prefetched files that are not on the disk yet.
    ReadBuffers,
    /// Prefetches on the network.
    Prefetches,
    /// Fetched bytes on their way to the disk of the cache.
    CacheWrites,
    /// Parts of lazy files that are being fetched or stored.
    OriginParts,
    /// Written bytes of open and queued files.
    Staging,
    /// Copies of uncommitted writes, for the next server of a mount.
    Journal,
    /// The content of stripes that are being sent.
    SentStripes,
    /// The content in the write-back queue.
    WriteBack,
    /// Large requests to an agent.
    AgentRequests,
    /// The execution of large batches.
    AgentWork,
    /// Copies. They take long, so no batch may wait for them.
    AgentCopies,
    /// Answers between the cache or storage and the socket.
    AgentAnswers,
    /// Written bytes that wait for their stripe to fill.
    AgentUploads,
    /// Small appends that share a commit.
    AgentAppends,
    /// Large send buffers of sockets. They share a quarter of what exceeds all largest caps with answers and the pool.
    AgentSockets,
    /// Samples that wait for their turn, beyond those in the read buffers. They get the other three quarters.
    AgentSamples,
    /// Shards that a cache node fetches for its group.
    GroupFetches,
    /// Bytes that a cache node reads from its disk for its group.
    GroupAnswers,
    /// Requests and answers at the port of a cache node. Its server has fixed limits.
    GroupPort,
    /// Bodies of requests and answers of an S3 gateway.
    GatewayBodies,
    /// The lines and tar members that an agent has found by scans.
    AgentScans,
}

/// A use, its smallest and largest cap in MiB, and the memory that a cap of 100 bytes takes with copies and parity.
type ShareRow = (MemoryUse, u64, u64, u64);

const COMMON_SHARES: [ShareRow; 10] = [
    (MemoryUse::Program, 32, 128, 100),
    (MemoryUse::Allocator, 16, 256, 100),
    (MemoryUse::ReceiveBuffers, 4, 64, 100),
    (MemoryUse::Metadata, 4, 256, 213),
    (MemoryUse::ReadBuffers, 16, 256, 100),
    (MemoryUse::Prefetches, 32, 256, 125),
    (MemoryUse::CacheWrites, 32, 32, 100),
    (MemoryUse::OriginParts, 16, 256, 150),
    (MemoryUse::SentStripes, 16, 256, 250),
    (MemoryUse::WriteBack, 2, 64, 200),
];

/// Sequential writes fill one stripe while others are sent.
const MOUNT_SHARES: [ShareRow; 2] = [(MemoryUse::Staging, 20, 512, 100), (MemoryUse::Journal, 4, 32, 100)];

/// An agent stages only queued files.
const AGENT_SHARES: [ShareRow; 10] = [
    (MemoryUse::Staging, 4, 64, 100),
    (MemoryUse::AgentRequests, 8, 384, 100),
    (MemoryUse::AgentScans, 0, 128, 100),
    (MemoryUse::AgentWork, 3, 384, 100),
    (MemoryUse::AgentCopies, 1, 128, 100),
    (MemoryUse::AgentAnswers, 4, 256, 100),
    (MemoryUse::AgentUploads, 16, 512, 100),
    (MemoryUse::AgentAppends, 1, 16, 200),
    (MemoryUse::AgentSockets, 0, 256, 100),
    (MemoryUse::AgentSamples, 0, 0, 100),
];

/// A gateway opens no file for writing.
const GATEWAY_SHARES: [ShareRow; 2] = [(MemoryUse::Staging, 1, 1, 100), (MemoryUse::GatewayBodies, 36, 1024, 100)];

/// Each has room for a full shard.
const CACHE_NODE_SHARES: [ShareRow; 3] =
    [(MemoryUse::GroupFetches, 4, 64, 200), (MemoryUse::GroupAnswers, 4, 64, 200), (MemoryUse::GroupPort, 56, 56, 100)];

impl MemoryBudget {
    /// The smallest budget: 256 MiB.
    pub const BYTES_MIN: u64 = 256 * MIB;

    /// A budget of so many bytes.
    ///
    /// # Errors
    /// `InvalidInput` below [`MemoryBudget::BYTES_MIN`].
    pub fn new(bytes: u64) -> Result<Self> {
        if bytes < Self::BYTES_MIN {
            let (given, least) = (size_text(bytes), size_text(Self::BYTES_MIN));
            let message = format!("{given} is too little memory: the minimum is {least} ({} bytes)", Self::BYTES_MIN);
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(MemoryBudget { bytes: Some(bytes), ..MemoryBudget::default() })
    }

    /// A quarter of the smallest limit of this process's cgroups and its machine, and at least the minimum. Without
    /// `/proc`, there is no budget.
    pub fn of_process() -> Self {
        MemoryBudget::within(ProcessLimit::read(Path::new("/")))
    }

    /// As [`MemoryBudget::of_process`] in a cgroup with a limit, and otherwise none.
    pub(crate) fn of_cgroup() -> Self {
        MemoryBudget::within(ProcessLimit::read(Path::new("/")).filter(|limit| limit.source == "cgroup"))
    }

    /// The memory for samples beyond the read buffers. An agent has the most other uses, so its share fits any budget.
    pub(crate) fn sample_bytes(self) -> u64 {
        if self.bytes.is_some() { self.for_agent() } else { self }.share_bytes(MemoryUse::AgentSamples)
    }

    /// The content of stripes that a client may have in flight within its shares, however few nodes it has. A machine with
    /// much memory also has the cores and the link for many.
    pub(crate) fn window_bytes(self) -> u64 {
        self.bytes.unwrap_or(0) / WINDOW_PART
    }

    fn within(limit: Option<ProcessLimit>) -> Self {
        let bytes = limit.map(|limit| (limit.bytes / LIMIT_PART / MIB * MIB).max(Self::BYTES_MIN));
        MemoryBudget { bytes, limit, ..MemoryBudget::default() }
    }

    /// The budget and its source; `None` for the default, which sets no limit.
    pub fn stats(self) -> Option<MemoryStats> {
        let source = self.limit.map_or("setting", |limit| limit.source).to_owned();
        Some(MemoryStats { budget_bytes: self.bytes?, source, limit_bytes: self.limit.map(|limit| limit.bytes) })
    }

    /// The same budget, of which a cache node gets parts for the shards that it owns. Its smallest caps exceed the
    /// smallest budget:
    /// they take 313 MiB, and 327 MiB in an agent.
    pub(crate) fn for_cache_node(self) -> Self {
        MemoryBudget { is_cache_node: true, ..self }
    }

    fn rows(self) -> impl Iterator<Item = &'static ShareRow> {
        let of_program: &'static [ShareRow] = match self {
            MemoryBudget { is_agent: true, .. } => &AGENT_SHARES,
            MemoryBudget { is_gateway: true, .. } => &GATEWAY_SHARES,
            _ => &MOUNT_SHARES,
        };
        let of_owner: &'static [ShareRow] = if self.is_cache_node { &CACHE_NODE_SHARES } else { &[] };
        COMMON_SHARES.iter().chain(of_program).chain(of_owner)
    }

    /// The memory that the smallest and the largest caps take, in whole MiB.
    fn sums(self) -> (u64, u64) {
        let add = |(least, growth): (u64, u64), &(_, min, max, percent): &ShareRow| {
            (least + min * percent, growth + (max - min) * percent)
        };
        let (least, growth) = self.rows().fold((0, 0), add);
        (least.div_ceil(100) * MIB, (least.div_ceil(100) + growth.div_ceil(100)) * MIB)
    }
}

#[doc(hidden)]
impl MemoryBudget {
    /// The same budget, of which the pools of an agent get parts.
    #[must_use]
    pub fn for_agent(self) -> Self {
        MemoryBudget { is_agent: true, ..self }
    }

    /// The same budget, of which the bodies of an S3 gateway get a part.
    #[must_use]
    pub fn for_gateway(self) -> Self {
        MemoryBudget { is_gateway: true, ..self }
    }

    /// The cap of a use. All caps lie at the same point between their smallest and largest size.
    pub fn share_bytes(self, purpose: MemoryUse) -> u64 {
        let Some(&(_, min, max, _)) = self.rows().find(|row| row.0 == purpose) else { return 0 };
        let (bytes, (least, most)) = (self.bytes.unwrap_or(u64::MAX), self.sums());
        let quarter = bytes.saturating_sub(most) / 4;
        let for_link = if self.bytes.is_some() { (quarter / 3).min(LINK_SURPLUS_BYTES_MAX) } else { 0 };
        let surplus = match purpose {
            MemoryUse::ReceiveBuffers | MemoryUse::AgentAnswers => for_link,
            MemoryUse::AgentSockets => quarter - 2 * for_link,
            MemoryUse::AgentSamples => quarter * 3,
            _ => 0,
        };
        min * MIB + (max - min) * bytes.min(most).saturating_sub(least) / ((most - least) / MIB) + surplus
    }

    /// Whether the caps are below their largest size.
    pub fn is_tight(self) -> bool {
        self.bytes.is_some_and(|bytes| bytes < self.sums().1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn both(bytes: u64) -> [MemoryBudget; 2] {
        let budget = MemoryBudget::new(bytes).expect("is enough");
        [budget, budget.for_agent()]
    }

    #[test]
    fn the_shares_fill_the_budget_and_do_not_exceed_it() {
        for bytes in (MemoryBudget::BYTES_MIN..8 << 30).step_by(37_000_001) {
            for budget in both(bytes).into_iter().chain([both(bytes)[0].for_gateway()]) {
                let sum: u64 = budget.rows().map(|row| budget.share_bytes(row.0) * row.3 / 100).sum();
                assert!(sum <= bytes, "{budget:?}: {sum}");
                assert!(!budget.is_tight() || sum + 2 * MIB > bytes, "{budget:?}: {sum}");
            }
        }
    }

    #[test]
    fn a_cache_node_has_room_for_a_shard_within_the_budget() {
        for bytes in [256 * MIB, 327 * MIB, 1 << 30, 8 << 30] {
            for budget in both(bytes).map(MemoryBudget::for_cache_node) {
                let sum: u64 = budget.rows().map(|row| budget.share_bytes(row.0) * row.3 / 100).sum();
                assert!(sum <= bytes.max(if budget.is_agent { 327 * MIB } else { 313 * MIB }), "{budget:?}: {sum}");
                assert!(
                    budget.share_bytes(MemoryUse::GroupFetches) >= torchfs_protocol::settings::SHARD_BYTES_MAX as u64
                );
            }
        }
    }

    #[test]
    fn a_machine_of_20_gib_has_the_caps_of_a_client_without_a_budget() {
        let budget = MemoryBudget::within(Some(ProcessLimit { bytes: 20 << 30, source: "machine" }));
        for (budget, none) in
            [(budget, MemoryBudget::default()), (budget.for_agent(), MemoryBudget::default().for_agent())]
        {
            let has_cap = |row: &&ShareRow| !matches!(row.0, MemoryUse::AgentSockets | MemoryUse::AgentSamples);
            for &(purpose, _, max, _) in budget.rows().filter(has_cap) {
                assert_eq!(none.share_bytes(purpose), max * MIB);
                let has_surplus = matches!(purpose, MemoryUse::ReceiveBuffers | MemoryUse::AgentAnswers);
                let surplus = budget.share_bytes(purpose).checked_sub(max * MIB).expect("is at least the cap");
                assert_eq!(surplus > 0, has_surplus, "{purpose:?}");
            }
        }
        let read_buffers = MemoryBudget::default().share_bytes(MemoryUse::ReadBuffers);
        assert_eq!(read_buffers, crate::cache::READ_BUFFER_BYTES_DEFAULT);
        let cache_writes = both(MemoryBudget::BYTES_MIN)[0].share_bytes(MemoryUse::CacheWrites);
        assert_eq!(cache_writes, crate::cache::UNWRITTEN_UNITS_MAX as u64 * crate::cache::CHUNK_BYTES);
    }

    #[test]
    fn the_smallest_budget_has_room_for_a_part_of_an_origin() {
        for budget in both(MemoryBudget::BYTES_MIN) {
            assert!(budget.share_bytes(MemoryUse::OriginParts) >= crate::content::ORIGIN_PART_BYTES);
        }
    }

    #[test]
    fn a_chosen_budget_below_the_minimum_is_refused_and_a_default_one_is_raised() {
        let error = MemoryBudget::new(MemoryBudget::BYTES_MIN - 1).expect_err("is too small");
        assert!(error.to_string().contains("the minimum is 256 MiB"), "{error}");
        let of = |bytes| MemoryBudget::within(Some(ProcessLimit { bytes, source: "cgroup" })).stats().expect("is set");
        assert_eq!((of(512 * MIB).budget_bytes, of(8 << 30).budget_bytes), (256 * MIB, 2 << 30));
    }
}
