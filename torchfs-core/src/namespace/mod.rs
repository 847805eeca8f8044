//! [`Namespace`]: one client's view of names, attributes and locks. All its queries and changes pass through here.
//!
//! It owns the session with metadata, the cache of its answers, and the task that watches for changes of other clients.

pub(crate) mod glob;
mod lease_filter;
mod listing;
mod locks;
mod paths;
mod pattern;
mod usage;
pub(crate) mod walk;
mod watch;

pub use listing::DirectoryPages;
pub(crate) use locks::FILE_HANDLE;
pub use locks::{LockRelease, LockTable};
pub(crate) use paths::{plain, shown};
#[doc(hidden)]
pub use pattern::has_wildcards;
pub use usage::{Usage, UsageCounter};
pub use walk::WalkEntry;
pub use watch::ChangeSubscription;

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClientId, ClusterId, InodeId, StripeId};
use crate::layout::Profile;
use crate::meta::{
    Attr, AttrChange, Content, IfExists, MetaOp, MetaSession, MetaStore, Name, NewInode, OpReply, RenameMode,
    StripeUsage, VersionListing, XattrMode, XattrName,
};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::DropGuard;
use watch::Watcher;

/// The names, attributes and locks of a cluster, by inode. Cheap to clone.
///
/// Each method returns the errors of its [query](crate::meta::MetaQuery) or [operation](MetaOp).
///
/// ```
/// use futures::TryStreamExt;
/// use torchfs_core::{Client, InodeId};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> torchfs_core::Result<()> {
/// # let client = Client::in_memory().await?;
/// client.write_file("/labels", "cat dog").await?;
/// let namespace = client.namespace();
/// namespace.cache_metadata().await; // Repeated queries now need no request.
/// let entries: Vec<_> = namespace.list(InodeId::ROOT).entries().try_collect().await?;
/// assert_eq!(namespace.attr(entries[0].attr.ino).await?.size, 7);
/// namespace.leave().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Namespace {
    watcher: Arc<Watcher>,
    /// Ends the watcher's task with the last clone.
    _task: Arc<DropGuard>,
}

/// The session.
impl Namespace {
    /// `store` may take up to `deadline` for a change.
    pub(crate) fn new(store: Arc<dyn MetaStore>, deadline: Duration) -> Self {
        let (watcher, task) = Watcher::start(store, deadline);
        Namespace { watcher, _task: Arc::new(task) }
    }

    pub(crate) fn session(&self) -> &MetaSession {
        &self.watcher.session
    }

    /// The id of this client.
    #[must_use]
    pub fn client_id(&self) -> ClientId {
        self.session().client()
    }

    /// The table of this client's locks, for mounts. Programs use [`File::lock`](crate::File::lock).
    #[must_use]
    pub fn locks(&self) -> &Arc<LockTable> {
        &self.watcher.locks
    }

    /// Answers repeated queries from memory from now on, with the same results as metadata. While no metadata leader
    /// answers, the results may be outdated. [`Client::announce`](crate::Client::announce) calls this.
    ///
    /// The client holds a *lease* for it, and each change of another client waits one round trip for this one. So call
    /// it only in programs that live for long and repeat their queries, and [leave](Namespace::leave) at the end.
    pub async fn cache_metadata(&self) {
        self.watcher.cache_metadata().await;
    }

    /// Returns the changes of all clients from now on. The client [caches metadata](Namespace::cache_metadata) while
    /// the subscription lasts.
    #[must_use]
    pub fn subscribe(&self) -> ChangeSubscription {
        self.watcher.subscribe()
    }

    /// Ends the lease for good, and no longer keeps locks from expiring. A dropped client returns its lease in the
    /// background. A process that ends without either delays the changes of others once, for at most a second.
    pub async fn leave(&self) {
        self.watcher.leave().await;
    }

    /// Number of queries answered from memory.
    #[must_use]
    pub fn remembered(&self) -> u64 {
        self.session().remembered()
    }
}

/// Queries.
impl Namespace {
    /// The inode of a name in a directory.
    pub async fn lookup(&self, parent: InodeId, name: Name) -> Result<Attr> {
        self.session().lookup(parent, name).await
    }

    /// The result of [`Namespace::lookup`], if it is known without a request.
    #[must_use]
    pub fn remembered_entry(&self, parent: InodeId, name: &Name) -> Option<Attr> {
        self.session().remembered_entry(parent, name)
    }

    /// The attributes of an inode.
    pub async fn attr(&self, ino: InodeId) -> Result<Attr> {
        self.session().attr(ino).await
    }

    /// The parent of a directory.
    pub async fn parent(&self, ino: InodeId) -> Result<Attr> {
        self.session().parent(ino).await
    }

    /// The attributes, extents and stripes of a file.
    pub async fn open(&self, ino: InodeId) -> Result<(Attr, Content)> {
        self.session().open(ino).await
    }

