//! Datasets of the library read archives and lines by the index that this crate builds.

use crate::index_snapshot;
use crate::rig_test::TransferRig;
use futures::TryStreamExt;
use serde_json::Value;
use std::collections::BTreeSet;
use torchfs_core::data::{Batch, Sample, SampleSet, Sampler, Source, TokenLayout};

/// Each member has its name as content.
fn archive(names: &[&str]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for name in names {
        let mut header = tar::Header::new_gnu();
        header.set_size(name.len() as u64);
        builder.append_pax_extensions([("mtime", &b"1.5"[..])]).unwrap();
        builder.append_data(&mut header, name, name.as_bytes()).unwrap();
    }
    builder.into_inner().unwrap()
}

#[tokio::test]
async fn members_and_the_samples_of_webdataset_are_read_from_all_archives_or_from_one() {
    let (client, key) = (TransferRig::new().await.client, "k".repeat(150));
    let long = &format!("{key}.jpg")[..];
    client.mkdir_all("/d/good").await.unwrap();
    client.write_file("/d/good/a.tar", archive(&["0.JPG", "README", "._0.cls", "0.seg.png", long])).await.unwrap();
    client.write_file("/d/good/b.tar", archive(&[])).await.unwrap();
    client.write_file("/d/good/c.tar", archive(&["x/2.cls", "x/2.jpg"])).await.unwrap();
    client.write_file("/d/cut.tar", archive(&["3.jpg"])[..1600].to_vec()).await.unwrap();
    client.mkdir("/d/mixed").await.unwrap();
    for path in ["/d/good/a.tar.gz", "/d/good/sizes.json.gz", "/d/mixed/a.tar", "/d/mixed/b.TGZ"] {
        client.write_file(path, archive(&["4.jpg"])).await.unwrap();
    }
    client.create_snapshot("/d", "v1").await.unwrap();
    index_snapshot(&client, "/d@v1", Default::default()).await.unwrap();
    let read = async |source| -> Vec<Sample> {
        let data = client.dataset(source).await.unwrap();
        let batches: Vec<Batch> = data.batches(0..data.len(), 2).try_collect().await.unwrap();
        batches.into_iter().flatten().collect()
    };

    let members = read(Source::tar_members("/d@v1/good").suffixes(["jpg"])).await;
    assert!(members.iter().map(|member| &member.bytes()[..]).eq(["0.JPG", long, "x/2.jpg"].map(str::as_bytes)));
    assert_eq!(read(Source::tar_members("/d@v1/good/c.tar")).await[0].name().to_str(), Some("x/2.cls"));
    let samples = read(Source::webdataset("/d@v1/good")).await;
    assert!(samples.iter().map(|sample| sample.name().to_str().unwrap()).eq(["0", &key, "x/2"]));
    assert!(samples[0].fields().eq([("jpg", &"0.JPG".into()), ("seg.png", &"0.seg.png".into())]));
    assert_eq!(samples[1].field("jpg").unwrap(), long);
    let error = client.dataset(Source::webdataset("/d@v1/*.tar")).await.unwrap_err();
    assert!(error.to_string().contains("/d@v1/cut.tar"), "{error}");
    let error = client.dataset(Source::webdataset("/d@v1/mixed")).await.unwrap_err();
    assert!(error.to_string().contains("b.TGZ is compressed"), "{error}");

    assert_eq!(read(Source::webdataset("/d@v1/g*/{a..b}.tar")).await.len(), 2);
    assert_eq!(read(Source::webdataset("/d@v1/**/[bc].tar")).await[0].name().to_str(), Some("x/2"));
    assert_eq!(read(Source::webdataset("/d/good")).await, samples);
    assert_eq!(read(Source::tar_members("/d/good").suffixes(["jpg"])).await, members);
}

