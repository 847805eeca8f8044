//! Warming: fills the disk cache with a tree, or with the files of an order, before any reader starts.
//!
//! This module lists the files in their current versions, and passes them to the cache's prefetcher, where announced
//! orders take precedence. In a cache group, a second task also loads them into the caches of the nodes that own their
//! shards.

use super::Orders;
use super::catalog_listing::list_catalog;
use super::epochs::EpochOrder;
use crate::cache::{self, Cache, CacheCoverage};
use crate::client::tables::catalog::source::Scope;
use crate::client::tables::catalog::{Catalog, Catalogs};
use crate::content::{FileRange, RangeReader};
use crate::credentials::UserCredentials;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::namespace::{Namespace, plain, shown};
use crate::policy::{DataFile, Dataset};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::home_runtime::HomeRuntime;
use torchfs_protocol::meta::FileKind;
use torchfs_protocol::waits::ReadPriority;

/// Files that are brought into a cache group together.
const FILLED_FILES_MAX: usize = 4096;

/// Concurrent metadata requests for them.
const LOOKUPS_MAX: usize = 16;

/// The files to fetch into the cache, and their order.
///
/// ```no_run
/// # use torchfs_core::{Client, WarmOrder};
/// # async fn run(client: &Client) -> torchfs_core::Result<()> {
/// let warming = client.warm(WarmOrder::below("/train")).await?;
/// warming.ended().await;
/// let warmth = warming.warmth();
/// println!("{} of {} files are in the cache", warmth.cached_files, warmth.files);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct WarmOrder {
    path: Vec<u8>,
    order: Option<EpochOrder>,
    reader: UserCredentials,
}

impl WarmOrder {
    /// A file, or all files below a directory in the order of their paths.
    pub fn below(path: impl Into<Vec<u8>>) -> WarmOrder {
        WarmOrder { path: path.into(), order: None, reader: UserCredentials::ROOT }
    }

    /// Restricts the request to the files of an epoch's order, and fetches them in that order.
    #[must_use]
    pub fn in_order_of(mut self, order: EpochOrder) -> WarmOrder {
        self.order = Some(order);
        self
    }

    /// Restricts the request to files that this user may read.
    #[must_use]
    pub fn readable_by(mut self, reader: UserCredentials) -> WarmOrder {
        self.reader = reader;
        self
    }
}

/// A running request to fetch files into the cache. Dropping it stops the request; files that were fetched stay.
#[derive(Debug)]
pub struct Warming {
    warming: cache::Warming,
    home: HomeRuntime,
    selection: WarmSelection,
    /// The task that fills the cache group, and a token that it cancels when it ends.
    group_fill: Option<(AbortOnDropHandle<()>, CancellationToken)>,
}

impl Warming {
    /// The current progress.
    pub fn warmth(&self) -> CacheCoverage {
        let _entered = self.home.enter();
        self.selection.add_to(self.warming.warmth())
    }

    /// Returns when the request is complete: all files are cached, or the rest does not fit or cannot be fetched.
    pub async fn ended(&self) {
        if let Some((_, filled)) = &self.group_fill {
            filled.cancelled().await;
        }
        self.home.finish(self.warming.ended()).await;
    }
}

/// The files of a request.
#[derive(Clone, Debug)]
struct WarmSelection {
    files: Arc<Dataset>,
    order: Option<Vec<u32>>,
    unknown: u64,
    first_unknown: Option<String>,
}

impl WarmSelection {
    /// In the order of paths.
    fn all(FileListing { files, catalog }: FileListing) -> WarmSelection {
        WarmSelection { files, order: catalog.map(|catalog| catalog.in_path_order()), unknown: 0, first_unknown: None }
    }

    fn add_to(&self, warmth: CacheCoverage) -> CacheCoverage {
        CacheCoverage { unknown: self.unknown, first_unknown: self.first_unknown.clone(), ..warmth }
    }
}

impl Orders {
    /// See [`Client::warm`](crate::Client::warm).
    pub(in crate::client) async fn warm(&self, order: WarmOrder) -> Result<Warming> {
        let cache = self.cache_to_warm()?;
        if !self.sources.content.has_group() {
            cache.disk_health().require_in_use()?;
        }
        let mut selection = self.files_of(order).await?;
        let group_fill = self.sources.content.has_group().then(|| {
            let (reader, catalogs) = (self.sources.content.clone(), self.catalogs.clone());
            let filled = CancellationToken::new();
            let (fill, ends) = (fill_group(reader, catalogs, selection.clone()), filled.clone().drop_guard());
            let task = tokio::spawn(ReadPriority::prefetch().scope(async move {
                Box::pin(fill).await;
                drop(ends);
            }));
            (AbortOnDropHandle::new(task), filled)
        });
        let home = self.sources.namespace().home().clone();
        blocking(move || {
            let warming = cache.warm(&selection.files, selection.order.take());
            Ok(Warming { warming, home, selection, group_fill })
        })
        .await
    }

    /// See [`Client::warmth`](crate::Client::warmth).
    pub(in crate::client) async fn warmth(&self, order: WarmOrder) -> Result<CacheCoverage> {
        let cache = self.cache_to_warm()?;
        let mut selection = self.files_of(order).await?;
        blocking(move || {
            let warmth = cache.warmth(&selection.files, selection.order.take());
            Ok(selection.add_to(warmth))
        })
        .await
    }

    fn cache_to_warm(&self) -> Result<Cache> {
        let without = || Error::new(ErrorKind::Unsupported, "warming requires a cache: set a cache directory");
        self.sources.cache.clone().ok_or_else(without)
    }

