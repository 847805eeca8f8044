//! [`QueueMark`]: the dirty marker of a queue. It is the file `recover/<id>.queue`, which is set while its client has
//! accepted changes that are not committed.
//!
//! The client locks it. A marker that is set and not locked is therefore a lost queue. The file has its final size from the
//! start, so a disk that fills later does not keep the marker from being set.

use super::record_frame;
use crate::cache::DiskHealth;
use crate::error::{Error, IfFound, IoContext, Result};
use crate::ids::{ClusterId, InodeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs::{File, TryLockError};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::time::{Duration, SystemTime};
use tokio::sync::Notify;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::Timestamp;
use torchfs_protocol::private_dir;

pub(super) const MARK_EXTENSION: &str = "queue";

const MAGIC: &[u8; 8] = b"TFSQUEUE";
const PROGRAMS_MAGIC: &[u8; 8] = b"TFSPROGS";
/// One page, which a killed process writes whole or not at all.
const MARK_BYTES: usize = 4096;
/// A marker has this many keys, and this much of an error. Together they fit into it.
const KEYS_MAX: usize = 300;
const CAUSE_BYTES_MAX: usize = 900;
/// Pause between two syncs of the marker.
const SYNC_PAUSE: Duration = Duration::from_millis(100);

/// What may depend on the uncommitted changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::client) enum MarkKey {
    /// By its number in the cluster, which may not have it yet.
    Directory(InodeId),
    Program(u64),
}

/// The content of a marker that is set. One that is clear has only zeros.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MarkRecord {
    pub cluster: ClusterId,
    pub pid: u32,
    /// Since when the client has had uncommitted changes without a pause.
    pub since: Timestamp,
    /// The directories of the changes, by their numbers in the cluster.
    pub directories: Vec<InodeId>,
    /// Why a running client has given the changes up.
    pub cause: Option<String>,
    /// The programs that have made them: a second record. The markers of release 0.3 lack it, and name only
    /// some directories above the changes.
    #[serde(skip)]
    pub programs: Option<Vec<u64>>,
}

/// A copy of the dirty marker that outlives its process without a disk: the journal of a mount.
pub trait MarkMirror: Debug + Send + Sync {
    /// Replaces the copy, which is one page.
    fn store_mark(&self, page: &[u8]);

    /// Reads the copy into a page of zeros.
    fn load_mark(&self, page: &mut [u8]);
}

#[derive(Debug)]
pub(in crate::client) struct QueueMark {
    directory: PathBuf,
    cluster: ClusterId,
    health: Arc<DiskHealth>,
    mirror: Option<&'static dyn MarkMirror>,
    is_mirror_set: AtomicBool,
    /// Never locked during a call to the disk.
    wanted: Mutex<WantedMark>,
    file: Mutex<Option<MarkFile>>,
    released: Notify,
    written: Notify,
    warning: Once,
}

/// What the file must say.
#[derive(Debug, Default)]
struct WantedMark {
    /// The number of holds of each key.
    holds: BTreeMap<MarkKey, usize>,
    since: Timestamp,
}

#[derive(Debug)]
struct MarkFile {
    path: PathBuf,
    file: Arc<File>,
    record: Option<MarkRecord>,
}

/// Keeps a key in the marker.
#[derive(Debug)]
pub(in crate::client) struct MarkHold {
    mark: Arc<QueueMark>,
    pub key: MarkKey,
}

impl Drop for MarkHold {
    fn drop(&mut self) {
        let holds = &mut self.mark.wanted.lock().holds;
        if let Some(count) = holds.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                holds.remove(&self.key);
                self.mark.released.notify_one();
            }
        }
    }
}

impl QueueMark {
    /// Makes a clear marker in a directory that only this process uses, if the disk takes it. Blocks on the disk.
    pub fn open(
        directory: &Path,
        cluster: ClusterId,
        health: Arc<DiskHealth>,
        mirror: Option<&'static dyn MarkMirror>,
    ) -> QueueMark {
        // The first hold tries again, and reports the error.
        let file = Mutex::new(health.require_in_use().and_then(|()| MarkFile::create(directory)).ok());
        let (wanted, released, written, is_mirror_set) = Default::default();
        let (directory, warning) = (directory.to_owned(), Once::new());
        let mark =
            QueueMark { directory, cluster, health, mirror, is_mirror_set, wanted, file, released, written, warning };
        mark.update_mirror(None);
        mark
    }

    fn update_mirror(&self, record: Option<&MarkRecord>) {
        if let Some(mirror) = self.mirror
            && let Ok(page) = page_of(record)
        {
            mirror.store_mark(&page);
            self.is_mirror_set.store(record.is_some(), Ordering::Relaxed);
        }
    }