/// The Python package runs the same table.
#[tokio::test]
async fn odd_directories_have_the_same_samples_with_and_without_an_index() {
    let client = TransferRig::new().await.client;
    let table: Vec<Value> =
        serde_json::from_str(include_str!("../../torchfs-core/src/data/directory_vectors.json")).unwrap();
    for (at, case) in table.iter().enumerate() {
        for (name, content) in case["files"].as_object().unwrap() {
            let path = format!("/d/{at}/{name}");
            client.mkdir_all(path.rsplit_once('/').unwrap().0).await.unwrap();
            let bytes = match content {
                Value::String(text) => text.clone().into_bytes(),
                Value::Array(names) => archive(&Vec::from_iter(names.iter().filter_map(Value::as_str))),
                link => {
                    client.symlink(link["link"].as_str().unwrap(), &path).await.unwrap();
                    continue;
                }
            };
            client.write_file(path, bytes).await.unwrap();
        }
    }
    client.create_snapshot("/d", "plain").await.unwrap();
    client.create_snapshot("/d", "indexed").await.unwrap();
    index_snapshot(&client, "/d@indexed", Default::default()).await.unwrap();

    for root in ["/d", "/d@plain", "/d@indexed"] {
        for (at, case) in table.iter().enumerate() {
            let open = |path: &str| {
                let suffixes = [case["suffix"].as_str().unwrap_or_default()];
                client.dataset(match case["of"].as_str().unwrap() {
                    "lines" => Source::lines(path),
                    "samples" => Source::webdataset(path),
                    "tokens" => Source::tokens(path, TokenLayout::new(2).dtype("uint16")),
                    "files" => Source::files(path).suffixes(suffixes),
                    _ if case["keep_last"] == true => Source::tar_members(path).keep_last(),
                    _ => Source::tar_members(path).suffixes(suffixes),
                })
            };
            let path = format!("{root}/{at}/{}", case["path"].as_str().unwrap_or_default());
            let mut opened = open(&path).await;
            if let Some(cause) = case["error"].as_str() {
                let message = opened.expect_err(&format!("{root} {case}")).to_string();
                assert!(message.contains(cause), "{root} {case} {message}");
                assert!(case["list"].is_null() || message.ends_with("with a list in braces"), "{message}");
                let Some(pattern) = case["pattern"].as_str() else { continue };
                let suggested = format!("{}/{pattern}", path.trim_end_matches('/'));
                assert!(message.ends_with(&format!("such as {suggested}")), "{message}");
                opened = open(&suggested).await;
            }
            let data = opened.unwrap();
            let samples = data.get_many(&Vec::from_iter(0..data.len())).await.unwrap();
            let texts = samples.iter().map(|sample| String::from_utf8(sample.parts().join(&b'+')).unwrap());
            assert_eq!(Vec::from_iter(texts).join(" "), case["samples"], "{root} {case}");
            let skipped = data.skipped().first().and_then(|path| path.file_name()?.to_str());
            assert_eq!(skipped, case["skipped"].as_str(), "{root} {case}");
        }
    }
}

