//! The index of a cache: which files are complete, and what it has of the others when it closes. It is read at the next
//! start, and by other processes in the directory.
//!
//! ```text
//! header     "TFSCACHE", format version, cluster, CRC32C of these
//! records    one per file that became complete: length, CRC32C, then the record in postcard, and its place
//!            if it is in a segment. That of an incomplete file ends with some of its chunks
//! ```
//! Records are appended. When the index has doubled, it is rewritten without the files that left the cache. So its size
//! depends on the cache, and not on the number of epochs.

use super::chunks::{ChunkRecord, PAGE_BYTES};
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::ids::{ClusterId, FileKey, InodeId, Version};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const MAGIC: &[u8; 8] = b"TFSCACHE";
/// Releases that wrote format 1 may have cached the content of one version under the number of the next. Their files
/// are fetched again.
const FORMAT_VERSION: u32 = 2;
const HEADER_BYTES: usize = 8 + 4 + 16 + 4;

/// Longest record: a file of 4 TiB has 4 Mi chunks, five bytes each.
const RECORD_BYTES_MAX: usize = 32 * 1024 * 1024;

/// How much of an index is read at a time. More than the longest record.
const READ_BYTES_MAX: u64 = 2 * RECORD_BYTES_MAX as u64;

/// Name of a new index until it is complete.
const NEW_NAME: &str = "index.new";

/// A shorter index is never rewritten.
const REWRITTEN_BYTES_MIN: u64 = 1 << 20;

/// A member of a segment is one chunk, so it is stored whole or not at all.
pub(super) const MEMBER_BYTES_MAX: u64 = super::CHUNK_BYTES;

/// A record of an incomplete file has at most so many chunks: about 1 MiB.
const RECORD_CHUNKS_MAX: usize = 1024;

/// A file in the index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IndexRecord {
    ino: u64,
    version: u64,
    pub len: u64,
    pub name: u64,
    /// CRC32C of each chunk. A record without any says that the file is no longer complete.
    pub checksums: Vec<u32>,
    /// It follows the other fields, and a record may end before it.
    #[serde(skip)]
    pub place: Option<SegmentPlace>,
    /// Parts of a file without `checksums`, in addition to those of the records since its last one without parts. They follow
    /// a place that means nothing.
    #[serde(skip)]
    pub chunks: Vec<ChunkRecord>,
}

/// Where a file begins that shares a [segment](super::segments) with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct SegmentPlace {
    /// The name of the content file.
    pub segment: u64,
    pub offset: u32,
}

impl SegmentPlace {
    /// The bytes of a member of this length, with its padding.
    pub fn pages(self, len: u64) -> Range<u64> {
        u64::from(self.offset)..u64::from(self.offset) + len.next_multiple_of(PAGE_BYTES)
    }
}

impl IndexRecord {
    pub fn new(key: FileKey, len: u64, name: u64, checksums: Vec<u32>) -> Self {
        IndexRecord { ino: key.ino.0, version: key.version.0, len, name, checksums, place: None, chunks: Vec::new() }
    }

    /// The records that replace all earlier ones of a file by these chunks.
    pub fn of_chunks(key: FileKey, len: u64, name: u64, chunks: &[ChunkRecord]) -> Vec<IndexRecord> {
        let empty = IndexRecord::new(key, len, name, Vec::new());
        let parts = chunks.chunks(RECORD_CHUNKS_MAX).map(|some| IndexRecord { chunks: some.to_vec(), ..empty.clone() });
        [empty.clone()].into_iter().chain(parts).collect()
    }

    pub fn in_segment(self, place: SegmentPlace) -> Self {
        IndexRecord { place: Some(place), ..self }
    }

    /// The name of its content file, and where it begins in that.
    pub fn location(&self) -> (u64, u64) {
        self.place.map_or((self.name, 0), |place| (place.segment, place.offset.into()))
    }

    pub fn key(&self) -> FileKey {
        FileKey { ino: InodeId(self.ino), version: Version(self.version) }
    }
}

