//! [`compact_tree`]: moves small files into shared stripes, if they were written one by one, or if a fifth of
//! their stripe was deleted.
//!
//! A small file that is alone in its stripe takes up to three times its size, because parity shards are as long as its
//! data. In a shared stripe it takes 1.5 times its size with the default erasure code, and files of a directory are read
//! with few requests. A stripe is deleted as a whole, so it takes its full space until its last file has left.
//!
//! Large files get short or sparse stripes by scattered writes, overwrites and truncation. Only their
//! extents in such stripes are moved, into stripes of their own.
//!
//! Content moves only if that empties its stripe. A first walk finds the users of stripes, and a second one moves them.

#[cfg(test)]
mod compact_test;
mod ledger;
mod recode;
mod recode_batch;
#[cfg(test)]
mod recode_test;
mod recode_walk;
mod recoder;
mod source_file;

pub use recode::{RecodeReport, recode_tree};
pub(crate) use recoder::recode_entries;

use crate::Progress;
use crate::tasks::commits_until;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt};
use ledger::StripeLedger;
use source_file::{SourceFile, SourceStripe, saves_space, stored_bytes};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;
use torchfs_core::client::bulk::write_packed;
use torchfs_core::content::ListedStripes;
use torchfs_core::layout::{Profile, Stripe, StripeShape};
use torchfs_core::namespace::{TreePage, TreePages, TreeRoot};
use torchfs_core::stripe::{PackedStripe, StripePacker, content_bytes_per_stripe};
use torchfs_core::{Client, Error, ErrorKind, FileKey, InodeId, RemotePath, Result, StripeId};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::publish::is_staging_name;
use torchfs_protocol::meta::{
    Attr, ContentChange, DirEntry, FileKind, Listing, MetaOp, STRIPE_CONDITIONS_MAX, StripeUsage, Timestamp,
};
use torchfs_protocol::settings::PACK_BYTES_MAX;

/// Concurrent reads and commits of the files of one stripe.
const FILES_AT_ONCE: usize = 64;

/// A stripe that finds no space is halved down to shards of this size. Writes that were allocated before a node was full
/// may have taken most of its reserve.
const HALVED_SHARD_BYTES_MIN: u32 = 64 << 10;

/// Which files to move, and how fast.
#[derive(Clone, Copy, Debug, Default)]
pub struct CompactOptions {
    /// Only count the files.
    pub is_dry_run: bool,
    /// Leave files alone that were changed since this time.
    pub unchanged_since: Option<Timestamp>,
    /// Pause after each step for this multiple of its duration. A busy cluster gets longer pauses.
    pub pause_factor: u32,
}

/// The result of a compaction.
#[derive(Debug, Default)]
pub struct CompactReport {
    /// Files that were examined.
    pub examined: u64,
    /// Files that were moved, in whole or in part.
    pub moved: u64,
    /// Files that changed meanwhile. They stay as they are.
    pub changed: u64,
    /// Bytes of the stripes that the moves have emptied, parity included.
    pub stored_before_bytes: u64,
    /// Bytes of the new stripes.
    pub stored_bytes: u64,
    /// Directories and files that could not be read, with their paths.
    pub failed: Vec<(String, Error)>,
}

impl CompactReport {
    /// Includes the result for another directory.
    #[doc(hidden)]
    pub fn add(&mut self, other: CompactReport) {
        self.examined += other.examined;
        self.moved += other.moved;
        self.changed += other.changed;
        self.stored_before_bytes += other.stored_before_bytes;
        self.stored_bytes += other.stored_bytes;
        self.failed.extend(other.failed);
    }
}

/// Moves the small files below a directory into shared stripes, in the order of their names, and parts of other files
/// out of short and sparse stripes. Contents, times and versions stay the same, so caches stay valid. The space of the
/// old stripes is freed some minutes later. A stripe stays if files share its bytes, as with snapshots and copies, or
/// if it is also used by an earlier version or by a file outside of the directory. The files of a snapshot
/// with an index stay too.
///
/// # Errors
/// `NotFound` or `NotDirectory` for `path`, or if the cluster lets this client move nothing. All other errors are in
/// the report.
pub async fn compact_tree(
    client: &Client,
    path: impl AsRef<[u8]>,
    options: CompactOptions,
    progress: &Progress,
) -> Result<CompactReport> {
    let root = client.stat(&path).await?;
    let path = RemotePath::new(path.as_ref());
    if root.kind != FileKind::Directory {
        return Err(Error::new(ErrorKind::NotDirectory, format!("{path} is not a directory")));
    }
    Ok(compact_directory(client, (&root, path), None, options, progress).await?.report)
}

