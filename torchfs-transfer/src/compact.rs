//! [`compact_tree`]: moves small files into shared stripes, if they were written one by one, or if most of the files in
//! their stripe were deleted.
//!
//! A small file that is alone in its stripe takes up to three times its size, because parity shards are as long as its
//! data. In a shared stripe it takes 1.5 times its size with the default profile, and files of a directory are read
//! with few requests. A stripe is deleted as a whole, so it takes its full space until its last file has left.

use crate::Progress;
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;
use torchfs_core::layout::{Extent, Profile, Stripe, StripeShape};
use torchfs_core::meta::{
    Attr, ContentChange, DirEntry, FileKind, Listing, MetaOp, STRIPE_CONDITIONS_MAX, SetTime, StripeUsage, Timestamp,
};
use torchfs_core::settings::{LIST_ENTRIES_MAX, PACK_BYTES_MAX};
use torchfs_core::stripe::{PackedStripe, StripePacker};
use torchfs_core::{Client, Error, ErrorKind, InodeId, Result, StripeId};

/// Concurrent reads and commits of the files of one stripe.
const FILES_AT_ONCE: usize = 64;

/// Files are moved if their stripes take this much more than a full stripe, in percent.
const WASTE_PERCENT_MIN: u64 = 10;

/// Files are moved if their stripe has less data in use than this, in percent. Moving them costs as many bytes as are in
/// use, and frees the others.
const SPARSE_PERCENT_MAX: u64 = 50;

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
    /// Files that were moved into shared stripes.
    pub moved: u64,
    /// Files that changed meanwhile. They stay as they are.
    pub changed: u64,
    /// Bytes that the moved files took on storage nodes, parity included.
    pub stored_before_bytes: u64,
    /// Bytes that they take now.
    pub stored_bytes: u64,
    /// Directories and files that could not be read, with the path of their directory.
    pub failed: Vec<(String, Error)>,
}

/// A small file that is to be moved.
#[derive(Debug)]
struct SmallFile {
    attr: Attr,
    extents: Vec<Extent>,
    stripes: Vec<SourceStripe>,
}

/// A stripe that has small files.
#[derive(Clone, Debug)]
struct SourceStripe {
    stripe: Arc<Stripe>,
    /// Bytes of it that files use.
    live_bytes: u64,
}

/// Moves the small files below a directory into shared stripes, in the order of their names. Contents and modification
/// times stay the same; files get a new version. The space of the old stripes is freed some minutes later.
///
/// # Errors
/// `NotFound` or `NotDirectory` for `path`; all other errors are in the report.
pub async fn compact_tree(
    client: &Client,
    path: impl AsRef<[u8]>,
    options: CompactOptions,
    progress: &Progress,
) -> Result<CompactReport> {
    let root = client.stat(&path).await?;
    let path = String::from_utf8_lossy(path.as_ref());
    if root.kind != FileKind::Directory {
        return Err(Error::new(ErrorKind::NotDirectory, format!("{path} is not a directory")));
    }
    let mut compactor =
        Compactor { client, options, progress, packers: HashMap::new(), report: CompactReport::default() };
    let mut directories = vec![(root.ino, path.trim_end_matches('/').to_owned())];
    while let Some((ino, path)) = directories.pop() {
        match compactor.compact_directory(ino).await {
            // The stack returns the last one first.
            Ok(below) => directories.extend(below.into_iter().rev().map(|(ino, name)| (ino, format!("{path}/{name}")))),
            Err(error) => compactor.report.failed.push((path, error)),
        }
    }
    compactor.finish().await;
    Ok(compactor.report)
}

struct Compactor<'a> {
    client: &'a Client,
    options: CompactOptions,
    progress: &'a Progress,
    packers: HashMap<Profile, StripePacker<SmallFile>>,
    report: CompactReport,
}

