//! What reads cost, in calls and bytes; page tables; and shard files that stay open.

use super::file::{ShardFile, ShardPart, ShardPartRead};
use super::page_table::RECORD_BYTES;
use super::reads::ReadSize;
use super::store_test::{file_of, new_store, open_with, put, reopen, shard};
use super::*;
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use torchfs_protocol::integrity::{block_hashes, block_hashes_len};
use torchfs_protocol::settings::{BLOCK_BYTES, SHARD_BYTES_MAX};

const SAMPLE_BYTES: u32 = 12_000;
const SAMPLE: Range<u32> = 70_000..70_000 + SAMPLE_BYTES;

/// The counters of this thread in proc_pid_io(5).
#[derive(Clone, Copy, Debug)]
struct ReadCounts {
    calls: u64,
    bytes: u64,
    disk_bytes: u64,
}

impl ReadCounts {
    /// Returns the counters, and the bytes of the one call that reads them.
    fn now() -> (Self, u64) {
        let mut text = [0; 512];
        let len = fs::File::open("/proc/thread-self/io").and_then(|file| file.read_at(&mut text, 0)).expect("reads");
        let field = |name| {
            let mut lines = str::from_utf8(&text[..len]).expect("text").lines();
            lines.find_map(|line| line.strip_prefix(name)?.parse().ok()).expect("a number")
        };
        (ReadCounts { calls: field("syscr: "), bytes: field("rchar: "), disk_bytes: field("read_bytes: ") }, len as u64)
    }

    async fn of(work: impl Future<Output = ()>) -> Self {
        let (before, own_bytes) = Self::now();
        work.await;
        let (after, _) = Self::now();
        ReadCounts {
            calls: after.calls - before.calls - 1,
            bytes: after.bytes - before.bytes - own_bytes,
            disk_bytes: after.disk_bytes - before.disk_bytes,
        }
    }
}

/// A stored shard of random bytes.
struct RandomShard {
    id: ShardId,
    data: Bytes,
    hash: ShardHash,
}

impl RandomShard {
    async fn put(store: &DiskStore, stripe: u64, len: usize) -> Self {
        let mut data = vec![0; len];
        StdRng::seed_from_u64(len as u64).fill_bytes(&mut data);
        let stored = RandomShard { id: shard(stripe, 0), hash: ShardHash::of(&data), data: data.into() };
        put(store, stored.id, &stored.data).await.expect("put");
        stored
    }

    /// Reads proven chunks, and verifies them as a client does.
    async fn get(&self, store: &DiskStore, range: Range<u32>) -> Result<(), ErrorKind> {
        let answer = store.get(ShardRead { shard: self.id.proven_chunks(), range: range.clone() }).await;
        answer.map(|answer| self.verify(&range, &answer)).map_err(|error| error.kind())
    }

    /// Like `get`, but waits for the disk on this thread, which then has the counts.
    async fn get_here(&self, store: &DiskStore, size: ReadSize, range: Range<u32>) {
        let part = ShardPartRead { part: ShardPart::ProvenChunks(range.clone()), key: None };
        let answer = store.0.read_from_disk(store.0.expected(self.id).expect("joined"), size, &[part]).remove(0);
        self.verify(&range, &answer.expect("reads"));
    }

    /// The bytes that the node reads for a sample, once the shard is open.
    async fn sample_cost(&self, store: &DiskStore) -> u64 {
        self.get_here(store, ReadSize::Small, SAMPLE).await;
        ReadCounts::of(self.get_here(store, ReadSize::Small, SAMPLE)).await.bytes
    }

    fn verify(&self, range: &Range<u32>, answer: &ShardBlocks) {
        let chunks = torchfs_core::layout::widen_to_chunks(range, self.data.len() as u32);
        assert_eq!(answer.offset, chunks.start);
        let (data, proof) = answer.data.split_at(chunks.len());
        let verified = self.hash.verify_chunks(self.data.len(), chunks.start as usize, data, proof);
        assert!(verified.is_ok(), "{range:?} of {} bytes", self.data.len());
    }
}

fn flip(path: &Path, at: usize) {
    let (file, mut byte) = (fs::File::options().read(true).write(true).open(path).expect("opens"), [0]);
    file.read_exact_at(&mut byte, at as u64).expect("reads");
    file.write_all_at(&[byte[0] ^ 4], at as u64).expect("writes");
}

/// The descriptors of this process for shards and page tables, also for deleted ones.
fn open_files(store: &DiskStore) -> usize {
    let links = fs::read_dir("/proc/self/fd").expect("lists").flatten().filter_map(|fd| fs::read_link(fd.path()).ok());
    let is_below = |file: &Path, name| file.ancestors().nth(2) == Some(&store.root().join(name));
    links.filter(|file| is_below(file, "data") || is_below(file, "pages")).count()
}

