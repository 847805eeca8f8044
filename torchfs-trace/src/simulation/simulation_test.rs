//! What the policies achieve over epochs, compared with the optimum.

use super::*;
use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use torchfs_core::policy::interleave;

const FILES: usize = 2000;
const FILE_BYTES: u64 = 65_536;
const CACHE_PERCENTS: [u64; 4] = [5, 25, 50, 75];

/// Fetches take four opens, and eight run at a time.
const FETCHING: SimulationSettings = SimulationSettings {
    cache_bytes: 0,
    eviction: EvictionKind::Schedule,
    prefetch: Prefetch::Schedule,
    announce: AnnouncementPolicy::AtStart,
    fetch_ticks: 4,
    fetches_max: 8,
};

fn equal() -> Vec<u64> {
    vec![FILE_BYTES; FILES]
}

/// Sizes from a hundred to a hundred thousand bytes, most of them small.
fn unequal(seed: u64) -> Vec<u64> {
    let mut random = StdRng::seed_from_u64(seed);
    (0..FILES).map(|_| 10f64.powf(random.random_range(2.0..5.0)) as u64).collect()
}

fn cache_bytes(workload: &Workload, percent: u64) -> u64 {
    workload.dataset().bytes() * percent / 100
}

fn run(workload: &Workload, settings: SimulationSettings) -> SimulationReport {
    simulate(workload, &settings).expect("simulated")
}

/// Workers of uneven speed. At each step a random one continues, and none gets more than three files ahead of another.
fn uneven_workers(workload: &Workload, workers: usize, batch: usize, seed: u64) -> Workload {
    const LEAD: usize = 3;
    let mut random = StdRng::seed_from_u64(seed);
    let epochs = workload.epochs().iter().map(|epoch| {
        let mut queues = vec![VecDeque::new(); workers];
        epoch.announced.chunks(batch).enumerate().for_each(|(number, files)| queues[number % workers].extend(files));
        let (mut done, mut opened) = (vec![0; workers], Vec::new());
        while opened.len() < epoch.announced.len() {
            let worker = random.random_range(0..workers);
            let slowest = (0..workers).filter(|&other| !queues[other].is_empty()).map(|other| done[other]).min();
            if slowest.is_some_and(|slowest| done[worker] < slowest + LEAD)
                && let Some(file) = queues[worker].pop_front()
            {
                done[worker] += 1;
                opened.push(file);
            }
        }
        WorkloadEpoch { announced: interleave(&epoch.announced, workers, batch), opened }
    });
    Workload::new(workload.dataset().clone(), epochs.collect()).expect("a workload")
}

fn assert_near_optimum(workload: &Workload, settings: SimulationSettings) {
    let sizes = workload.dataset().files().iter().map(|file| file.bytes);
    let (shortest, longest) = (sizes.clone().min().unwrap_or(0), sizes.max().unwrap_or(0));
    let least = (workload.dataset().bytes() - settings.cache_bytes) as f64;
    // Files of different sizes do not fill the cache to the last byte.
    let allowed = 1.01 + (longest - shortest) as f64 / least;
    let report = run(workload, settings);
    for (number, epoch) in report.epochs.iter().enumerate() {
        // The first files of an order that is announced when they are opened cannot be in the cache.
        let first = if settings.announce == AnnouncementPolicy::AtStart { settings.fetches_max as u64 } else { 0 };
        let waited = epoch.opens - epoch.hits;
        let what = format!("epoch {number}: {waited} of {} opens are no hits", epoch.opens);
        assert_with((waited.saturating_sub(first) as f64) <= 0.01 * epoch.opens as f64, &what, settings);
        assert_with(epoch.wasted == 0, &format!("epoch {number}: {} files left unread", epoch.wasted), settings);
        if number > 0 {
            let over = epoch.storage_bytes as f64 / least;
            assert_with(over <= allowed, &format!("epoch {number} fetches {over:.4} of the least"), settings);
        }
    }
}

