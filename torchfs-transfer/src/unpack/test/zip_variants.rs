//! Zip archives as macOS, Windows and self-extractors write them, and those whose end belongs to another archive.

use super::UnpackRig;
use crate::{Exclusions, UnpackOptions, ZipEncoding};

/// Defines `plain_zip(path, members)`, which writes no zip64 whatever the size. A member is a name in bytes, and a content
/// or the length of a hole.
const PLAIN_ZIP: &str = r"
import struct, zlib
def plain_zip(path, members, count=None, extra=b''):
    index = bytearray()
    with open(path, 'wb') as file:
        for name, data in members:
            size, crc = (data, 0) if isinstance(data, int) else (len(data), zlib.crc32(data))
            fields = struct.pack('<5H3I2H', 10, 0, 0, 0, 0x5021, crc, size, size, len(name), len(extra))
            index += b'PK\1\2\x14\0' + fields + struct.pack('<3H2I', 0, 0, 0, 0, file.tell() % 2**32) + name + extra
            file.write(b'PK\3\4' + fields + name + extra)
            file.seek(size, 1) if isinstance(data, int) else file.write(data)
        count = len(members) % 65536 if count is None else count
        file.write(index + b'PK\5\6' + struct.pack('<4H2IH', 0, 0, count, count, len(index), file.tell() % 2**32, 0))
";

impl UnpackRig {
    fn plain_zip(&self, script: &str) {
        self.python(&format!("{PLAIN_ZIP}{script}"));
    }
}

#[tokio::test]
#[ignore = "long tier"]
async fn the_index_is_read_to_its_end_whatever_sixteen_bits_say() {
    let rig = UnpackRig::new().await;
    rig.plain_zip(
        "members = [(b'._%d' % n, b'') for n in range(65535)] + [(b'last', b'1')]
plain_zip('zero.zip', members); plain_zip('stuck.zip', members, 65535)
plain_zip('wrapped.zip', [(b'._', b'')] + members)",
    );
    for (name, left_out) in [("zero", 65_535), ("stuck", 65_535), ("wrapped", 65_536)] {
        let report = rig.unpack(&[rig.local(&format!("{name}.zip"))], &format!("/{name}")).await;
        assert_eq!((report.macos_files, report.files), (left_out, 1), "{name}");
    }
}

#[tokio::test]
async fn offsets_that_wrap_around_at_four_gibibytes_are_followed() {
    let rig = UnpackRig::new().await;
    rig.plain_zip(
        "plain_zip('a.zip', [(b'a', b'1'), (b'x1', 3 << 30), (b'x2', 3 << 30), (b'b', b'2'), (b'x3', 3 << 30), (b'c', b'3')])",
    );
    let options = UnpackOptions { exclusions: Exclusions::new(["x*"]).unwrap(), ..Default::default() };
    let report = rig.unpack_with(&[rig.local("a.zip")], "/t", options).await;
    assert!(report.failed.is_empty(), "{report:?}");
    assert_eq!([rig.text("/t/a").await, rig.text("/t/b").await, rig.text("/t/c").await], ["1", "2", "3"]);
}

#[tokio::test]
async fn an_end_record_that_does_not_describe_the_file_gives_no_member() {
    let rig = UnpackRig::new().await;
    rig.write_files([100, 200_000]);
    rig.plain_zip("plain_zip('few.zip', [(b'a', b'1'), (b'b', b'2')], 1); plain_zip('none.zip', [(b'a', b'1')], 0)");
    rig.shell(
        "cd source; zip -q ../a.npz 00000; zip -q ../b.npz 00001; zip -q0 -s 64k ../split.zip *; cd ..
        zip -q0 outer.zip a.npz b.npz; head -c 2000 outer.zip > cut; head -c -20 outer.zip > cut-end
        cat a.npz b.npz > joined; cat b.npz a.npz > joined-small; (echo MZ; cat a.npz) > shifted",
    );
    let foreign =
        ["cut", "cut-end", "joined", "joined-small", "shifted"].map(|name| (name, "not describe the whole file"));
    let others = [
        ("few.zip", "has 2 entries, and its end says 1"),
        ("none.zip", "has 1 entries, and its end says 0"),
        ("split.z01", "the first volume of a split"),
        ("split.zip", "the last volume of a split"),
    ];
    for (name, reason) in foreign.into_iter().chain(others) {
        let (error, files) = rig.failure(rig.local(name)).await;
        assert!(error.contains(reason) && files == 0, "{name}: {error}");
    }
}

#[tokio::test]
async fn programs_comments_and_padding_around_an_archive_are_passed() {
    let rig = UnpackRig::new().await;
    rig.write_files([100, 5]);
    rig.shell("zip -qr a.zip source; unzip -q a.zip -d expected; cp a.zip padded; truncate -s %10240 padded");
    rig.shell("(echo MZ; seq 999; cat a.zip) > program.exe; zip -qA program.exe; cp a.zip comment");
    rig.python(
        r"
with zipfile.ZipFile('comment', 'a') as archive: archive.comment = b'PK\5\6' + bytes(30)
zipfile.ZipFile('empty', 'w').close()",
    );
    for name in ["padded", "program.exe", "comment"] {
        rig.unpack(&[rig.stored(name).await], &format!("/t/{name}")).await;
        rig.assert_equal(&format!("/t/{name}/source"), "expected/source").await;
    }
    assert_eq!(rig.unpack(&[rig.local("empty")], "/none").await.files, 0);
}

