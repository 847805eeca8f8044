//! [`put_tree`]: copies a local file or tree into the cluster. `tree_upload.rs` does the work.

use crate::links::SourceLinks;
use crate::options::{SourceLink, TreeOptions};
use crate::report::{CopyOutcome, TreeReport};
use crate::source_walk::{Destination, SourceWalk};
use crate::tasks::{blocking, joined};
use crate::tree_upload::TreeUpload;
use futures::future::BoxFuture;
use std::fs::Metadata;
use std::path::{Path, PathBuf};
use torchfs_core::{Client, Context, IoContext, Result};

/// Copies a local file or directory to the path `target` in the cluster. Small files are packed together into stripes.
/// A file becomes visible only when it is complete.
///
/// Times, links, holes and `user.*` attributes are preserved. Owners are preserved only for root, modes according to the
/// options. Existing files are replaced, and existing directories are merged. A directory that another user replaces by
/// a symbolic link during the copy is not followed.
///
/// # Errors
/// If the source or target cannot be used at all, or the cluster fails. Files that cannot be read are listed in
/// [`TreeReport::failed`].
pub async fn put_tree(
    client: &Client,
    source: &Path,
    target: impl AsRef<[u8]>,
    options: TreeOptions,
) -> Result<TreeReport> {
    put_tree_outcome(client, source, target.as_ref(), options, SourceLinks::default()).await?.into_result()
}

/// [`put_tree`], which may follow links, and also has counts after a stop.
pub fn put_tree_outcome<'a>(
    client: &'a Client,
    source: &'a Path,
    target: &'a [u8],
    options: TreeOptions,
    links: SourceLinks,
) -> BoxFuture<'a, Result<CopyOutcome<TreeReport>>> {
    Box::pin(async move {
        let client = &client.for_upload();
        let (source, link) =
            (source.to_owned(), if links.is_followed() { SourceLink::Follow } else { options.source_link });
        let (source, found) = blocking(move || resolve_source(source, link)).await??;
        let destination = if found.is_dir() || found.is_file() {
            Destination::find(client.namespace(), target, found.is_dir()).await?
        } else {
            // A link replaces a link. Following it would replace the file that both lead to.
            let resolved = client.namespace().resolve_no_follow(target).await;
            Destination::of(resolved.context(|| String::from_utf8_lossy(target).into_owned())?, target, false)?
        };
        let (profile, _) =
            client.namespace().profile(destination.existing_target.unwrap_or(destination.parent)).await?;
        let SourceWalk { source, found, task } = SourceWalk::start(client, source, &destination, None, links).await?;
        let upload = TreeUpload::new(client, profile, Some(source), &destination, options);
        let outcome = Box::pin(upload.run_to_outcome(found)).await;
        joined(task.await)?;
        Ok(outcome)
    })
}

/// Returns the path and metadata of the source, after resolving a link if links are followed.
fn resolve_source(source: PathBuf, link: SourceLink) -> Result<(PathBuf, Metadata)> {
    let what = || format!("stat {}", source.display());
    let path = match link {
        SourceLink::Copy => source.clone(),
        SourceLink::Follow => std::fs::canonicalize(&source).io(what)?,
    };
    let found = std::fs::symlink_metadata(&path).io(what)?;
    Ok((path, found))
}
