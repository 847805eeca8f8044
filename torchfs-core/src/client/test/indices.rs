//! Listings of datasets, the batches that they resolve, and orders of indices into them.

use super::*;
use crate::client::{DatasetListing, IndexOrder};
use crate::policy::OrderName;
use crate::{BatchEntry, RecordOrder, RecordRange, UploadOptions};
use rand::seq::SliceRandom;
use tempfile::TempDir;

const FILES: u32 = 400;
const FILE_BYTES: u64 = 4096;

/// A dataset of equal files, and a reader of it.
struct ListedRig {
    rig: ClientRig,
    client: Client,
    listing: DatasetListing,
    _dir: TempDir,
}

fn path_of(index: u32) -> String {
    format!("/data/class{}/{index:03}", index / 100)
}

fn content_of(index: u32) -> Bytes {
    pattern(index.into(), FILE_BYTES as usize)
}

fn shuffled(seed: u64) -> Vec<u32> {
    let mut order: Vec<u32> = (0..FILES).collect();
    order.shuffle(&mut StdRng::seed_from_u64(seed));
    order
}

fn name() -> OrderName {
    OrderName::new("train").unwrap()
}

async fn write_all(client: &Client, files: impl Iterator<Item = (String, Bytes)>) {
    let files = files.map(|(path, content)| (path.into_bytes(), content)).collect();
    let options = UploadOptions { makes_parents: true, ..UploadOptions::default() };
    assert!(client.write_files(files, options).await.iter().all(Result::is_ok));
}

fn paths_in(listing: &DatasetListing) -> Vec<String> {
    (0..listing.count()).map(|at| String::from_utf8(listing.get(at).1.concat()).unwrap()).collect()
}

impl ListedRig {
    /// The cache has room for so many files, and the memory for about 60.
    async fn new(cached_files: u64) -> Self {
        let (rig, dir) = (ClientRig::new().await, tempfile::tempdir().unwrap());
        write_all(&rig.client().await, (0..FILES).map(|index| (path_of(index), content_of(index)))).await;
        let cache = Cache::builder(dir.path()).max_bytes(cached_files * FILE_BYTES);
        let client = rig.client_with(Client::builder().cache(cache).read_buffer_bytes(128 * FILE_BYTES)).await;
        let listing = client.list_files(b"/data").await.unwrap();
        ListedRig { rig, client, listing, _dir: dir }
    }

    async fn announce(&self, epoch: u64, indices: &[u32], continues: bool) -> Result<u64> {
        let (listing, indices) = (self.listing.clone(), indices.to_vec());
        let order = IndexOrder { name: name(), epoch, listing, indices, workers: 1, batch_size: 8, continues };
        Ok(self.client.announce_indices(order).await?.entries)
    }

    async fn read(&self, order: &[u32]) {
        for batch in order.chunks(8) {
            let paths: Vec<String> = batch.iter().copied().map(path_of).collect();
            let read = self.client.read_batch(&paths.iter().map(BatchEntry::file).collect::<Vec<_>>()).await;
            assert!(read.into_iter().zip(batch).all(|(read, &index)| read.unwrap() == content_of(index)));
        }
    }

    /// Reads an epoch that is announced only now, and returns how many files came from storage.
    async fn fetched_in(&self, epoch: u64, order: &[u32]) -> u64 {
        let before = self.fetched_files();
        self.announce(epoch, order, false).await.unwrap();
        self.read(order).await;
        self.client.inner.cache.as_ref().unwrap().settle().await;
        self.fetched_files() - before
    }

    fn fetched_files(&self) -> u64 {
        self.client.cache_stats().unwrap().storage_bytes / FILE_BYTES
    }

    async fn read_one(&self, path: &str) -> Result<Bytes, ErrorKind> {
        self.client.read_batch(&[BatchEntry::file(path)]).await.remove(0).map_err(|error| error.kind())
    }
}