    /// The target of a symbolic link.
    pub async fn read_link(&self, ino: InodeId) -> Result<Vec<u8>> {
        self.session().read_link(ino).await
    }

    /// The value of an extended attribute.
    pub async fn xattr(&self, ino: InodeId, name: XattrName) -> Result<Vec<u8>> {
        self.session().xattr(ino, name).await
    }

    /// The names of the extended attributes.
    pub async fn xattrs(&self, ino: InodeId) -> Result<Vec<XattrName>> {
        self.session().xattrs(ino).await
    }

    /// The profile of an inode, and whether it is its own.
    pub async fn profile(&self, ino: InodeId) -> Result<(Profile, bool)> {
        self.session().profile(ino).await
    }

    /// The retention of a directory, and whether it is its own.
    pub async fn retention(&self, ino: InodeId) -> Result<(Duration, bool)> {
        self.session().retention(ino).await
    }

    /// A page of [earlier versions](crate::meta::MetaQuery::Versions).
    pub async fn versions(&self, ino: InodeId, name: Option<Name>, after: Option<Name>) -> Result<VersionListing> {
        self.session().versions(ino, name, after).await
    }

    /// How much of each stripe the files use.
    pub async fn stripe_usage(&self, stripes: Vec<StripeId>) -> Result<Vec<Option<StripeUsage>>> {
        self.session().stripe_usage(stripes).await
    }

    /// The id of the cluster.
    pub async fn cluster_id(&self) -> Result<ClusterId> {
        Ok(self.session().map().await?.cluster)
    }
}

/// Changes. Each of them ends in [`Namespace::apply`] or [`Namespace::batch`].
impl Namespace {
    /// Applies an operation.
    pub async fn apply(&self, op: MetaOp) -> Result<OpReply> {
        self.session().apply(op).await
    }

    /// Applies operations in one request. Each succeeds or fails by itself.
    pub async fn batch(&self, ops: Vec<MetaOp>) -> Result<Vec<Result<OpReply>>> {
        self.session().batch(ops).await
    }

    /// Applies an operation that answers with an inode.
    pub async fn apply_for_attr(&self, op: MetaOp) -> Result<Attr> {
        match self.apply(op).await? {
            OpReply::Attr(attr) | OpReply::Named { attr, .. } => Ok(attr),
            other => Err(unexpected(&other)),
        }
    }

    /// Applies an operation that answers [`OpReply::Done`].
    pub async fn apply_for_done(&self, op: MetaOp) -> Result<()> {
        match self.apply(op).await? {
            OpReply::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Creates an inode without content.
    pub async fn create(&self, parent: InodeId, name: Name, inode: NewInode, if_exists: IfExists) -> Result<Attr> {
        self.apply_for_attr(MetaOp::Create { parent, name, inode, if_exists, content: None }).await
    }

    /// Adds a name to an inode.
    pub async fn link(&self, ino: InodeId, parent: InodeId, name: Name) -> Result<Attr> {
        self.apply_for_attr(MetaOp::Link { ino, parent, name }).await
    }

    /// Removes a name that is not a directory.
    pub async fn unlink(&self, parent: InodeId, name: Name) -> Result<Attr> {
        self.apply_for_attr(MetaOp::Unlink { parent, name }).await
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, parent: InodeId, name: Name) -> Result<()> {
        self.apply_for_attr(MetaOp::Rmdir { parent, name }).await.map(drop)
    }

    /// Moves a name. Returns its inode, and the inode that had the new name before.
    pub async fn rename(
        &self,
        (parent, name): (InodeId, Name),
        (new_parent, new_name): (InodeId, Name),
        mode: RenameMode,
    ) -> Result<(Attr, Option<InodeId>)> {
        match self.apply(MetaOp::Rename { parent, name, new_parent, new_name, mode }).await? {
            OpReply::Renamed { moved, other } => Ok((moved, other)),
            other => Err(unexpected(&other)),
        }
    }

    /// Changes attributes.
    pub async fn set_attr(&self, ino: InodeId, change: AttrChange) -> Result<Attr> {
        self.apply_for_attr(MetaOp::SetAttr { ino, change }).await
    }

    /// Sets an extended attribute.
    pub async fn set_xattr(&self, ino: InodeId, name: XattrName, value: Vec<u8>, mode: XattrMode) -> Result<()> {
        self.apply_for_done(MetaOp::SetXattr { ino, name, value, mode }).await
    }

    /// Removes an extended attribute.
    pub async fn remove_xattr(&self, ino: InodeId, name: XattrName) -> Result<()> {
        self.apply_for_done(MetaOp::RemoveXattr { ino, name }).await
    }
}

fn unexpected(reply: &OpReply) -> Error {
    Error::new(ErrorKind::Protocol, format!("metadata gave an answer of the wrong kind: {reply:?}"))
}
