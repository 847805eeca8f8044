//! Tests of writing and committing with failures in between.

use super::{ClientRig, open_or_create, pattern};
use crate::client::File;
use crate::error::{Error, ErrorKind};
use crate::ids::InodeId;
use crate::layout::Profile;
use bytes::Bytes;
use futures::future::join_all;
use std::time::Duration;
use torchfs_protocol::meta::{AttrChange, IfExists, Name, NewKind, SetTime, Timestamp};
use torchfs_protocol::shard::fault::Fault;

const MIB: usize = 1024 * 1024;

#[tokio::test(start_paused = true)]
async fn a_file_comes_back_to_another_client_after_its_commit_and_not_before() {
    let rig = ClientRig::new().await;
    let (one, two) = (rig.client().await, rig.client().await);
    let data = pattern(1, 3 * MIB + 17);
    let file = one.create("/a").await.expect("created");
    file.write_at(0, data.clone()).await.expect("written");
    assert_eq!(file.read_at(0, data.len()).await.expect("read"), data);
    assert_eq!(file.attr().size, data.len() as u64);
    assert_eq!(two.stat("/a").await.expect("stat").size, 0);
    assert!(file.is_dirty());
    let attr = file.commit().await.expect("committed");
    assert!(!file.is_dirty());
    assert_eq!(attr.size, data.len() as u64);
    assert_eq!(two.read_file("/a").await.expect("read"), data);
    assert_eq!(file.read_at(5, 100).await.expect("read"), data[5..105]);
    assert_eq!(file.commit().await.expect("nothing to do").version, attr.version);
}

#[tokio::test(start_paused = true)]
async fn a_new_file_costs_two_changes_and_a_query_for_room() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    rig.take_meta_requests();
    let inode = client.new_inode(NewKind::File);
    let name = Name::new("a").expect("a name");
    let file =
        client.vfs().create_inode(InodeId::ROOT, name.clone(), inode.clone(), IfExists::Fail).await.expect("made");
    assert_eq!(file.read_at(0, 10).await.expect("read"), "");
    file.write_at(0, pattern(1, 12_000)).await.expect("written");
    file.commit().await.expect("committed");
    assert_eq!(rig.take_meta_requests(), (2, 1));
    // An existing file with content is not treated as new.
    let again = client.vfs().create_inode(InodeId::ROOT, name, inode, IfExists::Keep).await.expect("opened");
    assert_eq!(again.read_at(0, 20_000).await.expect("read"), pattern(1, 12_000));
}

#[tokio::test(start_paused = true)]
async fn a_file_keeps_the_profile_that_its_directory_had_at_creation() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.mkdir("/d").await.expect("made");
    for (data, parity) in [(2, 1), (1, 2), (3, 1)] {
        let profile = Profile::new(data, parity).expect("a profile");
        client.set_profile("/d", profile).await.expect("set");
        let file = client.create(format!("/d/{data}")).await.expect("made");
        assert_eq!(file.attr().profile, Some(profile));
        client.set_profile("/d", Profile::DEFAULT).await.expect("set");
        file.write_at(0, pattern(1, 10_000)).await.expect("written");
        let attr = file.commit().await.expect("committed");
        let (_, content) = client.meta().open(attr.ino).await.expect("opened");
        assert_eq!(content.stripes[0].shape.profile, profile);
    }
}

