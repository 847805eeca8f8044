//! [`Client`]: files by path or inode. Applications embed it; the mount and the CLI are thin layers above it.
//!
//! Consistency is close-to-open. A [`File`] shows at least the version that was current at the open, with the client's
//! own writes. It moves to a newer version when the client learns of one. [`File::commit`] makes writes durable in the
//! cluster and visible to clients that open the file afterwards.
//!
//! These parts do not know the `Client`. Each uses only those before it:
//!
//! | module | subject |
//! |---|---|
//! | `writing` | the way of new bytes into stripes: staging, small writes |
//! | `recovery` | the store of writes and queues that could not be committed |
//! | `tables` | listed files with their versions and locations |
//! | `records` | the prefetcher of orders whose entries wait in memory |
//! | `batch` | reads of many files or ranges at once |
//! | `frozen` | datasets in snapshots, and their indexes |
//! | `orders` | announced epochs and records, warming, pins |
//!
//! Each of the other modules adds the methods of its subject to `Client`:
//!
//! | module | subject |
//! |---|---|
//! | `bulk` | the steps that all writers of whole files share |
//! | `files` | open files: reads, writes, commits, locks |
//! | `write_back` | the queue of changes that are accepted and not committed |
//! | `reading` | the entry points of batches, orders and datasets |
//! | `paths` | names, trees, earlier versions, snapshots and whole files by path |
//! | `lazy` | filling of lazily imported files |
//! | `publishing` | staged directories, and the options of published files |
//! | `separation` | keeps the bytes of other files out of the stripes that a scope gets |
//! | `upload` | new files that have no name before their commit |
//! | `builder`, `connection` | settings; the tasks and credentials of a client over the network |
//! | `append_hold` | makes snapshots wait for the appends of an agent |
//! | `discarded`, `recover` | reports the writes of dropped writers; stores saved writes |
//! | `vfs`, `takeover`, `stats` | hooks for mounts, also after a restart; statistics |

mod append_hold;
mod batch;
mod builder;
#[doc(hidden)]
pub mod bulk;
mod completed_saves;
mod connection;
mod discarded;
mod files;
mod frozen;
#[cfg(any(test, feature = "test-util"))]
mod in_memory;
mod lazy;
mod orders;
mod paths;
mod publishing;
mod reading;
mod records;
mod recover;
mod recovery;
mod separation;
mod stats;
mod tables;
mod takeover;
mod upload;
mod vfs;
mod write_back;
mod writing;

pub use crate::namespace::{LockRelease, LockTable};
pub use batch::{BatchPart, BatchReader};
pub use builder::ClientBuilder;
pub use bulk::retention::StripeRetention;
pub use files::async_io::{FileReader, FileWriter};
pub use files::options::OpenOptions;
pub use files::periodic::PeriodicCommits;
pub use files::{File, OpenMode};
pub use lazy::FillReport;
pub use orders::epochs::EpochOrder;
pub(crate) use orders::finished::OrderOwner;
pub(crate) use orders::indices::ListedEntry;
pub use orders::pins::Pin;
pub use orders::warm::{WarmOrder, Warming};
pub use paths::snapshot_digest::{DigestOptions, SnapshotDigest};
pub use paths::snapshots::SnapshotOptions;
pub use paths::tree::PatternScope;
pub use paths::undelete::RestoredFiles;
pub use paths::versions::{ListedVersion, VersionDepth};
pub use publishing::directory::StagedDirectory;
pub(crate) use publishing::directory::split_staged;
pub use publishing::options::{LinkHandling, PublishCondition, PublishOptions, ReceiptState};
pub use reading::{BatchEntry, FileSnapshot};
pub use records::entries::{AnnouncedOrder, PathList};
pub use records::{RecordOrder, RecordRange};
pub use recover::Recovered;
pub use recovery::entries::{DamagedRecord, UnsavedWrite, damaged_records, unsaved_writes};
pub use upload::{ExistingFile, Upload, UploadOptions, UploadWriter};
pub use write_back::WriteBackStats;

