//! [`ReceiveLock`]: a directory has one receiver at a time. Its lock file has a staging name, so snapshots leave it out.

use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_core::{Client, Error, ErrorKind, File, InodeId, OpenOptions, RemotePath, Result};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::{Attr, AttrChange, FileKind, LockMode, Name, SetTime};
use torchfs_protocol::settings::LOCK_EXPIRY;

pub const LOCK_NAME: &str = ".torchfs-upload-receive-0000000000000000";

/// It outlasts the lock of a killed receiver.
const WAIT_MAX: Duration = LOCK_EXPIRY.saturating_add(Duration::from_secs(15));
const RETRY_PAUSE: Duration = Duration::from_millis(250);

pub struct ReceiveLock {
    file: File,
    directory: InodeId,
}

impl ReceiveLock {
    pub async fn acquire(client: &Client, directory: &RemotePath) -> Result<Self> {
        let deadline = Instant::now() + WAIT_MAX;
        if let Some(lock) = Self::try_acquire(client, directory).await? {
            return Ok(lock);
        }
        tracing::warn!("waiting up to {} s for another sync that has locked {directory}", WAIT_MAX.as_secs());
        while Instant::now() < deadline {
            sleep(RETRY_PAUSE).await;
            if let Some(lock) = Self::try_acquire(client, directory).await? {
                return Ok(lock);
            }
        }
        Err(Error::new(ErrorKind::Conflict, "another sync is receiving a snapshot into this directory"))
    }

    async fn try_acquire(client: &Client, directory: &RemotePath) -> Result<Option<Self>> {
        let before = client.stat(directory.bytes()).await?;
        let path = directory.join(LOCK_NAME.as_bytes());
        if client.lstat(path.bytes()).await.if_found()?.is_some_and(|named| named.kind != FileKind::File) {
            return Err(Error::new(ErrorKind::Exists, format!("its lock {LOCK_NAME} is not a regular file")));
        }
        let options = OpenOptions::new().write(true).create(true);
        let Some(file) = options.open(client, path.bytes()).await.if_found()? else { return Ok(None) };
        // The previous holder removes the file before it unlocks.
        if file.try_lock(LockMode::Exclusive).await.if_found()? == Some(true)
            && client.lstat(path.bytes()).await.if_found()?.is_some_and(|named| named.ino == file.ino())
        {
            restore_mtime(client, &before).await?;
            return Ok(Some(ReceiveLock { file, directory: before.ino }));
        }
        file.close().await?;
        Ok(None)
    }

    pub async fn release(self, client: &Client) -> Result<()> {
        let namespace = client.namespace();
        let before = namespace.attr(self.directory).await?;
        namespace.unlink(self.directory, Name::new(LOCK_NAME)?).await.if_found()?;
        restore_mtime(client, &before).await?;
        self.file.close().await.map(drop)
    }
}

async fn restore_mtime(client: &Client, directory: &Attr) -> Result<()> {
    let change = AttrChange { mtime: Some(SetTime::At(directory.mtime)), ..AttrChange::default() };
    client.namespace().set_attr(directory.ino, change).await.map(drop)
}
