//! [`GroupSize`]: computes the size of a group, the prefetch depth and the coalescing distance of an order.
//!
//! A group is spread over all storage nodes, and small requests are dominated by their overhead. So the size grows with
//! the number of nodes. Like a slow start, it grows only as the reader consumes records, and within the order's memory.

/// What a group has for each node.
const NODE_BYTES: u64 = 1 << 20;
const NODE_RECORDS: u64 = 128;

/// The first groups are those of so many nodes. A smaller cluster keeps them, and gets longer requests.
const NODES_MIN: u64 = 8;

/// With more, the prefetch depth would exceed the indexed places.
const NODES_MAX: u64 = 128;

/// The smallest prefetch depth: what a fast reader takes in a tenth of a second.
pub(super) const PREFETCH_DEPTH_RECORDS: u64 = 8192;
pub(super) const PREFETCH_DEPTH_BYTES: u64 = 64 << 20;

/// The prefetch depth has at least so many groups, and twice as many if memory is short.
const GROUPS_AHEAD: u64 = 4;

/// A group grows to this part of what was read. So a reader that stops leaves at most a quarter of that unread.
const READ_PART: u64 = 4 * GROUPS_AHEAD;

/// The largest coalescing distance.
const COALESCING_BYTES_MAX: u64 = 512 << 20;

/// What a reader has taken of its prefetched records.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReadVolume {
    pub bytes: u64,
    pub records: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct GroupSize {
    pub bytes: u64,
    /// With their runs.
    pub records: u64,
    pub depth_bytes: u64,
    pub depth_records: u64,
    /// Neighbours within this distance from the reader are fetched together.
    pub coalescing_bytes: u64,
    /// The memory of the order.
    pub share_bytes: u64,
}

impl GroupSize {
    /// For an order that may take `memory_bytes`.
    pub fn new(nodes: u64, read: ReadVolume, memory_bytes: u64) -> GroupSize {
        let earned_nodes = (read.bytes / NODE_BYTES).max(read.records / NODE_RECORDS) / READ_PART;
        let nodes = nodes.min(earned_nodes).clamp(NODES_MIN, NODES_MAX);

        let grown_bytes = (GROUPS_AHEAD * nodes * NODE_BYTES).min(memory_bytes / 2);
        let depth_bytes = grown_bytes.max(PREFETCH_DEPTH_BYTES).min(memory_bytes);
        let groups = if depth_bytes < PREFETCH_DEPTH_BYTES { 2 * GROUPS_AHEAD } else { GROUPS_AHEAD };
        // A group frees its memory when all of its records are read. So runs take up to twice their distance.
        let share_bytes = memory_bytes.min(depth_bytes + 2 * COALESCING_BYTES_MAX);
        GroupSize {
            bytes: (nodes * NODE_BYTES).min(depth_bytes / groups),
            records: nodes * NODE_RECORDS,
            depth_bytes,
            depth_records: (GROUPS_AHEAD * nodes * NODE_RECORDS).max(PREFETCH_DEPTH_RECORDS),
            coalescing_bytes: (share_bytes - depth_bytes) / 2,
            share_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn groups_follow_the_cluster_within_the_memory_and_the_reads(
            nodes in 1_u64..200,
            read_mib in 0_u64..4000,
            memory_mib in 1_u64..4000,
        ) {
            let read = ReadVolume { bytes: read_mib << 20, records: read_mib };
            let size = GroupSize::new(nodes, read, memory_mib << 20);
            prop_assert!(size.depth_bytes + 2 * size.coalescing_bytes <= memory_mib << 20);
            prop_assert!(size.depth_bytes <= PREFETCH_DEPTH_BYTES.max(read.bytes / 4));
            prop_assert!(4 * size.bytes <= size.depth_bytes && 4 * size.records <= size.depth_records);
            if nodes <= 128 && read_mib >= 16 * nodes && memory_mib >= 64.max(8 * nodes) {
                prop_assert!(size.bytes / nodes >= 1 << 20 && size.records / nodes >= 64);
            }
        }
    }
}
