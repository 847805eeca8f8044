//! Each format gives the files that its own program gives.

use super::UnpackRig;
use crate::{Exclusions, UnpackOptions, unpack};
use std::sync::atomic::Ordering::Relaxed;

/// Fills `source` with all that a tar archive can describe.
const ODD_FILES: &str = r#"
cd source; long=$(printf 'n%.0s' {1..200})
mkdir -p empty read-only "$long/$long"; echo a > read-only/a; echo deep > "$long/$long/$long"$'\nline'
echo latin > $'caf\xe9'; echo utf > 'größe 1'; : > nothing; echo run > program; chmod 750 program
ln 00001 hard; ln "$long/$long/$long"$'\nline' long-hard; ln -s "$long/$long" long-link; ln -s /nowhere dangling
touch -d '1960-01-01 10:00:00.25' nothing; touch -d '2300-01-01' program; chmod 555 read-only
"#;

#[tokio::test]
async fn tar_archives_give_what_tar_gives() {
    let rig = UnpackRig::new().await;
    rig.write_files([1, 511, 512, 513, 70_000, 1_200_000]);
    rig.shell(ODD_FILES);
    for format in ["gnu", "oldgnu", "posix"] {
        rig.shell(&format!("tar cf a.tar --format={format} -C source .; mkdir {format}; tar xf a.tar -C {format}"));
        for (side, archive) in [("stored", rig.stored("a.tar").await), ("local", rig.local("a.tar"))] {
            let target = format!("/{side}/{format}");
            let report = rig.unpack(&[archive], &target).await;
            assert_eq!((report.files, report.directories, report.links), (12, 5, 4));
            assert_eq!(report.written_bytes, if side == "stored" { 0 } else { report.bytes });
            rig.assert_equal(&target, format).await;
        }
    }
    rig.shell("chmod -R u+w .");
}

#[tokio::test]
async fn sparse_members_keep_their_holes_in_all_four_formats() {
    let rig = UnpackRig::new().await;
    rig.write_files([100]);
    rig.python(
        "f = open('source/holes', 'wb')\nfor n in range(60): f.seek(n << 15); f.write(b'%d' % n)\nf.truncate(3 << 20)",
    );
    rig.shell("truncate -s 1M source/only-hole; echo after > source/z");
    let formats = ["gnu", "posix --sparse-version=0.0", "posix --sparse-version=0.1", "posix --sparse-version=1.0"];
    for (number, format) in formats.into_iter().enumerate() {
        rig.shell(&format!("tar cSf a.tar --hole-detection=raw --sort=name --format={format} -C source ."));
        rig.shell("rm -rf expected; mkdir expected; tar xf a.tar -C expected");
        for (side, archive) in [("stored", rig.stored("a.tar").await), ("local", rig.local("a.tar"))] {
            let target = format!("/{side}{number}");
            rig.unpack(&[archive], &target).await;
            rig.assert_equal(&target, "expected").await;
            assert!(rig.rig.client.stat(format!("{target}/holes")).await.unwrap().allocated <= 60 * 4096, "{format}");
        }
    }
}

#[tokio::test]
async fn compression_is_recognized_by_content_and_all_streams_are_read() {
    let rig = UnpackRig::new().await;
    rig.write_files([30_000, 0, 5]);
    rig.shell("tar cf a.tar -C source .; mkdir expected; tar xf a.tar -C expected; split -b 20000 a.tar part");
    for program in ["gzip", "zstd", "bzip2", "xz"] {
        rig.shell(&format!("for part in part*; do {program} < $part; done > {program}.bin"));
        // As bsdtar pads what it writes to a pipe.
        rig.shell(&format!("truncate -s %10240 {program}.bin; head -c 1000 /dev/zero >> {program}.bin"));
        let name = format!("{program}.bin");
        for (side, archive) in [("stored", rig.stored(&name).await), ("local", rig.local(&name))] {
            let (target, options) = (format!("/{side}/{program}"), UnpackOptions::default());
            let report = rig.unpack_with(&[archive], &target, options.clone()).await;
            assert!(report.failed.is_empty(), "{program}: {report:?}");
            rig.assert_equal(&target, "expected").await;
            let (progress, size) = (options.progress, rig.path(&name).metadata().unwrap().len());
            let counters = [&progress.bytes, &progress.bytes_total, &progress.files, &progress.files_total];
            assert_eq!(counters.map(|counter| counter.load(Relaxed)), [size, size, 3, 3]);
        }
    }
}

