//! [`compact_tree`]: moves small files into shared stripes, if they were written one by one, or if most of the files in
//! their stripe were deleted.
//!
//! A small file that is alone in its stripe takes up to three times its size, because parity shards are as long as its
//! data. In a shared stripe it takes 1.5 times its size with the default profile, and files of a directory are read
//! with few requests. A stripe is deleted as a whole, so it takes its full space until its last file has left.
//!
//! Large files get short or sparse stripes by scattered writes, overwrites and truncation. Only their
//! extents in such stripes are moved, into stripes of their own.

mod source_file;

use crate::Progress;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use source_file::{SourceFile, SourceStripe, saves_space, stored_bytes};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;
use torchfs_core::client::bulk::write_packed;
use torchfs_core::content::ListedStripes;
use torchfs_core::layout::{Profile, Stripe, StripeShape};
use torchfs_core::meta::{
    Attr, ContentChange, DirEntry, FileKind, Listing, MetaOp, STRIPE_CONDITIONS_MAX, StripeUsage, Timestamp,
};
use torchfs_core::namespace::{TreePage, TreePages};
use torchfs_core::settings::PACK_BYTES_MAX;
use torchfs_core::stripe::{PackedStripe, StripePacker, content_bytes_per_stripe};
use torchfs_core::{Client, Error, ErrorKind, InodeId, RemotePath, Result, StripeId};

/// Concurrent reads and commits of the files of one stripe.
const FILES_AT_ONCE: usize = 64;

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
    /// Bytes that the moved files took on storage nodes, parity included.
    pub stored_before_bytes: u64,
    /// Bytes that they take now.
    pub stored_bytes: u64,
    /// Directories and files that could not be read, with their paths.
    pub failed: Vec<(String, Error)>,
}

/// Moves the small files below a directory into shared stripes, in the order of their names, and parts of other files
/// out of short and sparse stripes. Contents, times and versions stay the same, so caches stay valid. The space of the
/// old stripes is freed some minutes later.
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
    if !options.is_dry_run {
        check_moves_allowed(client, &root).await?;
    }
    let mut compactor = Compactor::new(client, options, progress);
    let tokens = client.meta().token_descriptions().await?.into_values();
    compactor.scopes = tokens.flat_map(|token| token.scope).map(|directory| directory.ino).collect();
    compactor.collect(root.ino, path).await;
    compactor.finish().await;
    Ok(compactor.report)
}

/// Probes a directory with an operation that changes nothing.
///
/// # Errors
/// If the format level is too low for compaction, or if the client may not change the directory.
pub(crate) async fn check_moves_allowed(client: &Client, directory: &Attr) -> Result<()> {
    let probe =
        MetaOp::MoveExtents { ino: directory.ino, version: directory.version, change: ContentChange::nothing() };
    match client.namespace().apply_for_done(probe).await {
        Err(error) if error.kind() != ErrorKind::IsDirectory => Err(error),
        _ => Ok(()),
    }
}

struct Compactor<'a> {
    client: &'a Client,
    options: CompactOptions,
    progress: &'a Progress,
    /// By profile and by the nearest border above the files. A reader of one file can read its whole stripe.
    packers: HashMap<(Profile, Option<InodeId>), StripePacker<SourceFile>>,
    /// The directories of the scopes of all tokens.
    scopes: HashSet<InodeId>,
    /// The scope directories and snapshots found so far. Their readers may differ from those of their parents.
    borders: HashMap<RemotePath, InodeId>,
    /// The wasteful files found so far that may have further names. Successive snapshots name the same files.
    linked: HashSet<InodeId>,
    report: CompactReport,
}

impl<'a> Compactor<'a> {
    fn new(client: &'a Client, options: CompactOptions, progress: &'a Progress) -> Self {
        let (packers, scopes, borders, linked, report) = Default::default();
        Compactor { client, options, progress, packers, scopes, borders, linked, report }
    }