fn assert_with(holds: bool, what: &str, settings: SimulationSettings) {
    assert!(holds, "{what} with {settings:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    #[ignore = "long tier"]
    fn announced_random_orders_are_read_from_the_cache_and_fetched_hardly_more_than_once(
        seed in 0u64..1000,
        percent in prop::sample::select(&CACHE_PERCENTS[..]),
        announce in prop::sample::select(&[AnnouncementPolicy::AtStart, AnnouncementPolicy::OneAhead][..]),
        workers in 1usize..=4,
        is_unequal in any::<bool>(),
    ) {
        let sizes = if is_unequal { unequal(seed) } else { equal() };
        let shuffled = Workload::shuffled(&sizes, 4, seed).expect("a workload");
        let workload = uneven_workers(&shuffled, workers, 8, seed);
        assert_near_optimum(&workload, SimulationSettings { cache_bytes: cache_bytes(&workload, percent), announce, ..FETCHING });
    }
}

#[test]
#[ignore = "long tier"]
fn unannounced_workers_are_detected() {
    for (workers, batch) in [(2, 32), (4, 16), (3, 5)] {
        let shuffled = Workload::shuffled(&equal(), 4, 5).expect("a workload").interleaved(workers, batch);
        for percent in CACHE_PERCENTS {
            let cache_bytes = cache_bytes(&shuffled, percent);
            let total = run(&shuffled, SimulationSettings { cache_bytes, ..FETCHING }).total_from(1);
            let over = total.storage_bytes as f64 / total.optimum_bytes as f64;
            // The smallest cache does not hold the files between the workers.
            let expected = if percent == 5 { 0.95 } else { 0.985 };
            assert!(total.hit_rate() > expected && over < 1.01, "{workers}x{batch}, {percent} %: {total:?}");
        }
    }
}

#[test]
#[ignore = "long tier"]
fn every_eviction_policy_reaches_the_bound_when_the_order_is_announced() {
    let workload = Workload::shuffled(&equal(), 3, 11).expect("a workload");
    for eviction in EvictionKind::ALL {
        for percent in [5, 50] {
            assert_near_optimum(
                &workload,
                SimulationSettings { cache_bytes: cache_bytes(&workload, percent), eviction, ..FETCHING },
            );
        }
    }
}

#[test]
fn keeping_what_is_needed_soonest_is_the_optimum_when_the_next_epoch_is_known() {
    let workload = Workload::shuffled(&equal(), 4, 2).expect("a workload");
    for percent in CACHE_PERCENTS {
        let settings = SimulationSettings {
            cache_bytes: cache_bytes(&workload, percent),
            prefetch: Prefetch::None,
            announce: AnnouncementPolicy::OneAhead,
            ..FETCHING
        };
        let total = run(&workload, settings).total_from(1);
        let over = total.storage_bytes as f64 / total.optimum_bytes as f64;
        assert!((1.0..1.005).contains(&over), "{percent} %: {over}");
    }
}

/// The case of the paper: its hit rates are 92.2, 99, 98.7 and 98.5 % with 5, 25, 50 and 75 % of the files cached.
#[test]
#[ignore = "long tier"]
fn readers_in_order_are_served_without_hints() {
    let workload = Workload::sequential(&equal(), 3).expect("a workload");
    for percent in CACHE_PERCENTS {
        let (cache_bytes, announce) = (cache_bytes(&workload, percent), AnnouncementPolicy::Never);
        let (eviction, prefetch) = (EvictionKind::Fifo, Prefetch::Sequential);
        let report = run(&workload, SimulationSettings { cache_bytes, eviction, prefetch, announce, ..FETCHING });
        for epoch in report.epochs {
            assert!(epoch.hit_rate() >= 0.99 && epoch.wasted == 0, "{percent} %: {epoch:?}");
            assert_eq!(epoch.storage_bytes, workload.dataset().bytes(), "each file once");
        }
        for eviction in [EvictionKind::Fifo, EvictionKind::Schedule] {
            let settings = SimulationSettings { cache_bytes, eviction, prefetch: Prefetch::Auto, announce, ..FETCHING };
            let total = run(&workload, settings).total_from(0);
            assert!(total.hit_rate() >= 0.99, "{eviction}, {percent} %: {total:?}");
            let all = 3 * workload.dataset().bytes();
            assert!(total.storage_bytes * 100 <= all * 101, "{eviction}, {percent} %: {total:?}");
        }
    }
}

/// Prefetching must not make random orders without announcements worse.
#[test]
#[ignore = "long tier"]
fn random_orders_without_hints_are_no_worse_than_without_prefetch() {
    let shuffled = Workload::shuffled(&equal(), 4, 3).expect("a workload");
    let by_chunks: Vec<Vec<u32>> = (0..4).map(|epoch| chunked(20, epoch)).collect();
    let by_chunks = Workload::of_orders(shuffled.dataset().clone(), by_chunks).expect("a workload");
    // Prefetching helps readers of runs, until they move to another run.
    for (workload, over_max) in [(&shuffled, 1.01), (&by_chunks, 1.02)] {
        for (percent, eviction) in
            CACHE_PERCENTS.into_iter().flat_map(|c| EvictionKind::ALL.map(|eviction| (c, eviction)))
        {
            let settings = SimulationSettings {
                cache_bytes: cache_bytes(workload, percent),
                eviction,
                announce: AnnouncementPolicy::Never,
                prefetch: Prefetch::None,
                ..FETCHING
            };
            let without = run(workload, settings).total_from(0);
            for prefetch in [Prefetch::Sequential, Prefetch::History, Prefetch::Auto] {
                let with = run(workload, SimulationSettings { prefetch, ..settings }).total_from(0);
                let over = with.storage_bytes as f64 / without.storage_bytes as f64;
                let lost = without.hit_rate() - with.hit_rate();
                assert!(over <= over_max && lost <= 0.01, "{prefetch}, {eviction}, {percent} %: {over} {lost}");
            }
        }
    }
}

/// Runs of files in order, the runs in a random order.
fn chunked(chunk: u32, seed: u64) -> Vec<u32> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut starts: Vec<u32> = (0..FILES as u32).step_by(chunk as usize).collect();
    rand::seq::SliceRandom::shuffle(&mut starts[..], &mut random);
    starts.into_iter().flat_map(|start| start..start + chunk).collect()
}

