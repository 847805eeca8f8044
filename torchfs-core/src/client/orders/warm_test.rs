//! Tests of warming: all files are fetched exactly once, and files that do not fit are reported.

use super::*;
use crate::cache::Cache;
use crate::client::Client;
use crate::client::test::{ClientRig, open_or_create, pattern, write_packed};
use std::time::Duration;
use tempfile::TempDir;
use torchfs_protocol::shard::fault::Fault;

const DEADLINE: Duration = Duration::from_secs(60);
const FILES: usize = 120;
const FILE_BYTES: usize = 3000;

struct WarmFixture {
    rig: ClientRig,
    client: Client,
    _dir: TempDir,
}

fn path(file: usize) -> String {
    format!("/data/class{}/{file:05}", file % 3)
}

fn content(file: usize) -> Vec<u8> {
    pattern(file as u64 + 1, FILE_BYTES).to_vec()
}

impl WarmFixture {
    /// A client with a cache, and files that are packed like by `put -r`.
    async fn new(cache_bytes: u64) -> WarmFixture {
        let (rig, dir) = (ClientRig::new().await, tempfile::tempdir().expect("directory"));
        let client = rig.client_with(Client::builder().cache(Cache::builder(dir.path()).max_bytes(cache_bytes))).await;
        write_packed(&client, (0..FILES).map(|file| (path(file), content(file).into()))).await;
        WarmFixture { rig, client, _dir: dir }
    }

    async fn warm(&self, order: WarmOrder) -> CacheCoverage {
        let warming = self.client.warm(order).await.expect("begun");
        tokio::time::timeout(DEADLINE, warming.ended()).await.expect("it ends");
        warming.warmth()
    }

    async fn warmth(&self, order: WarmOrder) -> CacheCoverage {
        self.client.warmth(order).await.expect("known")
    }

    fn fetched(&self) -> u64 {
        self.client.cache_stats().expect("a cache").storage_bytes
    }

    async fn read(&self, file: usize) {
        let data = tokio::time::timeout(DEADLINE, self.client.read_file(path(file))).await.expect("in time");
        assert!(data.expect("read") == content(file), "{}", path(file));
    }
}

