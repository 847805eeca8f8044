//! [`ClientBuilder`]: the settings of a client, and the assembly of its parts.

use super::batch::ReadSources;
use super::batch::shared_pieces::SharedPieces;
use super::connection::{ClusterConnection, Takeover, introduction};
use super::files::reporter::{OpenFileReporter, repeat};
use super::lazy::filler::Filler;
use super::orders::Orders;
use super::orders::pins::PinManager;
use super::records::RecordOrders;
use super::recovery::store::RecoveryStore;
use super::tables::catalog::Catalogs;
use super::writing::Writing;
use super::writing::staging::{self, Staging};
use super::{Client, FileCreator, Inner, MarkMirror};
use crate::cache::{Cache, CacheBuilder, PinnedPath, ReadBuffers, is_full_or_failed};
use crate::cache_group::{CacheGroup, CacheGroupOptions, remove_group_shards};
use crate::config::addrs::metadata_addrs;
use crate::config::cache_dir::{directory_name, temporary_root};
use crate::config::job::{GROUP_SIZE_VARIABLE, JobSettings};
use crate::config::units::MemorySize;
use crate::content::{Access, FillPolicy, OriginParts, OriginSettings, RangeReader};
use crate::erasure::{ChosenCodes, ErasureCode};
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::{ClusterId, InodeId};
use crate::layout::Profile;
use crate::memory::{MemoryBudget, MemoryUse};
use crate::namespace::{Namespace, shown};
use crate::remote_path::without_scheme;
use crate::stripe::StripeIo;
use futures::future::BoxFuture;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once, OnceLock, Weak};
use std::time::Duration;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::group::GroupLink;
use torchfs_protocol::meta::{ClientIdentity, MetaStore, Subdirectory};
use torchfs_protocol::observe::{Observed, RequestCounters};
use torchfs_protocol::private_dir::make_private;
use torchfs_protocol::retry_timeout::RetryTimeout;
use torchfs_protocol::rpc::{ClientCredentials, PeerKind, StorePool, connect_group, limit_receive_buffers};
use torchfs_protocol::security::{Encryption, Keyring};
use torchfs_protocol::serial::SerialMutex;
use torchfs_protocol::settings::{META_DEADLINE, OPEN_FILES_INTERVAL};
use torchfs_protocol::shard::ShardStores;
use torchfs_protocol::waits::WaitCause;

/// Default umask: only the owner may write.
const UMASK_DEFAULT: u32 = 0o022;

/// Time between two looks whether a disk that is disabled is due for a probe, or a failed save lacks its mark.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Settings of a connection. Each has a default.
#[derive(Debug, Default)]
pub struct ClientBuilder {
    metas: Option<Vec<String>>,
    directory: Option<Vec<u8>>,
    root: Option<InodeId>,
    identity: Option<ClientIdentity>,
    cache: Option<CacheBuilder>,
    group: Option<CacheGroupOptions>,
    group_link: Option<Arc<dyn GroupLink>>,
    has_default_cache: bool,
    follows_job: bool,
    codes: ChosenCodes,
    memory: Option<MemoryBudget>,
    read_buffer_bytes: Option<u64>,
    owner: Option<(u32, u32)>,
    report_interval: Option<Duration>,
    umask: Option<u32>,
    retry_timeout: RetryTimeout,
    takeover: Option<Takeover>,
    mark_mirror: Option<&'static dyn MarkMirror>,
    keyring: Option<Keyring>,
    encryption: Encryption,
    kind: Option<PeerKind>,
    is_unlisted: bool,
    is_without_metadata_cache: bool,
    origins: OriginSettings,
    is_without_filling: bool,
}

impl ClientBuilder {
    /// Addresses of metadata nodes, `host:port`. One reachable node is enough. Default: those of the cluster that the
    /// commands of this user reach.
    #[must_use]
    pub fn metadata_addrs<S: Into<String>>(mut self, addrs: impl IntoIterator<Item = S>) -> Self {
        self.metas.get_or_insert_default().extend(addrs.into_iter().map(Into::into));
        self
    }

