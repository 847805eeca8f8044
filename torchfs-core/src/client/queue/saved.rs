//! Saves a refused queue for `torchfs recover`, and repeats its changes when a user asks for it. That never overwrites or
//! removes what another client has stored since.

use super::ChangeQueue;
use super::state::{QueueRefusal, QueuedChange};
use crate::blocking::blocking;
use crate::client::recovery_store::{self, RecoveryRecord};
use crate::client::{Client, UnsavedWrite};
use crate::error::{Error, ErrorKind, IfFound, Result};
use crate::ids::{FileKey, InodeId, Version};
use crate::messages::counted;
use crate::meta::{
    Attr, AttrChange, ContentChange, FileKind, IfExists, MetaOp, Name, NewInode, NewKind, RenameMode, SetTime,
    WRITE_BACK_INODE,
};
use crate::settings::PACK_BYTES_MAX;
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
            let name = Some((root, Name::new(counted_changes(changes.len()))?));
            let bytes = postcard::to_allocvec(&SavedQueue::First { root, changes });
            let bytes = bytes.map_err(|error| Error::caused(ErrorKind::Io, "encode queued changes", error))?;
            let (cluster, ino, size, parts) = (recovery.cluster, WRITE_BACK_INODE, bytes.len() as u64, Vec::new());
            let record =
                RecoveryRecord { cluster, ino, name, version: Version::NEW, visible: size, size, at, pid, why, parts };
            recovery.save_bytes(&staging, record, &bytes)
        })
        .await
    }

    /// Ends a refusal that has no record to settle, because a program has asked for it.
    pub(super) fn note_reported(&self) {
        self.state.lock().refusal.take_if(|refusal| refusal.record.is_none());
    }

    /// The refusal, until its record is gone.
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
        for (done, change) in changes.iter().enumerate() {
            match Box::pin(replay.repeat(change)).await {
                // A later change may be the marker of this one.
                Err(error) if is_conflict(&error) => {
                    let message =
                        format!("stopped at a conflict, after {done} of {}: {error}", counted_changes(changes.len()));
                    return self.sync().await.and(Err(Error::new(ErrorKind::Conflict, message)));
                }
                repeated => repeated?,
            }
        }
        self.sync().await.map(|()| target)
    }
}

