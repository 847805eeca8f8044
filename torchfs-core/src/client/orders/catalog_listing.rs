//! Builds the [`Catalog`] of a [`Scope`]: a whole tree, or a set of single directories.
//!
//! Each directory is listed once with the locations of its files, instead of one lookup for each entry of an order. A
//! directory in a snapshot comes from the snapshot's index, if there is one. If that index is damaged or deleted, the
//! scope is listed from metadata. A catalog that is still valid is reused.

use super::Orders;
use crate::client::frozen::{FrozenDirectories, IndexedFolders};
use crate::client::tables::catalog::source::{CatalogSource, DirectoryStamp, QUESTIONS_AT_A_TIME, Scope};
use crate::client::tables::catalog::{Catalog, Catalogs};
use crate::client::tables::file_table::{FileTable, FileTableBuilder, check_files, prefix_of};
use crate::credentials::UserCredentials;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::namespace::{Namespace, TreePages, shown};
use crate::remote_path::RemotePath;
use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use tokio::sync::Mutex as AsyncMutex;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{Attr, DirEntry, FileKind};
use torchfs_protocol::settings::LIST_ENTRIES_MAX;

impl Orders {
    /// Returns a catalog of all files in the scope that `reader` may read. Reuses an existing catalog if nothing has
    /// changed. Fails with `TooLarge` for too many files. [`Scope::Tree`] also fails if the directory does not exist.
    pub(super) async fn catalog(&self, scope: Scope, reader: &UserCredentials) -> Result<Arc<Catalog>> {
        let namespace = self.sources.namespace();
        if let Some(current) = self.catalogs.current(namespace, &scope, reader).await {
            return Ok(current);
        }
        list_catalog(namespace, &self.catalogs, Some(&self.frozen), scope, reader).await
    }
}

/// Like [`Orders::catalog`], but always lists the files again. This also finds files that changed while their
/// directories did not. It reads the indexes of snapshots only with `frozen`.
pub(super) fn list_catalog<'a>(
    namespace: &'a Namespace,
    catalogs: &'a Catalogs,
    frozen: Option<&'a FrozenDirectories>,
    scope: Scope,
    reader: &'a UserCredentials,
) -> BoxFuture<'a, Result<Arc<Catalog>>> {
    Box::pin(async move {
        let token = namespace.token();
        let (source, table) = match CatalogSource::list(namespace, frozen, scope.clone(), reader).await {
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Stale | ErrorKind::DataLoss) => {
                tracing::warn!("the files of an order are listed without an index: {error}");
                CatalogSource::list(namespace, None, scope, reader).await?
            }
            listed => listed?,
        };
        Ok(catalogs.add(blocking(move || Catalog::new(table, Some(source), token)).await?))
    })
}

impl CatalogSource {
    /// Lists a scope, from the indexes of snapshots if `frozen` is given. Missing directories count as empty,
    /// except the root of a tree. The pages of other directories also fill the cache of metadata, for the opens of a mount.
    async fn list(
        namespace: &Namespace,
        frozen: Option<&FrozenDirectories>,
        scope: Scope,
        reader: &UserCredentials,
    ) -> Result<(Self, Arc<FileTable>)> {
        let (named, below, other_entries, trees) = Default::default();
        let mut source =
            CatalogSource { scope: scope.clone(), reader: reader.clone(), named, below, other_entries, trees };
        let mut indexed = frozen.map(|frozen| IndexedFolders::new(frozen, reader));
        let mut builder = FileTableBuilder::new(InodeId::ROOT, Vec::new()).readable_by(reader.clone());
        match scope {
            Scope::Tree(path) => {
                let top = source.find_directory(namespace, &path).await.context(|| shown(&path))?;
                let is_indexed = match indexed.as_mut().filter(|_| top.is_frozen()) {
                    Some(indexed) => indexed.take_tree(&path).await?,
                    None => false,
                };
                if !is_indexed {
                    let table = source.list_tree(namespace, path, top).await?;
                    return Ok((source, Arc::new(table)));
                }
            }
            Scope::Folders(paths) => builder = source.list_folders(namespace, paths, indexed.as_mut(), builder).await?,
        }
        builder.find_hashes(namespace).await?;
        let (table, trees) = match indexed {
            Some(indexed) => indexed.finish(builder).await?,
            None => (Arc::new(blocking(move || Ok(builder.finish())).await?), Vec::new()),
        };
        for tree in trees {
            source.named.push((tree.prefix().to_vec(), Some((&tree.root).into())));
            source.trees.push(tree);
        }
        Ok((source, table))
    }