#[tokio::test]
async fn a_dataset_refuses_a_file_that_looks_like_a_part_of_its_data() {
    let client = TransferRig::new().await.client;
    // A further file, its size, and whether lines and archives refuse it.
    let table = [
        ("info.json", 10, [false, false]),
        ("b.json", 200, [true, false]),
        ("b.json.zst", 1, [true, false]),
        ("b.txz", 1, [false, true]),
        ("b.parquet", (1 << 20) + 1, [true, true]),
        ("a.parquet", (1 << 20) + 1, [false, false]),
        ("b.wav", (1 << 20) + 1, [false, false]),
        (".b.json", 200, [false, false]),
    ];
    for (at, (name, size, _)) in table.into_iter().enumerate() {
        client.mkdir_all(format!("/d/{at}")).await.unwrap();
        client.write_file(format!("/d/{at}/a.jsonl"), "1\n".repeat(50)).await.unwrap();
        client.write_file(format!("/d/{at}/a.tar"), archive(&["0.jpg"])).await.unwrap();
        client.write_file(format!("/d/{at}/{name}"), "2".repeat(size)).await.unwrap();
    }
    client.create_snapshot("/d", "v1").await.unwrap();
    index_snapshot(&client, "/d@v1", Default::default()).await.unwrap();

    for (at, (name, _, [by_lines, by_archives])) in table.into_iter().enumerate() {
        for (source, is_refused) in [
            (Source::lines(format!("/d/{at}")), by_lines),
            (Source::lines(format!("/d@v1/{at}")), by_lines),
            (Source::lines(format!("/d/{at}")).suffixes([".jsonl"]), false),
            (Source::webdataset(format!("/d@v1/{at}")), by_archives),
        ] {
            let error = client.dataset(source).await.err();
            assert_eq!(error.map(|error| error.to_string().contains(name)), is_refused.then_some(true), "{name}");
        }
    }
    for pattern in ["/**/0/a.jsonl", "/d*/0/a.jsonl", "/d@*/0/a.jsonl"] {
        assert_eq!(client.dataset(Source::lines(pattern)).await.unwrap().len(), 50, "{pattern} has one copy");
    }
    client.write_file("/d/0/few.json", "{}\n{}\n").await.unwrap();
    assert!(client.dataset(Source::lines("/d/0")).await.unwrap_err().to_string().contains("/d/0/few.json"));
}

#[tokio::test]
async fn a_sample_behind_a_link_out_of_a_snapshot_is_refused() {
    let client = TransferRig::new().await.client;
    for directory in ["/pool", "/d/inside", "/d/linked"] {
        client.mkdir_all(directory).await.unwrap();
        client.write_file(format!("{directory}/a.jsonl"), "1\n").await.unwrap();
    }
    client.symlink("/pool/a.jsonl", "/d/inside/README.md").await.unwrap();
    client.symlink("/pool", "/d/linked/more").await.unwrap();
    client.create_snapshot("/d", "v1").await.unwrap();
    client.symlink("d@v1", "/latest").await.unwrap();

    for root in ["/d", "/d@v1", "/latest"] {
        let mut sources = vec![
            Source::files(format!("{root}/linked")),
            Source::classes(format!("{root}/linked")),
            Source::lines(format!("{root}/linked")),
            Source::lines(format!("{root}/linked/**/*.jsonl")),
        ];
        if root != "/latest" {
            sources.push(Source::files(format!("{root}/linked/more")));
            sources.push(Source::paths([format!("{root}/linked/more/a.jsonl")]));
            sources.push(Source::tokens(format!("{root}/linked/more/a.jsonl"), TokenLayout::new(1).dtype("uint8")));
        }
        for source in sources {
            let error = client.dataset(source.clone()).await.err();
            let is_refused = error.map(|error| error.to_string().contains("leads out of the snapshot"));
            assert_eq!(is_refused, (root != "/d").then_some(true), "{source:?}");
        }
        assert_eq!(client.dataset(Source::lines(format!("{root}/inside"))).await.unwrap().len(), 1);
    }
}