    /// Uses this directory as the root: paths begin there, and nothing outside it can be reached.
    #[must_use]
    pub fn directory(mut self, path: impl Into<Vec<u8>>) -> Self {
        self.directory = Some(without_scheme(&path.into()).to_vec());
        self
    }

    /// Caches what was read, and saves writes that could not be committed (see [`unsaved_writes`](super::unsaved_writes)). The
    /// limit of the cache applies to each of the two.
    ///
    /// Several clients may share a cache directory. Each keeps to its own limit, and copies files that another client
    /// has instead of fetching them, unless the cache is [shared](CacheBuilder::shared).
    ///
    /// A client whose cache is on a full or failed disk works without that: see [`Client::cache_disk_stats`].
    ///
    /// Without a cache, writes are staged in the system's temporary directory, and none is saved.
    #[must_use]
    pub fn cache(mut self, cache: CacheBuilder) -> Self {
        self.cache = Some(cache);
        self.has_default_cache = false;
        self
    }

    /// Makes this a client of a training job, with a [shared](CacheBuilder::shared) cache for the programs of this user on
    /// this machine. It follows the variables of an agent, unless this builder has the setting:
    ///
    /// | variable | default |
    /// |---|---|
    /// | `TORCHFS_CACHE_DIR` | [`cache_root`](crate::config::cache_root), if that is on a local disk |
    /// | `TORCHFS_CACHE_SIZE` | 10 GiB for all processes together |
    /// | `TORCHFS_CACHE_GROUP`, `TORCHFS_GROUP_SIZE`, `TORCHFS_GROUP_LISTEN` | no [group](ClientBuilder::cache_group) |
    /// | `TORCHFS_MEMORY`, for each process | see [`ClientBuilder::memory`] |
    /// | `TORCHFS_AGENT_TIMEOUT` | a [retry timeout](ClientBuilder::patience) of 60 seconds |
    #[must_use]
    pub fn default_cache(mut self) -> Self {
        self.cache = None;
        self.has_default_cache = true;
        self.following_job()
    }

    /// Takes the retry timeout and the memory from the variables of the job.
    pub(crate) fn following_job(mut self) -> Self {
        self.follows_job = true;
        self
    }

    /// [`ClientBuilder::for_job`] with the directory of the default cache, if this client has that.
    async fn for_job_of(self, job: JobSettings, cluster: ClusterId) -> Result<Self> {
        let name = directory_name(format!("/library/{cluster}").as_ref());
        blocking(move || {
            let fallback = || make_private(&temporary_root()).map(|_| temporary_root());
            let dir = self.has_default_cache.then(|| job.make_cache_dir(&name, fallback)).transpose()?;
            self.for_job(&job, dir)
        })
        .await
    }

    /// Encodes and restores stripes with another implementation of the stored codecs, such as one for special hardware.
    /// `make` is called once for each profile, and may return [ours](crate::erasure::code). If the code gives other bytes
    /// than ours in a trial, all writes and restores of that profile fail: storage nodes repair with ours.
    #[must_use]
    pub fn erasure(mut self, make: impl Fn(Profile) -> Result<Arc<dyn ErasureCode>> + Send + Sync + 'static) -> Self {
        self.codes = ChosenCodes::new(make);
        self
    }

    /// Reads from the caches of the other clients in a group before it reads from storage. With a
    /// [cache](ClientBuilder::cache), this client gives a part of that to the group, and opens a port.
    ///
    /// Every byte is verified, and a group never makes a read fail. Clients whose token has a scope share only with clients
    /// of the same token.
    #[must_use]
    pub fn cache_group(mut self, options: CacheGroupOptions) -> Self {
        self.group = Some(options);
        self
    }

    /// Sets the other clients of the [group](ClientBuilder::cache_group) for [`ClientBuilder::build_with`].
    #[must_use]
    #[cfg(test)]
    pub(crate) fn group_link(mut self, link: Arc<dyn GroupLink>) -> Self {
        self.group_link = Some(link);
        self
    }