pub(super) fn counted_changes(count: usize) -> String {
    counted(count as u64, "queued change", "queued changes")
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

    /// The directory of a name that still leads to the saved inode, with the content that it had.
    async fn find(&self, (parent, name): (InodeId, &Name), saved: Option<FileKey>) -> Result<Option<InodeId>> {
        let (Some(parent), Some(saved)) = (self.number(parent), saved) else { return Ok(None) };
        let found = self.client.namespace().lookup(parent, name.clone()).await.if_found()?;
        match found.filter(|found| Some(found.ino) == self.number(saved.ino)) {
            Some(found) if found.version != saved.version && !self.numbers.contains_key(&saved.ino) => {
                Err(Error::new(ErrorKind::Stale, format!("'{name}' has other content")))
            }
            found => Ok(found.map(|_| parent)),
        }
    }

    /// The inode of a name, if an earlier run has stored the file there. Times have nanoseconds.
    async fn stored_before(&self, (parent, name): (InodeId, &Name), file: &Attr) -> Result<Option<InodeId>> {
        let found = self.client.namespace().lookup(parent, name.clone()).await.if_found()?;
        let is_same = |found: &Attr| (found.kind, found.size, found.mtime) == (file.kind, file.size, file.mtime);
        Ok(found.filter(is_same).map(|found| found.ino))
    }

    async fn repeat(&mut self, change: &QueuedChange) -> Result<()> {
        let (namespace, attr) = (self.client.namespace(), &change.attr);
        let key = Some(FileKey { ino: attr.ino, version: attr.version });
        match (&change.op, self.number(attr.ino), &change.name) {
            (MetaOp::Create { parent, name, inode, .. }, ..) => {
                self.create((*parent, name), inode.kind.clone(), change).await
            }
            (MetaOp::Commit { .. }, None, Some((parent, name))) => {
                self.create((*parent, name), NewKind::File, change).await
            }
            (MetaOp::Commit { .. }, Some(file), _) => self.fill(file, change).await,
            (MetaOp::SetAttr { change: own, .. }, Some(ino), _) => {
                let is_later = |now: Attr| now.kind == FileKind::File && now.ctime > attr.ctime;
                if !self.numbers.contains_key(&attr.ino) && is_later(namespace.attr(ino).await?) {
                    return Ok(());
                }
                namespace.set_attr(ino, if change.is_shown { attributes(attr) } else { own.clone() }).await.map(drop)
            }
            (MetaOp::Unlink { parent, name } | MetaOp::Rmdir { parent, name }, ..) => {
                match self.find((*parent, name), key).await? {
                    Some(parent) if attr.kind == FileKind::Directory => namespace.rmdir(parent, name.clone()).await,
                    Some(parent) => namespace.unlink(parent, name.clone()).await.map(drop),
                    None => Ok(()),
                }
            }
            (MetaOp::Rename { parent, name, new_parent, new_name, .. }, ..) => {
                match self.find((*parent, name), key).await? {
                    Some(parent) => self.rename((parent, name), (*new_parent, new_name), change).await,
                    None => Ok(()),
                }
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
        let parent = self.directory(parent).await?;
        let made = match self.stored_before((parent, name), attr).await? {
            Some(made) => made,
            None => {
                let if_exists = if attr.kind == FileKind::Directory { IfExists::Keep } else { IfExists::Fail };
                let inode = NewInode { kind, mode: attr.mode, uid: attr.uid, gid: attr.gid, mtime: Some(attr.mtime) };
                let (name, content) = (name.clone(), self.store(change).await?);
                namespace.apply_for_attr(MetaOp::Create { parent, name, inode, if_exists, content }).await?.ino
            }
        };
        self.numbers.insert(attr.ino, made);
        Ok(())
    }

    /// Moves a name that was [found](QueueReplay::find).
    async fn rename(&mut self, from: (InodeId, &Name), to: (InodeId, &Name), change: &QueuedChange) -> Result<()> {
        let (namespace, parent) = (self.client.namespace(), self.directory(to.0).await?);
        if self.numbers.contains_key(&change.attr.ino)
            && let Some(earlier) = self.stored_before((parent, to.1), &change.attr).await?
        {
            self.numbers.insert(change.attr.ino, earlier);
            return namespace.unlink(from.0, from.1.clone()).await.map(drop);
        }
        let replaced = change.replaced.map(|(ino, version)| FileKey { ino, version });
        let mode = if self.find(to, replaced).await?.is_some() { RenameMode::Replace } else { RenameMode::NoReplace };
        namespace.rename((from.0, from.1.clone()), (parent, to.1.clone()), mode).await.map(drop)
    }

    /// Gives an empty file its content.
    async fn fill(&mut self, ino: InodeId, change: &QueuedChange) -> Result<()> {
        let namespace = self.client.namespace();
        let now = namespace.attr(ino).await?;
        if (now.size, now.mtime) == (change.attr.size, change.attr.mtime) {
            self.numbers.insert(change.attr.ino, ino);
            return Ok(());
        } else if now.size > 0 || now.nlink == 0 {
            let name = change.name.as_ref().map_or_else(|| format!("file {ino}"), |(_, name)| format!("'{name}'"));
            return Err(Error::new(ErrorKind::Exists, format!("{name} was replaced or removed")));
        }
        let content = self.store(change).await?.unwrap_or_else(ContentChange::nothing);
        namespace.apply(MetaOp::CommitIfVersion { ino, version: now.version, change: content }).await?;
        self.numbers.insert(change.attr.ino, ino);
        namespace.set_attr(ino, attributes(&change.attr)).await.map(drop)
    }

    async fn store(&self, change: &QueuedChange) -> Result<Option<ContentChange>> {
        let Some(profile) = change.attr.profile.filter(|_| !change.content.is_empty()) else { return Ok(None) };
        if change.content.len() as u64 > PACK_BYTES_MAX || profile.checked().is_err() {
            return Err(Error::new(ErrorKind::Corrupt, "a queued change has impossible content"));
        }
        Ok(Some(self.client.inner.small.write(profile, change.content.clone()).await?.content(change.content.len())))
    }
}

/// The change that gives an inode these attributes.
fn attributes(attr: &Attr) -> AttrChange {
    let (atime, mtime) = (Some(SetTime::At(attr.atime)), Some(SetTime::At(attr.mtime)));
    AttrChange { mode: Some(attr.mode), uid: Some(attr.uid), gid: Some(attr.gid), atime, mtime }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Profile;
    use crate::meta::Timestamp;
    use torchfs_corpus::Corpus;

    #[test]
    fn no_bytes_of_a_saved_queue_crash_a_process() {
        let (time, name) = (Timestamp::default(), Name::new("file").expect("a name"));
        let attr = Attr {
            ino: InodeId(7),
            kind: FileKind::File,
            mode: 0o644,
            nlink: 1,
            uid: 1,
            gid: 2,
            size: 7,
            allocated: 7,
            atime: time,
            mtime: time,
            ctime: time,
            version: Version::NEW,
            rdev: 0,
            xattr_bytes: 0,
            profile: Some(Profile::DEFAULT),
        };
        let inode = NewInode { kind: NewKind::File, mode: 0o644, uid: 1, gid: 2, mtime: None };
        let parent = InodeId::ROOT;
        let ops = [
            MetaOp::Create { parent, name: name.clone(), inode, if_exists: IfExists::Fail, content: None },
            MetaOp::Commit { ino: attr.ino, change: ContentChange::nothing() },
            MetaOp::SetAttr { ino: attr.ino, change: attributes(&attr) },
            MetaOp::Unlink { parent, name: name.clone() },
        ];
        let changes = ops.map(|op| {
            let (attr, content, name) = (attr.clone(), "content".into(), Some((parent, name.clone())));
            QueuedChange { op, time, attr, is_shown: true, content, replaced: None, name }
        });
        let bytes =
            postcard::to_allocvec(&SavedQueue::First { root: parent, changes: changes.into() }).expect("encodes");
        assert!(postcard::from_bytes::<SavedQueue>(&bytes).is_ok());
        Corpus::of("saved_queue", [bytes]).fuzz(|bytes| drop(postcard::from_bytes::<SavedQueue>(bytes)));
    }
}
