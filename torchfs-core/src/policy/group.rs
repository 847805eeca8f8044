//! The policies of cache groups: which node is the owner of a shard, and which shards an owner keeps.
//!
//! All machines must rank the same nodes alike. So the ranking uses only integers and the exact operations of IEEE 754.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::time::Duration;

/// Most earlier owners that an owner asks. A shard in a group of 64 nodes has had about four.
const EARLIER_OWNERS_MAX: usize = 8;

/// A shard or dataset that nobody has read for this long gives up its space.
const IDLE: Duration = Duration::from_secs(600);

/// One part in this many of the capacity is reserved for streams.
const STREAM_PART: u64 = 10;

/// A cache node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerCandidate {
    /// Its id.
    pub id: u64,
    /// Its capacity. It is the owner of a share of all shards in proportion to this.
    pub size_bytes: u64,
    /// Lower for a node that has joined earlier.
    pub joined: u64,
}

/// Returns the indices of the best `count` owners of a shard, the best first. A node without capacity owns nothing.
///
/// This is weighted rendezvous hashing: a node that joins or leaves changes the owners of its own share only.
pub fn ranked_owners(shard_key: u64, nodes: &[OwnerCandidate], count: usize) -> Vec<usize> {
    let mut best: Vec<(Rank, usize)> = Vec::new();
    for (index, node) in nodes.iter().enumerate().filter(|(_, node)| node.size_bytes > 0) {
        let rank = rank_of(shard_key, node);
        if best.len() < count || best.last().is_some_and(|(worst, _)| rank < *worst) {
            best.insert(best.partition_point(|(other, _)| *other <= rank), (rank, index));
            best.truncate(count);
        }
    }
    best.into_iter().map(|(_, index)| index).collect()
}

/// Returns the indices of the nodes that were the owner of a shard before `owner` joined, the latest first.
///
/// Nodes that rank above `owner` do not count: readers ask `owner` only if those have failed.
pub fn earlier_owners(shard_key: u64, nodes: &[OwnerCandidate], owner: usize) -> Vec<usize> {
    let Some(owner) = nodes.get(owner) else { return Vec::new() };
    let (own_rank, arrival) = (rank_of(shard_key, owner), |node: &OwnerCandidate| (node.joined, node.id));
    let mut others: Vec<(Rank, usize)> = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        if node.size_bytes > 0 && arrival(node) < arrival(owner) {
            others.extend(Some((rank_of(shard_key, node), index)).filter(|(rank, _)| *rank > own_rank));
        }
    }
    let mut owners = Vec::new();
    while owners.len() < EARLIER_OWNERS_MAX
        && let Some((_, best)) = others.iter().min().copied()
    {
        owners.push(best);
        others.retain(|(_, other)| arrival(&nodes[*other]) < arrival(&nodes[best]));
    }
    owners
}

/// The lowest is the best. It has the bits of a positive number, which sort like the number, and the id of the node.
type Rank = (u64, u64);

fn rank_of(shard_key: u64, node: &OwnerCandidate) -> Rank {
    let draw = exponential(mix(shard_key ^ mix(node.id)));
    ((draw / node.size_bytes as f64).to_bits(), node.id)
}

/// One step of SplitMix64.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// About -ln(bits / 2^64). `f64::ln` may differ between machines, so this sums the series of artanh.
fn exponential(bits: u64) -> f64 {
    let zeros = (bits | 1).leading_zeros();
    let fraction = ((bits << zeros) >> 11) as f64 / (1u64 << 53) as f64;
    let ratio = (1.0 - fraction) / (1.0 + fraction);
    let square = ratio * ratio;
    let series = 1.0 + square * (1.0 / 3.0 + square * (1.0 / 5.0 + square / 7.0));
    f64::from(zeros) * std::f64::consts::LN_2 + 2.0 * ratio * series
}

/// Why a shard is read. It decides which space the shard may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Purpose {
    /// An announced order, with an id of its dataset. It takes free space, and that of idle shards and datasets.
    Order(u64),
    /// Readahead, copying or warming. It also replaces the oldest shards of this purpose.
    Stream,
    /// Any other read. It takes only free space.
    Other,
}

