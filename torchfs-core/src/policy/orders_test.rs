//! Several orders in one cache of 200 files. A fetch ends at once, so each file that is missing was not prefetched.

use crate::ErrorKind;
use crate::ids::FileKey;
use crate::policy::eviction::EvictionKind;
use crate::policy::prefetch::Prefetch;
use crate::policy::{DataFile, Dataset, ENTRIES_MAX, InsertCause, OrderName, PinSet, ResidencyEngine, Schedule};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::ops::Range;
use std::sync::Arc;

const FILES: u32 = 1000;
const CACHE_BYTES: u64 = 200;

struct OrdersRig {
    cache: ResidencyEngine<()>,
    dataset: Arc<Dataset>,
    misses: u32,
    fetches: u32,
}

fn name(text: &str) -> OrderName {
    OrderName::new(text).expect("a name")
}

fn shuffled(files: Range<u32>, seed: u64) -> Vec<u32> {
    let mut order: Vec<u32> = files.collect();
    order.shuffle(&mut StdRng::seed_from_u64(seed));
    order
}

impl OrdersRig {
    fn new() -> OrdersRig {
        OrdersRig::with_sizes(|_| 1)
    }

    fn with_sizes(bytes: impl Fn(u32) -> u64) -> OrdersRig {
        let files = (0..FILES).map(|at| DataFile { key: FileKey::new(u64::from(at) + 1, 1), bytes: bytes(at) });
        let cache =
            ResidencyEngine::new(CACHE_BYTES, EvictionKind::Schedule.policy(), Prefetch::Auto, PinSet::default());
        OrdersRig { cache, dataset: Dataset::new(files.collect()).expect("a dataset"), misses: 0, fetches: 0 }
    }

    fn schedule(&self, epoch: u64, order: &[u32]) -> Schedule {
        Schedule::new(epoch, self.dataset.clone(), order.to_vec()).expect("an order")
    }

    fn announce(&mut self, of: &str, epoch: u64, order: &[u32]) {
        self.cache.announce_named(&name(of), self.schedule(epoch, order)).expect("announced");
        self.replan();
    }

    fn replan(&mut self) {
        self.cache.replan(self.cache.keys().collect::<Vec<_>>());
        self.prefetch();
    }

    fn prefetch(&mut self) {
        while self.cache.next_fetch(CACHE_BYTES / 4, |_| ()).is_some() {
            self.fetches += 1;
        }
    }

    fn read(&mut self, files: &[u32]) {
        for &file in files {
            let file = self.dataset.files()[file as usize];
            if self.cache.get(file.key).is_none() {
                self.misses += 1;
                self.cache.insert(file, InsertCause::Read, ());
                self.cache.hold(file.key);
                self.cache.reserve(file.key, file.bytes);
                self.cache.release(file.key);
            }
            self.cache.used(file.key);
            let changed = self.cache.opened(file).keys(self.cache.keys());
            self.cache.replan(changed);
            self.prefetch();
        }
    }

    fn progress(&self, of: &str) -> Vec<(u64, u64)> {
        let timelines = self.cache.timelines().filter(|(other, _)| *other == Some(&name(of)));
        timelines.flat_map(|(_, timeline)| timeline.progress()).map(|epoch| (epoch.epoch, epoch.read)).collect()
    }
}

#[test]
fn jobs_over_the_same_files_advance_at_their_own_paces() {
    let (mut rig, fast, slow) = (OrdersRig::new(), shuffled(0..FILES, 1), shuffled(0..FILES, 2));
    rig.announce("fast", 0, &fast);
    rig.announce("slow", 7, &slow);
    for (fast, slow) in fast.chunks(10).zip(slow.chunks(2)) {
        rig.read(fast);
        rig.read(slow);
    }
    assert_eq!((rig.progress("fast"), rig.progress("slow")), (vec![(0, 1000)], vec![(7, 200)]));
    assert_eq!(rig.misses, 0);
    assert!(rig.fetches < 1200, "files that both need soon are fetched once: {}", rig.fetches);
}

#[test]
fn ranks_with_the_same_order_both_advance_and_fetch_each_file_once() {
    let (mut rig, order) = (OrdersRig::new(), shuffled(0..FILES, 1));
    rig.announce("a", 0, &order);
    rig.announce("b", 0, &order);
    order.chunks(8).for_each(|batch| rig.read(&batch.repeat(2)));
    assert_eq!((rig.progress("a"), rig.progress("b")), (vec![(0, 1000)], vec![(0, 1000)]));
    assert_eq!((rig.misses, rig.fetches), (0, FILES));
}

