//! [`IndexBuild`]: writes the index of a snapshot from one walk. Nothing of it counts before its one commit.

use super::record_hashes::hash_records;
use super::sorted_walk::SortedWalk;
use crate::client::bulk::StripeSender;
use crate::client::{Client, StripeRetention};
use crate::content::FileContent;
use crate::error::{ErrorKind, Result};
use crate::ids::InodeId;
use crate::namespace::TreeRoot;
use crate::remote_path::RemotePath;
use crate::snapshot_index::{ArchiveRows, IndexWriter, TextLine, is_indexed_text};
use crate::stripe::{content_bytes_per_stripe, find_file_hashes};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use std::sync::Arc;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::integrity::FileHash;
use torchfs_protocol::meta::{ContentChange, FeatureOp, FileKind, SnapshotOp};

/// Entries wait for their hashes until they have so many extents together.
const EXTENTS_AT_A_TIME: usize = 1 << 13;

/// So many lines of a file get hashes. They wait in memory, with 16 bytes each.
const HASHED_LINES_MAX: usize = 1 << 24;

const HASHED_LINES_AT_A_TIME: usize = 1 << 16;

/// With shorter lines on average, hashes would make the index larger than a twentieth of the text.
const MEAN_LINE_BYTES_MIN: u64 = 1024;

/// The path, inode and size of a `.tar` file, or of a text file.
type FoundArchive = (Vec<u8>, InodeId, u64);

/// An index on its way to storage nodes. Dropping it leaves nothing.
#[derive(Debug)]
pub struct IndexBuild {
    client: Client,
    root: InodeId,
    /// The index that it replaces.
    outdated: Option<InodeId>,
    writer: IndexWriter,
    sender: StripeSender,
    stripe_bytes: usize,
    texts: Vec<FoundArchive>,
    /// Reading the archives may take longer than uncommitted stripes are kept.
    _retention: StripeRetention,
}

#[doc(hidden)]
impl Client {
    /// Begins the index of a whole snapshot. `None` if this client has one already.
    pub fn begin_index<'a>(&'a self, path: &'a RemotePath) -> BoxFuture<'a, Result<Option<IndexBuild>>> {
        self.begin_index_replacing(path, None)
    }

    /// As [`Client::begin_index`], but the snapshot may have the index `outdated`.
    pub(crate) fn begin_index_replacing<'a>(
        &'a self,
        path: &'a RemotePath,
        outdated: Option<InodeId>,
    ) -> BoxFuture<'a, Result<Option<IndexBuild>>> {
        Box::pin(async move {
            let resolved = self.namespace().resolve(path.bytes()).await?;
            let root = self.root_of_snapshot(&resolved).await?;
            // An empty index is refused last, so this meets all other refusals before the work.
            let probe = commit_op(root, outdated, ContentChange::nothing());
            match self.meta().apply_for_done(FeatureOp::Snapshot(probe).into()).await {
                Err(error) if error.kind() == ErrorKind::Exists => return Ok(None),
                Err(error) if error.kind() != ErrorKind::InvalidInput => return Err(error),
                _ => {}
            }
            let profile = self.namespace().content_profile(root).await?;
            let (client, stripe_bytes) = (self.for_upload(), content_bytes_per_stripe(profile) as usize);
            let (sender, _retention) = (StripeSender::new(&client, profile), client.retain_uncommitted());
            Ok(Some(IndexBuild {
                client,
                root,
                outdated,
                writer: IndexWriter::new(root),
                sender,
                stripe_bytes,
                texts: Vec::new(),
                _retention,
            }))
        })
    }

    /// Removes the indexes of a whole snapshot. A client with a scope removes only its own.
    pub fn remove_index<'a>(&'a self, path: &'a RemotePath) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let root = self.root_of_snapshot(&self.namespace().resolve(path.bytes()).await?).await?;
            self.meta().apply_for_done(FeatureOp::Snapshot(SnapshotOp::RemoveIndex { root }).into()).await
        })
    }
}

impl IndexBuild {
    /// Adds all entries, and calls `on_file` for each that is no directory. Returns the archives.
    pub fn add_tree<'a>(&'a mut self, on_file: &'a (dyn Fn() + Sync)) -> BoxFuture<'a, Result<Vec<FoundArchive>>> {
        Box::pin(async move {
            let root = TreeRoot::from(&self.client.namespace().attr(self.root).await?);
            let (mut walk, mut archives) = (SortedWalk::of_snapshot(self.client.namespace(), root), Vec::new());
            loop {
                let (mut entries, mut extents) = (Vec::new(), 0);
                while extents < EXTENTS_AT_A_TIME
                    && let Some(entry) = walk.next_entry().await?
                {
                    extents += entry.content.extents().extents().len().max(1);
                    entries.push(entry);
                }
                let contents: Vec<&FileContent> =
                    entries.iter().map(|entry| -> &FileContent { &entry.content }).collect();
                let hashes = self.hashes_of(&contents).await?;
                for (entry, hash) in entries.into_iter().zip(hashes) {
                    let attr = entry.content.attr();
                    if self.writer.add(&entry.path, attr.ino, &entry.content, hash)? {
                        archives.push((entry.path, attr.ino, attr.size));
                    } else if attr.kind == FileKind::File
                        && is_indexed_text(&entry.path, attr.size)
                        // A scan would import it.
                        && entry.content.origin_bytes() == 0
                    {
                        self.texts.push((entry.path, attr.ino, attr.size));
                    }
                    if attr.kind != FileKind::Directory {
                        on_file();
                    }
                    self.send_full_stripes().await?;
                }
                if extents < EXTENTS_AT_A_TIME {
                    break;
                }
            }
            Ok(archives)
        })
    }

