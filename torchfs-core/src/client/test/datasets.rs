//! Datasets, samplers and batches.

use super::snapshots::start;
use super::{ClientRig, pattern};
use crate::cache::Cache;
use crate::data::{Batch, Remainder, Sample, SampleOrder, SampleSet, Sampler, Source};
use crate::{BatchEntry, Client, EpochOrder, ErrorKind, RecordRange, RemotePath, UploadOptions};
use futures::{FutureExt, StreamExt, TryStreamExt};
use std::time::Duration;
use torchfs_protocol::shard::fault::Fault;

pub(super) const SAMPLE_BYTES: usize = 4096;

/// Each file begins with its path below `/d`.
pub(super) async fn write_named(client: &Client, names: impl IntoIterator<Item: AsRef<str>>) {
    let file = |name: &str| (format!("/d/{name}").into_bytes(), format!("{name:SAMPLE_BYTES$}").into());
    let files = names.into_iter().map(|name| file(name.as_ref())).collect();
    let options = UploadOptions { makes_parents: true, ..UploadOptions::default() };
    assert!(client.write_files(files, options).await.iter().all(Result::is_ok));
}

pub(super) fn numbered(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("c{}/{number:03}.jpg", number / 50)).collect()
}

pub(super) async fn indexed_snapshot(client: &Client, label: &str) {
    let path = RemotePath::new(&client.create_snapshot("/d", label).await.unwrap().path);
    let mut index = client.begin_index(&path).await.unwrap().unwrap();
    index.add_tree(&|| {}).await.unwrap();
    index.commit().await.unwrap();
}

pub(super) async fn read(data: &SampleSet, order: impl Into<SampleOrder>, size: usize) -> Vec<Batch> {
    data.batches(order, size).try_collect().await.unwrap()
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap().trim_end()
}

fn indices(batches: &[Batch]) -> Vec<usize> {
    batches.iter().flatten().map(Sample::index).collect()
}

/// The class, name and content of each sample.
async fn described(client: &Client, source: Source) -> Vec<String> {
    let data = client.dataset(source).await.unwrap();
    let describe = |sample: &Sample| {
        let parts: Vec<&str> = sample.parts().iter().map(|part| text(part)).collect();
        let class = sample.class().map_or("", |class| &data.classes()[class]);
        format!("{class}:{}={}", sample.name().display(), parts.join("+"))
    };
    read(&data, 0..data.len(), 7).await.iter().flatten().map(describe).collect()
}

#[tokio::test]
async fn a_directory_has_the_same_samples_live_in_a_snapshot_and_by_its_index() {
    let client = start().await.1;
    let odd = ["top.jpg", "a/z.JPG", "a/m/1.jpg", "a-b/x.jpg", "a/._z.jpg", "a/notes.txt", "__MACOSX/a/._z.jpg"];
    write_named(&client, odd).await;
    write_named(&client, numbered(120)).await;
    client.mkdir("/d/b").await.unwrap();
    client.create_snapshot("/d/a", "inner").await.unwrap();
    client.create_snapshot("/d", "plain").await.unwrap();
    indexed_snapshot(&client, "indexed").await;
    let all = |first: &[&str], last: &[&str]| -> Vec<String> {
        first.iter().map(|&it| it.into()).chain(numbered(120)).chain(last.iter().map(|&it| it.into())).collect()
    };
    let files = all(&["a-b/x.jpg", "a/m/1.jpg", "a/z.JPG"], &["top.jpg"]);
    let files: Vec<_> = files.iter().map(|name| format!(":{name}={name}")).collect();
    let classes = all(&["a/z.JPG", "a/m/1.jpg", "a-b/x.jpg"], &[]);
    let classes: Vec<_> =
        classes.iter().map(|name| format!("{}:{name}={name}", name.split('/').next().unwrap())).collect();
    for root in ["/d", "d//./", "/d@plain", "torchfs:///d@indexed"] {
        assert_eq!(described(&client, Source::files(root).suffixes([".Jpg"])).await, files, "{root}");
        let source = Source::classes(root).suffixes([".jpg"]);
        assert_eq!(described(&client, source.clone()).await, classes, "{root}");
        assert_eq!(client.dataset(source).await.unwrap().classes(), ["a", "a-b", "b", "c0", "c1", "c2"]);
        assert_eq!(client.dataset(Source::files(root)).await.unwrap().len(), 127);
    }
}

