//! Orders of any ranges of any files, through batches and open files: their bytes, and what the cache saves.

use super::*;
use crate::cache::CacheBuilder;
use crate::policy::OrderName;
use crate::{BatchEntry, EpochOrder, RecordOrder, RecordRange, WarmOrder};
use rand::RngExt;
use rand::seq::SliceRandom;
use std::time::Instant;
use tempfile::TempDir;

const FILE_BYTES: u32 = 500_000;

#[derive(Clone, Copy, Debug)]
enum RangeAccess {
    Batch,
    /// Each range in two reads of a newly opened file.
    OpenFile,
    /// The same through a handle of the agent, and by path.
    Handle,
}

struct RangeRig {
    client: Client,
    contents: Vec<Bytes>,
    cluster: ClientRig,
    _dir: TempDir,
}

fn path_of(file: u32) -> String {
    format!("/{file}")
}

fn name() -> OrderName {
    OrderName::new("train").unwrap()
}

impl RangeRig {
    async fn new(sizes: &[u32], cache_bytes: u64) -> RangeRig {
        RangeRig::with_cache(sizes, |cache| cache.max_bytes(cache_bytes)).await
    }

    async fn with_cache(sizes: &[u32], configure: impl FnOnce(CacheBuilder) -> CacheBuilder) -> RangeRig {
        let rig = ClientRig::new().await;
        let writer = rig.client().await;
        let contents: Vec<Bytes> = (0..).zip(sizes).map(|(seed, &size)| pattern(seed, size as usize)).collect();
        for (file, content) in (0..).zip(&contents) {
            writer.write_file(path_of(file), content.clone()).await.unwrap();
        }
        let dir = tempfile::tempdir().unwrap();
        let cache = configure(Cache::builder(dir.path()));
        let client = rig.client_with(Client::builder().cache(cache).read_buffer_bytes(4 << 20)).await;
        RangeRig { client, contents, cluster: rig, _dir: dir }
    }

    async fn announce(&self, epoch: u64, ranges: &[RecordRange]) {
        let paths: Vec<String> = (0..self.contents.len() as u32).map(path_of).collect();
        self.client.announce_records(RecordOrder::new(name(), epoch, paths, ranges.to_vec())).await.unwrap();
        self.client.begin_epoch(&name(), epoch);
    }

    async fn read(&self, RecordRange { file, offset, len }: RecordRange, access: RangeAccess) {
        let path = path_of(file);
        let read = match access {
            RangeAccess::Batch => {
                let entry = BatchEntry::range(&path, offset.cast_signed(), len.into());
                self.client.read_batch(&[entry]).await.remove(0).unwrap()
            }
            RangeAccess::Handle => {
                let half = u64::from(len / 2);
                let open = self.client.open_snapshot(&path).await.unwrap();
                let head = open.open_batch(&[(offset.cast_signed(), half)]).read_to_end().await.remove(0).unwrap();
                let rest = BatchEntry::range(&path, (offset + half).cast_signed(), u64::from(len) - half);
                [head, self.client.read_batch(&[rest]).await.remove(0).unwrap()].concat().into()
            }
            RangeAccess::OpenFile => {
                let open = self.client.open(&path).await.unwrap();
                let head = open.read_at(offset, len as usize / 2).await.unwrap();
                let tail = open.read_at(offset + head.len() as u64, len as usize - head.len()).await.unwrap();
                [head, tail].concat().into()
            }
        };
        assert!(read == self.contents[file as usize][offset as usize..][..len as usize], "{len} at {offset} of {path}");
    }

    async fn write_validation(&self, files: u64, len: u32) -> Vec<String> {
        let writer = self.cluster.client().await;
        writer.mkdir("/validation").await.unwrap();
        let paths: Vec<String> = (0..files).map(|file| format!("/validation/{file}")).collect();
        for path in &paths {
            writer.write_file(path, pattern(0, len as usize)).await.unwrap();
        }
        paths
    }

