//! [`PeerCaches`]: caches of other processes in the same directory. Their complete files do not have to be fetched from
//! the cluster again.
//!
//! Their files are neither trusted nor changed. New index records are read as they are written, and bytes are copied
//! only if their checksum matches. Everything else is fetched.

use super::disk;
use super::index_file::{IndexReader, IndexRecord};
use super::instance_dir::instance_dirs;
use crate::ids::{ClusterId, FileKey};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How often the peers are listed.
const LIST_INTERVAL: Duration = Duration::from_secs(1);

/// How often new index records are read while readers need unknown files.
const READ_INTERVAL: Duration = Duration::from_millis(20);

/// The other caches in a directory.
#[derive(Debug)]
pub(super) struct PeerCaches {
    /// The shared directory.
    root: PathBuf,
    own: PathBuf,
    cluster: ClusterId,
    state: Mutex<PeerState>,
}

#[derive(Debug, Default)]
struct PeerState {
    listed: Option<Instant>,
    read: Option<Instant>,
    peers: HashMap<PathBuf, PeerCache>,
}

#[derive(Debug, Default)]
struct PeerCache {
    index: IndexReader,
    records: HashMap<FileKey, IndexRecord>,
}

impl PeerCaches {
    /// The peers of the cache in `own`, in the directory `root`.
    pub fn new(root: &Path, own: &Path, cluster: ClusterId) -> Self {
        PeerCaches { root: root.to_owned(), own: own.to_owned(), cluster, state: Mutex::default() }
    }

    /// Whether there were no peers when they were last listed, a short time ago.
    pub fn are_absent(&self) -> bool {
        // The lock may be held during a read from the disk, which must not block a thread of the runtime.
        self.state.try_lock().is_some_and(|state| state.peers.is_empty() && state.is_listed())
    }

    /// Whether there were peers when they were last listed.
    pub fn are_present(&self) -> bool {
        self.state.try_lock().is_some_and(|state| !state.peers.is_empty())
    }

    /// Returns bytes of a file if a peer has it complete and undamaged. The range must begin and end with chunks.
    /// Blocks on the disk.
    pub fn read(&self, key: FileKey, len: u64, range: &Range<u64>) -> Option<Bytes> {
        let found = self.find(key);
        let whole = found.into_iter().filter(|(_, record)| record.len == len && !record.checksums.is_empty());
        whole.filter_map(|(dir, record)| read_checked(&dir, &record, range)).next()
    }

    fn find(&self, key: FileKey) -> Vec<(PathBuf, IndexRecord)> {
        let mut state = self.state.lock();
        state.list(&self.root, &self.own);
        if state.peers.is_empty() {
            return Vec::new();
        }
        if !state.peers.values().any(|peer| peer.records.contains_key(&key)) {
            state.read_indexes(self.cluster);
        }
        let found = state.peers.iter().filter_map(|(dir, peer)| Some((dir.clone(), peer.records.get(&key)?.clone())));
        found.collect()
    }
}

impl PeerState {
    fn is_listed(&self) -> bool {
        self.listed.is_some_and(|listed| listed.elapsed() < LIST_INTERVAL)
    }

    fn list(&mut self, root: &Path, own: &Path) {
        if self.is_listed() {
            return;
        }
        self.listed = Some(Instant::now());
        let peers: Vec<PathBuf> = instance_dirs(root).into_iter().filter(|dir| dir != own).collect();
        self.peers.retain(|dir, _| peers.contains(dir));
        for dir in peers {
            self.peers.entry(dir).or_default();
        }
    }

    fn read_indexes(&mut self, cluster: ClusterId) {
        if self.read.is_some_and(|read| read.elapsed() < READ_INTERVAL) {
            return;
        }
        self.read = Some(Instant::now());
        for (dir, peer) in &mut self.peers {
            let Some(more) = peer.index.read_new(dir, cluster) else {
                *peer = PeerCache::default();
                continue;
            };
            if more.is_new_index {
                peer.records.clear();
            }
            peer.records.extend(more.records.into_iter().map(|record| (record.key(), record)));
        }
    }
}

fn read_checked(dir: &Path, record: &IndexRecord, range: &Range<u64>) -> Option<Bytes> {
    let (name, start) = record.location();
    let file = File::open(disk::content_path(dir, name)).ok()?;
    let bytes = disk::read_range(&file, start + range.start..start + range.end).ok()?;
    let first = (range.start / super::CHUNK_BYTES) as usize;
    let checksums = record.checksums.get(first..)?;
    let chunks = bytes.chunks(super::CHUNK_BYTES as usize);
    let is_whole = chunks.len() <= checksums.len();
    (is_whole && chunks.zip(checksums).all(|(chunk, checksum)| crc32c::crc32c(chunk) == *checksum)).then_some(bytes)
}