#[tokio::test]
async fn a_listing_is_sorted_by_the_bytes_of_whole_paths() {
    let client = ClientRig::new().await.client().await;
    let tricky = ["a.txt", "a/b", "a-/x", "a/b0/c", "a/b.d/e/f", "a0", "b", "n0999.d/x", "n1030/x", "z/z"];
    let mut paths: Vec<String> = tricky.map(String::from).into();
    paths.extend((0..1100).map(|number| format!("n{number:04}.jpg")));
    write_all(&client, paths.iter().map(|path| (format!("/d/{path}"), Bytes::new()))).await;
    client.symlink("a", "/d/link").await.unwrap();
    client.mkdir("/d/empty").await.unwrap();
    paths.sort();
    let listing = client.list_files(b"d//").await.unwrap();
    assert_eq!((paths_in(&listing), listing.links()), (paths, 1));

    assert_eq!(client.list_files(b"/").await.unwrap().count(), listing.count());
    client.write_file("/d/b", "longer").await.unwrap();
    assert_eq!(client.list_files(b"/d").await.unwrap().digest(), listing.digest());
    client.rename("/d/b", "/d/c").await.unwrap();
    assert_ne!(client.list_files(b"/d").await.unwrap().digest(), listing.digest());
    for (path, kind) in [("/none", ErrorKind::NotFound), ("/d/c", ErrorKind::NotDirectory)] {
        assert_eq!(client.list_files(path.as_bytes()).await.unwrap_err().kind(), kind);
    }
}

#[tokio::test(start_paused = true)]
async fn all_ranks_share_one_listing_and_their_batches_ask_metadata_nothing() {
    let listed = ListedRig::new(100).await;
    listed.rig.client().await.write_file("/checkpoint", "elsewhere").await.unwrap();
    listed.rig.take_meta_requests();
    for _ in 0..8 {
        listed.client.list_files(b"/data").await.unwrap();
    }
    listed.read(&shuffled(1)[..40]).await;
    listed.fetched_in(0, &shuffled(2)).await;
    // Tasks in the background may send a few queries of their own.
    let (_, queries) = listed.rig.take_meta_requests();
    assert!(queries < 10, "{queries}");
}

#[tokio::test]
async fn a_listed_and_prefetched_file_is_read_as_it_is_after_each_change() {
    for is_own in [false, true] {
        let listed = ListedRig::new(100).await;
        let writer = if is_own { listed.client.clone() } else { listed.rig.client().await };
        listed.announce(0, &[0, 100, 200, 201, 300, 301], false).await.unwrap();

        let file = open_or_create(&writer, path_of(0)).await;
        file.write_at(0, Bytes::from_static(b"new")).await.unwrap();
        file.commit().await.unwrap();
        assert_eq!(listed.read_one(&path_of(0)).await.unwrap()[..3], *b"new");
        writer.rename(path_of(1), path_of(100)).await.unwrap();
        assert_eq!(listed.read_one(&path_of(100)).await, Ok(content_of(1)));
        assert_eq!(listed.read_one(&path_of(200)).await, Ok(content_of(200)));
        writer.rename("/data/class2", "/moved").await.unwrap();
        assert_eq!(listed.read_one(&path_of(201)).await, Err(ErrorKind::NotFound));

        assert_eq!(listed.client.list_files(b"/data").await.unwrap().count(), 299);
        assert_eq!(listed.read_one(&path_of(300)).await, Ok(content_of(300)));
        writer.rename("/data", "/old").await.unwrap();
        assert_eq!(listed.read_one(&path_of(301)).await, Err(ErrorKind::NotFound));
    }
}

#[tokio::test]
async fn a_link_to_a_listed_directory_is_followed_to_its_new_target() {
    let listed = ListedRig::new(100).await;
    let writer = listed.rig.client().await;
    writer.symlink("/data/class0", "/current").await.unwrap();
    listed.client.list_files(b"/current").await.unwrap();
    assert_eq!(listed.read_one("/current/007").await, Ok(content_of(7)));
    writer.symlink("/data/class1", "/next").await.unwrap();
    writer.rename("/next", "/current").await.unwrap();
    assert_eq!(listed.read_one("/current/007").await, Err(ErrorKind::NotFound));
}

#[tokio::test]
async fn a_full_cache_keeps_its_files_and_the_rest_of_each_epoch_passes_it() {
    let listed = ListedRig::new(100).await;
    assert_eq!(listed.fetched_in(0, &shuffled(0)).await, 400);
    for epoch in 1..3 {
        assert_eq!(listed.fetched_in(epoch, &shuffled(epoch)).await, 300);
    }
    let stats = listed.client.cache_stats().unwrap();
    assert_eq!((stats.files, stats.evictions), (100, 0));
    let rows = listed.client.epochs().unwrap();
    assert_eq!(rows.iter().map(|row| (row.entries, row.opens, row.misses)).collect::<Vec<_>>(), [(400, 400, 0); 3]);
}