#[tokio::test]
async fn a_damaged_member_fails_alone() {
    let rig = UnpackRig::new().await;
    rig.rig.client.set_profile("/", torchfs_core::layout::Profile::new(1, 1).unwrap()).await.unwrap();
    rig.write_files([1024, 5 << 20, 7]);
    rig.shell("cd source; zip -q0 ../a.zip *");
    rig.damage("a.zip", 500);
    rig.damage("a.zip", 5000);
    let report = rig.unpack_with(&[rig.local("a.zip")], "/t", UnpackOptions::default()).await;
    let failed: Vec<_> = report.failed.iter().map(|problem| problem.member.clone().unwrap()).collect();
    assert_eq!(failed, ["00000", "00001"].map(std::path::PathBuf::from));
    assert!(report.failed[0].error.to_string().starts_with("is damaged"), "{report:?}");
    assert_eq!(rig.names("/t").await, ["00002"]);
}

#[tokio::test]
async fn names_in_a_code_page_fail_or_are_decoded() {
    let rig = UnpackRig::new().await;
    let cases = [
        ("cp932", "shift_jis", "表情/ソース.txt"),
        ("cp932", "CP932", "表\\能.txt"),
        ("gbk", "936", "猫/图片.txt"),
        ("cp949", "cp949", "고양이/1.txt"),
        ("cp866", "IBM866", "кошка/1.txt"),
        ("cp850", "cp-850", "bjørn/1.txt"),
    ];
    for (number, (codec, label, name)) in cases.into_iter().enumerate() {
        rig.plain_zip(&format!("plain_zip('a.zip', [(r'{name}'.encode('{codec}'), b'1'), (b'plain', b'2')])"));
        let guessed = rig.unpack_with(&[rig.local("a.zip")], &format!("/guessed{number}"), Default::default()).await;
        assert!(guessed.files == 1 && guessed.failed[0].error.to_string().contains("--zip-encoding"), "{guessed:?}");
        let options = UnpackOptions { zip_encoding: Some(label.parse().unwrap()), ..Default::default() };
        let report = rig.unpack_with(&[rig.local("a.zip")], &format!("/{number}"), options).await;
        assert_eq!((report.guessed_names, report.files), (0, 2));
        assert_eq!(rig.text(&format!("/{number}/{}", name.replace('\\', "/"))).await, "1");
    }
    let options = UnpackOptions { zip_encoding: Some("utf-8".parse().unwrap()), ..Default::default() };
    let report = rig.unpack_with(&[rig.local("a.zip")], "/wrong", options).await;
    assert_eq!((report.files, report.failed.len()), (1, 1));
    assert!(["cp1", "utf-16", ""].iter().all(|label| label.parse::<ZipEncoding>().is_err()));
}

#[tokio::test]
async fn the_time_field_of_macos_is_read() {
    let rig = UnpackRig::new().await;
    rig.plain_zip("plain_zip('a.zip', [(b'a', b'1')], extra=struct.pack('<2H2I', 0x5855, 8, 5, 1_700_000_001))");
    rig.unpack(&[rig.local("a.zip")], "/t").await;
    assert_eq!(rig.rig.client.stat("/t/a").await.unwrap().mtime.seconds, 1_700_000_001);
}

#[tokio::test]
async fn the_attribute_of_dos_marks_a_directory() {
    let rig = UnpackRig::new().await;
    rig.python(
        "with zipfile.ZipFile('a.zip', 'w') as archive:
    for name, attributes, data in ('d', 0x10, ''), ('d/a', 0x20, '1'), ('empty', 0x20, ''):
        info = zipfile.ZipInfo(name)
        info.create_system, info.external_attr = 0, attributes
        archive.writestr(info, data)",
    );
    rig.unpack(&[rig.local("a.zip")], "/t").await;
    assert_eq!([rig.text("/t/d/a").await, rig.text("/t/empty").await], ["1", ""]);
}

#[tokio::test]
async fn an_encrypted_index_is_not_called_damaged() {
    let rig = UnpackRig::new().await;
    rig.plain_zip(
        r"
plain_zip('a.zip', [(b'a', b'1')])
body = open('a.zip', 'rb').read().replace(b'PK\1\2', b'junk')
open('flag', 'wb').write(body[:6] + b'\x41\x20' + body[8:])
body, end = body[:-22], body[-22:]
long = b'PK\6\6' + struct.pack('<Q2H2I4QH2Q4H', 70, 62, 62, 0, 0, 1, 1, 47, 32, 0, 47, 47, 0x6610, 256, 1, 0)
open('record', 'wb').write(body + long + b'PK\6\7' + struct.pack('<IQI', 0, len(body), 1) + end)",
    );
    for name in ["flag", "record"] {
        let (error, _) = rig.failure(rig.local(name)).await;
        assert!(error.contains("an encrypted zip index"), "{name}: {error}");
    }
}
