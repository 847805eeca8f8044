//! Tests of manifests as input: the fixture of version 1, and damaged ones.

use super::entry::ManifestEntry;
use super::manifest::{Manifest, ManifestWriter};
use crate::rig_test::TransferRig;
use crate::{MANIFEST_KEY, ReceiveOptions, SnapshotSender, receive_snapshot};
use std::io::{Read, Seek};
use std::path::Path;
use torchfs_core::{DigestOptions, ErrorKind, Result};
use torchfs_corpus::Corpus;
use torchfs_protocol::meta::{NewKind, XattrName};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/export-1");

fn fixture_text() -> Vec<u8> {
    std::fs::read(Path::new(FIXTURE).join(MANIFEST_KEY)).unwrap()
}

fn parse(text: &[u8]) -> Result<Manifest> {
    Manifest::parse(text)
}

/// The fixture with a change of its last entry, a regular file. Its checksum and digest are valid.
fn rewritten(change: impl Fn(&mut ManifestEntry)) -> Vec<u8> {
    let manifest = parse(&fixture_text()).unwrap();
    let mut entries: Vec<_> = manifest.entries.read().map(Result::unwrap).collect();
    change(entries.last_mut().unwrap());
    let mut writer = ManifestWriter::new(manifest.header).unwrap();
    entries.iter().for_each(|entry| writer.push(entry).unwrap());

    let (mut file, _) = writer.finish().unwrap();
    let mut text = Vec::new();
    file.rewind().unwrap();
    file.read_to_end(&mut text).unwrap();
    text
}

#[tokio::test]
async fn an_export_of_version_1_is_restored() {
    assert_eq!(rewritten(|_| {}), fixture_text());
    let client = TransferRig::new().await.client;
    let sender = SnapshotSender::LocalExport(FIXTURE.into());
    let report = receive_snapshot(&client, &sender, "/data@v1", ReceiveOptions::default()).await.unwrap();
    assert_eq!(report.snapshot.unwrap().message, "first labels");

    let mut options = DigestOptions::default();
    options.verifies = true;
    let digest = client.snapshot_digest_with("/data@v1", options, |_, _| {}, |_| {}).await.unwrap();
    assert_eq!(report.digest, Some(digest.to_string()));
    assert_eq!(client.read_file(&b"/data@v1/dir/\xff%"[..]).await.unwrap(), "odd\n");
    let attr = client.stat("/data@v1/link/labels").await.unwrap();
    assert_eq!((attr.nlink, attr.mode, attr.mtime.seconds, attr.mtime.nanos), (2, 0o640, 1_000_000_000, 5));
    assert_eq!(client.namespace().xattr(attr.ino, XattrName::new("user.tag").unwrap()).await.unwrap(), b"\0\xff");
}

#[test]
fn paths_and_links_that_leave_the_tree_are_refused_by_name() {
    for path in ["../x", "/x", "z/../../x", "z/.", "z//x", "z/", "link/x", "missing/x", "link", "a"] {
        let error = parse(&rewritten(|entry| entry.path = path.into())).unwrap_err();
        assert!(error.kind() == ErrorKind::Corrupt && error.to_string().contains(&format!("'{path}'")), "{error}");
    }
    let changes: [fn(&mut ManifestEntry); 7] = [
        |entry| entry.first_name = Some("../outside".into()),
        |entry| entry.first_name = Some("dir".into()),
        |entry| entry.first_name = Some("dir/labels".into()),
        |entry| entry.hash = None,
        |entry| entry.size = 0,
        |entry| entry.inode.kind = NewKind::Fifo,
        |entry| entry.xattrs = vec![(XattrName::new("security.capability").unwrap(), Vec::new())],
    ];
    for change in changes {
        let error = parse(&rewritten(change)).unwrap_err();
        assert!(error.kind() == ErrorKind::Corrupt && error.to_string().contains("'plain'"), "{error}");
    }
    assert_eq!(parse(b"{\"torchfs_manifest\":2}\n").unwrap_err().kind(), ErrorKind::Unsupported);
}

#[test]
fn no_bytes_make_another_manifest() {
    Corpus::of("export_manifest", [fixture_text()]).fuzz_checksummed(|text| {
        let manifest = parse(text).ok()?;
        let entries: Vec<_> = manifest.entries.read().map(Result::unwrap).collect();
        Some((manifest.header, entries))
    });
}