    /// Waits until the orders have fetched what they may.
    async fn wait_for_fetches(&self) {
        let cache = self.client.inner.cache.as_ref().unwrap();
        let mut idle_rounds = 0;
        while idle_rounds < 5 {
            let before = cache.stats().storage_bytes;
            tokio::time::sleep(Duration::from_millis(10)).await;
            cache.settle().await;
            let is_idle = self.client.request_stats().in_flight == 0 && cache.stats().storage_bytes == before;
            idle_rounds = if is_idle { idle_rounds + 1 } else { 0 };
        }
    }

    /// As [`RangeRig::fetched_in`], for a second order.
    async fn fetched_in_validation(&self, epoch: u64, paths: &[String]) -> u64 {
        self.wait_for_fetches().await;
        let cache = self.client.inner.cache.as_ref().unwrap();
        let before = cache.stats().storage_bytes;
        let name = OrderName::new("validation").unwrap();
        self.client.announce(EpochOrder::paths(epoch, paths.to_vec()).with_name(name.clone())).await.unwrap();
        self.client.begin_epoch(&name, epoch);
        for path in paths {
            self.client.read_batch(&[BatchEntry::file(path)]).await.remove(0).unwrap();
            cache.settle().await;
        }
        cache.stats().storage_bytes - before
    }

    /// Announces and reads an epoch. Returns the bytes from storage.
    async fn fetched_in(&self, epoch: u64, ranges: &[RecordRange], access: RangeAccess) -> u64 {
        let before = self.client.cache_stats().unwrap().storage_bytes;
        self.announce(epoch, ranges).await;
        for &range in ranges {
            self.read(range, access).await;
        }
        self.client.inner.cache.as_ref().unwrap().settle().await;
        self.client.cache_stats().unwrap().storage_bytes - before
    }
}

#[tokio::test]
async fn a_later_epoch_fetches_what_the_cache_lacks_for_any_mix_of_files_and_ranges() {
    for (seed, (len_max, percent)) in (0..).zip([(3000, 25), (24_000, 90), (9000, 50), (24_000, 100)]) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut sizes: Vec<u32> = (0..20).map(|_| random.random_range(1..20_000)).collect();
        let mut ranges: Vec<_> = (0..).zip(&sizes).map(|(file, &size)| RecordRange::new(file, 0, size)).collect();
        let mut offset = 0;
        while offset < FILE_BYTES {
            let len = random.random_range(1..len_max).min(FILE_BYTES - offset);
            ranges.push(RecordRange::new(sizes.len() as u32, offset.into(), len));
            offset += len;
        }
        sizes.push(FILE_BYTES);
        let total = u64::from(sizes.iter().sum::<u32>());

        let rig = RangeRig::new(&sizes, total * percent / 100).await;
        let first = [RangeAccess::Batch, RangeAccess::OpenFile][seed as usize % 2];
        for (epoch, access) in (0..).zip([first, RangeAccess::Batch, RangeAccess::OpenFile]) {
            ranges.shuffle(&mut random);
            let fetched = rig.fetched_in(epoch, &ranges, access).await * 100 / total;
            let lacking = if epoch == 0 { 100 } else { 100 - percent };
            assert!((lacking..=lacking + 4).contains(&fetched), "seed {seed}, epoch {epoch}: {fetched} %");
        }
        let counts: Vec<_> = rig.client.epochs().unwrap().iter().map(|it| (it.opens, it.misses)).collect();
        assert_eq!(counts, [(ranges.len() as u64, 0); 3], "seed {seed}");
    }
}

