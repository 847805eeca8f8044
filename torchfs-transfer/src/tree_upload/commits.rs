//! Sends batches of operations, and counts their replies.

use super::TreeUpload;
use crate::op_queue::{CopySource, OpKind, OpOutcome, PendingOp};
use crate::options::ExistingPermissions;
use crate::sharing::layout_key;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::Result;
use torchfs_core::client::bulk::replace_entries;
use torchfs_core::namespace::Namespace;
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::publish::PublishOp;
use torchfs_protocol::meta::{Attr, MetaOp, NewKind, OpReply};

/// A batch of operations with its replies.
pub(super) type BatchReply = (Vec<PendingOp>, Result<Vec<Result<OpReply>>>);

impl TreeUpload<'_> {
    /// Sends the batches that are ready. Returns whether any is in flight.
    pub(super) fn start_commits(&mut self) -> bool {
        while let Some(batch) = self.ops.take(self.commits.len()) {
            let ops: Vec<MetaOp> = batch.iter().map(|op| self.ops.to_meta(op)).collect();
            let client = self.client.clone();
            let commit = async move {
                client.separate_for(&ops).await?;
                client.namespace().publish_batch(ops).await
            };
            self.commits.spawn(async move { (batch, commit.await) });
        }
        !self.commits.is_empty()
    }

    pub(super) fn process_replies(&mut self, replies: BatchReply) -> Result<()> {
        let taken = self.count_replies(replies)?;
        if !taken.is_empty() {
            let ops = taken
                .iter()
                .map(|op| (self.ops.to_meta(op), op.source.filter(|it| it.is_linked).map(|it| (it, op.path.clone()))))
                .collect();
            let (namespace, permissions) = (self.client.namespace().clone(), self.existing_permissions);
            self.commits.spawn(async move {
                let replaced = replace_except_sources(&namespace, ops, permissions).await;
                (taken, replaced.map(|all| all.into_iter().map(|attr| attr.map(OpReply::Attr)).collect()))
            });
        }
        Ok(())
    }

    /// Counts all replies, also those behind an error of the cluster. Returns the operations whose name is taken.
    pub(super) fn count_replies(&mut self, (batch, replies): BatchReply) -> Result<Vec<PendingOp>> {
        let (mut taken, mut stop) = (Vec::new(), None);
        for (op, reply) in batch.into_iter().zip(replies?) {
            let outcomes = self.ops.process_reply(op, reply).unwrap_or_else(|error| {
                stop.get_or_insert(error);
                Vec::new()
            });
            for outcome in outcomes {
                match outcome {
                    OpOutcome::Done(op) => {
                        self.count(&op);
                        self.record(&op)?;
                    }
                    OpOutcome::Failed(op, error) => self.report.failed.push((op.path, error)),
                    OpOutcome::Taken(op) => taken.push(op),
                    OpOutcome::Outdated(source, op) => self.locate(source, op),
                }
            }
        }
        stop.map_or(Ok(taken), Err)
    }

    fn record(&self, op: &PendingOp) -> Result<()> {
        let (Some(committed), OpKind::Create { content: Some(content), .. }) = (self.committed, &op.what) else {
            return Ok(());
        };
        committed.insert(&layout_key(op.path.as_os_str().as_encoded_bytes(), content.size_min, &content.extents), &())
    }

    fn count(&mut self, op: &PendingOp) {
        match &op.what {
            OpKind::Create { content: Some(content), .. } => {
                self.report.files += 1;
                self.report.bytes += content.size_min;
                self.options.progress.files.fetch_add(1, Relaxed);
                if op.source.is_some() {
                    self.options.progress.bytes.fetch_add(content.size_min, Relaxed);
                } else {
                    let bytes = content.extents.iter().map(|extent| u64::from(extent.len)).sum();
                    self.uncommitted_bytes = self.uncommitted_bytes.saturating_sub(bytes);
                    self.room.note_committed(bytes);
                }
            }
            OpKind::CreateLazy { object, .. } => {
                self.report.files += 1;
                self.report.bytes += object.size;
                self.options.progress.files.fetch_add(1, Relaxed);
                self.options.progress.bytes.fetch_add(object.size, Relaxed);
            }
            OpKind::Create { inode, .. } if inode.kind == NewKind::Directory => self.report.directories += 1,
            OpKind::Create { .. } | OpKind::Link { .. } => self.report.others += 1,
            OpKind::Xattr { .. } | OpKind::SetAttr { .. } => {}
        }
    }
}

/// [`replace_entries`], but a copy leaves another name of its source alone. It would undo what was written since.
async fn replace_except_sources(
    namespace: &Namespace,
    ops: Vec<(MetaOp, Option<(CopySource, PathBuf)>)>,
    permissions: ExistingPermissions,
) -> Result<Vec<Result<Attr>>> {
    let (mut replacing, mut settled) = (Vec::new(), Vec::new());
    for (op, source) in ops {
        let location = match (&op, op.publishing()) {
            (MetaOp::Create { parent, name, .. }, _) => Some((parent, name)),
            (_, Some(PublishOp::File(file))) => Some((&file.parent, &file.name)),
            _ => None,
        };
        let same = match (location, source) {
            (Some((parent, name)), Some((source, path))) => {
                // A publication gives all names a new inode.
                let resolved = namespace.resolve(path.as_os_str().as_encoded_bytes()).await.if_found()?;
                let inodes = [Some(source.ino), resolved.and_then(|it| it.attr).map(|it| it.ino)];
                namespace
                    .lookup(*parent, name.clone())
                    .await
                    .if_found()?
                    .filter(|there| inodes.contains(&Some(there.ino)))
            }
            _ => None,
        };
        replacing.extend(same.is_none().then_some(op));
        settled.push(same.map(Ok));
    }
    let mut replaced = replace_entries(namespace, replacing, permissions).await?.into_iter();
    Ok(settled.into_iter().filter_map(|settled| settled.or_else(|| replaced.next())).collect())
}
