//! Tests of [`RecordPlanner`], whose records have their offset as content.

use super::*;
use crate::client::records::group_size::{PREFETCH_DEPTH_BYTES, PREFETCH_DEPTH_RECORDS};
use crate::client::records::part::EntryList;
use crate::client::tables::file::BatchFile;
use crate::client::tables::file_table::FileTable;
use crate::error::ErrorKind;
use crate::ids::{FileKey, StripeId};
use crate::layout::{Profile, Stripe, StripeShape};
use crate::policy::DataFile;
use crate::policy::follower::UNBEGUN_PLACES;
use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::cell::Cell;
use std::sync::Arc;

const FILE: FileKey = FileKey::new(7, 1);

thread_local! {
    pub(super) static LOOKUPS: Cell<u64> = const { Cell::new(0) };
}

/// How often this thread has searched an order for a record.
pub(in crate::client) fn lookups_of_thread() -> u64 {
    LOOKUPS.get()
}

fn part(epoch: u64, len: u32, offsets: impl IntoIterator<Item = u64>) -> OrderPart {
    let file = BatchFile::listed(Box::default(), DataFile { key: FILE, bytes: 1 << 50 }, None);
    let mut entries = EntryList::default();
    let table = entries.add_table(&FileTable::of_files([file]).unwrap().into(), false);
    offsets.into_iter().for_each(|offset| entries.push(table, 0, Some(offset..offset + u64::from(len))));
    OrderPart { epoch, continues: false, turn_records: 1, entries }
}

/// Records of ten bytes.
fn epoch(number: u64, offsets: impl IntoIterator<Item = u64>) -> OrderPart {
    part(number, 10, offsets)
}

fn with_share(bytes: u64) -> RecordPlanner<u64> {
    let mut planner = RecordPlanner::default();
    planner.set_share(bytes);
    planner
}

/// The indexed places that are unread.
fn unread(planner: &RecordPlanner<u64>) -> Vec<u64> {
    let index = &planner.follower.index;
    index.places().filter(|&place| index.slot(place).state != SlotState::Read).collect()
}

/// Fetches what is due, and returns the offsets of each group.
fn fetch(planner: &mut RecordPlanner<u64>) -> Vec<Vec<u64>> {
    let mut groups = Vec::new();
    while planner.due_bytes().is_some() {
        let group = planner.next_group();
        group.iter().for_each(|&(place, key)| planner.fetching(place, key.offset));
        groups.push(group.iter().map(|(_, key)| key.offset).collect());
    }
    groups
}

/// Returns the epoch that the read counts for, and whether the record was prefetched.
fn read(planner: &mut RecordPlanner<u64>, offset: u64) -> Option<(u64, bool)> {
    fetch(planner);
    let ((epoch, _), content) = planner.take(planner.find(RecordKey { offset, len: 10, file: FILE })?.0)?;
    assert!(content.is_none_or(|content| content == offset));
    Some((epoch, content.is_some()))
}

#[test]
fn workers_in_turn_find_all_records_prefetched_in_a_small_window() {
    let mut planner = with_share(1000);
    planner.announce(OrderPart { turn_records: 4 * 10, ..epoch(0, 0..40_000) }).unwrap();
    for turn in (0..40_000).step_by(40) {
        for offset in [3, 1, 0, 2].into_iter().flat_map(|worker| (0..10).map(move |at| turn + 10 * worker + at)) {
            assert_eq!(read(&mut planner, offset), Some((0, true)));
        }
        assert!(planner.follower.index.places().count() as u64 <= PREFETCH_DEPTH_RECORDS);
    }
    assert_eq!((planner.follower.index.ahead_bytes(), unread(&planner).len()), (0, 0));
}

#[test]
fn a_long_window_is_indexed_in_short_steps() {
    let mut planner = with_share(1 << 30);
    let indexed = |planner: &RecordPlanner<u64>| planner.follower.index.places().end;
    planner.announce(epoch(0, 0..100_000)).unwrap();
    let mut ends = vec![0, indexed(&planner)];
    while planner.index_step() {
        ends.push(indexed(&planner));
    }
    assert!(ends.array_windows().all(|[one, next]| next - one <= PREFETCH_DEPTH_RECORDS), "{ends:?}");
    assert_eq!(indexed(&planner), COALESCING_RECORDS);
}