    /// Collects the files below a directory, and moves those that fill a stripe.
    async fn collect(&mut self, ino: InodeId, path: RemotePath) {
        let mut tree = TreePages::with_extents(self.client.namespace(), ino, path).depth_first().one_at_a_time();
        // A token with a scope cannot move the files of snapshots.
        let is_scoped = self.client.is_scoped();
        let enters = move |_: &RemotePath, attr: &Attr| !(is_scoped && attr.is_frozen());
        while let Some(page) = self.with_pause(tree.next_page_entering(&enters)).await {
            let (path, added) = match page {
                Ok(TreePage { directory, listing, .. }) => {
                    (directory.clone(), self.add_page(&directory, listing).await)
                }
                Err((directory, error)) => (directory, Err(error)),
            };
            self.report.failed.extend(added.err().map(|error| (path.to_string(), error)));
        }
    }

    async fn add_page(&mut self, directory: &RemotePath, Listing { entries, stripes, .. }: Listing) -> Result<()> {
        let (stripes, listed) = (self.source_stripes(&stripes).await?, ListedStripes::new(stripes));
        let above = std::iter::successors(Some(directory.clone()), |path| Some(path.parent()));
        let border = above
            .take(directory.bytes().split(|&byte| byte == b'/').count())
            .find_map(|path| self.borders.get(&path).copied());
        for entry in entries {
            // A snapshot of a scope directory is in the scope, and has its name outside.
            let is_snapshot = entry.attr.is_frozen() && entry.name.as_bytes().contains(&b'@');
            if entry.attr.kind == FileKind::File {
                self.add((directory, border), entry, &listed, &stripes).await;
            } else if self.scopes.contains(&entry.attr.ino) || is_snapshot && !self.scopes.is_empty() {
                self.borders.insert(directory.join(entry.name.as_bytes()), entry.attr.ino);
            }
        }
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
        (directory, border): (&RemotePath, Option<InodeId>),
        entry: DirEntry,
        listed: &ListedStripes,
        stripes: &BTreeMap<StripeId, SourceStripe>,
    ) {
        self.report.examined += 1;
        let path = directory.join(entry.name.as_bytes()).to_string();
        let Some(file) = SourceFile::new(entry, listed, stripes) else {
            let error = Error::new(ErrorKind::Protocol, "metadata sent no record of a stripe of this file");
            return self.report.failed.push((path, error));
        };
        let is_recent = self.options.unchanged_since.is_some_and(|since| file.attr.ctime > since);
        let Some(profile) = file.attr.profile.filter(|_| !is_recent && file.is_wasteful()) else { return };
        if (file.attr.nlink > 1 || file.attr.is_frozen()) && !self.linked.insert(file.attr.ino) {
            return;
        }
        let len = file.data_bytes();
        if len <= PACK_BYTES_MAX {
            let packer = self.packers.entry((profile, border)).or_insert_with(|| StripePacker::new(profile));
            if let Some(packed) = packer.push(file, len as u32) {
                self.move_files(packed).await;
            }
        } else if let Err(error) = self.move_parts(&file, profile).await {
            self.report.failed.push((path, error));
        }
    }

    /// Moves the wasteful extents of a large file.
    async fn move_parts(&mut self, file: &SourceFile, profile: Profile) -> Result<()> {
        let shape = |part: &SourceFile| StripeShape::for_content(profile, part.data_bytes());
        let mut parts = file.wasteful_parts(content_bytes_per_stripe(profile));
        parts.retain(|part| saves_space(part.stored_bytes(), stored_bytes(&shape(part))));
        if parts.is_empty() {
            return Ok(());
        }
        self.progress.files_total.fetch_add(1, Relaxed);
        self.progress.files.fetch_add(1, Relaxed);
        for part in parts {
            if !self.options.is_dry_run && !self.with_pause(self.write_part(&part, shape(&part))).await? {
                self.report.changed += 1;
                return Ok(());
            }
            self.report.stored_before_bytes += part.stored_bytes();
            self.report.stored_bytes += stored_bytes(&shape(&part));
        }
        self.report.moved += 1;
        Ok(())
    }

