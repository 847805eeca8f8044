//! [`Client`]: files by path or inode. Applications embed it; the mount and the CLI are thin layers above it.
//!
//! Consistency is close-to-open. A [`File`] shows at least the version that was current at the open, with the client's
//! own writes. It moves to a newer version when the client learns of one. [`File::commit`] makes writes durable in the
//! cluster and visible to clients that open the file afterwards.

mod async_io;
mod batch;
mod bulk;
mod catalog;
mod cluster_source;
mod commit;
mod copy;
mod deferred_attrs;
mod file;
mod file_lock;
mod fill;
mod filler;
mod holes;
#[cfg(any(test, feature = "test-util"))]
mod in_memory;
mod introduction;
mod open_options;
mod overlay;
mod path;
mod periodic;
mod pins;
mod queue;
mod queue_mark;
mod read;
mod record_frame;
mod records;
mod recover;
mod recovery_store;
mod reporter;
mod schedule;
mod sequential;
mod shared_file;
mod small;
mod source_file;
mod spans;
mod staging;
mod staging_room;
mod stats;
mod tree;
mod upload;
mod upload_limit;
mod versions;
mod vfs;
mod warm;
mod whole;
mod write;

pub use crate::namespace::{LockRelease, LockTable};
pub use async_io::{FileReader, FileWriter};
pub use batch::{BatchEntry, BatchPart, BatchReader, FileSnapshot};
pub use bulk::StripeRetention;
pub use file::{File, OpenMode};
pub use fill::FillReport;
pub use open_options::OpenOptions;
pub use periodic::PeriodicCommits;
pub use pins::Pin;
#[doc(hidden)]
pub use queue::QueueMarkGuard;
pub use queue::WriteBackStats;
pub use records::{RecordOrder, RecordRange};
pub use recover::Recovered;
pub use recovery_store::{DamagedRecord, UnsavedWrite, damaged_records, unsaved_writes};
pub use schedule::{AnnouncedOrder, EpochOrder, PathList};
pub use tree::PatternScope;
pub use upload::{ExistingFile, Upload, UploadOptions};
pub use versions::{ListedVersion, RestoredFiles, VersionDepth};
pub use vfs::Vfs;
pub use warm::{WarmOrder, Warming};

use crate::cache::{Cache, CacheBuilder, PinnedPath, Prefetcher, READ_BUFFER_BYTES_DEFAULT, ReadBuffers};
use crate::content::{FileContent, FillPolicy, OriginParts, RangeReader};
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::{ClusterId, InodeId};
use crate::meta::{Attr, FileKind, MetaSession, MetaStore, Subdirectory};
use crate::namespace::{Namespace, shown};
use crate::observe::{Observed, RequestCounters};
use crate::patience::Patience;
use crate::rpc::{CREDENTIALS_CHECK_INTERVAL, ClientCredentials, Endpoint, MetaClient, PeerKind, StorePool};
use crate::security::{ClientAccess, Encryption, Keyring, Role};
use crate::settings::{META_DEADLINE, OPEN_FILES_INTERVAL};
use crate::shard::ShardStores;
use crate::stripe::StripeIo;
use crate::waits::WaitCause;
use catalog::Catalogs;
use cluster_source::ClusterSource;
use filler::Filler;
use parking_lot::Mutex;
use pins::PinManager;
use queue::ChangeQueue;
use records::RecordOrders;
use recovery_store::RecoveryStore;
use reporter::OpenFileReporter;
use shared_file::SharedFile;
use small::SmallWrites;
use staging::Staging;
use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Once, OnceLock, Weak};
use std::time::Duration;
use tokio_util::sync::DropGuard;
use tokio_util::task::AbortOnDropHandle;
use torchfs_objects::Access;
use upload_limit::UploadLimit;

/// Memory for uploads of all files together, in units of [`UPLOAD_UNIT_BYTES`]. It grows with the window of writes.
const UPLOAD_UNITS_MIN: usize = 64;

/// A stripe takes at least one unit.
const UPLOAD_UNIT_BYTES: u64 = 1024 * 1024;