#[tokio::test(start_paused = true)]
async fn opens_of_one_inode_share_uncommitted_writes() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let one = client.create("/a").await.expect("created");
    let two = client.open("/a").await.expect("opened");
    one.write_at(0, Bytes::from_static(b"hello")).await.expect("written");
    assert_eq!(two.read_at(0, 10).await.expect("read"), "hello");
    assert_eq!(two.attr().size, 5);
    one.commit().await.expect("committed");
    assert_eq!(two.read_at(0, 10).await.expect("read"), "hello");
    let refused = two.write_at(0, Bytes::from_static(b"x")).await;
    assert_eq!(refused.expect_err("opened for reading").kind(), ErrorKind::NotPermitted);
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn a_failed_commit_is_reported_keeps_the_old_version_and_can_be_repeated() {
    let rig = ClientRig::new().await;
    let (one, two) = (rig.client().await, rig.client().await);
    one.write_file("/a", "the old version").await.expect("written");
    let data = pattern(2, 20 * MIB);
    let file = open_or_create(&one, "/a").await;
    file.truncate(0).await.expect("cut");
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::NoSpace)));
    file.write_at(0, data.clone()).await.expect("staged");
    assert_eq!(file.commit().await.expect_err("nodes are full").kind(), ErrorKind::NoSpace);
    rig.set_faults(0, None);
    assert_eq!(two.read_file("/a").await.expect("read"), "the old version");
    assert!(file.is_dirty());
    assert_eq!(file.read_at(0, data.len()).await.expect("read"), data);

    rig.meta.commit_faults.lock().push(ErrorKind::Unavailable);
    assert_eq!(file.commit().await.expect_err("no leader").kind(), ErrorKind::Unavailable);
    assert_eq!(two.read_file("/a").await.expect("read"), "the old version");
    // Data written between two attempts is part of the next commit.
    file.write_at(3, Bytes::from_static(b"later")).await.expect("written");
    file.commit().await.expect("third attempt");
    let mut expected = data.to_vec();
    expected[3..8].copy_from_slice(b"later");
    assert!(two.read_file("/a").await.expect("read") == expected);
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn abandoned_stripes_are_sent_again() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let data = pattern(3, 36 * MIB);
    let file = client.create("/a").await.expect("created");
    file.write_at(0, data.clone()).await.expect("written");
    rig.meta.commit_faults.lock().push(ErrorKind::Stale);
    file.commit().await.expect("committed");
    assert!(rig.client().await.read_file("/a").await.expect("read") == data);
}

#[tokio::test(start_paused = true)]
async fn full_stripes_are_sent_while_the_writer_continues() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let data = pattern(4, 33 * MIB);
    let file = client.create("/a").await.expect("created");
    for start in (0..data.len()).step_by(MIB) {
        file.write_at(start as u64, data.slice(start..start + MIB)).await.expect("written");
    }
    let deadline = Duration::from_secs(30);
    let sent = async {
        let mut puts = 0;
        while puts < 12 {
            tokio::time::sleep(Duration::from_millis(10)).await;
            puts += rig.nodes.iter().map(|node| node.take_requests().put).sum::<usize>();
        }
    };
    tokio::time::timeout(deadline, sent).await.expect("two stripes of six shards before any commit");
    assert!(file.read_at(0, data.len()).await.expect("read") == data, "sent bytes are read back");
    file.write_at(10, Bytes::from_static(b"over a sent stripe")).await.expect("written");
    file.commit().await.expect("committed");
    let mut expected = data.to_vec();
    expected[10..28].copy_from_slice(b"over a sent stripe");
    assert!(rig.client().await.read_file("/a").await.expect("read") == expected);
}

#[tokio::test(start_paused = true)]
async fn many_small_writes_become_one_stripe() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.write_file("/a", pattern(5, 10 * MIB)).await.expect("written");
    let file = open_or_create(&client, "/a").await;
    rig.requests();
    for number in 0..10u64 {
        file.write_at(number * 900_000, Bytes::from_static(b"mark")).await.expect("written");
    }
    file.commit().await.expect("committed");
    let puts: usize = rig.nodes.iter().map(|node| node.take_requests().put).sum();
    assert_eq!(puts, 3, "one data shard and two of parity");
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_written_in_pieces_does_not_stay_in_pieces() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let mut expected = Vec::new();
    for number in 0..60u64 {
        let file = open_or_create(&client, "/log").await;
        let line = pattern(number + 1, 1000);
        file.write_at(expected.len() as u64, line.clone()).await.expect("written");
        file.commit().await.expect("committed");
        expected.extend_from_slice(&line);
    }
    let ino = client.stat("/log").await.expect("stat").ino;
    let (_, content) = client.meta().open(ino).await.expect("open");
    assert!(content.extents.len() <= 16, "{} extents", content.extents.len());
    assert!(client.read_file("/log").await.expect("read") == expected);
}

