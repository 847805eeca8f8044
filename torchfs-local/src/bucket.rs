//! [`LocalBucket`]: the objects at a URL as read-only files, without a cluster.
//!
//! It is a lazy import into a private metadata node, with no storage nodes. Clients get only a complete listing.

use crate::LocalCluster;
use futures::future::BoxFuture;
use std::fs::File;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use torchfs_core::cache::{Cache, CacheBuilder};
use torchfs_core::{Client, ClientBuilder, ClientId, Error, ErrorKind, IoContext, Progress, Result};
use torchfs_objects::{Access, ObjectSource, ObjectUrl};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::lock_file::{LOCK_FILE, lock_directory};
use torchfs_protocol::security::{ClientAccess, Keyring, KnownCluster, Role, Subject, TlsCredentials, TokenId};
use torchfs_protocol::{IfFound, private_dir};
use torchfs_transfer::{Exclusions, import_listing};

/// The entries of the directory of a bucket.
const CACHE: &str = "cache";
const NAMES: &str = "names";

/// The entries of [`NAMES`]: the data directory of the node, the keyring of clients, and the id of a complete listing.
const NODE: &str = "node";
const READER: &str = "reader";
const LISTED: &str = "listed";

/// The locks of the node and its databases are at most this far below [`NAMES`].
const LOCK_DEPTH_MAX: usize = 4;

/// The options of [`LocalBucket::open`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct BucketOptions {
    /// The server and the credentials, for the listing and for all reads.
    pub access: Access,
    /// Patterns of the keys to leave out, with the rules of `.gitignore`.
    pub exclude: Vec<String>,
    /// Its `files` count the objects that are listed so far.
    pub progress: Arc<Progress>,
}

/// The objects at a URL as read-only files, as they were listed. It owns a metadata node in this process, so keep it as
/// long as its clients.
///
/// ```no_run
/// use torchfs_local::{BucketOptions, LocalBucket};
///
/// # async fn run() -> torchfs_core::Result<()> {
/// let bucket = LocalBucket::open("s3://datasets/train", "/nvme/train", BucketOptions::default()).await?;
/// let client = bucket.client().await?;
/// let labels = client.read_file("/labels.csv").await?;
/// # bucket.shutdown().await
/// # }
/// ```
#[derive(Debug)]
pub struct LocalBucket {
    node: LocalCluster,
    directory: PathBuf,
    access: Access,
    listing_id: String,
    refused: Vec<(String, Error)>,
    /// Released after the node has stopped.
    _lock: File,
}

impl LocalBucket {
    /// Lists the objects at any URL that a [lazy import](torchfs_transfer::import_lazy) takes. `directory` gets their
    /// names and the cache. The next call with it lists again, and keeps the cached bytes of unchanged objects.
    ///
    /// An object that is archived or denied is a file whose reads fail: see [`LocalBucket::refused`].
    ///
    /// # Errors
    /// - `NotFound` if there are no objects, and other errors of the listing
    /// - the error of an object that cannot be a file and is not [excluded](BucketOptions::exclude), or if none can be read
    /// - `Exists` if another handle uses the directory, and `InvalidInput` if it has other files
    pub async fn open(url: &str, directory: impl AsRef<Path>, options: BucketOptions) -> Result<LocalBucket> {
        Self::open_boxed(ObjectUrl::parse(url)?, directory.as_ref().to_owned(), options).await
    }

    fn open_boxed(url: ObjectUrl, directory: PathBuf, options: BucketOptions) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let exclusions = Exclusions::new(&options.exclude)?;
            let (source, object) = ObjectSource::locate(&url, &options.access).await?;
            let mut bucket = Self::start(directory, options.access, None).await?;
            let mark = bucket.directory.join(NAMES).join(LISTED);
            private_dir::remove_file(&mark)?;

            let importer = bucket.node.client().await?;
            // An earlier version would only take space.
            importer.set_retention("/", Some(Duration::ZERO)).await?;
            bucket.refused = import_listing(&importer, &source, object, exclusions, options.progress).await?;
            std::fs::write(&mark, &bucket.listing_id).io(|| format!("create {}", mark.display()))?;
            Ok(bucket)
        })
    }

    /// Without an id, it prepares a new listing.
    fn start(directory: PathBuf, access: Access, listing_id: Option<String>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let directory = std::path::absolute(&directory).io(|| directory.display().to_string())?;
            let locked = directory.clone();
            let lock = blocking(move || lock_names(&locked)).await;
            // Also without the lock, which may be that of another mount.
            if let Some(id) = &listing_id {
                check_listing(&directory, id)?;
            }
            let _lock = lock?;
            let listing_id = listing_id.unwrap_or_else(|| ClientId::random().to_string());
            let names = directory.join(NAMES);
            let node = start_node(&names).await.map_err(|error| match error.kind() {
                ErrorKind::NoSpace => error.context(format!("open {}", names.display())),
                _ => error.context(format!("open {} (if it is damaged, remove it and list again)", names.display())),
            })?;
            Ok(LocalBucket { node, directory, access, listing_id, refused: Vec::new(), _lock })
        })
    }

    /// The URL of each file that the listing could not read, and the reason. For a list of URLs, it has their keys.
    pub fn refused(&self) -> &[(String, Error)] {
        &self.refused
    }

    /// A new client with a cache of the default size. Changes fail with `PermissionDenied`.
    ///
    /// # Errors
    /// See [`ClientBuilder::connect`].
    pub async fn client(&self) -> Result<Client> {
        self.client_builder().cache(self.cache()).connect().await
    }

    /// A builder for clients, without a cache so far.
    #[must_use]
    pub fn client_builder(&self) -> ClientBuilder {
        self.connecting(Client::builder())
    }

    /// The cache in the directory of the bucket, for [`ClientBuilder::cache`].
    #[must_use]
    pub fn cache(&self) -> CacheBuilder {
        Cache::builder(Self::cache_dir(&self.directory))
    }

    /// Stops the metadata node, and releases the directory. Dropping the handle loses nothing either.
    pub async fn shutdown(self) -> Result<()> {
        self.node.shutdown().await
    }
}