// For the front ends of this workspace.
#[doc(hidden)]
pub use {
    append_hold::AppendHold,
    connection::Takeover,
    files::copy::CopyRecord,
    files::witness::CommitWitness,
    frozen::{DatasetView, FrozenDirectory, ViewRow},
    orders::indices::IndexOrder,
    paths::removal::{Disposal, TreeRemoval},
    paths::snapshot_digest::digest_record,
    paths::snapshot_indexing::IndexBuild,
    paths::snapshot_lineage::SnapshotLineage,
    paths::sorted_walk::{SortedEntry, SortedStep, SortedWalk},
    paths::undelete::UndeleteReport,
    reading::RangeStreamOptions,
    records::entries::OrderPlace,
    recovery::queue_mark::MarkMirror,
    separation::SharedCopy,
    tables::file_listing::DatasetListing,
    takeover::{report_loss_offline, unsaved_since},
    write_back::{Job, QueueMarkGuard},
};

use crate::cache::{Cache, ReadBuffers};
use crate::cache_group::CacheGroup;
use crate::content::RangeReader;
use crate::error::Result;
use crate::ids::InodeId;
use crate::memory::MemoryBudget;
use crate::namespace::Namespace;
use crate::stripe::StripeIo;
use connection::ClusterConnection;
use files::credit::WriteCredits;
use files::reporter::OpenFileReporter;
use files::table::OpenFiles;
use files::unstored::UnstoredFiles;
use futures::future::BoxFuture;
use lazy::filler::Filler;
use orders::Orders;
use recovery::store::RecoveryStore;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio_util::sync::DropGuard;
use torchfs_protocol::home_runtime::HomeRuntime;
use torchfs_protocol::meta::MetaSession;
use torchfs_protocol::observe::RequestCounters;
use torchfs_protocol::retry_timeout::RetryTimeout;
use torchfs_protocol::serial::SerialMutex;
use write_back::ChangeQueue;
use writing::Writing;

/// How long [`Client::shutdown`] waits for each step that only saves later work.
const CLEANUP_DEADLINE: Duration = Duration::from_secs(5);

/// A connection to a cluster. Cheap to clone; clones share connections and cache.
///
/// | task | begin with |
/// |---|---|
/// | connect and end | [`builder`](Client::builder), [`connect_default`](Client::connect_default), [`shutdown`](Client::shutdown) |
/// | train | [`dataset`](Client::dataset), [`epochs`](Client::epochs) |
/// | read | [`read_file`](Client::read_file), [`open`](Client::open), [`open_snapshot`](Client::open_snapshot), [`read_batch`](Client::read_batch) |
/// | write | [`write_file`](Client::write_file), [`upload`](Client::upload), [`write_files`](Client::write_files), [`stage_directory`](Client::stage_directory) |
/// | find | [`stat`](Client::stat), [`read_dir`](Client::read_dir), [`walk`](Client::walk), [`glob`](Client::glob) |
/// | keep versions | [`create_snapshot`](Client::create_snapshot), [`versions`](Client::versions) |
///
/// # Threads
///
/// Any thread and executor may call it. Its tasks, timers and sockets stay on the runtime on which it has connected, so
/// keep that running, and give it worker threads.
///
/// # Cancellation
///
/// Any future of this crate may be dropped, as by `select!` or a timeout. The client stays usable. A change that was sent
/// may still take effect a moment later.
///
/// | cancelled call | what it leaves |
/// |---|---|
/// | a connect, a query or a read | nothing. A stream, a reader or a batch returns the same items at its next call |
/// | one change: `write_file`, `copy_file`, `rename`, `mkdir`, `unlink`, a setting, each `commit`, `close` and `publish` | the whole change or none. `sync` reports a writer that was not stored |
/// | several: `mkdir_all`, `remove_all`, `write_files`, `copy_files`, fills, restores, recoveries, those of [`admin`](crate::admin) | some of them, each whole. Repeat the call |
/// | `create`, and other opens that create | perhaps a new, empty file. `upload` leaves nothing |
/// | [`File::write_at`] | perhaps a beginning of the bytes, uncommitted |
/// | [`Upload::write`] | an upload that refuses its commit. [Abort](Upload::abort) it |
/// | a call of [`FileWriter`] or [`UploadWriter`] | all bytes that earlier calls have accepted |
/// | [`File::lock`] | perhaps the lock, until the file is unlocked or dropped |
/// | `create_snapshot` | a build that continues, unless [cancelled](Client::cancel_snapshot) |
/// | `announce`, `warm`, `pin` | perhaps the order or the pin |
/// | `sync`, `shutdown` | queued changes, which are committed while the runtime lasts |
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
    creator: FileCreator,
    /// See [`Client::for_upload`].
    upload_stripes: Option<StripeIo>,
}