#[test]
fn training_resumes_after_validation_and_after_any_number_of_other_opens() {
    let (mut rig, train, valid) = (OrdersRig::new(), shuffled(0..600, 1), (600..900).collect::<Vec<_>>());
    rig.announce("train", 0, &train);
    for part in train.chunks(150) {
        rig.announce("valid", 0, &valid);
        rig.read(part);
        rig.read(&valid);
        assert_eq!(std::mem::take(&mut rig.misses), 0);
        (0..12).for_each(|seed| rig.read(&shuffled(900..FILES, seed)));
        rig.misses = 0;
    }
    assert_eq!(rig.progress("train"), [(0, 600)]);
}

#[test]
fn an_order_without_a_name_is_followed_beside_named_ones() {
    let (mut rig, plain, named) = (OrdersRig::new(), shuffled(0..FILES, 1), shuffled(0..FILES, 2));
    rig.cache.announce(rig.schedule(0, &plain)).expect("announced");
    rig.announce("named", 0, &named);
    plain.chunks(5).zip(named.chunks(5)).for_each(|(plain, named)| rig.read(&[plain, named].concat()));
    assert_eq!(rig.misses, 0);
    assert_eq!(rig.cache.timeline().progress().map(|epoch| epoch.read).sum::<u64>(), 1000);
}

#[test]
fn an_epoch_that_ends_early_is_removed_and_the_last_epoch_takes_the_name_with_it() {
    let (mut rig, first, second) = (OrdersRig::new(), shuffled(0..FILES, 1), shuffled(0..FILES, 2));
    rig.announce("train", 0, &first);
    rig.announce("train", 1, &second);
    rig.read(&first[..500]);
    rig.cache.forget_named(&name("train"), |epoch| epoch < 1);
    rig.replan();
    rig.read(&second);
    assert_eq!((rig.misses, rig.progress("train")), (0, vec![(1, 1000)]));
    rig.cache.forget_named(&name("train"), |_| true);
    assert_eq!(rig.cache.timelines().count(), 1);
}

#[test]
fn a_rank_that_has_not_begun_its_next_epoch_takes_no_opens_of_another() {
    let mut rig = OrdersRig::new();
    rig.announce("early", 0, &[0, 1, 2]);
    rig.cache.begin_epoch(&name("early"), 0);
    rig.announce("early", 1, &[5, 4, 3]);
    rig.announce("late", 0, &[3, 4, 5]);
    rig.read(&[0, 1, 2, 5, 4, 3]);
    assert_eq!((rig.progress("early"), rig.progress("late")), (vec![(0, 3), (1, 0)], vec![(0, 3)]));
}

#[test]
fn each_worker_has_its_next_shard_even_if_it_opens_shards_twice() {
    let mut rig = OrdersRig::with_sizes(|_| 30);
    let epochs = [shuffled(0..28, 1), shuffled(0..28, 2)];
    for (epoch, order) in (0..).zip(&epochs) {
        rig.announce("worker 0", epoch, &order[..14]);
        rig.announce("worker 1", epoch, &order[14..]);
    }
    for order in &epochs {
        for shard in (0..14).flat_map(|at| [order[at], order[14 + at]]) {
            let key = rig.dataset.files()[shard as usize].key;
            assert!(rig.cache.get(key).is_some(), "shard {shard} is missed");
            rig.cache.hold(key);
            rig.read(&[shard, shard]);
            rig.cache.release(key);
        }
    }
    assert_eq!((rig.progress("worker 0"), rig.progress("worker 1")), (vec![(1, 14)], vec![(1, 14)]));
    assert_eq!(rig.misses, 0);
}

#[test]
#[ignore = "long tier"]
fn a_file_without_room_does_not_stop_other_orders() {
    let mut rig = OrdersRig::with_sizes(|at| if at == 0 { CACHE_BYTES } else { 1 });
    let (held, order) = (rig.dataset.files()[1].key, shuffled(2..FILES, 1));
    rig.read(&[1]);
    rig.cache.hold(held);
    rig.announce("large", 0, &[0]);
    rig.announce("small", 0, &order);
    rig.read(&order);
    assert_eq!(rig.misses, 1);
}

#[test]
#[ignore = "long tier"]
fn names_and_entries_are_limited_for_all_orders_together() {
    let mut rig = OrdersRig::new();
    for number in 0..1024 {
        rig.cache.announce_named(&name(&number.to_string()), rig.schedule(0, &[1])).expect("fits");
    }
    let error = rig.cache.announce_named(&name("more"), rig.schedule(0, &[1])).expect_err("too many names");
    assert_eq!(error.kind(), ErrorKind::TooLarge);
    rig.cache.announce_named(&name("1"), rig.schedule(1, &[1])).expect("the name is known");
    let most = rig.schedule(0, &vec![0; ENTRIES_MAX - 1000]);
    assert_eq!(rig.cache.announce(most).expect_err("too many entries").kind(), ErrorKind::TooLarge);
    assert!(OrderName::new("").is_err() && OrderName::new(&"x".repeat(201)).is_err());
}
