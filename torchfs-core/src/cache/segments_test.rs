//! Small files that pass a cache in groups: what they cost, and what stays of them after evictions, restarts and damage.

use super::super::index_file::MEMBER_BYTES_MAX;
use super::super::store::{ContentStore, FileStore, GroupPurpose, WantedGroup};
use super::super::{AdmissionPriority, ByteSource, Cache, DatasetDemand, PassingSource, WantedRange};
use super::*;
use crate::ids::FileKey;
use crate::policy::DataFile;
use async_trait::async_trait;
use futures::stream::{self, BoxStream, StreamExt};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const FILE_BYTES: u64 = 12_000;
const PADDED_BYTES: u64 = 3 * PAGE_BYTES;

fn content(file: DataFile) -> Bytes {
    (0..file.bytes).map(|at| (at ^ (at >> 8) ^ (file.key.ino.0 * 31) | 1) as u8).collect()
}

fn files(numbers: impl IntoIterator<Item = u64>) -> Vec<DataFile> {
    numbers.into_iter().map(|ino| DataFile { key: FileKey::new(ino, 1), bytes: FILE_BYTES }).collect()
}

#[derive(Debug)]
struct CountedFile(DataFile, Arc<AtomicU64>);

#[async_trait]
impl ByteSource for CountedFile {
    async fn fetch(&self, range: Range<u64>) -> Result<Bytes> {
        self.1.fetch_add(1, Relaxed);
        Ok(content(self.0).slice(range.start as usize..range.end as usize))
    }
}

struct CountedGroup<'a> {
    files: &'a [DataFile],
    fetches: AtomicU64,
    /// The fetches of files with these inodes fail.
    failing: Range<u64>,
    delivered: Mutex<Vec<Option<Bytes>>>,
}

impl PassingSource for CountedGroup<'_> {
    fn fetch_each(&self, reads: Vec<(usize, Range<u64>)>) -> BoxStream<'_, (usize, Result<Bytes>)> {
        self.fetches.fetch_add(reads.len() as u64, Relaxed);
        let fetch = |(number, range): (usize, Range<u64>)| match self.failing.contains(&self.files[number].key.ino.0) {
            true => Err(Error::new(ErrorKind::Unavailable, "no node answers")),
            false => Ok(content(self.files[number]).slice(range.start as usize..range.end as usize)),
        };
        stream::iter(reads).map(fetch).enumerate().boxed()
    }

    fn deliver(&self, number: usize, content: Result<Bytes>) {
        self.delivered.lock()[number] = content.ok();
    }
}

#[derive(Debug)]
struct ReplacedInodes(Range<u64>);

impl DatasetDemand for ReplacedInodes {
    fn priority(&self, file: FileKey, _: u64) -> AdmissionPriority {
        if self.0.contains(&file.ino.0) { AdmissionPriority::Foreign } else { AdmissionPriority::Needed }
    }

    fn used_since(&self) -> u64 {
        0
    }
}

fn whole(&file: &DataFile) -> WantedRange {
    WantedRange { file, range: 0..file.bytes, has_hash: false, priority: AdmissionPriority::Needed }
}

/// Returns the contents, and how many files were fetched.
async fn read_through(
    cache: &Cache,
    files: &[DataFile],
    replaced: Range<u64>,
    failing: Range<u64>,
) -> (Vec<Option<Bytes>>, u64) {
    let source = CountedGroup { files, fetches: 0.into(), failing, delivered: vec![None; files.len()].into() };
    drop(cache.read_through(files.iter().map(whole).collect(), Arc::new(ReplacedInodes(replaced)), &source).await);
    (source.delivered.into_inner(), source.fetches.into_inner())
}

fn open(dir: &Path, files: u64) -> Cache {
    Cache::builder(dir).max_bytes(files * FILE_BYTES).open().expect("opened")
}

/// Reads a group, which replaces the cached files with these inodes. Returns how many files were fetched.
async fn pass(cache: &Cache, group: &[DataFile], replaced: Range<u64>) -> u64 {
    let (read, fetches) = read_through(cache, group, replaced, 0..0).await;
    assert!(read.into_iter().eq(group.iter().map(|&file| Some(content(file)))));
    cache.settle().await;
    fetches
}

async fn fetched_alone(cache: &Cache, file: DataFile) -> u64 {
    let fetches = Arc::<AtomicU64>::default();
    let read = cache.read_file(file.key, file.bytes, CountedFile(file, fetches.clone())).await;
    assert!(read.expect("read") == content(file));
    cache.settle().await;
    fetches.load(Relaxed)
}

