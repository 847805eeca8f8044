//! A client as an `ObjectStore`: the suite of that crate, and what only a file system has.

use super::pattern;
use super::snapshots::start;
use crate::cache::Cache;
use crate::meta::{AttrChange, SetTime, Timestamp};
use crate::{Client, ClusterStore};
use futures::TryStreamExt;
use object_store::{Error, ObjectStore, ObjectStoreExt, integration};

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
async fn of_ranges_only_their_bytes_are_fetched_also_with_a_cache() {
    let ((rig, writer), dir, content) = (start().await, tempfile::tempdir().unwrap(), pattern(1, 2 << 20));
    writer.write_file("/f", content.clone()).await.unwrap();
    let client = rig.client(Client::builder().cache(Cache::builder(dir.path()))).await;
    let (store, location) = (client.object_store(), &"f".into());
    assert_eq!(store.get_range(location, 0..100).await.unwrap(), content[..100]);
    let ranges = store.get_ranges(location, &[900_000..900_500, 4..4, 7..407]).await.unwrap();
    assert_eq!(ranges, [&content[900_000..900_500], &[], &content[7..407]]);
    assert_eq!(client.cache_stats().unwrap().storage_bytes, 1000);
    assert!(store.get_ranges(location, &[0..1, 3 << 20..4 << 20]).await.is_err());
}
