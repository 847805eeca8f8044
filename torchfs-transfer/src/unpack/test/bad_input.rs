//! Archives that are truncated, damaged, encrypted, or none at all.

use super::UnpackRig;
use crate::{ArchiveSource, UnpackOptions, unpack};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use torchfs_core::ErrorKind;
use torchfs_core::layout::Profile;
use torchfs_protocol::shard::fault::Fault;

impl UnpackRig {
    /// Returns the error that ends an archive, and the files that were unpacked. Checks that they are whole.
    pub(super) async fn failure(&self, archive: ArchiveSource) -> (String, usize) {
        let mut report = self.unpack_with(&[archive], "/t", UnpackOptions::default()).await;
        assert!(report.failed.len() == 1 && report.failed[0].member.is_none(), "{report:?}");
        let names = if self.rig.client.stat("/t").await.is_ok() { self.names("/t").await } else { Vec::new() };
        for name in &names {
            let expected = std::fs::read(self.path("source").join(name)).unwrap();
            assert!(self.rig.client.read_file(format!("/t/{name}")).await.unwrap() == expected, "{name}");
            self.rig.client.unlink(format!("/t/{name}")).await.unwrap();
        }
        (report.failed.remove(0).error.to_string(), names.len())
    }

    pub(super) fn damage(&self, name: &str, offset: usize) {
        let mut bytes = std::fs::read(self.path(name)).unwrap();
        bytes[offset] ^= 1;
        std::fs::write(self.path(name), bytes).unwrap();
    }
}

#[tokio::test]
async fn a_truncated_archive_gives_its_whole_members_and_an_error() {
    let rig = UnpackRig::new().await;
    rig.rig.client.set_profile("/", Profile::new(1, 1).unwrap()).await.unwrap();
    rig.write_files([1024, 1024, 5 << 20]);
    rig.shell("cd source; tar cf ../a.tar *; tar cf ../small.tar 00000 00001; zip -q ../a.zip 00000 00001");
    // In a member, between members, in a header, and in the second stripe of a member.
    for (bytes, whole) in [(1000, 0), (1536, 1), (1600, 1), (3000, 1), (4_500_000, 2)] {
        rig.shell(&format!("head -c {bytes} a.tar > cut"));
        for archive in [rig.stored("cut").await, rig.local("cut")] {
            let (error, files) = rig.failure(archive).await;
            assert!(
                error.starts_with("is truncated in or after the member '0000") && files == whole,
                "{bytes}: {error}"
            );
        }
    }
    for command in ["gzip < small.tar", "zstd < small.tar", "bzip2 < small.tar", "xz < small.tar", "cat a.zip"] {
        for missing in [2, 500] {
            rig.shell(&format!("{command} | head -c -{missing} > cut"));
            let (error, _) = rig.failure(rig.local("cut")).await;
            assert!(error.starts_with("is truncated"), "{command}, {missing}: {error}");
        }
    }
}

#[tokio::test]
async fn damage_gives_an_error_and_no_wrong_file() {
    let rig = UnpackRig::new().await;
    rig.write_files([1024, 1024]);
    rig.shell("cd source; tar cf ../a.tar *; cd ..; gzip -k a.tar; xz -k a.tar; bzip2 -k a.tar; zstd a.tar");
    rig.shell("(cat a.tar; echo more) > longer");
    for (name, whole) in [("a.tar", 1), ("a.tar.gz", 0), ("a.tar.xz", 0), ("a.tar.bz2", 0), ("a.tar.zst", 0)] {
        rig.damage(name, 1540);
        let (error, files) = rig.failure(rig.local(name)).await;
        assert!(error.starts_with("is damaged") && files == whole, "{name}: {error}, {files} files");
    }
    let (error, files) = rig.failure(rig.local("longer")).await;
    assert!(error.ends_with("other data follows the end of the archive") && files == 2, "{error}");
}

#[tokio::test]
async fn other_data_behind_a_compressed_archive_costs_no_member() {
    let rig = UnpackRig::new().await;
    rig.write_files([1024, 1024]);
    rig.shell("cd source; tar cf ../a.tar *");
    for program in ["gzip", "bzip2", "zstd", "xz"] {
        rig.shell(&format!(
            "({program} < a.tar; seq 99) > text; ({program} < a.tar; echo) > line; (cat a.tar; seq 999) | {program} > inner"
        ));
        for name in ["text", "line", "inner"] {
            let (error, files) = rig.failure(rig.local(name)).await;
            assert!(error.contains("intact, but other data follows") && files == 2, "{program}, {name}: {error}");
        }
    }
}

