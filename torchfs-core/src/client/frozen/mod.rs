//! [`FrozenDirectory`]: a dataset in a snapshot. It is immutable, so its listing and index are cached without a lease
//! or invalidations, and shared by all readers of a client.
//!
//! Only the meaning of its path can change, when the snapshot is removed or replaced. A reader that names the inode of
//! the directory is *bound* to it: it never gets the files of another snapshot, and fails with `Stale` once the path
//! leads elsewhere. That is checked every [`CHECK_INTERVAL`]. For other readers, the path is resolved each time.

mod folders;
mod index;
mod view;

pub(super) use folders::IndexedFolders;
pub use view::{DatasetView, ViewRow};

use crate::client::batch::{BatchReader, ReadSources};
use crate::client::tables::file::BatchFile;
use crate::client::tables::file_listing::DatasetListing;
use crate::client::tables::found::FoundFile;
use crate::client::tables::kept::{IDLE_MAX, LastRead, trim};
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::namespace::{Namespace, plain, shown};
use crate::policy::DataFile;
use crate::snapshot_index::{IndexView, Selection, SelectionKind, TreeSummary};
use futures::future::BoxFuture;
use index::OpenIndex;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{FROZEN_VERSION, FileKind};
use torchfs_protocol::security::TokenId;

/// Time between two requests that ask whether the path of a bound reader still leads to its snapshot.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A batch waits this long for the answer. Its bytes are right in any case.
const CHECK_DEADLINE: Duration = Duration::from_secs(1);

/// A new dataset gets a listing or an index that is younger. Compaction may have moved files since, and indexes are replaced.
const SHARED_AGE_MAX: Duration = Duration::from_secs(600);

/// A directory in a snapshot, under one path and for one token.
#[derive(Debug)]
pub struct FrozenDirectory {
    /// Its path as a prefix: empty, or with a `/` at its end only.
    root: Vec<u8>,
    ino: InodeId,
    token: Option<TokenId>,
    opened: Instant,
    read: LastRead,
    /// When its path last led to it. `None` makes the next reader ask.
    checked: Mutex<Option<Instant>>,
    /// Held while metadata is asked for the index, so that all ranks share the answer.
    turn: tokio::sync::Mutex<()>,
    found: Mutex<Option<FoundIndex>>,
    listing: OnceCell<DatasetListing>,
    views: Mutex<VecDeque<Arc<DatasetView>>>,
}

#[derive(Clone, Debug)]
struct FoundIndex {
    snapshot_id: String,
    asked: Instant,
    /// An error says why an index cannot be used.
    index: Option<Result<Arc<OpenIndex>>>,
}

/// The directories of a client, the one that was asked for last at the end.
#[derive(Debug)]
pub(super) struct FrozenDirectories {
    sources: Arc<ReadSources>,
    lines: index::RecentLines,
    kept: Mutex<VecDeque<Arc<FrozenDirectory>>>,
}

fn replaced(path: &[u8]) -> Error {
    Error::new(ErrorKind::Stale, "the path no longer leads to the snapshot that the dataset was made of")
        .context(shown(path))
}

/// The directory that a path leads to now, if it is in a snapshot.
async fn frozen_at(namespace: &Namespace, path: &[u8]) -> Result<Option<InodeId>> {
    match namespace.resolve(path).await {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotDirectory) => Ok(None),
        resolved => Ok(resolved?.attr.filter(|it| it.kind == FileKind::Directory && it.is_frozen()).map(|it| it.ino)),
    }
}

impl FoundIndex {
    fn usable(&self) -> Option<&Arc<OpenIndex>> {
        self.index.as_ref()?.as_ref().ok()
    }

    fn is_broken(&self) -> bool {
        self.usable().is_some_and(|index| index.is_broken())
    }
}

impl FrozenDirectory {
    /// The inode of the directory.
    pub fn ino(&self) -> InodeId {
        self.ino
    }

    /// [`SnapshotInfo::id`](crate::meta::SnapshotInfo::id).
    pub fn snapshot_id(&self) -> String {
        self.found.lock().as_ref().map(|found| found.snapshot_id.clone()).unwrap_or_default()
    }

