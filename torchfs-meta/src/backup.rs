//! Backups of the metadata: a client saves one from a running cluster, and a new cluster can start from it.
//!
//! Layout of the file (integers little-endian): magic `TFSMBACK`, format version (u32), length (u32) and CRC32C (u32) of
//! the header, the [`BackupHeader`] in postcard, then a snapshot of the state ([`crate::raft::SnapshotFile`]), which has
//! checksums of its own.

use crate::kv::{DamagePolicy, FjallEngine, KvEngine, KvStore, StoreOptions};
use crate::open_backup::STREAM_START;
use crate::raft::{BackupSnapshot, StateStore};
use crate::store_size::store_options;
use crate::{authority, damaged_log, identity};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions};
use std::io::{ErrorKind as IoErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_protocol::meta::maintenance::confirming_transfer;
use torchfs_protocol::meta::{BackupPart, MembersReply, MembersRequest, MetaStore, RestoredBackup};
use torchfs_protocol::private_dir::publish;
use torchfs_protocol::security::{AuthorityPem, CertificateAuthority};
use torchfs_protocol::{Error, ErrorKind, IoContext, MetaId, Result, private_dir};
use tracing::warn;

const MAGIC: &[u8; 8] = b"TFSMBACK";
const VERSION: u32 = 1;

/// Bytes before the header.
const PREFIX_BYTES: usize = 20;

/// Maximum size of a header: a certificate authority and its predecessors.
const HEADER_BYTES_MAX: u32 = 1 << 20;

/// Number of attempts in a row that get no further than an earlier one. Each new leader makes a new snapshot.
const ATTEMPTS: u32 = 5;

/// How long a backup waits for its next part, and the pause between two requests for it.
const STALL_MAX: Duration = Duration::from_secs(300);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The file is synchronised after so many bytes, so that the leader does not wait long for the confirmation.
const UNSYNCED_BYTES_MAX: usize = 256 << 20;

/// The size of a memtable and of the block cache during a restore.
const RESTORE_BUFFER_BYTES: u64 = 16 << 20;

/// What a backup contains besides the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct BackupHeader {
    backup: RestoredBackup,
    authority: Option<AuthorityPem>,
}

/// The node whose data directory was created from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredNode {
    /// Its id.
    pub id: MetaId,
    /// Its address at the time of the backup.
    pub addr: String,
    /// The backup.
    pub backup: RestoredBackup,
    /// The addresses of the other metadata nodes at the time of the backup. They are no members any more.
    pub others: Vec<String>,
}

/// Saves a backup of a running cluster to a file, which only the user can read. The file appears when it is complete and
/// on disk. Only then does the cluster count it as the latest backup.
/// Fails with `PermissionDenied` without an administrator's access, and `Exists` if another backup writes the same
/// file. An error of the cluster ends the call once the backup has made no progress for five minutes.
pub async fn save(cluster: &dyn MetaStore, path: &Path) -> Result<RestoredBackup> {
    save_with_progress(cluster, path, &AtomicU64::new(0)).await
}

/// As [`save`]. `written_bytes` follows the size of the file, and returns to 0 if a new leader makes the backup start over.
pub async fn save_with_progress(
    cluster: &dyn MetaStore,
    path: &Path,
    written_bytes: &AtomicU64,
) -> Result<RestoredBackup> {
    if path.is_dir() {
        return Err(Error::new(
            ErrorKind::IsDirectory,
            format!("{} is a directory: name a file in it", path.display()),
        ));
    }
    // Only a backup that has begun waits for a cluster without a leader.
    cluster.change_members(MembersRequest::List).await?;

    let mut furthest_bytes = 0;
    let mut attempts = 0;
    loop {
        match save_once(cluster, path, written_bytes).await {
            // Another node leads now.
            Err(error) if error.kind() == ErrorKind::Stale => {
                let bytes = written_bytes.swap(0, Relaxed);
                attempts = if bytes > furthest_bytes { 1 } else { attempts + 1 };
                furthest_bytes = furthest_bytes.max(bytes);
                if attempts == ATTEMPTS {
                    return Err(error.context(format!("the backup started {ATTEMPTS} times, and got no further")));
                }
                warn!(%error, bytes, "the backup starts over, as it must after an election");
            }
            saved => return saved,
        }
    }
}

