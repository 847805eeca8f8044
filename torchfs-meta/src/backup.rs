//! Backups of the metadata: a client saves one from a running cluster, and a new cluster can start from it.
//!
//! Layout of the file (integers little-endian): magic `TFSMBACK`, format version (u32), length (u32) and CRC32C (u32) of
//! the header, the [`BackupHeader`] in postcard, then a snapshot of the state ([`crate::raft::SnapshotFile`]), which has
//! checksums of its own.

use crate::kv::{DamagePolicy, FjallEngine, KvEngine};
use crate::raft::{BackupSnapshot, StateStore};
use crate::store_size::store_options;
use crate::{authority, damaged_log, identity};
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions};
use std::io::{ErrorKind as IoErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use torchfs_protocol::meta::maintenance::confirming_transfer;
use torchfs_protocol::meta::{BackupPart, MembersReply, MembersRequest, MetaStore, RestoredBackup};
use torchfs_protocol::private_dir::publish;
use torchfs_protocol::security::{AuthorityPem, CertificateAuthority};
use torchfs_protocol::{Error, ErrorKind, IoContext, MetaId, Result, private_dir};

const MAGIC: &[u8; 8] = b"TFSMBACK";
const VERSION: u32 = 1;

/// Bytes before the header.
const PREFIX_BYTES: usize = 20;

/// Maximum size of a header: a certificate authority and its predecessors.
const HEADER_BYTES_MAX: u32 = 1 << 20;

/// Number of attempts. Each new leader makes a new snapshot.
const ATTEMPTS: u32 = 5;

/// Maximum number of requests for the first part. Together they wait for about an hour.
const FIRST_PART_REQUESTS_MAX: u64 = 3600 / torchfs_protocol::settings::META_DEADLINE.as_secs();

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
///
/// # Errors
/// `PermissionDenied` without an administrator's access; errors of the cluster and of the disk.
pub async fn save(cluster: &dyn MetaStore, path: &Path) -> Result<RestoredBackup> {
    if path.is_dir() {
        return Err(Error::new(
            ErrorKind::IsDirectory,
            format!("{} is a directory: name a file in it", path.display()),
        ));
    }
    let mut attempt = 1;
    loop {
        match save_once(cluster, path).await {
            // Another node leads now.
            Err(error) if error.kind() == ErrorKind::Stale && attempt < ATTEMPTS => attempt += 1,
            saved => return saved,
        }
    }
}

async fn save_once(cluster: &dyn MetaStore, path: &Path) -> Result<RestoredBackup> {
    let mut file = NewFile::create(path)?;
    let transfer = confirming_transfer(rand::random());
    let mut part = read_first_part(cluster, transfer).await?;
    let (backup, total_bytes) = (part.backup, part.total_bytes);
    file.write(&header_bytes(&BackupHeader { backup, authority: part.authority.take() })?)?;
    let mut offset = 0;
    loop {
        file.write(&part.bytes)?;
        offset += part.bytes.len() as u64;
        if offset >= total_bytes {
            file.publish()?;
            let unconfirmed = format!("{} is written, but the cluster has not recorded it", path.display());
            read_part(cluster, transfer, total_bytes).await.map_err(|error| error.context(unconfirmed))?;
            return Ok(backup);
        }
        part = read_part(cluster, transfer, offset).await?;
        if part.bytes.is_empty() {
            return Err(Error::new(ErrorKind::Protocol, "the metadata leader sent an incomplete backup"));
        }
    }
}

/// The leader writes its whole state before it answers. That may take longer than one request waits.
async fn read_first_part(cluster: &dyn MetaStore, transfer: u64) -> Result<BackupPart> {
    let mut request = 1;
    loop {
        match read_part(cluster, transfer, 0).await {
            Err(error) if error.kind().is_transient() && request < FIRST_PART_REQUESTS_MAX => {
                // A cluster without a leader ends the wait.
                cluster.change_members(MembersRequest::List).await.map_err(|_| error)?;
                request += 1;
            }
            part => return part,
        }
    }
}

async fn read_part(cluster: &dyn MetaStore, transfer: u64, offset: u64) -> Result<BackupPart> {
    match cluster.change_members(MembersRequest::Backup { transfer, offset }).await? {
        MembersReply::Backup(part) => Ok(part),
        _ => Err(Error::new(ErrorKind::Protocol, "the metadata leader responded with another kind of message")),
    }
}

fn header_bytes(header: &BackupHeader) -> Result<Vec<u8>> {
    let body = postcard::to_allocvec(header)
        .map_err(|error| Error::caused(ErrorKind::Protocol, "encode the header of a backup", error))?;
    let numbers = [VERSION, body.len() as u32, crc32c::crc32c(&body)];
    Ok([MAGIC.to_vec(), numbers.map(u32::to_le_bytes).concat(), body].concat())
}

/// A file that replaces another one when it is complete. Dropping it earlier deletes it.
struct NewFile {
    file: File,
    aside: PathBuf,
    path: PathBuf,
}

impl NewFile {
    fn create(path: &Path) -> Result<Self> {
        let mut name = path.as_os_str().to_owned();
        name.push(".part");
        let aside = PathBuf::from(name);
        let what = || format!("write {}", aside.display());
        private_dir::remove_file(&aside)?;
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&aside).io(what)?;
        Ok(NewFile { file, aside, path: path.to_owned() })
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write_all(bytes).io(|| format!("write {}", self.aside.display()))
    }

    fn publish(self) -> Result<()> {
        self.file.sync_all().io(|| format!("write {}", self.aside.display()))?;
        publish(&self.aside, &self.path)
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // After `publish` the file has its final name.
        std::fs::remove_file(&self.aside).ok();
    }
}

/// Creates the data directory of a metadata node from a backup. The node is the only member of its cluster, and has the
/// lowest id of the members at the time of the backup. Blocks.
///
/// # Errors
/// `Corrupt` if the file is damaged, `InvalidInput` if it is no backup or `directory` is not empty, and errors of the
/// disk.
pub fn restore(path: &Path, directory: &Path) -> Result<RestoredNode> {
    restore_on(&FjallEngine, path, directory)
}

/// As [`restore`], with the log and the state in another key-value store.
///
/// # Errors
/// As [`restore`].
#[doc(hidden)]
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
        let state = engine.open(&directory.join("state"), &state_options)?;
        let closing = [log.closing(), state.closing()];
        let restored = StateStore::open(state, &directory.join("snapshots"))
            .and_then(|state| snapshot.restore(id, backup, &*log, &state));
        drop(log);
        damaged_log::close(&closing);
        restored
    })?;
    Ok(RestoredNode { id, addr, backup, others: members.into_values().collect() })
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