    /// Adds keys to the marker. Returns `None` if it is full, or if the disk does not take it.
    pub async fn hold(self: &Arc<Self>, keys: BTreeSet<MarkKey>) -> Option<Vec<MarkHold>> {
        self.health.require_in_use().ok()?;
        {
            let mut wanted = self.wanted.lock();
            if wanted.holds.len() + keys.iter().filter(|key| !wanted.holds.contains_key(key)).count() > KEYS_MAX {
                return None;
            } else if wanted.holds.is_empty() {
                wanted.since = SystemTime::now().into();
            }
            keys.iter().for_each(|key| *wanted.holds.entry(*key).or_default() += 1);
        }
        let holds = keys.into_iter().map(|key| MarkHold { mark: self.clone(), key }).collect();
        let Err(error) = self.health.unless_hanging(self.update()).await.and_then(|updated| updated) else {
            return Some(holds);
        };
        self.warning.call_once(|| tracing::warn!("changes are not queued while this fails: {error}"));
        None
    }

    /// Removes the keys that are not held.
    pub async fn settle(self: &Arc<Self>) {
        // If the disk hangs, `maintain` does it later.
        self.health.unless_hanging(self.remove_released()).await.ok();
    }

    async fn remove_released(self: &Arc<Self>) {
        let is_clear = self.file.try_lock().is_some_and(|file| file.as_ref().is_none_or(|file| file.record.is_none()));
        let is_clear = is_clear && !self.is_mirror_set.load(Ordering::Relaxed);
        if !is_clear && let Err(error) = self.update().await {
            tracing::warn!("a later process may report committed changes as lost: {error}");
        }
    }

    /// Makes a lost queue of some keys that are held, and returns its path. On a full disk, the marker itself becomes
    /// that, with all its keys. The next hold then makes a new marker.
    pub async fn abandon(self: &Arc<Self>, cause: &str, keys: BTreeSet<MarkKey>) -> Result<PathBuf> {
        let chars = cause.char_indices().take_while(|(at, _)| *at < CAUSE_BYTES_MAX);
        let (mark, cause) = (self.clone(), Some(chars.map(|(_, char)| char).collect()));
        blocking(move || {
            let (mut own, mut separate) = (mark.file.lock(), MarkFile::create(&mark.directory).ok());
            let is_separate = separate.is_some();
            let record = mark.record(|key| !is_separate || keys.contains(key));
            let slot = if is_separate { &mut separate } else { &mut *own };
            let written = mark.write(slot, record.map(|record| MarkRecord { cause, ..record }));
            // Even without its cause, a marker that was set says that changes are lost.
            let Some(lost) = slot.take_if(|file| file.record.is_some()) else {
                return written.and(Err(record_frame::damaged().context("the dirty marker of the queue")));
            };
            // A marker that is not synced is lost only in a power failure.
            drop(sync(&lost.file, &mark.directory));
            drop(lost.file.unlock());
            Ok(lost.path.clone())
        })
        .await
    }