    /// What its index says, or why that cannot be used. `None` if it has none.
    pub fn summary(&self) -> Option<Result<TreeSummary>> {
        let index = self.found.lock().as_ref()?.index.clone()?;
        Some(index.map(|index| index.head.summary(self.ino)))
    }

    /// Whether it has an index that answers lookups.
    pub(super) fn has_attributes(&self) -> bool {
        self.index().is_some_and(|index| index.head.attributes.is_some())
    }

    fn index(&self) -> Option<Arc<OpenIndex>> {
        self.found.lock().as_ref()?.usable().cloned()
    }

    /// Asks metadata, unless it has an index or was asked after `since`.
    async fn find_index(&self, frozen: &FrozenDirectories, since: Instant) -> Result<()> {
        let _turn = self.turn.lock().await;
        let is_known = |found: &FoundIndex| found.asked > since || (found.usable().is_some() && !found.is_broken());
        if self.found.lock().as_ref().is_some_and(is_known) {
            return Ok(());
        }
        let asked = Instant::now();
        let answer = frozen.sources.namespace().session().snapshot_index(self.ino).await?;
        let index = match answer.file {
            None => None,
            Some((attr, content)) => Some(match frozen.open_index(attr.ino) {
                Some(shared) => Ok(shared),
                None => OpenIndex::open(&frozen.sources, &self.root, attr, content).await,
            }),
        };
        let index = index.map(|index| index.and_then(|index| index.with_directory(self.ino)));
        match &index {
            Some(Err(error)) if error.kind().is_transient() => return Err(error.clone()),
            Some(Err(error)) => tracing::warn!("{} is listed without its index: {error}", shown(&self.root)),
            _ => {}
        }
        self.views.lock().clear();
        *self.found.lock() = Some(FoundIndex { snapshot_id: answer.id, asked, index });
        Ok(())
    }

    /// See [`FrozenDirectory::confirm`].
    pub(super) async fn check_bound(&self, frozen: &FrozenDirectories) -> Result<()> {
        let is_broken = self.found.lock().as_ref().is_some_and(FoundIndex::is_broken);
        if is_broken {
            *self.checked.lock() = None;
        }
        self.check(frozen).await?;
        if is_broken { Box::pin(self.find_index(frozen, Instant::now())).await } else { Ok(()) }
    }

    /// Fails with `Stale` if its path has stopped leading to it.
    async fn check(&self, frozen: &FrozenDirectories) -> Result<()> {
        let (now, path) = (Instant::now(), plain(&self.root));
        self.read.note();
        let before = {
            let mut checked = self.checked.lock();
            if checked.is_some_and(|checked| now < checked + CHECK_INTERVAL) {
                return Ok(());
            }
            // Other batches continue meanwhile, unless an earlier check has failed.
            checked.as_mut().map(|checked| std::mem::replace(checked, now))
        };
        let failure = match timeout(CHECK_DEADLINE, frozen_at(frozen.sources.namespace(), &path)).await {
            Ok(Ok(found)) if found != Some(self.ino) => replaced(&path),
            Ok(Err(error)) if !error.kind().is_transient() => error.context(shown(&path)),
            _ => {
                if before.is_none() {
                    *self.checked.lock() = Some(now);
                }
                return Ok(());
            }
        };
        *self.checked.lock() = None;
        Err(failure)
    }

    /// See [`FrozenDirectory::listing`].
    pub(super) fn list<'a>(&'a self, frozen: &'a FrozenDirectories) -> BoxFuture<'a, Result<DatasetListing>> {
        let list = async || {
            let listing = match self.view(Selection { of: SelectionKind::Files, suffixes: None }).await? {
                Some(view) => view.listing(frozen).await.context(|| shown(&self.root))?,
                None => DatasetListing::list(frozen.sources.namespace(), &self.root).await?,
            };
            if listing.table.root_inode() == self.ino { Ok(listing) } else { Err(replaced(&self.root)) }
        };
        Box::pin(async move {
            let listing = self.listing.get_or_try_init(list).await?.clone();
            frozen.trim();
            Ok(listing)
        })
    }