    /// Makes all buffers and caches in memory fit into one budget. Writers then wait sooner, and readers fetch less
    /// ahead. What a budget has beyond 5 GiB holds further samples of datasets, so that neighbours are fetched together.
    /// Default: a quarter of the limit of the process's cgroup. Without a limit, each buffer has its largest size.
    #[must_use]
    pub fn memory(mut self, budget: MemoryBudget) -> Self {
        self.memory = Some(budget);
        self
    }

    /// Limits the memory for the readahead of all files, with or without a cache: see
    /// [`CacheBuilder::read_buffer_bytes`]. Default: a share of the [budget](ClientBuilder::memory), at most 256 MiB.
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

    /// The retry timeout: how long operations wait for a cluster that does not answer. [`Duration::MAX`] waits without limit.
    ///
    /// Default: `TORCHFS_AGENT_TIMEOUT` or 60 seconds for a synchronous client, with the
    /// [default cache](ClientBuilder::default_cache), and from the first [dataset](Client::dataset) on. Otherwise each request
    /// fails at its own deadline, the longest of which is 30 seconds.
    #[must_use]
    pub fn patience(mut self, limit: Duration) -> Self {
        self.retry_timeout = RetryTimeout::new(limit);
        self
    }

    /// Permission bits that new files and directories do not get, like umask(2). Default: 022. It applies to creation
    /// by path and to copies of trees, not to [`Vfs::create_inode`](super::Vfs::create_inode).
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
    /// this one. Each open costs two requests.
    #[must_use]
    pub fn without_metadata_cache(mut self) -> Self {
        self.is_without_metadata_cache = true;
        self
    }

    /// Sets the credentials for the origins of lazily imported files. The endpoint, region and account are those of
    /// the import. Default: the environment variables and profiles of this process, but not the role of its instance.
    #[cfg(feature = "client")]
    #[must_use]
    pub fn origin_access(mut self, access: Access) -> Self {
        self.origins.access = access;
        self
    }

    /// Keeps reads from storing lazily imported files in the cluster. The client then fetches only the bytes that it
    /// reads, and keeps them only in its cache. Copies and [`Client::fill_tree`] still store files.
    #[must_use]
    pub fn without_filling(mut self) -> Self {
        self.is_without_filling = true;
        self
    }

    /// Connects. The client prefetches with tasks on the present runtime, so that must run as long as it is used.
    ///
    /// # Errors
    /// - `PermissionDenied` without credentials for the cluster
    /// - `InvalidInput` for missing or malformed addresses, wrong options of a cache group, or a bad variable of the job
    /// - `Protocol` if the peer is not TorchFS
    /// - `Unavailable` if no node answers or no leader is found within the deadline
    /// - `NotFound` or `NotDirectory` for [`ClientBuilder::directory`]
    pub async fn connect(self) -> Result<Client> {
        self.connect_boxed().await
    }