    /// Removes a key when its last hold ends, and makes the marker survive a power failure. No change waits for the latter.
    pub async fn maintain(self: &Arc<Self>) -> ! {
        let clear = async {
            loop {
                self.released.notified().await;
                self.remove_released().await;
            }
        };
        let make_durable = async {
            loop {
                self.written.notified().await;
                let mark = self.clone();
                let synced = blocking(move || {
                    let file = mark.file.lock().as_ref().map(|file| file.file.clone());
                    file.map_or(Ok(()), |file| sync(&file, &mark.directory))
                });
                if let Err(error) = synced.await {
                    self.health.note_severe(&error);
                    tracing::debug!("{error}");
                }
                tokio::time::sleep(SYNC_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            never = clear => never,
            never = make_durable => never,
        }
    }

    async fn update(self: &Arc<Self>) -> Result<()> {
        let mark = self.clone();
        blocking(move || {
            let _call = mark.health.begin_call();
            let mut slot = mark.file.lock();
            let record = mark.record(|_| true);
            let written = mark.write(&mut slot, record.clone());
            mark.update_mirror(record.as_ref());
            written.inspect_err(|error| _ = mark.health.note_severe(error))
        })
        .await
    }

    /// The record for the chosen keys that are held, if there are any.
    fn record(&self, is_chosen: impl Fn(&MarkKey) -> bool) -> Option<MarkRecord> {
        let (wanted, mut directories, mut programs) = (self.wanted.lock(), Vec::new(), Vec::new());
        for key in wanted.holds.keys().filter(|key| is_chosen(key)) {
            match *key {
                MarkKey::Directory(ino) => directories.push(ino),
                MarkKey::Program(program) => programs.push(program),
            }
        }
        let (cluster, pid, since, programs) = (self.cluster, std::process::id(), wanted.since, Some(programs));
        (!directories.is_empty()).then_some(MarkRecord { cluster, pid, since, directories, cause: None, programs })
    }

    fn write(&self, slot: &mut Option<MarkFile>, record: Option<MarkRecord>) -> Result<()> {
        // Somebody may have emptied the cache directory.
        slot.take_if(|mark| mark.file.metadata().is_ok_and(|found| found.nlink() == 0));
        let mark = match slot {
            Some(mark) => mark,
            None if record.is_none() => return Ok(()),
            None => slot.insert(MarkFile::create(&self.directory)?),
        };
        if mark.record != record {
            mark.write(record)?;
            self.written.notify_one();
        }
        Ok(())
    }
}

impl MarkRecord {
    fn encode(&self) -> Result<Vec<u8>> {
        let programs = self.programs.as_ref().map(|programs| record_frame::encode(PROGRAMS_MAGIC, programs));
        Ok([record_frame::encode(MAGIC, self)?, programs.transpose()?.unwrap_or_default()].concat())
    }

    /// Without an intact second record, the loss counts for everything.
    fn decode(bytes: &[u8]) -> Result<MarkRecord> {
        let (record, rest) = record_frame::decode(MAGIC, bytes)?;
        let programs = record_frame::decode(PROGRAMS_MAGIC, rest).ok().map(|(programs, _)| programs);
        Ok(MarkRecord { programs, ..record })
    }

    /// The marker of the last process, if it was set.
    pub fn mirrored(mirror: &dyn MarkMirror) -> Option<MarkRecord> {
        let mut page = [0; MARK_BYTES];
        mirror.load_mark(&mut page);
        MarkRecord::decode(&page).ok()
    }

    /// Writes it as a lost queue. Blocks on the disk.
    pub fn write_lost(&self, directory: &Path) -> Result<()> {
        let mut mark = MarkFile::create(directory)?;
        mark.write(Some(self.clone()))?;
        sync(&mark.file, directory)
    }

    /// Reads a marker. Returns `None` unless it is a lost queue. Blocks on the disk.
    pub fn read_lost(path: &Path) -> Result<Option<MarkRecord>> {
        let Some(bytes) = read_unlocked(path)?.filter(|bytes| !is_clear(bytes)) else { return Ok(None) };
        MarkRecord::decode(&bytes).map(Some).map_err(|error| error.context(path.display()))
    }
}

impl MarkFile {
    fn create(directory: &Path) -> Result<MarkFile> {
        private_dir::make_private(directory)?;
        let path = directory.join(format!("{:08x}.{MARK_EXTENSION}", rand::random::<u32>()));
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
        let file = Arc::new(file.io(|| format!("make {}", path.display()))?);
        let mut mark = MarkFile { path, file, record: None };
        // Readers have the lock only for one read.
        mark.file.lock().io(|| format!("lock {}", mark.path.display()))?;
        mark.write(None).map(|()| mark)
    }

    fn write(&mut self, record: Option<MarkRecord>) -> Result<()> {
        self.file.write_all_at(&page_of(record.as_ref())?, 0).io(|| format!("write {}", self.path.display()))?;
        self.record = record;
        Ok(())
    }
}

impl Drop for MarkFile {
    fn drop(&mut self) {
        if self.record.is_none() {
            // If this fails, the next start removes it.
            drop(private_dir::remove_file(&self.path));
        }
    }
}

fn page_of(record: Option<&MarkRecord>) -> Result<Vec<u8>> {
    let mut page = record.map_or(Ok(Vec::new()), MarkRecord::encode)?;
    page.resize(MARK_BYTES, 0);
    Ok(page)
}

/// Removes the clear markers in a directory that only this process uses, and replaces the locked ones by copies. A killed
/// mount keeps its locks while one of its threads waits for the next server.
pub(super) fn adopt_marks(directory: &Path) -> Result<()> {
    for path in private_dir::list_with_extension(directory, MARK_EXTENSION)? {
        let Ok(Some(bytes)) = private_dir::read_bounded(&path, MARK_BYTES as u64) else { continue };
        if is_clear(&bytes) {
            private_dir::remove_file(&path)?;
        } else if read_unlocked(&path).is_ok_and(|bytes| bytes.is_none()) {
            private_dir::replace_file(&path, &path.with_extension("new"), &bytes)?;
        }
    }
    Ok(())
}

fn sync(file: &File, directory: &Path) -> Result<()> {
    file.sync_data().io(|| format!("sync a dirty marker in {}", directory.display()))?;
    private_dir::sync(directory)
}

fn is_clear(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Returns `None` if the marker is gone, or its client runs.
fn read_unlocked(path: &Path) -> Result<Option<Vec<u8>>> {
    let what = || format!("read {}", path.display());
    let Some(file) = File::open(path).io(what).if_found()? else { return Ok(None) };
    match file.try_lock_shared() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(None),
        Err(TryLockError::Error(error)) => return Err(Error::io(what(), error)),
    }
    let mut bytes = Vec::new();
    file.take(MARK_BYTES as u64).read_to_end(&mut bytes).io(what)?;
    Ok(Some(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_corpus::Corpus;

    fn open(directory: &Path) -> Arc<QueueMark> {
        Arc::new(QueueMark::open(directory, ClusterId(1), DiskHealth::new(directory.to_owned()), None))
    }

    fn keys(directories: impl IntoIterator<Item = u64>) -> BTreeSet<MarkKey> {
        directories.into_iter().map(|number| MarkKey::Directory(InodeId(number))).collect()
    }

    fn lost(directory: &Path) -> Vec<MarkRecord> {
        let paths = private_dir::list(directory).expect("lists");
        paths.iter().filter_map(|path| MarkRecord::read_lost(path).expect("reads")).collect()
    }

    #[tokio::test]
    async fn only_a_mark_that_is_set_when_its_client_ends_is_lost() {
        let dir = tempfile::tempdir().expect("directory");
        let mark = open(dir.path());
        drop(mark.hold(keys([5])).await.expect("sets"));
        mark.settle().await;
        drop(mark);
        assert!(private_dir::list(dir.path()).expect("lists").is_empty());

        let mark = open(dir.path());
        let hold = mark.hold(keys([6])).await.expect("sets");
        drop(mark.hold(keys([7])).await.expect("sets"));
        mark.settle().await;
        assert_eq!(lost(dir.path()), [], "its client runs");
        drop((hold, mark));
        let _next = open(dir.path());
        assert_eq!(lost(dir.path())[0].directories, [InodeId(6)], "the other directory has no changes left");
    }

    #[test]
    fn a_mark_of_release_0_3_is_read_and_that_release_reads_a_new_one() {
        let body = b"\x01\x02\x00\x00\x01\x07\x00";
        let header = [&b"TFSQUEUE\x01\0\0\0\x07\0\0\0"[..], &crc32c::crc32c(body).to_le_bytes()].concat();
        let old = [&header[..], body].concat();
        let record = MarkRecord::decode(&[&old[..], &[0; 100]].concat()).expect("decodes");
        assert_eq!((record.pid, &record.directories[..], &record.programs), (2, &[InodeId(7)][..], &None));
        let new = MarkRecord { programs: Some(vec![3]), ..record }.encode().expect("encodes");
        assert!(new.starts_with(&old) && new.ends_with(b"\x01\x03"));
    }

    #[test]
    fn no_bytes_of_a_mark_crash_a_process_or_name_another_loss() {
        let (since, directories, cause) = (Timestamp::default(), vec![InodeId(7)], Some("no space".to_owned()));
        let record = MarkRecord { cluster: ClusterId(1), pid: 2, since, directories, cause, programs: None };
        let corpus = Corpus::of("queue_mark", [record_frame::encode(MAGIC, &record).expect("encodes")]);
        corpus.fuzz_checksummed(|bytes| record_frame::decode::<MarkRecord>(MAGIC, bytes).ok().map(|(mark, _)| mark));
    }

    #[tokio::test]
    async fn the_largest_mark_fits_and_a_removed_one_is_made_again() {
        let dir = tempfile::tempdir().expect("directory");
        let directory = dir.path().join("recover");
        let mark = open(&directory);
        std::fs::remove_dir_all(&directory).expect("removes");
        let mut largest = keys((1..KEYS_MAX as u64).map(|number| u64::MAX - number));
        largest.insert(MarkKey::Program(u64::MAX));
        let holds = mark.hold(largest.clone()).await.expect("sets");
        assert!(mark.hold(keys([5])).await.is_none(), "it is full");
        mark.abandon(&"\u{1f4be}".repeat(5000), largest).await.expect("writes");
        let found = lost(&directory).remove(0);
        assert_eq!((found.directories.len(), found.programs), (KEYS_MAX - 1, Some(vec![u64::MAX])));
        drop(holds);

        std::fs::remove_dir_all(&directory).expect("removes");
        std::fs::write(&directory, "in the way").expect("writes");
        assert!(mark.hold(keys([5])).await.is_none());
    }
}
