//! The metadata side of `put`: collects operations into batches. Operations wait while they refer to an inode without a
//! known number. This module does no I/O; the driver sends the batches.

use crate::sharing::shared_file;
use crate::walk::{InodeSlot, TARGET_PARENT};
use crate::xattr::Xattrs;
use std::collections::VecDeque;
use std::path::PathBuf;
use torchfs_core::client::SharedCopy;
use torchfs_core::content::FileContent;
use torchfs_core::layout::Stripe;
use torchfs_core::namespace::as_publication;
use torchfs_core::{Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::publish::{PublishOp, is_content_attribute};
use torchfs_protocol::meta::{
    AttrChange, ContentChange, DeferredOp, IfExists, MetaOp, Name, NewInode, NewKind, OpReply, OriginObject, SetTime,
    XattrMode, XattrName,
};
use torchfs_protocol::settings::BATCH_OPS_MAX;

/// Target size of a batch: large enough to share one disk sync, small enough not to delay other clients.
const BATCH_BYTES: usize = 1 << 20;

/// Batches that may be in flight.
const BATCHES_MAX: usize = 4;

/// Newer versions that a copy tries if its source releases stripes before each commit.
const NEWER_VERSIONS_MAX: u32 = 8;

/// A metadata operation that was not sent yet.
#[derive(Clone, Debug)]
pub struct PendingOp {
    /// The path of the source, for reports.
    pub path: PathBuf,
    /// The operation.
    pub what: OpKind,
    /// The slot that receives the inode number in the reply.
    pub slot: Option<InodeSlot>,
    /// Extended attributes that the inode in the reply gets.
    pub xattrs: Xattrs,
    /// Set if the new file shares the stripes of another one.
    pub source: Option<CopySource>,
}

/// The file whose stripes an operation shares.
#[derive(Clone, Copy, Debug)]
pub struct CopySource {
    pub ino: InodeId,
    /// How many of its versions metadata has refused.
    pub refusals: u32,
    /// Whether it has several names. The target may then be one of them.
    pub is_linked: bool,
    /// A directory with the readers of the copy, if the cluster has scopes.
    pub directory: Option<InodeId>,
}

impl PendingOp {
    /// An operation without extended attributes.
    pub fn new(path: PathBuf, what: OpKind, slot: Option<InodeSlot>) -> Self {
        PendingOp { path, what, slot, xattrs: Xattrs::new(), source: None }
    }

    /// Whether a copy has extents that metadata has not refused.
    pub fn is_located(&self) -> bool {
        matches!(self.what, OpKind::Create { content: Some(_), .. }) && self.source.is_some_and(|it| it.refusals == 0)
    }

    /// The content of a copy, if the cluster has scopes.
    pub fn shared_copy(&mut self) -> Option<SharedCopy<'_>> {
        let CopySource { ino, directory, .. } = self.source?;
        let OpKind::Create { content: Some(content), .. } = &mut self.what else { return None };
        let ContentChange { extents, stripes, .. } = content;
        Some(SharedCopy { sources: vec![ino], directory: directory?, extents, stripes })
    }

    /// Makes the new file a copy of this version of its source.
    /// Fails if the version has bytes without a place in a stripe, or is being deleted.
    pub fn share(&mut self, version: &FileContent) -> Result<()> {
        // Metadata collects a large file in steps. In between, it looks like a file with holes.
        if version.attr().nlink == 0 && self.source.is_some_and(|source| source.refusals > 0) {
            return Err(Error::new(ErrorKind::NotFound, "the file was removed while it was copied"));
        }
        let OpKind::Create { inode, content, .. } = &mut self.what else { unreachable!("only a file has a source") };
        inode.mtime = Some(version.attr().mtime);
        *content = Some(shared_file(version)?.into_file(version.attr().size, inode.mtime));
        Ok(())
    }
}