/// The content of an index file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum StoredIndex {
    Nothing,
    /// An empty or unreadable file.
    Empty,
    /// A file that does not start like an index.
    Unknown,
    /// An index, and its records.
    Index(Vec<IndexRecord>),
}

/// The index of this process.
#[derive(Debug)]
pub(super) struct IndexFile {
    dir: PathBuf,
    cluster: ClusterId,
    tail: Mutex<IndexTail>,
    /// Held while it is rewritten.
    rewriting: Mutex<()>,
}

/// The end of the index, where records are appended.
#[derive(Debug)]
struct IndexTail {
    file: Arc<File>,
    bytes: u64,
    /// A longer index is rewritten.
    bytes_max: u64,
}

impl IndexTail {
    fn new(file: File, bytes: u64) -> IndexTail {
        IndexTail { file: Arc::new(file), bytes, bytes_max: 2 * bytes + REWRITTEN_BYTES_MIN }
    }

    /// If a record could not be written completely, the next one overwrites it.
    fn append(&mut self, record: &[u8]) -> std::io::Result<()> {
        self.file.write_all_at(record, self.bytes)?;
        self.bytes += record.len() as u64;
        Ok(())
    }
}

impl IndexFile {
    /// Reads the index of a directory, up to the first damaged record. It has no records if it is of another cluster or
    /// format.
    pub fn read(dir: &Path, cluster: ClusterId) -> Result<StoredIndex> {
        let path = dir.join("index");
        match std::fs::read(&path) {
            Ok(bytes) if bytes.starts_with(MAGIC) => Ok(StoredIndex::Index(parse(&bytes, cluster))),
            Ok(bytes) if bytes.is_empty() => Ok(StoredIndex::Empty),
            Ok(_) => Ok(StoredIndex::Unknown),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(StoredIndex::Nothing),
            // A new index gets other sectors.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => Ok(StoredIndex::Empty),
            Err(error) => Err(Error::io(format!("read {}", path.display()), error)),
        }
    }

    /// Replaces the index of a directory. The new one is synced: after a power cut, a file system may keep the name of
    /// a new file without its content.
    pub fn create(dir: &Path, cluster: ClusterId, records: &[IndexRecord]) -> Result<IndexFile> {
        let mut bytes = header(cluster);
        for record in records {
            bytes.extend_from_slice(&encode(record)?);
        }
        let mut new = NewIndex::create(dir, &bytes)?;
        new.sync()?;
        let (tail, rewriting) = (Mutex::new(new.replace(dir)?), Mutex::default());
        Ok(IndexFile { dir: dir.to_owned(), cluster, tail, rewriting })
    }

    /// Continues the index of a directory whose disk has no space for a new one. `None` if it has none of this cluster.
    pub fn reopen(dir: &Path, cluster: ClusterId) -> Option<IndexFile> {
        // If this fails, the next index overwrites it.
        let _ = std::fs::remove_file(dir.join(NEW_NAME));
        let bytes = std::fs::read(dir.join("index")).ok()?;
        let (_, damaged) = parse_records(bytes.strip_prefix(&header(cluster)[..])?);
        let file = File::options().read(true).write(true).open(dir.join("index")).ok()?;
        let tail = Mutex::new(IndexTail::new(file, (bytes.len() - damaged.len()) as u64));
        Some(IndexFile { dir: dir.to_owned(), cluster, tail, rewriting: Mutex::default() })
    }

    /// Adds files. After a failure, a restart does not find the files.
    pub fn append(&self, records: &[IndexRecord]) -> Result<()> {
        let bytes = records.iter().map(encode).collect::<Result<Vec<_>>>()?.concat();
        self.tail.lock().append(&bytes).io(|| format!("write to {}", self.path().display()))
    }