/// Whether the counts of disk bytes mean anything here. Otherwise the test is skipped.
fn has_direct_io(path: &Path) -> bool {
    let has = direct::past_page_cache(&fs::File::open(path).expect("opens"), drop).expect("sets flags").is_some();
    if !has {
        torchfs_skip::skip("the directory for temporary files does not support O_DIRECT");
    }
    has
}

#[tokio::test]
async fn every_range_is_proven() {
    let (_root, store) = new_store();
    let mut rng = StdRng::seed_from_u64(1);
    let lengths = [1, 1025, 5000, BLOCK_BYTES, BLOCK_BYTES + 1, 200_000, 262_144, 262_145, 266_241, 333_333, 790_528];
    for (stripe, len) in (1..).zip(lengths) {
        let (stored, len) = (RandomShard::put(&store, stripe, len).await, len as u32);
        for round in 0..60 {
            let start =
                if round % 4 == 0 { len - 1 - rng.random_range(0..len.min(6000)) } else { rng.random_range(0..len) };
            let bytes = rng.random_range(1..[2000, 20_000, 600_000][round % 3]);
            assert_eq!(stored.get(&store, start..start + bytes).await, Ok(()));
        }
    }
}

#[tokio::test]
async fn a_lone_sample_costs_two_reads_and_little_more_than_its_bytes() {
    let (_root, store) = new_store();
    let stored = RandomShard::put(&store, 1, SHARD_BYTES_MAX).await;
    let starts = (0..SHARD_BYTES_MAX as u32 - SAMPLE_BYTES).step_by(3 * SAMPLE_BYTES as usize);
    let samples: Vec<Range<u32>> = starts.map(|start| start..start + SAMPLE_BYTES).collect();
    let (count, wanted) = (samples.len() as u64, samples.len() as u64 * u64::from(SAMPLE_BYTES));
    let cold = ReadCounts::of(async {
        for sample in &samples {
            stored.get_here(&store, ReadSize::Small, sample.clone()).await;
        }
    })
    .await;
    println!("{count} samples, {wanted} bytes: {cold:?}");
    assert_eq!(cold.calls, 1 + 2 * count, "the header once, then pages and their entries");
    assert!(cold.bytes * 100 <= wanted * 145, "{cold:?} for {wanted} bytes");
    assert!(cold.disk_bytes * 100 <= wanted * 175, "no readahead: {cold:?} for {wanted} bytes");

    if has_direct_io(&file_of(&store, stored.id)) {
        // The counts are those of this thread, so they also show that no other thread has read.
        let mut passes = Vec::new();
        for _ in 0..3 {
            let warm = ReadCounts::of(async {
                for sample in &samples {
                    assert_eq!(stored.get(&store, sample.clone()).await, Ok(()));
                }
            })
            .await;
            passes.push((warm.calls, warm.disk_bytes));
        }
        // The kernel may reclaim a page at any time.
        assert!(passes.contains(&(2 * count, 0)), "{passes:?}");
    }
}

#[tokio::test]
async fn only_the_second_read_of_a_large_range_fills_the_page_cache() {
    let (_root, store) = new_store();
    let stored = RandomShard::put(&store, 1, 2_000_000).await;
    if !has_direct_io(&file_of(&store, stored.id)) {
        return;
    }
    let mut passes = Vec::new();
    for number in 0..6 {
        if number == 3 {
            let file = fs::File::open(file_of(&store, stored.id)).expect("opens");
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("evicted");
        }
        let pass = ReadCounts::of(async {
            for range in [700_000..1_300_000, 0..700_000, 1_300_000..2_000_000] {
                stored.get_here(&store, ReadSize::Large, range).await;
            }
        });
        passes.push(pass.await.disk_bytes);
    }
    println!("bytes from the disk: {passes:?}");
    for since_eviction in passes.chunks(3) {
        let is_read_twice = (2_000_000..2_300_000).contains(&since_eviction[0]) && since_eviction[1] > 1_800_000;
        // The kernel may reclaim a page at any time.
        assert!(is_read_twice && since_eviction[2] < 100_000, "{passes:?}");
    }
}

#[tokio::test]
async fn a_file_system_in_memory_serves_all_reads() {
    let Ok(root) = tempfile::tempdir_in("/dev/shm") else { return torchfs_skip::skip("there is no /dev/shm") };
    let store = open_with(root.path(), None);
    let stored = RandomShard::put(&store, 1, 700_001).await;
    for range in [SAMPLE, 1000..700_001, 1000..700_001] {
        assert_eq!(stored.get(&store, range).await, Ok(()));
    }
}

