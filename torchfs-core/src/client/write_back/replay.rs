//! [`QueueReplay`]: applies the changes of a saved queue one by one, for `torchfs recover`.
//!
//! The delegation has ended by then, so other clients may have changed the same files. Each step compares the present
//! inode with the expected one, and never overwrites or removes newer content. A conflict stops the replay. A conflict
//! only in attributes skips them, and is reported at the end.
//!
//! Steps are idempotent, because a run may be killed between a step and its [progress record](super::progress).

use super::change::QueuedChange;
use super::destinations::destinations;
use super::progress::{ProgressRecord, ReplayProgress, ReplayedInode};
use super::relocation::{Relocation, TARGET};
use super::saved::{self, counted_changes};
use super::state::SEQUENCE_BYTES_MAX;
use crate::client::writing::small_writes::{SmallContent, SmallWriteLocation, write_group};
use crate::client::{Client, UnsavedWrite};
use crate::error::{Error, ErrorKind, IfFound, Result};
use crate::ids::{InodeId, Version};
use bytes::Bytes;
use rustc_hash::{FxHashMap, FxHashSet};
use torchfs_protocol::meta::{
    Attr, AttrChange, ContentChange, FileKind, IfExists, MetaOp, Name, NewInode, NewKind, RenameMode, SetTime,
};
use torchfs_protocol::settings::{BATCH_OPS_MAX, PACK_BYTES_MAX};

/// Maximum number of omitted changes in a message.
const OMISSIONS_SHOWN_MAX: usize = 20;

impl Client {
    /// Repeats the changes of a saved queue: in their directories, or in subdirectories of `path`. Returns that directory,
    /// or the root.
    pub(in crate::client) async fn recover_queue(&self, unsaved: &UnsavedWrite, path: Option<&[u8]>) -> Result<Attr> {
        if unsaved.is_lost() {
            return Err(Error::new(ErrorKind::DataLoss, "these changes were not saved, so nothing can be stored"));
        }
        let (root, mut changes, _) = saved::load(unsaved).await?;
        let (progress, mut records) = ReplayProgress::open(unsaved.path("progress")).await?;
        let target = self.mkdir_all(path.unwrap_or(b"/")).await?;
        let (below, mut omissions) = (path.map(|_| target.ino), Vec::new());
        if below.is_some() {
            let done_in_place = records.last().map_or(0, |record| record.done);
            records.clear();
            let Relocation { creates, omitted } = Relocation::of(&changes, &target)?;
            let omitted = omitted.into_iter().filter(|at| *at >= done_in_place);
            omissions.extend(omitted.map(|at| format!("{}, which is possible only in place", describe(&changes, at))));
            changes = creates;
        }
        let (inodes, stored) = Default::default();
        let mut replay =
            QueueReplay { client: self, changes: &changes, root, below, progress, done: 0, inodes, stored, omissions };
        records.into_iter().for_each(|record| replay.note(record));
        Box::pin(replay.run()).await?;
        self.queue().inspect(|queue| queue.forget_refusal(&unsaved.entry()));
        Ok(target)
    }
}

struct QueueReplay<'a> {
    client: &'a Client,
    changes: &'a [QueuedChange],
    root: InodeId,
    /// The directory of a [`Relocation`].
    below: Option<InodeId>,
    progress: ReplayProgress,
    /// The position of the present change.
    done: usize,
    /// By their saved numbers.
    inodes: FxHashMap<InodeId, ReplayedInode>,
    /// The contents that storage nodes have already, by the positions of their changes.
    stored: FxHashMap<usize, SmallWriteLocation>,
    omissions: Vec<String>,
}

/// What a change has done.
#[derive(Default)]
struct ReplayOutcome {
    inode: Option<ReplayedInode>,
    /// Why it has not set the attributes.
    omission: Option<&'static str>,
}

impl From<&Attr> for ReplayedInode {
    fn from(attr: &Attr) -> Self {
        ReplayedInode { ino: attr.ino, version: attr.version, ctime: attr.ctime }
    }
}