#[test]
fn the_first_depth_has_all_workers_and_follows_a_reader_that_skips() {
    let mut planner = with_share(1 << 20);
    planner.announce(OrderPart { turn_records: 2000, ..part(0, 100, (0..20_000).map(|at| at * 10_000)) }).unwrap();
    for place in (0..2000).chain(3500..10_000) {
        while planner.is_within_earned(1000) && planner.due_bytes().is_some() {
            planner.next_group().into_iter().for_each(|(place, key)| planner.fetching(place, key.offset));
        }
        assert!(place > 0 || planner.content(1999).is_some());
        assert!(planner.take(place).unwrap().1.is_some(), "{place}");
    }
}

#[test]
fn skipped_records_free_their_memory() {
    let mut planner = with_share(1000);
    planner.announce(epoch(0, 0..5000)).unwrap();
    (1000..1016).for_each(|offset| assert_eq!(read(&mut planner, offset), Some((0, false))));
    assert_eq!(read(&mut planner, 1016), Some((0, true)));
    assert_eq!(read(&mut planner, 5), None);
}

#[test]
fn stray_reads_far_ahead_skip_nothing() {
    let mut planner = with_share(1000);
    planner.announce(epoch(0, 0..5000)).unwrap();
    (1..40).for_each(|stray| assert_eq!(read(&mut planner, 200 + stray * 100), Some((0, false))));
    (0..200).for_each(|offset| assert_eq!(read(&mut planner, offset), Some((0, true))));
}

#[test]
fn replaced_samples_and_mosaics_do_not_move_the_workers() {
    for (every, strays) in [(50, 1), (1, 1), (1, 3)] {
        let (mut planner, mut random, mut prefetched) = (with_share(1 << 20), StdRng::seed_from_u64(1), 0);
        planner.announce(OrderPart { turn_records: 64, ..epoch(0, 0..32_768) }).unwrap();
        for at in 0..32_768 {
            let offset = at / 64 * 64 + at % 2 * 32 + at % 64 / 2;
            prefetched += u32::from(read(&mut planner, offset) == Some((0, true)));
            (0..strays)
                .filter(|_| at % every == 0)
                .for_each(|_| _ = read(&mut planner, random.random_range(0..32_768)));
        }
        assert!(prefetched >= 31_200, "{prefetched} with {strays} in {every}");
    }
}

#[test]
fn a_stray_read_leaves_its_record_for_its_turn() {
    let mut planner = with_share(1 << 20);
    planner.announce(epoch(0, 0..5000)).unwrap();
    assert_eq!(read(&mut planner, 3000), Some((0, true)));
    (0..5000).for_each(|offset| assert_eq!(read(&mut planner, offset), Some((0, true))));
}

#[test]
fn a_record_that_is_read_twice_stays_in_the_next_epoch() {
    let mut planner = with_share(1 << 20);
    (0..2).for_each(|number| planner.announce(epoch(number, 0..1000)).unwrap());
    (0..900).flat_map(|offset| [offset; 2]).for_each(|offset| assert!(read(&mut planner, offset).is_some()));
    assert_eq!(planner.progress().map(|epoch| epoch.read).collect::<Vec<_>>(), [900, 0]);
}

#[test]
fn a_reader_that_takes_every_tenth_record_is_followed() {
    let mut planner = with_share(10_000);
    planner.announce(epoch(0, 0..20_000)).unwrap();
    (0..20_000).step_by(10).for_each(|offset| assert_eq!(read(&mut planner, offset), Some((0, true))));
}

