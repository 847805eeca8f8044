//! Datasets of the library read archives by the index that this crate builds.

use crate::index_snapshot;
use crate::rig_test::TransferRig;
use futures::TryStreamExt;
use torchfs_core::data::{Batch, Sample, Source};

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
    let error = client.dataset(Source::webdataset("/d@v1")).await.unwrap_err();
    assert!(error.to_string().contains("/d@v1/cut.tar"), "{error}");
    let error = client.dataset(Source::webdataset("/d@v1/mixed")).await.unwrap_err();
    assert!(error.to_string().contains("b.TGZ is compressed"), "{error}");
}
