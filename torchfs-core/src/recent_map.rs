//! [`RecentMap`]: a bounded map that forgets only entries which were not used for long.

use std::collections::HashMap;
use std::hash::Hash;

/// Keeps at least the `KEPT` entries that were used last, and at most twice as many.
#[derive(Debug)]
pub(crate) struct RecentMap<K, V, const KEPT: usize> {
    young: HashMap<K, V>,
    /// Not used since `young` was last full. They are dropped when it is full again.
    old: HashMap<K, V>,
}

impl<K, V, const KEPT: usize> Default for RecentMap<K, V, KEPT> {
    fn default() -> Self {
        RecentMap { young: HashMap::new(), old: HashMap::new() }
    }
}

impl<K: Copy + Eq + Hash, V, const KEPT: usize> RecentMap<K, V, KEPT> {
    pub fn get(&mut self, key: K) -> Option<&V> {
        if let Some(value) = self.old.remove(&key) {
            self.insert(key, value);
        }
        self.young.get(&key)
    }

    pub fn insert(&mut self, key: K, value: V) {
        self.old.remove(&key);
        if self.young.len() >= KEPT && !self.young.contains_key(&key) {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entries_that_were_used_last_stay_and_the_map_is_bounded() {
        let mut map = RecentMap::<u32, u32, 4>::default();
        for key in 0..100 {
            map.insert(key, key);
            assert_eq!(map.get(0), Some(&0));
            assert!(map.young.len() + map.old.len() <= 8);
            assert!(
                (key.saturating_sub(2)..=key).all(|key| map.young.contains_key(&key) || map.old.contains_key(&key))
            );
        }
        assert_eq!(map.get(50), None);
        map.insert(0, 7);
        assert_eq!(map.get(0), Some(&7));
    }
}