#[tokio::test]
async fn any_read_beside_overlapping_ranges_returns_its_own_bytes() {
    for seed in 0..4 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut any_range = || {
            let offset = random.random_range(0..FILE_BYTES);
            let len = random.random_range(1..40_000).min(FILE_BYTES - offset);
            RecordRange::new(random.random_range(0..2), offset.into(), len)
        };
        let rig = RangeRig::new(&[FILE_BYTES; 2], 300_000 * seed).await;
        let ranges: Vec<_> = (0..40).map(|_| any_range()).collect();
        rig.announce(0, &ranges).await;
        for (&range, access) in ranges.iter().zip([RangeAccess::OpenFile, RangeAccess::Batch].into_iter().cycle()) {
            rig.read(range, access).await;
            rig.read(any_range(), RangeAccess::OpenFile).await;
            rig.read(any_range(), RangeAccess::Handle).await;
        }
    }
}

#[tokio::test]
async fn another_part_of_the_same_file_takes_over_the_cache() {
    let rig = RangeRig::new(&[2 << 20], 10 * 8192).await;
    let fold = |start: u64| -> Vec<_> { (0..10).map(|at| RecordRange::new(0, start + at * 16_384, 8192)).collect() };
    assert_eq!(rig.fetched_in(0, &fold(0), RangeAccess::Batch).await, 10 * 8192);
    assert_eq!(rig.fetched_in(1, &fold(0), RangeAccess::Batch).await, 0);
    for epoch in 2..5 {
        rig.fetched_in(epoch, &fold(1 << 20), RangeAccess::Batch).await;
    }
    assert_eq!(rig.fetched_in(5, &fold(1 << 20), RangeAccess::Batch).await, 0);
}

#[tokio::test]
async fn a_written_file_is_not_read_from_the_memory_of_its_order() {
    let rig = RangeRig::new(&[10, FILE_BYTES], 0).await;
    rig.announce(0, &[RecordRange::new(0, 0, 10), RecordRange::new(1, 0, 10)]).await;
    for file in 0..2 {
        let reader = rig.client.open(path_of(file)).await.unwrap();
        assert_eq!(reader.read_at(0, 3).await.unwrap(), rig.contents[file as usize][..3]);
        let writer = rig.client.open_inode(reader.ino()).await.unwrap();
        writer.write_at(0, "new".into()).await.unwrap();
        assert_eq!(reader.read_at(0, 3).await.unwrap(), "new");
        writer.close().await.unwrap();
        assert_eq!(reader.read_at(0, 3).await.unwrap(), "new");
    }
}

#[tokio::test]
async fn files_that_are_named_by_path_and_opened_twice_leave_a_full_cache_as_it_is() {
    let rig = RangeRig::new(&[4096; 80], 20 * 4096).await;
    let mut files: Vec<u32> = (0..80).collect();
    for epoch in 0..3 {
        files.shuffle(&mut StdRng::seed_from_u64(epoch));
        let paths: Vec<String> = files.iter().copied().map(path_of).collect();
        rig.client.announce(EpochOrder::paths(epoch, paths).with_name(name())).await.unwrap();
        for file in files.iter().flat_map(|&file| [file; 2]) {
            rig.read(RecordRange::new(file, 0, 4096), RangeAccess::OpenFile).await;
        }
        rig.client.inner.cache.as_ref().unwrap().settle().await;
    }
    let stats = rig.client.cache_stats().unwrap();
    assert_eq!((stats.storage_bytes / 4096, stats.evictions), (80 + 60 + 60, 0));
}

#[tokio::test]
async fn a_cache_with_space_keeps_what_a_buffered_reader_takes_beyond_its_ranges() {
    let rig = RangeRig::new(&[FILE_BYTES], 4 << 20).await;
    let ranges = [3, 0, 2, 1].map(|at| RecordRange::new(0, at * 65_536, 12_288));
    let mut fetched = Vec::new();
    for epoch in 0..2 {
        rig.announce(epoch, &ranges).await;
        for range in ranges {
            rig.read(RecordRange { len: 16_384, ..range }, RangeAccess::OpenFile).await;
        }
        rig.client.inner.cache.as_ref().unwrap().settle().await;
        fetched.push(rig.client.cache_stats().unwrap().storage_bytes);
    }
    assert_eq!(fetched[0], fetched[1]);
}