/// A metadata operation with slots in place of inode numbers.
#[derive(Clone, Debug)]
pub enum OpKind {
    /// Creates an inode.
    Create {
        /// The directory.
        parent: InodeSlot,
        /// The name in it.
        name: Name,
        /// The new inode.
        inode: NewInode,
        /// Handling of an existing entry with this name.
        if_exists: IfExists,
        /// The content of a file.
        content: Option<ContentChange>,
    },
    /// Creates a file whose content is at an origin, or replaces the file with this name.
    CreateLazy {
        /// The directory.
        parent: InodeSlot,
        /// The name in it.
        name: Name,
        /// The new inode.
        inode: NewInode,
        /// Handling of an existing entry with this name.
        if_exists: IfExists,
        /// The content.
        object: Box<OriginObject>,
        /// An attribute that is set in the same operation.
        xattr: Option<(XattrName, Vec<u8>)>,
    },
    /// Adds a name to a file.
    Link {
        /// The file.
        of: InodeSlot,
        /// The directory of the new name.
        parent: InodeSlot,
        /// The new name.
        name: Name,
    },
    /// Sets an extended attribute.
    Xattr {
        /// The inode.
        ino: InodeId,
        /// The name of the attribute.
        name: XattrName,
        /// The value of the attribute.
        value: Vec<u8>,
    },
    /// Sets attributes of a directory after everything is in it.
    SetAttr {
        /// The directory.
        of: InodeSlot,
        /// The attributes to set.
        change: AttrChange,
    },
}

/// The result of an operation.
#[derive(Debug)]
pub enum OpOutcome {
    /// It succeeded.
    Done(PendingOp),
    /// It failed. The error concerns only this path.
    Failed(PendingOp, Error),
    /// An existing entry has the name, and a plain create does not replace it.
    Taken(PendingOp),
    /// Its source, which is this file, has released stripes since. It needs the extents of the present version.
    Outdated(InodeId, PendingOp),
}

#[derive(Debug)]
enum SlotState {
    Unknown(Vec<PendingOp>),
    Known(InodeId),
    Failed(ErrorKind),
}

/// Queue of operations, with the slots that they depend on.
#[derive(Debug)]
pub struct OpQueue {
    slots: Vec<SlotState>,
    ready: VecDeque<PendingOp>,
    ready_bytes: usize,
    waiting: usize,
}

impl OpQueue {
    /// Creates a queue. `target_parent` is the directory that receives the copy.
    pub fn new(target_parent: InodeId) -> Self {
        let mut queue = OpQueue { slots: Vec::new(), ready: VecDeque::new(), ready_bytes: 0, waiting: 0 };
        *queue.slot(TARGET_PARENT) = SlotState::Known(target_parent);
        queue
    }

    /// Number of operations that were submitted but not taken.
    pub fn len(&self) -> usize {
        self.ready.len() + self.waiting
    }