#[tokio::test]
async fn other_files_are_refused_with_the_reason() {
    let rig = UnpackRig::new().await;
    rig.write_files([5000]);
    rig.shell("cp source/00000 random; : > empty; seq 999 | gzip > text.gz; cd source; zip -qP word ../secret.zip *");
    rig.shell(r"printf '7z\xbc\xaf\x27\x1c' > a.7z; printf '\x04\x22\x4d\x18' > a.lz4; printf '\x1f\x9d\x90' > a.Z");
    rig.shell("echo '<!DOCTYPE html>' > page; tar cz source | gzip > a.gz.gz; gzip < secret.zip > a.zip.gz");
    rig.python("with zipfile.ZipFile('lzma.zip', 'w', zipfile.ZIP_LZMA) as archive: archive.writestr('a', 'b')");
    rig.shell(r"(printf '\x5a\x2a\x4d\x18\0\4\0\0'; head -c 1024 random; cat a.lz4) > skip.lz4");
    rig.shell("xz -Flzma < random > a.lzma; xz -Flzma --lzma1=lc=4 < random > b.lzma; xz -Flzma --lzma1=dict=4k < random > c.lzma");
    let cases = [
        ("skip.lz4", "with lz4"),
        ("a.lzma", "with lzma"),
        ("b.lzma", "with lzma"),
        ("c.lzma", "with lzma"),
        ("random", "is not a zip"),
        ("empty", "is empty"),
        ("text.gz", "nor a tar archive"),
        ("a.7z", "a 7z archive"),
        ("a.lz4", "with lz4"),
        ("a.Z", "(.Z)"),
        ("page", "a web page"),
        ("a.gz.gz", "compressed twice"),
        ("a.zip.gz", "a zip archive in a compressed stream"),
    ];
    for (name, reason) in
        cases.into_iter().chain([("secret.zip", "'00000' is encrypted"), ("lzma.zip", "than Deflate: LZMA")])
    {
        let (error, _) = rig.failure(rig.stored(name).await).await;
        assert!(error.contains(reason), "{name}: {error}");
        assert!(rig.rig.client.stat("/t").await.is_err(), "{name}");
    }
    rig.shell("tar cf a.tar source");
    let report = rig.unpack_with(&[rig.local("random"), rig.local("a.tar")], "/t", UnpackOptions::default()).await;
    assert_eq!((report.files, report.failed.len(), report.failed[0].archive), (1, 1, 0));
    let refusals = [("missing", "/u", ErrorKind::NotFound), ("source", "/u", ErrorKind::IsDirectory)];
    for (name, target, kind) in refusals.into_iter().chain([("a.tar", "/random", ErrorKind::NotDirectory)]) {
        let error = unpack(&rig.rig.client, &[rig.local(name)], target, UnpackOptions::default()).await.unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
    }
}

#[tokio::test]
async fn a_failure_of_the_cluster_is_not_blamed_on_the_archive() {
    let rig = UnpackRig::new().await;
    rig.write_files([5000]);
    rig.shell("tar czf a.tgz source");
    let archive = [rig.stored("a.tgz").await];
    rig.rig.fail(6, Fault::Fail(ErrorKind::Unavailable));
    let error = unpack(&rig.rig.client, &archive, "/t", UnpackOptions::default()).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().starts_with("/a.tgz: "), "{error}");
}

#[tokio::test]
#[ignore = "long tier"]
async fn no_bytes_of_an_archive_cause_a_panic_or_a_file_elsewhere() {
    let rig = UnpackRig::new().await;
    rig.write_files([10, 600]);
    rig.shell("truncate -s 1M source/00001; echo x >> source/00001; ln -s 00000 source/link; zip -qry -fz 2 source/*0 source/l*");
    rig.shell("tar cSf 0 -b1 --format=posix source; tar cSf 1 -b1 --format=gnu source; mv 2.zip 2");
    let mut random = StdRng::seed_from_u64(1);
    for round in 0..450 {
        let mut bytes = std::fs::read(rig.path(&(round % 3).to_string())).unwrap();
        let used: Vec<usize> = (0..bytes.len()).filter(|&at| bytes[at] != 0).collect();
        for _ in 0..3 {
            let at = used[random.random_range(..used.len())];
            bytes[at] = b"\0\xff\x8079/.\nSLx1"[random.random_range(..12_usize)];
        }
        // Otherwise no damaged header would be decoded.
        for block in bytes.as_chunks_mut::<512>().0.iter_mut().filter(|block| block[257..].starts_with(b"ustar")) {
            let mut header = tar::Header::from_byte_slice(block).clone();
            header.set_cksum();
            block.copy_from_slice(header.as_bytes());
        }
        std::fs::write(rig.path("changed"), bytes).unwrap();
        let archive = if round % 2 == 0 { rig.local("changed") } else { rig.stored("changed").await };
        rig.unpack_with(&[archive], "/t", UnpackOptions::default()).await;
    }
    assert_eq!(rig.names("/").await, ["changed", "t"]);
}