    /// If the index has doubled, rewrites it with the cached files only. Other threads can append in the meantime.
    /// After a failure, the old index stays until it has doubled again.
    pub fn rewrite_when_due(&self, is_cached: impl Fn(&IndexRecord) -> bool) -> Result<()> {
        let Some(_alone) = self.rewriting.try_lock() else { return Ok(()) };
        let (old, bytes) = {
            let tail = self.tail.lock();
            if tail.bytes <= tail.bytes_max {
                return Ok(());
            }
            (tail.file.clone(), tail.bytes)
        };
        self.rewrite(&old, bytes, is_cached).inspect_err(|_| {
            let mut tail = self.tail.lock();
            tail.bytes_max = 2 * tail.bytes;
            // The incomplete index takes up space on a disk that may be full.
            let _ = std::fs::remove_file(self.dir.join(NEW_NAME));
        })
    }

    /// `bytes` is its length a moment ago.
    fn rewrite(&self, old: &File, bytes: u64, is_cached: impl Fn(&IndexRecord) -> bool) -> Result<()> {
        let path = self.path();
        let mut new = NewIndex::create(&self.dir, &header(self.cluster))?;
        let mut offset = HEADER_BYTES as u64;
        while offset < bytes {
            let part = read_part(old, offset..bytes).io(|| format!("read {}", path.display()))?;
            let mut rest = &part[..];
            while let Some((record, after)) = parse_record(rest) {
                if is_cached(&record) {
                    new.write(&rest[..rest.len() - after.len()])?;
                }
                rest = after;
            }
            // Records after a damaged one cannot be found anyway.
            offset = if rest.len() == part.len() { bytes } else { offset + (part.len() - rest.len()) as u64 };
        }
        let mut tail = self.tail.lock();
        let mut offset = bytes;
        while offset < tail.bytes {
            let part = read_part(old, offset..tail.bytes).io(|| format!("read {}", path.display()))?;
            new.write(&part)?;
            offset += part.len() as u64;
        }
        *tail = new.replace(&self.dir)?;
        Ok(())
    }

    fn path(&self) -> PathBuf {
        self.dir.join("index")
    }
}

/// An index that is being written, to replace the current one.
struct NewIndex {
    path: PathBuf,
    out: BufWriter<File>,
    bytes: u64,
}

impl NewIndex {
    fn create(dir: &Path, first: &[u8]) -> Result<NewIndex> {
        let path = dir.join(NEW_NAME);
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path);
        let file = file.io(|| format!("create {}", path.display()))?;
        let mut new = NewIndex { path, out: BufWriter::new(file), bytes: 0 };
        new.write(first)?;
        Ok(new)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.out.write_all(bytes).io(|| format!("write {}", self.path.display()))?;
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        self.out.flush().and_then(|()| self.out.get_ref().sync_data()).io(|| format!("write {}", self.path.display()))
    }

    fn replace(self, dir: &Path) -> Result<IndexTail> {
        let (from, to) = (self.path, dir.join("index"));
        let file = self.out.into_inner().map_err(std::io::IntoInnerError::into_error);
        let file = file.io(|| format!("write {}", from.display()))?;
        std::fs::rename(&from, &to).io(|| format!("rename to {}", to.display()))?;
        Ok(IndexTail::new(file, self.bytes))
    }
}

/// Reads a range of a file, or the first part of a long one.
fn read_part(file: &File, range: Range<u64>) -> std::io::Result<Vec<u8>> {
    let mut part = vec![0; (range.end - range.start).min(READ_BYTES_MAX) as usize];
    file.read_exact_at(&mut part, range.start)?;
    Ok(part)
}

