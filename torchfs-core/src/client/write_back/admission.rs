//! Decides which calls fail while a refused or lost queue is unresolved.
//!
//! Programs rely on the order of their changes: a marker file such as `_SUCCESS` implies that the data before it is
//! stored. So a change or a sync fails if it could depend on missing changes: if it comes from the same job, or affects
//! their files or directories. Unrelated work continues without `torchfs recover`.

use super::job::Job;
use super::reach::LossReach;
use super::state::QueueRefusal;
use super::{ChangeQueue, is_recovering};
use crate::client::{Client, Vfs};
use crate::error::{Error, IfFound, Result};
use crate::ids::InodeId;
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::sync::LazyLock;
use torchfs_protocol::meta::publish::PublishOp;
use torchfs_protocol::meta::{
    Attr, ChangedObject, DeferredOp, FeatureOp, FileKind, MetaOp, MetaQuery, NewKind, QueryReply, SessionLayer,
};

/// Whether programs could conclude from an operation that the changes before it are stored. That includes removals: a job
/// deletes its old checkpoint after it has written a new one.
fn may_be_marker(op: &MetaOp) -> bool {
    let is_setting = matches!(op, MetaOp::SetProfile { .. } | MetaOp::SetRetention { .. })
        || matches!(op.deferred(), Some(DeferredOp::SetWriteBack { .. }));
    let changes_files = matches!(op, MetaOp::DropVersions(_)) || !op.touches().is_empty();
    let is_failure = matches!(op.publishing(), Some(PublishOp::MarkFailedSave { .. }));
    let is_move =
        matches!(op, MetaOp::MoveExtents { .. }) || matches!(op.feature(), Some(FeatureOp::SeparateExtents { .. }));
    changes_files && !is_setting && !is_failure && !is_move
}

pub(super) fn touched_inodes<'a>(ops: impl IntoIterator<Item = &'a MetaOp>) -> BTreeSet<InodeId> {
    let touched = ops.into_iter().flat_map(MetaOp::touches);
    touched.map(|(ChangedObject::Inode(ino) | ChangedObject::Name(ino, _))| ino).collect()
}

impl ChangeQueue {
    /// For operations that are not queued. Waits for the outcome of the changes on which they may depend.
    pub(super) async fn admit_direct(&self, ops: &[MetaOp]) -> Result<()> {
        let markers: Vec<&MetaOp> = ops.iter().filter(|op| may_be_marker(op)).collect();
        if markers.is_empty() || is_recovering() {
            return Ok(());
        }
        let (job, inodes) = (Job::current(), touched_inodes(markers.iter().copied()));
        let may_move_tree = markers.iter().any(|op| matches!(op, MetaOp::Rename { .. }));
        let awaited = self.wait_for(|sequences| {
            let mut newest_first = sequences.iter_mut().rev();
            newest_first.find(|it| may_move_tree || it.origins.iter().any(|origin| origin.concerns(job, &inodes)))
        });
        // A refusal may be that of another job.
        drop(awaited.await);
        self.check_changes(job, &markers).await
    }

    /// Fails if one of the operations may depend on a queue that is neither replayed nor discarded.
    pub(super) async fn check_changes(&self, job: Job, ops: &[&MetaOp]) -> Result<()> {
        if self.state.lock().refusals.is_empty() {
            return Ok(());
        }
        self.load_reaches().await;
        let mut inodes = BTreeSet::new();
        for op in ops {
            inodes.extend(Box::pin(self.dependencies(op)).await?);
        }
        self.check_reach(|reach| reach.has_job(job) || inodes.iter().any(|ino| reach.has_inode(*ino))).await
    }

    /// The inodes whose missing changes stop an operation. Those of a directory do not stop other jobs from making,
    /// renaming and removing directories of their own in it.
    async fn dependencies(&self, op: &MetaOp) -> Result<BTreeSet<InodeId>> {
        let names = match op {
            MetaOp::Create { inode, .. } if inode.kind == NewKind::Directory => return Ok(BTreeSet::new()),
            MetaOp::Rmdir { parent, name } => vec![(*parent, name)],
            MetaOp::Rename { parent, name, new_parent, new_name, .. } => vec![(*parent, name), (*new_parent, new_name)],
            _ => return Ok(touched_inodes([op])),
        };
        let mut inodes = BTreeSet::new();
        for (parent, name) in names {
            match self.answer(MetaQuery::Lookup { parent, name: name.clone() }).await.if_found()? {
                Some(QueryReply::Attr(attr)) if attr.kind == FileKind::Directory => {
                    inodes.insert(attr.ino);
                    inodes.extend(self.incomplete_below(attr.ino).await?);
                }
                Some(_) => return Ok(touched_inodes([op])),
                None => {}
            }
        }
        Ok(inodes)
    }