/// A stripe takes at most this many units, so that four stripes of any size can be uploaded at once.
const UPLOAD_UNITS_PER_STRIPE_MAX: u64 = 16;

/// Default umask: only the owner may write.
const UMASK_DEFAULT: u32 = 0o022;

/// A connection to a cluster. Cheap to clone; clones share connections and cache.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
    creator: FileCreator,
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
    /// Whether an announced order makes the client cache metadata.
    caches_metadata: bool,
    content: RangeReader,
    /// Inode number of this client's root in the whole file system.
    root: InodeId,
    stripes: StripeIo,
    small: SmallWrites,
    /// As the builder has set it.
    creator: FileCreator,
    staging: Arc<Staging>,
    uploads: UploadLimit,
    open: Mutex<OpenFiles>,
    cache: Option<Cache>,
    read_buffers: Arc<ReadBuffers>,
    /// The files of announced orders.
    catalogs: Arc<Catalogs>,
    records: RecordOrders,
    /// Prefetches files into the cache.
    _prefetcher: Option<Prefetcher>,
    /// Stores what was fetched from origins.
    filler: Filler,
    /// Keeps pinned files in the cache.
    pin_manager: Option<PinManager>,
    /// Stores writes that could not be committed. It lies in the cache directory.
    recovery: Option<Arc<RecoveryStore>>,
    requests: Arc<RequestCounters>,
    patience: Patience,
    /// Each [`StripeRetention`] holds a clone.
    retentions: Arc<()>,
    reporter: OpenFileReporter,
    /// The write-back queue, once it is allowed. Dropping the guard commits it.
    queue: OnceLock<(Arc<ChangeQueue>, DropGuard)>,
    /// The settings of connections to nodes. `None` for a client without a network.
    endpoint: Option<Endpoint>,
    credentials: Option<ClientCredentials>,
    /// Renews the client's certificate, follows the metadata nodes, and reports its unfinished writes.
    _connection_tasks: Vec<AbortOnDropHandle<()>>,
}

/// What a client over the network has besides its stores.
struct ClusterConnection {
    credentials: ClientCredentials,
    renewal: AbortOnDropHandle<()>,
    members: AbortOnDropHandle<()>,
    meta: Arc<MetaClient>,
}

/// The open files, by inode.
#[derive(Debug, Default)]
struct OpenFiles {
    files: HashMap<InodeId, Weak<SharedFile>>,
    /// At this number of files, entries of closed files are removed from the table.
    tidy_at: usize,
}

impl OpenFiles {
    fn get_or_insert(&mut self, base: &Arc<FileContent>) -> Arc<SharedFile> {
        let ino = base.attr.ino;
        if let Some(open) = self.get(ino) {
            return open;
        }
        if self.files.len() >= self.tidy_at {
            self.files.retain(|_, open| open.strong_count() > 0);
            self.tidy_at = (2 * self.files.len()).max(64);
        }
        let open = Arc::new(SharedFile::new(base.clone()));
        self.files.insert(ino, Arc::downgrade(&open));
        open
    }

    fn get(&self, ino: InodeId) -> Option<Arc<SharedFile>> {
        self.files.get(&ino)?.upgrade()
    }

    fn all(&self) -> Vec<Arc<SharedFile>> {
        self.files.values().filter_map(Weak::upgrade).collect()
    }
}

/// Settings of a connection. Only the metadata addresses are required.
#[derive(Debug, Default)]
pub struct ClientBuilder {
    metas: Vec<String>,
    directory: Option<Vec<u8>>,
    cache: Option<CacheBuilder>,
    read_buffer_bytes: Option<u64>,
    owner: Option<(u32, u32)>,
    report_interval: Option<Duration>,
    umask: Option<u32>,
    patience: Patience,
    keyring: Option<Keyring>,
    encryption: Encryption,
    kind: Option<PeerKind>,
    is_unlisted: bool,
    is_without_metadata_cache: bool,
    origin_access: Access,
}

/// The part of the cluster that does not answer, and for how long it has not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// No metadata leader answers.
    Metadata(Duration),
    /// Reads or writes wait because too few storage nodes answer.
    StorageNodes(Duration),
}