/// The kernel drops pages of a mapping that it cannot write back.
#[tokio::test(start_paused = true)]
async fn a_file_with_lost_writes_is_not_committed_until_it_is_truncated() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.write_file("/a", "the old version").await.expect("written");
    let file = open_or_create(&client, "/a").await;
    file.write_at(0, Bytes::from_static(b"half")).await.expect("written");
    file.write_lost(Error::new(ErrorKind::NoSpace, "no room"));
    for _ in 0..2 {
        assert_eq!(file.commit().await.expect_err("a mixture").kind(), ErrorKind::NoSpace);
        assert_eq!(rig.client().await.read_file("/a").await.expect("read"), "the old version");
    }
    file.truncate(0).await.expect("emptied");
    file.write_at(0, Bytes::from_static(b"all of it")).await.expect("written");
    file.commit().await.expect("committed");
    assert_eq!(rig.client().await.read_file("/a").await.expect("read"), "all of it");
}

/// A commit that merges small extents rewrites bytes of other clients. It must use their latest version.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn writes_of_two_clients_to_separate_slots_are_both_kept() {
    const SLOT: usize = 100;
    let rig = ClientRig::new().await;
    let clients = [rig.client().await, rig.client().await];
    clients[0].write_file("/slots", vec![0; 400 * SLOT]).await.expect("written");
    let write_slots = async |number: usize| {
        let file = open_or_create(&clients[number], "/slots").await;
        for slot in (number..400).step_by(2) {
            let bytes = Bytes::from(vec![number as u8 + 1; SLOT]);
            file.write_at((slot * SLOT) as u64, bytes).await.expect("written");
            file.commit().await.expect("committed");
        }
    };
    tokio::join!(write_slots(0), write_slots(1));
    let content = rig.client().await.read_file("/slots").await.expect("read");
    let lost = (0..400).filter(|slot| content[slot * SLOT] as usize != slot % 2 + 1).count();
    assert_eq!(lost, 0, "slots");
}

#[tokio::test(start_paused = true)]
async fn holes_use_no_space_and_read_as_zeros() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let file = client.create("/a").await.expect("created");
    file.write_at(1 << 40, Bytes::from_static(b"end")).await.expect("written");
    file.truncate((1 << 40) + 100).await.expect("grown");
    let attr = file.commit().await.expect("committed");
    assert_eq!((attr.size, attr.allocated), ((1 << 40) + 100, 3));
    let file = rig.client().await.open("/a").await.expect("opened");
    let tail = file.read_at((1 << 40) - 5, 1000).await.expect("read");
    assert_eq!(tail[..8], *b"\0\0\0\0\0end");
    assert_eq!(tail.len(), 105);
    assert!(tail[8..].iter().all(|&byte| byte == 0));
}

#[tokio::test(start_paused = true)]
async fn holes_are_punched_and_found_before_and_after_the_commit() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let file = client.create("/a").await.expect("created");
    file.write_at(0, vec![1; 300_000].into()).await.expect("written");
    file.truncate(500_000).await.expect("grown");
    file.punch(100_000..200_000).expect("punched");
    file.punch(450_000..900_000).expect("punched");
    let look = |file: &File| {
        let data =
            [0, 99_999, 100_000, 150_000, 200_000, 299_999, 300_000, 499_999, 500_000].map(|at| file.next_data(at));
        let holes =
            [0, 99_999, 100_000, 150_000, 200_000, 299_999, 300_000, 499_999, 500_000].map(|at| file.next_hole(at));
        let (first, second, third) = (Some(100_000), Some(200_000), Some(300_000));
        assert_eq!(data, [Some(0), Some(99_999), second, second, second, Some(299_999), None, None, None]);
        assert_eq!(holes, [first, first, first, Some(150_000), third, third, third, Some(499_999), None]);
        assert_eq!(file.attr().size, 500_000);
    };
    look(&file);
    let attr = file.commit().await.expect("committed");
    assert_eq!(attr.allocated, 200_000);
    look(&file);
    let other = rig.client().await.open("/a").await.expect("opened");
    look(&other);
    // A hole over committed bytes, and written bytes over a hole.
    file.punch(0..50_000).expect("punched");
    file.write_at(120_000, vec![2; 10_000].into()).await.expect("written");
    assert_eq!(
        (file.next_data(0), file.next_hole(50_000), file.next_data(100_000)),
        (Some(50_000), Some(100_000), Some(120_000))
    );
    assert_eq!(file.commit().await.expect("committed").allocated, 160_000);
    let bytes = rig.client().await.read_file("/a").await.expect("read");
    let mut expected = vec![0; 500_000];
    expected[50_000..100_000].fill(1);
    expected[120_000..130_000].fill(2);
    expected[200_000..300_000].fill(1);
    assert!(bytes == expected);
}