    /// Whether no operation is ready or waiting.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn slot(&mut self, slot: InodeSlot) -> &mut SlotState {
        while self.slots.len() <= slot {
            self.slots.push(SlotState::Unknown(Vec::new()));
        }
        &mut self.slots[slot]
    }

    /// The inode of a slot, once it exists.
    pub fn known(&self, slot: InodeSlot) -> Option<InodeId> {
        if let Some(SlotState::Known(ino)) = self.slots.get(slot) { Some(*ino) } else { None }
    }

    fn number(&self, slot: InodeSlot) -> InodeId {
        match self.slots.get(slot) {
            Some(SlotState::Known(ino)) => *ino,
            state => unreachable!("an operation is ready before slot {slot} is known: {state:?}"),
        }
    }

    /// Adds an operation. Returns operations that can no longer succeed.
    pub fn submit(&mut self, op: PendingOp) -> Vec<(PendingOp, Error)> {
        self.sort(VecDeque::from([op]))
    }

    /// Sets the inode number of a slot. Operations that waited for it become ready. Returns those that can no longer
    /// succeed.
    pub fn resolve_slot(&mut self, slot: InodeSlot, ino: InodeId) -> Vec<(PendingOp, Error)> {
        let waiting = self.set(slot, SlotState::Known(ino));
        self.sort(waiting)
    }

    /// Marks a slot as failed. Returns the operations that depended on it.
    pub fn fail_slot(&mut self, slot: InodeSlot, kind: ErrorKind) -> Vec<(PendingOp, Error)> {
        let waiting = self.set(slot, SlotState::Failed(kind));
        self.sort(waiting)
    }

    fn set(&mut self, slot: InodeSlot, state: SlotState) -> VecDeque<PendingOp> {
        match std::mem::replace(self.slot(slot), state) {
            SlotState::Unknown(waiting) => {
                self.waiting -= waiting.len();
                waiting.into()
            }
            SlotState::Known(_) | SlotState::Failed(_) => VecDeque::new(),
        }
    }

    /// Sorts operations into ready, waiting and failed. It is not recursive, because a tree may be thousands of
    /// directories deep.
    fn sort(&mut self, mut ops: VecDeque<PendingOp>) -> Vec<(PendingOp, Error)> {
        let mut failed = Vec::new();
        while let Some(op) = ops.pop_front() {
            let unmet = op.what.needs().find(|&need| !matches!(self.slot(need), SlotState::Known(_)));
            match unmet.map(|need| self.slot(need)) {
                None => {
                    self.ready_bytes += op.bytes();
                    self.ready.push_back(op);
                }
                Some(SlotState::Failed(kind)) => {
                    let kind = *kind;
                    ops.extend(op.slot.map(|slot| self.set(slot, SlotState::Failed(kind))).into_iter().flatten());
                    failed.push((op, Error::new(kind, "its parent directory or file was not copied")));
                }
                Some(SlotState::Unknown(waiting)) => {
                    waiting.push(op);
                    self.waiting += 1;
                }
                Some(SlotState::Known(_)) => unreachable!("a known slot is met"),
            }
        }
        failed
    }

    /// The next batch to send while `under_way` other batches are in flight. If none is in flight, any operation is
    /// sent at once. Otherwise the batch must be large enough to justify a disk sync.
    pub fn take(&mut self, under_way: usize) -> Option<Vec<PendingOp>> {
        let worth_it = self.ready.len() >= BATCH_OPS_MAX / 2 || self.ready_bytes >= BATCH_BYTES / 2;
        if self.ready.is_empty() || under_way >= BATCHES_MAX || (under_way > 0 && !worth_it) {
            return None;
        }
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(op) = self.ready.front() {
            bytes += op.bytes();
            if !batch.is_empty() && (bytes > BATCH_BYTES || batch.len() == BATCH_OPS_MAX) {
                break;
            }
            self.ready_bytes -= op.bytes();
            batch.extend(self.ready.pop_front());
        }
        Some(batch)
    }

    /// Converts a ready operation for metadata.
    pub fn to_meta(&self, op: &PendingOp) -> MetaOp {
        let plain = self.without_attributes(op);
        let mut attributes = op.xattrs.iter().filter(|(name, _)| op.what.carries(name)).cloned().peekable();
        let Some(mut file) = attributes.peek().and_then(|_| as_publication(&plain)) else { return plain };
        file.attributes.extend(attributes);
        PublishOp::File(file).into()
    }

    fn without_attributes(&self, op: &PendingOp) -> MetaOp {
        match op.what.clone() {
            OpKind::Create { parent, name, inode, if_exists, content } => {
                MetaOp::Create { parent: self.number(parent), name, inode, if_exists, content }
            }
            OpKind::CreateLazy { parent, name, inode, if_exists, object, xattr } => {
                DeferredOp::CreateLazy { parent: self.number(parent), name, inode, if_exists, object: *object, xattr }
                    .into()
            }
            OpKind::Link { of, parent, name } => {
                MetaOp::Link { ino: self.number(of), parent: self.number(parent), name }
            }
            OpKind::Xattr { ino, name, value } => MetaOp::SetXattr { ino, name, value, mode: XattrMode::Either },
            OpKind::SetAttr { of, change } => MetaOp::SetAttr { ino: self.number(of), change },
        }
    }

    /// Processes the reply to an operation. Returns its outcome and those of operations that failed with it.
    /// Fails if the error concerns the cluster rather than this operation.
    pub fn process_reply(&mut self, mut op: PendingOp, reply: Result<OpReply>) -> Result<Vec<OpOutcome>> {
        if let Some(source) = op.source
            && reply.as_ref().is_err_and(|error| error.kind() == ErrorKind::Stale)
        {
            if source.refusals == NEWER_VERSIONS_MAX {
                return Ok(
                    self.failed(op, Error::new(ErrorKind::Conflict, "the file keeps changing while it is copied"))
                );
            }
            op.source = Some(CopySource { refusals: source.refusals + 1, ..source });
            return Ok(vec![OpOutcome::Outdated(source.ino, op)]);
        }
        let failed = match reply {
            Ok(reply) => match reply.attr() {
                Some(attr) => {
                    let set = |(name, value)| OpKind::Xattr { ino: attr.ino, name, value };
                    let xattrs =
                        std::mem::take(&mut op.xattrs).into_iter().filter(|(name, _)| !op.what.carries(name)).map(set);
                    let mut failed =
                        self.sort(xattrs.map(|what| PendingOp::new(op.path.clone(), what, None)).collect());
                    failed.extend(op.slot.into_iter().flat_map(|slot| self.resolve_slot(slot, attr.ino)));
                    failed
                }
                // Other operations wait for an inode number that this reply lacks.
                None if op.slot.is_some() || !op.xattrs.is_empty() => {
                    let message = format!("unexpected reply from metadata: {reply:?}");
                    return Err(Error::new(ErrorKind::Protocol, message).context(op.path.display()));
                }
                None => Vec::new(),
            },
            Err(error) if is_of_the_cluster(error.kind()) => return Err(error.context(op.path.display())),
            Err(error) if error.kind() == ErrorKind::Exists && op.what.can_replace() => {
                return Ok(vec![OpOutcome::Taken(op)]);
            }
            Err(error) => return Ok(self.failed(op, error)),
        };
        let failed = failed.into_iter().map(|(op, error)| OpOutcome::Failed(op, error));
        Ok(std::iter::once(OpOutcome::Done(op)).chain(failed).collect())
    }

    fn failed(&mut self, op: PendingOp, error: Error) -> Vec<OpOutcome> {
        let with_it = op.slot.map_or_else(Vec::new, |slot| self.fail_slot(slot, error.kind()));
        let with_it = with_it.into_iter().map(|(op, error)| OpOutcome::Failed(op, error));
        std::iter::once(OpOutcome::Failed(op, error)).chain(with_it).collect()
    }
}