#[tokio::test]
async fn ranges_that_are_read_in_several_batches_are_fetched_once() {
    let rig = RangeRig::new(&[FILE_BYTES], 0).await;
    let mut ranges: Vec<_> = (0..50).map(|at| RecordRange::new(0, at * 10_000, 10_000)).collect();
    ranges.shuffle(&mut StdRng::seed_from_u64(0));
    assert_eq!(rig.fetched_in(0, &ranges, RangeAccess::Handle).await, u64::from(FILE_BYTES));
}

#[tokio::test]
async fn an_order_that_names_too_much_soon_costs_little_more_than_its_reads() {
    const SLICE_BYTES: u32 = 16_384;
    // Whole files wait in the cache, and ranges in memory.
    for named_bytes in [FILE_BYTES, FILE_BYTES / 2] {
        let rig = RangeRig::new(&[FILE_BYTES; 32], 8 * u64::from(FILE_BYTES)).await;
        let mut slices: Vec<_> =
            (32..32 * 15).map(|at| RecordRange::new(at % 32, (at / 32 * SLICE_BYTES).into(), SLICE_BYTES)).collect();
        slices.shuffle(&mut StdRng::seed_from_u64(0));
        let named: Vec<_> = slices.iter().map(|slice| RecordRange::new(slice.file, 0, named_bytes)).collect();
        rig.announce(0, &named).await;

        let mut fetched = Vec::new();
        for &RecordRange { file, offset, len } in &slices {
            let open = rig.client.open(path_of(file)).await.unwrap();
            assert!(
                open.read_at(offset, len as usize).await.unwrap()
                    == rig.contents[file as usize][offset as usize..][..len as usize]
            );
            rig.client.inner.cache.as_ref().unwrap().settle().await;
            fetched.push(rig.client.cache_stats().unwrap().storage_bytes);
        }
        let last_half = fetched[fetched.len() - 1] - fetched[fetched.len() / 2];
        let used = slices.len() as u64 / 2 * u64::from(SLICE_BYTES);
        assert!(last_half <= used * 13 / 10, "{named_bytes}: {last_half} for {used}");
    }
}

/// The files that each epoch fetches, if 100 samples name four files each and read the last.
async fn fetched_with_skipped_files(cached_files: u64, is_shared: bool, epochs: u64) -> Vec<u64> {
    const LEN: u32 = 100_000;
    let configure = |cache: CacheBuilder| if is_shared { cache.shared() } else { cache };
    let rig =
        RangeRig::with_cache(&[LEN; 400], |cache| configure(cache).max_bytes(cached_files * u64::from(LEN))).await;
    let mut samples: Vec<u32> = (0..100).collect();
    let mut fetched = Vec::new();
    for epoch in 0..epochs {
        let before = rig.client.cache_stats().unwrap().storage_bytes;
        samples.shuffle(&mut StdRng::seed_from_u64(epoch));
        let files = samples.iter().flat_map(|sample| 4 * sample..4 * sample + 4);
        let named: Vec<_> = files.map(|file| RecordRange::new(file, 0, LEN)).collect();
        rig.announce(epoch, &named).await;
        for &file in named.iter().skip(3).step_by(4) {
            rig.read(file, RangeAccess::Batch).await;
            // The paused clock advances when all fetches have ended.
            tokio::time::sleep(Duration::from_millis(1)).await;
            rig.client.inner.cache.as_ref().unwrap().settle().await;
        }
        fetched.push((rig.client.cache_stats().unwrap().storage_bytes - before) / u64::from(LEN));
    }
    fetched
}

#[tokio::test(start_paused = true)]
async fn a_reader_whose_files_are_cached_pays_for_no_probes() {
    let fetched = fetched_with_skipped_files(160, false, 8).await;
    assert_eq!(fetched[3..], [0; 5], "{fetched:?} files");
}

#[tokio::test(start_paused = true)]
async fn skipped_files_leave_the_cache_to_those_that_are_read() {
    for is_shared in [false, true] {
        let fetched = fetched_with_skipped_files(110, is_shared, 3).await;
        assert!(fetched[2] <= 15, "shared: {is_shared}, {fetched:?} files");
    }
}