impl ClientBuilder {
    /// Addresses of metadata nodes, `host:port`. One reachable node is enough.
    #[must_use]
    pub fn metadata_addrs<S: Into<String>>(mut self, addrs: impl IntoIterator<Item = S>) -> Self {
        self.metas.extend(addrs.into_iter().map(Into::into));
        self
    }

    /// Uses this directory as the root: paths begin there, and nothing outside it can be reached.
    #[must_use]
    pub fn directory(mut self, path: impl Into<Vec<u8>>) -> Self {
        self.directory = Some(path.into());
        self
    }

    /// Caches what was read, and saves writes that could not be committed (see [`unsaved_writes`]). The
    /// limit of the cache applies to each of the two.
    ///
    /// Several clients may share a cache directory. Each keeps to its own limit, and copies files that another client
    /// has instead of fetching them.
    ///
    /// Without a cache, writes are staged in the system's temporary directory, and none is saved.
    #[must_use]
    pub fn cache(mut self, cache: CacheBuilder) -> Self {
        self.cache = Some(cache);
        self
    }

    /// Limits the memory for the readahead of all files, with or without a cache: see
    /// [`CacheBuilder::read_buffer_bytes`]. Default: 256 MiB.
    #[must_use]
    pub fn read_buffer_bytes(mut self, bytes: u64) -> Self {
        self.read_buffer_bytes = Some(bytes);
        self
    }

    /// Owner of files and directories that this client creates by path. Default: the effective ids of the process.
    #[must_use]
    pub fn owner(mut self, uid: u32, gid: u32) -> Self {
        self.owner = Some((uid, gid));
        self
    }

    /// Interval between reports of open files to metadata. A reported file survives the removal of its last name.
    /// Default: one minute.
    #[must_use]
    pub fn report_interval(mut self, interval: Duration) -> Self {
        self.report_interval = Some(interval);
        self
    }

    /// Time that operations wait for a cluster that does not answer; [`Duration::MAX`] waits without limit. By default
    /// each request fails at its own deadline, the longest of which is 30 seconds.
    #[must_use]
    pub fn patience(mut self, limit: Duration) -> Self {
        self.patience = Patience::new(limit);
        self
    }

    /// Permission bits that new files and directories do not get, like umask(2). Default: 022. It applies to creation
    /// by path and to copies of trees, not to [`Vfs::create_inode`].
    #[must_use]
    pub fn umask(mut self, umask: u32) -> Self {
        self.umask = Some(umask);
        self
    }

    /// Sets where to find the credentials for the cluster. Default: [`Keyring::of_user`].
    #[must_use]
    pub fn keyring(mut self, keyring: Keyring) -> Self {
        self.keyring = Some(keyring);
        self
    }

    /// Sets which connections are encrypted. By default the nodes decide: they encrypt connections between machines.
    #[must_use]
    pub fn encryption(mut self, encryption: Encryption) -> Self {
        self.encryption = encryption;
        self
    }

    /// Sets what `torchfs status` calls this client. Default: the name of the program.
    #[must_use]
    pub fn listed_as(mut self, kind: PeerKind) -> Self {
        self.kind = Some(kind);
        self.is_unlisted = false;
        self
    }

    /// Leaves this client out of `torchfs status`.
    #[must_use]
    pub fn unlisted(mut self) -> Self {
        self.is_unlisted = true;
        self
    }

    /// Keeps [`Client::announce`] from [caching metadata](Namespace::cache_metadata). Other clients then never wait for
    /// this one, and it shows no outdated files while no metadata leader answers. Each open costs two requests.
    #[must_use]
    pub fn without_metadata_cache(mut self) -> Self {
        self.is_without_metadata_cache = true;
        self
    }

    /// Sets the credentials for the origins of lazily imported files. The endpoint, region and account are those of
    /// the import. Default: the environment variables and profiles of this process, but not the role of its instance.
    #[must_use]
    pub fn origin_access(mut self, access: Access) -> Self {
        self.origin_access = access;
        self
    }

