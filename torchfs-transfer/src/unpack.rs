//! [`unpack`]: makes the members of tar and zip archives into files.
//!
//! A thread for each archive parses it and sends groups of members (`reader`). One task creates them in the order of the
//! archives (`extraction`). Names are resolved one by one from the target directory, so no link is ever followed.

mod content;
pub mod decompress;
mod directories;
mod extraction;
mod group;
mod member;
pub mod options;
mod reader;
pub mod report;
mod steps;
mod streams;
mod tar_format;
#[cfg(test)]
mod test;
mod windows;
pub mod zip_encoding;
mod zip_format;
mod zip_index;

use crate::op_queue::is_of_the_cluster;
use crate::tasks::{blocking, joined};
use extraction::Extraction;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use group::{MemberBatch, MemberSender};
use options::{ArchiveSource, UnpackOptions};
use report::UnpackReport;
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use torchfs_core::archive::{archive_file, format};
use torchfs_core::{Client, Context, Error, ErrorKind, InodeId, IoContext, Result};
use torchfs_protocol::meta::{FileKind, Name};
use torchfs_protocol::text::printable;
use windows::WindowBudget;

/// Archives that are read at a time. The headers of one archive can only be found one after the other.
const ARCHIVES_AT_ONCE: usize = 4;

/// Archives whose size is looked up at a time.
const LOOKUPS_AT_ONCE: usize = 32;

/// Unpacks archives into the directory `target`, which is created if necessary.
///
/// Members of a stored, uncompressed tar archive share its stripes, so no data is written. They outlive the archive. All
/// other content is written to packed stripes. A file becomes visible only when it is complete. Of several members with
/// one name, the last one stays. Existing files are replaced, unless they are equal.
///
/// ```no_run
/// use torchfs_transfer::{ArchiveSource, UnpackOptions, unpack};
///
/// # async fn run(client: &torchfs_core::Client) -> torchfs_core::Result<()> {
/// let shards: Vec<_> = client.glob("/shards/*.tar").await?.into_iter().map(ArchiveSource::Stored).collect();
/// let report = unpack(client, &shards, "/train", UnpackOptions::default()).await?;
/// println!("{} files, {} failures", report.files, report.failed.len());
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// If an archive is missing, the target is no directory, or the cluster fails. Archives and members that cannot be
/// unpacked are listed in [`UnpackReport::failed`].
pub async fn unpack(
    client: &Client,
    archives: &[ArchiveSource],
    target: impl AsRef<[u8]>,
    options: UnpackOptions,
) -> Result<UnpackReport> {
    unpack_boxed(client, archives, target.as_ref(), options).await
}

fn unpack_boxed<'a>(
    client: &'a Client,
    archives: &'a [ArchiveSource],
    target: &'a [u8],
    options: UnpackOptions,
) -> BoxFuture<'a, Result<UnpackReport>> {
    Box::pin(async move {
        let client = &client.for_upload();
        let directories = match options.is_separate {
            true => directory_names(archives)?,
            false => vec![Vec::new(); archives.len()],
        };
        let nearest = nearest_directory(client, target).await?;
        let (profile, _) = client.namespace().profile(nearest).await?;
        let sizes: Vec<_> = archives.iter().map(|archive| size_of_archive(client, archive)).collect();
        let sizes: Vec<u64> = stream::iter(sizes).buffered(LOOKUPS_AT_ONCE).try_collect().await?;
        options.progress.bytes_total.fetch_add(sizes.iter().sum(), Relaxed);
        let mut extraction = Extraction::new(client, target, nearest, profile, &options);
        let windows = WindowBudget::of_process();
        let mut waiting = archives.iter().zip(directories);
        let mut readers = VecDeque::new();
        for (number, archive) in archives.iter().enumerate() {
            for (archive, directory) in waiting.by_ref().take(ARCHIVES_AT_ONCE - readers.len()) {
                let (sender, groups) = MemberSender::new(client, profile, directory, options.clone());
                let client = client.clone();
                let archive = archive.clone();
                let turn = windows.turn();
                let reader = tokio::task::spawn_blocking(move || reader::read(&client, &archive, sender, turn));
                readers.push_back((groups, reader));
            }
            let (groups, reader) = readers.pop_front().expect("each archive has a reader");
            extraction.begin_archive(number);
            match extract(&mut extraction, groups, reader).await {
                Err(error) if ends_all(error.kind()) => return Err(error.context(archive)),
                ended => extraction.end_archive(ended).await?,
            }
        }
        Ok(extraction.into_report())
    })
}

/// Creates the members of one archive. Its reader ends when `groups` is dropped.
async fn extract(
    extraction: &mut Extraction<'_>,
    mut groups: mpsc::Receiver<MemberBatch>,
    reader: JoinHandle<Result<()>>,
) -> Result<()> {
    while let Some(group) = groups.recv().await {
        Box::pin(extraction.add(group)).await?;
    }
    joined(reader.await)?
}

/// Whether the next archives would fail with the same error.
fn ends_all(kind: ErrorKind) -> bool {
    is_of_the_cluster(kind) && !matches!(kind, ErrorKind::Stale | ErrorKind::Unsupported)
}

/// The name of each archive's own directory.
fn directory_names(archives: &[ArchiveSource]) -> Result<Vec<Vec<u8>>> {
    let (mut owners, invalid) = (HashMap::new(), |message| Error::new(ErrorKind::InvalidInput, message));
    let name_of = |archive| {
        let name = ArchiveSource::stem(archive).filter(|name| Name::new(*name).is_ok());
        let name = name.ok_or_else(|| invalid(format!("{archive}: has no name that a directory could get")))?;
        match owners.insert(name, archive) {
            Some(other) => Err(invalid(format!("{other} and {archive} would share the directory {}", printable(name)))),
            None => Ok(name.to_vec()),
        }
    };
    archives.iter().map(name_of).collect()
}

/// The target, or the nearest directory above it that exists. The target inherits its erasure code and its readers.
async fn nearest_directory(client: &Client, mut path: &[u8]) -> Result<InodeId> {
    loop {
        match client.stat(if path.is_empty() { b"/" } else { path }).await {
            Ok(attr) if attr.kind == FileKind::Directory => return Ok(attr.ino),
            Ok(_) => {
                let message = format!("{}: exists and is not a directory", printable(path));
                return Err(Error::new(ErrorKind::NotDirectory, message));
            }
            Err(error) if error.kind() == ErrorKind::NotFound && !path.is_empty() => path = member::split(path).0,
            Err(error) => return Err(error),
        }
    }
}

/// The size of an archive; 0 for a stream.
async fn size_of_archive(client: &Client, archive: &ArchiveSource) -> Result<u64> {
    let (is_directory, size) = match archive.clone() {
        ArchiveSource::Stored(path) => {
            let attr = client.stat(path).await?;
            (attr.kind == FileKind::Directory, attr.size)
        }
        ArchiveSource::Local(path) => {
            let found = blocking(move || path.metadata()).await?.io(|| "on this machine").context(|| archive)?;
            (found.is_dir(), found.len())
        }
        ArchiveSource::Stdin => (false, 0),
    };
    if is_directory {
        return Err(Error::new(ErrorKind::IsDirectory, format!("{archive}: is a directory, not an archive")));
    }
    Ok(size)
}