#[tokio::test]
async fn an_order_that_has_backed_off_leaves_the_cache_to_another() {
    const LEN: u32 = 200_000;
    for is_shared in [false, true] {
        let configure = |cache: CacheBuilder| if is_shared { cache.shared() } else { cache };
        let rig = RangeRig::with_cache(&[150 * LEN], |cache| configure(cache).max_bytes(50 * u64::from(LEN))).await;
        let validation = rig.write_validation(20, LEN).await;
        let mut named: Vec<_> = (0..150).map(|at| RecordRange::new(0, (at * LEN).into(), LEN)).collect();
        let mut fetched = Vec::new();
        for epoch in 0..5 {
            named.shuffle(&mut StdRng::seed_from_u64(epoch));
            rig.announce(epoch, &named).await;
            for &range in &named {
                rig.read(RecordRange { len: LEN / 8, ..range }, RangeAccess::Batch).await;
                rig.client.inner.cache.as_ref().unwrap().settle().await;
            }
            fetched.push(rig.fetched_in_validation(epoch, &validation).await / u64::from(LEN));
        }
        assert!(fetched[4] < 10, "shared: {is_shared}, {fetched:?} files");
    }
}

#[tokio::test]
async fn an_order_whose_epoch_went_unread_leaves_the_cache_to_another() {
    let rig = RangeRig::new(&[4096; 80], 20 * 4096).await;
    let validation = rig.write_validation(16, 4096).await;
    let files: Vec<_> = (0..80).map(|file| RecordRange::new(file, 0, 4096)).collect();
    rig.fetched_in(0, &files, RangeAccess::Batch).await;
    for epoch in 1..3 {
        rig.announce(epoch, &files).await;
        rig.fetched_in_validation(epoch, &validation).await;
    }
    assert_eq!(rig.fetched_in_validation(3, &validation).await, 0);
}

#[tokio::test]
async fn new_loaders_whose_epochs_end_early_spare_what_was_read_between_them() {
    const LEN: u32 = 50_000;
    let rig = RangeRig::new(&[LEN; 300], 24 * u64::from(LEN)).await;
    let validation = rig.write_validation(16, LEN).await;
    let mut files: Vec<u32> = (0..300).collect();
    let mut fetched = Vec::new();
    for epoch in 0..7 {
        files.shuffle(&mut StdRng::seed_from_u64(epoch));
        let loader = OrderName::new(&format!("training #{epoch} (pid 1)")).unwrap();
        let paths: Vec<String> = files.iter().copied().map(path_of).collect();
        rig.client.announce(EpochOrder::paths(epoch, paths).with_name(loader.clone())).await.unwrap();
        rig.client.begin_epoch(&loader, epoch);
        for &file in &files[..16] {
            rig.read(RecordRange::new(file, 0, LEN), RangeAccess::Batch).await;
        }
        fetched.push(rig.fetched_in_validation(epoch, &validation).await / u64::from(LEN));
        rig.client.forget_named(&loader);
        rig.client.forget_named(&OrderName::new("validation").unwrap());
    }
    assert!(fetched[6] <= 4, "{fetched:?} files");
}

#[tokio::test]
async fn a_timeline_that_reads_most_of_each_epoch_keeps_the_start_of_the_next() {
    const LEN: u32 = 1_100_000;
    let rig = RangeRig::new(&[LEN; 40], 20 * u64::from(LEN)).await;
    let shuffled = |epoch| {
        let mut files: Vec<u32> = (0..40).collect();
        files.shuffle(&mut StdRng::seed_from_u64(epoch));
        files
    };
    let order = |epoch| EpochOrder::paths(epoch, Vec::from_iter(shuffled(epoch).into_iter().map(path_of)));
    rig.client.announce(order(0).with_name(name())).await.unwrap();
    for epoch in 0..10 {
        rig.client.announce(order(epoch + 1).with_name(name())).await.unwrap();
        rig.client.begin_epoch(&name(), epoch);
        for &file in &shuffled(epoch)[..30] {
            rig.read(RecordRange::new(file, 0, LEN), RangeAccess::OpenFile).await;
            rig.client.inner.cache.as_ref().unwrap().settle().await;
        }
    }
    let fetched = rig.client.cache_stats().unwrap().storage_bytes / u64::from(LEN);
    assert!(fetched < 175, "{fetched} files");
}

