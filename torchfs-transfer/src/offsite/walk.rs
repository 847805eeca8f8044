//! [`ManifestWalk`]: a tree of the cluster as the entries of a manifest, in their order.

use super::entry::ManifestEntry;
use super::manifest::IDS_MAX;
use super::manifest_line::ManifestHeader;
use super::report::is_damage;
use crate::cluster_page::new_inode;
use crate::scratch::ScratchTable;
use crate::sharing::{LayoutKey, layout_key};
use crate::xattr;
use futures::future::BoxFuture;
use std::collections::VecDeque;
use std::sync::Arc;
use torchfs_core::client::bulk::WrittenContent;
use torchfs_core::client::{SortedEntry, SortedWalk};
use torchfs_core::content::{FileContent, ListedStripes};
use torchfs_core::{Client, Error, ErrorKind, InodeId, RemotePath, Result};
use torchfs_protocol::meta::{Attr, ContentHash, DirEntry, FileKind, Name};

/// Which files get their hashes, besides the empty ones.
#[derive(Clone, Copy, Debug)]
pub enum WalkHashes {
    Omitted,
    /// Those for which metadata has one.
    Stored,
    /// The others are read.
    All,
    /// All are read, and a damaged one gets none.
    Reread,
}

pub struct WalkedEntry {
    pub entry: ManifestEntry,
    pub listed: Arc<SortedEntry>,
}

impl WalkedEntry {
    pub fn attr(&self) -> &Attr {
        self.listed.content.attr()
    }

    /// `None` for a lazy file.
    pub fn layout(&self) -> Result<Option<LayoutKey>> {
        let content = &self.listed.content;
        if content.origin_bytes() > 0 {
            return Ok(None);
        }
        let extents = if self.entry.size > 0 { WrittenContent::shared_with(content)?.extents } else { Vec::new() };
        Ok(Some(layout_key(&self.entry.path, self.entry.size, &extents)))
    }
}

/// Leaves out unfinished work, and the snapshots below a live directory.
pub struct ManifestWalk {
    client: Client,
    hashes: WalkHashes,
    /// `None` once it was returned.
    root: Option<SortedEntry>,
    walk: SortedWalk,
    ready: VecDeque<WalkedEntry>,
    first_names: ScratchTable<InodeId, Vec<u8>>,
}

impl ManifestWalk {
    pub fn new(client: &Client, root: &Attr, hashes: WalkHashes) -> Result<Self> {
        let listed = DirEntry { name: Name::new("root")?, attr: root.clone(), target: None, extents: Vec::new() };
        let content = FileContent::of_entry(&listed, &ListedStripes::new(Vec::new()));
        Ok(ManifestWalk {
            client: client.clone(),
            hashes,
            root: Some(SortedEntry { parent: root.ino, path: Vec::new(), target: None, content }),
            walk: SortedWalk::of_snapshot(client.namespace(), root.into()),
            ready: VecDeque::new(),
            first_names: ScratchTable::default(),
        })
    }

    pub async fn next(&mut self) -> Result<Option<WalkedEntry>> {
        if self.ready.is_empty() {
            self.load_batch().await?;
        }
        Ok(self.ready.pop_front())
    }

    fn load_batch(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let batch = match self.root.take() {
                Some(root) => vec![Arc::new(root)],
                None => self.walk.next_batch().await?,
            };
            let attrs = Vec::from_iter(batch.iter().map(|listed| listed.content.attr()));
            let xattrs = xattr::fetch(self.client.namespace(), attrs.into_iter()).await?;
            let hashes = self.hashes_of(&batch).await?;
            for (listed, hash) in batch.into_iter().zip(hashes) {
                let attr = listed.content.attr();
                let is_file = attr.kind == FileKind::File;
                let mut entry = ManifestEntry {
                    path: listed.path.clone(),
                    inode: new_inode(attr, listed.target.as_deref())?,
                    xattrs: xattrs.get(&attr.ino).cloned().unwrap_or_default(),
                    size: if is_file { attr.size } else { 0 },
                    hash: if attr.size == 0 { Some(blake3::hash(&[]).into()) } else { hash }.filter(|_| is_file),
                    is_sparse: is_file && attr.allocated < attr.size,
                    first_name: self.first_name(attr, &listed.path)?,
                    has_hashed_key: false,
                    etag: String::new(),
                };
                entry.xattrs.sort_unstable();
                self.ready.push_back(WalkedEntry { entry, listed });
            }
            Ok(())
        })
    }

    async fn hashes_of(&self, batch: &[Arc<SortedEntry>]) -> Result<Vec<Option<ContentHash>>> {
        let inodes = Vec::from_iter(batch.iter().map(|listed| listed.content.attr().ino));
        match self.hashes {
            WalkHashes::Omitted => Ok(vec![None; batch.len()]),
            WalkHashes::Stored => self.client.stored_hashes(&inodes).await,
            WalkHashes::All => {
                let hashes = self.client.frozen_file_hashes(batch).await?;
                Ok(inodes.iter().map(|ino| hashes.get(ino).copied()).collect())
            }
            WalkHashes::Reread => {
                let files = Vec::from_iter(batch.iter().filter(|listed| has_content(listed)).cloned());
                let mut hashes = hash_readable(&self.client, &files).await?.into_iter();
                Ok(batch
                    .iter()
                    .map(|listed| if has_content(listed) { hashes.next().flatten() } else { None })
                    .collect())
            }
        }
    }

    fn first_name(&self, attr: &Attr, path: &[u8]) -> Result<Option<Vec<u8>>> {
        if attr.kind == FileKind::Directory || attr.nlink < 2 {
            return Ok(None);
        }
        if let Some(first) = self.first_names.get(&attr.ino)? {
            return Ok(Some(first));
        }
        self.first_names.insert(&attr.ino, &path.to_vec())?;
        Ok(Some(path.to_vec()))
    }
}

/// Reads files that are not empty, and returns their hashes in order. A damaged one has none.
pub async fn hash_readable(client: &Client, files: &[Arc<SortedEntry>]) -> Result<Vec<Option<ContentHash>>> {
    match client.hash_files(files).await {
        Err(error) if is_damage(&error) => {}
        hashes => return Ok(hashes?.into_iter().map(Some).collect()),
    }
    let mut hashes = Vec::new();
    for file in files {
        match client.hash_files(std::slice::from_ref(file)).await {
            Err(error) if is_damage(&error) => hashes.push(None),
            hash => hashes.push(hash?.pop()),
        }
    }
    Ok(hashes)
}

fn has_content(listed: &SortedEntry) -> bool {
    let attr = listed.content.attr();
    attr.kind == FileKind::File && attr.size > 0
}

/// A whole snapshot that is sent.
pub struct SentSnapshot {
    pub root: Attr,
    pub header: ManifestHeader,
}

impl SentSnapshot {
    pub async fn open(client: &Client, path: &[u8]) -> Result<Self> {
        let root = client.stat(path).await?;
        let Some(info) = client.whole_snapshot(&root).await? else {
            let message = format!("{}: is not a whole snapshot, such as /data@v1", RemotePath::new(path));
            return Err(Error::new(ErrorKind::InvalidInput, message));
        };
        let mut ids = vec![info.id()];
        ids.extend(client.snapshot_originals(path).await?);
        ids.truncate(IDS_MAX);
        let is_indexed = client.meta().snapshot_index(root.ino).await?.is_indexed;
        let header = ManifestHeader { ids, message: info.message.clone(), is_indexed };
        Ok(SentSnapshot { root, header })
    }
}