/// The shards that one owner keeps. `now` is the time since any fixed moment, and never decreases.
///
/// Each epoch reads all of its dataset, so keeping any fixed part of it is the best possible. With LRU, each miss of a
/// small file would fetch a whole shard.
#[derive(Debug)]
pub struct OwnedShards<K> {
    size_bytes: u64,
    held_bytes: u64,
    /// The bytes of the classes that are [protected](is_protected).
    protected_bytes: u64,
    shards: HashMap<K, HeldShard>,
    classes: BTreeMap<ShardClass, ClassQueue<K>>,
    ticks: u64,
}

/// The purpose for which a shard is kept. `None` if another node is its owner now.
type ShardClass = Option<Purpose>;

#[derive(Clone, Copy, Debug)]
struct HeldShard {
    bytes: u64,
    class: ShardClass,
    /// Its position in the queue of its class.
    tick: u64,
    read_at: Duration,
    is_pinned: bool,
}

/// The shards of one class, the oldest first.
#[derive(Debug)]
struct ClassQueue<K> {
    keys: BTreeMap<u64, K>,
    read_at: Duration,
}

/// Whether the shards of a class stay while they are in use. Such shards cannot take the space that is reserved for
/// streams.
fn is_protected(class: ShardClass) -> bool {
    matches!(class, Some(Purpose::Order(_) | Purpose::Other))
}

impl<K: Copy + Ord + Hash> OwnedShards<K> {
    /// No shards yet.
    pub fn new(size_bytes: u64) -> Self {
        let (shards, classes) = (HashMap::new(), BTreeMap::new());
        OwnedShards { size_bytes, held_bytes: 0, protected_bytes: 0, shards, classes, ticks: 0 }
    }

    /// Records a read of a shard. Returns whether the shard is held.
    pub fn touch(&mut self, key: K, purpose: Purpose, now: Duration) -> bool {
        if let Some(queue) = self.classes.get_mut(&Some(purpose)) {
            queue.read_at = now;
        }
        let Some(shard) = self.shards.get(&key).copied() else { return false };
        let may_protect = is_protected(shard.class) || self.protected_bytes + shard.bytes <= self.protected_bytes_max();
        let class = match (shard.class, purpose) {
            // Only the time of its dataset counts.
            (Some(Purpose::Order(old)), Purpose::Order(new)) if old == new => return true,
            (_, Purpose::Order(_)) | (None, Purpose::Other) if may_protect => Some(purpose),
            (None | Some(Purpose::Other), Purpose::Stream) => Some(purpose),
            (class, _) => class,
        };
        self.remove(key);
        self.insert(key, HeldShard { class, read_at: now, ..shard });
        true
    }

    /// Gives a shard space, and returns the shards that were evicted for it. Returns `None` and evicts nothing if there
    /// is no space for this purpose.
    pub fn admit(&mut self, key: K, bytes: u64, purpose: Purpose, now: Duration) -> Option<Vec<K>> {
        if self.touch(key, purpose, now) {
            return Some(Vec::new());
        }
        let evicted = self.victims(bytes, purpose, now)?;
        for victim in &evicted {
            self.remove(*victim);
        }
        self.insert(key, HeldShard { bytes, class: Some(purpose), tick: 0, read_at: now, is_pinned: false });
        Some(evicted)
    }

    /// Frees the space of a shard, if it has any.
    pub fn remove(&mut self, key: K) {
        let Some(shard) = self.shards.remove(&key) else { return };
        self.held_bytes -= shard.bytes;
        self.protected_bytes -= if is_protected(shard.class) { shard.bytes } else { 0 };
        if let Some(queue) = self.classes.get_mut(&shard.class) {
            queue.keys.remove(&shard.tick);
            if queue.keys.is_empty() {
                self.classes.remove(&shard.class);
            }
        }
    }

    /// The size of all shards.
    pub fn held_bytes(&self) -> u64 {
        self.held_bytes
    }

    pub(crate) fn contains(&self, key: K) -> bool {
        self.shards.contains_key(&key)
    }