#[tokio::test]
async fn lines_are_the_same_from_a_scan_and_from_the_index() {
    let client = TransferRig::new().await.client;
    client.mkdir_all("/d/good").await.unwrap();
    let files = [
        ("a.jsonl", "\u{feff}1\r\n\r\n2"),
        ("a.jsonl.gz", ""),
        ("b.jsonl", ""),
        (".d.txt", "6"),
        ("c.ndjson", "3\n\n{\n"),
        ("d.txt", "5"),
    ];
    for (name, text) in files {
        client.write_file(format!("/d/good/{name}"), text).await.unwrap();
    }
    client.write_file("/d/packed.jsonl", &b"\x1f\x8b\x08"[..]).await.unwrap();
    client.create_snapshot("/d", "v1").await.unwrap();
    assert_eq!(index_snapshot(&client, "/d@v1", Default::default()).await.unwrap().lines, 4);
    for (root, scanned_bytes) in [("/d", 15), ("/d@v1", 1)] {
        let (sender, reports) = std::sync::mpsc::channel();
        let source = Source::lines(format!("{root}/good")).suffixes([".jsonl", ".ndjson", ".txt"]);
        let data =
            client.dataset(source.on_progress(move |done, all| sender.send((done, all)).unwrap())).await.unwrap();
        assert_eq!(reports.try_iter().last(), Some((scanned_bytes, scanned_bytes)));
        let batch = data.batches(0..data.len(), 9).try_next().await.unwrap().unwrap();
        assert_eq!(batch.iter().map(|line| line.json().unwrap_or(0)).collect::<Vec<u32>>(), [1, 2, 3, 0, 5]);
        let error = batch[3].json::<u32>().unwrap_err().to_string();
        assert!(error.contains(&format!("{root}/good/c.ndjson:3 ")), "{error}");
        let error = client.dataset(Source::lines(root)).await.unwrap_err().to_string();
        assert!(error.contains("packed.jsonl") && error.contains("store it decompressed"), "{error}");
    }
}

#[tokio::test]
async fn a_mix_of_lines_and_files_resumes_with_other_weights_and_a_further_source() {
    let client = TransferRig::new().await.client;
    client.mkdir("/files").await.unwrap();
    for number in 0..7 {
        client.write_file(format!("/files/{number}"), (100 + number).to_string()).await.unwrap();
    }
    for (path, numbers) in [("/a", 0..50), ("/b", 200..250)] {
        client.write_file(path, numbers.map(|it| it.to_string()).collect::<Vec<_>>().join("\n")).await.unwrap();
    }
    let open = async |source| client.dataset(source).await.unwrap();
    let (a, files, b) =
        (open(Source::lines("/a")).await, open(Source::files("/files")).await, open(Source::lines("/b")).await);
    let data = SampleSet::concat([&a, &files]).unwrap();
    for weights in [&[1.0][..], &[0.0, 0.0], &[-1.0, 2.0], &[f64::NAN, 1.0], &[f64::INFINITY, 1.0]] {
        assert!(Sampler::shuffled(&data, 1).weights(weights.iter().copied()).is_err());
    }
    let sampler = Sampler::shuffled(&data, 1).weights([3, 1]).unwrap().epochs(9);
    let whole: Vec<Batch> = data.batches(&sampler, 20).try_collect().await.unwrap();
    let of_source = |batches: &[Batch], hundred| -> Vec<u32> {
        batches.iter().flatten().map(|it| it.json().unwrap()).filter(|it: &u32| it / 100 == hundred).collect()
    };
    assert_eq!(of_source(&whole[..1], 1).len(), 5);
    assert!(of_source(&whole, 0).chunks(50).all(|pass| BTreeSet::from_iter(pass).len() == pass.len()));

    let more = SampleSet::concat([&b, &files, &a]).unwrap();
    let mut sampler = Sampler::shuffled(&more, 2).weights([1, 1, 1]).unwrap().epochs(2);
    sampler.resume(whole[0].state()).unwrap();
    let rest: Vec<Batch> = more.batches(&sampler, 9).try_collect().await.unwrap();
    assert!((0..3).all(|hundred| (63..=66).contains(&of_source(&rest, hundred).len())));
    assert!((0..2).all(|hundred| of_source(&whole[1..], hundred).starts_with(&of_source(&rest, hundred))));
    sampler.resume(whole[2].state()).unwrap();
    assert_eq!(sampler.indices().len(), 0, "an epoch that has ended stays so");
    let mut changed = Sampler::shuffled(&SampleSet::concat([&b, &files]).unwrap(), 1).weights([3, 1]).unwrap();
    assert!(changed.resume(whole[0].state()).unwrap_err().to_string().contains("may have changed"));
}
