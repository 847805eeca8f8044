//! [`recode_tree`]: gives old files the present erasure code of their directory.

use super::recoder::Recoder;
use super::{CompactOptions, CompactReport, check_moves_allowed};
use crate::Progress;
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::sync::Arc;
use torchfs_core::content::{FileContent, ListedStripes};
use torchfs_core::layout::Profile;
use torchfs_core::meta::{Attr, FileKind, NodeState, SnapshotState};
use torchfs_core::namespace::{TreePage, TreePages, TreeRoot};
use torchfs_core::{Client, Error, ErrorKind, IfFound, RemotePath, Result};

/// The result of [`recode_tree`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RecodeReport {
    /// What has moved. The bytes are those of the stripes that were copied, and of their copies.
    pub moves: CompactReport,
    /// Snapshots whose index names the old places of files. Each read of one asks metadata until the index is built again.
    pub outdated_indexes: Vec<RemotePath>,
}

/// Moves the files below a directory, and those of its snapshots, to the erasure code that their directory has now. They can
/// be used meanwhile. Contents, times, versions and digests stay the same, and so does what files share. After an
/// interruption, another call does the rest. Of the options, only `is_dry_run` counts.
///
/// # Errors
/// `NotFound` or `NotDirectory` for `path`; `PermissionDenied` for a token with a scope; `NoSpace`; `Conflict` if the new
/// stripes would have too few nodes. Other errors are in the report.
pub async fn recode_tree(
    client: &Client,
    path: impl AsRef<[u8]>,
    options: CompactOptions,
    progress: &Progress,
) -> Result<RecodeReport> {
    recode_boxed(client, RemotePath::new(path.as_ref()), Recoder::new(client, progress, options.is_dry_run), options)
        .await
}

fn recode_boxed<'a>(
    client: &'a Client,
    path: RemotePath,
    recoder: Recoder<'a>,
    options: CompactOptions,
) -> BoxFuture<'a, Result<RecodeReport>> {
    Box::pin(async move {
        let root = client.stat(&path).await?;
        if root.kind != FileKind::Directory {
            return Err(Error::new(ErrorKind::NotDirectory, format!("{path} is not a directory")));
        }
        if client.is_scoped() {
            let message = "a token with a scope cannot change the code of stored files, which snapshots may share";
            return Err(Error::new(ErrorKind::PermissionDenied, message));
        }
        if !options.is_dry_run {
            check_moves_allowed(client, &root).await?;
        }
        let mut walk = RecodeWalk { client, recoder, snapshots: Vec::new() };
        for snapshot in client.snapshots().await?.iter().filter(|snapshot| snapshot.state == SnapshotState::Ready) {
            let Some(attr) = client.stat(&snapshot.path).await.if_found()? else { continue };
            if attr.ino == root.ino || client.meta().snapshot_source(attr.ino).await.if_found()? == Some(root.ino) {
                walk.snapshots.push((RemotePath::new(&snapshot.path), attr));
            }
        }
        if walk.snapshots.iter().all(|(_, attr)| attr.ino != root.ino) {
            walk.add_tree(path, &root).await?;
        }
        let (mut snapshots, mut outdated_indexes) = (std::mem::take(&mut walk.snapshots), Vec::new());
        snapshots.sort_by_key(|(_, attr)| attr.ino);
        snapshots.dedup_by_key(|(_, attr)| attr.ino);
        for (path, attr) in snapshots {
            let before = walk.recoder.report.moved;
            walk.add_tree(path.clone(), &attr).await?;
            let moved = walk.recoder.report.moved;
            let index = client.meta().snapshot_index(attr.ino).await.if_found()?.and_then(|index| index.file);
            let Some((index, content)) = index else { continue };
            let profile = client.meta().content_profile(attr.ino).await?;
            let failed = walk.recoder.recode(&[Arc::new(FileContent::new(index, content))], profile).await?;
            walk.recoder
                .report
                .failed
                .extend(failed.into_values().map(|error| (format!("the index of {path}"), error)));
            // An index is no file.
            outdated_indexes
                .extend((std::mem::replace(&mut walk.recoder.report.moved, moved) > before).then_some(path));
        }
        Ok(RecodeReport { moves: walk.recoder.report, outdated_indexes })
    })
}

struct RecodeWalk<'a> {
    client: &'a Client,
    recoder: Recoder<'a>,
    /// The snapshots that were met, and are still to be walked.
    snapshots: Vec<(RemotePath, Attr)>,
}

impl RecodeWalk<'_> {
    async fn add_tree(&mut self, path: RemotePath, root: &Attr) -> Result<()> {
        let is_snapshot = |attr: &Attr| attr.is_frozen() && !root.is_frozen();
        let enters = |_: &RemotePath, attr: &Attr| !is_snapshot(attr);
        let mut tree = TreePages::with_extents(self.client.namespace(), TreeRoot::whole(root.ino), path)
            .depth_first()
            .one_at_a_time();
        while let Some(page) = tree.next_page_entering(&enters).await {
            match page {
                Ok(page) => {
                    for entry in page.listing.entries.iter().filter(|entry| is_snapshot(&entry.attr)) {
                        self.snapshots.push((page.directory.join(entry.name.as_bytes()), entry.attr.clone()));
                    }
                    self.add_page(page).await.if_found()?;
                }
                Err((directory, error)) => self.recoder.report.failed.push((directory.to_string(), error)),
            }
        }
        Ok(())
    }

    async fn add_page(&mut self, TreePage { ino, directory, listing, .. }: TreePage) -> Result<()> {
        let (meta, stripes) = (self.client.meta(), ListedStripes::new(listing.stripes));
        let (profile, mut by_profile) = (meta.content_profile(ino).await?, HashMap::<_, (Vec<_>, Vec<_>)>::new());
        for entry in listing.entries.iter().filter(|entry| entry.attr.kind == FileKind::File) {
            // Of several directories, always the same one decides.
            let is_linked = entry.attr.nlink > 1 && !entry.attr.is_frozen();
            let own = if is_linked { meta.content_profile(entry.attr.ino).await.if_found()? } else { None };
            let (names, files) = by_profile.entry(own.unwrap_or(profile)).or_default();
            names.push(&entry.name);
            files.push(Arc::new(FileContent::of_entry(entry, &stripes)));
            self.recoder.report.examined += 1;
        }
        for (profile, (names, files)) in by_profile {
            check_nodes(self.client, &files, profile).await?;
            for (file, error) in self.recoder.recode(&files, profile).await? {
                self.recoder.report.failed.push((directory.join(names[file].as_bytes()).to_string(), error));
            }
        }
        Ok(())
    }
}

/// Refuses a code with more shards than nodes at once, also in a dry run. Each write would wait for nodes first.
async fn check_nodes(client: &Client, files: &[Arc<FileContent>], profile: Profile) -> Result<()> {
    if files
        .iter()
        .filter_map(|file| file.stripe_extents().ok())
        .flatten()
        .all(|(_, stripe)| stripe.shape.profile == profile)
    {
        return Ok(());
    }
    let up = client.meta().map().await?.nodes.iter().filter(|node| node.state == NodeState::Up).count();
    if up >= profile.shards() {
        return Ok(());
    }
    let message = format!("{profile} needs {} running storage nodes, and there are {up}", profile.shards());
    Err(Error::new(ErrorKind::Conflict, message))
}
