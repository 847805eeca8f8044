//! Saves a refused queue for `torchfs recover`, and repeats its changes when a user asks for it. That never overwrites or
//! removes what another client has stored since.

use super::ChangeQueue;
use super::committer::content_at;
use super::state::{QueueRefusal, QueuedChange};
use crate::blocking::blocking;
use crate::client::recovery_store::{self, RecoveryRecord};
use crate::client::{Client, UnsavedWrite};
use crate::error::{Error, ErrorKind, IfFound, Result};
use crate::ids::{InodeId, Version};
use crate::meta::{
    Attr, AttrChange, ContentChange, FileKind, IfExists, MetaOp, Name, NewInode, NewKind, RenameMode, SetTime,
    WRITE_BACK_INODE,
};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

/// The data file of a saved queue. Another format gets another variant.
#[derive(Serialize, Deserialize)]
enum SavedQueue {
    First {
        /// The number in the cluster of the directory that the changes call the root.
        root: InodeId,
        changes: Vec<QueuedChange>,
    },
}

impl ChangeQueue {
    /// Returns the id of the record.
    pub(super) async fn save(&self, changes: Vec<QueuedChange>, why: &Error) -> Result<String> {
        let unsaved = || Error::new(ErrorKind::Unsupported, "this client has no cache directory");
        let (recovery, staging, root) = (self.recovery.clone().ok_or_else(unsaved)?, self.staging.clone(), self.root);
        let (why, (at, pid)) = (why.to_string(), recovery_store::time_and_pid());
        blocking(move || {
            let name = Some((root, Name::new(format!("{} queued changes", changes.len()))?));
            let bytes = postcard::to_allocvec(&SavedQueue::First { root, changes });
            let bytes = bytes.map_err(|error| Error::caused(ErrorKind::Io, "encode queued changes", error))?;
            let (cluster, ino, size, parts) = (recovery.cluster, WRITE_BACK_INODE, bytes.len() as u64, Vec::new());
            let record =
                RecoveryRecord { cluster, ino, name, version: Version::NEW, visible: size, size, at, pid, why, parts };
            recovery.save_bytes(&staging, record, &bytes)
        })
        .await
    }

    /// The refusal, until its record is gone. One without a record lasts until [`Client::sync`] has reported it.
    pub(super) async fn unsettled_refusal(&self) -> Option<QueueRefusal> {
        let refusal = self.state.lock().refusal.clone()?;
        let (Some(id), Some(recovery)) = (refusal.record.clone(), self.recovery.clone()) else { return Some(refusal) };
        if blocking(move || Ok(recovery.contains(&id))).await.unwrap_or(true) {
            return Some(refusal);
        }
        self.state.lock().refusal.take_if(|now| now.record == refusal.record);
        None
    }
}

impl Client {
    /// Repeats the changes of a saved queue: in their directories, or in subdirectories of `path`. Returns that directory,
    /// or the root.
    pub(in crate::client) async fn recover_queue(&self, unsaved: &UnsavedWrite, path: Option<&[u8]>) -> Result<Attr> {
        let record = unsaved.clone();
        let saved = postcard::from_bytes(&blocking(move || record.read_all()).await?);
        let SavedQueue::First { root, changes } =
            saved.map_err(|error| Error::caused(ErrorKind::Corrupt, "decode queued changes", error))?;
        if let Some(queue) = self.queue() {
            queue.state.lock().refusal.take_if(|refusal| refusal.record.as_deref() == Some(unsaved.id()));
        }
        let target = self.mkdir_all(path.unwrap_or(b"/")).await?;
        let mut replay =
            QueueReplay { client: self, root, below: path.map(|_| target.ino), numbers: FxHashMap::default() };
        let mut conflicts = Vec::new();
        for change in &changes {
            match Box::pin(replay.repeat(change)).await {
                Err(error) if is_conflict(&error) => conflicts.push(error),
                repeated => repeated?,
            }
        }
        self.sync().await?;
        let Some(first) = conflicts.first() else { return Ok(target) };
        let message = format!(
            "{} of {} changes conflict with later ones, and the others are stored; the first: {first}",
            conflicts.len(),
            changes.len()
        );
        Err(Error::new(ErrorKind::Conflict, message))
    }
}

fn is_conflict(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Exists | ErrorKind::NotFound | ErrorKind::NotEmpty | ErrorKind::Stale)
}

/// The progress of [`Client::recover_queue`].
struct QueueReplay<'a> {
    client: &'a Client,
    root: InodeId,
    /// The directory that takes the place of all others.
    below: Option<InodeId>,
    /// The new numbers of the saved inodes.
    numbers: FxHashMap<InodeId, InodeId>,
}

