//! [`copy_tree`]: `torchfs cp`. It is a `put` whose source is in the cluster, so it sends extents and no data.

use crate::cluster_walk::{ClusterWalker, is_within};
use crate::exclusions::Exclusions;
use crate::options::{SourceLink, TreeOptions};
use crate::report::{CopyOutcome, TreeReport};
use crate::source_walk::{Destination, FOUND_MAX};
use crate::tree_upload::TreeUpload;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use torchfs_core::{Client, Context, Error, ErrorKind, RemotePath, Result};
use torchfs_protocol::meta::{Attr, FileKind};

/// Copies a file or directory of the cluster to the path `target` in it. The copies share the stored bytes of their
/// sources, so no data is moved. Lazily imported files are [filled](torchfs_core::File::fill) first.
///
/// Each file is one committed version of its source, and becomes visible only when it is complete. Attributes and
/// existing entries are treated as by [`put_tree`](crate::put_tree). `source` may name an
/// [earlier version](Client::named_version) of a file. Snapshots below `source` are left out.
///
/// ```
/// use torchfs_transfer::{TreeOptions, copy_tree};
/// # async fn run(client: &torchfs_core::Client) -> torchfs_core::Result<()> {
/// let report = copy_tree(client, "/datasets/v1", "/datasets/v2", TreeOptions::default()).await?;
/// println!("{} files, {} failed", report.files, report.failed.len());
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// `InvalidInput` if the target is the source, or is inside it. Others if the source or target cannot be used at all,
/// or the cluster fails. [`TreeReport::failed`] lists the entries of the source that cannot be copied.
pub async fn copy_tree(
    client: &Client,
    source: impl AsRef<[u8]>,
    target: impl AsRef<[u8]>,
    options: TreeOptions,
) -> Result<TreeReport> {
    copy_tree_outcome(client, source.as_ref(), target.as_ref(), options).await?.into_result()
}

/// [`copy_tree`], which also has counts after a stop.
pub fn copy_tree_outcome<'a>(
    client: &'a Client,
    source: &'a [u8],
    target: &'a [u8],
    options: TreeOptions,
) -> BoxFuture<'a, Result<CopyOutcome<TreeReport>>> {
    Box::pin(async move {
        let client = &client.for_upload();
        let (source, target) = (RemotePath::new(source), RemotePath::new(target));
        let attr = find_source(client, &source, options.source_link).await?;
        let destination = find_destination(client, &source, &attr, &target).await?;
        let (profile, _) =
            client.namespace().profile(destination.existing_target.unwrap_or(destination.parent)).await?;
        let (exclusions, (sender, found)) = (Exclusions::default(), mpsc::channel(FOUND_MAX));
        let walk = ClusterWalker::new(client, &source, &exclusions, sender).walk(attr, destination.name.clone());
        let upload = TreeUpload::new(client, profile, None, &destination, options).run_to_outcome(found);
        let (walked, CopyOutcome { report, stop }) = tokio::join!(Box::pin(walk), Box::pin(upload));
        // If the upload stops, the walk is cancelled.
        Ok(CopyOutcome { report, stop: stop.or(walked.err()) })
    })
}

async fn find_source(client: &Client, source: &RemotePath, link: SourceLink) -> Result<Attr> {
    match client.named_version(source.bytes()).await? {
        Some(version) if version.attr.kind == FileKind::File => Ok(version.attr),
        // As in POSIX, `link/` means the directory.
        _ if link == SourceLink::Follow || source.has_trailing_slash() => client.stat(source.bytes()).await,
        _ => client.lstat(source.bytes()).await,
    }
}

async fn find_destination(
    client: &Client,
    source: &RemotePath,
    attr: &Attr,
    target: &RemotePath,
) -> Result<Destination> {
    let (namespace, is_directory) = (client.namespace(), attr.kind == FileKind::Directory);
    // A link replaces a link. Following it would replace the file that both lead to.
    let resolved = if is_directory || attr.kind == FileKind::File {
        namespace.resolve(target.bytes()).await
    } else {
        namespace.resolve_no_follow(target.bytes()).await
    };
    let resolved = resolved.context(|| target)?;
    if let Some(there) = &resolved.attr {
        let followed = if attr.kind == FileKind::Symlink { client.stat(source.bytes()).await.ok() } else { None };
        if there.ino == attr.ino || followed.is_some_and(|followed| followed.ino == there.ino) {
            let what = if there.kind == FileKind::Directory { "directory" } else { "file" };
            return Err(Error::new(ErrorKind::InvalidInput, format!("source and target are the same {what}")));
        }
    }
    let destination = Destination::of(resolved, target.bytes(), is_directory)?;
    if is_directory && is_within(namespace, destination.parent, attr.ino).await? {
        return Err(Error::new(ErrorKind::InvalidInput, "cannot copy a directory into itself"));
    }
    Ok(destination)
}

#[cfg(test)]
#[path = "copy_test.rs"]
mod tests;