async fn save_once(cluster: &dyn MetaStore, path: &Path, written_bytes: &AtomicU64) -> Result<RestoredBackup> {
    let mut file = NewFile::create(path)?;
    let transfer = confirming_transfer(rand::random());
    let mut part = read_part(cluster, transfer, STREAM_START).await?;
    let backup = part.backup;
    file.write(&header_bytes(&BackupHeader { backup, authority: part.authority.take() })?)?;
    let mut offset = 0;
    loop {
        file.write(&part.bytes)?;
        offset += part.bytes.len() as u64;
        written_bytes.store(offset, Relaxed);
        if offset >= part.total_bytes {
            file.publish()?;
            let unconfirmed = format!("{} is written, but the cluster has not recorded it", path.display());
            read_part(cluster, transfer, offset).await.map_err(|error| error.context(unconfirmed))?;
            return Ok(backup);
        }
        part = read_part(cluster, transfer, offset).await?;
        if part.bytes.is_empty() {
            return Err(Error::new(ErrorKind::Protocol, "the metadata leader sent an incomplete backup"));
        }
    }
}

/// Repeats the request through an outage, or while another backup runs.
async fn read_part(cluster: &dyn MetaStore, transfer: u64, offset: u64) -> Result<BackupPart> {
    let deadline = Instant::now() + STALL_MAX;
    let minutes = STALL_MAX.as_secs() / 60;
    let mut has_warned = false;
    loop {
        match request_part(cluster, transfer, offset).await {
            Err(error) if error.kind().is_transient() && Instant::now() < deadline => {
                if !std::mem::replace(&mut has_warned, true) {
                    warn!("{error}; this backup waits for up to {minutes} minutes");
                }
                sleep(RETRY_PAUSE).await;
            }
            Err(error) if error.kind().is_transient() => {
                return Err(error.context(format!("the backup made no progress for {minutes} minutes")));
            }
            part => return part,
        }
    }
}

async fn request_part(cluster: &dyn MetaStore, transfer: u64, offset: u64) -> Result<BackupPart> {
    match cluster.change_members(MembersRequest::Backup { transfer, offset }).await? {
        MembersReply::Backup(part) => Ok(part),
        _ => Err(Error::new(ErrorKind::Protocol, "the metadata leader responded with another kind of message")),
    }
}

fn header_bytes(header: &BackupHeader) -> Result<Vec<u8>> {
    let body = postcard::to_vec(header)
        .map_err(|error| Error::caused(ErrorKind::Protocol, "encode the header of a backup", error))?;
    let numbers = [VERSION, body.len() as u32, crc32c::crc32c(&body)];
    Ok([MAGIC.to_vec(), numbers.map(u32::to_le_bytes).concat(), body].concat())
}

/// A file that replaces another one when it is complete. Dropping it earlier deletes it.
struct NewFile {
    /// Locked, so that a second backup to the same path leaves it alone.
    file: File,
    aside: PathBuf,
    path: PathBuf,
    unsynced_bytes: usize,
}

impl NewFile {
    fn create(path: &Path) -> Result<Self> {
        let mut name = path.as_os_str().to_owned();
        name.push(".part");
        let aside = PathBuf::from(name);
        let what = || format!("write {}", aside.display());
        if aside.is_file() && OpenOptions::new().write(true).open(&aside).is_ok_and(|other| is_locked(&other)) {
            return Err(written_by_another(&aside));
        }
        private_dir::remove_file(&aside)?;
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&aside).io(what)?;
        if is_locked(&file) {
            return Err(written_by_another(&aside));
        }
        Ok(NewFile { file, aside, path: path.to_owned(), unsynced_bytes: 0 })
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let what = || format!("write {}", self.aside.display());
        self.file.write_all(bytes).io(what)?;
        self.unsynced_bytes += bytes.len();
        if self.unsynced_bytes >= UNSYNCED_BYTES_MAX {
            self.file.sync_data().io(what)?;
            self.unsynced_bytes = 0;
        }
        Ok(())
    }

    fn publish(self) -> Result<()> {
        self.file.sync_all().io(|| format!("write {}", self.aside.display()))?;
        if !self.has_name() {
            return Err(written_by_another(&self.aside));
        }
        publish(&self.aside, &self.path)
    }

    /// False once it is published, or if a backup that sees no locks has replaced it.
    fn has_name(&self) -> bool {
        matches!((self.file.metadata(), self.aside.metadata()), (Ok(own), Ok(named)) if own.ino() == named.ino())
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if self.has_name() {
            std::fs::remove_file(&self.aside).ok();
        }
    }
}

/// Locks a file, unless another backup has done so. Some file systems have no locks.
fn is_locked(file: &File) -> bool {
    flock(file, FlockOperation::NonBlockingLockExclusive) == Err(rustix::io::Errno::WOULDBLOCK)
}

