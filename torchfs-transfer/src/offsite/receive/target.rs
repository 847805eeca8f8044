//! [`ReceiveTarget`]: the `DIR@LABEL` of a receive, and the state of its directory.

use crate::diff::diff_trees;
use crate::offsite::source::SnapshotSender;
use crate::snapshot_paths::split_label;
use crate::sync::report::frozen_target;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use torchfs_core::client::{SnapshotLineage, SortedWalk};
use torchfs_core::{Client, Error, ErrorKind, InodeId, RemotePath, Result};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::{Attr, FileKind, MetaOp, Name, SnapshotInfo, SnapshotState, XattrMode, snapshot_name};
use torchfs_protocol::text::printable;

pub struct ReceiveTarget<'a> {
    client: &'a Client,
    /// That of the snapshot, without links.
    pub path: RemotePath,
    pub directory: RemotePath,
    pub label: String,
}

impl<'a> ReceiveTarget<'a> {
    pub async fn locate(client: &'a Client, given: &[u8]) -> Result<Self> {
        let path = client.real_path(&RemotePath::new(given)).await?;
        let invalid = || Error::new(ErrorKind::InvalidInput, format!("{path}: the target must be DIR@LABEL"));
        let (directory, label) = split_label(path.bytes()).ok_or_else(invalid)?;
        let label = String::from_utf8(label.to_vec()).map_err(|_| invalid())?;
        let name = match directory.bytes() {
            b"/" => None,
            _ if directory.has_trailing_slash() => return Err(invalid()),
            bytes => bytes.rsplit(|&byte| byte == b'/').next().map(Name::new).transpose()?,
        };
        snapshot_name(name.as_ref(), &label)?;
        Ok(ReceiveTarget { client, path, directory, label })
    }