    /// Connects.
    ///
    /// # Errors
    /// - `PermissionDenied` without credentials for the cluster
    /// - `InvalidInput` for missing or malformed addresses
    /// - `Protocol` if the peer is not TorchFS
    /// - `Unavailable` if no node answers or no leader is found within the deadline
    /// - `NotFound` or `NotDirectory` for [`ClientBuilder::directory`]
    pub async fn connect(mut self) -> Result<Client> {
        let introduction = (!self.is_unlisted).then(|| introduction::introduction(self.kind.take()));
        let logged = Once::new();
        let keyring = self.keyring.clone().map_or_else(Keyring::of_user, Ok)?;
        let credentials = ClientCredentials::new(self.metas.clone(), keyring, self.encryption);
        let connect = || async {
            let connected = credentials.connect(introduction.clone()).await;
            connected.inspect_err(|error| {
                if self.patience.repeats_after(error) {
                    logged.call_once(|| tracing::warn!("waiting for the cluster: {error}"));
                }
            })
        };
        let meta = self.patience.repeat(WaitCause::Metadata, connect).await;
        let meta = meta.context(|| format!("connect to {}", self.metas.join(", ")))?;
        if logged.is_completed() {
            tracing::warn!("the cluster answers now");
        }
        let meta = Arc::new(meta.with_patience(self.patience.clone()));
        let members = meta.follow_members(credentials.saved_addrs(meta.cluster())).await;
        let renewal = credentials.clone().keep_current(CREDENTIALS_CHECK_INTERVAL).await;
        let stores = Arc::new(StorePool::new(meta.clone(), meta.endpoint()));
        let connection = ClusterConnection { credentials, renewal, members, meta: meta.clone() };
        self.build(meta, stores, Some(connection)).await
    }

    /// Builds a client over the given stores instead of a network, for tests, simulations and other back ends.
    ///
    /// # Errors
    /// If the cache directory cannot be used.
    pub async fn build_with(self, meta: Arc<dyn MetaStore>, stores: Arc<dyn ShardStores>) -> Result<Client> {
        self.build(meta, stores, None).await
    }