impl From<Attr> for ReplayOutcome {
    fn from(attr: Attr) -> Self {
        ReplayOutcome { inode: Some((&attr).into()), omission: None }
    }
}

impl QueueReplay<'_> {
    async fn run(&mut self) -> Result<()> {
        let done = if self.below.is_none() && self.done == 0 { self.committed_changes().await? } else { self.done };
        // If the disk has no room for the progress, this fails before anything has changed.
        self.record(ProgressRecord { done, ..ProgressRecord::default() }).await?;
        while let Some(change) = self.changes.get(self.done) {
            let mut outcome = Box::pin(self.repeat(change)).await;
            // The cluster deletes a stripe with its last file, although later changes have their content in it.
            if outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::Stale) {
                self.stored.clear();
                outcome = Box::pin(self.repeat(change)).await;
            }
            // A later change may be the marker of this one, so none follows a failure.
            let ReplayOutcome { inode, omission } = outcome.map_err(|error| self.stopped(&error))?;
            let inode = inode.map(|inode| (change.attr.ino, inode));
            let omission = omission.map(|why| format!("{}, because {why}", describe(self.changes, self.done)));
            self.record(ProgressRecord { done: self.done + 1, inode, omission }).await?;
        }
        let count = self.omissions.len();
        if count == 0 {
            return Ok(());
        }
        let mut shown = self.omissions[..count.min(OMISSIONS_SHOWN_MAX)].join("; ");
        if count > OMISSIONS_SHOWN_MAX {
            shown += &format!("; and {} more", count - OMISSIONS_SHOWN_MAX);
        }
        Err(Error::new(ErrorKind::Conflict, format!("stored all but {}: {shown}", counted_changes(count))))
    }

    fn stopped(&self, error: &Error) -> Error {
        let (kind, cause) = match error.kind() {
            ErrorKind::Exists | ErrorKind::NotFound | ErrorKind::NotEmpty | ErrorKind::Stale => {
                (ErrorKind::Conflict, " at a conflict,")
            }
            kind => (kind, ""),
        };
        let (all, change) = (counted_changes(self.changes.len()), describe(self.changes, self.done));
        Error::new(kind, format!("stopped{cause} after {} of {all}: {change}: {error}", self.done))
            .with_detail(error.detail())
    }

    async fn record(&mut self, record: ProgressRecord) -> Result<()> {
        // The creates of a relocation are independent. Each run checks all, so it also replaces copies that were removed.
        if self.below.is_none() {
            self.progress.append(&record).await?;
        }
        self.note(record);
        Ok(())
    }

    fn note(&mut self, record: ProgressRecord) {
        self.done = record.done;
        self.inodes.extend(record.inode);
        self.omissions.extend(record.omission);
    }

    /// The number of changes that the cluster is known to have, because a commit without an answer has succeeded. It was
    /// applied whole, with the inode numbers and times of the queue.
    async fn committed_changes(&self) -> Result<usize> {
        for (at, change) in self.changes.iter().enumerate().take(BATCH_OPS_MAX).rev() {
            let Some(now) = self.client.namespace().attr(self.number(change.attr.ino)).await.if_found()? else {
                continue;
            };
            let is_committed = match change.op {
                MetaOp::Create { .. } => true,
                MetaOp::Rename { .. } | MetaOp::SetAttr { .. } => {
                    now.ctime == change.attr.ctime && now.ctime >= change.time
                }
                _ => false,
            };
            if is_committed {
                return Ok(at + 1);
            }
        }
        Ok(0)
    }

    /// The inode that stands for a saved one.
    fn number(&self, saved: InodeId) -> InodeId {
        match (self.inodes.get(&saved), self.below) {
            (Some(replayed), _) => replayed.ino,
            (None, Some(below)) if saved == TARGET => below,
            (None, _) if saved == InodeId::ROOT => self.root,
            (None, _) => saved,
        }
    }

    /// The inode of a change, as it is unless somebody else has changed it.
    fn expected(&self, saved: &Attr) -> ReplayedInode {
        let unchanged = ReplayedInode { ino: self.number(saved.ino), ..saved.into() };
        self.inodes.get(&saved.ino).copied().unwrap_or(unchanged)
    }

    async fn lookup(&self, (parent, name): (InodeId, &Name)) -> Result<Option<Attr>> {
        self.client.namespace().lookup(self.number(parent), name.clone()).await.if_found()
    }

    /// The attributes of an inode that still has a name.
    async fn named(&self, ino: InodeId) -> Result<Option<Attr>> {
        Ok(self.client.namespace().attr(ino).await.if_found()?.filter(|attr| attr.nlink > 0))
    }

    async fn content(&self, file: &Attr) -> Result<Bytes> {
        self.client.vfs().open_inode(file.ino).await?.read_at(0, file.size.min(PACK_BYTES_MAX) as usize).await
    }

    async fn has_content(&self, file: &Attr, content: &Bytes) -> Result<bool> {
        Ok(file.size == content.len() as u64 && (content.is_empty() || self.content(file).await? == content))
    }

    /// Whether the queue removes the inode after the present change.
    fn removes_later(&self, saved: InodeId) -> bool {
        self.changes[self.done + 1..].iter().any(|later| match later.op {
            MetaOp::Unlink { .. } | MetaOp::Rmdir { .. } => later.attr.ino == saved,
            _ => later.replaced.is_some_and(|(replaced, _)| replaced == saved),
        })
    }

    async fn repeat(&mut self, change: &QueuedChange) -> Result<ReplayOutcome> {
        match &change.op {
            MetaOp::Create { parent, name, inode, .. } => {
                self.create((*parent, name), &inode.kind, &change.attr, self.done).await.map(Into::into)
            }
            MetaOp::Commit { .. } => self.fill(change).await,
            MetaOp::SetAttr { change: own, .. } => self.set_attr(change, own).await,
            MetaOp::Unlink { parent, name } | MetaOp::Rmdir { parent, name } => {
                self.remove((*parent, name), &change.attr).await.map(|()| ReplayOutcome::default())
            }
            MetaOp::Rename { parent, name, new_parent, new_name, .. } => {
                self.rename((*parent, name), (*new_parent, new_name), change).await
            }
            _ => Err(Error::new(ErrorKind::Corrupt, "a queue has no such change")),
        }
    }

    /// Creates an inode with the content of the change at a position.
    async fn create(&mut self, at: (InodeId, &Name), kind: &NewKind, attr: &Attr, position: usize) -> Result<Attr> {
        let (namespace, change) = (self.client.namespace(), &self.changes[position]);
        let made = match self.lookup(at).await? {
            Some(found) => {
                let is_same = found.kind == attr.kind
                    && match kind {
                        NewKind::Directory => found.mode & 0o777 == attr.mode & 0o777 || self.below.is_some(),
                        _ if (found.mode, found.mtime) != (attr.mode, attr.mtime) => false,
                        NewKind::File => self.has_content(&found, &change.content).await?,
                        NewKind::Symlink(target) => namespace.read_link(found.ino).await? == *target,
                        _ => found.rdev == attr.rdev,
                    };
                if is_same {
                    found
                } else if (found.kind, attr.kind) == (FileKind::Directory, FileKind::Directory) {
                    let message = format!("it exists with mode {:o} instead of {:o}", found.mode, attr.mode);
                    return Err(Error::new(ErrorKind::Exists, message));
                } else {
                    return Err(Error::new(ErrorKind::Exists, format!("'{}' exists", at.1)));
                }
            }
            None => {
                let Attr { mode, uid, gid, .. } = *attr;
                let inode = NewInode { kind: kind.clone(), mode, uid, gid, mtime: Some(attr.mtime) };
                let (parent, name, content) = (self.number(at.0), at.1.clone(), self.store(position).await?);
                let create = MetaOp::Create { parent, name, inode, if_exists: IfExists::Fail, content };
                namespace.apply_for_attr(create).await?
            }
        };
        // A create cannot set the access time, and takes the group of a setgid directory.
        let has_own_atime = attr.atime != change.time && made.atime != attr.atime;
        if attr.kind != FileKind::Directory && (has_own_atime || made.gid != attr.gid) {
            return namespace.set_attr(made.ino, attributes(attr)).await;
        }
        Ok(made)
    }

    /// Gives an empty file its content.
    async fn fill(&mut self, change: &QueuedChange) -> Result<ReplayOutcome> {
        let (namespace, expected) = (self.client.namespace(), self.expected(&change.attr));
        let now = match self.named(expected.ino).await? {
            Some(now) => now,
            None if self.removes_later(change.attr.ino) => return Ok(ReplayOutcome::default()),
            None => return Err(Error::new(ErrorKind::NotFound, "the file was removed")),
        };
        let keeps_attributes = now.ctime > expected.ctime && !has_permissions(&now, &change.attr);
        let omission = keeps_attributes.then_some("its owner or mode was changed since; its content is stored");
        let now = if now.size == 0 {
            let content = self.store(self.done).await?.unwrap_or_else(ContentChange::nothing);
            let content = ContentChange { mtime: SetTime::At(change.attr.mtime), ..content };
            let mut ops = vec![MetaOp::CommitIfVersion { ino: now.ino, version: now.version, change: content }];
            // In the same request, so that no kill separates them.
            ops.extend((!keeps_attributes).then(|| MetaOp::SetAttr { ino: now.ino, change: attributes(&change.attr) }));
            let replies = namespace.batch(ops).await?.into_iter().collect::<Result<Vec<_>>>()?;
            replies.last().and_then(|reply| reply.attr()).cloned().unwrap_or(now)
        } else if self.has_content(&now, &change.content).await? {
            now
        } else {
            return Err(Error::new(ErrorKind::Exists, "the file has other content"));
        };
        let ctime = if keeps_attributes { expected.ctime } else { now.ctime };
        Ok(ReplayOutcome { inode: Some(ReplayedInode { ctime, ..(&now).into() }), omission })
    }

    /// Attributes are not data that a marker stands for. So a conflict leaves them out, and the replay continues.
    async fn set_attr(&self, change: &QueuedChange, own: &AttrChange) -> Result<ReplayOutcome> {
        let (saved, expected) = (&change.attr, self.expected(&change.attr));
        let omitted = |why| Ok(ReplayOutcome { inode: None, omission: Some(why) });
        let now = match self.named(expected.ino).await? {
            Some(now) => now,
            None if self.removes_later(saved.ino) => return Ok(ReplayOutcome::default()),
            None => return omitted("it was removed"),
        };
        let wanted = if saved.kind == FileKind::Directory {
            let at = |own: Option<SetTime>, time| own.map(|_| SetTime::At(time));
            AttrChange { atime: at(own.atime, saved.atime), mtime: at(own.mtime, saved.mtime), ..own.clone() }
        } else if now.version != expected.version {
            return omitted("the file has other content");
        } else if has_permissions(&now, saved) && (now.atime, now.mtime) == (saved.atime, saved.mtime) {
            return Ok(now.into());
        } else if now.ctime > expected.ctime {
            return omitted("they were changed since");
        } else {
            attributes(saved)
        };
        self.client.namespace().set_attr(now.ino, wanted).await.map(Into::into)
    }

    /// Does nothing if the name no longer leads to the saved inode.
    async fn remove(&self, at: (InodeId, &Name), saved: &Attr) -> Result<()> {
        let (namespace, expected, parent) = (self.client.namespace(), self.expected(saved), self.number(at.0));
        match self.lookup(at).await?.filter(|found| found.ino == expected.ino) {
            None => Ok(()),
            Some(found) if found.kind == FileKind::Directory => namespace.rmdir(parent, at.1.clone()).await,
            Some(found) => {
                check_version(&found, expected.version, at.1)?;
                namespace.unlink(parent, at.1.clone()).await.map(drop)
            }
        }
    }

    async fn rename(
        &mut self,
        from: (InodeId, &Name),
        to: (InodeId, &Name),
        change: &QueuedChange,
    ) -> Result<ReplayOutcome> {
        let (mut expected, target) = (self.expected(&change.attr), self.lookup(to).await?);
        let replaced = change.replaced.map(|(saved, version)| {
            self.inodes.get(&saved).map_or((saved, version), |replayed| (replayed.ino, replayed.version))
        });
        let is_replaced = |target: &Attr| replaced.is_some_and(|(ino, _)| ino == target.ino);
        let source = match self.lookup(from).await?.filter(|found| found.ino == expected.ino) {
            Some(source) => source,
            None => match &target {
                Some(moved) if moved.ino == expected.ino => {
                    // Attributes that differ now are those of somebody else.
                    let ctime = if has_permissions(moved, &change.attr) { moved.ctime } else { expected.ctime };
                    return Ok(ReplayOutcome { inode: Some(ReplayedInode { ctime, ..expected }), omission: None });
                }
                _ if self.removes_later(change.attr.ino) && !target.as_ref().is_some_and(is_replaced) => {
                    return Ok(ReplayOutcome::default());
                }
                _ => {
                    let source = self.create_again(from, &change.attr).await?;
                    expected = (&source).into();
                    let inode = Some((change.attr.ino, expected));
                    self.record(ProgressRecord { done: self.done, inode, omission: None }).await?;
                    source
                }
            },
        };
        check_version(&source, expected.version, from.1)?;
        let mode = match (&target, replaced) {
            (None, _) => RenameMode::NoReplace,
            (Some(target), Some((ino, version))) if target.ino == ino => {
                check_version(target, version, to.1).map(|()| RenameMode::Replace)?
            }
            // An earlier release, which kept no progress, may have stored it there.
            (Some(target), _) if self.is_copy(target, &source).await? => RenameMode::Replace,
            (Some(_), _) => return Err(Error::new(ErrorKind::Exists, format!("'{}' exists", to.1))),
        };
        let (from, to) = ((self.number(from.0), from.1.clone()), (self.number(to.0), to.1.clone()));
        let (moved, _) = self.client.namespace().rename(from, to, mode).await?;
        let ctime = if source.ctime > expected.ctime { expected.ctime } else { moved.ctime };
        Ok(ReplayOutcome { inode: Some(ReplayedInode { ctime, ..expected }), omission: None })
    }

    async fn is_copy(&self, one: &Attr, other: &Attr) -> Result<bool> {
        let is_alike = (one.kind, other.kind) == (FileKind::File, FileKind::File)
            && (one.size, one.mtime) == (other.size, other.mtime)
            && has_permissions(one, other);
        Ok(is_alike && self.has_content(one, &self.content(other).await?).await?)
    }

    /// Creates the source of a rename that is gone, if the queue has all of it. A user may have tidied up between two runs.
    async fn create_again(&mut self, at: (InodeId, &Name), attr: &Attr) -> Result<Attr> {
        let whole =
            self.changes[..self.done].iter().enumerate().rev().find_map(|(position, earlier)| match &earlier.op {
                _ if earlier.attr.ino != attr.ino => None,
                MetaOp::Create { inode, .. } => Some((position, inode.kind.clone())),
                MetaOp::Commit { .. } => Some((position, NewKind::File)),
                _ => None,
            });
        let gone = || Error::new(ErrorKind::NotFound, format!("'{}' was moved or removed", at.1));
        let (position, kind) = whole.ok_or_else(gone)?;
        self.create(at, &kind, attr, position).await
    }

    /// Stores the content of a change. It shares its stripes with those of the next changes, as in the queue.
    async fn store(&mut self, position: usize) -> Result<Option<ContentChange>> {
        let bytes = self.changes[position].content.len();
        if bytes > 0 && !self.stored.contains_key(&position) {
            let group = if position == self.done { self.next_group().await? } else { vec![position] };
            // A single content shares no stripe.
            let destinations = if group.len() > 1 { destinations(self.changes) } else { Vec::new() };
            let content = |at: &usize| {
                let QueuedChange { attr, content, .. } = &self.changes[*at];
                let profile = attr.profile.filter(|profile| profile.checked().is_ok());
                let profile = profile.filter(|_| content.len() as u64 <= PACK_BYTES_MAX);
                let impossible = || Error::new(ErrorKind::Corrupt, "a queued change has impossible content");
                let destination = destinations.get(*at).copied().unwrap_or(attr.ino);
                Ok(SmallContent { profile: profile.ok_or_else(impossible)?, data: content.clone(), destination })
            };
            let locations = write_group(self.client.stripes(), group.iter().map(content).collect::<Result<_>>()?).await;
            self.stored.extend(group.into_iter().zip(locations.into_iter().collect::<Result<Vec<_>>>()?));
        }
        Ok(self.stored.remove(&position).map(|location| location.content(bytes)))
    }

    /// The positions of the next changes with content. They end before a name that is taken: the run may stop there, and
    /// later contents would waste their space.
    async fn next_group(&self) -> Result<Vec<usize>> {
        let (mut group, mut bytes, mut names) = (Vec::new(), 0, FxHashSet::default());
        for (position, change) in self.changes.iter().enumerate().skip(self.done) {
            let (left, taken) = match &change.op {
                MetaOp::Create { parent, name, .. } => (None, Some((*parent, name))),
                MetaOp::Rename { parent, name, new_parent, new_name, .. } => {
                    (Some((*parent, name)), change.replaced.is_none().then_some((*new_parent, new_name)))
                }
                MetaOp::Unlink { parent, name } | MetaOp::Rmdir { parent, name } => (Some((*parent, name)), None),
                _ => (None, None),
            };
            names.extend(left);
            if let Some(name) = taken.filter(|name| names.insert(*name) && position > self.done)
                && self.lookup(name).await?.is_some()
            {
                break;
            }
            group.extend((!change.content.is_empty()).then_some(position));
            bytes += change.content.len() as u64;
            if bytes >= SEQUENCE_BYTES_MAX {
                break;
            }
        }
        Ok(group)
    }
}

