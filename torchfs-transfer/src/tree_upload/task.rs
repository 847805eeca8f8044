//! [`UploadTask`]: the work on one stripe or one file, which runs beside the driver.

use crate::local_tree::{FileId, open_source};
use crate::op_queue::{PendingOp, is_of_the_cluster};
use crate::source::{FileItem, PackedData, SkippedFile, read_pack, read_part, retry_file};
use crate::stream::store;
use crate::tasks::blocking;
use crate::walk::{SourceEntry, SourceTree};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use torchfs_core::client::bulk::{ContentPart, WrittenContent, write_packed, write_part, write_parts};
use torchfs_core::layout::{Profile, Stripe};
use torchfs_core::stripe::PackedStripe;
use torchfs_core::{Client, Error, ErrorKind, InodeId, IoContext, Result};

/// Work on one stripe or one file.
#[derive(Debug)]
pub(super) enum UploadTask {
    Pack(PackedStripe<FileItem>),
    Part { file: u64, item: Arc<FileItem>, ranges: Vec<Range<u64>> },
    PackMemory(PackedStripe<MemoryFile>),
    Again(Box<FileItem>, Error),
    Stream(Box<SourceEntry>, FileId),
    Locate(Vec<(InodeId, PendingOp)>),
}

/// The result of a [`UploadTask`].
#[derive(Debug)]
pub(super) enum UploadResult {
    Pack(PackedData, Option<Stripe>),
    PackMemory(Vec<(Box<SourceEntry>, WrittenContent)>),
    Part { file: u64, stored: Result<WrittenContent> },
    Again(Result<FileItem, SkippedFile>),
    Stream(Box<SourceEntry>, Result<WrittenContent>),
    Located(Vec<(PendingOp, Result<()>)>),
}

/// A small file with its bytes.
pub(super) type MemoryFile = (Box<SourceEntry>, ContentPart);

/// Reads and writes one stripe. Errors of the cluster are returned as `Err`, errors of files inside the result.
pub(super) async fn work(
    client: Client,
    profile: Profile,
    source: Option<Arc<SourceTree>>,
    task: UploadTask,
) -> Result<UploadResult> {
    match task {
        UploadTask::Pack(packed) => {
            let mut read = blocking(move || read_pack(packed)).await?;
            if read.whole.is_empty() {
                return Ok(UploadResult::Pack(read, None));
            }
            let data = std::mem::take(&mut read.data);
            let content = |(file, at): &(FileItem, u32)| {
                let len: u64 = file.content.data.iter().map(|range| range.end - range.start).sum();
                (*at, data.slice(*at as usize..*at as usize + len as usize))
            };
            let contents = read.whole.iter().map(content).collect();
            let stripe = write_packed(client.stripes(), read.shape, contents).await?;
            Ok(UploadResult::Pack(read, Some(stripe)))
        }
        UploadTask::PackMemory(packed) => Ok(UploadResult::PackMemory(write_parts(client.stripes(), packed).await?)),
        UploadTask::Part { file, item, ranges } => {
            let read = blocking(move || read_part(&item, &ranges).map(|data| ContentPart { ranges, data })).await?;
            let stored = match read {
                Ok(part) => Ok(write_part(client.stripes(), profile, part).await?),
                Err(error) => Err(error),
            };
            Ok(UploadResult::Part { file, stored })
        }
        UploadTask::Again(item, error) => {
            let Some(source) = source else { unreachable!("only local files are read again") };
            Ok(UploadResult::Again(blocking(move || retry_file(*item, error, &source)).await?))
        }
        UploadTask::Stream(entry, file) => {
            let (opened, entry) = blocking(move || (open_stream(&entry.path, file), entry)).await?;
            let content = match opened {
                Ok(file) => store(&client, profile, None, tokio::fs::File::from_std(file)).await?,
                Err(error) => Err(error),
            };
            Ok(UploadResult::Stream(entry, content))
        }
        UploadTask::Locate(copies) => Ok(UploadResult::Located(locate(&client, copies).await?)),
    }
}

/// Gives copies the present extents of their sources, or new ones where they enter a scope.
async fn locate(client: &Client, copies: Vec<(InodeId, PendingOp)>) -> Result<Vec<(PendingOp, Result<()>)>> {
    let sources: Vec<InodeId> = copies.iter().filter(|(_, op)| !op.is_located()).map(|(source, _)| *source).collect();
    let mut versions = client.stored_versions(&sources).await.into_iter();
    let mut located = Vec::with_capacity(copies.len());
    for (_, mut op) in copies {
        let version = if op.is_located() { None } else { versions.next() };
        let result = match version {
            Some(Err(error)) if is_of_the_cluster(error.kind()) => return Err(error.context(op.path.display())),
            Some(version) => version.and_then(|version| op.share(&version)),
            None => Ok(()),
        };
        located.push((op, result));
    }

    let shared = located.iter_mut().filter(|(_, result)| result.is_ok()).filter_map(|(op, _)| op.shared_copy());
    let shared: Vec<_> = shared.collect();
    client.separate_copies(shared).await?;
    Ok(located)
}

/// Opens a file that is read until its end.
fn open_stream(path: &Path, found: FileId) -> Result<std::fs::File> {
    let file = open_source(rustix::fs::CWD, path, path)?;
    if FileId::of(&file).io(|| format!("stat {}", path.display()))? == found {
        return Ok(file);
    }
    Err(Error::new(ErrorKind::Conflict, "the file was replaced by another one during the copy"))
}
