//! Members that share the stripes of their archive.

use super::UnpackRig;
use crate::rig_test::{create_scope, overwrite};
use crate::unpack::group::MemberSender;
use crate::unpack::reader;
use crate::{CompactOptions, Progress, UnpackOptions, UnpackReport, compact_if_due, compact_tree};
use std::time::{Duration, SystemTime};
use torchfs_core::layout::Profile;
use torchfs_core::{ErrorKind, InodeId};
use torchfs_protocol::meta::MetaOp;

const PACK: &str = "tar cf a.tar --sort=name -C source .; mkdir expected; tar xf a.tar -C expected";

#[tokio::test]
#[ignore = "long tier"]
async fn headers_cost_few_requests_and_nothing_is_written() {
    let rig = UnpackRig::new().await;
    rig.write_files([1000; 2000].into_iter().chain([1 << 20, 100].repeat(8)));
    rig.shell(PACK);
    let archive = rig.stored("a.tar").await;
    let (stored_bytes, _) = (rig.stored_bytes().await, rig.rig.reads());
    assert_eq!(rig.unpack(&[archive], "/t").await.files, 2016);
    let reads = rig.rig.reads();
    assert!(reads < 200, "{reads} requests");
    assert_eq!(rig.stored_bytes().await, stored_bytes);
    rig.assert_equal("/t", "expected").await;
}

#[tokio::test]
#[ignore = "long tier"]
async fn compaction_moves_members_only_when_their_archive_is_gone() {
    let rig = UnpackRig::new().await;
    let client = &rig.rig.client;
    rig.write_files([100; 50]);
    rig.shell(PACK);
    // Each of these archives has a short stripe, which compaction would not leave to other files.
    let mut archives = Vec::new();
    for number in 0..40 {
        rig.shell(&format!("cp a.tar {number}.tar"));
        archives.push(rig.stored(&format!("{number}.tar")).await);
    }
    rig.unpack_with(&archives, "/t", UnpackOptions { is_separate: true, ..Default::default() }).await;
    let compact = async || compact_tree(client, "/", CompactOptions::default(), &Progress::default()).await.unwrap();
    let (stored_bytes, tomorrow) = (rig.stored_bytes().await, SystemTime::now() + Duration::from_secs(86_400));
    assert_eq!(compact_if_due(client, tomorrow.into()).await.unwrap().unwrap().moved, 0);
    assert_eq!((compact().await.moved, rig.stored_bytes().await), (0, stored_bytes));
    client
        .namespace()
        .apply(MetaOp::SetRetention { ino: InodeId::ROOT, retention: Some(Duration::ZERO) })
        .await
        .unwrap();
    for number in 0..40 {
        // Without retention, this releases the stripe at once.
        overwrite(client, &format!("/{number}.tar"), "").await;
    }
    rig.assert_equal("/t/7", "expected").await;
    assert_eq!(compact().await.moved, 2000);
    assert!(rig.stored_bytes().await * 10 < stored_bytes);
    rig.assert_equal("/t/7", "expected").await;
}

#[tokio::test]
async fn members_that_enter_a_scope_are_counted_as_written_and_stay_in_a_second_run() {
    let rig = UnpackRig::new().await;
    rig.write_files([1000, 20, 300]);
    rig.shell(PACK);
    rig.rig.client.mkdir("/team").await.unwrap();
    create_scope(&rig.rig.client, "/team").await;
    let archive = [rig.stored("a.tar").await];
    let dry_run = UnpackOptions { is_dry_run: true, ..Default::default() };
    let counts = |report: UnpackReport| (report.files, report.unchanged, report.replaced, report.written_bytes);

    for (target, written_bytes) in [("/team/new/t", 1320), ("/outside", 0)] {
        for expected in [(3, 0, 0, written_bytes), (0, 3, 0, 0)] {
            let planned = counts(rig.unpack_with(&archive, target, dry_run.clone()).await);
            assert_eq!([planned, counts(rig.unpack(&archive, target).await)], [expected; 2], "{target}");
        }
    }

    // Other content with the same size and time.
    rig.shell("head -c 20 /dev/zero > other; touch -r expected/00001 other");
    rig.rig.put(&rig.path("other"), "/team/new/t/00001").await;
    assert_eq!(counts(rig.unpack(&archive, "/team/new/t").await), (1, 2, 1, 20));
    rig.assert_equal("/team/new/t", "expected").await;
}

#[tokio::test]
async fn a_directory_with_another_profile_gets_stripes_of_its_own() {
    let rig = UnpackRig::new().await;
    let (client, profile) = (&rig.rig.client, Profile::new(1, 2).unwrap());
    // With this erasure code, the second member takes three stripes.
    rig.write_files([1000, 9 << 20, 2 << 20, 7]);
    rig.shell(PACK);
    client.mkdir("/safe").await.unwrap();
    client.set_profile("/safe", profile).await.unwrap();
    let report = rig.unpack(&[rig.stored("a.tar").await], "/safe/t").await;
    assert_eq!(report.written_bytes, report.bytes);
    let (_, content) = client.namespace().open(client.stat("/safe/t/00001").await.unwrap().ino).await.unwrap();
    assert_eq!(content.stripes.iter().map(|stripe| stripe.shape.profile).collect::<Vec<_>>(), [profile; 3]);
    rig.assert_equal("/safe/t", "expected").await;
}

#[tokio::test]
#[ignore = "long tier"]
async fn an_archive_that_changes_meanwhile_is_an_error() {
    let rig = UnpackRig::new().await;
    // Three groups: the reader waits with the second one until the first one is taken.
    rig.python("tar('a.tar', ('a', ''))");
    let header = std::fs::read(rig.path("a.tar")).unwrap()[..512].to_vec();
    std::fs::write(rig.path("a.tar"), [header.repeat(17_000), vec![0; 1024]].concat()).unwrap();
    for archive in [rig.stored("a.tar").await, rig.local("a.tar")] {
        let client = rig.rig.client.clone();
        let (sender, mut groups) = MemberSender::new(&client, Profile::DEFAULT, Vec::new(), UnpackOptions::default());
        let is_local = archive == rig.local("a.tar");
        let reading = tokio::task::spawn_blocking(move || {
            reader::read(&client, &archive, sender, crate::unpack::windows::WindowBudget::of_process().turn())
        });
        while groups.is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        match is_local {
            true => rig.shell("echo more >> a.tar"),
            false => drop(rig.rig.client.write_file("/a.tar", "other").await.unwrap()),
        }
        while groups.recv().await.is_some() {}
        assert_eq!(reading.await.unwrap().unwrap_err().kind(), ErrorKind::Conflict);
    }
}