impl Compactor<'_> {
    /// Collects the small files of a directory. Returns its subdirectories.
    async fn compact_directory(&mut self, ino: InodeId) -> Result<Vec<(InodeId, String)>> {
        let (mut directories, mut after) = (Vec::new(), None);
        loop {
            let page = self.client.meta().list_with_extents(ino, after, LIST_ENTRIES_MAX as u32);
            let page = self.with_pause(page).await?;
            let Listing { entries, stripes, more } = page;
            let stripes = self.source_stripes(stripes).await?;
            after = entries.last().map(|entry| entry.name.clone());
            for entry in entries {
                match entry.attr.kind {
                    FileKind::Directory => directories.push((entry.attr.ino, entry.name.to_string())),
                    FileKind::File => self.add(entry, &stripes).await,
                    _ => {}
                }
            }
            if !more {
                return Ok(directories);
            }
        }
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

    async fn source_stripes(&self, stripes: Vec<Stripe>) -> Result<BTreeMap<StripeId, SourceStripe>> {
        let ids: Vec<StripeId> = stripes.iter().map(|stripe| stripe.id).collect();
        let mut usage = Vec::with_capacity(ids.len());
        for some in ids.chunks(STRIPE_CONDITIONS_MAX) {
            usage.extend(self.client.meta().stripe_usage(some.to_vec()).await?);
        }
        let source = |(stripe, usage): (Stripe, Option<StripeUsage>)| {
            // Without a record, its files were deleted since they were listed.
            let live_bytes = usage.map_or(u64::from(stripe.shape.data_bytes), |usage| usage.live_bytes);
            (stripe.id, SourceStripe { stripe: Arc::new(stripe), live_bytes })
        };
        Ok(stripes.into_iter().zip(usage).map(source).collect())
    }

    async fn add(&mut self, entry: DirEntry, stripes: &BTreeMap<StripeId, SourceStripe>) {
        self.report.examined += 1;
        let DirEntry { attr, extents, .. } = entry;
        let Some(profile) = attr.profile.filter(|_| (1..=PACK_BYTES_MAX).contains(&attr.size)) else { return };
        let named: BTreeMap<StripeId, &SourceStripe> =
            extents.iter().filter_map(|extent| Some((extent.stripe, stripes.get(&extent.stripe)?))).collect();
        if self.options.unchanged_since.is_some_and(|since| attr.ctime > since) {
            return;
        }
        // A file with holes would get longer.
        let is_full = extents.iter().map(|extent| u64::from(extent.len)).sum::<u64>() == attr.size;
        if !is_full || !named.values().any(|source| source.is_wasteful()) {
            return;
        }
        let len = attr.size as u32;
        let file = SmallFile { attr, extents, stripes: named.into_values().cloned().collect() };
        let packer = self.packers.entry(profile).or_insert_with(|| StripePacker::new(profile));
        if let Some(packed) = packer.push(file, len) {
            self.move_files(packed).await;
        }
    }

    async fn finish(&mut self) {
        for mut packer in std::mem::take(&mut self.packers).into_values() {
            if let Some(packed) = packer.finish() {
                self.move_files(packed).await;
            }
        }
    }

    /// Stores files in one stripe and commits them there, if that saves space.
    async fn move_files(&mut self, packed: PackedStripe<SmallFile>) {
        let before: u64 = packed.places.iter().map(|place| place.file.stored_bytes()).sum();
        let after = stored_bytes(&packed.shape);
        if after * (100 + WASTE_PERCENT_MIN) >= before * 100 {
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
    async fn write(&self, packed: PackedStripe<SmallFile>) -> Result<u64> {
        let _retained = self.client.retain_uncommitted();
        let reads = packed.places.iter().map(|place| place.file.read_unchanged(self.client));
        let contents: Vec<Option<Bytes>> = futures::stream::iter(reads).buffered(FILES_AT_ONCE).try_collect().await?;
        let (mut data, mut unchanged) = (BytesMut::zeroed(packed.shape.data_bytes as usize), Vec::new());
        for (place, content) in packed.places.iter().zip(contents) {
            let Some(content) = content else { continue };
            let offset = place.offset as usize;
            data[offset..offset + content.len()].copy_from_slice(&content);
            unchanged.push(place);
        }
        let stripe = self.client.stripes().write(packed.shape, data.freeze()).await?;
        let commits = unchanged.into_iter().map(|place| {
            let (attr, stripe) = (place.file.attr.clone(), stripe.clone());
            let extent = Extent { offset: 0, len: place.len, stripe: stripe.id, stripe_offset: place.offset };
            let change = ContentChange {
                keep_bytes: Some(0),
                extents: vec![extent],
                stripes: vec![stripe],
                size_min: attr.size,
                mtime: SetTime::At(attr.mtime),
                ..ContentChange::nothing()
            };
            async move {
                let commit = MetaOp::CommitIfVersion { ino: attr.ino, version: attr.version, change };
                match self.client.meta().apply(commit).await {
                    Ok(_) => Ok(1),
                    // The file was changed or removed meanwhile.
                    Err(error) if matches!(error.kind(), ErrorKind::Stale | ErrorKind::NotFound) => Ok(0),
                    Err(error) => Err(error),
                }
            }
        });
        futures::stream::iter(commits).buffer_unordered(FILES_AT_ONCE).try_fold(0, async |sum, one| Ok(sum + one)).await
    }
}

impl SmallFile {
    /// Bytes on storage nodes for this file. It shares the cost of a stripe with the other files there.
    fn stored_bytes(&self) -> u64 {
        let share = |extent: &Extent| {
            let source = self.source(extent);
            source.map_or(0, |source| {
                stored_bytes(&source.stripe.shape) * u64::from(extent.len) / source.live_bytes.max(1)
            })
        };
        self.extents.iter().map(share).sum()
    }

    fn source(&self, extent: &Extent) -> Option<&SourceStripe> {
        self.stripes.iter().find(|source| source.stripe.id == extent.stripe)
    }

    /// Returns the content, or `None` if the file was changed or removed so long ago that the content is deleted.
    async fn read_unchanged(&self, client: &Client) -> Result<Option<Bytes>> {
        let error = match self.read(client).await {
            Ok(content) => return Ok(Some(content)),
            Err(error) => error,
        };
        match client.meta().attr(self.attr.ino).await {
            Ok(attr) if attr.version != self.attr.version => Ok(None),
            Err(missing) if missing.kind() == ErrorKind::NotFound => Ok(None),
            _ => Err(error),
        }
    }

    async fn read(&self, client: &Client) -> Result<Bytes> {
        let mut content = BytesMut::with_capacity(self.attr.size as usize);
        for extent in &self.extents {
            let Some(SourceStripe { stripe, .. }) = self.source(extent) else {
                let message = format!("metadata sent no record of stripe {}", extent.stripe);
                return Err(Error::new(ErrorKind::Protocol, message));
            };
            let range = extent.stripe_offset..extent.stripe_offset + extent.len;
            content.extend_from_slice(&client.stripes().read(stripe, range).await?);
        }
        Ok(content.freeze())
    }
}

/// Total length of all shards, parity included.
fn stored_bytes(shape: &StripeShape) -> u64 {
    shape.stored_shards().map(|index| shape.shard_len(index) as u64).sum()
}

impl SourceStripe {
    /// Whether it takes notably more space for its files than a full stripe.
    fn is_wasteful(&self) -> bool {
        let shape = &self.stripe.shape;
        let (Profile { data, parity, .. }, data_bytes) = (shape.profile, u64::from(shape.data_bytes));
        let full = data_bytes * u64::from(data + parity) / u64::from(data);
        let is_short = stored_bytes(shape) * 100 > full * (100 + WASTE_PERCENT_MIN);
        is_short || self.live_bytes * 100 < data_bytes * SPARSE_PERCENT_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use torchfs_core::InodeId;
    use torchfs_core::meta::MetaOp;
    use torchfs_core::meta::memory::MemoryMeta;
    use torchfs_core::shard::ShardStores;
    use torchfs_core::shard::memory::MemoryStores;

    async fn client() -> Client {
        let (meta, stores) = (Arc::new(MemoryMeta::with_nodes(6)), Arc::new(MemoryStores::with_nodes(6)));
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

    /// Regression: a stripe with one small file left took its full space for ever.
    #[tokio::test]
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
        let client = Client::builder().build_with(Arc::new(MemoryMeta::with_nodes(6)), stores.clone());
        let client = client.await.expect("builds");
        for number in 0..20 {
            client.write_file(&format!("/{number}"), vec![number; 100_000]).await.expect("writes");
        }
        let (options, progress) = (CompactOptions::default(), Progress::default());
        let (packers, report) = (HashMap::new(), CompactReport::default());
        let mut compactor = Compactor { client: &client, options, progress: &progress, packers, report };
        compactor.compact_directory(InodeId::ROOT).await.expect("lists");
        let ino = client.stat("/7").await.expect("is there").ino;
        let old = client.meta().open(ino).await.expect("opens").1.stripes.remove(0);
        client.write_file("/7", "new").await.expect("writes");
        delete_shards(&stores, &old).await;
        compactor.finish().await;
        let CompactReport { moved, changed, failed, .. } = compactor.report;
        assert_eq!((moved, changed, failed.len()), (19, 1, 0), "{failed:?}");
        assert_eq!(client.read_file("/7").await.expect("reads"), "new");
        assert_eq!(client.read_file("/8").await.expect("reads"), vec![8; 100_000]);
    }

    #[tokio::test]
    async fn files_are_stored_in_directory_order_and_stay_readable_without_their_old_shards() {
        let stores = Arc::new(MemoryStores::with_nodes(6));
        let client = Client::builder().build_with(Arc::new(MemoryMeta::with_nodes(6)), stores.clone());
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

    async fn delete_shards(stores: &MemoryStores, stripe: &Stripe) {
        for index in stripe.shape.stored_shards() {
            let store = stores.store(stripe.nodes[index].expect("is stored")).await.expect("is up");
            store.delete(vec![stripe.shard(index)]).await.expect("deletes");
        }
    }
}
