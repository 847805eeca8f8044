//! Separates existing files, with their snapshots and earlier versions. Contents, times and versions stay the same.

use super::TRIMS_AT_ONCE;
use super::stripe_uses::{StripeUse, StripeUses};
use super::trimmed_stripe::TrimmedStripe;
use crate::client::Client;
use crate::content::{FileContent, ListedStripes};
use crate::error::{Error, ErrorKind, IfFound, Result};
use crate::ids::{FileKey, InodeId, StripeId};
use crate::layout::{Extent, Stripe};
use crate::messages::hinted;
use crate::namespace::{TreePages, TreeRoot};
use crate::progress::Progress;
use crate::remote_path::RemotePath;
use futures::future::{BoxFuture, join_all};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_protocol::meta::{
    Attr, ContentChange, FORMAT_LEVEL_14, FeatureOp, FileKind, MetaOp, SnapshotQuery, SnapshotState,
};

/// Concurrent requests for single files.
const FILES_AT_ONCE: usize = 256;

/// Maximum number of extents that one move replaces.
const MOVED_EXTENTS_MAX: usize = 1024;

/// How often the move of a file is tried while others change it.
const MOVE_ATTEMPTS: usize = 16;

/// Makes the operation that gives a file other extents.
type MoveOp = fn(FileKey, ContentChange) -> MetaOp;

fn plain_move(FileKey { ino, version }: FileKey, change: ContentChange) -> MetaOp {
    MetaOp::MoveExtents { ino, version, change }
}

fn separation(FileKey { ino, version }: FileKey, change: ContentChange) -> MetaOp {
    FeatureOp::SeparateExtents { ino, version, change }.into()
}

/// What a walk has found.
#[derive(Default)]
struct TreeSurvey {
    /// The users are inode numbers.
    uses: StripeUses,
    /// The newest stripe below each frozen directory at which a walk has begun.
    newest_stripes: BTreeMap<InodeId, StripeId>,
}

impl Client {
    /// Separates all that a scope with these directories can read.
    pub(crate) async fn separate_scope(&self, mut directories: Vec<InodeId>, progress: &Progress) -> Result<()> {
        if directories.is_empty() || directories.contains(&InodeId::ROOT) {
            return Ok(());
        }
        directories.extend(self.snapshots_of(&directories).await?);
        self.separate_trees(directories, progress).await
    }

    async fn snapshots_of(&self, directories: &[InodeId]) -> Result<Vec<InodeId>> {
        let snapshots = match self.meta().snapshots().await {
            // The client of a subdirectory cannot list them.
            Err(error) if error.kind() == ErrorKind::Unsupported => Vec::new(),
            snapshots => snapshots?,
        };
        let mut roots = Vec::new();
        for snapshot in snapshots {
            if snapshot.state == SnapshotState::Ready
                && let Some(root) = self.stat(&snapshot.path).await.if_found()?
                && let Some(source) = self.meta().snapshot_source(root.ino).await.if_found()?
                && directories.contains(&source)
            {
                roots.push(root.ino);
            }
        }
        Ok(roots)
    }

    /// Moves these files, and those below these directories, out of the stripes that have bytes of others. The progress
    /// counts the files that it examines, and the bytes that it moves. After an interruption, another call does the rest.
    pub(super) fn separate_trees<'a>(
        &'a self,
        tops: Vec<InodeId>,
        progress: &'a Progress,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut survey = self.survey(tops.clone(), progress).await?;
            let unnamed = self.meta().unnamed_files(&tops).await?;
            for some in unnamed.chunks(FILES_AT_ONCE) {
                self.open_existing(some).await?.iter().try_for_each(|file| survey.add(file, None))?;
            }

            let TreeSurvey { uses, mut newest_stripes } = survey;
            let mixed = uses.into_mixed(self.stripes()).await.map_err(name_the_way_out)?;
            progress.bytes_total.fetch_add(mixed.iter().map(StripeUse::used_bytes).sum(), Relaxed);
            let op = if self.meta().format_level().await? >= FORMAT_LEVEL_14 { separation } else { plain_move };
            for some in mixed.chunks(TRIMS_AT_ONCE) {
                all_succeed(join_all(some.iter().map(|used| self.leave_stripe(used, op))).await)
                    .map_err(name_the_way_out)?;
                progress.bytes.fetch_add(some.iter().map(StripeUse::used_bytes).sum(), Relaxed);
            }