fn header(cluster: ClusterId) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
    bytes.extend_from_slice(&cluster.0.to_le_bytes());
    let checksum = crc32c::crc32c(&bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Length, CRC32C, then the record in postcard.
fn encode(record: &IndexRecord) -> Result<Vec<u8>> {
    let body = match record.place {
        Some(place) => postcard::to_vec(&(record, place)),
        None if record.chunks.is_empty() => postcard::to_vec(record),
        None => postcard::to_vec(&(record, SegmentPlace { segment: record.name, offset: 0 }, &record.chunks)),
    };
    let body = body.map_err(|error| Error::caused(ErrorKind::Io, "encode a record of the cache's index", error))?;
    let mut bytes = Vec::with_capacity(8 + body.len());
    bytes.extend_from_slice(&(body.len() as u32).to_le_bytes());
    bytes.extend_from_slice(&crc32c::crc32c(&body).to_le_bytes());
    bytes.extend_from_slice(&body);
    Ok(bytes)
}

/// The records of an index, up to the first damaged one. None if it is of another cluster or format.
fn parse(bytes: &[u8], cluster: ClusterId) -> Vec<IndexRecord> {
    let records = bytes.strip_prefix(&header(cluster)[..]).map(parse_records);
    records.map_or_else(Vec::new, |(records, _)| records)
}

/// The records up to the first incomplete one, and the remaining bytes.
fn parse_records(mut bytes: &[u8]) -> (Vec<IndexRecord>, &[u8]) {
    let mut records = Vec::new();
    while let Some((record, after)) = parse_record(bytes) {
        records.push(record);
        bytes = after;
    }
    (records, bytes)
}

/// How far the index of another process was read.
#[derive(Debug, Default)]
pub(super) struct IndexReader {
    /// Kept open, so that a rewritten index cannot have the same inode number.
    file: Option<File>,
    offset: u64,
}

/// What [`IndexReader`] has read.
#[derive(Debug)]
pub(super) struct NewRecords {
    /// Whether the index was replaced since the last call.
    pub is_new_index: bool,
    pub records: Vec<IndexRecord>,
}

impl IndexReader {
    /// Reads the records that were added since the last call. `None` if there is no index of this cluster.
    pub fn read_new(&mut self, dir: &Path, cluster: ClusterId) -> Option<NewRecords> {
        let file = File::open(dir.join("index")).ok()?;
        let found = file.metadata().ok()?;
        let known = self.file.as_ref().and_then(|known| known.metadata().ok());
        let is_known = known.is_some_and(|known| (known.dev(), known.ino()) == (found.dev(), found.ino()));
        let is_new_index = !is_known || found.len() < self.offset;
        if is_new_index {
            let mut first = [0; HEADER_BYTES];
            file.read_exact_at(&mut first, 0).ok()?;
            if first[..] != header(cluster) {
                return None;
            }
            *self = IndexReader { file: None, offset: HEADER_BYTES as u64 };
        }
        let file = self.file.insert(file);
        let bytes = read_part(file, self.offset..found.len()).ok()?;
        let (records, rest) = parse_records(&bytes);
        self.offset += (bytes.len() - rest.len()) as u64;
        Some(NewRecords { is_new_index, records })
    }
}

fn parse_record(bytes: &[u8]) -> Option<(IndexRecord, &[u8])> {
    let (len, rest) = bytes.split_first_chunk::<4>()?;
    let (checksum, rest) = rest.split_first_chunk::<4>()?;
    let len = u32::from_le_bytes(*len) as usize;
    if len > RECORD_BYTES_MAX || len > rest.len() {
        return None;
    }
    let (body, rest) = rest.split_at(len);
    if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
        return None;
    }
    let (record, tail): (IndexRecord, _) = postcard::take_from_bytes(body).ok()?;
    if tail.is_empty() {
        return Some((record, rest));
    }
    let record = match postcard::take_from_bytes(tail).ok()? {
        (place, []) => record.in_segment(place),
        (_, chunks) => IndexRecord { chunks: postcard::from_bytes(chunks).ok()?, ..record },
    };
    Some((record, rest))
}