/// Whether an error concerns the whole cluster: continuing would repeat it for every file.
pub fn is_of_the_cluster(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::Unavailable
            | ErrorKind::Timeout
            | ErrorKind::NoSpace
            | ErrorKind::ReadOnly
            | ErrorKind::Stale
            | ErrorKind::WrongCluster
            | ErrorKind::Protocol
            | ErrorKind::Cancelled
            | ErrorKind::Unsupported
    )
}

impl PendingOp {
    /// Approximate size on the wire.
    fn bytes(&self) -> usize {
        let carried = self.xattrs.iter().filter(|(name, _)| self.what.carries(name));
        self.what.bytes() + carried.map(|(name, value)| name.as_bytes().len() + value.len()).sum::<usize>()
    }
}

impl OpKind {
    fn needs(&self) -> impl Iterator<Item = InodeSlot> + use<> {
        let (first, second) = match self {
            OpKind::Create { parent, .. } | OpKind::CreateLazy { parent, .. } => (Some(*parent), None),
            OpKind::Link { of, parent, .. } => (Some(*parent), Some(*of)),
            OpKind::SetAttr { of, .. } => (Some(*of), None),
            OpKind::Xattr { .. } => (None, None),
        };
        first.into_iter().chain(second)
    }

    /// Whether an attribute is committed together with the content.
    fn carries(&self, name: &XattrName) -> bool {
        matches!(self, OpKind::Create { inode, .. } if inode.kind == NewKind::File) && is_content_attribute(name)
    }