#[test]
fn a_reader_that_leaves_its_epoch_for_the_next_is_found_there() {
    let mut next: Vec<u64> = (0..2000).collect();
    next.shuffle(&mut StdRng::seed_from_u64(1));
    let mut planner = with_share(1 << 20);
    planner.announce(epoch(0, 0..2000)).unwrap();
    planner.announce(epoch(1, next.clone())).unwrap();
    next[..200].iter().for_each(|&offset| assert!(read(&mut planner, offset).is_some()));
    assert_eq!(planner.progress().map(|epoch| epoch.epoch).collect::<Vec<_>>(), [1]);
    next[200..].iter().for_each(|&offset| assert_eq!(read(&mut planner, offset), Some((1, true))));
}

#[test]
fn an_order_in_parts_is_fetched_in_the_groups_of_a_whole_one() {
    const PART: usize = 4096;
    let mut offsets: Vec<u64> = (0..10 * PART as u64).map(|number| number * 10).collect();
    offsets.chunks_mut(3 * PART).for_each(|window| window.shuffle(&mut StdRng::seed_from_u64(1)));
    let groups_with = |part_records: usize| {
        let (mut planner, mut groups) = (with_share(512 << 20), Vec::new());
        for (number, part) in offsets.chunks(part_records).enumerate() {
            planner
                .announce(OrderPart { continues: number > 0, turn_records: 300, ..epoch(0, part.to_vec()) })
                .unwrap();
        }
        // Three workers deliver their batches in reverse, also across the ends of parts.
        for &offset in offsets.chunks(300).flat_map(|turn| turn.chunks(100).rev().flatten()) {
            groups.extend(fetch(&mut planner));
            assert_eq!(read(&mut planner, offset), Some((0, true)));
        }
        let entries = offsets.len() as u64;
        assert_eq!(planner.progress().collect::<Vec<_>>(), [EpochProgress { epoch: 0, entries, read: entries }]);
        assert_eq!(planner.parts().count(), 1);
        groups
    };
    assert!(groups_with(PART) == groups_with(offsets.len()));
}

#[test]
fn an_epoch_that_begins_ends_the_one_before() {
    let mut planner = with_share(1000);
    planner.announce(epoch(0, 0..50_000)).unwrap();
    planner.announce(epoch(1, (0..50_000).rev())).unwrap();
    assert_eq!(read(&mut planner, 0), Some((0, true)));
    planner.begin(1);
    assert_eq!(read(&mut planner, 49_999), Some((1, true)));
    assert_eq!(planner.progress().collect::<Vec<_>>(), [EpochProgress { epoch: 1, entries: 50_000, read: 1 }]);
}

#[test]
fn a_reader_that_has_finished_its_epoch_keeps_it_and_is_far_from_the_next_until_that_begins() {
    let mut planner = with_share(1000);
    planner.announce(epoch(0, 0..2)).unwrap();
    planner.begin(0);
    assert_eq!([0, 1].map(|offset| read(&mut planner, offset)), [Some((0, true)); 2]);
    planner.announce(epoch(1, 2..4)).unwrap();
    assert_eq!(planner.progress().map(|epoch| epoch.read).collect::<Vec<_>>(), [2, 0]);
    let first = RecordKey { offset: 2, len: 10, file: FILE };
    assert_eq!(planner.find(first), Some((2, UNBEGUN_PLACES)));
    planner.begin(1);
    assert_eq!(planner.find(first), Some((2, 0)));
}

#[test]
fn an_epoch_in_parts_keeps_only_the_unread_ones_and_counts_all() {
    let mut planner = with_share(1000);
    let further = |number, first: u64| OrderPart { continues: true, ..epoch(number, first..first + 100) };
    assert_eq!(planner.announce(further(3, 0)).unwrap_err().kind(), ErrorKind::InvalidInput);
    planner.announce(epoch(3, 0..100)).unwrap();
    for offset in 0..1000 {
        if offset % 100 == 50 {
            planner.announce(further(3, offset + 50)).unwrap();
        }
        assert_eq!(read(&mut planner, offset), Some((3, true)));
        assert!(planner.parts().count() <= 2);
    }
    assert_eq!(planner.progress().collect::<Vec<_>>(), [EpochProgress { epoch: 3, entries: 1100, read: 1000 }]);
    assert_eq!(planner.announce(further(4, 0)).unwrap_err().kind(), ErrorKind::InvalidInput);
}