    pub(crate) fn keys(&self) -> Vec<K> {
        self.classes.values().flat_map(|queue| queue.keys.values().copied()).collect()
    }

    /// Records that another node is the owner of a shard. Its space then counts as free, until it is touched.
    pub(crate) fn demote(&mut self, key: K) {
        if let Some(shard) = self.shards.get(&key).copied() {
            self.remove(key);
            self.insert(key, HeldShard { class: None, ..shard });
        }
    }

    /// Keeps a shard from being evicted.
    pub(crate) fn pin(&mut self, key: K) {
        self.shards.entry(key).and_modify(|shard| shard.is_pinned = true);
    }

    pub(crate) fn unpin(&mut self, key: K) {
        self.shards.entry(key).and_modify(|shard| shard.is_pinned = false);
    }

    fn protected_bytes_max(&self) -> u64 {
        self.size_bytes - self.size_bytes / STREAM_PART
    }

    fn insert(&mut self, key: K, shard: HeldShard) {
        self.ticks += 1;
        self.held_bytes += shard.bytes;
        self.protected_bytes += if is_protected(shard.class) { shard.bytes } else { 0 };
        let empty = || ClassQueue { keys: BTreeMap::new(), read_at: shard.read_at };
        let queue = self.classes.entry(shard.class).or_insert_with(empty);
        queue.keys.insert(self.ticks, key);
        queue.read_at = shard.read_at;
        self.shards.insert(key, HeldShard { tick: self.ticks, ..shard });
    }

    /// The shards that must leave for so many bytes. `None` if too few may.
    fn victims(&self, bytes: u64, purpose: Purpose, now: Duration) -> Option<Vec<K>> {
        if bytes > self.size_bytes {
            return None;
        }
        let mut excess = bytes.saturating_sub(self.size_bytes - self.held_bytes);
        let mut protected_excess = match purpose {
            Purpose::Stream => 0,
            Purpose::Order(_) | Purpose::Other => {
                bytes.saturating_sub(self.protected_bytes_max() - self.protected_bytes)
            }
        };
        let (mut candidates, mut victims) = (self.candidates(purpose, now), Vec::new());
        while excess > 0 || protected_excess > 0 {
            let key = candidates.next()?;
            let shard = self.shards[&key];
            if is_protected(shard.class) {
                protected_excess = protected_excess.saturating_sub(shard.bytes);
            } else if protected_excess > 0 {
                return None;
            }
            excess = excess.saturating_sub(shard.bytes);
            victims.push(key);
        }
        Some(victims)
    }

    /// The shards that a purpose may evict, in order. Those of protected classes come first.
    fn candidates(&self, purpose: Purpose, now: Duration) -> impl Iterator<Item = K> {
        let is_idle = move |read_at: Duration| purpose != Purpose::Other && now.saturating_sub(read_at) >= IDLE;
        let datasets = self.classes.range(Some(Purpose::Order(0))..=Some(Purpose::Order(u64::MAX)));
        let datasets = datasets.filter(move |(_, queue)| is_idle(queue.read_at));
        let datasets = datasets.flat_map(|(_, queue)| queue.keys.values().copied());
        let others = self.oldest(Some(Purpose::Other)).take_while(move |key| is_idle(self.shards[key].read_at));
        let is_replaced = move |key: &K| purpose == Purpose::Stream || is_idle(self.shards[key].read_at);
        let streams = self.oldest(Some(Purpose::Stream)).take_while(is_replaced);
        datasets.chain(others).chain(self.oldest(None)).chain(streams).filter(move |key| !self.shards[key].is_pinned)
    }