    async fn list_tree(&mut self, namespace: &Namespace, path: Vec<u8>, top: Attr) -> Result<FileTable> {
        let pages = TreePages::with_extents(namespace, &top, RemotePath::new(&path));
        let mut pages = pages.with_page_entries(LIST_ENTRIES_MAX as u32);
        let mut builder = FileTableBuilder::new(top.ino, prefix_of(&path)).readable_by(self.reader.clone());
        self.named.push((path, Some((&top).into())));
        while let Some(page) = builder.next_page(&mut pages).await? {
            let directories = page.listing.entries.iter().filter(|entry| entry.attr.kind == FileKind::Directory);
            self.below.extend(directories.map(|entry| DirectoryStamp::from(&entry.attr)));
            builder.add(page)?;
            check_files(builder.count())?;
        }
        builder.find_hashes(namespace).await?;
        blocking(move || Ok(builder.finish_without_paths())).await
    }

    async fn list_folders(
        &mut self,
        namespace: &Namespace,
        paths: BTreeSet<Vec<u8>>,
        indexed: Option<&mut IndexedFolders<'_>>,
        builder: FileTableBuilder,
    ) -> Result<FileTableBuilder> {
        let (found, indexed, this) = (Mutex::new((builder, HashSet::new())), AsyncMutex::new(indexed), &*self);
        let list = |path: Vec<u8>| this.list_folder(namespace, path, &indexed, &found).boxed();
        let named: Vec<_> =
            stream::iter(paths).map(list).buffer_unordered(QUESTIONS_AT_A_TIME).try_collect().boxed().await?;
        let (builder, other_entries) = found.into_inner();
        (self.named, self.other_entries) = (named.into_iter().flatten().collect(), other_entries);
        Ok(builder)
    }

    /// Adds the files of a directory to a table, and the paths of its other entries to a set. `None` if an index has it.
    async fn list_folder(
        &self,
        namespace: &Namespace,
        path: Vec<u8>,
        indexed: &AsyncMutex<Option<&mut IndexedFolders<'_>>>,
        found: &Mutex<(FileTableBuilder, HashSet<Vec<u8>>)>,
    ) -> Result<Option<(Vec<u8>, Option<DirectoryStamp>)>> {
        use ErrorKind::{InvalidInput, NameTooLong, NotDirectory, NotFound, PermissionDenied, Stale};
        let prefix = prefix_of(&path);
        if indexed.lock().await.as_mut().and_then(|indexed| indexed.take_known(&prefix)) == Some(true) {
            return Ok(None);
        }
        let attr = match self.find_directory(namespace, &path).await.map_err(|error| (error.kind(), error)) {
            Err((NotFound | NotDirectory | PermissionDenied | InvalidInput | NameTooLong, _)) => {
                return Ok(Some((path, None)));
            }
            attr => attr.map_err(|(_, error)| error)?,
        };
        if attr.is_frozen()
            && let Some(indexed) = &mut *indexed.lock().await
            && indexed.take(&prefix).await?
        {
            return Ok(None);
        }
        let mut pages = namespace.list(attr.ino).with_extents();
        let directory = found.lock().0.add_directory(attr.ino, None, prefix.clone());
        loop {
            let page = match pages.next_page().await {
                // The directory was removed after it was found.
                Err(error) if matches!(error.kind(), NotFound | Stale) => return Ok(Some((path, None))),
                page => page?,
            };
            let Some(mut page) = page else { return Ok(Some((path, Some((&attr).into())))) };
            self.follow_links(namespace, &prefix, &mut page.entries).await;
            let (builder, other_entries) = &mut *found.lock();
            let others = page.entries.iter().filter(|entry| entry.attr.kind != FileKind::File);
            other_entries.extend(others.map(|entry| [&prefix, entry.name.as_bytes()].concat()));
            builder.add_files(directory, page)?;
            check_files(builder.count())?;
        }
    }

    /// Gives links the attributes of their targets, because datasets follow them. One that leads nowhere stays a link.
    async fn follow_links(&self, namespace: &Namespace, prefix: &[u8], entries: &mut [DirEntry]) {
        let mut links: Vec<_> = entries.iter_mut().filter(|entry| entry.attr.kind == FileKind::Symlink).collect();
        for some in links.chunks_mut(QUESTIONS_AT_A_TIME) {
            let paths: Vec<_> = some.iter().map(|link| [prefix, link.name.as_bytes()].concat()).collect();
            let targets = join_all(paths.iter().map(|path| namespace.find(&self.reader, path))).await;
            for (link, target) in some.iter_mut().zip(targets) {
                if let Ok(target) = target {
                    link.attr = target;
                }
            }
        }
    }

    /// A directory of the scope. The reader needs no permission to list one whose files it names itself.
    async fn find_directory(&self, namespace: &Namespace, path: &[u8]) -> Result<Attr> {
        let (reader, attr) = (&self.reader, namespace.find(&self.reader, path).await?);
        if attr.kind != FileKind::Directory {
            return Err(Error::new(ErrorKind::NotDirectory, "this is not a directory"));
        }
        let is_open = reader.may_search(&attr) && (matches!(self.scope, Scope::Folders(_)) || reader.may_read(&attr));
        let denied = || Error::new(ErrorKind::PermissionDenied, "the directory may not be read");
        is_open.then_some(attr).ok_or_else(denied)
    }
}