#[doc(hidden)]
impl LocalBucket {
    /// Names this listing. Each [`LocalBucket::open`] makes a new one.
    pub fn listing_id(&self) -> &str {
        &self.listing_id
    }

    /// Continues with a listing in a directory, and sends no request to the bucket.
    /// Fails with `Conflict` if the directory has lost that listing.
    pub async fn reopen(directory: &Path, listing_id: &str, access: Access) -> Result<LocalBucket> {
        Self::start(directory.to_owned(), access, Some(listing_id.to_owned())).await
    }

    /// [Reopens](Self::reopen) the directory of a killed mount. That process keeps its locks as long as one of its
    /// threads waits in the kernel, for a request that only its successor can answer.
    pub async fn take_over(directory: &Path, listing_id: &str, access: Access) -> Result<LocalBucket> {
        match Self::reopen(directory, listing_id, access.clone()).await {
            Err(error) if error.kind() == ErrorKind::Exists => replace_locks(&directory.join(NAMES), LOCK_DEPTH_MAX)?,
            reopened => return reopened,
        }
        Self::reopen(directory, listing_id, access).await
    }

    /// Where the [cache](Self::cache) is, before the bucket is open.
    pub fn cache_dir(directory: &Path) -> PathBuf {
        directory.join(CACHE)
    }

    /// Makes a builder without addresses one of this bucket.
    #[must_use]
    pub fn connecting(&self, builder: ClientBuilder) -> ClientBuilder {
        let keyring = Keyring::at(self.directory.join(NAMES).join(READER));
        let builder = builder.metadata_addrs(self.node.meta_addrs()).keyring(keyring);
        builder.origin_access(self.access.clone()).for_bucket_listing()
    }

    /// Waits until the metadata node fails, as when its disk does.
    pub async fn wait_for_failure(&self) -> Error {
        self.node.wait_for_failure().await.context(format!("the names in {}", self.directory.display()))
    }
}

/// Creates and locks [`NAMES`], and removes what an interrupted first start has left there. Blocks the thread.
fn lock_names(directory: &Path) -> Result<File> {
    let names = directory.join(NAMES);
    for (path, known) in [(directory, &[CACHE, NAMES][..]), (&names, &[NODE, READER, LISTED, LOCK_FILE])] {
        private_dir::make_private(path)?;
        if let Some(other) = private_dir::foreign_entry(path, |name| known.iter().any(|known| name == *known))? {
            let message = format!("{} has other files, such as {other}: use an empty or new directory", path.display());
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        private_dir::restrict(path)?;
    }
    let lock = lock_directory(&names)?;
    if !names.join(READER).exists() {
        private_dir::remove_file(&names.join(LISTED))?;
        std::fs::remove_dir_all(names.join(NODE)).io(|| format!("clear {}", names.display())).if_found()?;
    }
    Ok(lock)
}

/// No process of a mount has the lock between its listing and its server, or between two servers. Another mount may list then.
fn check_listing(directory: &Path, id: &str) -> Result<()> {
    if private_dir::read_text(&directory.join(NAMES).join(LISTED))?.is_some_and(|listed| listed == id) {
        return Ok(());
    }
    let message = format!(
        "the listing in {} is gone: another mount at this place may have replaced it; give each its own --cache-dir",
        directory.display()
    );
    Err(Error::new(ErrorKind::Conflict, message))
}

/// Starts the node, and saves new read-only credentials for it.
async fn start_node(names: &Path) -> Result<LocalCluster> {
    let builder = LocalCluster::builder().data_dir(names.join(NODE)).metas(1).stores(0);
    let node = match builder.clone().start().await {
        // Another program has taken its port since the last start.
        Err(error) if error.os_error() == Some(rustix::io::Errno::ADDRINUSE.raw_os_error()) => {
            let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|listener| listener.local_addr());
            builder.listen(free.io(|| "find a free port")?).start().await?
        }
        started => started?,
    };
    let missing = || Error::new(ErrorKind::NotFound, "the metadata node has no certificate authority");
    let authority = node.authority()?.ok_or_else(missing)?;
    let role = Role::Client(ClientAccess::ReadOnly);
    let subject = Subject { cluster: authority.cluster(), role, token: TokenId::NONE };
    let credentials = TlsCredentials::issued_by(&authority, &subject)?;
    Keyring::at(names.join(READER)).save(&KnownCluster { credentials, metadata_addrs: node.meta_addrs() })?;
    Ok(node)
}

/// Puts an unlocked file in the place of each lock below a directory.
fn replace_locks(directory: &Path, depth: usize) -> Result<()> {
    for path in private_dir::list(directory)? {
        if path.ends_with(LOCK_FILE) {
            private_dir::replace_file(&path, &path.with_extension("new"), b"")?;
        } else if depth > 1 && path.is_dir() {
            replace_locks(&path, depth - 1)?;
        }
    }
    Ok(())
}
