//! A client as an `ObjectStore`: the suite of that crate, and what only a file system has.

use super::pattern;
use super::snapshots::start;
use crate::cache::Cache;
use crate::{Client, ClusterStore};
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Attribute, Attributes, Error, ObjectStore, ObjectStoreExt, integration};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use torchfs_protocol::meta::{AttrChange, SetTime, Timestamp};

async fn empty() -> (Client, ClusterStore) {
    let client = start().await.1;
    client.remove_all("/a").await.unwrap();
    (client.clone(), client.object_store())
}

async fn listed(store: &ClusterStore, prefix: &str) -> Vec<String> {
    store.list(Some(&prefix.into())).map_ok(|meta| meta.location.to_string()).try_collect().await.unwrap()
}

#[tokio::test]
async fn it_passes_the_suite_for_whole_objects() {
    for store in &[empty().await.1, Client::in_memory().await.unwrap().object_store()] {
        integration::put_get_delete_list(store).await;
        integration::put_get_attributes(store).await;
        integration::get_opts(store).await;
        integration::put_opts(store, true).await;
        integration::list_uses_directories_correctly(store).await;
        integration::list_with_delimiter(store).await;
        integration::list_with_offset_exclusivity(store).await;
        integration::rename_and_copy(store).await;
        integration::copy_if_not_exists(store).await;
        integration::copy_rename_nonexistent_object(store).await;
        assert!(matches!(integration::get_nonexistent_object(store, None).await, Err(Error::NotFound { .. })));
    }
}

#[tokio::test]
#[ignore = "long tier"]
async fn it_passes_the_suite_for_multipart_uploads() {
    let store = &empty().await.1;
    integration::stream_get(store).await;
    integration::multipart_out_of_order(store).await;
    integration::multipart_race_condition(store, true).await;
}

#[tokio::test]
async fn a_table_has_no_snapshots_or_directories_and_its_links_are_keys_of_their_own() {
    let (client, store) = empty().await;
    store.put(&"t/x/1".into(), "old".into()).await.unwrap();
    client.create_snapshot("/t/x", "v1").await.unwrap();
    client.mkdir("/t/empty").await.unwrap();
    client.symlink("x/1", "/t/link").await.unwrap();
    client.link("/t/x/1", "/t/hard").await.unwrap();
    let mtime = Some(SetTime::At(Timestamp { seconds: i64::MAX / 2, nanos: 0 }));
    client.set_attr("/t/hard", AttrChange { mtime, ..AttrChange::default() }).await.unwrap();
    assert_eq!(listed(&store, "t").await, ["t/hard", "t/link", "t/x/1"]);
    assert_eq!(listed(&store, "t/x@v1").await, ["t/x@v1/1"]);
    assert!(matches!(store.put(&"t/x@v1/1".into(), "".into()).await, Err(Error::PermissionDenied { .. })));
    assert!(matches!(store.get(&"t/x/1/below".into()).await, Err(Error::NotFound { .. })));

    store.rename(&"t/x/1".into(), &"t/link".into()).await.expect_err("the link leads to the source");
    store.rename(&"t/link".into(), &"u/v/moved".into()).await.unwrap();
    store.rename(&"t/hard".into(), &"t/x/1".into()).await.unwrap();
    store.rename(&"t/x/1".into(), &"t/x/1".into()).await.unwrap();
    let taken = store.rename_if_not_exists(&"t/x/1".into(), &"u/v/moved".into()).await;
    assert!(matches!(taken, Err(Error::AlreadyExists { .. })));
    assert_eq!(listed(&store, "").await, ["t/x/1", "u/v/moved"]);
    assert_eq!(client.read_file("/u/v/moved").await.unwrap(), "old");
    store.delete(&"u/v/moved".into()).await.unwrap();
    assert!(client.stat("/u").await.is_err());
}

