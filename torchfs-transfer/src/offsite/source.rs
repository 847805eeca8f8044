//! [`SnapshotSender`]: where a received snapshot comes from. It supplies the manifest and the content.

use super::entry::{ManifestEntry, previous_key};
use super::manifest::Manifest;
use super::manifest_line::damaged;
use super::report::is_damage;
use super::walk::{ManifestWalk, SentSnapshot, WalkHashes};
use crate::content_reader::ContentReader;
use crate::objects::report::MANIFEST_KEY;
use crate::scratch::{ScratchList, scratch_error, scratch_file};
use crate::tasks::{blocking, hash_each};
use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::fs::File;
use std::io::Seek;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio_util::io::ReaderStream;
use torchfs_core::client::SortedEntry;
use torchfs_core::content::FileContent;
use torchfs_core::{Client, Context, Error, ErrorKind, IoContext, RemotePath, Result};
use torchfs_objects::{ObjectInfo, ObjectSource};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::SnapshotOp;

const LOCAL_READ_BYTES: u64 = 2 << 20;

/// The source of [`receive_snapshot`](crate::receive_snapshot).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum SnapshotSender {
    /// The prefix of an [export](crate::export_snapshot).
    Export(ObjectSource),
    /// A directory of this machine with a copy of all objects of an export.
    LocalExport(PathBuf),
    /// A client of another cluster, and the path of a snapshot there.
    Cluster(Client, RemotePath),
}

/// A file to fetch.
pub(super) struct WantedFile {
    pub entry: ManifestEntry,
    /// Its location, if the sender is a cluster.
    pub listed: Option<Arc<SortedEntry>>,
}

/// Where a file of an export may be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ExportCopy {
    Current,
    /// A later export has saved it, and has not finished.
    Previous,
}

impl ExportCopy {
    fn key(self, entry: &ManifestEntry) -> String {
        match entry.hash {
            Some(hash) if self == ExportCopy::Previous => previous_key(hash),
            _ => entry.key(),
        }
    }
}

impl WantedFile {
    fn content(&self) -> Result<&FileContent> {
        let listed = self.listed.as_ref().filter(|listed| listed.path == self.entry.path);
        listed.map(|listed| &listed.content).ok_or_else(|| damaged("the source no longer lists this file"))
    }
}

impl SnapshotSender {
    /// Returns the manifest. For a cluster, also a new walk through the same entries.
    pub(super) async fn open(&self) -> Result<(Manifest, Option<ManifestWalk>)> {
        match self {
            SnapshotSender::Export(objects) => {
                let Some(object) = objects.head(MANIFEST_KEY).await.if_found()? else {
                    let message = format!(
                        "{}: has no {MANIFEST_KEY}, so it is not a complete export of a snapshot; to copy its objects \
                         as plain files, name a target that has no '@' or that exists",
                        objects.url()
                    );
                    return Err(Error::new(ErrorKind::NotFound, message));
                };
                Ok((download_manifest(objects, &object).await?, None))
            }
            SnapshotSender::LocalExport(directory) => {
                let path = directory.join(MANIFEST_KEY);
                let parse = move || {
                    let (file, _) = open_regular(&path)?;
                    Manifest::parse(file).context(|| path.display())
                };
                Ok((blocking(parse).await??, None))
            }
            SnapshotSender::Cluster(client, path) => {
                let SentSnapshot { root, header } = SentSnapshot::open(client, path.bytes()).await?;
                let mut walk = ManifestWalk::new(client, &root, WalkHashes::All)?;
                let mut entries = ScratchList::default();
                let mut records = Box::new(blake3::Hasher::new());
                while let Some(walked) = walk.next().await.context(|| path)? {
                    records.update(&walked.entry.digest_record());
                    entries.push(&walked.entry)?;
                }
                let digest = records.finalize();
                client.store_hashes(SnapshotOp::SetDigest { root: root.ino, digest: digest.into() }).await?;
                let walk = ManifestWalk::new(client, &root, WalkHashes::Omitted)?;
                Ok((Manifest { header, entries, digest }, Some(walk)))
            }
        }
    }

    /// Reads and verifies whole files. Those of a packed stripe need few requests.
    pub(super) async fn read_small(&self, files: &[&WantedFile]) -> Result<Vec<Result<Bytes>>> {
        let mut contents = self.read_verified(files, ExportCopy::Current).await?;
        let is_lost = |at: &usize| contents[*at].as_ref().is_err_and(|error| self.may_have_other_copy(error));
        let lost = Vec::from_iter((0..files.len()).filter(is_lost));
        if !lost.is_empty() {
            let again = Vec::from_iter(lost.iter().map(|&at| files[at]));
            for (at, previous) in lost.into_iter().zip(self.read_verified(&again, ExportCopy::Previous).await?) {
                if !previous.as_ref().is_err_and(is_damage) {
                    contents[at] = previous;
                }
            }
        }
        Ok(contents)
    }

    /// Whether a file with this error is worth another attempt.
    pub(super) fn may_have_other_copy(&self, error: &Error) -> bool {
        !matches!(self, SnapshotSender::Cluster(..)) && (is_damage(error) || error.kind() == ErrorKind::Stale)
    }