    fn can_replace(&self) -> bool {
        match self {
            OpKind::Create { inode, .. } => inode.kind != NewKind::Directory,
            OpKind::CreateLazy { .. } | OpKind::Link { .. } => true,
            OpKind::Xattr { .. } | OpKind::SetAttr { .. } => false,
        }
    }

    /// Approximate size on the wire.
    fn bytes(&self) -> usize {
        match self {
            OpKind::Create { name, inode, content, .. } => {
                let target = if let NewKind::Symlink(target) = &inode.kind { target.len() } else { 0 };
                let stripes = content.iter().flat_map(|change| &change.stripes);
                let extents = content.iter().map(|change| change.extents.len()).sum::<usize>();
                let stripe_bytes = |stripe: &Stripe| 32 + 4 * stripe.nodes.len() + size_of_val(&stripe.hashes[..]);
                let stripes: usize = stripes.map(stripe_bytes).sum();
                64 + name.as_bytes().len() + target + 24 * extents + stripes
            }
            OpKind::CreateLazy { name, object, .. } => 256 + name.as_bytes().len() + object.key.len(),
            OpKind::Link { name, .. } => 32 + name.as_bytes().len(),
            OpKind::Xattr { name, value, .. } => 32 + name.as_bytes().len() + value.len(),
            OpKind::SetAttr { .. } => 48,
        }
    }
}

