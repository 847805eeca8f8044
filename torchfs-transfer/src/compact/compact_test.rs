//! Compaction keeps content, and frees what it reports.

use super::*;
use crate::rig_test::{create_scope, overwrite};
use std::sync::Arc;
use std::time::Duration;
use torchfs_core::OpenOptions;
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::meta::{AttrChange, SetTime};
use torchfs_protocol::shard::ShardStores;
use torchfs_protocol::shard::memory::MemoryStores;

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
    let report = compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
    assert_eq!((report.moved, report.changed, report.failed.len()), (60, 0, 0));
    assert!(report.stored_bytes * 100 < report.stored_before_bytes * 65, "{report:?}");
    let after = client.status().await.expect("answers").stored_bytes;
    assert_eq!(before - after, report.stored_before_bytes - report.stored_bytes);
    for (number, (path, mtime)) in files.iter().enumerate() {
        assert_eq!(client.read_file(path).await.expect("reads"), content(number));
        assert_eq!(client.stat(path).await.expect("is there").mtime, *mtime);
    }
    assert_eq!(open.read_at(0, 5000).await.expect("reads"), content(0), "it was open");
    let again = compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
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
        create_scope(&client, path).await;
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
        overwrite(&client, &format!("/{number}"), "").await;
    }
    assert_eq!(client.status().await.expect("answers").stored_bytes, full, "each stripe has some files left");
    let report = compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
    assert_eq!((report.moved, report.changed, report.failed.len()), (40, 0, 0));
    let after = client.status().await.expect("answers").stored_bytes;
    let freed = report.stored_before_bytes - report.stored_bytes;
    assert!((full - after).abs_diff(freed) <= 40, "the share of each file is rounded: {report:?}");
    assert!(after * 3 < full, "{after} of {full}");
    for number in (0..200).step_by(5) {
        assert_eq!(client.read_file(&format!("/{number}")).await.expect("reads"), content(number));
    }
    let again = compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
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
    compactor.collect(InodeId::ROOT, RemotePath::new(b"/"), None).await;
    let ino = client.stat("/7").await.expect("is there").ino;
    let old = client.meta().open(ino).await.expect("opens").1.stripes.remove(0);
    overwrite(&client, "/7", "new").await;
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
async fn a_download_continues_after_a_compaction_until_its_version_is_deleted() {
    use tokio::io::AsyncReadExt;
    for (overwritten, is_deleted) in [(0, false), (1, false), (100, true)] {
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
            let compacted = client.meta().open(file.ino()).await.expect("opens").1.stripes;
            for number in (0..100).rev().take(overwritten) {
                file.write_at(number * 300_000, vec![255; 20_000].into()).await.expect("writes");
            }
            file.commit().await.expect("commits");
            for stripe in compacted.iter().filter(|_| is_deleted) {
                delete_shards(&stores, stripe).await;
            }
            reader.read_to_end(&mut bytes).await.expect("ends");
            bytes
        };
        let (result, bytes) = tokio::join!(crate::get_stream(&client, "/f", writer), read);
        assert_eq!(result.err().map(|error| error.kind()), is_deleted.then_some(ErrorKind::Stale));
        assert!(expected.starts_with(&bytes) && (bytes.len() < expected.len()) == is_deleted);
    }
}

async fn delete_shards(stores: &MemoryStores, stripe: &Stripe) {
    for index in stripe.shape.stored_shards() {
        let store = stores.store(stripe.nodes[index].expect("is stored")).await.expect("is up");
        store.delete(vec![stripe.shard(index)]).await.expect("deletes");
    }
}

/// Regression: the files were moved, the old stripe stayed for its other users, and the report said that it was freed.
#[tokio::test]
async fn a_stripe_that_something_else_keeps_is_left_alone() {
    for (other_user, is_freed) in
        [("none", true), ("snapshot", false), ("copy", false), ("version", false), ("outside", false)]
    {
        let client = client().await;
        let keep = async |seconds| {
            let op = MetaOp::SetRetention { ino: InodeId::ROOT, retention: Some(Duration::from_secs(seconds)) };
            client.meta().apply_for_done(op).await.expect("sets the retention");
        };
        keep(0).await;
        client.mkdir("/d").await.expect("creates");
        for number in 0..50 {
            client.write_file(&format!("/d/{number}"), vec![number; 40_000]).await.expect("writes");
        }
        let compact = async |path| compact_tree(&client, path, CompactOptions::default(), &Progress::default()).await;
        assert_eq!(compact("/").await.expect("compacts").moved, 50);
        for number in 10..50 {
            overwrite(&client, &format!("/d/{number}"), "").await;
        }
        keep(3600).await;
        match other_user {
            "snapshot" => drop(client.create_snapshot("/d", "v1").await.expect("builds")),
            "copy" => drop(client.copy_file("/d/0", "/d/copy").await.expect("copies")),
            "version" => drop(client.write_file("/d/0", Bytes::new()).await.expect("empties")),
            "outside" => client.rename("/d/0", "/0").await.expect("moves"),
            _ => {}
        }
        for path in ["/d", if other_user == "outside" { "/d" } else { "/" }] {
            let before = client.status().await.expect("answers").stored_bytes;
            let report = compact(path).await.expect("compacts");
            let after = client.status().await.expect("answers").stored_bytes;
            assert_eq!(report.moved, if is_freed && path == "/d" { 10 } else { 0 }, "{other_user}, {path}");
            assert_eq!(before - after, report.stored_before_bytes - report.stored_bytes, "{other_user}, {path}");
        }
    }
}
