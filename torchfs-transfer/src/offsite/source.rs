//! [`SnapshotSender`]: where a received snapshot comes from. It supplies the manifest, and content that is not verified yet.

use super::entry::ManifestEntry;
use super::manifest::Manifest;
use super::manifest_line::damaged;
use super::walk::{ManifestWalk, SentSnapshot, WalkHashes};
use crate::content_reader::ContentReader;
use crate::objects::report::MANIFEST_KEY;
use crate::scratch::{ScratchList, scratch_error, scratch_file};
use crate::tasks::blocking;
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
use torchfs_core::meta::SnapshotOp;
use torchfs_core::{Client, Context, Error, ErrorKind, IfFound, IoContext, RemotePath, Result};
use torchfs_objects::{ObjectInfo, ObjectSource};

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
                    let (file, size) = open_regular(&path)?;
                    Manifest::parse(file, size).context(|| path.display())
                };
                Ok((blocking(parse).await??, None))
            }
            SnapshotSender::Cluster(client, path) => {
                let SentSnapshot { root, info, header } = SentSnapshot::open(client, path.bytes()).await?;
                let mut walk = ManifestWalk::new(client, &root, WalkHashes::All, info.files)?;
                let mut entries = ScratchList::new()?;
                let mut records = Box::new(blake3::Hasher::new());
                while let Some(walked) = walk.next().await.context(|| path)? {
                    records.update(&walked.entry.digest_record());
                    entries.push(&walked.entry)?;
                }
                let digest = records.finalize();
                client.store_hashes(SnapshotOp::SetDigest { root: root.ino, digest: digest.into() }).await?;
                let walk = ManifestWalk::new(client, &root, WalkHashes::Omitted, info.files)?;
                Ok((Manifest { header, entries, digest }, Some(walk)))
            }
        }
    }

    /// Reads whole files. Those of a packed stripe need few requests.
    pub(super) async fn read_small(&self, files: &[&WantedFile]) -> Result<Vec<Result<Bytes>>> {
        if let SnapshotSender::Cluster(client, _) = self {
            let ranges: Result<_> = files.iter().map(|file| file.content()?.range(0..file.entry.size)).collect();
            return Ok(client.content().read_many(ranges?).await);
        }
        if let SnapshotSender::Export(objects) = self {
            let reads = Vec::from_iter(files.iter().map(|file| read_object(objects, &file.entry)));
            return Ok(join_all(reads).await);
        }
        // One at a time, which bounds the open files.
        let mut contents = Vec::new();
        for file in files {
            let pieces = async { self.stream(file).await?.try_collect::<Vec<Bytes>>().await };
            contents.push(pieces.await.map(|pieces| pieces.concat().into()));
        }
        Ok(contents)
    }

    pub(super) async fn stream(&self, file: &WantedFile) -> Result<BoxStream<'static, Result<Bytes>>> {
        let entry = &file.entry;
        match self {
            SnapshotSender::Export(objects) => Ok(objects.stream(&find_object(objects, entry).await?, 0..entry.size)),
            SnapshotSender::LocalExport(directory) => {
                let path = directory.join(entry.key());
                let (file, size) = blocking(move || open_regular(&path)).await?.if_found()?.ok_or_else(missing)?;
                check_size(entry, size)?;
                let capacity = size.clamp(1, LOCAL_READ_BYTES) as usize;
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
    blocking(move || Manifest::parse(file, size)).await?.context(|| objects.url().join(MANIFEST_KEY))
}

async fn read_object(objects: &ObjectSource, entry: &ManifestEntry) -> Result<Bytes> {
    let exported = ObjectInfo::new(entry.key(), entry.size, &entry.etag);
    match objects.read(&exported, 0..entry.size).await {
        // A copy of the export in another bucket may have other ETags.
        Err(error) if matches!(error.kind(), ErrorKind::Stale | ErrorKind::NotFound) => {
            objects.read(&find_object(objects, entry).await?, 0..entry.size).await
        }
        read => read,
    }
}

async fn find_object(objects: &ObjectSource, entry: &ManifestEntry) -> Result<ObjectInfo> {
    let object = objects.head(&entry.key()).await.if_found()?.ok_or_else(missing)?;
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