fn written_by_another(aside: &Path) -> Error {
    Error::new(ErrorKind::Exists, format!("another backup is writing {}: let it finish", aside.display()))
}

/// Creates the data directory of a metadata node from a backup. The node is the only member of its cluster, and has the
/// lowest id of the members at the time of the backup. Blocks.
/// Fails with `Corrupt` if the file is damaged, and `InvalidInput` if it is no backup or `directory` is not empty.
pub fn restore(path: &Path, directory: &Path) -> Result<RestoredNode> {
    restore_on(&FjallEngine, path, directory)
}

/// As [`restore`], with the log and the state in another key-value store.
pub fn restore_on(engine: &dyn KvEngine, path: &Path, directory: &Path) -> Result<RestoredNode> {
    let (BackupHeader { backup, authority }, start) = read_header(path)?;
    let authority = authority.map(|AuthorityPem(text)| CertificateAuthority::from_pem(&text)).transpose()?;
    let snapshot = BackupSnapshot::open(path, start)?;
    let mut members = snapshot.members.addrs.clone();
    // Nodes that were removed before the backup may still be in `--peers`.
    let ids = (1..=members.keys().next_back().map_or(0, |last| last.0)).map(MetaId).collect();
    let Some((id, addr)) = members.pop_first() else {
        return Err(Error::new(ErrorKind::Corrupt, format!("{} names no metadata node", path.display())));
    };
    identity::create(directory, id, ids, || {
        if let Some(authority) = &authority {
            authority::save(directory, authority)?;
        }
        let [log_options, state_options] = store_options(directory, DamagePolicy::Refuse)?;
        let log = engine.open(&directory.join("log"), &log_options)?;
        let state = open_for_filling(engine, directory, state_options)?;
        let closing = [log.closing(), state.closing()];
        let restored = StateStore::open(state, &directory.join("snapshots"))
            .and_then(|state| snapshot.restore(id, backup, &*log, &state));
        drop(log);
        damaged_log::close(&closing);
        restored
    })?;
    Ok(RestoredNode { id, addr, backup, others: members.into_values().collect() })
}

/// Creates the store of a state with the options of its node, which its key spaces keep. Opens it again with less memory,
/// because a restore fills memtables faster than they are written.
fn open_for_filling(engine: &dyn KvEngine, directory: &Path, options: StoreOptions) -> Result<Arc<dyn KvStore>> {
    let path = directory.join("state");
    let store = engine.open(&path, &options)?;
    let closing = store.closing();
    let created = StateStore::open(store, &directory.join("snapshots")).and_then(|state| state.sync());
    damaged_log::close(&[closing]);
    created?;
    let memtable_bytes = options.memtable_bytes.min(RESTORE_BUFFER_BYTES);
    engine.open(&path, &StoreOptions { memtable_bytes, cache_bytes: RESTORE_BUFFER_BYTES, ..options })
}

/// Reads the header of a backup. Also returns where the snapshot begins.
fn read_header(path: &Path) -> Result<(BackupHeader, u64)> {
    let corrupt = |why: &str| Error::new(ErrorKind::Corrupt, format!("backup {} is damaged: {why}", path.display()));
    let mut file = File::open(path).io(|| format!("open {}", path.display()))?;
    let mut read = |bytes: usize| {
        let mut buffer = vec![0; bytes];
        match file.read_exact(&mut buffer) {
            Err(error) if error.kind() == IoErrorKind::UnexpectedEof => Err(corrupt("it ends early")),
            read => read.io(|| format!("read {}", path.display())).map(|()| buffer),
        }
    };
    let prefix = read(PREFIX_BYTES)?;
    if prefix[..8] != MAGIC[..] {
        let message = format!("{} is not a backup made by `torchfs meta backup`", path.display());
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    let number = |at: usize| u32::from_le_bytes([prefix[at], prefix[at + 1], prefix[at + 2], prefix[at + 3]]);
    let (version, length, checksum) = (number(8), number(12), number(16));
    if version != VERSION {
        let message = format!(
            "backup {} has format version {version}, this program reads {VERSION}: use the version that wrote it",
            path.display()
        );
        return Err(Error::new(ErrorKind::Protocol, message));
    }
    if length > HEADER_BYTES_MAX {
        return Err(corrupt("its header has an impossible length"));
    }
    let body = read(length as usize)?;
    if crc32c::crc32c(&body) != checksum {
        return Err(corrupt("the checksum of its header does not match"));
    }
    let header = postcard::from_bytes(&body).map_err(|_| corrupt("its header cannot be read"))?;
    Ok((header, PREFIX_BYTES as u64 + u64::from(length)))
}
