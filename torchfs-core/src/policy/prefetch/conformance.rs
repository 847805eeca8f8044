//! The conformance suite of [`PrefetchPolicy`]. Call [`run`] in a test of each implementation.

use super::{AHEAD_PART, CacheView, FetchCandidate, PrefetchEvent, PrefetchPolicy};
use crate::ids::FileKey;
use crate::policy::timeline::{DataFile, Dataset, Schedule, Timeline};
use rand::rngs::StdRng;
use rand::seq::{IteratorRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;

const FILES: u32 = 60;
const LIMIT_BYTES: u64 = 4000;
const VIEW: CacheView<'_> =
    CacheView { is_held: &|_| false, limit_bytes: LIMIT_BYTES, ahead_bytes_max: LIMIT_BYTES / AHEAD_PART };

/// Checks the contract over many short histories, with and without announced orders.
///
/// # Panics
/// If the policy breaks it.
pub fn run(new: &dyn Fn() -> Box<dyn PrefetchPolicy>) {
    for seed in 0..20 {
        let chosen = history(new().as_mut(), seed);
        assert_eq!(chosen, history(new().as_mut(), seed), "the same events led to other files");
    }
}

/// Reads three epochs, and checks each choice. Returns the choices, for comparison.
fn history(policy: &mut dyn PrefetchPolicy, seed: u64) -> Vec<FetchCandidate> {
    let length = |number| [0, LIMIT_BYTES + 1].get(number as usize % 20).copied().unwrap_or(100);
    let file = |number: u64| DataFile { key: FileKey::new(number, 1), bytes: length(number) };
    let files: Vec<DataFile> = (1..=FILES.into()).map(file).collect();
    let (dataset, mut order) = (Dataset::new(files.clone()).expect("has no file twice"), Vec::from_iter(0..FILES));
    let (mut random, timeline) = (StdRng::seed_from_u64(seed), &mut Timeline::default());
    let (mut held, mut chosen) = (BTreeSet::new(), Vec::new());
    policy.note(PrefetchEvent::Listed { first: 0, files: &files }, timeline);
    for epoch in 0..3 {
        if seed.is_multiple_of(2) {
            order.shuffle(&mut random);
            let schedule = Schedule::new(epoch, dataset.clone(), order.clone()).expect("is valid");
            timeline.announce(schedule).expect("is short");
        }
        for opened in order.iter().map(|&index| files[index as usize]) {
            for _ in 0..random.random_range(0..4) {
                let view = CacheView { is_held: &|key| held.contains(&key), ..VIEW };
                let Some(next) = policy.next(timeline, &view) else { break };
                assert_eq!(policy.next(timeline, &view), Some(next), "asking has changed the choice");
                assert!(files.contains(&DataFile { key: next.key, bytes: next.bytes }), "{next:?} is no known file");
                assert!((1..=LIMIT_BYTES).contains(&next.bytes), "{next:?} is empty, or larger than the cache");
                assert!(held.insert(next.key), "{next:?} is cached");
                policy.note(PrefetchEvent::Started(&next), timeline);
                if random.random_ratio(1, 10) {
                    held.remove(&next.key);
                    policy.note(PrefetchEvent::Failed(next.key), timeline);
                    policy.note(PrefetchEvent::Removed(next.key), timeline);
                    let view = CacheView { is_held: &|key| held.contains(&key), ..VIEW };
                    assert_ne!(
                        policy.next(timeline, &view),
                        Some(next),
                        "a failed fetch would be repeated without end"
                    );
                }
                chosen.push(next);
            }
            held.insert(opened.key);
            timeline.opened(opened.key);
            policy.note(PrefetchEvent::Opened(opened), timeline);
            while let Some(victim) = held.iter().copied().choose(&mut random).filter(|_| held.len() > 30) {
                held.remove(&victim);
                policy.note(PrefetchEvent::Removed(victim), timeline);
            }
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use crate::policy::prefetch::Prefetch;

    #[test]
    fn all_policies_conform() {
        Prefetch::ALL.into_iter().for_each(|prefetch| super::run(&|| prefetch.policy()));
    }
}