    /// The directories with missing changes in a tree. Programs publish a tree by renaming it.
    async fn incomplete_below(&self, top: InodeId) -> Result<Vec<InodeId>> {
        let Some(client) = self.client.upgrade().map(Client::of) else { return Ok(Vec::new()) };
        let directories: BTreeSet<InodeId> =
            self.state.lock().refusals.iter().flat_map(|refusal| &refusal.reach.directories).copied().collect();
        let (mut below, mut outside) = (Vec::new(), BTreeSet::from([InodeId::ROOT]));
        for directory in directories {
            below.extend(client.vfs().is_below(directory, top, &mut outside).await?.then_some(directory));
        }
        Ok(below)
    }

    pub(super) async fn check_reach(&self, is_reached: impl Fn(&LossReach) -> bool) -> Result<()> {
        self.check_refusals(|refusal| is_reached(&refusal.reach)).await
    }

    /// Fails while one of the chosen queues is neither replayed nor discarded.
    pub(super) async fn check_refusals(&self, is_chosen: impl Fn(&QueueRefusal) -> bool) -> Result<()> {
        if !self.state.lock().refusals.iter().any(&is_chosen) {
            return Ok(());
        }
        self.load_reaches().await;
        self.forget_settled().await;
        self.state.lock().refusal(is_chosen).map_or(Ok(()), Err)
    }

    /// A sync for the current job, and for an inode.
    pub(super) fn sync_job(&self, ino: Option<InodeId>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let job = LazyLock::new(Job::current);
            self.sync(|it| it.reach.has_job(*job) || ino.is_some_and(|ino| it.reach.has_inode(ino))).await
        })
    }

    /// Commits all changes that are queued now, and reports the chosen queues that are neither replayed nor discarded.
    async fn sync(&self, is_chosen: impl Fn(&QueueRefusal) -> bool) -> Result<()> {
        let drained = self.drain().await;
        let settled = self.check_refusals(&is_chosen).await;
        self.settle_mark().await;
        if self.recovery.is_some() {
            return settled;
        }
        // Without a cache directory, a person has nothing to replay or discard. A concurrent call may have reported the
        // loss.
        let mut state = self.state.lock();
        let was_reported = state.refusals.is_empty();
        if settled.is_err() {
            state.refusals.retain(|refusal| !is_chosen(refusal));
            self.note_length(&state);
        }
        if was_reported { settled.and(drained) } else { settled }
    }

    /// Operations on a file do not name its directory. So the client remembers the files that it finds in a directory
    /// with missing changes.
    pub(super) fn note_entries<'a>(&self, directory: InodeId, entries: impl Iterator<Item = &'a Attr> + Clone) {
        let refusals = &mut self.state.lock().refusals;
        for refusal in refusals.iter_mut().filter(|refusal| refusal.reach.directories.contains(&directory)) {
            let files = entries.clone().filter(|attr| attr.kind != FileKind::Directory);
            refusal.reach.files.extend(files.map(|attr| attr.ino));
        }
    }
}

#[doc(hidden)]
impl Client {
    /// As [`Client::sync`], but for the changes of all jobs of this client.
    pub async fn sync_all_jobs(&self) -> Result<()> {
        let Some(queue) = self.queue() else { return Ok(()) };
        Box::pin(queue.sync(|refusal| !refusal.is_inherited)).await
    }

    /// The error for the changes that this client has accepted and not stored, until they are replayed or discarded.
    pub fn own_refusal(&self) -> Option<Error> {
        self.queue()?.state.lock().refusal(|refusal| !refusal.is_inherited)
    }
}

impl Vfs<'_> {
    /// Call this before a write is accepted, because many programs ignore the result of close(2).
    /// Fails like the file's commit if a refused or lost queue stops that.
    pub async fn require_settled(self, file: InodeId) -> Result<()> {
        let Some(queue) = self.client.queue().filter(|queue| !queue.is_empty()) else { return Ok(()) };
        let job = LazyLock::new(Job::current);
        Box::pin(queue.check_reach(|reach| reach.has_inode(file) || reach.has_job(*job))).await
    }
}
