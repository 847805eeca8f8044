//! Answers the requests that must not take effect twice, although the kernel sends them to the next server again.

use super::Adapter;
use super::convert::KernelRequest;
use super::reply::Reply;
use crate::fs::volume::Volume;
use crate::journal::RequestRecord;
use fuser::ReplyEmpty;
use std::future::ready;
use std::sync::Arc;
use torchfs_core::{InodeId, Result};
use torchfs_protocol::meta::MetaOp;

pub fn changes_name(op: &MetaOp) -> bool {
    let is_of_xattr = matches!(op, MetaOp::SetXattr { .. } | MetaOp::RemoveXattr { .. });
    let adds = matches!(op, MetaOp::Create { .. } | MetaOp::Link { .. });
    is_of_xattr || adds || matches!(op, MetaOp::Unlink { .. } | MetaOp::Rmdir { .. } | MetaOp::Rename { .. })
}

pub fn changes_attributes(op: &MetaOp) -> bool {
    matches!(op, MetaOp::SetAttr { .. })
}

pub fn changes_content(op: &MetaOp) -> bool {
    matches!(op, MetaOp::Commit { .. } | MetaOp::CommitIfVersion { .. })
}

impl Adapter {
    pub(super) fn record_of(&self, request: &KernelRequest) -> Option<Arc<RequestRecord>> {
        self.volume.journal.map(|journal| journal.requests.begin(request.id))
    }

    /// [`Adapter::answer`] for `work` that makes the operation which `concerns` chooses. If an earlier server has made
    /// it, `finish` runs instead, with the inode in the answer to that.
    pub fn answer_once<T, R, W, F>(
        &self,
        (request, concerns): (KernelRequest, fn(&MetaOp) -> bool),
        reply: R,
        work: impl FnOnce(Arc<Volume>, InodeId) -> W,
        finish: impl FnOnce(Arc<Volume>, InodeId, InodeId) -> F + Send + 'static,
    ) where
        T: Send + 'static,
        R: Reply<T>,
        W: Future<Output = Result<T>> + Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let record = self.record_of(&request);
        let receipt = record.clone().map(|record| record.receipt(concerns));
        self.answer_holding(request, reply, receipt.clone().map(|it| it as _), |volume, ino| {
            let work = Box::pin(work(volume.clone(), ino));
            async move {
                let (Some(record), Some(receipt)) = (record, receipt) else { return work.await };
                match record.earlier_result()? {
                    Some(made) => Box::pin(finish(volume, ino, made)).await,
                    None => receipt.scope(work).await,
                }
            }
        });
    }

    /// [`Adapter::answer_once`] for a change of a name, or of an extended attribute, whose reply is empty.
    pub fn confirm_once<W: Future<Output = Result<()>> + Send + 'static>(
        &self,
        request: KernelRequest,
        reply: ReplyEmpty,
        work: impl FnOnce(Arc<Volume>, InodeId) -> W,
    ) {
        self.answer_once((request, changes_name), reply, work, |_, _, _| ready(Ok(())));
    }
}
