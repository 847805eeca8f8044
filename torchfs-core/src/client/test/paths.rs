//! Tests of operations on paths.

use super::ClientRig;
use crate::error::ErrorKind;
use futures::{StreamExt, TryStreamExt};
use torchfs_protocol::meta::{FileKind, IfExists, MetaOp, Name, NewKind};
use torchfs_protocol::settings::{BATCH_OPS_MAX, LIST_ENTRIES_MAX};

#[tokio::test]
async fn directories_files_and_links_by_path() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.mkdir_all("/a/b/c").await.expect("made");
    client.mkdir_all("a/b/c/").await.expect("is there");
    client.write_file("/a/b/file", "text").await.expect("written");
    client.symlink("b/file", "/a/link").await.expect("link");
    client.link("/a/b/file", "/a/hard").await.expect("hard link");
    assert_eq!(client.read_file("a/link").await.expect("read"), "text");
    assert_eq!(client.read_link("/a/link").await.expect("target"), b"b/file");
    assert_eq!(client.lstat("/a/link").await.expect("lstat").kind, FileKind::Symlink);
    assert_eq!(client.stat("/a/hard").await.expect("stat").nlink, 2);
    client.rename("/a/b/file", "/a/b/c/moved").await.expect("renamed");
    client.write_file("/a/b/c/other", "other").await.expect("written");
    client.rename("/a/b/c/other", "/a/b/c/moved").await.expect("replaced");
    assert_eq!(client.read_file("/a/b/c/moved").await.expect("read"), "other");
    let names: Vec<String> =
        client.list("/a").await.expect("list").iter().map(|entry| entry.name.to_string()).collect();
    assert_eq!(names, ["b", "hard", "link"]);
    client.unlink("/a/link").await.expect("unlinked");
    assert_eq!(client.rmdir("/a/b").await.expect_err("full").kind(), ErrorKind::NotEmpty);
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_directory_of_any_size_is_listed_page_by_page() {
    const FILES: usize = 2 * LIST_ENTRIES_MAX + 1;
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let parent = client.mkdir("/d").await.expect("made").ino;
    let create = |number: usize| {
        let (name, inode) = (Name::new(format!("{number:06}")).expect("a name"), client.new_inode(NewKind::File));
        MetaOp::Create { parent, name, inode, if_exists: IfExists::Fail, content: None }
    };
    for first in (0..FILES).step_by(BATCH_OPS_MAX) {
        let batch = (first..FILES.min(first + BATCH_OPS_MAX)).map(create).collect();
        client.meta().batch(batch).await.expect("created");
    }
    rig.take_meta_requests();
    let mut entries = client.read_dir("/d");
    assert_eq!(entries.next().await.expect("an entry").expect("listed").name.as_bytes(), b"000000");
    assert_eq!(rig.take_meta_requests(), (0, 2), "finds the directory and lists one page");
    let names: Vec<_> = entries.map_ok(|entry| entry.name.to_string()).try_collect().await.expect("listed");
    assert!(names.into_iter().eq((1..FILES).map(|number| format!("{number:06}"))));
    assert_eq!(rig.take_meta_requests(), (0, 2));
    let missing: Vec<_> = client.read_dir("/nothing").collect().await;
    assert_eq!(missing.len(), 1);
    assert_eq!(missing[0].as_ref().expect_err("missing").to_string(), "/nothing: no such file");
}

#[tokio::test]
async fn errors_name_the_path_and_have_the_right_kind() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.mkdir("/d").await.expect("made");
    client.write_file("/f", "").await.expect("written");
    let missing = client.stat("/d/x").await.expect_err("missing");
    assert_eq!(missing.to_string(), "/d/x: no such file");
    let cases = [
        (client.open("/d").await.expect_err("directory"), ErrorKind::IsDirectory),
        (client.write_file("/d", "x").await.expect_err("directory"), ErrorKind::IsDirectory),
        (client.mkdir("/d").await.expect_err("there"), ErrorKind::Exists),
        (client.mkdir_all("/f/x").await.expect_err("a file on the way"), ErrorKind::NotDirectory),
        (client.mkdir("/x/y").await.expect_err("nothing above"), ErrorKind::NotFound),
        (client.unlink("/d").await.expect_err("directory"), ErrorKind::IsDirectory),
        (client.rmdir("/f").await.expect_err("file"), ErrorKind::NotDirectory),
        (client.unlink("/").await.expect_err("root"), ErrorKind::IsDirectory),
        (client.read_link("/f").await.expect_err("no link"), ErrorKind::InvalidInput),
        (client.remove_all("/nothing").await.expect_err("missing"), ErrorKind::NotFound),
    ];
    for (error, kind) in cases {
        assert_eq!(error.kind(), kind, "{error}");
        assert!(error.to_string().starts_with('/'), "{error}");
    }
}

#[tokio::test]
#[ignore = "long tier"]
async fn remove_all_takes_a_whole_tree_of_any_depth_and_width() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let deep: String = (0..60).map(|level| format!("/d{level}")).collect();
    client.mkdir_all(format!("/t{deep}")).await.expect("made");
    for number in 0..1500 {
        client.write_file(format!("/t/d0/{number}"), "").await.expect("written");
    }
    client.symlink("/elsewhere", "/t/link").await.expect("link");
    client.write_file("/keep", "kept").await.expect("written");
    assert_eq!(client.remove_all("/t").await.expect("removed"), 1 + 60 + 1500 + 1);
    let left: Vec<String> = client.list("/").await.expect("list").iter().map(|entry| entry.name.to_string()).collect();
    assert_eq!(left, ["keep"]);
    assert_eq!(client.remove_all("/keep").await.expect("a file"), 1);
}

#[tokio::test]
async fn a_path_beyond_the_limits_is_refused_before_any_directory_is_created() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    for (path, limit) in [("/d".repeat(1001), "at most 1000"), (format!("/d/{}", "n".repeat(256)), "at most 255")] {
        let error = client.mkdir_all(&path).await.expect_err("refused");
        assert!(error.kind() == ErrorKind::NameTooLong && error.to_string().contains(limit), "{error}");
        assert!(client.list("/").await.expect("lists").is_empty());
    }
}