#[tokio::test(start_paused = true)]
async fn a_time_set_after_writing_survives_the_commit() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let file = client.create("/a").await.expect("created");
    file.write_at(0, Bytes::from_static(b"text")).await.expect("written");
    let time = Timestamp { seconds: 1_000_000, nanos: 5 };
    let change = AttrChange { mtime: Some(SetTime::At(time)), ..AttrChange::default() };
    client.set_attr("/a", change).await.expect("set");
    assert_eq!(file.attr().mtime, time);
    assert_eq!(file.commit().await.expect("committed").mtime, time);
    assert_eq!(client.stat("/a").await.expect("stat").mtime, time);
}

#[tokio::test(start_paused = true)]
async fn writes_of_two_clients_to_different_ranges_are_both_kept() {
    let rig = ClientRig::new().await;
    let (one, two) = (rig.client().await, rig.client().await);
    one.write_file("/a", vec![b'-'; 100]).await.expect("written");
    let (first, second) = (open_or_create(&one, "/a").await, open_or_create(&two, "/a").await);
    first.write_at(0, Bytes::from_static(b"first")).await.expect("written");
    second.write_at(50, Bytes::from_static(b"second")).await.expect("written");
    first.commit().await.expect("committed");
    second.commit().await.expect("committed");
    let mut expected = vec![b'-'; 100];
    expected[..5].copy_from_slice(b"first");
    expected[50..56].copy_from_slice(b"second");
    assert_eq!(second.read_at(0, 100).await.expect("read"), expected);
    assert_eq!(one.read_file("/a").await.expect("read"), expected);
}

#[tokio::test(start_paused = true)]
async fn concurrent_commits_share_requests_and_stripes_but_fail_individually() {
    const FILES: usize = 40;
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let mut files = Vec::new();
    for number in 0..FILES {
        let file = client.create(format!("/{number}")).await.expect("made");
        file.write_at(0, pattern(number as u64, 10_000 + number)).await.expect("written");
        files.push(file);
    }
    client.unlink("/7").await.expect("removed while it is open");
    rig.take_meta_requests();
    rig.requests();

    // The first request is slow enough that the others arrive while it is in flight.
    rig.set_faults(0, Some(Fault::Delay(Duration::from_millis(20))));
    let committed = join_all(files.iter().map(File::commit)).await;
    rig.set_faults(0, None);
    assert!(committed.iter().all(Result::is_ok), "{committed:?}");
    let (changes, _) = rig.take_meta_requests();
    let puts = rig.requests();
    assert!(changes < FILES / 2, "{changes} changes for {FILES} files");
    assert!(puts < 3 * FILES / 2, "{puts} shards for {FILES} files");

    let other = rig.client().await;
    for number in (0..FILES).filter(|&number| number != 7) {
        let found = other.read_file(format!("/{number}")).await.expect("read");
        assert_eq!(found, pattern(number as u64, 10_000 + number), "file {number}");
    }
    assert_eq!(files[7].read_at(0, 20_000).await.expect("read"), pattern(7, 10_007));
}

#[tokio::test(start_paused = true)]
async fn a_refused_commit_fails_alone_in_its_group() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let mut files = Vec::new();
    for number in 0..12 {
        let file = client.create(format!("/{number}")).await.expect("made");
        file.write_at(0, pattern(number, 5_000)).await.expect("written");
        files.push(file);
    }
    let long = Name::new("x".repeat(200)).expect("a name");
    rig.set_faults(0, Some(Fault::Delay(Duration::from_millis(20))));
    let commits = join_all(files.iter().map(File::commit));
    let wrong = client.meta().unlink(InodeId::ROOT, long);
    let (committed, refused) = tokio::join!(commits, wrong);
    rig.set_faults(0, None);
    assert_eq!(refused.expect_err("there is no such name").kind(), ErrorKind::NotFound);
    assert!(committed.iter().all(Result::is_ok), "{committed:?}");
}

