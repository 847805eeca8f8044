//! [`recode_tree`]: gives old files the present erasure code of their directory, in bounded extra space.

use super::recode_batch::{BATCH_EXTENTS_MAX, OutdatedStripe, RecodeBatch};
use super::recode_walk::RecodeWalk;
use super::recoder::{RecodeMode, RecodedStripe, Recoder, ends_recode};
use super::{CompactOptions, CompactReport, check_moves_allowed, stored_bytes};
use crate::Progress;
use crate::index::renew_index;
use crate::tasks::{commits_until, stripes_in_flight};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::content::FileContent;
use torchfs_core::layout::{Profile, StripeShape};
use torchfs_core::stripe::content_bytes_per_stripe;
use torchfs_core::{Client, Error, ErrorKind, InodeId, RemotePath, Result, StripeId};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::{FileKind, NodeState, STRIPE_CONDITIONS_MAX};

/// The stripes in flight take at most this part of the capacity, unless a single one is larger.
const IN_FLIGHT_PART: u64 = 64;

/// The result of [`recode_tree`]. All sizes include parity.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RecodeReport {
    /// What has moved. The bytes are those of the stripes that were copied, and of their copies.
    pub moves: CompactReport,
    /// The most extra space that the recode needs at one time. It includes the next two.
    pub peak_bytes: u64,
    /// The old stripes that stay, because files elsewhere or earlier versions use them too.
    pub shared_bytes: u64,
    /// The old stripes that stay until the next backup of the metadata.
    pub backup_bytes: u64,
    /// Snapshots that have got a new index.
    pub renewed_indexes: Vec<RemotePath>,
    /// Snapshots whose index still names the old places of files: in a dry run, or because it could not be renewed.
    pub outdated_indexes: Vec<RemotePath>,
}

/// Moves the files below a directory, also in snapshots, to the erasure code that their directory has now, and renews the
/// indexes of these snapshots. They can be used meanwhile. Contents, times, versions and digests stay the same, and so does
/// what files share. After an interruption, another call does the rest. Of the options, only `is_dry_run` counts.
///
/// # Errors
/// - `NotFound` or `NotDirectory` for `path`; `PermissionDenied` for a token with a scope
/// - `NoSpace` before it would displace writes, earlier versions or the latest backup
/// - `Conflict` if the new stripes would have too few nodes
///
/// Other errors are in the report.
pub async fn recode_tree(
    client: &Client,
    path: impl AsRef<[u8]>,
    options: CompactOptions,
    progress: &Progress,
) -> Result<RecodeReport> {
    recode_in_batches(client, RemotePath::new(path.as_ref()), options, progress, BATCH_EXTENTS_MAX).await
}

pub(super) fn recode_in_batches<'a>(
    client: &'a Client,
    path: RemotePath,
    options: CompactOptions,
    progress: &'a Progress,
    extents_max: usize,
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

        let mut walk = RecodeWalk::new(client, path, &root).await?;
        let mut run = RecodeRun {
            client,
            mode: if options.is_dry_run { RecodeMode::DryRun } else { RecodeMode::Maintenance },
            backup_boundary: client.meta().backup_boundary().await?,
            report: RecodeReport::default(),
            extra_bytes: 0,
            failed: HashMap::new(),
            changed: HashSet::new(),
        };
        match run.recode_all(&mut walk, progress, extents_max).await {
            Err(error) if run.report.moves.moved > 0 && !options.is_dry_run => {
                let CompactReport { moved, examined, .. } = run.report.moves;
                Err(error.context(format!("stopped after {moved} of {examined} files")))
            }
            ended => ended.map(|()| run.report),
        }
    })
}

struct RecodeRun<'a> {
    client: &'a Client,
    mode: RecodeMode,
    /// Stripes with lower ids stay for the latest backup.
    backup_boundary: StripeId,
    report: RecodeReport,
    /// What it has written, less what it has freed.
    extra_bytes: i64,
    failed: HashMap<InodeId, Error>,
    changed: HashSet<InodeId>,
}