    async fn build(
        self,
        meta: Arc<dyn MetaStore>,
        stores: Arc<dyn ShardStores>,
        connection: Option<ClusterConnection>,
    ) -> Result<Client> {
        let requests = Arc::new(RequestCounters::of_client());
        let (meta, root) = match &self.directory {
            Some(path) => {
                let directory = Subdirectory::open(meta, path).await.context(|| shown(path))?;
                let ino = directory.ino();
                (Arc::new(directory) as Arc<dyn MetaStore>, ino)
            }
            None => (meta, InodeId::ROOT),
        };
        let meta = Arc::new(Observed { requests: requests.clone(), inner: meta });
        let namespace = Namespace::new(meta, self.patience.limit().unwrap_or(META_DEADLINE));
        let stores = Arc::new(Observed { requests: requests.clone(), inner: stores });
        let stripes = StripeIo::new(namespace.session().clone(), stores);
        let catalogs = Arc::<Catalogs>::default();
        let (origins, fetched) =
            OriginParts::new(namespace.clone(), self.origin_access, fill_policy(connection.as_ref()));
        let filler = Filler::start(fetched, namespace.clone(), stripes.clone(), catalogs.clone());
        let content = RangeReader::new(namespace.clone(), stripes.clone(), origins);
        let process = || (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let (cache, recovery, pins) = match self.cache {
            Some(cache) => {
                let cache = self.read_buffer_bytes.into_iter().fold(cache, CacheBuilder::read_buffer_bytes);
                let (cache, recovery, pins) = open_cache(cache, namespace.cluster_id().await?).await?;
                (Some(cache), Some(Arc::new(recovery)), pins)
            }
            None => (None, None, Vec::new()),
        };
        let staging = Staging::open(cache.clone()).await;
        let without_cache = || ReadBuffers::new(self.read_buffer_bytes.unwrap_or(READ_BUFFER_BYTES_DEFAULT));
        let cluster = ClusterSource::new(content.clone(), catalogs.clone());
        let prefetcher = cache.clone().map(|cache| Prefetcher::start(cache, Arc::new(cluster)));
        let pin_manager =
            cache.clone().map(|cache| PinManager::start(cache, pins, namespace.clone(), catalogs.clone()));
        let interval = self.report_interval.unwrap_or(OPEN_FILES_INTERVAL);
        let read_buffers = cache.as_ref().map_or_else(without_cache, Cache::read_buffers);
        let umask = self.umask.unwrap_or(UMASK_DEFAULT) & 0o777;
        let inner = Arc::new_cyclic(|client| Inner {
            records: RecordOrders::new(content.clone(), read_buffers.clone(), cache.clone()),
            namespace,
            caches_metadata: !self.is_without_metadata_cache,
            content,
            root,
            small: SmallWrites::new(stripes.clone()),
            stripes,
            creator: FileCreator { owner: self.owner.unwrap_or_else(process), umask },
            staging,
            read_buffers,
            uploads: UploadLimit::new(UPLOAD_UNITS_MIN),
            open: Mutex::default(),
            catalogs,
            _prefetcher: prefetcher,
            filler,
            pin_manager,
            cache,
            recovery,
            requests,
            patience: self.patience,
            retentions: Arc::default(),
            queue: OnceLock::new(),
            reporter: OpenFileReporter::start(client.clone(), interval),
            endpoint: connection.as_ref().map(|connection| connection.meta.endpoint().introducing(None)),
            credentials: connection.as_ref().map(|connection| connection.credentials.clone()),
            _connection_tasks: connection.map_or_else(
                Vec::new,
                |ClusterConnection { renewal, members, meta, .. }| {
                    vec![renewal, members, introduction::report_unfinished_writes(client.clone(), meta)]
                },
            ),
        });
        Ok(Client::of(inner))
    }
}

/// A client with read-only credentials stores nothing.
fn fill_policy(connection: Option<&ClusterConnection>) -> FillPolicy {
    match connection.and_then(|connection| connection.meta.endpoint().role()) {
        Some(Role::Client(ClientAccess::ReadOnly)) => FillPolicy::ReadOnly,
        _ => FillPolicy::Store,
    }
}

/// Opens the cache, and what lies in its directory: writes saved for recovery, and pins.
async fn open_cache(cache: CacheBuilder, cluster: ClusterId) -> Result<(Cache, RecoveryStore, Vec<PinnedPath>)> {
    let open = move || {
        let cache = cache.source_id(cluster.0).open()?;
        // `CacheBuilder::open` chooses the directory that belongs to this process.
        staging::remove_leftovers(&cache.dir().join("staging"))?;
        let recovery = RecoveryStore::open(cache.dir(), cache.stats().limit_bytes, cluster)?;
        let pins = cache.pins();
        Ok((cache, recovery, pins))
    };
    crate::blocking::blocking(open).await
}

/// Paths are byte strings from the root, with or without a leading `/`. Symbolic links on the way are followed.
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

    /// Names, attributes and changes by inode.
    #[must_use]
    pub fn namespace(&self) -> &Namespace {
        &self.inner.namespace
    }

    /// Reads many ranges of many files together.
    #[must_use]
    pub fn content(&self) -> &RangeReader {
        &self.inner.content
    }

    /// The metadata session below the [namespace](Client::namespace), for requests about the cluster.
    #[must_use]
    pub fn meta(&self) -> &MetaSession {
        self.namespace().session()
    }

    /// Stripe I/O over the cluster's nodes.
    #[must_use]
    pub fn stripes(&self) -> &StripeIo {
        &self.inner.stripes
    }

    /// Opens the content of an inode, for reading and writing.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, or `InvalidInput` for other inodes without content.
    pub async fn open_inode(&self, ino: InodeId) -> Result<File> {
        self.open_as(ino, OpenMode::ReadWrite).await
    }