    /// Moves extents into a stripe of their own. The result is that of [`Compactor::commit`].
    async fn write_part(&self, part: &SourceFile, shape: StripeShape) -> Result<bool> {
        let _retained = self.client.retain_uncommitted();
        let Some(content) = part.read_unchanged(self.client).await? else { return Ok(false) };
        let stripe = self.client.stripes().write(shape, content).await?;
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
        let before: u64 = packed.places.iter().map(|place| place.file.stored_bytes()).sum();
        let after = stored_bytes(&packed.shape);
        if !saves_space(before, after) {
            return;
        }
        let count = packed.places.len() as u64;
        self.progress.files_total.fetch_add(count, Relaxed);
        let moved = match self.options.is_dry_run {
            true => Ok(count),
            false => self.with_pause(self.write(packed)).await,
        };
        self.progress.files.fetch_add(count, Relaxed);
        match moved {
            Ok(moved) => {
                self.report.moved += moved;
                self.report.changed += count - moved;
                self.report.stored_before_bytes += before;
                self.report.stored_bytes += after;
            }
            Err(error) => self.report.failed.push(("some small files".to_owned(), error)),
        }
    }

    /// Returns the number of files that are in the new stripe.
    async fn write(&self, packed: PackedStripe<SourceFile>) -> Result<u64> {
        let _retained = self.client.retain_uncommitted();
        let reads = packed.places.iter().map(|place| place.file.read_unchanged(self.client));
        let contents: Vec<Option<Bytes>> = futures::stream::iter(reads).buffered(FILES_AT_ONCE).try_collect().await?;
        let found = packed.places.iter().zip(contents).filter_map(|(place, data)| Some((place, (place.offset, data?))));
        let (unchanged, contents): (Vec<&_>, Vec<_>) = found.unzip();
        let stripe = write_packed(self.client.stripes(), packed.shape, contents).await?;
        let commits = unchanged.into_iter().map(|place| self.commit(&place.file, &stripe, place.offset));
        let commits = futures::stream::iter(commits).buffer_unordered(FILES_AT_ONCE);
        commits.try_fold(0, async |sum, is_moved| Ok(sum + u64::from(is_moved))).await
    }

