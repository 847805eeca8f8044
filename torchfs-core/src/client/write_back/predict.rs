//! [`ChangePrediction`]: decides whether an operation can be queued, and computes the response that metadata will give.
//!
//! It applies the rules of the metadata state machine to the queued changes and the cached metadata, without I/O. It
//! predicts only successes. Otherwise it returns an [`Obstacle`]: either something that the caller must first obtain,
//! such as a delegation, or the decision to send the operation to metadata, which produces all errors.

use super::change::QueuedChange;
use super::state::{ChangeEffects, Grant, HeldDirectory, QueueState, QueuedName};
use crate::client::recovery::queue_mark::MarkKey;
use crate::error::ErrorKind;
use crate::ids::{InodeId, Version};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::SystemTime;
use torchfs_protocol::meta::{
    Attr, AttrChange, DELEGATED_DEPTH_MAX, FileKind, IfExists, MetaOp, MetaQuery, MetaSession, Name, NewInode, NewKind,
    OpReply, QueryReply, RenameMode, SetTime, Timestamp,
};
use torchfs_protocol::settings::PATH_BYTES_MAX;

const SGID: u32 = 0o2000;

/// The whole content of a file that has none so far.
#[derive(Clone, Debug, Default)]
pub(in crate::client) struct FirstContent {
    pub bytes: Bytes,
    /// The time of the last write, which programs have seen.
    pub written: Option<Timestamp>,
    /// See [`QueuedChange::name`].
    pub name: Option<(InodeId, Name)>,
}

/// What keeps an operation out of the queue.
#[derive(Debug)]
pub(super) enum Obstacle {
    /// It must go to metadata.
    NotQueued,
    /// The cache lacks the answer to this query.
    Unknown(MetaQuery),
    /// This directory is not delegated.
    Undelegated(InodeId),
    /// No reserved inode number is left.
    NoNumber,
    /// The queue is full.
    Full,
    /// A request that may change the same inodes has no answer yet.
    DirectRequest,
    /// The dirty marker on disk lacks some of these keys.
    Unmarked(BTreeSet<MarkKey>),
    /// The operation was not compared with all refused or lost queues.
    Unchecked,
}

type Predicted<T> = Result<T, Obstacle>;

fn require(holds: bool) -> Predicted<()> {
    if holds { Ok(()) } else { Err(Obstacle::NotQueued) }
}

/// One operation on top of the queue and of the cached answers of metadata.
pub(super) struct ChangePrediction<'a> {
    state: &'a QueueState,
    session: &'a MetaSession,
    grant: &'a Grant,
    now: Timestamp,
    effects: ChangeEffects,
    replaced: Option<(InodeId, Version)>,
}

/// Returns the change to queue, its effects and its answer.
pub(super) fn predict(
    state: &QueueState,
    session: &MetaSession,
    op: &MetaOp,
    content: &FirstContent,
) -> Predicted<(QueuedChange, ChangeEffects, OpReply)> {
    let grant = grant_for(state, session, op)?;
    let now = SystemTime::now().into();
    let mut prediction =
        ChangePrediction { state, session, grant, now, effects: ChangeEffects::default(), replaced: None };
    let (op, attr) = prediction.run(op, content)?;
    let ChangePrediction { effects, replaced, .. } = prediction;
    let (reply, is_shown) = match &op {
        MetaOp::Create { parent, .. } | MetaOp::Unlink { parent, .. } | MetaOp::Rmdir { parent, .. } => {
            let folder = effects.inodes[parent].clone();
            (OpReply::Named { attr: attr.clone(), folder }, matches!(op, MetaOp::Create { .. }))
        }
        MetaOp::Rename { .. } => (OpReply::Renamed { moved: attr.clone(), other: replaced.map(|(ino, _)| ino) }, false),
        _ => (OpReply::Attr(attr.clone()), attr.kind != FileKind::Directory),
    };
    let (content, name) = (content.bytes.clone(), content.name.clone());
    Ok((QueuedChange { op, time: now, attr, is_shown, content, replaced, name }, effects, reply))
}

/// The grant under which the operation can be queued now.
fn grant_for<'a>(state: &'a QueueState, session: &MetaSession, op: &MetaOp) -> Predicted<&'a Grant> {
    require(!state.is_closed)?;
    let grant = state.open_grant();
    match op {
        MetaOp::Create { parent, content: None, .. } | MetaOp::Unlink { parent, .. } | MetaOp::Rmdir { parent, .. } => {
            held_directory(state, *parent).map(drop)?;
        }
        MetaOp::Rename { parent: ino, .. } | MetaOp::SetAttr { ino, .. } | MetaOp::Commit { ino, .. } => {
            require(grant.is_some_and(|grant| grant.holds(*ino)))?;
        }
        _ => return Err(Obstacle::NotQueued),
    }
    // Without a lease, the client would not hear of a revocation.
    let grant = grant.filter(|_| session.has_lease()).ok_or(Obstacle::NotQueued)?;
    if state.direct.values().any(|request| request.meets(grant)) {
        return Err(Obstacle::DirectRequest);
    }
    if state.is_full() { Err(Obstacle::Full) } else { Ok(grant) }
}

