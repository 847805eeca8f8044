//! Random sequences of calls, after each of which the sums must be right and the limit must hold.

use super::*;
use crate::policy::eviction::EvictionKind;
use crate::policy::{Dataset, Schedule};
use proptest::prelude::*;
use std::sync::Arc;

const LIMIT_BYTES: u64 = 100;

#[derive(Clone, Copy, Debug)]
enum Call {
    Read { file: u64, version: u64 },
    Close(u64),
    Prefetch,
    FailFetch,
    Warm(u64),
    Announce(u64),
    Pin(u64),
    Evict(u64),
}

fn call() -> impl Strategy<Value = Call> {
    let file = || 0..20u64;
    prop_oneof![
        6 => (file(), 1..3u64).prop_map(|(file, version)| Call::Read { file, version }),
        4 => file().prop_map(Call::Close),
        6 => Just(Call::Prefetch),
        1 => Just(Call::FailFetch),
        3 => file().prop_map(Call::Warm),
        1 => any::<u64>().prop_map(Call::Announce),
        1 => file().prop_map(Call::Pin),
        1 => (0..LIMIT_BYTES).prop_map(Call::Evict),
    ]
}

fn file(number: u64, version: u64) -> DataFile {
    DataFile { key: FileKey { ino: InodeId(number + 1), version: Version(version) }, bytes: 1 + number * 7 % 30 }
}

/// A cache whose files are all stored as soon as they are added.
struct Harness {
    cache: ResidencyEngine<()>,
    dataset: Arc<Dataset>,
    open: Vec<FileKey>,
    fetched: Option<DataFile>,
}

impl Harness {
    fn new(eviction: EvictionKind) -> Harness {
        let dataset = Dataset::new((0..20).map(|number| file(number, 1)).collect()).expect("a dataset");
        let cache = ResidencyEngine::new(LIMIT_BYTES, eviction.policy(), Prefetch::Schedule, PinSet::default());
        Harness { cache, dataset, open: Vec::new(), fetched: None }
    }

    fn replan(&mut self) {
        let keys: Vec<FileKey> = self.cache.keys().collect();
        self.cache.replan(keys.iter().copied());
        keys.into_iter().for_each(|key| self.cache.update_pin(key));
    }

    fn run(&mut self, call: Call) {
        match call {
            Call::Read { file: number, version } => self.read(file(number, version)),
            Call::Close(number) => {
                if let Some(at) = self.open.iter().position(|key| key.ino == InodeId(number + 1)) {
                    let key = self.open.swap_remove(at);
                    if self.cache.release(key) == 0 {
                        self.cache.remove_empty(key);
                    }
                }
            }
            Call::Prefetch => self.fetched = self.cache.next_fetch(LIMIT_BYTES, |_| ()).map(|fetch| fetch.file),
            Call::FailFetch => {
                if let Some(file) = self.fetched.take().filter(|file| self.is_untouched(file.key)) {
                    self.cache.hold(file.key);
                    self.cache.fetch_failed(file.key, file.bytes);
                    assert!(self.cache.get(file.key).is_none(), "nothing of it is there");
                }
            }
            Call::Warm(number) => {
                let file = file(number, 1);
                let is_new = self.cache.get(file.key).is_none() && !self.cache.is_replaced(file.key);
                if is_new && self.cache.make_room_for_warmed(file, file.bytes, |_| false).is_some() {
                    self.cache.insert(file, InsertCause::Warmed, ());
                    self.cache.add_bytes(file.key, file.bytes);
                }
            }
            Call::Announce(seed) => {
                let order = (0..20).map(|at| ((seed >> at) % 20) as u32).collect();
                let schedule = Schedule::new(seed % 3, self.dataset.clone(), order).expect("a schedule");
                self.cache.announce(schedule).expect("announced");
                self.replan();
            }
            Call::Pin(number) => {
                let pinned = Dataset::new(vec![file(number, 1)]).expect("a dataset");
                self.cache.set_pins(PinSet::new(&pinned, LIMIT_BYTES));
                self.replan();
            }
            Call::Evict(bytes) => drop(self.cache.evict(bytes)),
        }
    }

    fn is_untouched(&self, key: FileKey) -> bool {
        self.cache.get(key).is_some_and(|resident| resident.is_unread() && resident.users == 0)
    }

    fn read(&mut self, file: DataFile) {
        if self.cache.get(file.key).is_some() {
            self.cache.used(file.key);
        } else {
            self.cache.insert(file, InsertCause::Read, ());
        }
        self.cache.hold(file.key);
        self.open.push(file.key);
        if self.cache.get(file.key).is_some_and(|resident| resident.reserved_bytes == 0) {
            self.cache.reserve(file.key, file.bytes);
        }
        let changed = self.cache.opened(file).keys(self.cache.keys());
        self.cache.replan(changed);
    }

    fn check(&self) {
        let files = self.cache.files.values();
        let sum = files.fold(Usage::default(), |sum, file| sum.combine(file.usage(), |sum, part| sum + part));
        assert_eq!(self.cache.usage(), sum);
        assert!(sum.bytes <= LIMIT_BYTES, "{sum:?}");
        assert!(self.open.iter().all(|&key| self.cache.get(key).is_some()), "an open file was evicted");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    #[ignore = "long tier"]
    fn sums_are_right_the_limit_holds_and_open_files_stay(calls in prop::collection::vec(call(), 1..100)) {
        for eviction in EvictionKind::ALL {
            let mut harness = Harness::new(eviction);
            for &call in &calls {
                harness.run(call);
                harness.check();
            }
        }
    }
}

#[test]
fn a_file_stays_while_its_decoder_opens_it_again() {
    let files: Vec<_> = (0..400).map(|number| DataFile { bytes: 1, ..file(number, 1) }).collect();
    let (mut harness, mut misses) = (Harness::new(EvictionKind::Schedule), 0);
    let dataset = Dataset::new(files.clone()).expect("a dataset");
    harness.cache.announce(Schedule::new(0, dataset, (0..400).collect()).expect("an order")).expect("announced");
    for file in files.into_iter().flat_map(|file| [file; 3]) {
        while harness.cache.next_fetch(10 * LIMIT_BYTES, drop).is_some() {}
        misses += u32::from(harness.cache.get(file.key).is_none());
        let changed = harness.cache.opened(file).keys(harness.cache.keys());
        harness.cache.replan(changed);
    }
    assert!(misses <= 8, "{misses}");
}

#[test]
fn a_search_for_victims_passes_no_file_that_is_in_use_or_pinned() {
    for eviction in EvictionKind::ALL {
        let mut cache = ResidencyEngine::new(u64::MAX, eviction.policy(), Prefetch::Schedule, PinSet::Unknown);
        let keys: Vec<FileKey> = (0..1000).map(|number| file(number, 1).key).collect();
        let (protected, free) = keys.split_at(990);
        (0..1000).for_each(|number| cache.insert(file(number, 1), InsertCause::Read, ()));
        let (held, pinned) = protected.split_at(500);
        let before = cache.next_victims(usize::MAX);

        held.iter().for_each(|&key| cache.hold(key));
        pinned.iter().for_each(|&key| cache.pin_found(key));
        let mut candidates: Vec<FileKey> = cache.eviction.candidates().collect();
        candidates.sort_unstable();
        assert_eq!(candidates, free, "{eviction}");

        held.iter().for_each(|&key| _ = cache.release(key));
        cache.set_pins(PinSet::default());
        pinned.iter().for_each(|&key| cache.update_pin(key));
        assert_eq!(cache.next_victims(usize::MAX), before, "{eviction}: each returns to its position");
    }
}