            if !mixed.is_empty() {
                let snapshots = newest_stripes.into_keys().collect();
                newest_stripes = self.survey(snapshots, &Progress::default()).await?.newest_stripes;
            }
            for (root, newest) in newest_stripes {
                self.renew_older_index(root, newest).await.if_found()?;
            }
            Ok(())
        })
    }

    async fn survey(&self, mut tops: Vec<InodeId>, progress: &Progress) -> Result<TreeSurvey> {
        let mut survey = TreeSurvey::default();
        while let Some(ino) = tops.pop() {
            let Some(top) = self.namespace().attr(ino).await.if_found()? else { continue };
            if top.kind == FileKind::File {
                self.open_existing(&[ino]).await?.iter().try_for_each(|file| survey.add(file, None))?;
            }
            if top.kind != FileKind::Directory {
                continue;
            }

            // Each snapshot has a walk of its own.
            let is_snapshot = |attr: &Attr| attr.is_frozen() && !top.is_frozen();
            let enters = |_: &RemotePath, attr: &Attr| !is_snapshot(attr);
            let pages = TreePages::with_extents(self.namespace(), TreeRoot::whole(ino), RemotePath::new(b"/"));
            let mut pages = pages.depth_first().unremembered();
            while let Some(page) = pages.next_page_entering(&enters).await {
                let Some(page) = page.map_err(|(_, error)| error).if_found()? else { continue };
                let stripes = ListedStripes::new(page.listing.stripes);
                for entry in &page.listing.entries {
                    if entry.attr.kind == FileKind::File {
                        survey.add(&FileContent::of_entry(entry, &stripes), top.is_frozen().then_some(ino))?;
                        progress.files_total.fetch_add(1, Relaxed);
                        progress.files.fetch_add(1, Relaxed);
                    } else if is_snapshot(&entry.attr) {
                        tops.push(entry.attr.ino);
                    }
                }
            }
        }
        Ok(survey)
    }

    async fn open_existing(&self, files: &[InodeId]) -> Result<Vec<FileContent>> {
        let opened = join_all(files.iter().map(|ino| self.content().open(*ino))).await;
        opened.into_iter().filter_map(|file| file.if_found().transpose()).collect()
    }

    /// Moves the users of a stripe to a copy that has only their bytes.
    async fn leave_stripe(&self, used: &StripeUse, op: MoveOp) -> Result<()> {
        let users: Vec<InodeId> = used.users().into_iter().map(InodeId).collect();
        let mut files = Vec::new();
        for some in users.chunks(FILES_AT_ONCE) {
            files.extend(self.open_existing(some).await?);
        }
        let extents: Vec<Extent> = files.iter().flat_map(|file| file.extents().extents()).copied().collect();

        let writer = self.for_upload();
        let written =
            match TrimmedStripe::write(&writer.stripes().for_compaction(), &used.stripe, extents.clone()).await {
                // While machines are down, the leader allocates for writes, but not for moves.
                Err(error) if error.kind() == ErrorKind::Conflict => {
                    TrimmedStripe::write(writer.stripes(), &used.stripe, extents).await
                }
                written => written,
            };
        let Some(trimmed) = written? else { return Ok(()) };
        for some in files.chunks(FILES_AT_ONCE) {
            all_succeed(join_all(some.iter().map(|file| self.move_file(file.clone(), &trimmed, op))).await)?;
        }
        Ok(())
    }

    async fn move_file(&self, mut file: FileContent, trimmed: &TrimmedStripe, op: MoveOp) -> Result<()> {
        let ino = file.attr().ino;
        for _ in 0..MOVE_ATTEMPTS {
            let extents: Vec<Extent> = file.extents().extents().iter().filter_map(|it| trimmed.relocate(it)).collect();
            let mut is_moved = true;
            for some in extents.chunks(MOVED_EXTENTS_MAX) {
                is_moved = is_moved && self.apply_move(op, file.key(), some.to_vec(), &trimmed.stripe).await?;
            }
            if is_moved {
                return Ok(());
            }
            self.namespace().forget(ino);
            let Some(present) = self.content().open(ino).await.if_found()? else { return Ok(()) };
            file = present;
        }
        Err(Error::new(ErrorKind::Conflict, format!("inode {ino} keeps changing; stop its writer, and try again")))
    }

    /// Lets a file read the same bytes from a stripe. Returns `false` if the file was changed or removed meanwhile.
    #[doc(hidden)]
    pub async fn move_extents(&self, file: FileKey, extents: Vec<Extent>, stripe: &Stripe) -> Result<bool> {
        self.apply_move(plain_move, file, extents, stripe).await
    }

    async fn apply_move(&self, op: MoveOp, file: FileKey, extents: Vec<Extent>, stripe: &Stripe) -> Result<bool> {
        let change = ContentChange { extents, stripes: vec![stripe.clone()], ..ContentChange::nothing() };
        match self.namespace().apply_for_done(op(file, change)).await {
            // A client is not notified of its own changes, and may have the file open.
            Ok(()) => self.refresh(file.ino).await.map(|_| true),
            Err(error) if matches!(error.kind(), ErrorKind::Stale | ErrorKind::NotFound) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// An index has the hashes of the stripes that its files had when it was built.
    async fn renew_older_index(&self, root: InodeId, newest: StripeId) -> Result<()> {
        let Some((index, content)) = self.meta().snapshot_index(root).await?.file else { return Ok(()) };
        if content.stripes.iter().any(|stripe| stripe.id > newest) {
            return Ok(());
        }
        // A client that can read only a part of a snapshot does not get its index.
        let Some(snapshot) = self.meta().find_snapshots(SnapshotQuery::OfRoot(root)).await?.pop() else {
            return Ok(());
        };
        self.build_index(&RemotePath::new(&snapshot.path), Some(index.ino), Arc::default(), |_| true).await.map(drop)
    }
}

impl TreeSurvey {
    fn add(&mut self, file: &FileContent, snapshot: Option<InodeId>) -> Result<()> {
        for (extent, stripe) in file.stripe_extents()? {
            self.uses.add(file.attr().ino.0, &extent, || stripe);
            if let Some(root) = snapshot {
                let newest = self.newest_stripes.entry(root).or_insert(extent.stripe);
                *newest = extent.stripe.max(*newest);
            }
        }
        Ok(())
    }
}

/// Moves run to their end despite a failure: one that is dropped in flight keeps its stripe for a day.
fn all_succeed(results: Vec<Result<()>>) -> Result<()> {
    results.into_iter().collect()
}

/// Nothing tells whose bytes a stripe has that cannot be read.
fn name_the_way_out(error: Error) -> Error {
    match error.kind() {
        ErrorKind::DataLoss => hinted(error, "`torchfs fsck` names the damaged files: restore or delete them"),
        _ => error,
    }
}