impl RecodeRun<'_> {
    async fn recode_all(&mut self, walk: &mut RecodeWalk<'_>, progress: &Progress, extents_max: usize) -> Result<()> {
        // The newest stripe of each snapshot. An older index is outdated, also after an interrupted run.
        let mut newest = BTreeMap::<InodeId, StripeId>::new();
        let mut next = Some(RecodeBatch::new(extents_max));
        while let Some(mut batch) = next {
            self.report.moves.examined = 0;
            walk.run(&mut |file| {
                self.report.moves.examined += 1;
                let will_move = batch.add(&file.content, file.profile)?;
                let stripes = file.content.stripe_extents()?.into_iter().map(|(extent, _)| extent.stripe);
                let latest = if will_move { Some(StripeId(u64::MAX)) } else { stripes.max() };
                if let Some((snapshot, latest)) = file.snapshot.zip(latest) {
                    newest.entry(snapshot).and_modify(|known| *known = latest.max(*known)).or_insert(latest);
                }
                Ok(())
            })
            .await?;
            self.recode_batch(&batch, progress).await?;
            next = batch.rest();
        }

        self.report.moves.changed = self.changed.len() as u64;
        // Batches have no room for paths.
        if !self.failed.is_empty() {
            walk.run(&mut |file| {
                if let Some(error) = self.failed.remove(&file.content.attr().ino) {
                    self.report.moves.failed.push((file.directory.join(file.name.as_bytes()).to_string(), error));
                }
                Ok(())
            })
            .await?;
        }
        for (root, path) in &walk.snapshots {
            self.update_index(*root, path, newest.get(root).copied()).await.if_found()?;
        }
        self.report.moves.failed.extend(std::mem::take(&mut walk.failed));
        self.report.moves.failed.extend(self.failed.drain().map(|(ino, error)| (format!("inode {ino}"), error)));
        Ok(())
    }

    async fn update_index(&mut self, root: InodeId, path: &RemotePath, newest: Option<StripeId>) -> Result<()> {
        let Some((attr, content)) = self.client.meta().snapshot_index(root).await?.file else { return Ok(()) };
        let index = attr.ino;
        let profile = self.client.meta().content_profile(root).await?;
        let mut failure = None;
        if content.stripes.iter().map(|stripe| stripe.id).max() < newest {
            self.note_written(stored_size(attr.size, profile));
            let renewed = match self.mode {
                RecodeMode::DryRun => Ok(false),
                _ => renew_index(self.client, path, index).await.map(|()| true),
            };
            let list =
                if renewed == Ok(true) { &mut self.report.renewed_indexes } else { &mut self.report.outdated_indexes };
            list.push(path.clone());
            failure = renewed.err();
        }

        // Running jobs continue reading the old index. After a failure, its age must tell the next run to renew it.
        if failure.is_none() {
            let mut batch = RecodeBatch::new(usize::MAX);
            batch.add(&FileContent::new(attr, content), profile)?;
            let files = self.report.moves.moved;
            self.recode_batch(&batch, &Progress::default()).await?;
            self.report.moves.moved = files;
            failure = self.failed.remove(&index);
        }
        self.report.moves.failed.extend(failure.map(|error| (format!("the index of {path}"), error)));
        Ok(())
    }

    async fn recode_batch(&mut self, batch: &RecodeBatch, progress: &Progress) -> Result<()> {
        let sources: Vec<&OutdatedStripe> = batch.stripes.values().collect();
        let in_flight = self.concurrency(&sources).await?;
        for source in &sources {
            progress.files_total.fetch_add(source.finished_files().count() as u64, Relaxed);
            progress.bytes_total.fetch_add(source.used_bytes(), Relaxed);
        }

        for some in sources.chunks(STRIPE_CONDITIONS_MAX) {
            let usage = self.client.namespace().stripe_usage(some.iter().map(|it| it.stripe.id).collect()).await?;
            let mut moves = Vec::new();
            for (&source, usage) in some.iter().zip(usage) {
                let empties_source = usage.is_none_or(|usage| usage.live_bytes <= source.used_bytes());
                let is_source_pinned = source.stripe.id < self.backup_boundary;
                let recoder =
                    Recoder { client: self.client, mode: self.mode, source, empties_source, is_source_pinned };
                moves.push(recoder.run().map(move |done| (source, empties_source, done)).boxed());
            }

            // What each of the stripes frees that may be in flight together.
            let mut freeing = VecDeque::new();
            let mut moves =
                commits_until(moves, |(.., done)| done.as_ref().is_err_and(ends_recode)).buffered(in_flight);
            let mut stop = None;
            while let Some((source, empties_source, done)) = moves.next().await {
                match done {
                    Ok(done) => {
                        self.note_moved(source, done);
                        freeing.push_back(self.note_left(source, empties_source));
                    }
                    Err(error) if ends_recode(&error) => {
                        stop.get_or_insert(error);
                        continue;
                    }
                    Err(error) => self.failed.extend(source.files().map(|file| (file.ino, error.clone()))),
                }
                if freeing.len() == in_flight {
                    self.extra_bytes -= freeing.pop_front().unwrap_or(0);
                }
                progress.files.fetch_add(source.finished_files().count() as u64, Relaxed);
                progress.bytes.fetch_add(source.used_bytes(), Relaxed);
            }
            stop.map_or(Ok(()), Err)?;
            self.extra_bytes -= freeing.iter().sum::<i64>();
        }
        Ok(())
    }

    /// The number of stripes that move at a time.
    /// Fails for a code with more shards than nodes, also in a dry run. Each write would wait for nodes first.
    async fn concurrency(&self, sources: &[&OutdatedStripe]) -> Result<usize> {
        let profiles = sources.iter().flat_map(|source| source.profiles());
        let Some(widest) = profiles.max_by_key(|profile: &Profile| profile.shards()) else { return Ok(1) };
        let mut nodes = self.client.meta().map().await?.nodes;
        nodes.retain(|node| node.state == NodeState::Up);
        if nodes.len() < widest.shards() {
            let message =
                format!("{widest} needs {} running storage nodes, and there are {}", widest.shards(), nodes.len());
            return Err(Error::new(ErrorKind::Conflict, message));
        }

        let room_bytes: u64 = nodes.iter().map(|node| node.capacity_bytes / IN_FLIGHT_PART).sum();
        let largest_bytes = sources.iter().map(|source| stored_bytes(&source.stripe.shape)).fold(1, u64::max);
        Ok(((room_bytes / largest_bytes) as usize).clamp(1, stripes_in_flight(self.client, widest)))
    }

    fn note_written(&mut self, bytes: u64) {
        self.extra_bytes += bytes as i64;
        self.report.peak_bytes = self.report.peak_bytes.max(self.extra_bytes.max(0) as u64);
    }

    fn note_moved(&mut self, source: &OutdatedStripe, done: RecodedStripe) {
        self.note_written(done.written_bytes);
        self.report.moves.stored_before_bytes += done.copied_bytes;
        self.report.moves.stored_bytes += done.written_bytes;
        self.changed.extend(done.changed.iter().map(|file| file.ino));
        let is_moved = |ino: &InodeId| !self.changed.contains(ino) && !self.failed.contains_key(ino);
        self.report.moves.moved += source.finished_files().filter(|file| is_moved(&file.ino)).count() as u64;
    }

    /// Notes what becomes of an old stripe. Returns the bytes that are freed.
    fn note_left(&mut self, source: &OutdatedStripe, is_empty: bool) -> i64 {
        let bytes = stored_bytes(&source.stripe.shape);
        match () {
            () if !is_empty => self.report.shared_bytes += bytes,
            () if source.stripe.id < self.backup_boundary => self.report.backup_bytes += bytes,
            () => return bytes as i64,
        }
        0
    }
}

/// The space that a new file takes.
fn stored_size(bytes: u64, profile: Profile) -> u64 {
    let stripe_bytes = content_bytes_per_stripe(profile);
    let lengths = (0..bytes).step_by(stripe_bytes as usize).map(|start| stripe_bytes.min(bytes - start));
    lengths.map(|len| stored_bytes(&StripeShape::for_content(profile, len))).sum()
}