#[tokio::test]
async fn a_small_read_reports_damage_in_each_part_of_the_shard_file() {
    let (_root, store) = new_store();
    let stored = RandomShard::put(&store, 1, 300_000).await;
    let (path, data_offset) = (file_of(&store, stored.id), format::HEADER_BYTES + block_hashes_len(300_000));
    // The header, a block hash, the sample, and the rest of its first page, from which the proof is computed.
    for at in [20, format::HEADER_BYTES + 100, data_offset + 75_000, data_offset + 69_700] {
        flip(&path, at);
        assert_eq!(stored.get(&store, SAMPLE).await, Err(ErrorKind::Corrupt), "byte {at}");
        assert_eq!(store.damaged(10), [stored.id]);
        put(&store, stored.id, &stored.data).await.expect("repair replaces it");
        assert_eq!((open_files(&store), store.damaged(10).len()), (0, 0));
    }
    assert_eq!(stored.get(&store, SAMPLE).await, Ok(()));
    flip(&path, data_offset + 75_000);
    assert_eq!(stored.get(&store, SAMPLE).await, Err(ErrorKind::Corrupt), "while it is open");
}

#[tokio::test]
async fn a_bad_page_table_costs_whole_blocks_until_a_scrub() {
    let (_root, store) = new_store();
    let stored = RandomShard::put(&store, 1, 300_000).await;
    let other = RandomShard::put(&store, 2, 300_001 + BLOCK_BYTES).await;
    let path = store.0.data_dir.page_table(stored.id);
    let (good, cheap) = (fs::read(&path).expect("reads"), stored.sample_cost(&store).await);
    assert_eq!(cheap, (4 * torchfs_protocol::integrity::pages::PAGE_BYTES + RECORD_BYTES) as u64);
    // Magic, version, a hash, the checksum of a page, and that of the record.
    let flipped = [0, 8, 12, 46, RECORD_BYTES - 1].map(|at| {
        let mut bad = good.clone();
        bad[RECORD_BYTES + at] ^= 1;
        bad
    });
    let foreign = fs::read(store.0.data_dir.page_table(other.id)).expect("reads");
    for bad in flipped.into_iter().chain([Vec::new(), vec![0; good.len()], foreign]) {
        fs::write(&path, bad).expect("writes");
        assert_eq!(stored.get(&store, SAMPLE).await, Ok(()));
        assert_eq!(stored.sample_cost(&store).await, BLOCK_BYTES as u64);
        assert_eq!(store.read_hash(stored.id).await.expect("reads"), Some(stored.hash));
        assert_eq!(stored.sample_cost(&store).await, cheap);
    }
    assert!(store.damaged(10).is_empty(), "the shard is whole");
}

#[tokio::test]
async fn a_data_directory_goes_back_to_the_release_before_page_tables_and_forth() {
    let (root, store) = new_store();
    let (kept, deleted) = (RandomShard::put(&store, 1, 300_000).await, RandomShard::put(&store, 0x5000, 300_000).await);
    let file = fs::read(file_of(&store, kept.id)).expect("reads");
    assert!(file[8] == 2 && file[format::HEADER_BYTES..] == [&block_hashes(&kept.data)[..], &kept.data].concat());
    // That release writes no table, and deletes none.
    fs::remove_file(store.0.data_dir.page_table(kept.id)).expect("deletes");
    fs::remove_file(file_of(&store, deleted.id)).expect("deletes");
    let store = reopen(&root, store).await;
    assert_eq!(fs::read_dir(root.path().join("pages")).expect("lists").count(), 0);
    assert_eq!(kept.sample_cost(&store).await, BLOCK_BYTES as u64);
    assert_eq!(store.read_hash(kept.id).await.expect("reads"), Some(kept.hash));
    assert!(kept.sample_cost(&store).await < 18_000);
}

#[tokio::test]
async fn only_large_shards_take_space_for_a_page_table() {
    let (root, store) = new_store();
    let small = RandomShard::put(&store, 1, 262_143).await;
    assert!(!root.path().join("pages").exists());
    store.delete(vec![small.id]).await.expect("deletes");
    let large = RandomShard::put(&store, 2, SHARD_BYTES_MAX).await;
    assert_eq!(store.load().expect("load").used_bytes, (SHARD_BYTES_MAX + 4096 + 40_960) as u64);
    store.delete(vec![large.id]).await.expect("deletes");
    store.remove_empty_groups().await.expect("removes");
    assert_eq!(store.load().expect("load").used_bytes, 0);
    assert_eq!(fs::read_dir(root.path().join("pages")).expect("lists").count(), 0);
}

