//! Old and new content gets the code of its directory, and what shares stripes continues sharing them.

use super::*;
use crate::rig_test::{TransferRig, bytes, overwrite, write};
use crate::{TreeOptions, copy_tree};

async fn set_code(client: &Client, path: &str, code: &str) {
    client.set_profile(path, code.parse().expect("a code")).await.expect("sets");
}

async fn stripes(client: &Client, path: &str) -> Vec<Stripe> {
    client.namespace().open(client.stat(path).await.expect("is there").ino).await.expect("opens").1.stripes
}

async fn assert_code(client: &Client, path: &str, code: &str) {
    let codes: HashSet<String> = stripes(client, path).await.iter().map(|it| it.shape.profile.to_string()).collect();
    assert_eq!(codes, [code.to_owned()].into(), "{path}");
}

#[tokio::test]
async fn a_later_run_shares_the_stripes_of_an_earlier_one() {
    let (rig, local) = (TransferRig::new().await, tempfile::tempdir().expect("a directory"));
    let (client, sizes) = (&rig.client, [1, 70_000, 900_000, 5_000_000]);
    sizes.iter().for_each(|&size| write(local.path().join(size.to_string()), bytes(1, size)));
    rig.put(local.path(), "/a").await;
    copy_tree(client, "/a", "/b", TreeOptions::default()).await.expect("copies");
    set_code(client, "/", "12+4").await;
    for is_dry_run in [true, false] {
        let options = CompactOptions { is_dry_run, ..CompactOptions::default() };
        let refused = recode_tree(client, "/", options, &Progress::default()).await.expect_err("has too few nodes");
        assert!(refused.to_string().contains("needs 16 running storage nodes, and there are"), "{refused}");
    }
    // Its stripes are shorter than the large file.
    set_code(client, "/", "1+2").await;
    let recode = async |path, is_dry_run| {
        let options = CompactOptions { is_dry_run, ..CompactOptions::default() };
        let report = recode_tree(client, path, options, &Progress::default()).await.expect("recodes").moves;
        assert!(report.failed.is_empty(), "{report:?}");
        (report.moved, report.stored_bytes)
    };
    let (planned, first) = (recode("/", true).await, recode("/a", false).await);
    assert_eq!((planned.0, first), (8, (4, planned.1)));
    assert_eq!((recode("/", false).await, recode("/", false).await), ((4, 0), (0, 0)));
    compact_tree(client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
    for size in sizes {
        let [a, b] = ["a", "b"].map(|directory| format!("/{directory}/{size}"));
        assert_code(client, &a, "1+2").await;
        assert_eq!(stripes(client, &a).await, stripes(client, &b).await);
        assert!(client.read_file(&b).await.expect("reads") == bytes(1, size), "{b}");
    }
}

/// Regression: one code served a whole tree, and a file kept that of its creation.
#[tokio::test]
async fn each_way_in_gives_content_the_present_code_of_its_directory() {
    let (rig, local) = (TransferRig::new().await, tempfile::tempdir().expect("a directory"));
    let client = &rig.client;
    for (path, code) in [("/work", "5+1"), ("/work/keep", "3+3")] {
        client.mkdir(path).await.expect("creates");
        set_code(client, path, code).await;
    }
    std::fs::create_dir_all(local.path().join("keep/new")).expect("creates");
    let files = [("a", "5+1"), ("keep/b", "3+3"), ("keep/new/c", "3+3"), ("z", "5+1")];
    files.iter().for_each(|(path, _)| write(local.path().join(path), path));
    rig.put(local.path(), "/work").await;
    for (path, code) in files {
        assert_code(client, &format!("/work/{path}"), code).await;
    }
    copy_tree(client, "/work/a", "/work/keep/copy", TreeOptions::default()).await.expect("copies");
    let (source, clone) =
        (client.open("/work/a").await.expect("opens"), client.create("/work/keep/clone").await.expect("creates"));
    source.copy_range(0, &clone, 0, 1).expect("copies");
    clone.close().await.expect("stores");
    for path in ["/work/keep/copy", "/work/keep/clone"] {
        assert_code(client, path, "3+3").await;
        assert_eq!(client.read_file(path).await.expect("reads"), "a");
    }
    set_code(client, "/work", "2+2").await;
    overwrite(client, "/work/z", "again").await;
    assert_code(client, "/work/z", "2+2").await;
}

/// Regression: the snapshots of directories above kept the old stripes for good.
#[tokio::test]
async fn all_users_of_a_stripe_move_together_in_batches_of_any_size() {
    for extents_max in [1, 40, 1000] {
        let rig = TransferRig::new().await;
        let client = &rig.client;
        client.mkdir_all("/data/train").await.expect("creates");
        for number in 0..20 {
            client.write_file(format!("/data/train/{number}"), bytes(number, 1000)).await.expect("writes");
        }
        for (path, label) in [("/data", "v1"), ("/data", "v2"), ("/data/train", "v3")] {
            client.create_snapshot(path, label).await.expect("snapshots");
        }
        copy_tree(client, "/data/train/7", "/elsewhere", TreeOptions::default()).await.expect("copies");
        set_code(client, "/data/train", "2+2").await;

        for is_dry_run in [true, false] {
            let options = CompactOptions { is_dry_run, ..CompactOptions::default() };
            let progress = Progress::default();
            let recode =
                recode::recode_in_batches(client, RemotePath::new(b"/data/train"), options, &progress, extents_max);
            let report = recode.await.expect("recodes");
            assert_eq!((report.moves.examined, report.moves.stored_bytes, report.shared_bytes), (80, 60_000, 3000));
            assert!((6000..=27_000).contains(&report.peak_bytes), "{report:?}");
        }
        assert_eq!(client.snapshot_totals().await.expect("answers").kept_bytes, 0);
        for number in 0..20 {
            let path = format!("/data@v1/train/{number}");
            assert_code(client, &path, "2+2").await;
            assert!(client.read_file(&path).await.expect("reads") == bytes(number, 1000));
        }
    }
}