/// Operations by inode that concern open files or the cache, for mounts. Programs use the paths of [`Client`], which
/// call them.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Vfs<'a> {
    client: &'a Client,
}

/// Owner and permissions of the files that a client creates.
#[derive(Clone, Copy, Debug)]
struct FileCreator {
    owner: (u32, u32),
    umask: u32,
}

#[derive(Debug)]
struct Inner {
    namespace: Namespace,
    content: RangeReader,
    /// Inode number of this client's root in the whole file system.
    root: InodeId,
    stripes: StripeIo,
    /// As the builder has set it.
    creator: FileCreator,
    writing: Writing,
    open: SerialMutex<OpenFiles>,
    credits: WriteCredits,
    unstored: UnstoredFiles,
    cache: Option<Cache>,
    group: Option<CacheGroup>,
    memory: MemoryBudget,
    read_buffers: Arc<ReadBuffers>,
    orders: Orders,
    /// Stores what was fetched from origins.
    filler: Filler,
    /// Stores writes that could not be committed. It lies in the cache directory.
    recovery: Option<Arc<RecoveryStore>>,
    requests: Arc<RequestCounters>,
    retry_timeout: RetryTimeout,
    reporter: OpenFileReporter,
    /// Probes the local disk while it is disabled. Before the client, it ends only with its runtime.
    retries: tokio_util::task::AbortOnDropHandle<()>,
    witness: OnceLock<&'static dyn CommitWitness>,
    /// The write-back queue, once it is allowed. Dropping the guard commits it.
    queue: OnceLock<(Arc<ChangeQueue>, DropGuard)>,
    /// `None` for a client without a network.
    connection: Option<ClusterConnection>,
}

/// The part of the cluster that does not answer, and for how long it has not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// No metadata leader answers.
    Metadata(Duration),
    /// Reads or writes wait because too few storage nodes answer.
    StorageNodes(Duration),
}

/// [Paths](crate::AsPath) are byte strings from the root, with or without a leading `/` or `torchfs://`. Symbolic links on the way are followed.
impl Client {
    /// Returns the settings of a new connection.
    #[must_use]
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Connects with defaults.
    ///
    /// # Errors
    /// See [`ClientBuilder::connect`].
    pub async fn connect<S: Into<String>>(metas: impl IntoIterator<Item = S>) -> Result<Client> {
        Client::builder().metadata_addrs(metas).connect().await
    }