#[tokio::test]
async fn an_open_shard_is_closed_when_it_is_deleted_or_replaced() {
    let (_root, store) = new_store();
    let first = RandomShard::put(&store, 1, 300_000).await;
    assert_eq!((first.get(&store, SAMPLE).await, open_files(&store)), (Ok(()), 2));
    store.delete(vec![first.id]).await.expect("deletes");
    assert_eq!((open_files(&store), first.get(&store, SAMPLE).await), (0, Err(ErrorKind::Stale)));

    let second = RandomShard::put(&store, 1, 400_000).await;
    assert_eq!(second.get(&store, SAMPLE).await, Ok(()));
    flip(&file_of(&store, second.id), 350_000);
    put(&store, second.id, &second.data).await.expect("repair replaces it");
    assert_eq!((open_files(&store), second.get(&store, 340_000..352_000).await), (0, Ok(())));

    fs::remove_file(file_of(&store, second.id)).expect("another program deletes it");
    assert_eq!((second.get(&store, SAMPLE).await, open_files(&store)), (Err(ErrorKind::Stale), 0));

    let third = RandomShard::put(&store, 2, 100_000).await;
    assert_eq!((third.get(&store, SAMPLE).await, open_files(&store)), (Ok(()), 1));
    store.close().await;
    assert_eq!(open_files(&store), 0);
}

#[tokio::test]
async fn open_shards_take_a_share_of_the_descriptors_and_none_that_was_deleted_meanwhile() {
    let (_root, store) = new_store();
    let open = |id| ShardFile::open(file_of(&store, id), store.0.expected(id)?);
    let open_shards = OpenShards::new(160);
    for stripe in 0..30 {
        let id = RandomShard::put(&store, stripe, 100).await.id;
        open_shards.get_or_open(id, || open(id)).expect("opens");
        assert!(open_files(&store) <= 10);
    }
    open_shards.close_all();
    let id = shard(1, 0);
    open_shards.get_or_open(id, || open(id).inspect(|_| open_shards.close(id))).expect("opens");
    assert_eq!(open_files(&store), 0);
}

#[tokio::test]
async fn bare_ranges_are_exact_and_need_the_key_of_the_present_file() {
    let (_root, store) = new_store();
    let (mut rng, mut reads, mut expected) = (StdRng::seed_from_u64(1), Vec::new(), Vec::new());
    let lengths = [1, 5000, BLOCK_BYTES, BLOCK_BYTES + 1, 2 * BLOCK_BYTES, 333_333];
    for (stripe, len) in (1..20).zip(lengths.into_iter().cycle()) {
        let stored = RandomShard::put(&store, stripe, len).await;
        let start = rng.random_range(0..len);
        for range in [start..len, 0..start + 1, start..len + 1] {
            let read = ShardRead { shard: stored.id.bare_ranges(), range: range.start as u32..range.end as u32 };
            reads.push(KeyedRead { read, key: ReadKey::of(stored.id, &stored.hash) });
            expected.push(stored.data.get(range).map(<[u8]>::to_vec).ok_or(ErrorKind::InvalidInput));
        }
    }
    let get = async || {
        let answers = store.get_with_keys(reads.clone()).await.expect("answers").into_iter();
        answers.map(|it| it.map(|it| it.data.to_vec()).map_err(|it| it.kind())).collect::<Vec<_>>()
    };
    // Later rounds use the page cache.
    for _ in 0..4 {
        assert!(get().await == expected);
    }
    store.delete(vec![shard(1, 0), shard(2, 0)]).await.expect("deletes");
    RandomShard::put(&store, 2, 5001).await;
    assert_eq!(get().await[2..4], [Err(ErrorKind::Stale), Err(ErrorKind::PermissionDenied)]);
}

#[tokio::test]
async fn a_bare_range_of_a_closed_shard_reads_only_its_sectors() {
    let (_root, store) = new_store();
    let stored = RandomShard::put(&store, 1, SHARD_BYTES_MAX).await;
    if !has_direct_io(&store.0.data_dir.shard(stored.id)) || aio::ReadQueue::new(0).is_err() {
        return torchfs_skip::skip("there are no direct reads in a queue");
    }
    let read = async || {
        let reads = vec![bare::BareRead { number: 0, shard: stored.id, range: SAMPLE, key: None }];
        let answer = store.0.read_bare(reads).remove(0).expect("reads");
        assert!(answer.data[..] == stored.data[SAMPLE.start as usize..SAMPLE.end as usize]);
    };
    // The first one may page in its code.
    read().await;
    let counts = ReadCounts::of(read()).await;
    assert!(counts.calls == 0 && (12_000..=16_384).contains(&counts.disk_bytes), "{counts:?}");
    assert_eq!(open_files(&store), 0);
}