#[tokio::test(start_paused = true)]
async fn attributes_that_are_set_before_a_commit_change_the_ctime_at_once() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let file = client.create("/f").await.expect("created");
    file.write_at(0, pattern(1, 100)).await.expect("written");
    let past = Timestamp { seconds: 1_000_000_000, nanos: 5 };
    let changes = [
        AttrChange { mode: Some(0o600), ..AttrChange::default() },
        AttrChange { uid: Some(7), ..AttrChange::default() },
        AttrChange { mtime: Some(SetTime::At(past)), ..AttrChange::default() },
    ];
    for change in changes {
        let before = file.attr().ctime;
        tokio::time::sleep(Duration::from_millis(2)).await;
        rig.meta.inner.set_time(std::time::SystemTime::now().into());
        client.vfs().set_attr_inode(file.ino(), change.clone()).await.expect("set");
        assert!(file.attr().ctime > before, "{change:?}");
    }
    assert_eq!(file.attr().mtime, past);
    let shown = file.attr();
    tokio::time::sleep(Duration::from_millis(2)).await;
    let committed = file.commit().await.expect("committed");
    assert_eq!((committed.ctime, committed.mtime), (shown.ctime, past), "closing changes no time");
}

#[tokio::test(start_paused = true)]
async fn a_chmod_of_a_file_with_content_does_not_wait_for_its_next_commit() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.write_file("/log", "secret").await.expect("written");
    let file = open_or_create(&client, "/log").await;
    file.write_at(6, pattern(1, 100)).await.expect("written");
    let change = AttrChange { mode: Some(0o600), ..AttrChange::default() };
    client.vfs().set_attr_inode(file.ino(), change).await.expect("set");
    assert_eq!(rig.client().await.stat("/log").await.expect("stat").mode, 0o600);
    assert_eq!(file.commit().await.expect("committed").mode, 0o600);
}

#[tokio::test(start_paused = true)]
async fn a_chmod_of_a_new_file_outlives_a_failed_commit() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let file = client.create("/f").await.expect("created");
    file.write_at(0, pattern(1, 100)).await.expect("written");
    let change = AttrChange { mode: Some(0o600), ..AttrChange::default() };
    client.vfs().set_attr_inode(file.ino(), change).await.expect("set");
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    file.commit().await.expect_err("nothing takes it");
    assert_eq!(rig.client().await.stat("/f").await.expect("stat").mode, 0o600);
}

#[tokio::test(start_paused = true)]
async fn closing_a_new_file_does_not_undo_a_chmod_by_another_machine() {
    let rig = ClientRig::new().await;
    let (client, other) = (rig.client().await, rig.client().await);
    let file = client.create("/f").await.expect("created");
    file.write_at(0, pattern(1, 100)).await.expect("written");
    let mode = |mode| AttrChange { mode: Some(mode), ..AttrChange::default() };
    client.vfs().set_attr_inode(file.ino(), mode(0o666)).await.expect("set");
    other.vfs().set_attr_inode(file.ino(), mode(0o600)).await.expect("set");
    assert_eq!(file.commit().await.expect("committed").mode, 0o600);
}

#[tokio::test(start_paused = true)]
async fn a_new_file_shows_the_mode_that_was_set_before_its_first_write() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let file = client.create("/f").await.expect("created");
    let change = AttrChange { mode: Some(0o600), ..AttrChange::default() };
    client.vfs().set_attr_inode(file.ino(), change).await.expect("set");
    file.write_at(0, pattern(1, 100)).await.expect("written");
    assert_eq!(file.attr().mode, 0o600);
}

#[tokio::test(start_paused = true)]
async fn attributes_are_never_older_than_what_this_client_committed() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let file = client.create("/f").await.expect("created");
    let asked = client.stat("/f").await.expect("stat");
    file.write_at(0, pattern(1, 100)).await.expect("written");
    assert_eq!((file.attr().size, file.attr().allocated), (100, 100));
    file.truncate(5000).await.expect("grown");
    assert_eq!(file.attr().allocated, 5000, "what is not committed has no holes");
    let committed = file.commit().await.expect("committed");
    assert_eq!(committed.allocated, 100);
    // This answer was sent before the commit ended.
    assert_eq!(file.with_uncommitted(asked), committed);
}