    fn connect_boxed(mut self) -> BoxFuture<'static, Result<Client>> {
        Box::pin(async move {
            // Wrong options fail before the cluster is awaited.
            self.owner_bytes()?;
            let metas = self.metas.take().map_or_else(|| metadata_addrs(&[]), Ok)?;
            let job = self.follows_job.then(JobSettings::from_env).transpose()?;
            // A job waits for slow nodes here, but a wrong address fails at once.
            let slow_limit = job.as_ref().map_or(META_DEADLINE, |job| job.retry_timeout);
            let introduction = (!self.is_unlisted).then(|| introduction(self.kind.take()));
            let logged = Once::new();
            let keyring = self.keyring.clone().map_or_else(Keyring::of_user, Ok)?;
            let credentials = ClientCredentials::new(metas.clone(), keyring, self.encryption);
            let retry_timeout = &self.retry_timeout;
            let connect = || async {
                let connected = credentials.connect_within(slow_limit, introduction.clone()).await;
                connected.inspect_err(|error| {
                    if retry_timeout.repeats_after(error) {
                        logged.call_once(|| tracing::warn!("waiting for the cluster: {error}"));
                    }
                })
            };
            let meta = match &self.takeover {
                Some(takeover) => Ok(takeover.connect(&credentials, introduction.clone()).await),
                None => retry_timeout.repeat(WaitCause::Metadata, connect).await,
            };
            let meta = meta.context(|| format!("connect to {}", metas.join(", ")))?;
            if logged.is_completed() {
                tracing::warn!("the cluster is reachable now");
            }
            if let Some(job) = job {
                self = self.for_job_of(job, meta.cluster()).await?;
            }
            self.memory.get_or_insert_with(MemoryBudget::of_cgroup);
            let meta = Arc::new(meta.with_retry_timeout(self.retry_timeout.clone()));
            let connection = ClusterConnection::start(meta.clone(), credentials).await;
            let stores = Arc::new(StorePool::new(meta.clone(), meta.endpoint()));
            if let Some(group) = self.group.as_ref().filter(|_| self.group_link.is_none()) {
                let link = connect_group(meta.clone(), &group.name).await;
                let link = link.context(|| format!("join the cache group {}", group.name))?;
                self.group_link = Some(link);
            }
            self.build(meta, stores, Some(connection)).await
        })
    }

    /// Builds a client over the given stores instead of a network, for tests, simulations and other back ends.
    ///
    /// # Errors
    /// If the cache directory cannot be used.
    pub async fn build_with(self, meta: Arc<dyn MetaStore>, stores: Arc<dyn ShardStores>) -> Result<Client> {
        self.build(meta, stores, None).await
    }

    /// The part of the cache that the group gets.
    fn owner_bytes(&self) -> Result<u64> {
        let cache_bytes = self.cache.as_ref().map(|cache| cache.max_bytes);
        self.group.as_ref().map_or(Ok(0), |group| group.owner_bytes(cache_bytes))
    }

    fn build(
        mut self,
        meta: Arc<dyn MetaStore>,
        stores: Arc<dyn ShardStores>,
        connection: Option<ClusterConnection>,
    ) -> BoxFuture<'static, Result<Client>> {
        Box::pin(async move {
            let requests = Arc::new(RequestCounters::of_client());
            let (meta, root) = match &self.directory {
                Some(path) => {
                    let directory = match self.root {
                        Some(ino) => Subdirectory::at(meta, ino),
                        None => Subdirectory::open(meta, path).await.context(|| shown(path))?,
                    };
                    let ino = directory.ino();
                    (Arc::new(directory) as Arc<dyn MetaStore>, ino)
                }
                None => (meta, InodeId::ROOT),
            };
            let meta = Arc::new(Observed { requests: requests.clone(), inner: meta });
            let identity = self.identity.unwrap_or_else(ClientIdentity::random);
            let namespace = Namespace::new(meta, self.retry_timeout.clone(), identity);
            if self.origins.is_bucket_listing {
                namespace.set_unchanging();
            }
            let stores = Arc::new(Observed { requests: requests.clone(), inner: stores });
            if self.has_default_cache && self.cache.is_none() {
                // A cache group requires a network.
                let job = JobSettings { group: None, ..JobSettings::from_env()? };
                self = self.for_job_of(job, namespace.cluster_id().await?).await?;
            }
            let mut owner_bytes = self.owner_bytes()?;
            let memory = self.memory.unwrap_or_default();
            let memory = if owner_bytes > 0 { memory.for_cache_node() } else { memory };
            namespace.limit_cache(memory.share_bytes(MemoryUse::Metadata) as usize);
            limit_receive_buffers(memory.share_bytes(MemoryUse::ReceiveBuffers) as usize);
            let chosen = self.read_buffer_bytes.or(self.cache.as_ref().and_then(|cache| cache.read_buffer_bytes));
            let read_buffer_bytes = chosen.unwrap_or(memory.share_bytes(MemoryUse::ReadBuffers));
            let stripes = StripeIo::within(memory, self.codes, namespace.session().clone(), stores);
            let catalogs = Arc::<Catalogs>::default();
            let fill_policy = match connection.as_ref().map_or(FillPolicy::Store, ClusterConnection::fill_policy) {
                FillPolicy::Store if self.is_without_filling => FillPolicy::OnRequest,
                permitted => permitted,
            };
            let process = || (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
            let (cache, recovery, pins) = match self.cache {
                Some(cache) => {
                    let cache = cache.read_buffer_bytes(read_buffer_bytes);
                    let (cluster, is_takeover) = (namespace.cluster_id().await?, self.takeover.is_some());
                    let is_tolerated = move |dir: &Path, error: &Error| is_takeover || is_full_or_failed(dir, error);
                    let open = move || open_cache(cache, owner_bytes, cluster, is_tolerated, self.mark_mirror);
                    let (cache, recovery, pins, served_bytes) = blocking(open).await?;
                    owner_bytes = served_bytes;
                    (Some(cache), Some(Arc::new(recovery)), pins)
                }
                None => (None, None, Vec::new()),
            };
            let marks = cache.as_ref().map(Cache::damage_marks);
            let (origins, fetched) =
                OriginParts::new(namespace.clone(), stripes.clone(), self.origins, fill_policy, memory, marks);
            let filler = Filler::start(fetched, namespace.clone(), stripes.clone(), catalogs.clone());
            let group = match (self.group, self.group_link) {
                (Some(options), Some(link)) => Some(
                    Box::pin(CacheGroup::join(options, link, owner_bytes, cache.as_ref(), &stripes, memory)).await?,
                ),
                (Some(_), None) => return Err(Error::new(ErrorKind::Unsupported, "a cache group requires a network")),
                (None, _) => None,
            };
            let content =
                RangeReader::new(namespace.clone(), stripes.clone(), origins, group.as_ref().map(CacheGroup::reader));
            let staging = Staging::open(cache.clone(), memory.share_bytes(MemoryUse::Staging)).await;
            let without_cache = || ReadBuffers::new(read_buffer_bytes);
            let interval = self.report_interval.unwrap_or(OPEN_FILES_INTERVAL);
            let read_buffers = cache.as_ref().map_or_else(without_cache, Cache::read_buffers);
            let umask = self.umask.unwrap_or(UMASK_DEFAULT) & 0o777;
            let pins = cache.clone().map(|cache| PinManager::start(cache, pins, namespace.clone(), catalogs.clone()));
            let records =
                RecordOrders::new(content.clone(), cache.clone(), read_buffers.clone(), memory.sample_bytes());
            let inner = Arc::new_cyclic(|client: &Weak<Inner>| Inner {
                orders: Orders::start(
                    Arc::new(ReadSources {
                        content: content.clone(),
                        stripes: stripes.clone(),
                        cache: cache.clone(),
                        catalogs,
                        records: Arc::new(records),
                        pieces: SharedPieces::new(read_buffers.clone()),
                        retry_timeout: self.retry_timeout.clone(),
                        caches_metadata: !self.is_without_metadata_cache,
                        client: client.clone(),
                    }),
                    pins,
                ),
                writing: Writing::new(stripes.clone(), staging, memory),
                namespace,
                content,
                root,
                stripes,
                creator: FileCreator { owner: self.owner.unwrap_or_else(process), umask },
                memory,
                read_buffers,
                open: SerialMutex::default(),
                credits: super::WriteCredits::default(),
                unstored: super::UnstoredFiles::default(),
                filler,
                cache,
                group,
                recovery,
                requests,
                retry_timeout: self.retry_timeout,
                queue: OnceLock::new(),
                witness: OnceLock::new(),
                reporter: OpenFileReporter::start(client.clone(), interval),
                retries: repeat(client.clone(), RETRY_INTERVAL, retry),
                connection: connection.map(|connection| connection.reporting_writes_of(client.clone())),
            });
            let client = Client::of(inner);
            client.vfs().note_inherited_losses();
            Ok(client)
        })
    }
}