    /// Some of its rows. `None` without an index, and if the index cannot tell which they are.
    pub fn view(&self, selection: Selection) -> BoxFuture<'_, Result<Option<Arc<DatasetView>>>> {
        Box::pin(async move {
            let known = || self.views.lock().iter().find(|known| known.view.selection == selection).cloned();
            if let Some(known) = known() {
                return Ok(Some(known));
            }
            let _turn = self.turn.lock().await;
            let (None, Some(index)) = (known(), self.index()) else { return Ok(known()) };
            let (head, ino, selection) = (index.head.clone(), self.ino, selection.clone());
            let Some(view) = blocking(move || Ok(IndexView::new(head, ino, selection))).await? else { return Ok(None) };
            let view = Arc::new(DatasetView::new((self.ino, self.root.clone()), index, view));
            let mut views = self.views.lock();
            let mut places = 1..IDLE_MAX;
            views.retain(|other| other.is_announced() || places.next().is_some());
            views.push_front(view.clone());
            Ok(Some(view))
        })
    }

    /// See [`FrozenDirectory::open_batch`].
    pub(super) fn open_files<'a>(
        &'a self,
        frozen: &'a FrozenDirectories,
        paths: Vec<&'a [u8]>,
    ) -> BoxFuture<'a, Result<BatchReader>> {
        Box::pin(async move {
            let table = self.list(frozen).await?.table;
            let missing = |path: &[u8]| {
                Error::new(ErrorKind::NotFound, "no such file").context(shown(&[&self.root[..], path].concat()))
            };
            let find = |path| {
                table.find_path(path).map(|number| FoundFile::Row(table.clone(), number)).ok_or_else(|| missing(path))
            };
            Ok(frozen.sources.open_whole(paths.into_iter().map(find)))
        })
    }

    fn relative<'a>(&self, path: &'a [u8]) -> Option<&'a [u8]> {
        path[path.iter().take_while(|&&byte| byte == b'/').count()..].strip_prefix(&self.root[..])
    }
}

impl FrozenDirectories {
    pub fn new(sources: Arc<ReadSources>) -> Self {
        FrozenDirectories { sources, lines: Mutex::default(), kept: Mutex::default() }
    }