    async fn open_as(&self, ino: InodeId, mode: OpenMode) -> Result<File> {
        // Taken before the request: otherwise a commit of this client could begin and end during it without notice.
        let known = self.open_files().get(ino);
        let base = Arc::new(self.content().open(ino).await?);
        match base.attr.kind {
            FileKind::File => {}
            FileKind::Directory => return Err(Error::new(ErrorKind::IsDirectory, "this is a directory")),
            _ => return Err(Error::new(ErrorKind::InvalidInput, "not a regular file")),
        }
        if base.attr.nlink == 0 {
            self.inner.reporter.note_unlinked(ino);
        }
        let open = known.unwrap_or_else(|| self.open_files().get_or_insert(&base));
        open.state().update_latest(&base);
        Ok(File::new(self.clone(), open, mode))
    }

    /// Moves all opens of an inode in this client to the newest version, and returns its attributes. Returns `None` if
    /// the file is not open.
    ///
    /// # Errors
    /// Errors of metadata.
    pub async fn refresh(&self, ino: InodeId) -> Result<Option<Attr>> {
        let Some(open) = self.open_files().get(ino) else { return Ok(None) };
        let base = Arc::new(self.content().open(ino).await?);
        if base.attr.nlink == 0 {
            self.inner.reporter.note_unlinked(ino);
        }
        let mut state = open.state();
        state.update_latest(&base);
        Ok(Some(state.latest.attr.clone()))
    }

    /// Deletes stripes that this client has stored and that no file refers to, such as those of failed or abandoned
    /// writes. Takes at most `deadline`. Call it before the process ends; otherwise the cluster reclaims that space
    /// after a day. A commit that still refers to such a stripe fails with `Stale`.
    pub async fn release_uncommitted(&self, deadline: Duration) {
        let began = tokio::time::Instant::now();
        let left = || deadline.saturating_sub(began.elapsed());
        if tokio::time::timeout(deadline, self.drain_queue()).await.is_err() {
            return;
        }
        // The stripes of the filler are about to be committed.
        if let Ok(_idle) = tokio::time::timeout(left(), self.inner.filler.hold()).await {
            self.inner.stripes.release_uncommitted(left()).await;
        }
    }

    /// The directory of the cache, if there is one. It is the configured directory or, if other clients use that too, a
    /// directory inside it. It also holds writes that could not be committed; see [`unsaved_writes`].
    #[must_use]
    pub fn cache_dir(&self) -> Option<&Path> {
        self.inner.recovery.as_ref().map(|recovery| recovery.cache_dir())
    }

    /// The outage that operations of this client wait for, if they have [patience](ClientBuilder::patience). Writes
    /// need metadata, so an outage of metadata hides one of storage nodes.
    #[must_use]
    pub fn outage(&self) -> Option<Outage> {
        let storage = || self.inner.patience.storage_outage().map(Outage::StorageNodes);
        self.meta().outage().map(Outage::Metadata).or_else(storage)
    }

    /// Ends the [patience](ClientBuilder::patience) of this client: waiting operations fail now, later ones at once.
    /// Writes that they could not commit are [saved for recovery](unsaved_writes).
    pub fn stop_waiting(&self) {
        self.inner.patience.end();
    }

    /// Uses the credentials that the keyring has now. Otherwise a client notices new ones within some seconds.
    #[doc(hidden)]
    pub async fn reload_credentials(&self) {
        let Some(credentials) = self.inner.credentials.clone() else { return };
        let reload = crate::blocking::blocking(move || credentials.reload());
        // The keyring may be on a network file system. The client keeps trying, and logs failures.
        tokio::time::timeout(Duration::from_secs(1), reload).await.ok();
    }

    fn of(inner: Arc<Inner>) -> Client {
        Client { creator: inner.creator, inner }
    }

    /// The settings for further connections to nodes. `torchfs status` lists no client for those.
    pub(crate) fn endpoint(&self) -> Result<Endpoint> {
        self.inner.endpoint.clone().ok_or_else(|| Error::new(ErrorKind::Unsupported, "this client has no network"))
    }

    fn open_files(&self) -> parking_lot::MutexGuard<'_, OpenFiles> {
        self.inner.open.lock()
    }
}

#[cfg(test)]
mod test;