/// The change that sets a directory's mtime after everything is in it.
pub fn only_mtime(inode: &NewInode) -> AttrChange {
    AttrChange { mtime: inode.mtime.map(SetTime::At), ..AttrChange::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rig_test;
    use torchfs_protocol::meta::FileKind;

    fn directory(parent: InodeSlot, slot: InodeSlot) -> PendingOp {
        make(parent, Some(slot), NewKind::Directory)
    }

    fn make(parent: InodeSlot, slot: Option<InodeSlot>, kind: NewKind) -> PendingOp {
        let inode = NewInode { kind, mode: 0o755, uid: 0, gid: 0, mtime: None };
        let name = Name::new(format!("in {parent}")).unwrap();
        let what = OpKind::Create { parent, name, inode, if_exists: IfExists::Fail, content: None };
        PendingOp::new(format!("{parent}/{slot:?}").into(), what, slot)
    }

    fn attr(ino: u64) -> Result<OpReply> {
        Ok(OpReply::Attr(rig_test::attr(ino, FileKind::Directory)))
    }

    fn parent(op: MetaOp) -> InodeId {
        match op {
            MetaOp::Create { parent, .. } | MetaOp::Link { parent, .. } => parent,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn operations_wait_for_the_inode_number_of_their_directory() {
        let mut queue = OpQueue::new(InodeId(10));
        assert!(queue.submit(make(1, None, NewKind::File)).is_empty());
        assert!(queue.submit(directory(TARGET_PARENT, 1)).is_empty());
        let mut batch = queue.take(0).unwrap();
        assert_eq!((batch.len(), parent(queue.to_meta(&batch[0]))), (1, InodeId(10)));
        assert!(queue.take(0).is_none() && !queue.is_empty());
        assert_eq!(queue.process_reply(batch.remove(0), attr(77)).unwrap().len(), 1);
        let batch = queue.take(0).unwrap();
        assert_eq!(parent(queue.to_meta(&batch[0])), InodeId(77));
        assert!(queue.is_empty());
    }

    #[test]
    fn an_answer_without_a_number_ends_the_copy_instead_of_waiting_for_ever() {
        let mut queue = OpQueue::new(InodeId(10));
        queue.submit(directory(TARGET_PARENT, 1));
        queue.submit(make(1, None, NewKind::File));
        let op = queue.take(0).unwrap().remove(0);
        assert_eq!(queue.process_reply(op, Ok(OpReply::Done)).expect_err("nonsense").kind(), ErrorKind::Protocol);
    }

    #[test]
    fn a_link_waits_for_its_file_and_its_directory() {
        let mut queue = OpQueue::new(InodeId(10));
        let name = Name::new("link").unwrap();
        queue.submit(PendingOp::new("link".into(), OpKind::Link { of: 2, parent: 1, name }, None));
        queue.resolve_slot(2, InodeId(22));
        assert!(queue.take(0).is_none());
        queue.resolve_slot(1, InodeId(11));
        let batch = queue.take(0).unwrap();
        assert!(matches!(queue.to_meta(&batch[0]), MetaOp::Link { ino: InodeId(22), parent: InodeId(11), .. }));
    }

    #[test]
    fn everything_below_a_failed_directory_fails_at_any_depth() {
        let mut queue = OpQueue::new(InodeId(10));
        (0..5000).for_each(|slot| assert!(queue.submit(directory(slot, slot + 1)).is_empty()));
        let first = queue.take(0).unwrap().remove(0);
        let outcomes = queue.process_reply(first, Err(Error::new(ErrorKind::Exists, "a file is there"))).unwrap();
        assert_eq!(outcomes.len(), 5000);
        assert!(outcomes.iter().all(|outcome| matches!(outcome, OpOutcome::Failed(..))));
        assert!(queue.is_empty());
        assert_eq!(queue.submit(directory(4000, 6000)).len(), 1, "what comes later fails too");
    }

    #[test]
    fn batches_are_bounded_and_not_sent_half_full_behind_others() {
        let mut queue = OpQueue::new(InodeId(10));
        (0..3).for_each(|_| drop(queue.submit(make(TARGET_PARENT, None, NewKind::File))));
        assert!(queue.take(1).is_none());
        (0..3000).for_each(|_| drop(queue.submit(make(TARGET_PARENT, None, NewKind::File))));
        assert!(queue.take(BATCHES_MAX).is_none());
        let sizes: Vec<usize> = std::iter::from_fn(|| queue.take(1)).map(|batch| batch.len()).collect();
        assert_eq!(sizes, [BATCH_OPS_MAX, BATCH_OPS_MAX, 3003 - 2 * BATCH_OPS_MAX]);
        let long = NewKind::Symlink(vec![b'x'; 4000]);
        (0..1000).for_each(|_| drop(queue.submit(make(TARGET_PARENT, None, long.clone()))));
        let batch = queue.take(0).unwrap();
        assert!((200..=BATCH_BYTES / 4000).contains(&batch.len()), "{}", batch.len());
    }

    #[test]
    fn a_failing_cluster_is_not_blamed_on_a_file() {
        let mut queue = OpQueue::new(InodeId(10));
        let file = || make(TARGET_PARENT, None, NewKind::File);
        let error =
            queue.process_reply(file(), Err(Error::new(ErrorKind::Unavailable, "no leader"))).expect_err("ends it all");
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        let outcomes = queue.process_reply(file(), Err(Error::new(ErrorKind::Exists, "a link is there"))).unwrap();
        assert!(matches!(outcomes[..], [OpOutcome::Taken(_)]));
        let outcomes =
            queue.process_reply(file(), Err(Error::new(ErrorKind::IsDirectory, "a directory is there"))).unwrap();
        assert!(matches!(outcomes[..], [OpOutcome::Failed(..)]));
    }
}
