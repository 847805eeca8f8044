//! Sends the attributes of a new file with its first commit. Archivers set times, owner and mode before they close a
//! file, and each would cost a change of its own. Other clients see only an empty file meanwhile.

use super::shared::{DeferredAttrs, LastCommit, SharedFile};
use crate::client::{File, Vfs};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{InodeId, Version};
use crate::namespace::Namespace;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::meta::publish::{FailedSave, PublishOp};
use torchfs_protocol::meta::{Attr, AttrChange, MetaOp, SetTime, Timestamp};

/// Attributes wait this long for the commit.
const DEFERRAL_MAX: Duration = Duration::from_millis(500);

/// The change that has the effect of both.
fn then(first: &AttrChange, second: &AttrChange) -> AttrChange {
    AttrChange {
        mode: second.mode.or(first.mode),
        uid: second.uid.or(first.uid),
        gid: second.gid.or(first.gid),
        atime: second.atime.or(first.atime),
        mtime: second.mtime.or(first.mtime),
    }
}

impl Vfs<'_> {
    /// Like [`Vfs::set_attr_inode`]. For a new file with nothing but uncommitted writes, metadata gets the change with
    /// the commit, or after half a second. Until then, only [`File::with_uncommitted`] shows it.
    pub async fn set_attr_or_defer(self, ino: InodeId, change: AttrChange) -> Result<Attr> {
        let is_new =
            |open: &Arc<SharedFile>| open.name.get().is_some() && open.state().latest.attr.version == Version::NEW;
        let open = self.client.open_files().get(ino).filter(is_new);
        if let Some(open) = open.filter(|_| !self.client.queue().is_some_and(|queue| queue.is_private(ino))) {
            let attr = self.client.namespace().attr(ino).await?;
            if attr.version == Version::NEW && open.defer(self.client.namespace(), &change) {
                return Ok(open.state().with_uncommitted(attr));
            }
        }
        self.set_attr_inode(ino, change).await
    }
}

impl SharedFile {
    /// Returns whether a commit will follow, which takes the change along.
    fn defer(self: &Arc<Self>, namespace: &Namespace, change: &AttrChange) -> bool {
        let (Ok(_commits), Ok(_attrs)) = (self.commit_turn.try_acquire(), self.attr_turn.try_lock()) else {
            return false;
        };
        let (mut state, now) = (self.state(), Timestamp::from(SystemTime::now()));
        let has_failed = state.last_commit == LastCommit::Failed || state.lost.is_some();
        if !state.is_dirty() || state.latest.attr.version != Version::NEW || has_failed {
            return false;
        }
        let fixed = |time: Option<SetTime>| time.map(|time| if time == SetTime::Now { SetTime::At(now) } else { time });
        let change = AttrChange { atime: fixed(change.atime), mtime: fixed(change.mtime), ..change.clone() };
        state.change.mtime = change.mtime.or(state.change.mtime);
        let deferred = state.deferred.get_or_insert_with(|| {
            let (open, namespace) = (Arc::downgrade(self), namespace.clone());
            let timer = tokio::spawn(async move {
                tokio::time::sleep(DEFERRAL_MAX).await;
                let Some(open) = open.upgrade() else { return };
                Box::pin(open.send_deferred(&namespace)).await;
            });
            DeferredAttrs { change: AttrChange::default(), ctime: now, _timer: AbortOnDropHandle::new(timer) }
        });
        (deferred.change, deferred.ctime) = (then(&deferred.change, &change), now);
        true
    }

    fn deferred_change(&self) -> Option<AttrChange> {
        self.state().deferred.as_ref().map(|deferred| deferred.change.clone())
    }

    /// Changes attributes now, together with the deferred ones.
    pub(in crate::client) async fn set_attr(&self, namespace: &Namespace, change: AttrChange) -> Result<Attr> {
        let _turn = self.attr_turn.lock().await;
        let attr = namespace.set_attr(self.ino, then(&self.deferred_change().unwrap_or_default(), &change)).await?;
        let mut state = self.state();
        state.apply_attr_change(&change, &attr);
        state.deferred = None;
        Ok(attr)
    }

    /// Sends deferred attributes without a commit. After a failure they wait for the commit again.
    pub(super) async fn send_deferred(&self, namespace: &Namespace) {
        if self.deferred_change().is_some()
            && let Err(error) = self.set_attr(namespace, AttrChange::default()).await
        {
            tracing::debug!("the attributes of file {} wait for its commit: {error}", self.ino);
        }
    }
}

impl File {
    /// Applies a commit, in one request with the deferred attributes, and with the mark of a failed write.
    pub(super) async fn apply_commit(&self, commit: MetaOp) -> Result<Attr> {
        let namespace = self.client.namespace();
        // While a commit runs, no further attributes are deferred.
        let turn = if self.open.deferred_change().is_some() { Some(self.open.attr_turn.lock().await) } else { None };
        let (ino, change) = (self.ino(), self.open.deferred_change());
        let failure = self.open.state().refusal.as_ref().map(|(_, error)| FailedSave::new(error, None));
        if change.is_none() && failure.is_none() {
            drop(turn);
            return namespace.apply_for_attr(commit).await;
        }
        // The mode comes first, so that it protects the content.
        let mut ops: Vec<_> =
            change.clone().map(|change| MetaOp::SetAttr { ino, change }).into_iter().chain([commit]).collect();
        if let Some(save) = failure.clone() {
            ops.push(PublishOp::MarkFailedSave { ino, version: None, save }.into());
        }
        let mut replies = namespace.batch(ops).await?.into_iter();
        let unexpected = || Error::new(ErrorKind::Protocol, "metadata returned no inode");
        let mut next_attr = || replies.next().ok_or_else(unexpected)??.attr().cloned().ok_or_else(unexpected);
        if change.is_some() {
            let (set, mut state) = (next_attr()?, self.open.state());
            state.apply_attr_change(&AttrChange::default(), &set);
            state.deferred = None;
        }
        let attr = next_attr()?;
        if let Some(save) = failure.filter(|_| !matches!(replies.next(), Some(Ok(_)))) {
            self.remember_failure(attr.version, save);
        }
        Ok(attr)
    }
}