#[tokio::test]
async fn files_that_a_timeline_has_skipped_leave_unless_another_job_reads_them() {
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum OtherJob {
        None,
        Files,
        LaterRanges,
        Warming,
    }
    const LEN: u32 = 1_100_000;
    for other_job in [OtherJob::None, OtherJob::Files, OtherJob::LaterRanges, OtherJob::Warming] {
        let rig = RangeRig::new(&[LEN; 40], 30 * u64::from(LEN)).await;
        let order = |files: &[u32]| EpochOrder::paths(0, files.iter().copied().map(path_of).collect::<Vec<_>>());
        let skipped = [1, 3, 5];
        let read = Vec::from_iter((0..10).filter(|file| !skipped.contains(file)));
        let warm_order = || WarmOrder::below("/").in_order_of(order(&skipped));
        let cached_files = async || rig.client.warmth(warm_order()).await.unwrap().cached_files;
        rig.client.announce(order(&Vec::from_iter(0..40)).with_name(name())).await.unwrap();
        rig.client.begin_epoch(&name(), 0);
        let deadline = Instant::now() + Duration::from_secs(30);
        while cached_files().await < 3 {
            assert!(Instant::now() < deadline, "the first files are not prefetched");
            rig.wait_for_fetches().await;
        }
        for &file in &read {
            rig.read(RecordRange::new(file, 0, LEN), RangeAccess::OpenFile).await;
        }

        let second = OrderName::new("second").unwrap();
        let mut _warming = None;
        match other_job {
            OtherJob::None => {}
            OtherJob::Files => _ = rig.client.announce(order(&skipped).with_name(second)).await.unwrap(),
            OtherJob::LaterRanges => {
                let tenths =
                    |&file| (0..10).map(move |tenth| RecordRange::new(file, (tenth * LEN / 10).into(), LEN / 10));
                let ranges = Vec::from_iter(read.iter().chain(&skipped).flat_map(tenths));
                let paths = Vec::from_iter((0..10).map(path_of));
                rig.client.announce_records(RecordOrder::new(second, 0, paths, ranges)).await.unwrap();
            }
            OtherJob::Warming => _warming = Some(rig.client.warm(warm_order()).await.unwrap()),
        }
        rig.wait_for_fetches().await;

        rig.client.begin_epoch(&name(), 1);
        assert_eq!(cached_files().await, if other_job == OtherJob::None { 0 } else { 3 }, "{other_job:?}");
    }
}

#[tokio::test]
async fn a_timeline_whose_epochs_end_early_leaves_the_cache_to_another() {
    const LEN: u32 = 2_000_000;
    let rig = RangeRig::new(&[LEN; 40], 10 * u64::from(LEN)).await;
    let validation = rig.write_validation(40, LEN / 10).await;
    let mut files: Vec<u32> = (0..40).collect();
    let mut fetched = Vec::new();
    for epoch in 0..8 {
        files.shuffle(&mut StdRng::seed_from_u64(epoch));
        let paths: Vec<String> = files.iter().copied().map(path_of).collect();
        rig.client.announce(EpochOrder::paths(epoch, paths).with_name(name())).await.unwrap();
        rig.client.begin_epoch(&name(), epoch);
        for &file in &files[..2] {
            rig.read(RecordRange::new(file, 0, LEN), RangeAccess::OpenFile).await;
            rig.client.inner.cache.as_ref().unwrap().settle().await;
        }
        fetched.push(rig.fetched_in_validation(epoch, &validation).await / u64::from(LEN / 10));
    }
    assert!(fetched[7] <= 10, "{fetched:?} files");
}

