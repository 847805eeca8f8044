//! Tests of file versions and failures as seen by a reader.

use super::{ClientRig, open_or_create, overwrite, pattern};
use crate::error::ErrorKind;
use torchfs_protocol::shard::fault::Fault;

const MIB: usize = 1024 * 1024;

#[tokio::test]
async fn open_files_read_the_newest_known_version() {
    let rig = ClientRig::new().await;
    let (one, two) = (rig.client().await, rig.client().await);
    let (old, new) = (pattern(1, 5 * MIB), pattern(2, 6 * MIB));
    one.write_file("/a", old.clone()).await.expect("written");
    let open = one.open("/a").await.expect("opened");
    assert_eq!(open.read_at(0, 10).await.expect("read"), old[..10]);
    overwrite(&two, "/a", new.clone()).await;
    assert!(open.read_at(0, 10 * MIB).await.expect("read") == old, "it has not heard of the new version");
    let again = one.open("/a").await.expect("opened again");
    assert!(again.read_at(0, 10 * MIB).await.expect("read") == new);
    assert!(open.read_at(0, 10 * MIB).await.expect("read") == new && open.attr() == again.attr());
    overwrite(&two, "/a", "short").await;
    assert_eq!(one.refresh(open.ino()).await.expect("asks"), Some(open.attr()));
    assert_eq!((open.read_at(0, 10).await.expect("read"), open.attr().size), ("short".into(), 5));
}

#[tokio::test]
async fn uncommitted_writes_cover_later_versions() {
    let rig = ClientRig::new().await;
    let (one, two) = (rig.client().await, rig.client().await);
    one.write_file("/a", "0123456789").await.expect("written");
    let (reader, writer) = (one.open("/a").await.expect("opened"), open_or_create(&one, "/a").await);
    writer.write_at(2, "ab".into()).await.expect("written");
    overwrite(&two, "/a", "9876543210+").await;
    one.refresh(writer.ino()).await.expect("asks");
    assert_eq!(reader.read_at(0, 20).await.expect("read"), "98ab543210+");
    writer.commit().await.expect("committed");
    assert_eq!(two.read_file("/a").await.expect("read"), "98ab543210+");
}

#[tokio::test]
async fn too_few_nodes_cause_an_error_and_never_wrong_bytes() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let data = pattern(3, 9 * MIB);
    client.write_file("/a", data.clone()).await.expect("written");
    client.write_file("/small", "small").await.expect("written");
    rig.set_faults(4, Some(Fault::Fail(ErrorKind::Unavailable)));
    assert!(client.read_file("/a").await.expect("two of six are gone") == data);
    rig.set_faults(3, Some(Fault::Fail(ErrorKind::Unavailable)));
    assert_eq!(client.read_file("/a").await.expect_err("three are gone").kind(), ErrorKind::Unavailable);
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    assert_eq!(client.read_file("/small").await.expect_err("all are gone").kind(), ErrorKind::Unavailable);
    rig.set_faults(0, None);
    assert!(client.read_file("/a").await.expect("all are back") == data);
    assert_eq!(client.read_file("/small").await.expect("read"), "small");
}

#[tokio::test]
async fn a_failed_fetch_does_not_erase_data_in_a_later_commit() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let data = pattern(4, 2 * MIB);
    client.write_file("/a", data.clone()).await.expect("written");
    let file = open_or_create(&client, "/a").await;
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    file.read_at(0, 100).await.expect_err("no node answers");
    file.commit().await.expect("nothing to store");
    rig.set_faults(0, None);
    file.write_at(0, "new".into()).await.expect("written");
    file.commit().await.expect("committed");
    let mut expected = data.to_vec();
    expected[..3].copy_from_slice(b"new");
    assert!(rig.client().await.read_file("/a").await.expect("read") == expected);
}

#[tokio::test]
#[ignore = "long tier"]
async fn small_sequential_reads_do_not_each_become_a_request() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let data = pattern(5, 32 * MIB);
    client.write_file("/a", data.clone()).await.expect("written");
    let file = client.open("/a").await.expect("opened");
    rig.requests();
    for start in (0..data.len()).step_by(128 * 1024) {
        let piece = file.read_at(start as u64, 128 * 1024).await.expect("read");
        assert!(piece == data[start..start + 128 * 1024]);
    }
    let requests = rig.requests();
    assert!(requests <= 40, "{requests} requests for 256 reads");
}