    /// Ends the work of this client and its clones; call it before the process ends. It commits [queued](Client::sync)
    /// changes, stores what it has read of [lazy files](Client::finish_filling), frees the space of unfinished writes,
    /// completes the cache on the disk, and returns the [lease](Namespace::leave). Close files and commit uploads before.
    ///
    /// # Errors
    /// As [`Client::sync`]. `Io` also if a writer is still open and has uncommitted bytes.
    pub fn shutdown(self) -> BoxFuture<'static, Result<()>> {
        self.home().clone().boxed(async move {
            self.forget_announced();
            let synced = self.sync().await.and(self.require_closed());
            // What misses its deadline is fetched again, or expires.
            self.finish_filling(CLEANUP_DEADLINE).await;
            self.release_uncommitted(CLEANUP_DEADLINE).await;
            self.close_cache().await;
            tokio::time::timeout(CLEANUP_DEADLINE, self.namespace().leave()).await.ok();
            synced
        })
    }

    /// Leaves all that the cache has to the next start. Reads may continue.
    #[doc(hidden)]
    pub async fn close_cache(&self) {
        if let Some(cache) = &self.inner.cache {
            tokio::time::timeout(CLEANUP_DEADLINE, cache.close()).await.ok();
        }
    }

    /// Names, attributes and changes by inode.
    pub fn namespace(&self) -> &Namespace {
        &self.inner.namespace
    }

    /// Reads many ranges of many files together.
    pub fn content(&self) -> &RangeReader {
        &self.inner.content
    }

    /// The metadata session below the [namespace](Client::namespace), for requests about the cluster.
    pub fn meta(&self) -> &MetaSession {
        self.namespace().session()
    }

    /// Stripe I/O over the cluster's nodes.
    pub fn stripes(&self) -> &StripeIo {
        self.upload_stripes.as_ref().unwrap_or(&self.inner.stripes)
    }

    /// Deletes stripes that this client has stored and that no file refers to, such as those of failed or abandoned
    /// writes. Takes at most `deadline`. Call it before the process ends; otherwise the cluster reclaims that space
    /// after a day, or after ten minutes for a token with a scope. A commit that still refers to such a stripe fails with `Stale`.
    pub async fn release_uncommitted(&self, deadline: Duration) {
        self.release_uncommitted_boxed(deadline).await;
    }

    fn release_uncommitted_boxed(&self, deadline: Duration) -> BoxFuture<'_, ()> {
        self.home().finish(async move {
            let began = tokio::time::Instant::now();
            let left = || deadline.saturating_sub(began.elapsed());
            if tokio::time::timeout(deadline, self.drain_queue()).await.is_err() {
                return;
            }
            // The stripes of the filler are about to be committed.
            if let Ok(_idle) = tokio::time::timeout(left(), self.inner.filler.hold()).await {
                self.inner.stripes.release_uncommitted(left()).await;
            }
        })
    }

    /// The directory of the cache, if there is one. It is the configured directory or, if other clients use that too, a
    /// directory inside it. It also holds writes that could not be committed; see [`unsaved_writes`].
    pub fn cache_dir(&self) -> Option<&Path> {
        self.inner.recovery.as_ref().map(|recovery| recovery.cache_dir())
    }

    /// The outage that operations of this client wait for, if they have a [retry timeout](ClientBuilder::patience). Writes
    /// need metadata, so an outage of metadata hides one of storage nodes.
    pub fn outage(&self) -> Option<Outage> {
        let storage = || self.inner.retry_timeout.storage_outage().map(Outage::StorageNodes);
        self.meta().outage().map(Outage::Metadata).or_else(storage)
    }

    /// Ends the [retry timeout](ClientBuilder::patience) of this client: waiting operations fail now, later ones at once.
    /// Writes that they could not commit are [saved for recovery](unsaved_writes).
    pub fn stop_waiting(&self) {
        self.inner.retry_timeout.end();
    }

    /// A public call that needs more than the namespace runs within it.
    pub(crate) fn home(&self) -> &HomeRuntime {
        self.namespace().home()
    }

    /// See [`ClientBuilder::without_metadata_cache`].
    pub(crate) fn may_cache_metadata(&self) -> bool {
        self.inner.orders.sources.caches_metadata
    }

    fn of(inner: Arc<Inner>) -> Client {
        Client { creator: inner.creator, inner, upload_stripes: None }
    }
}

#[cfg(test)]
mod test;