fn check_version(found: &Attr, expected: Version, name: &Name) -> Result<()> {
    if found.version == expected {
        return Ok(());
    }
    Err(Error::new(ErrorKind::Exists, format!("'{name}' has other content")))
}

fn has_permissions(now: &Attr, saved: &Attr) -> bool {
    (now.mode, now.uid, now.gid) == (saved.mode, saved.uid, saved.gid)
}

/// The change that gives an inode these attributes.
fn attributes(attr: &Attr) -> AttrChange {
    let (atime, mtime) = (Some(SetTime::At(attr.atime)), Some(SetTime::At(attr.mtime)));
    AttrChange { mode: Some(attr.mode), uid: Some(attr.uid), gid: Some(attr.gid), atime, mtime }
}

/// The change at a position, for messages.
fn describe(changes: &[QueuedChange], position: usize) -> String {
    let ino = changes[position].attr.ino;
    let name =
        changes[..=position].iter().rev().filter(|change| change.attr.ino == ino).find_map(|change| match &change.op {
            MetaOp::Create { name, .. } | MetaOp::Rename { new_name: name, .. } => Some(name),
            _ => change.name.as_ref().map(|(_, name)| name),
        });
    let file = name.map_or_else(|| format!("inode {ino}"), |name| format!("'{name}'"));
    match &changes[position].op {
        MetaOp::Create { name, .. } => format!("create '{name}'"),
        MetaOp::Unlink { name, .. } | MetaOp::Rmdir { name, .. } => format!("remove '{name}'"),
        MetaOp::Rename { name, new_name, .. } => format!("rename '{name}' to '{new_name}'"),
        MetaOp::SetAttr { .. } => format!("set the attributes of {file}"),
        _ => format!("write {file}"),
    }
}