fn content_files(dir: &Path) -> Vec<PathBuf> {
    let list = |dir: PathBuf| std::fs::read_dir(dir).expect("lists").map(|entry| entry.expect("entry").path());
    list(dir.join("files")).flat_map(list).collect()
}

/// Without the blocks in which a file system lists the holes of a file.
fn stored_files(dir: &Path) -> u64 {
    content_files(dir).iter().map(|path| path.metadata().expect("stat").blocks() * 512 / PADDED_BYTES).sum()
}

fn read_calls() -> u64 {
    let counts = std::fs::read_to_string("/proc/thread-self/io").expect("read");
    counts.lines().find_map(|line| line.strip_prefix("syscr: ")).expect("a count").parse().expect("a number")
}

#[tokio::test]
async fn a_group_is_one_file_and_its_neighbours_share_one_read() {
    let dir = tempfile::tempdir().expect("directory");
    let cache = open(dir.path(), 100);
    assert_eq!(pass(&cache, &files(0..100), 0..0).await, 100);
    assert_eq!(content_files(dir.path()).len(), 1);
    let wanted = files((50..90).rev().chain(0..40).chain([7]));
    let group = WantedGroup { ranges: wanted.iter().map(whole).collect(), purpose: GroupPurpose::Read };
    let (found, _) = FileStore.look_up(&cache.shared, &group, group.pieces());
    let (idle, before) = (read_calls(), read_calls());
    let read = found.stored.read(&group);
    assert_eq!(read_calls() - before - (before - idle), 2);
    assert!(read.len() == 81 && read.into_iter().all(|(piece, read)| read == Some(content(wanted[piece.number]))));
    assert_eq!(fetched_alone(&cache, wanted[3]).await, 0);
    let ready = cache.with_content(wanted[4], Bytes::copy_from_slice);
    assert!(ready.is_none_or(|ready| ready == content(wanted[4])));
}

#[tokio::test]
async fn evicted_members_free_their_space_and_stay_evicted_after_a_restart() {
    let dir = tempfile::tempdir().expect("directory");
    let cache = open(dir.path(), 100);
    pass(&cache, &files(0..100), 0..0).await;
    pass(&cache, &files(100..140), 0..40).await;
    assert_eq!((content_files(dir.path()).len(), stored_files(dir.path())), (2, 100));
    drop(cache);
    let cache = open(dir.path(), 200);
    assert_eq!(cache.stats().files, 100);
    assert_eq!(pass(&cache, &files(40..140), 0..0).await, 0);
    drop(cache);
    let cache = open(dir.path(), 100);
    pass(&cache, &files(200..260), 40..100).await;
    assert_eq!((content_files(dir.path()).len(), stored_files(dir.path())), (2, 100), "the first segment is gone");
    assert_eq!(pass(&cache, &files((100..140).chain(200..260)), 0..0).await, 0);
}

#[tokio::test]
async fn a_full_disk_evicts_only_as_many_members_as_it_needs() {
    let dir = tempfile::tempdir().expect("directory");
    let cache = open(dir.path(), 100);
    pass(&cache, &files(0..100), 0..0).await;
    assert!(cache.free_disk(3 * FILE_BYTES));
    assert_eq!((cache.stats().files, stored_files(dir.path())), (97, 97));
}

#[tokio::test]
async fn files_whose_segment_cannot_be_written_are_kept_one_by_one() {
    let dir = tempfile::tempdir().expect("directory");
    let cache = open(dir.path(), 100);
    // The entries take the names before it.
    std::fs::create_dir_all(cache.shared.disk.path(20)).expect("in the way");
    assert_eq!(pass(&cache, &files(0..20), 0..0).await, 20);
    assert_eq!(pass(&cache, &files(0..20), 0..0).await, 0);
    assert_eq!(content_files(dir.path()).len(), 21);
}

#[tokio::test]
async fn a_start_frees_what_the_index_does_not_name() {
    let dir = tempfile::tempdir().expect("directory");
    pass(&open(dir.path(), 100), &files(0..100), 0..0).await;
    let index = File::options().write(true).open(dir.path().join("index")).expect("opens");
    index.set_len(index.metadata().expect("stat").len() / 2).expect("cut");
    let cache = open(dir.path(), 100);
    let kept = cache.stats().files;
    assert!((40..60).contains(&kept) && stored_files(dir.path()) == kept, "{kept}");
    assert_eq!(pass(&cache, &files(0..100), 0..0).await, 100 - kept);
}