    async fn files_of(&self, WarmOrder { path, order, reader }: WarmOrder) -> Result<WarmSelection> {
        let is_root = plain(&path).is_empty();
        let below = || list(self.sources.namespace(), &self.catalogs, &path, &reader);
        let Some(order) = order else {
            let listing = below().await?;
            return blocking(move || Ok(WarmSelection::all(listing))).await;
        };
        order.check()?;
        let below = if is_root { None } else { Some(below().await?.files) };
        let (scope, order) = blocking(move || Ok((order.scope(), order))).await?;
        let catalog =
            list_catalog(self.sources.namespace(), &self.catalogs, Some(&self.frozen), scope, &reader).await?;
        blocking(move || {
            let (announced, schedule) = order.resolve(&catalog)?;
            let files = catalog.dataset().clone();
            let is_below = |at: &u32| {
                let key = files.files()[*at as usize].key;
                below.as_ref().is_none_or(|below| below.as_listed(key).is_some())
            };
            let order: Vec<u32> = schedule.order().iter().copied().filter(is_below).collect();
            if order.is_empty() {
                let message =
                    format!("the order has {} files, and none of them is below this path", schedule.order().len());
                return Err(Error::new(ErrorKind::NotFound, message)).context(|| shown(&path));
            }
            Ok(WarmSelection {
                files,
                order: Some(order),
                unknown: announced.unknown + announced.not_files,
                first_unknown: announced.first_unknown.or(announced.first_not_file),
            })
        })
        .await
    }
}

/// Brings files into the cache group, whether or not this machine has them or has space for them.
async fn fill_group(reader: RangeReader, catalogs: Arc<Catalogs>, selection: WarmSelection) {
    let WarmSelection { files, order, .. } = selection;
    let order: Vec<u32> = order.unwrap_or_else(|| (0..files.files().len() as u32).collect());
    let (mut is_done, mut bytes, mut held_bytes) = (vec![false; files.files().len()], 0u64, 0u64);
    for some in order.chunks(FILLED_FILES_MAX) {
        let mut locating: Vec<BoxFuture<'_, Option<FileRange>>> = Vec::new();
        for &at in some {
            let file = files.files()[at as usize];
            if !std::mem::replace(&mut is_done[at as usize], true) && file.bytes > 0 {
                bytes = bytes.saturating_add(file.bytes);
                locating.push(locate(&reader, &catalogs, file).boxed());
            }
        }
        let (mut locating, mut ranges) = (stream::iter(locating).buffered(LOOKUPS_MAX), Vec::new());
        while let Some(range) = locating.next().await {
            ranges.extend(range);
        }
        held_bytes = held_bytes.saturating_add(reader.fill_group(ranges, files.id()).await);
        torchfs_protocol::blocking::yield_now().await;
    }
    reader.note_group_filled(bytes, held_bytes);
}

/// All bytes of a file. `None` if it has changed or metadata fails, so it counts as missing in the group.
async fn locate(reader: &RangeReader, catalogs: &Catalogs, file: DataFile) -> Option<FileRange> {
    if let Some(range) = catalogs.read(reader.namespace(), file.key) {
        return Some(range);
    }
    let content = reader.open(file.key.ino).await.ok().filter(|content| content.key() == file.key)?;
    content.range(0..file.bytes).ok()
}

/// The files at a path at the time of the listing.
#[derive(Clone, Debug)]
pub(super) struct FileListing {
    pub files: Arc<Dataset>,
    /// Set for a directory.
    catalog: Option<Arc<Catalog>>,
}

/// Lists a file, or all files below a directory that `reader` may read, in their current versions.
/// Fails with `InvalidInput` if the path is neither a file nor a directory, and `TooLarge` for too many files.
pub(super) async fn list(
    namespace: &Namespace,
    catalogs: &Catalogs,
    path: &[u8],
    reader: &UserCredentials,
) -> Result<FileListing> {
    let attr = namespace.find(reader, path).await.context(|| shown(path))?;
    match attr.kind {
        FileKind::Directory => {
            let catalog =
                list_catalog(namespace, catalogs, None, Scope::Tree(plain(path).into_owned()), reader).await?;
            Ok(FileListing { files: catalog.dataset().clone(), catalog: Some(catalog) })
        }
        FileKind::File if !reader.may_read(&attr) => {
            Err(Error::new(ErrorKind::PermissionDenied, format!("{}: the file may not be read", shown(path))))
        }
        FileKind::File => {
            let key = FileKey { ino: attr.ino, version: attr.version };
            Ok(FileListing { files: Dataset::new(vec![DataFile { key, bytes: attr.size }])?, catalog: None })
        }
        _ => {
            let message = format!("{} is neither a file nor a directory, so it cannot be cached", shown(path));
            Err(Error::new(ErrorKind::InvalidInput, message))
        }
    }
}

impl FileListing {
    /// An empty list.
    pub fn nothing() -> Result<FileListing> {
        Ok(FileListing { files: Dataset::new(Vec::new())?, catalog: None })
    }

    /// Whether a directory still has the same content, as far as this is known without listing it. Always `false` for a
    /// file.
    pub async fn is_current(&self, namespace: &Namespace) -> bool {
        match &self.catalog {
            Some(catalog) => catalog.is_current(namespace).await,
            None => false,
        }
    }

    /// Makes the next check list the path again.
    pub fn forget_source(&mut self) {
        self.catalog = None;
    }

    /// Whether both lists contain the same files in the same versions.
    pub fn is_same(&self, other: &FileListing) -> bool {
        self.files.files() == other.files.files()
    }
}

#[cfg(test)]
#[path = "warm_test.rs"]
mod tests;