    fn oldest(&self, class: ShardClass) -> impl Iterator<Item = K> {
        self.classes.get(&class).into_iter().flat_map(|queue| queue.keys.values().copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::ZERO;

    fn nodes(count: u64) -> Vec<OwnerCandidate> {
        (0..count).map(|id| OwnerCandidate { id, size_bytes: 100, joined: id }).collect()
    }

    /// Capacity for ten shards, after `count` shards have asked for space.
    fn room_with(count: u32, purpose: Purpose) -> OwnedShards<u32> {
        let mut room = OwnedShards::new(100);
        for key in 0..count {
            room.admit(key, 10, purpose, START);
        }
        room
    }

    #[test]
    fn each_node_is_the_owner_of_a_share_in_proportion_to_its_size() {
        let mut nodes = nodes(4);
        (nodes[0].size_bytes, nodes[3].size_bytes) = (300, 0);
        let mut counts = [0u32; 4];
        (0..10_000).for_each(|key| counts[ranked_owners(key, &nodes, 1)[0]] += 1);
        assert!(
            counts.iter().zip([6000, 2000, 2000, 0]).all(|(count, share)| count.abs_diff(share) < 250),
            "{counts:?}"
        );
        assert_eq!((ranked_owners(7, &nodes, 9).len(), ranked_owners(7, &nodes, 0).len()), (3, 0));
    }

    #[test]
    fn the_ranking_never_changes() {
        let owners: Vec<usize> = (0..12).map(|key| ranked_owners(key, &nodes(16), 1)[0]).collect();
        assert_eq!(
            owners,
            [5, 3, 15, 10, 12, 8, 14, 14, 14, 15, 2, 7],
            "machines of different releases would disagree"
        );
    }

    #[test]
    fn the_earlier_owners_are_the_owners_of_the_smaller_groups() {
        let nodes = nodes(20);
        for key in 0..200 {
            let mut owners: Vec<usize> =
                (1..=20).rev().map(|count| ranked_owners(key, &nodes[..count], 1)[0]).collect();
            owners.dedup();
            owners.truncate(1 + EARLIER_OWNERS_MAX);
            assert_eq!(earlier_owners(key, &nodes, owners[0]), owners[1..]);
            let second = ranked_owners(key, &nodes, 2)[1];
            assert!(!earlier_owners(key, &nodes, second).contains(&owners[0]), "it has failed");
        }
    }

    #[test]
    fn a_dataset_keeps_a_fixed_part_until_it_is_idle() {
        let mut room = room_with(20, Purpose::Order(1));
        assert_eq!(room.keys(), (0..9).collect::<Vec<_>>(), "a tenth is reserved");
        assert!(!room.touch(19, Purpose::Order(1), IDLE));
        assert_eq!(room.admit(30, 10, Purpose::Order(2), IDLE), None, "a miss shows that the dataset is in use");
        assert_eq!(room.admit(30, 10, Purpose::Other, 2 * IDLE), None);
        assert_eq!(room.admit(30, 15, Purpose::Order(2), 2 * IDLE), Some(vec![0, 1]));
        assert_eq!(room.held_bytes(), 85);
    }

    #[test]
    fn a_stream_replaces_only_the_oldest_shards_of_streams() {
        let mut room = room_with(8, Purpose::Order(1));
        assert_eq!([20, 21].map(|key| room.admit(key, 10, Purpose::Stream, START)), [Some(vec![]), Some(vec![])]);
        assert!(room.touch(20, Purpose::Other, START));
        assert_eq!(room.admit(22, 10, Purpose::Stream, START), Some(vec![21]));
        room.pin(20);
        assert_eq!(room.admit(23, 20, Purpose::Stream, START), None);
        room.unpin(20);
        assert_eq!(room.admit(23, 20, Purpose::Stream, START), Some(vec![20, 22]));
    }

    #[test]
    fn an_order_protects_the_shards_that_a_stream_has_brought() {
        let mut room = room_with(10, Purpose::Stream);
        assert!((0..10).all(|key| room.touch(key, Purpose::Order(1), START)));
        assert_eq!(room.admit(20, 10, Purpose::Stream, START), Some(vec![9]));
    }

    #[test]
    fn the_shards_of_another_owner_count_as_free_room() {
        let mut room = room_with(9, Purpose::Order(1));
        (0..2).for_each(|key| room.demote(key));
        let admitted = [20, 21, 22].map(|key| room.admit(key, 10, Purpose::Other, START));
        assert_eq!(admitted, [Some(vec![]), Some(vec![0]), None]);
    }
}