#[tokio::test]
async fn a_machine_with_a_part_of_each_epoch_keeps_what_its_next_part_needs() {
    let listed = ListedRig::new(100).await;
    let [first, second, third] = [0..100, 100..200, 100..200].map(Vec::from_iter);
    listed.fetched_in(0, &first).await;
    listed.announce(1, &second, false).await.unwrap();
    listed.announce(2, &third, false).await.unwrap();
    listed.read(&second).await;
    listed.read(&third).await;
    // Those that were fetched before the third epoch was announced may come twice: about 60, depending on timing. A
    // cache that kept the first part would fetch 300.
    assert!((200..290).contains(&listed.fetched_files()), "{}", listed.fetched_files());
}

#[tokio::test]
async fn a_dataset_replaces_files_that_no_order_reads() {
    let listed = ListedRig::new(100).await;
    write_all(&listed.client, (0..100).map(|index| (format!("/other/{index}"), content_of(index)))).await;
    for index in 0..100 {
        listed.read_one(&format!("/other/{index}")).await.unwrap();
    }
    listed.client.inner.cache.as_ref().unwrap().settle().await;
    listed.fetched_in(0, &shuffled(0)).await;
    assert_eq!(listed.fetched_in(1, &shuffled(1)).await, 300);
}

#[tokio::test]
async fn another_subset_replaces_the_last_at_once_if_it_fits_and_else_after_an_epoch() {
    for (subset, expected) in [(200..290, [90, 0, 0]), (200..400, [200, 200, 100])] {
        let listed = ListedRig::new(100).await;
        listed.fetched_in(0, &Vec::from_iter(0..100)).await;
        listed.client.forget_named(&name());
        for (epoch, expected) in (0..).zip(expected) {
            assert_eq!(listed.fetched_in(epoch, &Vec::from_iter(subset.clone())).await, expected, "epoch {epoch}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn many_listings_stay_while_they_are_read() {
    let ListedRig { client, rig, .. } = &ListedRig::new(100).await;
    write_all(client, (0..40).map(|part| (format!("/parts/{part}/file"), content_of(part)))).await;
    for _ in 0..2 {
        rig.take_meta_requests();
        for part in 0..40 {
            client.list_files(format!("/parts/{part}").as_bytes()).await.unwrap();
        }
    }
    assert!(rig.take_meta_requests().1 < 10);
}

#[tokio::test]
async fn records_that_fit_are_fetched_once_and_the_others_exactly() {
    for (cached_files, expected) in [(100, 50), (40, 50 + 10 + 10)] {
        let listed = ListedRig::new(cached_files).await;
        let (client, content) = (&listed.client, pattern(1, 50 * FILE_BYTES as usize));
        client.write_file("/tokens", content.clone()).await.unwrap();
        for epoch in 0..3 {
            let offsets: Vec<usize> = shuffled(epoch).into_iter().map(|at| at as usize * 512).collect();
            let records = offsets.iter().map(|&at| RecordRange::new(0, at as u64, 512)).collect();
            client
                .announce_records(RecordOrder::new(name(), epoch, vec!["/tokens".to_owned()], records))
                .await
                .unwrap();
            for at in offsets {
                let read = client.read_batch(&[BatchEntry::range("/tokens", at as i64, 512)]).await.remove(0);
                assert_eq!(read.unwrap(), content[at..at + 512]);
            }
        }
        assert_eq!(listed.fetched_files(), expected);
    }
}

#[tokio::test]
async fn an_epoch_counts_the_unnamed_reads_of_its_own_job_until_it_ends() {
    let listed = ListedRig::new(100).await;
    let [images, masks, others] = [0..100, 100..200, 200..300].map(Vec::from_iter);
    listed.announce(0, &images, false).await.unwrap();
    listed.client.begin_epoch(&name(), 0);
    crate::cache::called_by(std::process::id(), listed.read(&others)).await;
    assert!(listed.client.epoch_reads(Some(&name()), 0).unnamed_examples.is_none());
    for files in [masks, images, others] {
        listed.read(&files).await;
    }
    let reads = serde_json::to_value(listed.client.epoch_reads(Some(&name()), 0)).unwrap();
    assert!(reads["unnamed"] == 100 && reads["unnamed_examples"]["path"] == path_of(199), "{reads}");
}

#[tokio::test]
async fn an_epoch_comes_in_parts_with_and_without_repeated_files() {
    let repeated: Vec<u32> = (0..FILES).map(|index| index / 4).collect();
    for (order, waits_in_memory) in [(shuffled(5), true), (repeated, false)] {
        let listed = ListedRig::new(200).await;
        let parts: Vec<&[u32]> = order.chunks(100).collect();
        assert_eq!(listed.announce(4, parts[0], true).await.unwrap_err().kind(), ErrorKind::InvalidInput);
        listed.announce(4, parts[0], false).await.unwrap();
        assert_eq!(listed.client.inner.orders.records.has(&name()), waits_in_memory);
        for (number, part) in parts.iter().enumerate() {
            if let Some(next) = parts.get(number + 1) {
                assert_eq!(listed.announce(4, next, true).await.unwrap(), 100);
            }
            listed.read(part).await;
        }
        let progress: Vec<_> =
            listed.client.announced_named().into_iter().map(|(_, it)| (it.entries, it.read)).collect();
        assert_eq!(progress, [(400, 400)]);
        let rows = listed.client.epochs().unwrap();
        assert_eq!(
            rows.iter().map(|row| (row.epoch, row.entries, row.opens)).collect::<Vec<_>>(),
            [(Some(4), 400, 400)]
        );
        assert_eq!(listed.announce(5, parts[0], true).await.unwrap_err().kind(), ErrorKind::InvalidInput);
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_cache_repeated_files_are_prefetched_to_memory() {
    let listed = ListedRig::new(0).await;
    let repeated: Vec<u32> = (0..FILES).map(|index| index / 4).collect();
    listed.announce(0, &repeated, false).await.unwrap();
    assert!(listed.client.inner.orders.records.has(&name()));
    listed.read(&repeated).await;
}

#[tokio::test(start_paused = true)]
async fn an_order_for_the_cache_uses_the_table_of_its_listing_and_asks_metadata_nothing() {
    let listed = ListedRig::new(200).await;
    // Another listing would have other indices.
    listed.rig.client().await.rename("/data/class0", "/moved").await.unwrap();
    let repeated: Vec<u32> = (300..FILES).cycle().take(400).collect();
    listed.rig.take_meta_requests();
    for epoch in 0..20 {
        assert_eq!(listed.announce(epoch, &repeated, false).await.unwrap(), 400);
    }
    assert!(!listed.client.inner.orders.records.has(&name()));
    let fetched = async {
        while listed.fetched_files() < 20 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), fetched).await.unwrap();
    // Tasks in the background may send a few queries of their own.
    let (_, queries) = listed.rig.take_meta_requests();
    assert!(queries < 10, "{queries}");
    listed.read(&repeated).await;
}

#[tokio::test]
async fn the_table_of_each_part_locates_its_files_until_the_part_is_withdrawn() {
    let ListedRig { client, .. } = &ListedRig::new(200).await;
    let (mut keys, catalogs) = (Vec::new(), &client.inner.orders.catalogs);
    write_all(client, (0..41).map(|part| (format!("/parts/{part}/file"), content_of(part)))).await;
    for part in 0..41 {
        if part == 40 {
            assert!(keys.iter().all(|&key| catalogs.read(client.namespace(), key).is_some()));
            client.forget_named(&name());
        }
        let listing = client.list_files(format!("/parts/{part}").as_bytes()).await.unwrap();
        let (indices, continues) = (vec![0, 0], part % 40 > 0);
        let order = IndexOrder { name: name(), epoch: 0, listing, indices, workers: 1, batch_size: 1, continues };
        client.announce_indices(order).await.unwrap();
        let attr = client.stat(format!("/parts/{part}/file")).await.unwrap();
        keys.push(crate::FileKey { ino: attr.ino, version: attr.version });
    }
    assert!(catalogs.read(client.namespace(), keys[0]).is_none());
}

#[tokio::test]
async fn indices_beyond_the_listing_are_skipped_and_an_order_of_none_is_refused() {
    let listed = ListedRig::new(100).await;
    assert_eq!(listed.announce(0, &[1, FILES, 2], false).await.unwrap(), 2);
    let error = listed.announce(1, &[FILES], false).await.unwrap_err();
    assert!(error.to_string().contains("index 400 of the 400 files below /data"), "{error}");
}
