//! [`Namespace`]: one client's view of names, attributes and locks. All its queries and changes pass through here.
//!
//! It owns the session with metadata, the cache of its answers, and the task that watches for changes of other clients.

pub(crate) mod glob;

mod braces;
mod changes;
mod frozen;
#[cfg(test)]
mod glob_test;
mod indexed;
mod listing;
mod locks;
mod paths;
mod pattern;
mod pattern_set;
mod publication;
mod usage;
pub(crate) mod walk;
mod watch;
mod xattrs;

pub(crate) use changes::ChangeAcceptor;
pub(crate) use indexed::IndexedNames;
pub use listing::DirectoryPages;
pub(crate) use locks::FILE_HANDLE;
pub use locks::{LockRelease, LockTable};
pub(crate) use paths::{plain, shown};
pub(crate) use pattern::NamePattern;
pub(crate) use publication::staging_name;
pub(crate) use usage::origin_bytes;
pub use usage::{TreeUsage, UsageCounter};
pub use walk::WalkEntry;
pub use watch::ChangeSubscription;

// For the front ends of this workspace.
#[doc(hidden)]
pub use {
    frozen::refuse_frozen,
    locks::{LockEntry, LockWitness},
    pattern::{has_source_syntax, has_wildcards, may_be_pattern},
    publication::as_publication,
    walk::{TreePage, TreePages, TreeRoot, warn_of_unfinished},
};

use crate::error::Result;
use crate::ids::{ClientId, ClusterId};
use std::ops::Deref;
use std::sync::{Arc, OnceLock, Weak};
use tokio_util::sync::DropGuard;
use torchfs_protocol::meta::{ClientIdentity, MetaSession, MetaStore};
use torchfs_protocol::retry_timeout::RetryTimeout;
use torchfs_protocol::settings::META_DEADLINE;
use watch::Watcher;

/// The names, attributes and locks of a cluster, by inode. Cheap to clone.
///
/// Its queries and changes are those of its [`MetaSession`], such as [`lookup`](MetaSession::lookup) and
/// [`rename`](MetaSession::rename). Each returns the errors of its [query](torchfs_protocol::meta::MetaQuery) or
/// [operation](torchfs_protocol::meta::MetaOp).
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
    /// The write-back queue, once the client allows it.
    queue: Arc<OnceLock<Weak<dyn ChangeAcceptor>>>,
    indexed: Arc<indexed::IndexedTrees>,
    /// Ends the watcher's task with the last clone.
    _task: Arc<DropGuard>,
}

impl Namespace {
    /// `store` repeats its requests with this `retry_timeout`.
    pub(crate) fn new(store: Arc<dyn MetaStore>, retry_timeout: RetryTimeout, identity: ClientIdentity) -> Self {
        let deadline = retry_timeout.limit().unwrap_or(META_DEADLINE);
        let session = MetaSession::with_identity(store, deadline, identity);
        let (watcher, task) = Watcher::start(session, deadline, retry_timeout);
        Namespace { watcher, queue: Arc::default(), indexed: Arc::default(), _task: Arc::new(task) }
    }

    pub(crate) fn session(&self) -> &MetaSession {
        self
    }

    /// The id of this client.
    pub fn client_id(&self) -> ClientId {
        self.client()
    }

    /// The table of this client's locks, for mounts. Programs use [`File::lock`](crate::File::lock).
    pub fn locks(&self) -> &Arc<LockTable> {
        &self.watcher.locks
    }

    /// Answers repeated queries from memory from now on, with the same results as metadata. While no metadata leader
    /// answers, only queries about snapshots get a result. [`Client::announce`](crate::Client::announce) calls this.
    ///
    /// The client holds a *lease* for it, and each change of another client waits one round trip for this one. So call
    /// it only in programs that live for long and repeat their queries, and [leave](Namespace::leave) at the end.
    /// A client that has sent next to no query for 30 seconds has no lease until it sends more.
    pub async fn cache_metadata(&self) {
        let call = async {
            self.watcher.cache_metadata().await;
        };
        self.home().finish(call).await
    }

    /// Returns the changes of all clients from now on. The client [caches metadata](Namespace::cache_metadata) while
    /// the subscription lasts.
    pub fn subscribe(&self) -> ChangeSubscription {
        self.watcher.subscribe()
    }

    /// Commits [queued](crate::Client::allow_write_back) changes, ends the lease for good, and no longer keeps locks from
    /// expiring. A dropped client returns its lease in the background. A process that ends without either delays the changes of others once, for at most a second.
    pub async fn leave(&self) {
        let call = async {
            if let Some(queue) = self.queue() {
                queue.close().await;
            }
            self.watcher.leave().await;
        };
        self.home().finish(call).await
    }

    /// The id of the cluster.
    pub async fn cluster_id(&self) -> Result<ClusterId> {
        Ok(self.map().await?.cluster)
    }
}

impl Deref for Namespace {
    type Target = MetaSession;

    fn deref(&self) -> &MetaSession {
        &self.watcher.session
    }
}