/// A record for tests.
#[cfg(test)]
pub(super) fn record(number: u64, len: u64) -> IndexRecord {
    let key = FileKey { ino: InodeId(number), version: Version(1) };
    IndexRecord::new(key, len, number, vec![7; len.div_ceil(super::CHUNK_BYTES) as usize])
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};
    use torchfs_corpus::Corpus;

    fn opened(dir: &Path) -> IndexFile {
        IndexFile::create(dir, ClusterId(1), &[]).expect("made")
    }

    fn read(dir: &Path) -> Vec<IndexRecord> {
        match IndexFile::read(dir, ClusterId(1)).expect("read") {
            StoredIndex::Index(records) => records,
            other => panic!("{other:?}"),
        }
    }

    /// About 4 KB in the index.
    fn long_record(number: u64) -> IndexRecord {
        record(number, 4096 * crate::cache::CHUNK_BYTES)
    }

    #[test]
    fn a_reader_gets_new_records_and_detects_a_new_index() {
        let root = tempfile::tempdir().expect("directory");
        let index = opened(root.path());
        let mut reader = IndexReader::default();
        let mut read = |cluster| reader.read_new(root.path(), ClusterId(cluster)).map(|more| more.records);
        assert_eq!(read(2), None);
        assert_eq!(read(1), Some(vec![]));
        (0..2).for_each(|number| index.append(&[record(number, 100)]).expect("noted"));
        assert_eq!(read(1), Some(vec![record(0, 100), record(1, 100)]));
        assert_eq!(read(1), Some(vec![]));
        // Half a record is being written.
        let next = encode(&record(2, 100)).expect("encodes");
        let mut file = File::options().append(true).open(root.path().join("index")).expect("opens");
        file.write_all(&next[..5]).expect("writes");
        assert_eq!(read(1), Some(vec![]));
        file.write_all(&next[5..]).expect("writes");
        assert_eq!(read(1), Some(vec![record(2, 100)]));
        let index = opened(root.path());
        index.append(&[record(7, 100)]).expect("noted");
        let more = reader.read_new(root.path(), ClusterId(1)).expect("is there");
        assert!(more.is_new_index && more.records == [record(7, 100)]);
    }

    #[test]
    #[ignore = "long tier"]
    fn an_index_grows_with_the_cached_files_only() {
        let dir = tempfile::tempdir().expect("directory");
        let index = opened(dir.path());
        let one = encode(&long_record(0)).expect("encodes").len() as u64;
        let mut reader = IndexReader::default();
        let mut rewritten = 0;
        for number in 0..2000 {
            index.append(&[long_record(number)]).expect("noted");
            index.rewrite_when_due(|record| record.name + 100 > number).expect("written");
            let bytes = std::fs::metadata(dir.path().join("index")).expect("stat").len();
            assert!(bytes < REWRITTEN_BYTES_MIN + 210 * one, "{bytes} bytes after {number}");
            let more = reader.read_new(dir.path(), ClusterId(1)).expect("is there");
            rewritten += u64::from(more.is_new_index && number > 0);
            assert_eq!(more.records.last(), Some(&long_record(number)));
        }
        assert!((5..20).contains(&rewritten), "written anew {rewritten} times");
        let found = read(dir.path());
        assert_eq!(found[found.len() - 100..], (1900..2000).map(long_record).collect::<Vec<_>>());
    }

    #[test]
    #[ignore = "long tier"]
    fn records_added_during_a_rewrite_are_kept() {
        let dir = tempfile::tempdir().expect("directory");
        let (index, next) = (opened(dir.path()), AtomicU64::new(0));
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..500 {
                        index.append(&[long_record(next.fetch_add(1, Ordering::Relaxed))]).expect("noted");
                        index.rewrite_when_due(|record| record.name % 7 == 0).expect("written");
                    }
                });
            }
        });
        let mut found: Vec<u64> =
            read(dir.path()).iter().map(|record| record.name).filter(|name| name % 7 == 0).collect();
        found.sort_unstable();
        assert_eq!(found, (0..2000).step_by(7).collect::<Vec<_>>());
    }

    /// File systems reuse inode numbers.
    #[test]
    fn an_index_rewritten_twice_is_detected_as_new() {
        let dir = tempfile::tempdir().expect("directory");
        opened(dir.path());
        let mut reader = IndexReader::default();
        let mut read = || reader.read_new(dir.path(), ClusterId(1)).expect("is there");
        for round in 0..20 {
            // The records have other lengths, so the old offset is wrong.
            let records: Vec<IndexRecord> = (0..3 + round).map(|number| record(number, (round + 1) << 24)).collect();
            for _ in 0..2 {
                IndexFile::create(dir.path(), ClusterId(1), &records).expect("made");
            }
            let more = read();
            assert!(more.is_new_index && more.records == records, "round {round}: {more:?}");
        }
    }

    #[test]
    fn a_deleted_index_is_written_again_when_it_has_doubled() {
        let dir = tempfile::tempdir().expect("directory");
        let index = opened(dir.path());
        for number in 0..600 {
            index.append(&[long_record(number)]).expect("noted");
            if number == 10 {
                std::fs::remove_file(dir.path().join("index")).expect("removed");
            }
            index.rewrite_when_due(|_| true).expect("written");
        }
        assert!(read(dir.path()).into_iter().eq((0..600).map(long_record)));
    }

    #[test]
    #[ignore = "long tier"]
    fn an_index_stays_if_its_rewrite_fails() {
        let dir = tempfile::tempdir().expect("directory");
        let index = opened(dir.path());
        std::fs::create_dir(dir.path().join("index.new")).expect("in the way");
        let mut failed = 0;
        let mut add = |numbers: Range<u64>| {
            for number in numbers {
                index.append(&[long_record(number)]).expect("noted");
                failed += u64::from(index.rewrite_when_due(|record| record.name >= 1200).is_err());
            }
            failed
        };
        assert_eq!(add(0..1000), 2, "tried when it had doubled");
        assert_eq!(read(dir.path()).len(), 1000);
        std::fs::remove_dir(dir.path().join("index.new")).expect("out of the way");
        assert_eq!(add(1000..2100), 2, "now it can");
        assert!(read(dir.path()).iter().map(|record| record.name).eq(1200..2100));
    }

    /// The disk was full.
    #[test]
    fn an_incomplete_record_is_overwritten_by_the_next() {
        let dir = tempfile::tempdir().expect("directory");
        let index = opened(dir.path());
        index.append(&[record(1, 100)]).expect("noted");
        let half = &encode(&long_record(2)).expect("encodes")[..2000];
        let mut file = File::options().append(true).open(dir.path().join("index")).expect("opens");
        file.write_all(half).expect("writes");
        index.append(&[record(3, 100)]).expect("noted");
        assert_eq!(read(dir.path()), [record(1, 100), record(3, 100)]);
    }

    #[test]
    fn the_format_is_as_documented() {
        let mut bytes = header(ClusterId(1));
        assert_eq!(bytes.len(), HEADER_BYTES);
        assert_eq!(&bytes[..12], b"TFSCACHE\x02\0\0\0");
        bytes.extend(encode(&record(3, 5)).expect("encoded"));
        assert_eq!(parse(&bytes, ClusterId(1)), [record(3, 5)]);
        assert_eq!(&bytes[HEADER_BYTES..HEADER_BYTES + 4], 6u32.to_le_bytes(), "ino, version, len, name, one checksum");
        assert!(parse(&bytes, ClusterId(2)).is_empty());
        let member = record(4, 5).in_segment(SegmentPlace { segment: 9, offset: 4096 });
        let encoded = encode(&member).expect("encoded");
        assert_eq!(encoded[8..], [4, 1, 5, 4, 1, 7, 9, 0x80, 0x20]);
        assert_eq!(parse_record(&encoded).expect("parsed").0, member);
    }

    #[test]
    fn files_that_an_earlier_release_cached_are_fetched_again() {
        let dir = tempfile::tempdir().expect("directory");
        let mut bytes = [&MAGIC[..], &1_u32.to_le_bytes(), &1_u128.to_le_bytes()].concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes.extend(encode(&record(3, 5)).expect("encoded"));
        std::fs::write(dir.path().join("index"), bytes).expect("written");
        assert_eq!(read(dir.path()), []);
    }

    #[test]
    #[ignore = "long tier"]
    fn a_damaged_index_neither_panics_nor_names_other_content() {
        let corpus = Corpus::read("cache_index");
        let index = corpus.contents().next().expect("one");
        let cluster = ClusterId(u128::from_le_bytes(*index[12..].first_chunk().expect("a header")));
        let whole = parse(index, cluster);
        assert_eq!(whole.len(), 24);
        corpus.fuzz(|bytes| assert!(whole.starts_with(&parse(bytes, cluster))));
    }
}