impl QueueReplay<'_> {
    /// The inode that stands for a saved one, if there is one.
    fn number(&self, saved: InodeId) -> Option<InodeId> {
        let own = if saved == InodeId::ROOT { self.root } else { saved };
        self.numbers.get(&saved).copied().or(self.below.is_none().then_some(own))
    }

    async fn directory(&mut self, saved: InodeId) -> Result<InodeId> {
        let (None, Some(below)) = (self.number(saved), self.below) else {
            return Ok(self.number(saved).unwrap_or(saved));
        };
        let (name, inode) = (Name::new(format!("directory-{saved}"))?, self.client.new_inode(NewKind::Directory));
        let made = self.client.namespace().create(below, name, inode, IfExists::Keep).await?.ino;
        self.numbers.insert(saved, made);
        Ok(made)
    }

    /// The directory of a name that still leads to the saved inode.
    async fn find(&self, (parent, name): (InodeId, &Name), saved: Option<InodeId>) -> Result<Option<InodeId>> {
        let Some(parent) = self.number(parent) else { return Ok(None) };
        let found = self.client.namespace().lookup(parent, name.clone()).await.if_found()?;
        Ok(found.filter(|found| Some(found.ino) == saved.and_then(|saved| self.number(saved))).map(|_| parent))
    }

    async fn repeat(&mut self, change: &QueuedChange) -> Result<()> {
        let (namespace, ino) = (self.client.namespace(), change.attr.ino);
        match (&change.op, self.number(ino), &change.name) {
            (MetaOp::Create { parent, name, inode, .. }, ..) => {
                self.create((*parent, name), inode.kind.clone(), change).await
            }
            (MetaOp::Commit { .. }, None, Some((parent, name))) => {
                self.create((*parent, name), NewKind::File, change).await
            }
            (MetaOp::Commit { .. }, Some(file), _) => self.fill(file, change).await,
            (MetaOp::SetAttr { change: own, .. }, Some(ino), _) => namespace
                .set_attr(ino, if change.is_shown { attributes(&change.attr) } else { own.clone() })
                .await
                .map(drop),
            (MetaOp::Unlink { parent, name } | MetaOp::Rmdir { parent, name }, ..) => match self
                .find((*parent, name), Some(ino))
                .await?
            {
                Some(parent) if change.attr.kind == FileKind::Directory => namespace.rmdir(parent, name.clone()).await,
                Some(parent) => namespace.unlink(parent, name.clone()).await.map(drop),
                None => Ok(()),
            },
            (MetaOp::Rename { parent, name, new_parent, new_name, .. }, ..) => {
                let Some(parent) = self.find((*parent, name), Some(ino)).await? else { return Ok(()) };
                let replaces = self.find((*new_parent, new_name), change.replaced).await?.is_some();
                let (to, mode) = (
                    self.directory(*new_parent).await?,
                    if replaces { RenameMode::Replace } else { RenameMode::NoReplace },
                );
                namespace.rename((parent, name.clone()), (to, new_name.clone()), mode).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    async fn create(&mut self, (parent, name): (InodeId, &Name), kind: NewKind, change: &QueuedChange) -> Result<()> {
        let (namespace, attr) = (self.client.namespace(), &change.attr);
        // A commit without an answer may have succeeded.
        if self.below.is_none() && namespace.attr(attr.ino).await.if_found()?.is_some() {
            return Ok(());
        }
        let if_exists = if attr.kind == FileKind::Directory { IfExists::Keep } else { IfExists::Fail };
        let inode = NewInode { kind, mode: attr.mode, uid: attr.uid, gid: attr.gid, mtime: Some(attr.mtime) };
        let (parent, name, content) = (self.directory(parent).await?, name.clone(), self.store(change).await?);
        let made = namespace.apply_for_attr(MetaOp::Create { parent, name, inode, if_exists, content }).await?;
        self.numbers.insert(attr.ino, made.ino);
        Ok(())
    }

    /// Gives an empty file its content.
    async fn fill(&self, ino: InodeId, change: &QueuedChange) -> Result<()> {
        let namespace = self.client.namespace();
        let now = namespace.attr(ino).await?;
        if (now.version, now.size, now.mtime) == (change.attr.version, change.attr.size, change.attr.mtime) {
            return Ok(());
        } else if now.size > 0 {
            let name = change.name.as_ref().map_or_else(|| format!("file {ino}"), |(_, name)| format!("'{name}'"));
            return Err(Error::new(ErrorKind::Exists, format!("{name} has other content")));
        }
        let content = self.store(change).await?.unwrap_or_else(ContentChange::nothing);
        namespace.apply(MetaOp::CommitIfVersion { ino, version: now.version, change: content }).await?;
        namespace.set_attr(ino, attributes(&change.attr)).await.map(drop)
    }

    async fn store(&self, change: &QueuedChange) -> Result<Option<ContentChange>> {
        let Some(profile) = change.attr.profile.filter(|_| !change.content.is_empty()) else { return Ok(None) };
        if change.content.len() as u64 > crate::settings::PACK_BYTES_MAX || profile.checked().is_err() {
            return Err(Error::new(ErrorKind::Corrupt, "a queued change has impossible content"));
        }
        Ok(Some(content_at(
            self.client.inner.small.write(profile, change.content.clone()).await?,
            change.content.len(),
        )))
    }
}

/// The change that gives an inode these attributes.
fn attributes(attr: &Attr) -> AttrChange {
    let (atime, mtime) = (Some(SetTime::At(attr.atime)), Some(SetTime::At(attr.mtime)));
    AttrChange { mode: Some(attr.mode), uid: Some(attr.uid), gid: Some(attr.gid), atime, mtime }
}