/// 4,000 records of 100 KB in runs of 40, shuffled within windows of 100 MB. Returns the mean length of the joined ranges.
fn records_per_range(share_bytes: u64) -> f64 {
    const LEN: u32 = 100_000;
    let mut random = StdRng::seed_from_u64(1);
    let mut runs: Vec<u64> = (0..100).collect();
    runs.shuffle(&mut random);
    let mut offsets: Vec<u64> = runs.iter().flat_map(|run| (0..40).map(move |at| (run * 40 + at) * 100_000)).collect();
    offsets.chunks_mut(1000).for_each(|window| window.shuffle(&mut random));
    let (mut planner, mut ranges) = (with_share(share_bytes), 0);
    planner.announce(part(0, LEN, offsets.clone())).unwrap();
    for offset in offsets {
        for mut group in fetch(&mut planner) {
            group.sort_unstable();
            ranges += group.chunk_by(|one, next| one + u64::from(LEN) == *next).count();
        }
        assert!(planner.follower.index.ahead_bytes() <= share_bytes);
        let (place, _) = planner.find(RecordKey { offset, len: LEN, file: FILE }).unwrap();
        assert_eq!(planner.take(place).unwrap().1, Some(offset));
    }
    4000.0 / ranges as f64
}

#[test]
fn a_window_within_the_coalescing_distance_is_fetched_in_whole_runs() {
    let (coalesced, without) = (records_per_range(512 << 20), records_per_range(PREFETCH_DEPTH_BYTES));
    assert!(coalesced > 20.0 && without < 1.2, "{coalesced} and {without}");
}

/// Returns how many joined ranges the groups that are due have.
fn fetch_ranges(planner: &mut RecordPlanner<u64>, len: u32) -> u64 {
    let mut ranges = 0;
    for mut group in fetch(planner) {
        group.sort_unstable();
        ranges += group.chunk_by(|one, next| one + u64::from(len) == *next).count() as u64;
    }
    ranges
}

#[test]
fn an_order_that_begins_at_the_sparse_end_of_a_window_fetches_the_next_windows_in_runs() {
    const WINDOW: usize = 16_384;
    const LEN: u32 = 12_000;
    let mut offsets: Vec<u64> = (0..4 * WINDOW as u64).map(|number| number * u64::from(LEN)).collect();
    offsets.chunks_mut(WINDOW).for_each(|window| window.shuffle(&mut StdRng::seed_from_u64(1)));
    offsets.drain(..WINDOW / 8 * 7);
    let mut planner = with_share(1 << 30);
    planner.announce(part(0, LEN, offsets.clone())).unwrap();

    let mut ranges = 0;
    for offset in offsets {
        ranges += fetch_ranges(&mut planner, LEN);
        let (place, _) = planner.find(RecordKey { offset, len: LEN, file: FILE }).unwrap();
        assert_eq!(planner.take(place).unwrap().1, Some(offset));
    }
    assert!(ranges < WINDOW as u64 / 2, "{ranges} ranges");
}

#[test]
fn each_epoch_of_a_small_dataset_is_fetched_in_long_runs() {
    const RECORDS: u64 = 20_000;
    const LEN: u32 = 20_000;
    let shuffled = |seed| {
        let mut offsets: Vec<u64> = (0..RECORDS).map(|number| number * u64::from(LEN)).collect();
        offsets.shuffle(&mut StdRng::seed_from_u64(seed));
        offsets
    };
    let mut planner = with_share(1 << 30);
    planner.announce(part(0, LEN, shuffled(0))).unwrap();
    for number in 0..3 {
        planner.begin(number);
        let mut ranges = 0;
        for (place, offset) in (0..).zip(shuffled(number)) {
            if place == RECORDS / 2 {
                planner.announce(part(number + 1, LEN, shuffled(number + 1))).unwrap();
            }
            ranges += fetch_ranges(&mut planner, LEN);
            let (place, _) = planner.find(RecordKey { offset, len: LEN, file: FILE }).unwrap();
            assert_eq!(planner.take(place).unwrap().1, Some(offset));
        }
        assert!(ranges < RECORDS / 2, "epoch {number} has {ranges} ranges");
    }
}