    /// The copies of a large file, with the likely one first, so that no other version is downloaded in vain.
    pub(super) async fn copies_of(&self, entry: &ManifestEntry) -> Result<[ExportCopy; 2]> {
        let key = ExportCopy::Previous.key(entry);
        let is_saved = match self {
            SnapshotSender::Export(objects) => objects.head(&key).await.if_found()?.is_some(),
            SnapshotSender::LocalExport(directory) => {
                let path = directory.join(key);
                blocking(move || path.exists()).await?
            }
            SnapshotSender::Cluster(..) => false,
        };
        let mut copies = [ExportCopy::Current, ExportCopy::Previous];
        if is_saved {
            copies.reverse();
        }
        Ok(copies)
    }

    async fn read_verified(&self, files: &[&WantedFile], copy: ExportCopy) -> Result<Vec<Result<Bytes>>> {
        let contents = hash_each(self.read_unverified(files, copy).await?).await?;
        let verified = files.iter().zip(contents).map(|(file, content)| {
            let (bytes, hash) = content?;
            file.entry.verify(hash).map(|()| bytes)
        });
        Ok(verified.collect())
    }

    async fn read_unverified(&self, files: &[&WantedFile], copy: ExportCopy) -> Result<Vec<Result<Bytes>>> {
        if let SnapshotSender::Cluster(client, _) = self {
            let ranges: Result<_> = files.iter().map(|file| file.content()?.range(0..file.entry.size)).collect();
            return Ok(client.content().read_many(ranges?).await);
        }
        if let SnapshotSender::Export(objects) = self {
            let reads = Vec::from_iter(files.iter().map(|file| read_object(objects, &file.entry, copy)));
            return Ok(join_all(reads).await);
        }
        // One at a time, which bounds the open files.
        let mut contents = Vec::new();
        for file in files {
            let pieces = async { self.stream(file, copy).await?.try_collect::<Vec<Bytes>>().await };
            contents.push(pieces.await.map(|pieces| pieces.concat().into()));
        }
        Ok(contents)
    }

    pub(super) async fn stream(
        &self,
        file: &WantedFile,
        copy: ExportCopy,
    ) -> Result<BoxStream<'static, Result<Bytes>>> {
        let entry = &file.entry;
        match self {
            _ if entry.size == 0 => Ok(stream::empty().boxed()),
            SnapshotSender::Export(objects) => {
                Ok(objects.stream(&find_object(objects, entry, copy).await?, 0..entry.size))
            }
            SnapshotSender::LocalExport(directory) => {
                let path = directory.join(copy.key(entry));
                let (file, size) = match blocking(move || open_regular(&path)).await? {
                    Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotDirectory) => {
                        return Err(missing());
                    }
                    opened => opened?,
                };
                check_size(entry, size)?;
                let capacity = size.min(LOCAL_READ_BYTES) as usize;
                let pieces = ReaderStream::with_capacity(tokio::fs::File::from_std(file), capacity);
                Ok(pieces.map_err(|error| Error::io("read the exported file", error)).boxed())
            }
            SnapshotSender::Cluster(client, _) => {
                let reader = ContentReader::open(client, file.content()?.attr().ino).await?;
                let pieces = stream::try_unfold(reader, |mut reader| async move {
                    Ok(reader.next_bytes().await?.map(|bytes| (bytes, reader)))
                });
                Ok(pieces.boxed())
            }
        }
    }
}

pub(super) async fn download_manifest(objects: &ObjectSource, object: &ObjectInfo) -> Result<Manifest> {
    let size = object.size;
    let mut file = tokio::fs::File::from_std(scratch_file()?);
    let mut pieces = objects.stream(object, 0..size);
    while let Some(piece) = pieces.try_next().await? {
        file.write_all(&piece).await.map_err(scratch_error)?;
    }
    file.flush().await.map_err(scratch_error)?;

    let mut file = file.into_std().await;
    file.rewind().map_err(scratch_error)?;
    blocking(move || Manifest::parse(file)).await?.context(|| objects.url().join(MANIFEST_KEY))
}

async fn read_object(objects: &ObjectSource, entry: &ManifestEntry, copy: ExportCopy) -> Result<Bytes> {
    let exported = ObjectInfo::new(copy.key(entry), entry.size, &entry.etag);
    match objects.read(&exported, 0..entry.size).await {
        // A copy of the export in another bucket may have other ETags.
        Err(error) if matches!(error.kind(), ErrorKind::Stale | ErrorKind::NotFound) => {
            objects.read(&find_object(objects, entry, copy).await?, 0..entry.size).await
        }
        read => read,
    }
}

async fn find_object(objects: &ObjectSource, entry: &ManifestEntry, copy: ExportCopy) -> Result<ObjectInfo> {
    let object = objects.head(&copy.key(entry)).await.if_found()?.ok_or_else(missing)?;
    check_size(entry, object.size)?;
    Ok(object)
}

fn open_regular(path: &Path) -> Result<(File, u64)> {
    let action = || format!("open {}", path.display());
    let metadata = path.metadata().io(action)?;
    if !metadata.is_file() {
        return Err(damaged(format!("{} is not a regular file", path.display())));
    }
    Ok((File::open(path).io(action)?, metadata.len()))
}

fn check_size(entry: &ManifestEntry, size: u64) -> Result<()> {
    if size == entry.size {
        return Ok(());
    }
    Err(damaged(format!("size mismatch: the snapshot has {} bytes, but the export has {size}", entry.size)))
}

fn missing() -> Error {
    damaged("the manifest lists this file, but it is missing from the export")
}