#[doc(hidden)]
impl ClientBuilder {
    /// The number of the [directory](ClientBuilder::directory), which may have another name by now.
    #[must_use]
    pub fn root(mut self, ino: InodeId) -> Self {
        self.root = Some(ino);
        self
    }

    /// A later generation changes nothing before [`Vfs::take_over`](super::Vfs::take_over).
    #[must_use]
    pub fn identity(mut self, identity: ClientIdentity) -> Self {
        self.identity = Some(identity);
        self
    }

    /// Takes the settings that it lacks from a job. With a directory, that includes a cache there, and its group.
    /// Fails if the size of the directory's disk cannot be read.
    pub fn for_job(mut self, job: &JobSettings, cache_dir: Option<PathBuf>) -> Result<Self> {
        self.retry_timeout.default_to(job.retry_timeout);
        if job.memory.is_some() {
            self.memory.get_or_insert(MemorySize::budget(job.memory));
        }
        let Some(dir) = cache_dir else { return Ok(self) };
        let cache = job.cache_in(dir)?;
        if let Some(group) = job.group.as_ref().filter(|_| self.group.is_none()) {
            let options = group.options(cache.max_bytes);
            options.owner_bytes(Some(cache.max_bytes)).context(|| GROUP_SIZE_VARIABLE)?;
            self.group = Some(options);
        }
        self.cache = Some(if self.has_default_cache { cache.shared() } else { cache });
        Ok(self)
    }