/// A report, and what the compaction has left to a later one.
pub(crate) struct CompactOutcome {
    pub report: CompactReport,
    /// The wasted bytes of files that were too new. `None` if it has left an unknown amount.
    pub postponed_bytes: Option<u64>,
}

/// [`compact_tree`] for a directory that is found already. `path` only names it in the report. With `only`, it enters
/// no other directories.
pub(crate) async fn compact_directory(
    client: &Client,
    (root, path): (&Attr, RemotePath),
    only: Option<&HashSet<InodeId>>,
    options: CompactOptions,
    progress: &Progress,
) -> Result<CompactOutcome> {
    if !options.is_dry_run {
        check_moves_allowed(client, root).await?;
    }
    let mut compactor = Compactor::new(client, options, progress);
    compactor.scopes = client.meta().scope_directories().await?.into_iter().collect();
    if client.is_scoped() {
        // A client with a scope learns only its own token.
        let directories = client.meta().token_descriptions().await?.into_values().flat_map(|it| it.scope);
        compactor.read_only = directories.filter(|it| !it.is_writable).map(|it| it.ino).collect();
    }
    if root.is_frozen() {
        compactor.note_snapshot(root.ino, path.clone()).await?;
    }
    compactor.collect(root.ino, path, only).await;
    compactor.finish().await;
    let Compactor { report, ledger, recent_bytes, is_refused, is_full, .. } = compactor;
    let has_failed = is_refused || is_full || report.failed.iter().any(|(_, error)| error.kind().is_transient());
    let is_unfinished = has_failed || ledger.is_full() && report.moved > 0;
    Ok(CompactOutcome { report, postponed_bytes: (!is_unfinished).then_some(recent_bytes) })
}

/// Probes a directory with an operation that changes nothing. Fails if the client may not change the directory.
pub(crate) async fn check_moves_allowed(client: &Client, directory: &Attr) -> Result<()> {
    let probe =
        MetaOp::MoveExtents { ino: directory.ino, version: directory.version, change: ContentChange::nothing() };
    match client.namespace().apply_for_done(probe).await {
        Err(error) if error.kind() != ErrorKind::IsDirectory => Err(error),
        _ => Ok(()),
    }
}

/// What a walk does with the files that may move.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Walk {
    Survey,
    Move,
}

struct Compactor<'a> {
    client: &'a Client,
    options: CompactOptions,
    progress: &'a Progress,
    /// By erasure code and by the nearest border above the files. A reader of one file can read its whole stripe.
    packers: HashMap<(Profile, Option<InodeId>), StripePacker<SourceFile>>,
    /// The directories of the scopes of all tokens.
    scopes: HashSet<InodeId>,
    /// The directories that the client's own scope makes read-only.
    read_only: HashSet<InodeId>,
    /// The scope directories and snapshots found so far. Their readers may differ from those of their parents.
    borders: HashMap<RemotePath, InodeId>,
    /// The wasteful files found so far that may have further names. Successive snapshots name the same files.
    linked: HashSet<InodeId>,
    /// The directories found so far that are, or are in, a snapshot with an index.
    indexed: HashSet<RemotePath>,
    /// Their wasteful files. If one moved, each reader of the index would ask metadata for it.
    unmovable: HashSet<InodeId>,
    /// The directories with wasteful files, and those above them. The second walk enters no others.
    wasteful_directories: HashSet<RemotePath>,
    ledger: StripeLedger,
    report: CompactReport,
    /// The wasted bytes of the files that stay because they have changed recently.
    recent_bytes: u64,
    /// Whether not even a small stripe has found space.
    is_full: bool,
    /// Whether a move was refused because it would lose redundancy, or has waited for space in vain. Further ones would be, too.
    is_refused: bool,
}

impl<'a> Compactor<'a> {
    fn new(client: &'a Client, options: CompactOptions, progress: &'a Progress) -> Self {
        let (packers, scopes, read_only, borders, linked, wasteful_directories, ledger, report) = Default::default();
        Compactor {
            client,
            options,
            progress,
            packers,
            scopes,
            read_only,
            borders,
            linked,
            indexed: HashSet::new(),
            unmovable: HashSet::new(),
            wasteful_directories,
            ledger,
            report,
            recent_bytes: 0,
            is_full: false,
            is_refused: false,
        }
    }

