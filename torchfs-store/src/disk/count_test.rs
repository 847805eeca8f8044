//! Starts that do not wait for the count of the shards. The oracle is a walk of the data directory.

use super::saved_usage::SavedUsage;
use super::space::SAVED_FROM_SHARDS;
use super::store_test::{file_of, open_with, put, shard};
use super::*;
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fs;
use tempfile::TempDir;
use torchfs_protocol::private_dir;

/// Four groups, with room for others between them.
fn stored_shard(number: u64) -> ShardId {
    shard((number % 4) << 13 | (number / 4), 0)
}

/// A directory with many small shards, after a start and a clean stop.
async fn large_directory() -> TempDir {
    let root = tempfile::tempdir().expect("temp directory");
    let store = open_with(root.path(), None);
    for number in 0..2 * SAVED_FROM_SHARDS {
        let path = file_of(&store, stored_shard(number));
        fs::create_dir_all(path.parent().expect("in a group")).expect("makes a group");
        fs::write(path, [0; 600]).expect("writes");
    }
    store.close().await;
    open_with(root.path(), None).close().await;
    root
}

/// The number and the space of the shards, none of which has a page table.
fn on_disk(root: &Path) -> (u64, u64) {
    let block_bytes = rustix::fs::statvfs(root).expect("statvfs").f_frsize;
    let list = |path: PathBuf| private_dir::list(&path).expect("lists");
    let files = list(root.join("data")).into_iter().flat_map(list);
    let sizes: Vec<u64> =
        files.map(|file| file.metadata().expect("stat").len().next_multiple_of(block_bytes)).collect();
    (sizes.len() as u64, sizes.iter().sum())
}

fn reported(store: &DiskStore) -> (u64, u64) {
    let load = store.load().expect("load");
    (load.shards, load.used_bytes)
}

/// Stops a store, and leaves the usage file as a crash would.
async fn crash(store: DiskStore) {
    let path = SavedUsage::path(store.root());
    let saved = fs::read(&path).expect("has saved its usage");
    store.close().await;
    fs::write(path, saved).expect("writes");
}

#[tokio::test]
async fn a_start_examines_no_shard_and_the_count_follows() {
    let root = large_directory().await;
    let before = on_disk(root.path());
    let store = open_with(root.path(), None);
    let [emptied, removed] = [7, 8].map(stored_shard);
    let orphan = store.0.data_dir.page_table(shard(1 << 40, 0));
    fs::create_dir_all(orphan.parent().expect("in a group")).expect("makes a group");
    fs::write(&orphan, "table").expect("writes");
    fs::write(file_of(&store, emptied), "").expect("writes");
    fs::remove_file(file_of(&store, removed)).expect("removes");
    store.close().await;

    let store = open_with(root.path(), None);
    assert_eq!((reported(&store), store.damaged(9), orphan.exists()), (before, vec![], true));
    store.count_shards().await.expect("counts");
    assert_eq!((reported(&store), store.damaged(9), orphan.exists()), (on_disk(root.path()), vec![emptied], false));
}

#[tokio::test]
async fn the_count_is_exact_beside_puts_and_deletions() {
    let root = large_directory().await;
    for seed in 0..4 {
        let mut random = StdRng::seed_from_u64(seed);
        let store = open_with(root.path(), None);
        while !store.0.count_step().expect("counts") {
            for _ in 0..8 {
                let id = shard(random.random_range(0..9) << 12 | random.random_range(0..12), 0);
                match random.random_bool(0.5) {
                    // This also replaces the files that are no shards.
                    true => put(&store, id, &Bytes::from(vec![1; 9000])).await.expect("puts"),
                    false => store.delete(vec![id]).await.expect("deletes"),
                }
            }
        }
        assert_eq!(reported(&store), on_disk(root.path()), "seed {seed}");
        crash(store).await;
    }
}

#[tokio::test]
async fn crashes_before_the_count_never_let_a_node_exceed_its_capacity() {
    let root = large_directory().await;
    let data = Bytes::from(vec![1; 200_000]);
    let capacity = on_disk(root.path()).1 + (24 << 20);
    let mut ids = (1 << 20..).map(|stripe| shard(stripe, 0));
    let mut fill = async |store: &DiskStore, puts: usize| {
        for id in ids.by_ref().take(puts) {
            if let Err(error) = put(store, id, &data).await {
                return assert_eq!(error.kind(), ErrorKind::NoSpace);
            }
        }
    };
    for puts in [5, 30, 15, 1000, 1000] {
        let store = open_with(root.path(), Some(capacity));
        fill(&store, puts).await;
        let used = on_disk(root.path()).1;
        assert!(used <= capacity && reported(&store).1 <= used, "{used} of {capacity}");
        assert!(used > capacity - (24 << 20), "it takes shards before the count");
        crash(store).await;
    }

    let store = open_with(root.path(), Some(capacity));
    store.count_shards().await.expect("counts");
    fill(&store, 1000).await;
    assert!((capacity - 204_800..=capacity).contains(&on_disk(root.path()).1), "then all space can be used");
}

#[tokio::test]
async fn a_node_does_not_look_full_after_deletions_and_a_crash() {
    let root = large_directory().await;
    let store = open_with(root.path(), Some(64 << 20));
    let ids: Vec<ShardId> = (0..100).map(|number| shard(1 << 20 | number, 0)).collect();
    for &id in &ids {
        put(&store, id, &Bytes::from(vec![1; 200_000])).await.expect("puts");
    }
    store.delete(ids).await.expect("deletes");
    crash(store).await;
    assert!(reported(&open_with(root.path(), None)).1 <= on_disk(root.path()).1 + (4 << 20));
}

#[tokio::test]
async fn a_start_counts_first_if_the_saved_usage_cannot_be_right() {
    let changes: [fn(&Path); 3] = [
        |root| fs::remove_file(SavedUsage::path(root)).expect("removes"),
        |root| fs::write(SavedUsage::path(root), "torchfs-usage 1\nshards 9999\n").expect("writes"),
        |root| fs::remove_dir_all(root.join("data")).and_then(|()| fs::create_dir(root.join("data"))).expect("empties"),
    ];
    let root = large_directory().await;
    for (number, change) in (0..).zip(changes) {
        let store = open_with(root.path(), None);
        store.close().await;
        fs::remove_file(file_of(&store, stored_shard(number))).expect("removes");
        change(root.path());
        let store = open_with(root.path(), None);
        assert_eq!(reported(&store), on_disk(root.path()), "change {number}");
        store.close().await;
    }
}