    /// Continues a mount. The [retry timeout](ClientBuilder::patience) applies only after the first connection.
    #[must_use]
    pub fn taking_over(mut self, takeover: Takeover) -> Self {
        self.takeover = Some(takeover);
        self
    }

    /// Reports a lost write-back queue also if the disk of the cache has lost its dirty marker.
    #[must_use]
    pub fn mark_mirror(mut self, mirror: &'static dyn MarkMirror) -> Self {
        self.mark_mirror = Some(mirror);
        self
    }

    /// The files are the listing of one URL, and there are no storage nodes.
    #[must_use]
    pub fn for_bucket_listing(mut self) -> Self {
        self.origins.is_bucket_listing = true;
        self.without_filling()
    }
}

impl Client {
    /// Gives a connected client the retry timeout of its job, unless it has one.
    pub(crate) fn wait_as_job(&self) -> Result<()> {
        if self.inner.connection.is_some() && self.inner.retry_timeout.limit().is_none() {
            self.inner.retry_timeout.default_to(JobSettings::timeout_from_env()?);
        }
        Ok(())
    }

    /// Whether its token has a scope. The answer changes when its credentials are replaced.
    #[doc(hidden)]
    pub fn is_scoped(&self) -> bool {
        self.stripes().is_scoped()
    }
}

/// Opens the cache, and what lies in its directory: writes saved for recovery, and pins. It leaves `owner_bytes` of its
/// size to a cache group. Blocks on the disk.
fn open_cache(
    mut cache: CacheBuilder,
    owner_bytes: u64,
    cluster: ClusterId,
    is_tolerated: impl Fn(&Path, &Error) -> bool,
    mirror: Option<&'static dyn MarkMirror>,
) -> Result<(Cache, RecoveryStore, Vec<PinnedPath>, u64)> {
    let shared_root = cache.is_shared.then(|| cache.dir.clone());
    let limit_bytes = cache.max_bytes;
    cache.max_bytes -= owner_bytes;
    let cache = cache.source_id(cluster.0).open_or_disable(is_tolerated)?;
    let recovery = RecoveryStore::open(&cache, limit_bytes, cluster, mirror);
    // Of the processes that share a limit, only the first serves the group.
    let served_bytes = if shared_root.is_none_or(|root| root == cache.dir()) { owner_bytes } else { 0 };
    if !cache.owns_dir() {
        return Ok((cache, recovery, Vec::new(), served_bytes));
    }
    let shards = if served_bytes == 0 { remove_group_shards(cache.dir()) } else { Ok(()) };
    if let Err(error) = shards.and(staging::remove_leftovers(&cache.dir().join("staging"))) {
        tracing::warn!("files of an earlier process stay in the cache directory: {error}");
    }
    let pins = cache.pins();
    Ok((cache, recovery, pins, served_bytes))
}

async fn retry(client: Arc<Inner>) {
    let health = client.writing.staging.health.clone();
    client.content.origins().damaged().follow_marks().await;
    Client::of(client.clone()).mark_discarded().await;
    Client::of(client).vfs().send_marks().await;
    if health.is_disabled() {
        let probed = health.clone();
        let probe = move || {
            probed.probe_when_due();
            Ok(())
        };
        // A disk that hangs stays disabled.
        health.run(probe).await.ok();
    }
}