    /// Replaces extents by their copy at an offset of a stripe. Returns `false` if the file was changed or removed
    /// meanwhile.
    async fn commit(&self, file: &SourceFile, stripe: &Stripe, offset: u32) -> Result<bool> {
        let Attr { ino, version, .. } = file.attr;
        let (extents, stripes) = (file.extents_in(stripe.id, offset), vec![stripe.clone()]);
        let change = ContentChange { extents, stripes, ..ContentChange::nothing() };
        match self.client.namespace().apply_for_done(MetaOp::MoveExtents { ino, version, change }).await {
            // A client is not notified of its own changes, and may have the file open.
            Ok(()) => self.client.refresh(ino).await.map(|_| true),
            Err(error) if matches!(error.kind(), ErrorKind::Stale | ErrorKind::NotFound) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::time::Duration;
    use torchfs_core::OpenOptions;
    use torchfs_core::meta::{AttrChange, ExtendedOp, SetTime};
    use torchfs_core::security::{ClientAccess, NewToken, ScopeDirectory, TokenDescription, TokenGrant};
    use torchfs_core::shard::ShardStores;
    use torchfs_core::shard::memory::MemoryStores;
    use torchfs_meta::state::StandaloneMetaStore;

    async fn client() -> Client {
        let (meta, stores) = (Arc::new(StandaloneMetaStore::with_nodes(6)), Arc::new(MemoryStores::with_nodes(6)));
        Client::builder().build_with(meta, stores).await.expect("builds")
    }

    fn content(number: usize) -> Bytes {
        (0..1000 + number * 777).map(|at| (at * 31 + number) as u8).collect()
    }

    #[tokio::test]
    async fn small_files_keep_their_content_and_take_half_the_space() {
        let client = client().await;
        client.mkdir("/a").await.expect("creates");
        let mut files = Vec::new();
        for number in 0..60 {
            let path = if number % 2 == 0 { format!("/{number}") } else { format!("/a/{number}") };
            client.write_file(&path, content(number)).await.expect("writes");
            files.push((path.clone(), client.stat(&path).await.expect("is there").mtime));
        }
        client.write_file("/large", vec![7; 5_000_000]).await.expect("writes");
        let open = client.open("/0").await.expect("opens");
        let dry_run = CompactOptions { is_dry_run: true, ..CompactOptions::default() };
        let planned = compact_tree(&client, "/", dry_run, &Progress::default()).await.expect("plans");
        assert_eq!((planned.examined, planned.moved), (61, 60));
        let before = client.status().await.expect("answers").stored_bytes;
        let report =
            compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
        assert_eq!((report.moved, report.changed, report.failed.len()), (60, 0, 0));
        assert!(report.stored_bytes * 100 < report.stored_before_bytes * 65, "{report:?}");
        let after = client.status().await.expect("answers").stored_bytes;
        assert_eq!(before - after, report.stored_before_bytes - report.stored_bytes);
        for (number, (path, mtime)) in files.iter().enumerate() {
            assert_eq!(client.read_file(path).await.expect("reads"), content(number));
            assert_eq!(client.stat(path).await.expect("is there").mtime, *mtime);
        }
        assert_eq!(open.read_at(0, 5000).await.expect("reads"), content(0), "it was open");
        let again =
            compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
        assert_eq!(again.moved, 0, "there is nothing left to do");
        tokio::time::timeout(Duration::from_secs(5), open.close()).await.expect("in time").expect("closes");
    }

    #[tokio::test]
    async fn files_of_different_scopes_share_no_stripe() {
        let (client, directories) = (client().await, ["/a", "/a/below", "/b", "/c"]);
        for directory in directories {
            client.mkdir(directory).await.expect("creates");
            for number in 0..10 {
                client.write_file(&format!("{directory}/{number}"), vec![number; 100_000]).await.expect("writes");
            }
        }
        for path in ["/a", "/b"] {
            let scope = vec![ScopeDirectory::readable(client.stat(path).await.expect("is there").ino, path.to_owned())];
            let (token, _) = NewToken::generate(TokenGrant::Client(ClientAccess::ReadOnly), Duration::ZERO);
            let create = ExtendedOp::CreateToken(token, TokenDescription::new(None, scope));
            client.meta().apply_for_done(create.into()).await.expect("creates");
        }
        let report = compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await;
        assert_eq!(report.expect("compacts").moved, 40);
        let mut stripes = Vec::new();
        for directory in directories {
            let ino = client.stat(&format!("{directory}/9")).await.expect("is there").ino;
            stripes.push(client.meta().open(ino).await.expect("opens").1.extents[0].stripe);
        }
        assert_eq!((stripes[0], HashSet::<&StripeId>::from_iter(&stripes).len()), (stripes[1], 3));
    }

    /// Regression: each name got a copy, so the new stripe was sparse and was compacted again by each run.
    #[tokio::test]
    async fn a_file_with_several_names_is_moved_once() {
        let client = client().await;
        for number in 0..10 {
            client.write_file(&format!("/{number}"), vec![number; 100_000]).await.expect("writes");
            for link in 0..5 {
                client.link(&format!("/{number}"), &format!("/{number}-{link}")).await.expect("links");
            }
        }
        for expected in [10, 0] {
            let report = compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await;
            assert_eq!(report.expect("compacts").moved, expected);
        }
    }

    /// Regression: a stripe with one small file left took its full space for ever.
    #[tokio::test]
    #[ignore = "long tier"]
    async fn files_leave_stripes_whose_other_files_were_deleted() {
        let client = client().await;
        let keep_nothing = MetaOp::SetRetention { ino: InodeId::ROOT, retention: Some(Duration::ZERO) };
        client.meta().apply_for_done(keep_nothing).await.expect("sets the retention");
        for number in 0..200 {
            client.write_file(&format!("/{number}"), content(number)).await.expect("writes");
        }
        compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
        let full = client.status().await.expect("answers").stored_bytes;
        for number in (0..200).filter(|number| number % 5 != 0) {
            // A file without a name uses its stripe until it is collected; an empty one does not, without versions.
            client.write_file(&format!("/{number}"), Bytes::new()).await.expect("empties");
        }
        assert_eq!(client.status().await.expect("answers").stored_bytes, full, "each stripe has some files left");
        let report =
            compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
        assert_eq!((report.moved, report.changed, report.failed.len()), (40, 0, 0));
        let after = client.status().await.expect("answers").stored_bytes;
        let freed = report.stored_before_bytes - report.stored_bytes;
        assert!((full - after).abs_diff(freed) <= 40, "the share of each file is rounded: {report:?}");
        assert!(after * 3 < full, "{after} of {full}");
        for number in (0..200).step_by(5) {
            assert_eq!(client.read_file(&format!("/{number}")).await.expect("reads"), content(number));
        }
        let again =
            compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
        assert_eq!(again.moved, 0, "there is nothing left to do");
    }

    #[tokio::test]
    async fn a_file_that_changes_after_it_was_listed_does_not_prevent_the_others() {
        let stores = Arc::new(MemoryStores::with_nodes(6));
        let client = Client::builder().build_with(Arc::new(StandaloneMetaStore::with_nodes(6)), stores.clone());
        let client = client.await.expect("builds");
        for number in 0..20 {
            client.write_file(&format!("/{number}"), vec![number; 100_000]).await.expect("writes");
        }
        let progress = Progress::default();
        let mut compactor = Compactor::new(&client, CompactOptions::default(), &progress);
        compactor.collect(InodeId::ROOT, RemotePath::new(b"/")).await;
        let ino = client.stat("/7").await.expect("is there").ino;
        let old = client.meta().open(ino).await.expect("opens").1.stripes.remove(0);
        client.write_file("/7", "new").await.expect("writes");
        delete_shards(&stores, &old).await;
        let (touched, mtime) = (client.stat("/8").await.expect("is there").ino, std::time::UNIX_EPOCH.into());
        let touch = AttrChange { mtime: Some(SetTime::At(mtime)), ..AttrChange::default() };
        client.meta().set_attr(touched, touch).await.expect("sets the time");
        compactor.finish().await;
        assert_eq!(client.stat("/8").await.expect("is there").mtime, mtime);
        let CompactReport { moved, changed, failed, .. } = compactor.report;
        assert_eq!((moved, changed, failed.len()), (19, 1, 0), "{failed:?}");
        assert_eq!(client.read_file("/7").await.expect("reads"), "new");
        assert_eq!(client.read_file("/8").await.expect("reads"), vec![8; 100_000]);
    }

    #[tokio::test]
    async fn files_are_stored_in_directory_order_and_stay_readable_without_their_old_shards() {
        let stores = Arc::new(MemoryStores::with_nodes(6));
        let client = Client::builder().build_with(Arc::new(StandaloneMetaStore::with_nodes(6)), stores.clone());
        let client = client.await.expect("builds");
        for number in (10..50).rev() {
            client.write_file(&format!("/{number}"), content(number)).await.expect("writes");
        }
        let list = async || client.meta().list_with_extents(InodeId::ROOT, None, 100).await.expect("lists");
        let (open, before) = (client.open("/17").await.expect("opens"), list().await);
        compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
        for old in &before.stripes {
            delete_shards(&stores, old).await;
        }
        assert_eq!(open.read_at(0, 100_000).await.expect("reads"), content(17));
        let place = |entry: &DirEntry| (entry.extents[0].stripe, entry.extents[0].stripe_offset);
        assert!(list().await.entries.iter().map(place).is_sorted());
    }

    /// Commits each write by itself, and compacts. Returns the stored bytes before and after that.
    async fn compact_writes(writes: impl IntoIterator<Item = (usize, usize)>) -> (u64, u64) {
        let (client, mut expected) = (client().await, Vec::new());
        let file = OpenOptions::new().write(true).create(true).open(&client, "/f").await.expect("creates");
        for (number, (offset, len)) in writes.into_iter().enumerate() {
            let period: Vec<u8> = (0..251).map(|at| (at + number) as u8).collect();
            let data = Bytes::from(period.repeat(len / 251 + 1)).slice(..len);
            expected.resize(expected.len().max(offset + len), 0);
            expected[offset..offset + len].copy_from_slice(&data);
            file.write_at(offset as u64, data).await.expect("writes");
            file.commit().await.expect("commits");
        }
        file.close().await.expect("closes");
        let state = async || {
            let attr = client.stat("/f").await.expect("is there");
            (attr, client.status().await.expect("answers").stored_bytes)
        };
        let compact = async |is_dry_run| {
            let options = CompactOptions { is_dry_run, ..CompactOptions::default() };
            let report = compact_tree(&client, "/", options, &Progress::default()).await.expect("compacts");
            assert!(report.failed.is_empty() && report.changed == 0, "{report:?}");
            (report.moved, report.stored_bytes)
        };
        let before = state().await;
        assert_eq!(compact(true).await, compact(false).await, "a dry run predicts the result");
        let after = state().await;
        assert_eq!(before.0, after.0);
        assert!(client.read_file("/f").await.expect("reads") == expected);
        assert_eq!(compact(false).await, (0, 0), "there is nothing left to do");
        (before.1, after.1)
    }

    #[tokio::test]
    #[ignore = "long tier"]
    async fn the_space_of_overwritten_parts_of_a_large_file_is_freed() {
        let (before, after) = compact_writes([(0, 48 << 20), (7 << 20, 18 << 20), (36 << 20, 9 << 20)]).await;
        assert_eq!((before, after), (225 << 19, 72 << 20), "21 MiB of the first write move into two stripes");
    }

    #[tokio::test]
    async fn holes_stay_holes() {
        let (before, after) = compact_writes((1..=24).map(|number| (number << 19, 1 << 16))).await;
        assert_eq!((before, after), (9 << 19, 9 << 18));
    }

    #[tokio::test]
    async fn a_single_short_stripe_at_the_end_of_a_large_file_stays() {
        let (before, after) = compact_writes([(0, 4 << 20), (4 << 20, 1 << 15)]).await;
        assert_eq!(before, after);
    }

    /// Regression: a slow reader of `torchfs cat` got an error although the file had not changed.
    #[tokio::test]
    #[ignore = "long tier"]
    async fn a_download_continues_after_a_compaction_but_not_after_a_change() {
        use tokio::io::AsyncReadExt;
        for is_changed in [false, true] {
            let stores = Arc::new(MemoryStores::with_nodes(6));
            let client = Client::builder().build_with(Arc::new(StandaloneMetaStore::with_nodes(6)), stores.clone());
            let client = client.await.expect("builds");
            let file = OpenOptions::new().write(true).create(true).open(&client, "/f").await.expect("creates");
            for number in 0..100 {
                file.write_at(u64::from(number) * 300_000, vec![number; 20_000].into()).await.expect("writes");
                file.commit().await.expect("commits");
            }
            let expected = client.read_file("/f").await.expect("reads");
            let old = client.meta().open(file.ino()).await.expect("opens").1.stripes;
            let (writer, mut reader) = tokio::io::duplex(1 << 12);
            let read = async {
                let mut bytes = vec![reader.read_u8().await.expect("begins")];
                compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
                for stripe in &old {
                    delete_shards(&stores, stripe).await;
                }
                if is_changed {
                    file.write_at(29_700_000, "new".into()).await.expect("writes");
                    file.commit().await.expect("commits");
                }
                reader.read_to_end(&mut bytes).await.expect("ends");
                bytes
            };
            let (result, bytes) = tokio::join!(crate::get_stream(&client, "/f", writer), read);
            assert_eq!(result.err().map(|error| error.kind()), is_changed.then_some(ErrorKind::Stale));
            assert!(expected.starts_with(&bytes) && (bytes.len() < expected.len()) == is_changed);
        }
    }

    async fn delete_shards(stores: &MemoryStores, stripe: &Stripe) {
        for index in stripe.shape.stored_shards() {
            let store = stores.store(stripe.nodes[index].expect("is stored")).await.expect("is up");
            store.delete(vec![stripe.shard(index)]).await.expect("deletes");
        }
    }
}