/// The most bytes of groups with unread records, while a rank reads its part of a full shuffle.
fn group_bytes_max(records: u64, share_bytes: u64) -> u64 {
    const LEN: u32 = 12_000;
    let mut offsets: Vec<u64> = (0..records).map(|number| number * u64::from(LEN)).collect();
    offsets.shuffle(&mut StdRng::seed_from_u64(1));
    offsets.truncate(40_000);
    let mut planner = RecordPlanner::<Arc<()>>::default();
    planner.set_share(share_bytes);
    planner.announce(part(0, LEN, offsets.clone())).unwrap();

    let mut groups = Vec::new();
    let mut records_max = 0;
    for offset in offsets {
        while planner.due_bytes().is_some() {
            let memory = Arc::new(());
            let group = planner.next_group();
            group.iter().for_each(|&(place, _)| planner.fetching(place, memory.clone()));
            groups.push((Arc::downgrade(&memory), group.len()));
            groups.retain(|(memory, _)| memory.strong_count() > 0);
            records_max = records_max.max(groups.iter().map(|(_, records)| records).sum());
        }
        let (place, _) = planner.find(RecordKey { offset, len: LEN, file: FILE }).unwrap();
        assert!(planner.take(place).unwrap().1.is_some());
    }
    records_max as u64 * u64::from(LEN)
}

#[test]
fn a_larger_budget_takes_little_more_memory_for_an_order_with_few_neighbours() {
    for records in [128_000, 320_000] {
        let small = group_bytes_max(records, PREFETCH_DEPTH_BYTES);
        let large = group_bytes_max(records, 2 << 30);
        assert!(large <= 2 * small, "{records} records: {large} against {small}");
    }
}

/// The bytes that are fetched before the first read of 2,000 shuffled files, ten in each stripe.
fn first_bytes_of_files(len: u32) -> u64 {
    let file = |number: u32| {
        let shape = StripeShape::for_content(Profile::DEFAULT, 1);
        let stripe = Stripe { id: StripeId((number / 10).into()), shape, nodes: Vec::new(), hashes: Vec::new() };
        let file = DataFile { key: FileKey::new(u64::from(number) + 1, 1), bytes: len.into() };
        BatchFile::listed(Box::default(), file, Some((Arc::new(stripe), number % 10 * len)))
    };
    let mut entries = EntryList::default();
    let table = entries.add_table(&FileTable::of_files((0..2000).map(file)).unwrap().into(), false);
    let mut numbers: Vec<u32> = (0..2000).collect();
    numbers.shuffle(&mut StdRng::seed_from_u64(1));
    numbers.into_iter().for_each(|number| entries.push(table, number, None));

    let mut planner = with_share(1 << 30);
    planner.announce(OrderPart { epoch: 0, continues: false, turn_records: 1, entries }).unwrap();
    fetch(&mut planner);
    planner.follower.index.ahead_bytes()
}

#[test]
fn only_small_files_take_their_neighbours_along() {
    assert!(first_bytes_of_files(110_000) > 2 * PREFETCH_DEPTH_BYTES);
    assert!((PREFETCH_DEPTH_BYTES / 2..PREFETCH_DEPTH_BYTES + 323_000).contains(&first_bytes_of_files(323_000)));
}

#[test]
fn the_runs_of_tiny_records_make_no_group_larger() {
    let mut offsets: Vec<u64> = (0..20_000).map(|number| number * 10).collect();
    offsets.shuffle(&mut StdRng::seed_from_u64(1));
    let mut planner = with_share(512 << 20);
    planner.announce(epoch(0, offsets.clone())).unwrap();
    let groups = fetch(&mut planner);
    assert_eq!(groups.iter().map(Vec::len).max(), Some(planner.size().records as usize));
    offsets.into_iter().for_each(|offset| assert_eq!(read(&mut planner, offset), Some((0, true))));
}