#[tokio::test]
async fn of_ranges_only_their_pages_are_fetched_and_only_once() {
    let ((rig, writer), dir, content) = (start().await, tempfile::tempdir().unwrap(), pattern(1, 2 << 20));
    writer.write_file("/f", content.clone()).await.unwrap();
    let client = rig.client(Client::builder().cache(Cache::builder(dir.path()))).await;
    let (store, location) = (client.object_store(), &"f".into());
    for _ in 0..2 {
        assert_eq!(store.get_range(location, 0..100).await.unwrap(), content[..100]);
        let ranges = store.get_ranges(location, &[900_000..900_500, 4..4, 7..407]).await.unwrap();
        assert_eq!(ranges, [&content[900_000..900_500], &[], &content[7..407]]);
        assert_eq!(client.cache_stats().unwrap().storage_bytes, 2 * 4096);
    }
    assert!(store.get_ranges(location, &[0..1, 3 << 20..4 << 20]).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn ranges_of_a_snapshot_need_no_metadata_until_it_is_made_again() {
    let (rig, writer) = start().await;
    let client = rig.client(Client::builder()).await;
    let requests = || client.request_stats().metadata_reads.requests;
    for seed in 0..2 {
        let content = pattern(seed, 10_000);
        let attributes = Attributes::from_iter([(Attribute::ContentLanguage, "en")]);
        writer.object_store().put_opts(&"t/f".into(), content.clone().into(), attributes.into()).await.unwrap();
        writer.create_snapshot("/t", "v1").await.unwrap();
        let before = requests();
        for start in 0..200 {
            let read = client.object_store().get_range(&"t@v1/f".into(), start..start + 9).await.unwrap();
            assert_eq!(read, content[start as usize..][..9]);
        }
        assert!(requests() - before < 20, "{} requests", requests() - before);
        writer.remove_snapshot("/t@v1").await.unwrap();
    }
}

#[tokio::test]
async fn a_staged_directory_is_a_prefix_until_it_is_published() {
    let (client, store) = empty().await;
    let staged = client.stage_directory("/t").await.unwrap();
    let table = &PrefixStore::new(store.clone(), Path::parse(staged.path().to_string()).unwrap());
    integration::put_get_delete_list(table).await;
    integration::list_with_delimiter(table).await;
    integration::rename_and_copy(table).await;
    table.put(&"year=1/0.parquet".into(), "rows".into()).await.unwrap();
    assert!(listed(&store, "").await.is_empty());

    staged.publish().await.unwrap();
    assert_eq!(listed(&store, "").await, ["t/year=1/0.parquet"]);
    assert!(matches!(table.put(&"year=2/late".into(), "".into()).await, Err(Error::NotFound { .. })));
    assert_eq!(client.list("/").await.unwrap().len(), 1);
}

#[tokio::test]
async fn listings_are_sorted_by_the_bytes_of_their_locations() {
    let (client, store) = empty().await;
    let mut random = StdRng::seed_from_u64(1);
    // Some continue with a byte below that of `/`, and some with one above.
    let directories = ["a", "a-", "a.b", "a0", "a b", "B", "é"];
    for top in ["/t".to_owned(), client.stage_directory("/s").await.unwrap().path().to_string()] {
        let mut keys = BTreeSet::new();
        for number in 0..80 {
            let names =
                Vec::from_iter((0..=number % 3).map(|_| directories[random.random_range(0..directories.len())]));
            let key = format!("{}/{}{}", &top[1..], names.join("/"), ["!", "z"][number % 2]);
            store.put(&Path::parse(&key).unwrap(), "".into()).await.unwrap();
            keys.insert(key);
        }
        let prefix = Path::parse(&top).unwrap();
        for offset in keys.iter().step_by(7).map(String::as_str).chain(["", "!", "z"]) {
            let later = store.list_with_offset(Some(&prefix), &Path::parse(offset).unwrap());
            let later: Vec<_> = later.map_ok(|meta| meta.location.to_string()).try_collect().await.unwrap();
            assert_eq!(later, Vec::from_iter(keys.iter().filter(|key| key.as_str() > offset).cloned()));
        }
        let level = store.list_with_delimiter(Some(&prefix)).await.unwrap();
        assert_eq!(level.common_prefixes.len(), directories.len());
        assert!(level.common_prefixes.is_sorted() && level.objects.is_sorted_by_key(|meta| &meta.location));
    }
}