#[tokio::test]
async fn links_are_followed_and_those_that_dangle_or_loop_are_named() {
    let client = start().await.1;
    write_named(&client, ["set/cat/1", "pool/2", "pool/3"]).await;
    for (target, link) in [("../../pool/2", "cat/2"), ("../pool", "dog"), ("none", "a.md"), ("../..", "cat/up")] {
        client.symlink(target, format!("/d/set/{link}")).await.unwrap();
    }
    indexed_snapshot(&client, "v1").await;
    // Its listing has all directories of the next one.
    assert_eq!(client.dataset(Source::files("/d").suffixes(["1", "2", "3"])).await.unwrap().len(), 6);
    for root in ["/d/set", "/d@v1/set"] {
        let expected = ["cat:cat/1=set/cat/1", "cat:cat/2=pool/2", "dog:dog/2=pool/2", "dog:dog/3=pool/3"];
        assert_eq!(described(&client, Source::classes(root)).await, expected);
        assert!(client.dataset(Source::files(root)).await.unwrap_err().to_string().contains("a.md: this link"));
        let data = client.dataset(Source::classes(root)).await.unwrap();
        let skipped: Vec<_> = data.skipped().iter().map(RemotePath::to_string).collect();
        assert_eq!((data.len(), skipped), (4, vec![format!("{root}/a.md"), format!("{root}/cat/up")]));
    }
}

#[tokio::test]
async fn a_sample_has_the_files_or_ranges_that_its_source_names() {
    let client = start().await.1;
    write_named(&client, ["x/1", "x/2", "x.y", "x/1m/a"]).await;
    let groups = Source::path_groups([vec!["/d/x/2", "d//x.y"], vec!["torchfs:///d/x/1m/a"], vec!["/d/x/1", "/d/x/2"]]);
    assert_eq!(described(&client, groups).await, [":/d/x/2=x/2+x.y", ":/d/x/1m/a=x/1m/a", ":/d/x/1=x/1+x/2"]);
    let range = RecordRange::new;
    let ranges =
        Source::range_groups(["/d/x.y", "/d/x/1m/a"], [vec![range(1, 2, 2), range(0, 0, 1)], vec![range(0, 9, 0)]]);
    assert_eq!(described(&client, ranges.clone()).await, [":/d/x/1m/a=1m+x", ":/d/x.y="]);
    let data = client.dataset(ranges).await.unwrap();
    write_named(&client, ["x.y"]).await;
    assert_eq!(data.get(0).await.unwrap_err().kind(), ErrorKind::Stale);
}