#[tokio::test]
async fn a_directory_that_is_written_as_a_file_has_no_data() {
    let rig = UnpackRig::new().await;
    rig.python(
        r"
with open('a.tar', 'wb') as file:
    for name, kind, size in [('old/', b'\0', 1), ('old/a', b'0', 0), ('new/', b'0', 600), ('new/b', b'0', 0), ('c', b'0', 0)]:
        info = tarfile.TarInfo(name)
        info.type, info.size, info.mode = kind, size, 0o755
        file.write(info.tobuf(tarfile.USTAR_FORMAT))
    file.write(bytes(1024))",
    );
    rig.shell("mkdir expected; tar xf a.tar -C expected; test -f expected/old/a -a -f expected/new/b");
    let report = rig.unpack(&[rig.stored("a.tar").await], "/t").await;
    assert_eq!((report.files, report.directories), (3, 2));
}

#[tokio::test]
async fn joined_archives_and_pipes_are_read_to_their_end() {
    let rig = UnpackRig::new().await;
    rig.python("tar('1.tar', ('BZh9', 'one')); tar('2.tar', ('b', 'two')); tar('empty.tar')");
    rig.shell("cat 1.tar 2.tar > both.tar; mkfifo pipe; (gzip < 1.tar; gzip < 2.tar) > both.tgz");
    let (from, to) = (rig.path("both.tgz"), rig.path("pipe"));
    let writer = std::thread::spawn(move || std::fs::write(to, std::fs::read(from).unwrap()));
    for (target, archive) in [("/stored", rig.stored("both.tar").await), ("/pipe", rig.local("pipe"))] {
        rig.unpack(&[archive], target).await;
        assert_eq!(rig.names(target).await, ["BZh9", "b"]);
    }
    writer.join().unwrap().unwrap();
    rig.unpack(&[rig.local("empty.tar")], "/empty").await;
    assert!(rig.names("/empty").await.is_empty());
}

#[tokio::test]
async fn zip_archives_give_what_unzip_gives() {
    let rig = UnpackRig::new().await;
    rig.write_files([0, 5, 70_000, 1_200_000]);
    rig.shell(
        "cd source; mkdir -p d/empty; seq 9999 > d/text; chmod 700 d/text; touch -d '2020-02-03 04:05:07' d/text",
    );
    for (number, flags) in ["", "-0", "-fz", "-X", "-fd"].into_iter().enumerate() {
        rig.shell(&format!("rm -rf a.zip expected; zip -qr {flags} a.zip source; unzip -q a.zip -d expected"));
        for (side, archive) in [("stored", rig.stored("a.zip").await), ("local", rig.local("a.zip"))] {
            rig.unpack(&[archive], &format!("/{side}{number}")).await;
            rig.assert_equal(&format!("/{side}{number}/source"), "expected/source").await;
        }
    }
    rig.shell("ln -s d/text link; zip -qy link.zip link; echo piped | zip -q link.zip -");
    rig.unpack(&[rig.local("link.zip")], "/link").await;
    assert_eq!(rig.rig.client.read_link("/link/link").await.unwrap(), b"d/text");
    assert_eq!(rig.text("/link/-").await, "piped\n");
}

#[tokio::test]
async fn names_in_zip_archives_are_decoded() {
    let rig = UnpackRig::new().await;
    rig.python(
        r"
with zipfile.ZipFile('a.zip', 'w') as archive:
    for name, system, data in [('größe', 3, 'utf'), ('cafX', 0, 'dos'), ('d\\e\\f', 0, 'win'), ('a\\b', 3, 'unix'),
                               ('twice', 3, 'first'), ('twice', 3, 'last'), ('..\\out', 0, 'out')]:
        info = zipfile.ZipInfo(name)
        info.create_system = system
        archive.writestr(info, data)
data = open('a.zip', 'rb').read()
open('a.zip', 'wb').write(data.replace(b'cafX', b'caf\x82'))",
    );
    let options = UnpackOptions { zip_encoding: Some("cp437".parse().unwrap()), ..Default::default() };
    let report = rig.unpack_with(&[rig.local("a.zip")], "/z", options).await;
    assert_eq!((report.repeated, report.failed.len()), (1, 1), "{report:?}");
    for (path, text) in [("größe", "utf"), ("café", "dos"), ("d/e/f", "win"), ("a\\b", "unix"), ("twice", "last")] {
        assert_eq!(rig.text(&format!("/z/{path}")).await, text);
    }
    assert_eq!(rig.rig.client.stat("/z/café").await.unwrap().mode, 0o644);
    assert_eq!(rig.names("/").await, ["z"]);
}

