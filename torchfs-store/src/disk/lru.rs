//! [`ShardLru`]: a value for each of the shards that were used last.

use std::collections::BTreeMap;
use torchfs_core::ShardId;

/// A map that knows which entry was used longest ago. Its owner bounds it.
#[derive(Debug)]
pub struct ShardLru<V> {
    /// Each value with the number of its last use.
    values: BTreeMap<ShardId, (u64, V)>,
    by_use: BTreeMap<u64, ShardId>,
    uses: u64,
}

impl<V> Default for ShardLru<V> {
    fn default() -> Self {
        ShardLru { values: BTreeMap::new(), by_use: BTreeMap::new(), uses: 0 }
    }
}

impl<V> ShardLru<V> {
    /// Returns a value, and marks it as used.
    pub fn get(&mut self, shard: ShardId) -> Option<&V> {
        let (last_use, value) = self.values.get_mut(&shard)?;
        self.uses += 1;
        self.by_use.remove(last_use);
        self.by_use.insert(self.uses, shard);
        *last_use = self.uses;
        Some(value)
    }

    /// Sets a value, and evicts entries until at most `capacity` are left. Returns the values that have left the map.
    pub fn insert(&mut self, shard: ShardId, value: V, capacity: usize) -> Vec<V> {
        let mut removed = Vec::from_iter(self.remove(shard));
        self.uses += 1;
        self.by_use.insert(self.uses, shard);
        self.values.insert(shard, (self.uses, value));
        while self.values.len() > capacity
            && let Some((_, &oldest)) = self.by_use.first_key_value()
        {
            removed.extend(self.remove(oldest));
        }
        removed
    }

    /// The number of values.
    pub fn len(&self) -> usize {
        self.values.len()
    }

    /// Removes a value.
    pub fn remove(&mut self, shard: ShardId) -> Option<V> {
        let (last_use, value) = self.values.remove(&shard)?;
        self.by_use.remove(&last_use);
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_core::StripeId;

    #[test]
    fn the_entry_that_was_used_longest_ago_leaves() {
        let (mut lru, shard) = (ShardLru::default(), |index| ShardId { stripe: StripeId(1), index });
        (0..3).for_each(|index| assert!(lru.insert(shard(index), index, 3).is_empty()));
        assert_eq!(lru.get(shard(0)), Some(&0));
        assert_eq!(lru.insert(shard(3), 3, 3), [1]);
        assert_eq!(lru.insert(shard(2), 20, 2), [2, 0]);
        assert_eq!((lru.values.len(), lru.by_use.len()), (2, 2));
    }
}
