//! The changes that write-back can queue. They go to the client's queue first, and to the session if it declines.

use super::Namespace;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use async_trait::async_trait;
use futures::future::BoxFuture;
use std::sync::{Arc, Weak};
use torchfs_protocol::meta::{Attr, AttrChange, IfExists, MetaOp, Name, NewInode, OpReply, RenameMode, SessionLayer};

/// Accepts changes before metadata has them.
#[async_trait]
pub(crate) trait ChangeAcceptor: SessionLayer {
    /// Accepts an operation and returns its answer. Returns `None` if it must be sent.
    async fn accept(&self, op: &MetaOp) -> Option<OpReply>;

    /// Commits the accepted changes, and accepts no more.
    async fn close(&self);
}

fn unexpected(reply: &OpReply) -> Error {
    Error::new(ErrorKind::Protocol, format!("metadata sent a response of the wrong kind: {reply:?}"))
}

/// These changes may be [queued](crate::Client::allow_write_back). Those of the [session](crate::Client::meta) never
/// are: they wait for the queue. Each returns the error of its operation.
impl Namespace {
    /// Does nothing if the namespace has a queue.
    pub(crate) fn set_queue(&self, queue: Weak<impl ChangeAcceptor + 'static>) {
        self.session().set_layer(queue.clone());
        self.queue.get_or_init(|| queue);
    }

    pub(super) fn queue(&self) -> Option<Arc<dyn ChangeAcceptor>> {
        self.queue.get()?.upgrade()
    }

    /// Queues an operation, or [applies](crate::meta::MetaSession::apply) it.
    pub async fn apply(&self, op: MetaOp) -> Result<OpReply> {
        self.apply_boxed(op).await
    }

    fn apply_boxed(&self, op: MetaOp) -> BoxFuture<'_, Result<OpReply>> {
        self.home().boxed(async move {
            if let Some(queue) = self.queue()
                && let Some(reply) = queue.accept(&op).await
            {
                return Ok(reply);
            }
            self.session().apply(op).await
        })
    }

    /// As [`Namespace::apply`], for operations that answer with an inode.
    pub async fn apply_for_attr(&self, op: MetaOp) -> Result<Attr> {
        match self.apply(op).await? {
            OpReply::Attr(attr) | OpReply::Named { attr, .. } => Ok(attr),
            other => Err(unexpected(&other)),
        }
    }

    /// [`MetaOp::Create`] without content.
    pub async fn create(&self, parent: InodeId, name: Name, inode: NewInode, if_exists: IfExists) -> Result<Attr> {
        self.apply_for_attr(MetaOp::Create { parent, name, inode, if_exists, content: None }).await
    }

    /// [`MetaOp::Unlink`].
    pub async fn unlink(&self, parent: InodeId, name: Name) -> Result<Attr> {
        self.apply_for_attr(MetaOp::Unlink { parent, name }).await
    }

    /// [`MetaOp::Rmdir`].
    pub async fn rmdir(&self, parent: InodeId, name: Name) -> Result<()> {
        self.apply_for_attr(MetaOp::Rmdir { parent, name }).await.map(drop)
    }

    /// [`MetaOp::Rename`]: returns the moved inode, and the inode that had the new name before.
    pub async fn rename(
        &self,
        from: (InodeId, Name),
        to: (InodeId, Name),
        mode: RenameMode,
    ) -> Result<(Attr, Option<InodeId>)> {
        let op = MetaOp::Rename { parent: from.0, name: from.1, new_parent: to.0, new_name: to.1, mode };
        match self.apply(op).await? {
            OpReply::Renamed { moved, other } => Ok((moved, other)),
            other => Err(unexpected(&other)),
        }
    }

    /// [`MetaOp::SetAttr`].
    pub async fn set_attr(&self, ino: InodeId, change: AttrChange) -> Result<Attr> {
        self.apply_for_attr(MetaOp::SetAttr { ino, change }).await
    }
}