    /// Collects the files below a directory, and moves those that fill a stripe.
    async fn collect(&mut self, ino: InodeId, path: RemotePath, only: Option<&HashSet<InodeId>>) {
        // A token with a scope cannot move the files of snapshots.
        let (is_scoped, read_only) = (self.client.is_scoped(), std::mem::take(&mut self.read_only));
        let is_writable = |attr: &Attr| !(is_scoped && attr.is_frozen() || read_only.contains(&attr.ino));
        let enters = |_: &RemotePath, attr: &Attr| is_writable(attr) && only.is_none_or(|it| it.contains(&attr.ino));
        self.walk(Walk::Survey, (ino, path.clone()), &enters).await;
        self.linked.clear();
        let wasteful = std::mem::take(&mut self.wasteful_directories);
        if !wasteful.is_empty() {
            self.walk(Walk::Move, (ino, path), &|path, _| wasteful.contains(path)).await;
        }
    }

    async fn walk(
        &mut self,
        walk: Walk,
        (ino, path): (InodeId, RemotePath),
        enters: &(dyn Fn(&RemotePath, &Attr) -> bool + Sync),
    ) {
        let mut tree =
            TreePages::with_extents(self.client.namespace(), TreeRoot::whole(ino), path).depth_first().one_at_a_time();
        while let Some(page) = self.with_pause(tree.next_page_entering(&enters)).await {
            let (path, added) = match page {
                Ok(TreePage { directory, listing, .. }) => {
                    (directory.clone(), self.add_page(walk, &directory, listing).await)
                }
                Err((directory, error)) => (directory, Err(error)),
            };
            self.report.failed.extend(added.err().map(|error| (path.to_string(), error)));
        }
    }

    async fn add_page(&mut self, walk: Walk, directory: &RemotePath, listing: Listing) -> Result<()> {
        let Listing { entries, stripes, .. } = listing;
        let has_staged = entries.iter().any(|entry| is_staging_name(entry.name.as_bytes()));
        if has_staged && walk == Walk::Survey && !self.options.is_dry_run {
            let expired = self.client.expire_staged(directory, std::time::SystemTime::now().into()).await;
            self.report.failed.extend(expired.err().map(|error| (directory.to_string(), error)));
        }
        let (stripes, listed) = (self.source_stripes(&stripes).await?, ListedStripes::new(stripes));
        let border = upwards(directory).find_map(|path| self.borders.get(&path).copied());
        for entry in entries {
            // A snapshot of a scope directory is in the scope, and has its name outside.
            let is_snapshot = entry.attr.is_frozen() && entry.name.as_bytes().contains(&b'@');
            if walk == Walk::Survey && is_snapshot && entry.attr.kind == FileKind::Directory && !self.client.is_scoped()
            {
                self.note_snapshot(entry.attr.ino, directory.join(entry.name.as_bytes())).await?;
            }
            if entry.attr.kind == FileKind::File {
                self.add(walk, (directory, border), entry, &listed, &stripes).await;
            } else if self.scopes.contains(&entry.attr.ino) || is_snapshot && !self.scopes.is_empty() {
                self.borders.insert(directory.join(entry.name.as_bytes()), entry.attr.ino);
            }
        }
        Ok(())
    }

    async fn note_snapshot(&mut self, directory: InodeId, path: RemotePath) -> Result<()> {
        let found = self.client.meta().snapshot_index(directory).await.if_found()?;
        self.indexed.extend(found.is_some_and(|found| found.is_indexed).then_some(path));
        Ok(())
    }

    /// Runs a step, and leaves the cluster to others for a while.
    async fn with_pause<T>(&self, step: impl Future<Output = T>) -> T {
        let start = Instant::now();
        let done = step.await;
        if self.options.pause_factor > 0 {
            tokio::time::sleep(start.elapsed() * self.options.pause_factor).await;
        }
        done
    }

    async fn source_stripes(&self, stripes: &[Stripe]) -> Result<BTreeMap<StripeId, SourceStripe>> {
        let ids: Vec<StripeId> = stripes.iter().map(|stripe| stripe.id).collect();
        let mut usage = Vec::with_capacity(ids.len());
        for some in ids.chunks(STRIPE_CONDITIONS_MAX) {
            usage.extend(self.client.namespace().stripe_usage(some.to_vec()).await?);
        }
        let source = |(stripe, usage): (&Stripe, Option<StripeUsage>)| {
            // Without a record, its files were deleted since they were listed.
            let live_bytes = usage.map_or(u64::from(stripe.shape.data_bytes), |usage| usage.live_bytes);
            (stripe.id, SourceStripe { shape: stripe.shape, live_bytes })
        };
        Ok(stripes.iter().zip(usage).map(source).collect())
    }

