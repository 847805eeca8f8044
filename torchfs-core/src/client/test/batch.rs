//! Batches of reads, orders of records, and uploads.

use super::*;
use crate::policy::OrderName;
use crate::{BatchEntry, EpochOrder, ExistingFile, RecordOrder, RecordRange, UploadOptions};
use rand::seq::SliceRandom;

fn noise(seed: u64, len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes.into()
}

async fn cached_client(rig: &ClientRig, dir: &Path) -> Client {
    rig.client_with(Client::builder().cache(Cache::builder(dir)).read_buffer_bytes(1 << 20)).await
}

#[tokio::test(start_paused = true)]
async fn announced_files_cost_no_metadata_request() {
    let (rig, dir) = (ClientRig::new().await, tempfile::tempdir().unwrap());
    let paths: Vec<String> = (0..200).map(|number| format!("/d/{}/{number}", number % 4)).collect();
    let files = paths.iter().zip(0..).map(|(path, seed)| (path.clone().into_bytes(), noise(seed, 1000))).collect();
    let options = UploadOptions { makes_parents: true, ..UploadOptions::default() };
    let writer = rig.client().await;
    assert!(writer.write_files(files, options).await.iter().all(Result::is_ok));
    assert_eq!(rig.requests(), 6, "all files share one stripe");

    let client = cached_client(&rig, dir.path()).await;
    client.announce(EpochOrder::paths(0, paths.clone())).await.unwrap();
    rig.take_meta_requests();
    let entries: Vec<_> = paths.iter().map(BatchEntry::file).collect();
    for (read, seed) in client.read_batch(&entries).await.into_iter().zip(0..) {
        assert_eq!(read.unwrap(), noise(seed, 1000));
    }
    // Tasks in the background may send a few queries of their own.
    let (changes, queries) = rig.take_meta_requests();
    assert!(changes == 0 && queries < 10, "{changes} changes and {queries} queries for 200 files");
    assert_eq!(client.announced()[0].read, 200);
}

#[tokio::test]
async fn a_failed_entry_keeps_its_length_and_spares_the_others() {
    let (rig, dir) = (ClientRig::new().await, tempfile::tempdir().unwrap());
    let (client, content) = (cached_client(&rig, dir.path()).await, noise(1, 300_000));
    client.write_file("/cached", content.clone()).await.unwrap();
    client.write_file("/stored", content.clone()).await.unwrap();
    let _open = client.open_snapshot("/cached").await.unwrap();
    assert_eq!(client.read_batch(&[BatchEntry::file("/cached")]).await[0].as_ref().unwrap(), &content);
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));

    let entries = [BatchEntry::range("/stored", 5, 200_000), BatchEntry::range("/cached", -9, 4)];
    let batch = client.open_batch(&entries).await.with_window_bytes(0);
    assert_eq!(batch.lengths().iter().flatten().collect::<Vec<_>>(), [&200_000, &4]);
    let read = batch.read_to_end().await;
    assert!(read[0].as_ref().is_err_and(|error| error.to_string().starts_with("/stored: ")), "{:?}", read[0]);
    assert_eq!(read[1].as_ref().unwrap(), &content[299_991..299_995]);
}

#[tokio::test(start_paused = true)]
async fn replicas_fetch_a_plan_once_and_one_that_stands_still_only_delays_the_others() {
    const LEN: u64 = 13 << 20;
    let (rig, content) = (ClientRig::new().await, noise(1, 65_521).repeat(210));
    // One piece fits between two readers.
    let client = rig.client_with(Client::builder().read_buffer_bytes(10 << 20)).await;
    client.write_file("/model", content.clone()).await.unwrap();
    let file = client.open_snapshot("/model").await.unwrap();
    let plan = || file.open_batch(&[(100, LEN), (0, 0)]).with_window_bytes(4 << 20);
    let load = async |batch: crate::BatchReader, delay| {
        tokio::time::sleep(Duration::from_secs(delay)).await;
        assert!(batch.read_to_end().await[0].as_ref().unwrap()[..] == content[100..][..LEN as usize]);
    };
    tokio::join!(load(plan(), 0), load(plan(), 1), load(plan(), 2));
    assert_eq!(client.inner.requests.storage_bytes()[0] * 10 / LEN, 10);

    let (stalled, began) = (plan(), tokio::time::Instant::now());
    load(plan(), 0).await;
    assert_eq!(began.elapsed().as_secs(), 5);
    load(stalled.with_window_bytes(1 << 20), 0).await;
}