#[tokio::test]
async fn a_wrong_source_is_refused_with_its_cause() {
    let client = start().await.1;
    write_named(&client, ["a.png", "b.tar"]).await;
    client.mkdir("/empty").await.unwrap();
    client.create_snapshot("/d", "v1").await.unwrap();
    for (source, cause) in [
        (Source::files("/none"), "/none: no such directory"),
        (Source::files("/d/a.png"), "not a directory"),
        (Source::files("/empty"), "/empty: there are no samples: it has no files"),
        (Source::files("/d").suffixes(["*.png"]), "the first is 'a.png'"),
        (Source::classes("/d"), "a class is a subdirectory"),
        (Source::tar_members("/d/b.tar"), "/d/b.tar: is not a"),
        (Source::webdataset("/d@v1"), "/d@v1/b.tar: is not a"),
        (Source::webdataset("/d@v1").suffixes([".jpg"]), "suffixes apply only"),
        (Source::paths(["/d/a.png", "/d/c"]), "/d/c: no such file"),
        (Source::paths(["/d"; 0]), "there are no samples"),
        (Source::paths(["/d"]), "/d: not a regular file"),
        (Source::path_groups([vec!["/d/a.png"], vec![]]), "sample 1 has no parts"),
        (Source::ranges(["/d/a.png"], [RecordRange::new(1, 0, 1)]), "file 1"),
        (Source::ranges(["/d/a.png"], [RecordRange::new(0, 4090, 7)]), "pass its end"),
    ] {
        let error = client.dataset(source).await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test]
async fn a_job_resumes_with_other_ranks_and_batches_and_reads_each_sample_once() {
    let client = start().await.1;
    write_named(&client, numbered(101)).await;
    let data = client.dataset(Source::files("/d")).await.unwrap();
    let whole = indices(&read(&data, &Sampler::shuffled(&data, 7).epochs(2), 10).await);
    assert!(whole.len() == 202 && whole[..101] != whole[101..]);
    let (mut states, mut got) = (Vec::new(), vec![usize::MAX; 202]);
    for rank in 0..2 {
        let batches = read(&data, &Sampler::shuffled(&data, 7).rank(rank, 2).unwrap(), 4).await;
        indices(&batches[..5]).into_iter().enumerate().for_each(|(turn, index)| got[2 * turn + rank] = index);
        states.push(serde_json::to_string(&batches[4].state()).unwrap());
    }
    let saved = r#"{"order":"shuffled","seed":7,"epoch":0,"consumed":40,"samples":101,"fingerprint":"cef13dbbd7ad0f45","snapshot":null,"mix":null}"#;
    assert_eq!(states, [saved, saved], "checkpoints have this form");
    for rank in 0..3 {
        let mut sampler = Sampler::shuffled(&data, 0).rank(rank, 3).unwrap().remainder(Remainder::Uneven).epochs(2);
        sampler.resume(serde_json::from_str(saved).unwrap()).unwrap();
        for (epoch, start) in read(&data, &sampler, 6).await.split_inclusive(Batch::ends_epoch).zip([40, 101]) {
            indices(epoch).into_iter().enumerate().for_each(|(turn, index)| got[start + 3 * turn + rank] = index);
        }
    }
    assert_eq!(got, whole);
    got[..101].sort_unstable();
    assert_eq!(got[..101], Vec::from_iter(0..101));
    for (remainder, last) in [(Remainder::Pad, 0), (Remainder::Drop, 98), (Remainder::Uneven, 98)] {
        assert_eq!(Sampler::sequential(&data).rank(2, 3).unwrap().remainder(remainder).indices().last(), Some(last));
    }
}

#[tokio::test]
async fn a_finished_mix_is_extended_and_a_returning_source_repeats_nothing() {
    let (_rig, client) = start().await;
    write_named(&client, numbered(90)).await;
    let first = client.dataset(Source::files("/d/c0")).await.unwrap();
    let second = client.dataset(Source::files("/d/c1")).await.unwrap();
    let both = SampleSet::concat([&first, &second]).unwrap();
    let mix = |samples| Sampler::sequential(&both).weights([1, 0]).unwrap().epoch_samples(samples).unwrap();
    let finished = read(&both, &mix(10), 10).await[0].state();

    let mut longer = mix(15);
    longer.resume(finished.clone()).unwrap();
    assert_eq!(indices(&read(&both, &longer, 5).await), Vec::from_iter(10..15));
    longer.set_epoch(1);
    assert!(longer.indices().eq(15..30));
    longer.resume(finished.clone()).unwrap();
    assert_eq!(longer.indices().len(), 5);
    longer.set_epoch(1);
    assert!(longer.indices().eq(10..25), "the next epoch has the samples of an unread extension");

    let mut without = Sampler::sequential(&second).weights([1]).unwrap().epoch_samples(20).unwrap();
    without.resume(finished).unwrap();
    let saved = serde_json::to_string(&read(&second, &without, 10).await[0].state()).unwrap();
    let mut returned = mix(25);
    returned.resume(serde_json::from_str(&saved).unwrap()).unwrap();
    assert!(returned.indices().eq(10..15));
}

#[tokio::test]
async fn unchanged_data_resumes_in_a_later_snapshot_and_live() {
    let (_rig, client) = start().await;
    write_named(&client, numbered(120)).await;
    client.create_snapshot("/d", "v1").await.unwrap();
    client.create_snapshot("/d", "v2").await.unwrap();
    let first = client.dataset(Source::files("/d@v1")).await.unwrap();
    let samplers: [fn(&SampleSet) -> Sampler; 2] =
        [|data| Sampler::shuffled(data, 1), |data| Sampler::shuffled(data, 1).weights([1]).unwrap()];
    for sampler_of in samplers {
        let saved = postcard::to_vec(&read(&first, &sampler_of(&first), 50).await[0].state()).unwrap();
        let state = || postcard::from_bytes(&saved).unwrap();
        for path in ["/d@v2", "/d"] {
            let later = client.dataset(Source::files(path)).await.unwrap();
            let mut sampler = sampler_of(&later);
            let is_comparable = sampler.clone().resume_any_snapshot(state()).is_ok();
            assert!(is_comparable || path == "/d");
            let advice = if is_comparable { "resume_any_snapshot" } else { "that the state was saved with" };
            assert!(sampler.resume(state()).unwrap_err().to_string().contains(advice));
            if is_comparable {
                sampler.resume_any_snapshot(state()).unwrap();
                assert!(sampler.indices().eq(sampler_of(&first).indices().skip(50)));
            }
            sampler_of(&later.subset(0..119).unwrap()).resume_any_snapshot(state()).unwrap_err();
        }
    }
}

#[tokio::test]
async fn any_snapshot_resumes_only_the_same_samples_however_they_are_combined() {
    let (_rig, client) = start().await;
    write_named(&client, numbered(120)).await;
    client.create_snapshot("/d", "v1").await.unwrap();
    client.create_snapshot("/d", "v2").await.unwrap();
    client.rename("/d/c1/077.jpg", "/d/a.jpg").await.unwrap();
    client.create_snapshot("/d", "changed").await.unwrap();

    fn halves(data: &SampleSet) -> SampleSet {
        SampleSet::concat([&data.subset(0..50).unwrap(), &data.subset(50..120).unwrap()]).unwrap()
    }
    type DataWithWeights = (SampleSet, &'static [u8]);
    let shapes: [fn(&SampleSet) -> DataWithWeights; 6] = [
        |data| (data.clone(), &[]),
        |data| (data.clone(), &[1]),
        |data| (halves(data), &[]),
        |data| (halves(data), &[1, 2]),
        |data| (halves(data).subset(10..100).unwrap(), &[]),
        |data| (SampleSet::concat([&halves(data), data]).unwrap(), &[3, 1]),
    ];
    for (number, shape) in shapes.into_iter().enumerate() {
        let open = async |path: &str| {
            let (data, weights) = shape(&client.dataset(Source::files(path)).await.unwrap());
            let sampler = Sampler::shuffled(&data, 1);
            (data, if weights.is_empty() { sampler } else { sampler.weights(weights.iter().copied()).unwrap() })
        };
        let (data, first) = open("/d@v1").await;
        let saved = postcard::to_vec(&read(&data, &first, 50).await[0].state()).unwrap();
        for (path, is_same) in [("/d@v1", true), ("/d@v2", true), ("/d@changed", false), ("/d", false)] {
            let (_, mut sampler) = open(path).await;
            let resumed = sampler.resume_any_snapshot(postcard::from_bytes(&saved).unwrap());
            assert_eq!(resumed.is_ok(), is_same, "shape {number} in {path}: {resumed:?}");
            assert!(resumed.is_err() || sampler.indices().eq(first.indices().skip(50)));
        }
    }
}

#[tokio::test]
async fn a_state_fits_only_its_own_samples_with_or_without_an_index() {
    let (rig, client) = start().await;
    write_named(&client, numbered(120)).await;
    indexed_snapshot(&client, "v1").await;
    client.create_snapshot("/d", "v2").await.unwrap();
    let open = async |path| rig.client(Client::builder()).await.dataset(Source::files(path)).await.unwrap();
    let end = async |data: &SampleSet| read(data, &Sampler::shuffled(data, 1), 120).await[0].state();
    let (live, first) = (open("/d").await, open("/d@v1").await);
    let (of_live, of_first) = (end(&live).await, end(&first).await);
    client.remove_index(&RemotePath::new(b"/d@v1")).await.unwrap();
    let mut sampler = Sampler::shuffled(&open("/d@v1").await, 1);
    sampler.resume(of_first.clone()).unwrap();
    assert!(read(&first, &sampler, 8).await.is_empty());
    assert_eq!(read(&first, &sampler.epochs(2), 200).await[0].epoch(), 1);
    client.rename("/d/c1/077.jpg", "/d/c1/077.png").await.unwrap();
    for (mut sampler, state, cause) in [
        (Sampler::shuffled(&open("/d@v2").await, 1), &of_first, "the dataset is of the snapshot"),
        (Sampler::sequential(&live), &of_live, "its order is shuffled"),
        (Sampler::shuffled(&open("/d").await, 1), &of_live, "other samples"),
        (Sampler::shuffled(&live.subset((0..120).rev()).unwrap(), 1), &of_live, "another order"),
        (Sampler::shuffled(&live.subset(0..5).unwrap(), 1), &of_live, "the dataset has 5"),
    ] {
        let error = sampler.resume(state.clone()).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test]
async fn each_source_is_prefetched_and_its_order_ends_with_its_batches() {
    let (rig, writer) = start().await;
    write_named(&writer, numbered(200)).await;
    indexed_snapshot(&writer, "v1").await;
    let paths: Vec<_> = numbered(200).iter().map(|name| format!("/d/{name}")).collect();
    let ranges = Source::ranges(&paths, (0..200).map(|file| RecordRange::new(file, 1, 100)));
    for source in [Source::files("/d"), Source::classes("/d@v1"), Source::path_groups(paths.chunks(2)), ranges] {
        let dir = tempfile::tempdir().unwrap();
        let client = rig.client(Client::builder().cache(Cache::builder(dir.path()).max_bytes(50 * 4096))).await;
        let data = client.dataset(source).await.unwrap();
        let mut batches = data.batches(&Sampler::shuffled(&data, 1).endless(), 5);
        for _ in 0..3 * data.len() / 5 {
            batches.try_next().await.unwrap().unwrap();
        }
        let epochs: Vec<_> = client.epochs().unwrap().iter().map(|it| (it.epoch, it.opens, it.misses)).collect();
        assert_eq!(epochs, [0, 1, 2].map(|epoch| (Some(epoch), 200, 0)));
        drop(batches);
        let withdrawn = async {
            while !client.announced_named().is_empty() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), withdrawn).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_prefetch_that_waits_for_another_one_is_no_stall_of_the_reader() {
    let (rig, dir) = (ClientRig::new().await, tempfile::tempdir().unwrap());
    write_named(&rig.client().await, numbered(50)).await;
    rig.set_faults(0, Some(Fault::Delay(Duration::from_millis(5))));
    let client = rig.client_with(Client::builder().cache(Cache::builder(dir.path()))).await;
    let data = client.dataset(Source::files("/d")).await.unwrap();
    read(&data, &Sampler::shuffled(&data, 1).epochs(2), 50).await;
    let (stalls, stats) =
        (client.epochs().unwrap().iter().map(|it| it.stalls).sum::<u64>(), client.cache_stats().unwrap());
    assert!(stalls <= 2 && stats.hits + stats.misses == 100, "{stalls} {stats:?}");
}

#[tokio::test]
async fn an_endless_iterator_loses_no_batch_if_each_wait_is_cancelled() {
    let client = start().await.1;
    write_named(&client, numbered(30)).await;
    let data = client.dataset(Source::files("/d")).await.unwrap().subset(10..30).unwrap();
    let (mut batches, mut got) = (data.batches((0..).map(|step| step * 7 % 20), 9), Vec::new());
    while got.len() < 40 {
        got.extend(batches.try_next().now_or_never().map(|batch| batch.unwrap().unwrap()));
        tokio::task::yield_now().await;
    }
    let names = numbered(30);
    assert!(got.iter().flatten().map(|it| text(it.bytes())).eq((0..360).map(|step| &names[10 + step * 7 % 20])));
    assert_eq!(got[39].state().consumed(), 360);
}

#[tokio::test]
async fn live_files_are_read_as_they_are_now_and_a_failed_batch_ends_nothing() {
    let ((rig, writer), dir) = (start().await, tempfile::tempdir().unwrap());
    write_named(&writer, ["a", "b", "c"]).await;
    let client = rig.client(Client::builder().cache(Cache::builder(dir.path()))).await;
    let data = client.dataset(Source::files("/d")).await.unwrap();
    writer.unlink("/d/a").await.unwrap();
    writer.write_file("/d/c", "new").await.unwrap();
    let shown =
        |batch: crate::Result<Batch>| batch.map_or_else(|error| error.to_string(), |it| text(it[0].bytes()).into());
    let got: Vec<_> = data.batches([0, 2, 3, 1], 1).map(shown).collect().await;
    assert_eq!(got, ["/d/a: no such file", "new", "there is no sample 3: the dataset has 3", "b"]);
    assert!(matches!(client.epochs().unwrap()[..], [only] if (only.opens, only.misses) == (2, 0)));
    assert_eq!(data.batches(0..3, 0).map(shown).collect::<Vec<_>>().await, ["a batch has at least one sample"]);
    let none = data.subset([]).unwrap();
    assert!(read(&none, &Sampler::shuffled(&none, 0).endless(), 1).await.is_empty());
    assert!(data.batches(&Sampler::sequential(&none), 1).try_next().await.is_err());
}

#[tokio::test]
async fn an_order_keeps_up_with_its_reader_when_all_files_are_replaced() {
    let client = start().await.1;
    write_named(&client, numbered(10)).await;
    let data = client.dataset(Source::files("/d")).await.unwrap();
    let mut batches = data.batches(&Sampler::shuffled(&data, 1).endless(), 10);
    for epoch in 0..5 {
        batches.try_next().await.unwrap();
        // An epoch that was announced after the last replacement is read whole, and has gone too.
        assert_eq!(client.announced_named().iter().map(|it| it.1.epoch).find(|&left| left < epoch), None);
        write_named(&client, numbered(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_dataset_never_reads_another_snapshot_that_gets_its_name() {
    let client = start().await.1;
    write_named(&client, ["a"]).await;
    client.create_snapshot("/d", "v1").await.unwrap();
    let (files, paths) =
        (client.dataset(Source::files("/d@v1")).await, client.dataset(Source::paths(["/d@v1/a"])).await);
    client.remove_snapshot("/d@v1").await.unwrap();
    client.write_file("/d/a", pattern(1, SAMPLE_BYTES)).await.unwrap();
    client.create_snapshot("/d", "v1").await.unwrap();
    for data in [files, paths] {
        assert_eq!(data.unwrap().get(0).await.unwrap_err().kind(), ErrorKind::Stale);
    }
}

#[tokio::test(start_paused = true)]
async fn an_order_on_an_index_and_its_reads_need_no_request_for_each_directory_or_file() {
    let ((rig, writer), dir) = (start().await, tempfile::tempdir().unwrap());
    let names: Vec<_> = (0..100).map(|number| format!("{number:03}/f")).collect();
    write_named(&writer, &names).await;
    indexed_snapshot(&writer, "v1").await;
    let client = rig.client(Client::builder().cache(Cache::builder(dir.path()))).await;
    client.announce(EpochOrder::indices(0, "/d@v1", (0..100).collect())).await.unwrap();
    tokio::time::sleep(torchfs_protocol::settings::LEASE).await;
    for name in names {
        assert_eq!(text(&client.read_file(format!("/d@v1/{name}")).await.unwrap()), name);
    }
    let requests = client.request_stats().metadata_reads.requests;
    assert!(requests < 30, "{requests}");
    assert_eq!(client.announced()[0].read, 100);
}

#[tokio::test(start_paused = true)]
async fn the_small_files_of_an_unannounced_batch_share_their_requests() {
    let (rig, dir) = (ClientRig::new().await, tempfile::tempdir().unwrap());
    write_named(&rig.client().await, numbered(200)).await;
    rig.set_faults(0, Some(Fault::Delay(Duration::from_millis(1))));
    let client = rig.client_with(Client::builder().cache(Cache::builder(dir.path()))).await;
    let paths: Vec<_> = numbered(200).iter().step_by(2).map(|name| format!("/d/{name}")).collect();
    _ = (rig.requests(), rig.take_meta_requests());
    let got = client.read_batch(&paths.iter().map(BatchEntry::file).collect::<Vec<_>>()).await;
    assert!(got.iter().zip(&paths).all(|(bytes, path)| text(bytes.as_ref().unwrap()) == &path[3..]));
    let (storage, (_, metadata)) = (rig.requests(), rig.take_meta_requests());
    assert!(storage < 25 && metadata < 25, "{storage} {metadata}");
    assert_eq!(client.cache_stats().unwrap().files, 100);
}