#[tokio::test]
async fn damaged_members_are_fetched_again() {
    let dir = tempfile::tempdir().expect("directory");
    pass(&open(dir.path(), 100), &files(0..100), 0..0).await;
    let segment = File::options().write(true).open(&content_files(dir.path())[0]).expect("opens");
    for member in [5, 6] {
        segment.write_all_at(&[0], member * PADDED_BYTES + 100).expect("damaged");
    }
    let cache = open(dir.path(), 100);
    assert_eq!(fetched_alone(&cache, files([5])[0]).await, 1);
    segment.set_len(90 * PADDED_BYTES).expect("cut");
    assert_eq!(pass(&cache, &files(0..100), 0..0).await, 11);
    assert_eq!(pass(&cache, &files(0..100), 0..0).await, 0);
    assert_eq!(cache.stats().used_bytes, 100 * FILE_BYTES);
}

#[tokio::test]
async fn another_process_copies_members() {
    let dir = tempfile::tempdir().expect("directory");
    let first = open(dir.path(), 100);
    pass(&first, &files(0..20), 0..0).await;
    let second = open(dir.path(), 100);
    assert_eq!(fetched_alone(&second, files([19])[0]).await, 0);
    assert_eq!(pass(&second, &files(0..21), 0..0).await, 1);
}

#[tokio::test]
async fn failed_fetches_return_their_room_and_files_of_any_size_are_kept() {
    let dir = tempfile::tempdir().expect("directory");
    let cache = open(dir.path(), 1000);
    let sizes = [1, 500, PAGE_BYTES, MEMBER_BYTES_MAX, MEMBER_BYTES_MAX + 1, 7, 700];
    let group: Vec<_> = (0..).zip(sizes).map(|(ino, bytes)| DataFile { key: FileKey::new(ino, 1), bytes }).collect();
    let (read, _) = read_through(&cache, &group, 0..0, 5..7).await;
    assert_eq!(read.iter().flatten().count(), 5);
    cache.settle().await;
    assert_eq!((cache.stats().files, cache.stats().used_bytes), (5, sizes[..5].iter().sum()));
    assert_eq!(content_files(dir.path()).len(), 2);
    assert_eq!(pass(&cache, &group, 0..0).await, 2);
}

#[tokio::test]
async fn members_that_were_read_before_are_verified_again() {
    use rand::{RngExt, SeedableRng};
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    for kind in 0..4 {
        let dir = tempfile::tempdir().expect("directory");
        let cache = open(dir.path(), 10);
        assert_eq!([pass(&cache, &files(1..11), 0..0).await, pass(&cache, &files(1..11), 0..0).await], [10, 0]);
        let path = &content_files(dir.path())[0];
        let mut bytes = std::fs::read(path).expect("reads");
        let at = (random.random_range(1..10) * PADDED_BYTES + random.random_range(0..FILE_BYTES - 100)) as usize;
        match kind {
            0 => bytes[at..].fill(0),
            1 => bytes[at] ^= 1,
            2 => bytes.truncate(at),
            _ => bytes.copy_within(..100, at),
        }
        std::fs::write(path, bytes).expect("damaged");
        let fetched = pass(&cache, &files(1..11), 0..0).await;
        assert!(fetched > 0 && cache.disk_stats().failures == fetched, "{kind}: {fetched}");
        assert_eq!(pass(&cache, &files(1..11), 0..0).await, 0);
    }
}

#[tokio::test]
async fn a_group_is_delivered_while_the_disk_takes_no_write() {
    // With read buffers, the writes wait in the backlog. Without, they end with their group.
    for (buffer_bytes, kept) in [(1 << 20, 10), (0, 0)] {
        let dir = tempfile::tempdir().expect("directory");
        let cache = Cache::builder(dir.path()).read_buffer_bytes(buffer_bytes).open().expect("opened");
        let stalled = cache.shared.write_permit(1 << 30).await;
        let (read, _) = read_through(&cache, &files(0..10), 0..0, 0..0).await;
        assert!(read.into_iter().eq(files(0..10).into_iter().map(|file| Some(content(file)))));
        drop(stalled);
        cache.settle().await;
        assert_eq!((cache.stats().files, cache.stats().unkept_bytes), (kept, (10 - kept) * FILE_BYTES));
    }
}
