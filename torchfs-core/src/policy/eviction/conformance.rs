//! The conformance suite of [`EvictionPolicy`]. Call [`run`] in a test of each implementation.

use super::{CacheEvent, EvictionPolicy, NextUse};
use crate::ids::FileKey;
use crate::ids::{InodeId, Version};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;

/// Checks the contract over many short histories.
///
/// # Panics
/// If the policy breaks it.
pub fn run(new: &dyn Fn() -> Box<dyn EvictionPolicy>) {
    knows_only_what_was_added(new().as_mut());
    for seed in 0..200 {
        let victims = history(new().as_mut(), seed);
        assert_eq!(victims, history(new().as_mut(), seed), "the same events led to other victims");
    }
}

fn key(number: u64) -> FileKey {
    FileKey { ino: InodeId(number), version: Version(1) }
}

fn knows_only_what_was_added(policy: &mut dyn EvictionPolicy) {
    assert_eq!(policy.victim(&|_| false), None, "nothing was added");
    policy.note(CacheEvent::Used(key(9)));
    policy.note(CacheEvent::NextUse(key(9), NextUse::At(3)));
    policy.note(CacheEvent::Removed(key(9)));
    assert_eq!(policy.victim(&|_| false), None, "it was never added");
}

/// Runs random events, and checks the victim after each. Returns the victims, for comparison.
fn history(policy: &mut dyn EvictionPolicy, seed: u64) -> Vec<Option<FileKey>> {
    let mut random = StdRng::seed_from_u64(seed);
    let (mut held, mut protected, mut victims) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
    for step in 0..300 {
        let key = key(random.random_range(0..20));
        match random.random_range(0..6) {
            0 | 1 if held.insert(key) => policy.note(CacheEvent::Added(key)),
            // Each place belongs to one entry.
            2 => policy.note(CacheEvent::NextUse(key, NextUse::At(step * 20 + key.ino.0))),
            3 => policy.note(CacheEvent::NextUse(key, [NextUse::Read, NextUse::Unknown][random.random_range(0..2)])),
            4 if held.contains(&key) => {
                let is_evictable = protected.remove(&key);
                if !is_evictable {
                    protected.insert(key);
                }
                policy.set_evictable(key, is_evictable);
            }
            5 if held.len() > 12 => remove(policy, &mut held, &protected),
            _ => policy.note(CacheEvent::Used(key)),
        }
        let victim = policy.victim(&|key| protected.contains(&key));
        let valid = |victim: &FileKey| held.contains(victim) && !protected.contains(victim);
        assert!(victim.as_ref().is_none_or(valid), "{victim:?} is not in the cache, or protected");
        assert_eq!(
            victim.is_some(),
            held.difference(&protected).next().is_some(),
            "there is a victim whenever one exists"
        );
        let candidates: Vec<FileKey> = policy.candidates().collect();
        let distinct: BTreeSet<FileKey> = candidates.iter().copied().collect();
        assert_eq!(candidates.len(), distinct.len(), "no entry is a candidate twice");
        assert_eq!(&distinct | &protected, held, "the candidates are what is there, at least if it is evictable");
        if let Some(victim) = victim {
            policy.set_evictable(victim, false);
            policy.set_evictable(victim, true);
            assert!(policy.candidates().eq(candidates), "a file that was in use returns to its position");
        }
        victims.push(victim);
    }
    victims
}

fn remove(policy: &mut dyn EvictionPolicy, held: &mut BTreeSet<FileKey>, protected: &BTreeSet<FileKey>) {
    if let Some(victim) = policy.victim(&|key| protected.contains(&key)) {
        policy.note(CacheEvent::Removed(victim));
        held.remove(&victim);
        assert_ne!(policy.victim(&|key| protected.contains(&key)), Some(victim), "it was removed");
    }
}