    async fn add(
        &mut self,
        walk: Walk,
        (directory, border): (&RemotePath, Option<InodeId>),
        entry: DirEntry,
        listed: &ListedStripes,
        stripes: &BTreeMap<StripeId, SourceStripe>,
    ) {
        self.report.examined += u64::from(walk == Walk::Survey);
        let path = directory.join(entry.name.as_bytes()).to_string();
        let Some(file) = SourceFile::new(entry, listed, stripes) else {
            let error = Error::new(ErrorKind::Protocol, "metadata sent no record of a stripe of this file");
            return self.report.failed.extend((walk == Walk::Survey).then_some((path, error)));
        };
        let is_recent = self.options.unchanged_since.is_some_and(|since| file.attr.ctime > since);
        let is_wasteful = file.extents().iter().any(|(_, source)| source.is_wasteful());
        if is_recent && walk == Walk::Survey {
            self.recent_bytes += file.wasted_bytes();
        }
        let Some(profile) = file.profile().filter(|_| !is_recent && is_wasteful) else { return };
        if file.attr.is_frozen() && upwards(directory).any(|path| self.indexed.contains(&path)) {
            self.unmovable.insert(file.attr.ino);
        }
        if self.unmovable.contains(&file.attr.ino) {
            return self.ledger.stays(&file);
        }
        if (file.attr.nlink > 1 || file.attr.is_frozen()) && !self.linked.insert(file.attr.ino) {
            return;
        }
        if walk == Walk::Survey {
            if !self.wasteful_directories.contains(directory) {
                self.wasteful_directories.extend(upwards(directory));
            }
            return self.ledger.survey(&file);
        }
        if self.is_refused || !file.extents().iter().any(|(extent, source)| self.ledger.can_empty(extent, source)) {
            return;
        }
        let len = file.data_bytes();
        if len <= PACK_BYTES_MAX {
            // Its other names may be in other scopes.
            let border = if file.attr.nlink > 1 && !self.scopes.is_empty() { Some(file.attr.ino) } else { border };
            let packer = self.packers.entry((profile, border)).or_insert_with(|| StripePacker::new(profile));
            if let Some(packed) = packer.push(file, len as u32) {
                self.move_files(packed).await;
            }
        } else if let Err(error) = self.move_parts(&file, profile).await {
            self.note_failed_move(path, error);
        }
    }

    fn note_failed_move(&mut self, what: String, error: Error) {
        self.is_refused |= error.kind() == ErrorKind::Conflict || error.is_busy();
        self.report.failed.push((what, error));
    }

    /// Moves the wasteful extents of a large file.
    async fn move_parts(&mut self, file: &SourceFile, profile: Profile) -> Result<()> {
        let shape = |part: &SourceFile| StripeShape::for_content(profile, part.data_bytes());
        let mut is_moved = false;
        let can_empty = |extent: &_, source: &_| self.ledger.can_empty(extent, source);
        for part in file.parts(content_bytes_per_stripe(profile), can_empty) {
            let after = stored_bytes(&shape(&part));
            if !saves_space(self.ledger.gain([&part]), after) {
                self.ledger.stays(&part);
                continue;
            }
            let is_written = match self.options.is_dry_run {
                true => Ok(true),
                false => self.with_pause(self.write_part(&part, shape(&part))).await,
            };
            if is_written != Ok(true) {
                self.ledger.stays(file);
                return is_written.map(|_| self.report.changed += 1);
            }
            self.report.stored_before_bytes += self.ledger.moved(&part);
            self.report.stored_bytes += after;
            is_moved = true;
        }
        self.progress.files_total.fetch_add(is_moved.into(), Relaxed);
        self.progress.files.fetch_add(is_moved.into(), Relaxed);
        self.report.moved += u64::from(is_moved);
        Ok(())
    }

    /// Moves extents into a stripe of their own. The result is that of [`Compactor::commit`].
    async fn write_part(&self, part: &SourceFile, shape: StripeShape) -> Result<bool> {
        let writer = self.client.for_upload();
        let Some(content) = part.read_unchanged(self.client).await? else { return Ok(false) };
        let stripe = writer.stripes().for_compaction().write(shape, content).await?;
        self.commit(part, &stripe, 0).await
    }