#[tokio::test]
async fn later_members_replace_earlier_ones_as_with_tar() {
    let rig = UnpackRig::new().await;
    rig.python(
        "tar('a.tar', ('.', '', DIRTYPE), ('f', '1'), ('./f', '22'), ('keeps', 'f', LNKTYPE), ('/f', '333'),
            ('f', 'f', LNKTYPE), ('chain', 'keeps', LNKTYPE), ('third', './chain', LNKTYPE), ('d', 'file'), ('d', '', DIRTYPE),
            ('d/in', 'in'), ('e', '', DIRTYPE), ('e', 'file'), ('s', 'f', SYMTYPE), ('s', 'no link'), ('late/x', 'x'),
            ('late', '', DIRTYPE), ('old/', ''))",
    );
    rig.shell("mkdir expected; tar xf a.tar -C expected");
    for (target, archive) in [("/stored", rig.stored("a.tar").await), ("/local", rig.local("a.tar"))] {
        // The second time, the file `d` finds the directory with entries. So it does with tar.
        for failures in [0, 1] {
            let report = rig.unpack_with(std::slice::from_ref(&archive), target, UnpackOptions::default()).await;
            assert!(report.repeated >= 4 && report.failed.len() == failures, "{report:?}");
            rig.assert_equal(target, "expected").await;
        }
    }
}

#[tokio::test]
async fn what_is_left_out_is_counted() {
    let rig = UnpackRig::new().await;
    rig.python(
        "tar('a.tar', ('a/._x', '1'), ('a/x', '2'), ('.DS_Store', '3'), ('__MACOSX/a/y', '4'), ('null', '', CHRTYPE),
            ('pipe', '', FIFOTYPE), ('a/x.tmp', '5'), ('logs/deep/1', '6'))",
    );
    let mut options = UnpackOptions { exclusions: Exclusions::new(["*.tmp", "/logs/"]).unwrap(), ..Default::default() };
    let report = rig.unpack_with(&[rig.local("a.tar")], "/t", options.clone()).await;
    assert_eq!((report.files, report.macos_files, report.excluded, report.failed.len()), (1, 3, 2, 0));
    let reasons: Vec<String> = report.skipped.iter().map(|problem| problem.error.to_string()).collect();
    assert_eq!(reasons, ["is a device", "is a named pipe"]);
    assert_eq!([rig.names("/t").await, rig.names("/t/a").await], [["a"], ["x"]]);
    options.keep_macos_files = true;
    assert_eq!(rig.unpack_with(&[rig.local("a.tar")], "/all", options).await.files, 4);
}

#[tokio::test]
async fn only_root_gets_owners_and_modes_without_its_umask() {
    let rig = UnpackRig::new().await;
    rig.write_files([1]);
    rig.shell("tar cf a.tar --owner=:7 --group=:8 --mode=4777 --transform=s,^,implicit/, -C source 00000");
    let cases = [(0, false, (0o777, 7, 8)), (5, false, (0o750, 5, 5)), (5, true, (0o4777, 5, 5))];
    for (user, preserve_permissions, expected) in cases {
        let (client, target) =
            (rig.rig.client.with_creator((user, user), 0o027), format!("/{user}{preserve_permissions}"));
        let options = UnpackOptions { preserve_permissions, ..Default::default() };
        let report = unpack(&client, &[rig.local("a.tar")], &target, options).await.unwrap();
        let attr = client.stat(format!("{target}/implicit/00000")).await.unwrap();
        assert_eq!(
            ((attr.mode, attr.uid, attr.gid), report.setuid_removed),
            (expected, (!preserve_permissions).into())
        );
        assert_eq!(client.stat(format!("{target}/implicit")).await.unwrap().mode, 0o750);
    }
}

#[tokio::test]
async fn an_empty_pax_value_ends_an_earlier_one() {
    let rig = UnpackRig::new().await;
    rig.python(
        "def member(name, **pax):
    info = tarfile.TarInfo(name)
    info.mtime, info.pax_headers = 5, pax
    return info.tobuf(tarfile.PAX_FORMAT)
shared = tarfile.TarInfo.create_pax_global_header
first = shared({'path': 'shared', 'mtime': '9'}) + member('a') + member('b', path='')
open('a.tar', 'wb').write(first + shared({'path': '', 'mtime': ''}) + member('c') + bytes(1024))",
    );
    rig.unpack(&[rig.local("a.tar")], "/t").await;
    let entries = rig.rig.client.list("/t").await.unwrap();
    let found: Vec<_> = entries.iter().map(|entry| format!("{} {}", entry.name, entry.attr.mtime.seconds)).collect();
    assert_eq!(found, ["b 9", "c 5", "shared 9"]);
}