    /// The directory at a path, if it is in a snapshot. With `bound`, it fails with `Stale` unless it has that inode.
    pub fn open<'a>(
        &'a self,
        path: &'a [u8],
        bound: Option<InodeId>,
    ) -> BoxFuture<'a, Result<Option<Arc<FrozenDirectory>>>> {
        Box::pin(async move {
            let mut root = plain(path).into_owned();
            let asked = Instant::now();
            root.extend((!root.is_empty()).then_some(b'/'));
            let token = self.sources.namespace().token();
            if let Some(known) = bound.and_then(|ino| self.find(&root, ino, token))
                && known.found.lock().as_ref().is_some_and(|found| !found.is_broken())
            {
                return known.check(self).await.map(|()| Some(known.clone()));
            }
            let ino = frozen_at(self.sources.namespace(), plain(path).as_ref()).await.context(|| shown(path))?;
            let found = self.note(root, ino, token);
            if bound.is_some_and(|bound| ino != Some(bound)) {
                return Err(replaced(path));
            }
            if let Some(directory) = &found {
                directory.find_index(self, asked).await.context(|| shown(path))?;
            }
            Ok(found)
        })
    }

    fn all(&self) -> Vec<Arc<FrozenDirectory>> {
        let token = self.sources.namespace().token();
        self.kept.lock().iter().rev().filter(|it| it.token == token).cloned().collect()
    }

    fn find(&self, root: &[u8], ino: InodeId, token: Option<TokenId>) -> Option<Arc<FrozenDirectory>> {
        let mut kept = self.kept.lock();
        let found = kept.iter().position(|it| (&it.root[..], it.ino, it.token) == (root, ino, token));
        let found = found.and_then(|at| kept.remove(at))?;
        kept.push_back(found.clone());
        Some(found)
    }

    /// Records what a path has just led to.
    fn note(&self, root: Vec<u8>, ino: Option<InodeId>, token: Option<TokenId>) -> Option<Arc<FrozenDirectory>> {
        let mut kept = self.kept.lock();
        let known = kept.iter().position(|it| it.root == root).and_then(|at| kept.remove(at));
        let ino = ino?;
        let is_same =
            |it: &Arc<FrozenDirectory>| (it.ino, it.token) == (ino, token) && it.opened.elapsed() < SHARED_AGE_MAX;
        let found = known.filter(is_same).unwrap_or_else(|| {
            let (read, checked, turn, found, listing, views) = Default::default();
            Arc::new(FrozenDirectory {
                root,
                ino,
                token,
                opened: Instant::now(),
                read,
                checked,
                turn,
                found,
                listing,
                views,
            })
        });
        *found.checked.lock() = Some(Instant::now());
        found.read.note();
        kept.push_back(found.clone());
        drop(kept);
        self.trim();
        Some(found)
    }

    fn trim(&self) {
        trim(&mut self.kept.lock(), |it| {
            let is_held = Arc::strong_count(it) > 1
                || it.listing.get().is_some_and(|listing| Arc::strong_count(&listing.table) > 1)
                || it.views.lock().iter().any(|view| view.is_announced());
            (it.listing.get().map_or(0, DatasetListing::count), it.read.table_use(is_held))
        });
    }

    /// The index with this inode, if another directory of its snapshot has it.
    fn open_index(&self, ino: InodeId) -> Option<Arc<OpenIndex>> {
        self.kept.lock().iter().filter_map(|it| it.index()).find(|index| index.ino() == ino && !index.is_broken())
    }

    /// Whether a listing has a file at this path.
    pub fn has_file(&self, path: &[u8]) -> bool {
        let find = |it: &Arc<FrozenDirectory>| it.listing.get()?.table.find_path(it.relative(path)?);
        self.kept.lock().iter().find_map(find).is_some()
    }

    /// Makes the next bound reader of each directory ask metadata.
    pub fn check_again(&self) {
        self.kept.lock().iter().for_each(|it| *it.checked.lock() = None);
    }

    /// The archives at these paths, as far as views of their members know them. They are as old as for a bound reader.
    pub fn archives<'a>(&'a self, paths: &'a [&[u8]]) -> BoxFuture<'a, Vec<Option<BatchFile>>> {
        Box::pin(async move {
            let mut found: Vec<Option<BatchFile>> = paths.iter().map(|_| None).collect();
            for directory in self.all() {
                let view = directory.views.lock().iter().find(|view| view.has_archives()).cloned();
                let Some(view) = view.filter(|_| paths.iter().any(|path| directory.relative(path).is_some())) else {
                    continue;
                };
                if directory.check(self).await.is_ok() {
                    for (path, found) in paths.iter().zip(&mut found).filter(|(_, found)| found.is_none()) {
                        *found = directory.relative(path).and_then(|path| view.archive(self, path));
                    }
                }
            }
            found
        })
    }

    /// Fills in the files that are in listings, and the archives that have their expected versions.
    pub async fn resolve(
        &self,
        (paths, expected): (&[&[u8]], &[Option<DataFile>]),
        found: &mut [Option<FoundFile>],
    ) -> Result<()> {
        if expected.iter().flatten().any(|file| file.key.version == FROZEN_VERSION) {
            for (at, archive) in self.archives(paths).await.into_iter().enumerate() {
                found[at] = archive
                    .filter(|archive| Some(archive.file) == expected[at])
                    .map(FoundFile::from)
                    .or(found[at].take());
            }
        }
        for directory in self.all() {
            let Some(DatasetListing { table, .. }) = directory.listing.get() else { continue };
            let find = |at: usize| Some((at, table.find_path(directory.relative(paths[at])?)?));
            let listed: Vec<_> = (0..paths.len()).filter(|&at| found[at].is_none()).filter_map(find).collect();
            if listed.is_empty() {
                continue;
            }
            directory.read.note();
            // These readers are not bound, and only a lease spares them a request for each batch.
            if self.sources.caches_metadata {
                Box::pin(self.sources.namespace().cache_metadata()).await;
            }
            match Box::pin(frozen_at(self.sources.namespace(), &plain(&directory.root))).await {
                Ok(Some(ino)) if ino == directory.ino => {
                    listed.into_iter().for_each(|(at, number)| found[at] = Some(FoundFile::Row(table.clone(), number)));
                }
                Err(error) if error.kind().is_transient() => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}