#[test]
fn each_node_keeps_its_part_of_a_group_as_the_cluster_grows() {
    const LEN: u32 = 110_000;
    for nodes in [6, 24, 36, 100] {
        let mut planner = with_share(1 << 30);
        planner.set_nodes(nodes);
        // None has a neighbour.
        let offsets = (0..30_000).map(|number| number * 1_000_000);
        planner.announce(part(0, LEN, offsets.clone())).unwrap();
        let mut groups = Vec::new();
        for offset in offsets.take(25_000) {
            planner.set_share(1 << 30);
            groups.extend(fetch(&mut planner).iter().map(|group| group.len() as u64));
            let (place, _) = planner.find(RecordKey { offset, len: LEN, file: FILE }).unwrap();
            assert_eq!(planner.take(place).unwrap().1, Some(offset));
        }
        assert!(groups[0] < 80 && groups[groups.len() - 1] >= 9 * nodes, "{nodes} nodes: {groups:?}");
    }
}

proptest! {
    #[test]
    fn the_accounts_hold_after_any_steps(
        share_bytes in prop::sample::select(vec![1000, 1 << 30]),
        steps in prop::collection::vec((0u8..10, 0u64..4, 1u64..300), 1..80),
    ) {
        let mut planner = with_share(share_bytes);
        for (step, number, value) in steps {
            let announced = epoch(number, (0..value).map(|at| at * 7 % 200));
            match step {
                0 => planner.announce(announced).unwrap(),
                1 => drop(planner.announce(OrderPart { continues: true, ..announced })),
                2 => planner.begin(number),
                3 => planner.forget_from(number),
                _ => drop(read(&mut planner, value)),
            }
            let index = &planner.follower.index;
            let fetched = index.places().filter(|&place| index.slot(place).content.is_some()).count();
            prop_assert_eq!(index.ahead_bytes(), 10 * fetched as u64);
            for place in unread(&planner) {
                let slot = index.slot(place);
                let (part, at) = planner.part_at(place).unwrap();
                prop_assert_eq!(part.entries.entry(at).0, slot.key);
                prop_assert_eq!(slot.state == SlotState::Offered, slot.content.is_some());
                prop_assert!(index.places_of(slot.key).any(|other| other == place));
            }
        }
    }
}

#[test]
fn a_reader_is_found_beyond_the_indexed_places_and_another_order_is_not_followed() {
    let keys: Vec<FileKey> = (1..=20_000).map(|ino| FileKey::new(ino, 1)).collect();
    let files = keys.iter().map(|&key| BatchFile::listed(Box::default(), DataFile { key, bytes: 10 }, None));
    let mut entries = EntryList::default();
    let table = entries.add_table(&FileTable::of_files(files).unwrap().into(), false);
    (0..20_000).for_each(|number| entries.push(table, number, None));
    let mut planner = with_share(1000);
    planner.announce(OrderPart { epoch: 0, continues: false, turn_records: 1, entries }).unwrap();
    fetch(&mut planner);

    planner.seek(&keys.iter().copied().step_by(20).collect::<Vec<_>>());
    assert_eq!(planner.progress().next().unwrap().read, 0);
    planner.seek(&keys[15_000..15_064]);
    assert_eq!(planner.progress().next().unwrap().read, 15_064);
    fetch(&mut planner);
    let (place, _) = planner.find(RecordKey::new(keys[15_064], &(0..10))).unwrap();
    assert!(planner.content(place).is_some());
}

#[test]
fn little_of_an_epoch_is_fetched_before_it_begins() {
    let mut planner = with_share(1 << 30);
    for number in 0..2 {
        planner.announce(epoch(number, (0..800).map(|at| at * 10))).unwrap();
    }
    planner.begin(0);
    assert_eq!(fetch(&mut planner).concat().len(), 800 + 100);
    planner.begin(1);
    assert_eq!(fetch(&mut planner).concat().len(), 700);
}