    async fn finish(&mut self) {
        for mut packer in std::mem::take(&mut self.packers).into_values() {
            if let Some(packed) = packer.finish() {
                self.move_files(packed).await;
            }
        }
    }

    /// Stores files in one stripe and commits them there, if that saves space.
    async fn move_files(&mut self, packed: PackedStripe<SourceFile>) {
        let files = || packed.places.iter().map(|place| &place.file);
        let after = stored_bytes(&packed.shape);
        if !saves_space(self.ledger.gain(files()), after) {
            return files().for_each(|file| self.ledger.stays(file));
        }
        let count = packed.places.len() as u64;
        self.progress.files_total.fetch_add(count, Relaxed);
        let moved = match self.options.is_dry_run {
            true => Ok(files().map(|file| file.attr.ino).collect()),
            false => self.with_pause(self.write(&packed)).await,
        };
        if moved.as_ref().is_err_and(|error| error.kind() == ErrorKind::NoSpace) {
            // The reserve of a small, full cluster is less than a stripe. The first half may free the space for the second.
            if count > 1 && packed.shape.shard_bytes > HALVED_SHARD_BYTES_MIN && !self.is_full {
                self.progress.files_total.fetch_sub(count, Relaxed);
                return Box::pin(self.move_halves(packed)).await;
            }
            self.is_full = true;
        }
        self.progress.files.fetch_add(count, Relaxed);
        for file in files() {
            match moved.as_ref().is_ok_and(|moved| moved.contains(&file.attr.ino)) {
                true => self.report.stored_before_bytes += self.ledger.moved(file),
                false => self.ledger.stays(file),
            }
        }
        match moved {
            Ok(moved) => {
                self.report.moved += moved.len() as u64;
                self.report.changed += count - moved.len() as u64;
                self.report.stored_bytes += if moved.is_empty() { 0 } else { after };
            }
            Err(error) => self.note_failed_move("some small files".to_owned(), error),
        }
    }

    async fn move_halves(&mut self, PackedStripe { shape, mut places }: PackedStripe<SourceFile>) {
        places.sort_by_key(|place| place.file.extents().first().map(|(extent, _)| extent.stripe));
        let second = places.split_off(places.len() / 2);
        for half in [places, second] {
            let mut packer = StripePacker::new(shape.profile);
            let full: Vec<_> = half.into_iter().filter_map(|place| packer.push(place.file, place.len)).collect();
            for packed in full.into_iter().chain(packer.finish()) {
                self.move_files(packed).await;
            }
        }
    }

    /// Returns the files that are in the new stripe.
    async fn write(&self, packed: &PackedStripe<SourceFile>) -> Result<HashSet<InodeId>> {
        let writer = self.client.for_upload();
        let reads = packed.places.iter().map(|place| place.file.read_unchanged(self.client));
        let contents: Vec<Option<Bytes>> = futures::stream::iter(reads).buffered(FILES_AT_ONCE).try_collect().await?;
        let found = packed.places.iter().zip(contents).filter_map(|(place, data)| Some((place, (place.offset, data?))));
        let (unchanged, contents): (Vec<&_>, Vec<_>) = found.unzip();
        let stripe = write_packed(&writer.stripes().for_compaction(), packed.shape, contents).await?;
        let commits = unchanged.iter().map(|place| self.commit(&place.file, &stripe, place.offset).boxed()).collect();
        let replies: Vec<_> = commits_until(commits, Result::is_err).buffered(FILES_AT_ONCE).collect().await;
        let are_moved: Vec<bool> = replies.into_iter().collect::<Result<_>>()?;
        let moved = unchanged.iter().zip(are_moved).filter(|(_, is_moved)| *is_moved);
        Ok(moved.map(|(place, _)| place.file.attr.ino).collect())
    }

    /// Replaces extents by their copy at an offset of a stripe.
    async fn commit(&self, file: &SourceFile, stripe: &Stripe, offset: u32) -> Result<bool> {
        let key = FileKey { ino: file.attr.ino, version: file.attr.version };
        self.client.move_extents(key, file.extents_in(stripe.id, offset), stripe).await
    }
}

/// A directory and those above it.
fn upwards(directory: &RemotePath) -> impl Iterator<Item = RemotePath> {
    let depth = directory.bytes().split(|&byte| byte == b'/').count();
    std::iter::successors(Some(directory.clone()), |path| Some(path.parent())).take(depth)
}