#[test]
#[ignore = "long tier"]
fn an_order_that_repeats_is_served_from_history() {
    let orders = vec![chunked(1, 9); 4];
    let shuffled = Workload::shuffled(&equal(), 1, 1).expect("a workload");
    let workload = Workload::of_orders(shuffled.dataset().clone(), orders).expect("a workload");
    for percent in CACHE_PERCENTS {
        let cache_bytes = cache_bytes(&workload, percent);
        let (prefetch, announce) = (Prefetch::History, AnnouncementPolicy::Never);
        let total = run(&workload, SimulationSettings { cache_bytes, prefetch, announce, ..FETCHING }).total_from(1);
        let over = total.storage_bytes as f64 / total.optimum_bytes as f64;
        assert!(total.hit_rate() >= 0.99 && over < 1.03, "{percent} %: {total:?}");
    }
}

/// Samplers with replacement draw some files often and others never.
#[test]
fn orders_with_replacement_come_near_the_optimum() {
    let mut random = StdRng::seed_from_u64(4);
    let orders = (0..4).map(|_| (0..FILES).map(|_| random.random_range(0..FILES as u32)).collect()).collect();
    let shuffled = Workload::shuffled(&equal(), 1, 1).expect("a workload");
    let workload = Workload::of_orders(shuffled.dataset().clone(), orders).expect("a workload");
    for percent in CACHE_PERCENTS {
        let settings = SimulationSettings {
            cache_bytes: cache_bytes(&workload, percent),
            announce: AnnouncementPolicy::OneAhead,
            ..FETCHING
        };
        let total = run(&workload, settings).total_from(1);
        let over = total.storage_bytes as f64 / total.optimum_bytes as f64;
        assert!(total.hit_rate() >= 0.98 && over < 1.1, "{percent} %: {over} {total:?}");
    }
}

