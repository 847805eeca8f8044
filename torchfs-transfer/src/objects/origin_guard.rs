//! [`OriginGuard`]: fills the lazy files that need an object, before a copy replaces or deletes that object.
//!
//! Metadata knows the object of a file, but not the files of an object. So the first loss of an object at an origin
//! begins a walk through the cluster. Endpoints and regions do not count, because a server has many names.

use crate::scratch::ScratchTable;
use futures::FutureExt;
use futures::future::{BoxFuture, try_join_all};
use std::collections::hash_map::{Entry, HashMap};
use tokio::sync::{Mutex, OnceCell};
use torchfs_core::namespace::{TreePage, TreePages, TreeRoot};
use torchfs_core::{Client, Context, Error, ErrorKind, InodeId, RemotePath, Result};
use torchfs_objects::{ObjectSource, ObjectUrl};
use torchfs_protocol::meta::{DirEntry, OriginObjectId};

/// The inodes and paths of the files that need an object, by its [location].
type LazyFileTable = ScratchTable<str, Vec<(InodeId, String)>>;

pub struct OriginGuard {
    client: Client,
    target: ObjectSource,
    has_lazy_files: OnceCell<Result<bool>>,
    /// Whether a prefix may be at an origin, by its [location]. The lock makes concurrent tasks ask once.
    prefixes: Mutex<ScratchTable<str, bool>>,
    lazy_files: OnceCell<Result<LazyFileTable>>,
}

impl OriginGuard {
    pub fn new(client: &Client, target: &ObjectSource) -> Self {
        OriginGuard {
            client: client.clone(),
            target: target.clone(),
            has_lazy_files: OnceCell::new(),
            prefixes: Mutex::default(),
            lazy_files: OnceCell::new(),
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
            if !self.lazy_files.initialized() && !self.may_be_at_origin(&url).await? {
                return Ok(());
            }

            let table = self.lazy_files.get_or_init(|| self.find_lazy_files()).await;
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
        let prefix = location(&object.parent().unwrap_or_else(|| object.clone()));
        let known = self.prefixes.lock().await;
        if let Some(may_be) = known.get(&prefix)? {
            return Ok(may_be);
        }
        let may_be = self.client.meta().may_be_at_origin(&prefix).await?;
        known.insert(&prefix, &may_be).map(|()| may_be)
    }

    /// Snapshots have no lazy files.
    fn find_lazy_files(&self) -> BoxFuture<'_, Result<LazyFileTable>> {
        Box::pin(async move {
            let files = LazyFileTable::default();
            let top = RemotePath::new(b"/");
            let attr = self.client.stat(top.bytes()).await?;
            if attr.is_frozen() {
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

fn object_of(entry: &DirEntry) -> Option<OriginObjectId> {
    entry.extents.iter().find_map(|extent| OriginObjectId::of(extent.stripe))
}

/// Bucket and key. Google serves one bucket with two schemes.
fn location(url: &ObjectUrl) -> String {
    let url = url.to_string();
    url.split_once("://").map_or(url.as_str(), |(_, location)| location).to_owned()
}