    /// Two addresses may lead to one cluster, and a snapshot is no copy of itself.
    pub async fn refuse_own_source(&self, sender: &SnapshotSender) -> Result<()> {
        let SnapshotSender::Cluster(source_client, source) = sender else { return Ok(()) };
        let Some(attr) = self.client.lstat(self.path.bytes()).await.if_found()? else { return Ok(()) };
        let Some(target) = self.client.whole_snapshot(&attr).await? else { return Ok(()) };
        let sent = source_client.whole_snapshot(&source_client.stat(source.bytes()).await?).await?;
        if sent.is_some_and(|sent| sent.id() == target.id()) {
            let message = format!("{}: is the source itself, because both addresses lead to one cluster", self.path);
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(())
    }

    /// Fails unless the directory's latest snapshot is known to precede the one with these ids. One that was made here
    /// stands for the last received one, if they are equal.
    pub async fn refuse_newer_work(&self, latest: &SnapshotInfo, received_ids: &[String]) -> Result<()> {
        let precedes = |id: &str| received_ids.last().is_some_and(|received| is_same_or_later(received, id));
        let original = self.client.snapshot_originals(&latest.path).await?.pop();
        if precedes(original.as_ref().unwrap_or(&latest.id())) {
            return Ok(());
        }
        if original.is_none()
            && let Some((received, original)) = self.last_received().await?
            && precedes(&original)
        {
            let mut diff = diff_trees(self.client, &received.path, &latest.path, Arc::default()).await?;
            if diff.next_change().await?.is_none() {
                return Ok(());
            }
        }
        let latest = printable(&latest.path);
        Err(self.refusal(&format!("may have newer work: its snapshot {latest} is no earlier version of the source")))
    }

    /// `None` if the directory does not exist.
    pub async fn root(&self) -> Result<Option<Attr>> {
        match self.client.lstat(self.directory.bytes()).await.if_found()? {
            Some(attr) if attr.kind != FileKind::Directory => {
                Err(Error::new(ErrorKind::NotDirectory, format!("{}: is not a directory", self.directory)))
            }
            Some(attr) if attr.is_frozen() => Err(frozen_target().context(&self.directory)),
            root => Ok(root),
        }
    }

    /// The snapshot with the target's path. It waits for a build that an interrupted receiver has begun.
    pub async fn existing(&self) -> Result<Option<SnapshotInfo>> {
        let mut snapshots = self.client.snapshots().await?;
        snapshots.retain(|snapshot| snapshot.path == self.path.bytes() && snapshot.state != SnapshotState::Removing);
        if let Some(snapshot) = snapshots.pop() {
            return self.client.wait_for_snapshot(snapshot.number, |_| {}).await.map(Some);
        }
        let Some(attr) = self.client.lstat(self.path.bytes()).await.if_found()? else { return Ok(None) };
        let taken = || Error::new(ErrorKind::Exists, format!("{}: exists, and is not a snapshot", self.path));
        self.client.whole_snapshot(&attr).await?.ok_or_else(taken).map(Some)
    }

    pub async fn latest_snapshot(&self) -> Result<Option<SnapshotInfo>> {
        Ok(self.snapshots().await?.pop())
    }

    /// The directory's latest snapshot that is a copy, with the id of its original.
    async fn last_received(&self) -> Result<Option<(SnapshotInfo, String)>> {
        for snapshot in self.snapshots().await?.into_iter().rev() {
            if let Some(original) = self.client.snapshot_originals(&snapshot.path).await?.pop() {
                return Ok(Some((snapshot, original)));
            }
        }
        Ok(None)
    }

    /// Those of the directory, oldest first.
    async fn snapshots(&self) -> Result<Vec<SnapshotInfo>> {
        let mut snapshots = self.client.snapshots().await?;
        snapshots.retain(|snapshot| {
            snapshot.state == SnapshotState::Ready
                && split_label(&snapshot.path).is_some_and(|(source, _)| source.bytes() == self.directory.bytes())
        });
        snapshots.sort_by_key(|snapshot| snapshot.number);
        Ok(snapshots)
    }

    pub async fn is_empty(&self, root: &Attr) -> Result<bool> {
        Ok(SortedWalk::after(self.client.namespace(), root.into(), Vec::new()).next_step().await?.is_none())
    }

    /// Fails unless the directory is equal to its latest snapshot.
    pub async fn check_unchanged(&self, latest: Option<&SnapshotInfo>) -> Result<()> {
        let Some(latest) = latest else { return Err(self.refusal("is not empty, and has no snapshot")) };
        let mut diff = diff_trees(self.client, &latest.path, self.directory.bytes(), Arc::default()).await?;
        let Some(change) = diff.next_change().await? else { return Ok(()) };
        let example = self.directory.join(change.path.as_os_str().as_bytes());
        Err(self.refusal(&format!("has changed since its latest snapshot {}, at {example}", printable(&latest.path))))
    }

    pub fn refusal(&self, reason: &str) -> Error {
        Error::new(ErrorKind::NotEmpty, format!("{}: {reason}", self.directory))
    }

    /// The lineage attribute, which the directory has during a receive. It is empty until all files are verified.
    pub async fn marker(&self, root: InodeId) -> Result<Option<Vec<u8>>> {
        match self.client.namespace().xattr(root, SnapshotLineage::attribute()?).await {
            Err(error) if error.kind() == ErrorKind::NoAttribute => Ok(None),
            value => value.map(Some),
        }
    }

    pub async fn set_marker(&self, ino: InodeId, value: Option<Vec<u8>>) -> Result<()> {
        let name = SnapshotLineage::attribute()?;
        let op = match value {
            Some(value) => MetaOp::SetXattr { ino, name, value, mode: XattrMode::Either },
            None => MetaOp::RemoveXattr { ino, name },
        };
        self.client.namespace().apply(op).await.map(drop)
    }
}

/// Compares two [ids](SnapshotInfo::id). Only those of one cluster have an order.
fn is_same_or_later(id: &str, other: &str) -> bool {
    fn split(id: &str) -> Option<(&str, u64)> {
        let (cluster, number) = id.rsplit_once('-')?;
        Some((cluster, u64::from_str_radix(number, 16).ok()?))
    }
    let Some(((cluster, number), (other_cluster, other_number))) = split(id).zip(split(other)) else { return false };
    cluster == other_cluster && number >= other_number
}