#[test]
fn an_order_that_is_not_kept_does_no_harm() {
    let announced = Workload::shuffled(&equal(), 3, 1).expect("a workload");
    let opened = Workload::shuffled(&equal(), 3, 2).expect("a workload");
    let epochs = announced.epochs().iter().zip(opened.epochs());
    let epochs = epochs.map(|(a, o)| WorkloadEpoch { announced: a.announced.clone(), opened: o.opened.clone() });
    let workload = Workload::new(announced.dataset().clone(), epochs.collect()).expect("a workload");
    let settings = SimulationSettings { cache_bytes: cache_bytes(&workload, 25), ..FETCHING };
    let total = run(&workload, settings).total_from(0);
    let without = run(
        &workload,
        SimulationSettings { prefetch: Prefetch::None, announce: AnnouncementPolicy::Never, ..settings },
    )
    .total_from(0);
    assert!(total.storage_bytes as f64 <= 1.05 * without.storage_bytes as f64, "{total:?} {without:?}");
}

#[test]
fn odd_workloads_are_counted_right() {
    let one = Workload::sequential(&[10], 3).expect("a workload");
    let report = run(&one, SimulationSettings { cache_bytes: 10, prefetch: Prefetch::None, ..FETCHING });
    let first = EpochReport {
        opens: 1,
        misses: 1,
        storage_bytes: 10,
        optimum_bytes: 10,
        stall_ticks: 4,
        ..EpochReport::default()
    };
    assert_eq!(report.epochs[0], first);
    assert_eq!(report.epochs[1], EpochReport { opens: 1, hits: 1, ..EpochReport::default() });
    for (sizes, cache_bytes) in [(vec![10, 20], 5), (vec![0, 0, 7], 7), (vec![5; 40], 0)] {
        let workload = Workload::sequential(&sizes, 2).expect("a workload");
        for (eviction, prefetch) in EvictionKind::ALL.into_iter().flat_map(|e| Prefetch::ALL.map(|p| (e, p))) {
            let total =
                run(&workload, SimulationSettings { cache_bytes, eviction, prefetch, ..FETCHING }).total_from(0);
            assert_eq!(total.hits + total.misses + total.late, total.opens, "{eviction} {prefetch} {sizes:?}");
            assert!(total.storage_bytes >= total.optimum_bytes, "{eviction} {prefetch} {total:?}");
        }
    }
    assert!(Workload::of_orders(one.dataset().clone(), vec![vec![1]]).is_err(), "a file that is not there");
    assert!(Workload::sequential(&[], 1).is_err() && Workload::sequential(&[1], 0).is_err(), "no file, no epoch");
}

#[test]
fn ranks_and_jobs_with_their_own_orders_share_a_cache() {
    let job = |seed| Workload::shuffled(&equal(), 3, seed).expect("a workload");
    let ranks = |seed, ranks| (0..ranks).map(move |rank| job(seed).of_rank(rank, ranks).expect("a share"));
    let slow = job(3).of_rank(0, 10).expect("a share");
    for readers in [ranks(1, 4).collect(), ranks(1, 2).chain(ranks(2, 2)).collect(), vec![job(1), job(1), slow]] {
        let workload = Workload::together(&readers).expect("alike");
        for announce in [AnnouncementPolicy::AtStart, AnnouncementPolicy::OneAhead] {
            let settings = SimulationSettings { cache_bytes: cache_bytes(&workload, 25), announce, ..FETCHING };
            let total = run(&workload, settings).total_from(1);
            assert!(total.hit_rate() > 0.99, "{announce:?}: {total:?}");
            assert!(total.storage_bytes < total.optimum_bytes * 115 / 100, "{announce:?}: {total:?}");
        }
    }
    assert!(Workload::together(&[job(1), Workload::shuffled(&equal(), 2, 1).expect("a workload")]).is_err());
}