    async fn hashes_of(&self, files: &[&FileContent]) -> Result<Vec<Option<FileHash>>> {
        let mut places = Vec::with_capacity(files.len());
        for file in files {
            places.push(match file.extents().extents() {
                [only] if u64::from(only.len) == file.attr().size => {
                    file.stripe(only).ok().map(|stripe| (&**stripe, only.stripe_offset, file.attr().size))
                }
                _ => None,
            });
        }
        find_file_hashes(self.client.meta(), &places).await
    }

    /// Adds an entry that the snapshot lacks, with the content of a small file or a directory that it has. This lets
    /// measurements have more files than a machine can hold.
    pub async fn add_unlisted(&mut self, path: &[u8], ino: InodeId, content: &FileContent) -> Result<()> {
        self.writer.add(path, ino, content, None)?;
        self.send_full_stripes().await
    }

    /// Adds the rows of the archives, in their order. It reads their bytes for the hashes.
    pub fn add_archive(&mut self, number: u32, rows: ArchiveRows) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let content = self.client.content().open(self.writer.archive_inode(number)).await?;
            let hashes = hash_records(&self.client, &content, rows.ranges().collect()).await?;
            let mut writer = std::mem::take(&mut self.writer);
            self.writer = blocking(move || writer.add_archive(number, rows, hashes).map(|()| writer)).await?;
            self.send_full_stripes().await
        })
    }

    /// The size of the text files that [`IndexBuild::add_tree`] has found.
    pub fn text_bytes(&self) -> u64 {
        self.texts.iter().map(|(_, _, size)| *size).fold(0, u64::saturating_add)
    }

    /// Scans them, and returns the number of their lines. A file that is no text is skipped; its dataset reports it.
    pub fn add_texts<'a>(&'a mut self, on_bytes: &'a (dyn Fn(u64) + Sync)) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let mut total = 0;
            'files: for (path, ino, _) in std::mem::take(&mut self.texts) {
                let content = Arc::new(self.client.content().open(ino).await?);
                let (mut scan, mut count) = (self.client.scan_lines(&path, content.clone()), 0);
                let mut to_hash = Vec::new();
                while let Some(found) = scan.next().await {
                    let (lines, bytes) = match found {
                        Err(error) if error.kind() == ErrorKind::InvalidInput => continue 'files,
                        found => found?,
                    };
                    // A lone bracket begins one indented document.
                    if count == 0 && path.ends_with(b".json") && lines.first().is_some_and(|line| line.len == 1) {
                        continue 'files;
                    }
                    count += lines.len() as u64;
                    self.writer.add_lines(&lines);
                    if count <= content.attr().size / MEAN_LINE_BYTES_MIN {
                        to_hash.extend(lines.into_iter().take(HASHED_LINES_MAX - to_hash.len()));
                    } else {
                        to_hash.clear();
                    }
                    on_bytes(bytes);
                    self.send_full_stripes().await?;
                }
                self.writer.end_text(path, &content, count)?;
                self.add_hashed_lines(&content, &to_hash).await?;
                total += count;
            }
            Ok(total)
        })
    }

    async fn add_hashed_lines(&mut self, content: &FileContent, lines: &[TextLine]) -> Result<()> {
        for some in lines.chunks(HASHED_LINES_AT_A_TIME) {
            let ranges = some.iter().map(|line| line.offset..line.offset + u64::from(line.len)).collect();
            let hashes = hash_records(&self.client, content, ranges).await?;
            self.writer.add_hashed_lines(some, hashes);
            self.send_full_stripes().await?;
        }
        Ok(())
    }

    async fn send_full_stripes(&mut self) -> Result<()> {
        while let Some(bytes) = self.writer.take(self.stripe_bytes) {
            Box::pin(send(&mut self.sender, bytes.into())).await?;
        }
        Ok(())
    }

    /// Gives the snapshot the index, and returns its size. `None` if another client was faster.
    pub fn commit(self) -> BoxFuture<'static, Result<Option<u64>>> {
        Box::pin(async move {
            let IndexBuild { client, root, outdated, writer, mut sender, stripe_bytes, _retention, .. } = self;
            let mut rest = Bytes::from(blocking(move || writer.finish()).await?);
            while !rest.is_empty() {
                send(&mut sender, rest.split_to(stripe_bytes.min(rest.len()))).await?;
            }
            sender.wait(0).await?;
            let size = sender.sent_bytes();
            let content = std::mem::take(&mut sender.written).into_file(size, None);
            match client.meta().apply_for_done(FeatureOp::Snapshot(commit_op(root, outdated, content)).into()).await {
                Err(error) if error.kind() == ErrorKind::Exists => Ok(None),
                added => added.map(|()| Some(size)),
            }
        })
    }
}

fn commit_op(root: InodeId, outdated: Option<InodeId>, content: ContentChange) -> SnapshotOp {
    match outdated {
        Some(outdated) => SnapshotOp::RenewIndex { root, outdated, content },
        None => SnapshotOp::AddIndex { root, content },
    }
}

/// One stripe is in flight while the next one is made.
async fn send(sender: &mut StripeSender, bytes: Bytes) -> Result<()> {
    sender.wait(0).await?;
    sender.send(vec![bytes], ());
    Ok(())
}