#[tokio::test]
async fn two_ranks_fetch_each_shuffled_record_once_and_ahead() {
    const RECORD: usize = 2000;
    let (rig, dir) = (ClientRig::new().await, tempfile::tempdir().unwrap());
    let client = cached_client(&rig, dir.path()).await;
    let (paths, contents) = (vec!["/a".to_owned(), "/b".to_owned()], [1, 2].map(|seed| noise(seed, 400 * RECORD)));
    for (path, content) in paths.iter().zip(&contents) {
        client.write_file(path, content.clone()).await.unwrap();
    }
    let mut records: Vec<(usize, usize)> = (0..800).map(|number| (number % 2, number / 2 * RECORD)).collect();
    records.shuffle(&mut StdRng::seed_from_u64(3));
    let ranges: Vec<_> = records.iter().map(|&(file, at)| RecordRange::new(file as u32, at as u64, 2000)).collect();
    let names = ["rank 0", "rank 1"].map(|name| OrderName::new(name).unwrap());
    for (name, rank) in names.iter().zip(0..) {
        let order = RecordOrder::new(name.clone(), 0, paths.clone(), ranges.clone()).with_rank(rank, 2).unwrap();
        assert_eq!(client.announce_records(order.with_workers(2, 8)).await.unwrap().entries, 400);
    }
    for batch in records.chunks(16) {
        let entries: Vec<_> =
            batch.iter().map(|&(file, at)| BatchEntry::range(&paths[file], at as i64, 2000)).collect();
        for (read, &(file, at)) in client.read_batch(&entries).await.into_iter().zip(batch) {
            assert_eq!(read.unwrap(), contents[file][at..at + RECORD]);
        }
    }
    let (stats, epochs) = (client.cache_stats().unwrap(), client.epochs().unwrap());
    assert_eq!((stats.storage_bytes, stats.used_bytes), (800 * RECORD as u64, 800 * RECORD as u64));
    assert_eq!(epochs.iter().map(|epoch| (epoch.opens, epoch.misses)).collect::<Vec<_>>(), [(400, 0); 2]);
    names.iter().for_each(|name| client.forget_named(name));
    assert_eq!(client.announced_named(), []);
}

#[tokio::test]
async fn a_record_of_a_replaced_file_has_the_new_bytes() {
    let client = ClientRig::new().await.client().await;
    client.write_file("/f", "old old").await.unwrap();
    let records = vec![RecordRange::new(0, 4, 9), RecordRange::new(0, 7, 1), RecordRange::new(1, 0, 1)];
    let order = RecordOrder::new(OrderName::new("n").unwrap(), 0, vec!["/f".to_owned(), "/no".to_owned()], records);
    let announced = client.announce_records(order).await.unwrap();
    assert_eq!((announced.entries, announced.bytes, announced.unknown), (1, 3, 2));
    client.write_file("/f", "new new").await.unwrap();
    assert_eq!(client.read_batch(&[BatchEntry::range("/f", 4, 9)]).await.remove(0).unwrap(), "new");
}

#[tokio::test]
async fn an_upload_with_a_lost_part_leaves_the_old_file() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.write_file("/f", "old").await.unwrap();
    let mut upload = client.upload("/f", UploadOptions::default()).await.unwrap();
    upload.write("new".into()).await.unwrap();
    tokio::time::pause();
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::NoSpace)));
    upload.flush().await.unwrap_err();
    rig.set_faults(0, None);
    upload.write("more".into()).await.unwrap_err();
    upload.commit().await.unwrap_err();
    assert_eq!(client.read_file("/f").await.unwrap(), "old");
}

#[tokio::test]
async fn an_upload_of_several_stripes_appends_them_in_order() {
    let client = ClientRig::new().await.client().await;
    client.set_profile("/", Profile::new(1, 1).unwrap()).await.unwrap();
    let content = noise(4, 9 << 20);
    client.write_file("/f", content.slice(..10)).await.unwrap();
    let options = UploadOptions { existing: ExistingFile::Append, ..UploadOptions::default() };
    let mut upload = client.upload("/f", options).await.unwrap();
    for range in (10..2000).map(|at| at..at + 1).chain([2000..5 << 20, 5 << 20..9 << 20]) {
        upload.write(content.slice(range)).await.unwrap();
    }
    assert!(upload.buffered_bytes() < 4 << 20);
    upload.commit().await.unwrap();
    assert!(client.read_file("/f").await.unwrap() == content);
}

#[tokio::test]
async fn each_of_many_files_is_written_or_refused_by_itself() {
    let client = ClientRig::new().await.client().await;
    client.mkdir("/d").await.unwrap();
    client.symlink("target", "/link").await.unwrap();
    let files = [("/a", "1"), ("/d", "2"), ("/a", "3"), ("/no/b", "4"), ("/link", "5"), ("/empty", "")];
    let files = files.map(|(path, content)| (path.into(), content.into())).to_vec();
    let written = client.write_files(files, UploadOptions::default()).await;
    let kinds: Vec<_> = written.iter().map(|result| result.as_ref().err().map(Error::kind)).collect();
    assert_eq!(kinds, [None, Some(ErrorKind::IsDirectory), None, Some(ErrorKind::NotFound), None, None]);
    let read = client.read_batch(&["/a", "/target", "/empty"].map(BatchEntry::file)).await;
    assert_eq!(read.into_iter().collect::<Result<Vec<_>>>().unwrap(), ["3", "5", ""]);
}