#[tokio::test]
async fn one_pass_over_slices_is_one_epoch_without_cache_space() {
    let rig = RangeRig::new(&[FILE_BYTES; 2], 0).await;
    let mut slices: Vec<_> = (0..100).map(|at| RecordRange::new(at % 2, (at / 2 * 10_000).into(), 10_000)).collect();
    slices.shuffle(&mut StdRng::seed_from_u64(0));
    for RecordRange { file, offset, len } in slices {
        let open = rig.client.open_snapshot(path_of(file)).await.unwrap();
        open.open_batch(&[(offset.cast_signed(), len.into())]).read_to_end().await.remove(0).unwrap();
    }
    assert_eq!(rig.client.epochs().unwrap().iter().map(|it| it.opens).collect::<Vec<_>>(), [100]);
}

#[tokio::test]
async fn a_kind_of_file_is_prefetched_only_if_it_is_read() {
    let sizes = [[150_000, 10_000]; 40].concat();
    let files: Vec<_> = (0..).zip(&sizes).map(|(file, &size)| RecordRange::new(file, 0, size)).collect();
    for (len_max, fetched_max) in [(10_000, 3_000_000), (150_000, 6_400_000)] {
        let rig = RangeRig::new(&sizes, 0).await;
        rig.announce(0, &files).await;
        for &file in files.iter().filter(|file| file.len <= len_max) {
            rig.read(file, RangeAccess::Batch).await;
        }
        assert!(rig.client.cache_stats().unwrap().storage_bytes <= fetched_max);
        assert!(len_max < 150_000 || rig.client.epochs().unwrap()[0].misses == 0);
    }
}

#[tokio::test]
async fn each_range_keeps_its_file_with_any_number_of_workers() {
    for workers in 1..5 {
        let rig = RangeRig::new(&[FILE_BYTES; 3], 0).await;
        let mut ranges: Vec<_> = (0..60).map(|at| RecordRange::new(at % 3, u64::from(at) * 8192, 4096)).collect();
        ranges.shuffle(&mut StdRng::seed_from_u64(workers as u64));
        let paths: Vec<String> = ranges.iter().map(|range| path_of(range.file)).collect();
        let offsets = ranges.iter().map(|range| Some(range.offset..range.offset + 4096)).collect();
        let order = EpochOrder::paths(0, paths).with_ranges(offsets).with_workers(workers, 4);
        rig.client.announce(order.with_name(name())).await.unwrap();
        for &range in &ranges {
            rig.read(range, RangeAccess::OpenFile).await;
        }
        assert_eq!(rig.client.cache_stats().unwrap().storage_bytes, 60 * 4096, "{workers} workers");
    }
}

#[tokio::test]
async fn a_range_that_is_read_again_counts_for_the_present_epoch() {
    let rig = RangeRig::new(&[FILE_BYTES], 0).await;
    let ranges: Vec<_> = (0..400).map(|at| RecordRange::new(0, at * 1000, 100)).collect();
    rig.announce(0, &ranges).await;
    rig.client.announce_records(RecordOrder::new(name(), 1, vec![path_of(0)], ranges.clone())).await.unwrap();
    for at in (0..100).chain([7]) {
        rig.read(ranges[at], RangeAccess::Batch).await;
    }
    let opens: Vec<_> = rig.client.epochs().unwrap().iter().map(|it| (it.epoch, it.opens)).collect();
    assert_eq!(opens, [(Some(0), 101)]);
}

#[tokio::test]
async fn overlapping_ranges_of_a_group_are_fetched_once() {
    let rig = RangeRig::new(&[FILE_BYTES], 0).await;
    let frames = [3, 0, 2, 1].map(|at| RecordRange::new(0, at * 1000, 10_000));
    assert_eq!(rig.fetched_in(0, &frames, RangeAccess::Batch).await, 13_000);
}