fn held_directory(state: &QueueState, ino: InodeId) -> Predicted<HeldDirectory> {
    match state.open_grant().and_then(|grant| grant.directories.get(&ino)) {
        Some(held) => Ok(*held),
        None if state.denials.covers(ino) => Err(Obstacle::NotQueued),
        None => Err(Obstacle::Undelegated(ino)),
    }
}

impl ChangePrediction<'_> {
    /// Returns the operation for the sequence, and its inode.
    fn run(&mut self, op: &MetaOp, content: &FirstContent) -> Predicted<(MetaOp, Attr)> {
        let attr = match op {
            MetaOp::Create { parent, name, inode, .. } => {
                let attr = self.create((*parent, name), inode, content.bytes.len() as u64)?;
                let (parent, name, inode) = (*parent, name.clone(), inode.clone());
                return Ok((MetaOp::Create { parent, name, inode, if_exists: IfExists::Fail, content: None }, attr));
            }
            MetaOp::Commit { ino, change } => {
                let attr = self.commit(*ino, change.mtime, content)?;
                if content.bytes.is_empty() {
                    return Ok((MetaOp::SetAttr { ino: *ino, change: AttrChange::default() }, attr));
                }
                attr
            }
            MetaOp::Unlink { parent, name } => self.remove((*parent, name), false)?,
            MetaOp::Rmdir { parent, name } => self.remove((*parent, name), true)?,
            MetaOp::Rename { parent, name, new_parent, new_name, mode } => {
                self.rename((*parent, name), (*new_parent, new_name), *mode)?
            }
            MetaOp::SetAttr { ino, change } => self.set_attr(*ino, change)?,
            _ => return Err(Obstacle::NotQueued),
        };
        Ok((op.clone(), attr))
    }

    /// The cached answer to a query for an inode; `None` if there is no such inode.
    fn cached(&self, query: MetaQuery) -> Predicted<Option<Attr>> {
        match self.session.leased_answer(&query) {
            Some(Ok(QueryReply::Attr(attr))) => Ok(Some(attr)),
            Some(Err(error)) if error.kind() == ErrorKind::NotFound => Ok(None),
            Some(_) => Err(Obstacle::NotQueued),
            None => Err(Obstacle::Unknown(query)),
        }
    }

    /// An inode that has a name.
    fn attr(&self, ino: InodeId) -> Predicted<Attr> {
        let queued = self.effects.inodes.get(&ino).cloned().or_else(|| self.state.attr(ino));
        let attr = if queued.is_some() { queued } else { self.cached(MetaQuery::Attr(ino))? };
        attr.filter(|attr| attr.nlink > 0).ok_or(Obstacle::NotQueued)
    }

    /// The inode of a name, if it has one.
    fn entry(&self, (parent, name): (InodeId, &Name)) -> Predicted<Option<Attr>> {
        self.attr(parent)?;
        let ino = match self.state.name(parent, name) {
            Some(QueuedName { was_public: true, .. }) => return Err(Obstacle::NotQueued),
            Some(queued) => queued.ino,
            None => self.cached(MetaQuery::Lookup { parent, name: name.clone() })?.map(|attr| attr.ino),
        };
        ino.map(|ino| self.attr(ino)).transpose()
    }

    fn put(&mut self, attr: Attr) -> Attr {
        self.effects.inodes.insert(attr.ino, attr.clone());
        attr
    }

    /// Adds or removes the name of an inode, and updates its directory.
    fn set_name(&mut self, (parent, name): (InodeId, &Name), inode: &Attr, exists: bool) -> Predicted<()> {
        let mut directory = self.attr(parent)?;
        let step = if exists { 1 } else { -1 };
        directory.size = directory.size.saturating_add_signed(step.into());
        directory.nlink =
            directory.nlink.saturating_add_signed(if inode.kind == FileKind::Directory { step } else { 0 });
        self.put(Attr { mtime: self.now, ctime: self.now, ..directory });
        let queued =
            QueuedName { ino: exists.then_some(inode.ino), was_public: !exists && !self.grant.is_private(inode.ino) };
        self.effects.names.push(((parent, name.clone()), queued));
        Ok(())
    }

    fn create(&mut self, at: (InodeId, &Name), new: &NewInode, content_bytes: u64) -> Predicted<Attr> {
        require(
            self.entry(at)?.is_none() && new.mode <= 0o7777 && new.mtime.is_none_or(|time| time.checked().is_ok()),
        )?;
        let (parent, held, kind) = (self.attr(at.0)?, held_directory(self.state, at.0)?, new.kind.kind());
        let (size, rdev) = match &new.kind {
            NewKind::Symlink(target) if target.is_empty() || target.len() > PATH_BYTES_MAX || target.contains(&0) => {
                return Err(Obstacle::NotQueued);
            }
            NewKind::Symlink(target) => (target.len() as u64, 0),
            NewKind::CharDevice(number) | NewKind::BlockDevice(number) => (0, *number),
            _ => (content_bytes, 0),
        };
        let ino = InodeId(self.grant.unused.clone().next().ok_or(Obstacle::NoNumber)?);
        let is_directory = kind == FileKind::Directory;
        if is_directory {
            require(held.depth < DELEGATED_DEPTH_MAX)?;
            self.effects.new_directory =
                Some((ino, HeldDirectory { depth: held.depth + 1, has_own_profile: false, ..held }));
        }
        let attr = Attr {
            ino,
            kind,
            mode: new.mode | if is_directory { parent.mode & SGID } else { 0 },
            nlink: 1 + u32::from(is_directory),
            uid: new.uid,
            gid: if parent.mode & SGID == 0 { new.gid } else { parent.gid },
            size,
            allocated: content_bytes,
            atime: self.now,
            mtime: new.mtime.unwrap_or(self.now),
            ctime: self.now,
            version: Version(Version::NEW.0 + u64::from(content_bytes > 0)),
            rdev,
            xattr_bytes: 0,
            profile: (kind == FileKind::File).then_some(held.profile),
        };
        self.set_name(at, &attr, true)?;
        Ok(self.put(attr))
    }

    fn remove(&mut self, at: (InodeId, &Name), is_directory: bool) -> Predicted<Attr> {
        let removed = self.entry(at)?.ok_or(Obstacle::NotQueued)?;
        require((removed.kind == FileKind::Directory) == is_directory)?;
        if is_directory {
            // Only its holder knows that it stays empty.
            held_directory(self.state, removed.ino)?;
        }
        // Other clients may change a file through its other names, which the queue would hide.
        require(if is_directory { removed.size == 0 } else { removed.nlink == 1 })?;
        self.set_name(at, &removed, false)?;
        Ok(self.put(Attr { nlink: 0, ctime: self.now, ..removed }))
    }

    fn rename(&mut self, from: (InodeId, &Name), to: (InodeId, &Name), mode: RenameMode) -> Predicted<Attr> {
        let is_private_file = |attr: &Attr| attr.kind != FileKind::Directory && self.grant.is_private(attr.ino);
        held_directory(self.state, from.0)?;
        let moved = self.entry(from)?.filter(is_private_file).ok_or(Obstacle::NotQueued)?;
        held_directory(self.state, to.0)?;
        match (self.entry(to)?, mode) {
            (None, RenameMode::Replace | RenameMode::NoReplace) => {}
            (Some(target), RenameMode::Replace) if is_private_file(&target) && target.ino != moved.ino => {
                self.remove(to, false)?;
                self.replaced = Some((target.ino, target.version));
            }
            _ => return Err(Obstacle::NotQueued),
        }
        self.set_name(from, &moved, false)?;
        self.set_name(to, &moved, true)?;
        Ok(self.put(Attr { ctime: self.now, ..moved }))
    }

    fn time(&self, time: Option<SetTime>, before: Timestamp) -> Predicted<Timestamp> {
        match time {
            None => Ok(before),
            Some(SetTime::Now) => Ok(self.now),
            Some(SetTime::At(time)) => time.checked().map_err(|_| Obstacle::NotQueued),
        }
    }

    fn set_attr(&mut self, ino: InodeId, change: &AttrChange) -> Predicted<Attr> {
        require(self.grant.directories.contains_key(&ino) || self.grant.is_private(ino))?;
        require(change.mode.is_none_or(|mode| mode <= 0o7777))?;
        let attr = self.attr(ino)?;
        Ok(self.put(Attr {
            mode: change.mode.unwrap_or(attr.mode),
            uid: change.uid.unwrap_or(attr.uid),
            gid: change.gid.unwrap_or(attr.gid),
            atime: self.time(change.atime, attr.atime)?,
            mtime: self.time(change.mtime, attr.mtime)?,
            ctime: self.now,
            ..attr
        }))
    }

    /// A file that stays empty keeps its version.
    fn commit(&mut self, ino: InodeId, mtime: SetTime, content: &FirstContent) -> Predicted<Attr> {
        require(self.grant.is_private(ino))?;
        let (attr, size) = (self.attr(ino)?, content.bytes.len() as u64);
        require(attr.kind == FileKind::File && attr.size == 0)?;
        Ok(self.put(Attr {
            size,
            allocated: size,
            version: Version(attr.version.0 + u64::from(size > 0)),
            mtime: self.time(Some(mtime), attr.mtime)?,
            ctime: attr.ctime.max(content.written.unwrap_or(self.now)),
            ..attr
        }))
    }
}