fn all() -> WarmOrder {
    WarmOrder::below("/data")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn warmed_files_are_read_from_the_cache_and_not_fetched_again() {
    let fixture = WarmFixture::new(64 << 20).await;
    let before = fixture.warmth(all()).await;
    let bytes = (FILES * FILE_BYTES) as u64;
    assert_eq!((before.files, before.bytes, before.cached_files), (FILES as u64, bytes, 0), "{before:?}");
    fixture.read(7).await;
    fixture.rig.requests();
    let warmth = fixture.warm(all()).await;
    assert!(warmth.is_complete() && warmth.cached_bytes == bytes, "{warmth:?}");
    let requests = fixture.rig.requests();
    assert!(requests <= FILES / 10, "{requests} requests");
    assert_eq!(fixture.fetched(), bytes, "each once, the one that was read included");
    assert!(fixture.warmth(all()).await.is_complete());

    fixture.rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    for file in 0..FILES {
        fixture.read(file).await;
    }
    assert!(fixture.warm(all()).await.is_complete());
    assert_eq!(fixture.fetched(), bytes);
    assert_eq!(fixture.client.epochs().expect("a cache")[0].late, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_file_is_missing_and_fetched_again() {
    let fixture = WarmFixture::new(64 << 20).await;
    fixture.warm(all()).await;
    let other = fixture.rig.client().await;
    other.write_file(path(3), "another").await.expect("replaced");
    let file = open_or_create(&other, path(4)).await;
    file.write_at(0, "changed".into()).await.expect("written");
    file.commit().await.expect("committed");
    let warmth = fixture.warmth(all()).await;
    assert_eq!(warmth.files - warmth.cached_files, 2, "{warmth:?}");
    assert!(fixture.warm(all()).await.is_complete());
    fixture.rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    assert_eq!(fixture.client.read_file(path(3)).await.expect("read"), "another");
    assert!(fixture.client.read_file(path(4)).await.expect("read").starts_with(b"changed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_without_room_are_skipped_from_the_end_of_the_order() {
    let fixture = WarmFixture::new(50 * FILE_BYTES as u64 + 10).await;
    let reversed: crate::PathList = (0..FILES).rev().map(path).collect();
    let order = || all().in_order_of(EpochOrder::paths(0, reversed.clone()));
    let warmth = fixture.warm(order()).await;
    assert_eq!((warmth.cached_files, warmth.left_out_files), (50, FILES as u64 - 50), "{warmth:?}");
    assert_eq!((warmth.room_bytes, warmth.limit_bytes), (50 * FILE_BYTES as u64 + 10, 50 * FILE_BYTES as u64 + 10));
    let fetched = fixture.fetched();
    assert_eq!(fixture.warm(order()).await, warmth, "and the same ones again");
    assert_eq!(fixture.fetched(), fetched, "nothing left for something else");
    fixture.rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    for file in FILES - 50..FILES {
        fixture.read(file).await;
    }
    // Other files replace those that no request needs.
    fixture.rig.set_faults(0, None);
    let first: crate::PathList = (0..50).map(path).collect();
    let warmth = fixture.warm(all().in_order_of(EpochOrder::paths(0, first))).await;
    assert!(warmth.is_complete() && warmth.files == 50, "{warmth:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_is_warmed_in_the_order_of_paths_and_not_of_levels() {
    let fixture = WarmFixture::new(40 * FILE_BYTES as u64).await;
    fixture.client.write_file("/data/last", content(0)).await.expect("written");
    fixture.warm(all()).await;
    assert_eq!(fixture.warmth(WarmOrder::below("/data/class0")).await.cached_files, 40);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_evicted_for_the_rest_do_not_count_as_cached() {
    let fixture = WarmFixture::new(50 * FILE_BYTES as u64 + 10).await;
    let first: crate::PathList = (0..50).map(path).collect();
    fixture.warm(all().in_order_of(EpochOrder::paths(0, first))).await;
    // By path, other files come first and replace most of these.
    let warmth = fixture.warm(all()).await;
    assert_eq!((warmth.cached_files, warmth.left_out_files), (50, FILES as u64 - 50), "{warmth:?}");
    assert_eq!(warmth.cached_bytes + warmth.left_out_bytes, warmth.bytes);
    assert_eq!(fixture.warmth(all()).await, warmth);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_is_restricted_to_the_path() {
    let fixture = WarmFixture::new(64 << 20).await;
    let paths: crate::PathList = [path(4), path(0), "/data/none".into(), path(0), path(1)].into_iter().collect();
    let order = EpochOrder::paths(0, paths);
    let warmth = fixture.warm(WarmOrder::below("/data/class1/").in_order_of(order.clone())).await;
    assert_eq!((warmth.files, warmth.cached_files, warmth.unknown), (2, 2, 1), "{warmth:?}");
    assert_eq!(warmth.first_unknown.as_deref(), Some("/data/none"));
    let warmth = fixture.warmth(WarmOrder::below("/").in_order_of(order)).await;
    assert_eq!((warmth.files, warmth.cached_files), (3, 2), "each counts once");
    let indices = EpochOrder::indices(0, "data/class2", vec![0, 1]);
    assert_eq!(fixture.warm(WarmOrder::below("data").in_order_of(indices)).await.cached_files, 2);

    let one = fixture.warm(WarmOrder::below(path(9))).await;
    assert_eq!((one.files, one.cached_files), (1, 1));
    let elsewhere = WarmOrder::below("data/class0").in_order_of(EpochOrder::indices(0, "data/class2", vec![0, 1]));
    let nothing = fixture.client.warm(elsewhere).await.expect_err("the order is of other files");
    assert!(
        nothing.kind() == ErrorKind::NotFound
            && nothing.to_string().contains("/data/class0: the order has 2 files, and none"),
        "{nothing}"
    );
    let missing = fixture.client.warm(WarmOrder::below("/nowhere")).await.expect_err("nothing is there");
    assert!(missing.kind() == ErrorKind::NotFound && missing.to_string().contains("/nowhere"), "{missing}");
    let uncached = fixture.rig.client().await;
    assert_eq!(uncached.warm(all()).await.expect_err("no cache").kind(), ErrorKind::Unsupported);
    assert!(fixture.warm(WarmOrder::below("/data/class0")).await.is_complete());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn only_the_missing_part_of_a_file_is_fetched() {
    const MIB: usize = 1 << 20;
    let fixture = WarmFixture::new(256 << 20).await;
    let data = pattern(77, 21 * MIB + 5);
    fixture.client.write_file("/large", data.clone()).await.expect("written");
    let file = fixture.client.open("/large").await.expect("opened");
    file.read_at(9 * MIB as u64, 10).await.expect("read");
    fixture.client.inner.cache.as_ref().expect("a cache").settle().await;
    let before = fixture.fetched();
    assert!(before > 0 && before < data.len() as u64);
    let warmth = fixture.warm(WarmOrder::below("/large")).await;
    assert!(warmth.is_complete(), "{warmth:?}");
    assert_eq!(fixture.fetched(), data.len() as u64);
    fixture.rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    assert!(fixture.client.read_file("/large").await.expect("read") == data);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn a_file_larger_than_the_cache_is_warmed_in_part() {
    const MIB: u64 = 1 << 20;
    let fixture = WarmFixture::new(6 * MIB).await;
    let data = pattern(78, 9 * MIB as usize);
    fixture.client.write_file("/data/a-large", data.clone()).await.expect("written");
    let warmth = fixture.warm(all()).await;
    let cached_bytes = (FILES * FILE_BYTES) as u64 + 5 * MIB;
    assert_eq!((warmth.cached_files, warmth.cached_bytes, warmth.failed_files), (FILES as u64, cached_bytes, 0));
    assert_eq!((warmth.left_out_files, warmth.left_out_bytes), (1, 4 * MIB));
    assert_eq!((fixture.warm(all()).await, fixture.warmth(all()).await), (warmth.clone(), warmth));
    assert_eq!(fixture.fetched(), cached_bytes, "each once");
    fixture.rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    let file = fixture.client.open("/data/a-large").await.expect("opened");
    assert!(file.read_at(0, 5 * MIB as usize).await.expect("read") == data[..5 * MIB as usize]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_storage_outage_ends_warming_with_an_error() {
    let fixture = WarmFixture::new(64 << 20).await;
    fixture.rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    let warmth = fixture.warm(all()).await;
    assert_eq!((warmth.cached_files, warmth.failed_files), (0, FILES as u64), "{warmth:?}");
    assert!(warmth.first_failure.is_some());
    fixture.rig.set_faults(0, None);
    assert!(fixture.warm(all()).await.is_complete());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn warming_evicts_no_file_that_an_announced_order_needs() {
    let fixture = WarmFixture::new(60 * FILE_BYTES as u64).await;
    let needed: crate::PathList = (0..40).map(path).collect();
    let order = EpochOrder::paths(0, needed.clone());
    fixture.warm(all().in_order_of(order.clone())).await;
    fixture.client.announce(order.clone()).await.expect("announced");
    let others: crate::PathList = (40..FILES).map(path).collect();
    let warmth = fixture.warm(all().in_order_of(EpochOrder::paths(1, others))).await;
    assert_eq!((warmth.cached_files, warmth.left_out_files), (20, 60), "{warmth:?}");
    let warmth = fixture.warmth(all().in_order_of(order)).await;
    assert!(warmth.is_complete(), "{warmth:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_request_continues_where_it_ended() {
    let fixture = WarmFixture::new(64 << 20).await;
    let some: crate::PathList = (0..FILES / 2).map(path).collect();
    drop(fixture.client.warm(all().in_order_of(EpochOrder::paths(0, some))).await.expect("begun"));
    let two = (fixture.client.warm(all()).await.expect("begun"), fixture.client.warm(all()).await.expect("begun"));
    tokio::time::timeout(DEADLINE, two.0.ended()).await.expect("it ends");
    tokio::time::timeout(DEADLINE, two.1.ended()).await.expect("it ends");
    assert!(two.0.warmth().is_complete() && two.1.warmth().is_complete(), "{two:?}");
    assert_eq!(fixture.fetched(), (FILES * FILE_BYTES) as u64, "each once");
}
