//! Trees of compressed files. The compressors' own programs write them.

use super::UnpackRig;
use crate::rig_test::write;
use crate::{CompressedSource, Exclusions, UnpackOptions, UnpackReport, decompress_tree};
use torchfs_core::{ErrorKind, RemotePath};
use torchfs_objects::ObjectSource;
use torchfs_objects::testing::MockHub;

const PROGRAMS: [(&str, &str); 4] = [("gzip", "gz"), ("zstd", "zst"), ("bzip2", "bz2"), ("xz", "xz")];

impl UnpackRig {
    async fn decompress(&self, source: &CompressedSource, target: &str) -> UnpackReport {
        let options = UnpackOptions { exclusions: Exclusions::new(["skipped/"]).unwrap(), ..UnpackOptions::default() };
        decompress_tree(&self.rig.client, std::slice::from_ref(source), target, options).await.unwrap()
    }
}

fn counts(report: &UnpackReport) -> (u64, u64, usize) {
    (report.files, report.unchanged, report.failed.len())
}

#[tokio::test]
async fn each_kind_of_source_is_decompressed_whole_and_only_once() {
    let rig = UnpackRig::new().await;
    rig.shell("mkdir -p in/a/b in/skipped; seq 100000 > plain; echo hi > in/README; gzip < /dev/null > in/none.GZ");
    rig.shell("echo > in/skipped/x.gz");
    let mut names = ["README", "none.GZ", "skipped/x.gz"].map(String::from).to_vec();
    for (program, suffix) in PROGRAMS {
        let name = format!("a/b/{program}.json.{suffix}");
        rig.shell(&format!("(seq 9 | {program}; : | {program}; seq 10 100000 | {program} -1) > in/{name}"));
        names.push(name);
    }
    let hub = MockHub::start().await;
    for name in &names {
        hub.put(name, std::fs::read(rig.path(&format!("in/{name}"))).unwrap());
    }
    rig.stored("in").await;
    let stored = CompressedSource::Stored(RemotePath::new(b"/in"));
    let local = CompressedSource::Local(rig.path("in"));
    let objects = CompressedSource::Objects(ObjectSource::open(&hub.url(), &hub.access(hub.address())).unwrap(), None);

    let plain = std::fs::read_to_string(rig.path("plain")).unwrap();
    for (source, target) in [(&local, "/local"), (&objects, "/hub"), (&stored, "/in/below")] {
        assert_eq!(counts(&rig.decompress(source, target).await), (6, 0, 0), "{source}");
        rig.rig.client.write_file(format!("{target}/README"), "ho\n").await.unwrap();
        assert_eq!(counts(&rig.decompress(source, target).await), (1, 5, 0), "{source}");
        assert_eq!(rig.names(target).await, ["README", "a", "none"]);
        assert_eq!(rig.text(&format!("{target}/README")).await, "hi\n");
        for (program, _) in PROGRAMS {
            assert!(rig.text(&format!("{target}/a/b/{program}.json")).await == plain, "{source}: {program}");
        }
    }

    rig.shell("echo hu > in/README");
    assert_eq!(counts(&rig.decompress(&local, "/local").await), (1, 5, 0));
    assert_eq!(counts(&rig.decompress(&stored, "/in").await), (5, 0, 0));
    assert_eq!(counts(&rig.decompress(&stored, "/in").await), (0, 5, 0));
}

#[tokio::test]
async fn a_file_that_is_cut_anywhere_inside_of_a_stream_fails_without_a_result() {
    let rig = UnpackRig::new().await;
    rig.shell("mkdir in; echo whole | gzip > in/whole.gz");
    let mut cuts = 0;
    for (program, suffix) in PROGRAMS {
        rig.shell(&format!("seq 9 | {program} > one"));
        let both = std::fs::read(rig.path("one")).unwrap().repeat(2);
        for length in (0..both.len()).filter(|length| 2 * length != both.len()) {
            write(rig.path(&format!("in/{program}-{length}.{suffix}")), &both[..length]);
            cuts += 1;
        }
    }
    // A block of bgzip with the byte `x`, and the empty block that ends a file.
    let header = "1f8b08040000000000ff060042430200";
    rig.python(&format!(
        "block = bytes.fromhex('{header}1c00ab00008316dc8c01000000')
open('in/cut.gz', 'wb').write(block)
open('in/ended.gz', 'wb').write(block + bytes.fromhex('{header}1b0003000000000000000000'))"
    ));
    let report = rig.decompress(&CompressedSource::Local(rig.path("in")), "/t").await;
    assert_eq!(rig.names("/t").await, ["ended", "whole"]);
    assert_eq!(counts(&report), (2, 0, cuts + 1));
    assert!(report.failed.iter().all(|problem| problem.error.kind() == ErrorKind::Corrupt), "{report:?}");
}

#[tokio::test]
async fn files_without_a_result_are_named() {
    let rig = UnpackRig::new().await;
    rig.shell(r"mkdir -p in/out; cd in; echo > a; gzip -k a; cp a.gz out; ln -s a.gz b.gz; echo version > c.gz");
    rig.shell(r"printf '\x04\x22\x4d\x18' > in/d.lz4");
    rig.rig.client.mkdir("/t").await.unwrap();
    rig.rig.client.symlink("..", "/t/out").await.unwrap();
    let report = rig.decompress(&CompressedSource::Local(rig.path("in")), "/t").await;
    assert_eq!(counts(&report), (1, 0, 5));
    let reasons = ["the result of 'a'", "symbolic link", "begins with 'version", "with lz4", "not a directory"];
    for (problem, reason) in report.failed.iter().zip(reasons) {
        assert!(problem.error.to_string().contains(reason), "{problem:?}");
    }
    assert_eq!(rig.names("/").await, ["t"]);
}

#[tokio::test]
async fn a_file_of_the_user_beside_its_compressed_form_stays() {
    let rig = UnpackRig::new().await;
    rig.shell("mkdir in; cd in; echo 12 | tee same edited longer > shorter; gzip -k *");
    rig.shell("cd in; echo 13 > edited; echo 3 >> longer; printf 1 > shorter");
    rig.stored("in").await;
    let report = rig.decompress(&CompressedSource::Stored(RemotePath::new(b"/in")), "/in").await;
    assert_eq!(counts(&report), (0, 1, 3));
    assert_eq!(rig.text("/in/edited").await, "13\n");
}

#[tokio::test]
async fn another_file_with_the_same_size_and_time_is_not_skipped() {
    let rig = UnpackRig::new().await;
    for name in ["x", "y"] {
        rig.shell(&format!("mkdir {name}; printf {name} | gzip > {name}/a.gz; touch -d @0 {name}/a.gz"));
        rig.decompress(&CompressedSource::Local(rig.path(name)), "/t").await;
        assert_eq!(rig.text("/t/a").await, name);
    }
}

#[tokio::test]
async fn an_intact_file_that_needs_a_dictionary_is_not_called_damaged() {
    let rig = UnpackRig::new().await;
    rig.shell("mkdir in; seq 30000 > all; zstd -q --train -B500 all -o words; seq 99 | zstd -D words > in/a.zst");
    let report = rig.decompress(&CompressedSource::Local(rig.path("in")), "/t").await;
    let error = &report.failed[0].error;
    assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("zstd -D"), "{error}");
}
