//! [`OriginGuard`]: fills the lazy files that need an object, before a copy replaces or deletes that object.
//!
//! Metadata knows the object of a file, but not the files of an object. So the first loss of an object begins a walk:
//! through the cluster if the target is one of its origins, and otherwise through the source.

use crate::import::enclosing_origins;
use crate::scratch::ScratchTable;
use futures::FutureExt;
use futures::future::{BoxFuture, try_join_all};
use std::collections::hash_map::{Entry, HashMap};
use tokio::sync::{Mutex, OnceCell};
use torchfs_core::content::origin_record;
use torchfs_core::meta::{DirEntry, FileKind, OriginId, OriginObjectId, OriginRecord};
use torchfs_core::namespace::{TreePage, TreePages, TreeRoot};
use torchfs_core::{Client, Context, Error, ErrorKind, IfFound, InodeId, RemotePath, Result};
use torchfs_objects::{Access, ObjectSource, ObjectUrl};

/// The inodes and paths of the files that need an object, by its [location].
type LazyFileTable = ScratchTable<str, Vec<(InodeId, String)>>;

pub struct OriginGuard {
    client: Client,
    source: RemotePath,
    target: ObjectSource,
    has_lazy_files: OnceCell<Result<bool>>,
    /// Those that an import of the target would have: with credentials, and without.
    origin_options: OnceCell<Result<[String; 2]>>,
    /// Whether the cluster has an origin. The lock makes concurrent tasks ask once.
    origins: Mutex<ScratchTable<OriginId, bool>>,
    in_cluster: OnceCell<Result<LazyFileTable>>,
    /// It finds the files of an origin that names the target's server in another way.
    in_source: OnceCell<Result<LazyFileTable>>,
}

impl OriginGuard {
    pub fn new(client: &Client, source: &[u8], target: &ObjectSource) -> Self {
        OriginGuard {
            client: client.clone(),
            source: RemotePath::new(source),
            target: target.clone(),
            has_lazy_files: OnceCell::new(),
            origin_options: OnceCell::new(),
            origins: Mutex::default(),
            in_cluster: OnceCell::new(),
            in_source: OnceCell::new(),
        }
    }

    pub async fn has_lazy_files(&self) -> Result<bool> {
        let ask = async { Ok(self.client.namespace().origin_totals().await?.files > 0) };
        self.has_lazy_files.get_or_init(|| ask.boxed()).await.clone()
    }

    /// Precedes the loss of an object.
    pub fn fill_files_of<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if !self.has_lazy_files().await? {
                return Ok(());
            }
            let url = self.target.url().join(key);
            let table = if self.in_cluster.initialized() || self.may_be_at_origin(&url).await? {
                self.in_cluster.get_or_init(|| self.find_lazy_files(RemotePath::new(b"/"))).await
            } else {
                self.in_source.get_or_init(|| self.find_lazy_files(self.source.clone())).await
            };

            let table = table.as_ref().map_err(Error::clone).context(|| "find the lazy files that need the object")?;
            for (ino, path) in table.get(&location(&url))?.unwrap_or_default() {
                match self.client.fill_packed(ino).await {
                    // The file was removed, or it needs another version of the object.
                    Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::DataLoss) => {}
                    filled => filled.context(|| format!("{url} stays, because it has the only copy of {path}"))?,
                }
            }
            Ok(())
        })
    }

    async fn may_be_at_origin(&self, object: &ObjectUrl) -> Result<bool> {
        // Credentials that cannot list do not show the region.
        let Ok(options) = self.origin_options.get_or_init(|| origin_options(&self.target).boxed()).await else {
            return Ok(true);
        };
        let prefix = object.parent().unwrap_or_else(|| object.clone()).to_string();
        let mut candidates = Vec::new();
        for options in options {
            candidates.extend(enclosing_origins(&OriginRecord::new(&prefix, options))?);
        }

        let known = self.origins.lock().await;
        let exists = |id: OriginId| {
            let known = &known;
            async move {
                if let Some(exists) = known.get(&id)? {
                    return Ok(exists);
                }
                let exists = self.client.namespace().origin(id).await.if_found()?.is_some();
                known.insert(&id, &exists).map(|()| exists)
            }
        };
        let queries = Vec::from_iter(candidates.into_iter().map(|origin| exists(origin.id)));
        Ok(try_join_all(queries).await?.contains(&true))
    }

    /// Snapshots have no lazy files.
    fn find_lazy_files(&self, top: RemotePath) -> BoxFuture<'_, Result<LazyFileTable>> {
        Box::pin(async move {
            let files = LazyFileTable::default();
            let attr = self.client.stat(top.bytes()).await?;
            if attr.kind != FileKind::Directory || attr.is_frozen() {
                return Ok(files);
            }

            let namespace = self.client.namespace();
            let target = location(&self.target.url().join(""));
            let mut origin_urls = HashMap::new();
            let mut pages = TreePages::with_extents(namespace, TreeRoot::from(&attr).with_staged(), top).depth_first();
            while let Some(TreePage { directory, listing, .. }) = pages.next_page().await? {
                let lazy = Vec::from_iter(listing.entries.iter().filter_map(|entry| Some((entry, object_of(entry)?))));
                let queries = Vec::from_iter(lazy.iter().map(|(_, id)| self.client.origin_object(*id)));
                for ((entry, _), object) in lazy.iter().zip(try_join_all(queries).await?) {
                    let Some(object) = object else { continue };
                    if let Entry::Vacant(unknown) = origin_urls.entry(object.origin) {
                        unknown.insert(ObjectUrl::parse(&namespace.origin(object.origin).await?.url)?);
                    }
                    let needed = location(&origin_urls[&object.origin].join(&object.key));
                    if needed.starts_with(&target) {
                        let mut others = files.get(&needed)?.unwrap_or_default();
                        others.push((entry.attr.ino, directory.join(entry.name.as_bytes()).to_string()));
                        files.insert(&needed, &others)?;
                    }
                }
            }
            Ok(files)
        })
    }
}

async fn origin_options(target: &ObjectSource) -> Result<[String; 2]> {
    let invalid = |error| Error::caused(ErrorKind::InvalidInput, "the options of an origin", error);
    let own = origin_record(target).await?.options;
    let mut other: Access = serde_json::from_str(&own).map_err(invalid)?;
    other.anonymous = !other.anonymous;
    Ok([own, serde_json::to_string(&other).map_err(invalid)?])
}

fn object_of(entry: &DirEntry) -> Option<OriginObjectId> {
    entry.extents.iter().find_map(|extent| OriginObjectId::of(extent.stripe))
}

/// Bucket and key. Google serves one bucket with two schemes.
fn location(url: &ObjectUrl) -> String {
    let url = url.to_string();
    url.split_once("://").map_or(url.as_str(), |(_, location)| location).to_owned()
}
