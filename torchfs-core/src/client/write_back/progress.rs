//! [`ReplayProgress`]: the append-only log `recover/<id>.progress`, from which an interrupted replay resumes.
//!
//! A record is synced after each change is applied. So a crash leaves at most one change that is applied and not
//! recorded.

use crate::client::recovery::record_frame;
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::ids::{InodeId, Version};
use serde::{Deserialize, Serialize};
use std::fs::{File, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::PathBuf;
use std::sync::Arc;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::Timestamp;
use torchfs_protocol::private_dir;

const MAGIC: &[u8; 8] = b"TFSREPLY";

/// The inode that stands for a saved one, as the replay has left it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct ReplayedInode {
    pub ino: InodeId,
    pub version: Version,
    /// A later one means that somebody else has changed the inode.
    pub ctime: Timestamp,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ProgressRecord {
    /// The number of changes that are done.
    pub done: usize,
    /// By its saved number.
    pub inode: Option<(InodeId, ReplayedInode)>,
    /// What the change has left out.
    pub omission: Option<String>,
}

/// The open file. Its lock keeps a second run out.
#[derive(Debug)]
pub(super) struct ReplayProgress {
    path: PathBuf,
    file: Arc<File>,
}

impl ReplayProgress {
    /// Returns the records of earlier runs too. Cuts off one that was not completed.
    pub async fn open(path: PathBuf) -> Result<(ReplayProgress, Vec<ProgressRecord>)> {
        blocking(move || {
            let what = || format!("save the progress in {}", path.display());
            let mut file = File::options().read(true).append(true).create(true).mode(0o600).open(&path).io(what)?;
            match file.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => {
                    return Err(Error::new(
                        ErrorKind::Exists,
                        "another process stores these changes: wait for its end",
                    ));
                }
                Err(TryLockError::Error(error)) => return Err(Error::io(what(), error)),
            }
            if let Some(directory) = path.parent() {
                // After `sudo torchfs recover`, the user's mount must not find a file of root that it cannot open.
                fchown(&file, Some(std::fs::metadata(directory).io(what)?.uid()), None).io(what)?;
                private_dir::sync(directory)?;
            }
            let (mut bytes, mut records) = (Vec::new(), Vec::new());
            file.read_to_end(&mut bytes).io(what)?;
            let mut rest = &bytes[..];
            loop {
                match record_frame::decode(MAGIC, rest) {
                    Ok((record, after)) => {
                        records.push(record);
                        rest = after;
                    }
                    Err(error) if error.kind() == ErrorKind::Corrupt => break,
                    Err(error) => return Err(error.context(path.display())),
                }
            }
            file.set_len((bytes.len() - rest.len()) as u64).io(what)?;
            Ok((ReplayProgress { path, file: Arc::new(file) }, records))
        })
        .await
    }

    pub async fn append(&self, record: &ProgressRecord) -> Result<()> {
        let (bytes, file, path) = (record_frame::encode(MAGIC, record)?, self.file.clone(), self.path.clone());
        blocking(move || {
            let written = (&*file).write_all(&bytes).and_then(|()| file.sync_data());
            written.io(|| format!("save the progress in {}", path.display()))
        })
        .await
    }
}
