//! Names that exist already: from an earlier run, another archive, or another program.

use super::UnpackRig;
use crate::{UnpackOptions, UnpackReport, unpack};
use torchfs_core::ErrorKind;
use torchfs_core::layout::Profile;

#[tokio::test]
async fn a_second_run_writes_only_what_is_missing_or_different() {
    let rig = UnpackRig::new().await;
    let (client, profile) = (&rig.rig.client, Profile::new(1, 1).unwrap());
    client.set_profile("/", profile).await.unwrap();
    rig.write_files([0, 10, 20, 30, 5 << 20]);
    rig.shell("ln source/00003 source/hard; ln -s 00001 source/soft; tar cf a.tar --sort=name -C source .");
    rig.shell("mkdir expected; tar xf a.tar -C expected");
    for (target, archive) in [("/stored", [rig.stored("a.tar").await]), ("/local", [rig.local("a.tar")])] {
        rig.unpack(&archive, target).await;
        let stored_bytes = rig.stored_bytes().await;
        let again = rig.unpack(&archive, target).await;
        assert_eq!((again.files, again.links, again.unchanged, rig.stored_bytes().await), (0, 0, 7, stored_bytes));
        client.unlink(format!("{target}/00001")).await.unwrap();
        // Other content with the same size and time.
        rig.shell("head -c 20 /dev/zero > other; touch -r expected/00002 other");
        rig.rig.put(&rig.path("other"), &format!("{target}/00002")).await;
        let third = rig.unpack(&archive, target).await;
        assert_eq!((third.files, third.bytes, third.replaced, third.unchanged), (2, 30, 1, 5));
        rig.assert_equal(target, "expected").await;
    }
    // Only the part of a large member that differs is written.
    rig.shell(
        "cp -p source/00004 time; echo x | dd of=source/00004 bs=1M seek=4 conv=notrunc; touch -r time source/00004",
    );
    rig.shell("tar cf a.tar --sort=name -C source .; tar xf a.tar -C expected");
    let changed = rig.unpack(&[rig.local("a.tar")], "/local").await;
    assert_eq!((changed.replaced, changed.written_bytes), (1, 1 << 20));
    rig.assert_equal("/local", "expected").await;
}

#[tokio::test]
async fn a_member_with_the_name_of_one_from_an_earlier_archive_fails_unless_their_bytes_are_equal() {
    let rig = UnpackRig::new().await;
    rig.shell("mkdir a b; seq 99 | tee a/README > b/README; touch -d @0 b/README; ln -s README a/link; cp -P a/link b");
    rig.shell("printf 1 > a/1.cls; printf 2 > b/1.cls; echo 1 > a/1.jpg; echo 22 > b/1.jpg; echo > b/2.jpg");
    rig.shell("for it in a b; do tar cf $it.tar --sort=name -C $it .; done");
    let firsts = [rig.stored("a.tar").await, rig.local("a.tar")];
    let seconds = [rig.stored("b.tar").await, rig.local("b.tar")];
    let counts = |report: &UnpackReport| (report.files, report.unchanged, report.collisions, report.failed.len());
    for number in 0..4 {
        let (archives, target) = ([firsts[number / 2].clone(), seconds[number % 2].clone()], format!("/{number}"));
        let planned =
            rig.unpack_with(&archives, &target, UnpackOptions { is_dry_run: true, ..Default::default() }).await;
        let report = rig.unpack_with(&archives, &target, UnpackOptions::default()).await;
        let again = rig.unpack_with(&archives, &target, UnpackOptions::default()).await;
        assert_eq!([&planned, &report, &again].map(counts), [(4, 3, 1, 1), (4, 2, 2, 1), (0, 7, 2, 1)], "{archives:?}");
        let first = report.first_collision.unwrap();
        assert_eq!((first.path, first.earlier_archive, first.later_archive), ("1.cls".into(), 0, 1));
        assert_eq!(rig.text(&format!("{target}/1.cls")).await, "1");
    }

    let archives = [firsts[0].clone(), seconds[1].clone()];
    let separate = UnpackOptions { is_separate: true, ..Default::default() };
    assert_eq!(rig.unpack_with(&archives, "/s", separate.clone()).await.collisions, 0);
    assert_eq!([rig.text("/s/a/1.cls").await, rig.text("/s/b/1.cls").await], ["1", "2"]);
    let error = unpack(&rig.rig.client, &[archives[0].clone(), rig.local("a.tar")], "/s", separate).await.unwrap_err();
    assert!(error.to_string().ends_with("would share the directory a"), "{error}");
}

#[tokio::test]
async fn members_and_directories_are_remembered_when_their_tables_are_on_the_disk() {
    let rig = UnpackRig::new().await;
    rig.python(
        "
import random
random.seed(1)
names = [f'{number % 50}/{number}' for number in range(200)]
directories = [(str(number), '', DIRTYPE) for number in range(50)]
def shuffled(members):
    return random.sample(members, len(members))
tar('a.tar', *directories, *shuffled([(name, 'a') for name in names]), *directories)
tar('b.tar', *shuffled(
    [(name, 'a') for name in names[:30]] + [(name, 'bb') for name in names[30:50]]
    + [(name + '.link', name, LNKTYPE) for name in names[50:60]] + [(name + '.new', 'ccc') for name in names[:40]]
), *directories)",
    );
    rig.shell("mkdir expected; tar xf a.tar -C expected; tar xf b.tar --skip-old-files -C expected");
    rig.shell("touch -d @1000000 expected/*");
    let report = rig.unpack_with(&[rig.local("a.tar"), rig.local("b.tar")], "/t", UnpackOptions::default()).await;
    assert_eq!((report.files, report.bytes, report.links), (240, 200 + 3 * 40, 10));
    assert_eq!((report.unchanged, report.collisions, report.replaced), (30, 20, 0));
    rig.rig.get("/t", &rig.path("copy")).await;
    rig.shell("touch -r expected copy");
    crate::rig_test::assert_same(&rig.path("expected"), &rig.path("copy"));
}

#[tokio::test]
async fn two_runs_at_once_leave_all_files_and_no_others() {
    let rig = UnpackRig::new().await;
    rig.write_files([10; 300]);
    rig.shell("tar cf a.tar -C source .; mkdir expected; tar xf a.tar -C expected");
    let archive = [rig.local("a.tar")];
    tokio::join!(rig.unpack(&archive, "/t"), rig.unpack(&archive, "/t"));
    rig.assert_equal("/t", "expected").await;
}

#[tokio::test]
async fn no_member_leaves_the_directory() {
    let rig = UnpackRig::new().await;
    let client = &rig.rig.client;
    client.mkdir_all("/outside").await.unwrap();
    client.mkdir_all("/t/full/x").await.unwrap();
    client.write_file("/outside/file", "untouched").await.unwrap();
    for (target, link) in [("/outside", "/t/old"), ("/outside", "/t/old2"), ("/outside/file", "/t/soft")] {
        client.symlink(target, link).await.unwrap();
    }
    client.link("/outside/file", "/t/hard").await.unwrap();
    let before = client.stat("/outside").await.unwrap();
    rig.python(
        "tar('a.tar', ('../outside/1', 'x'), ('a/../../outside/2', 'x'), ('old/3', 'x'), ('new', '../outside', SYMTYPE),
            ('new/4', 'x'), ('new/d/5', 'x'), ('6', '../outside/file', LNKTYPE), ('7', '/outside/file', LNKTYPE),
            ('8', 'old/file', LNKTYPE), ('9', 'hard', LNKTYPE), ('full', 'x'), ('n' * 256, 'x'), ('/outside/in', 'x'),
            ('soft', 'x'), ('hard', 'x'), ('old2', '', DIRTYPE), ('old2/in', 'x'))",
    );
    let report = rig.unpack_with(&[rig.stored("a.tar").await], "/t", UnpackOptions::default()).await;
    let count = |kind| report.failed.iter().filter(|problem| problem.error.kind() == kind).count();
    let kinds = [ErrorKind::NotPermitted, ErrorKind::NotDirectory, ErrorKind::NotFound, ErrorKind::IsDirectory];
    assert_eq!((kinds.map(count), report.failed.len(), report.replaced), ([3, 3, 3, 1], 11, 3), "{report:?}");
    assert_eq!((client.stat("/outside").await.unwrap(), rig.text("/outside/file").await), (before, "untouched".into()));
    assert_eq!(rig.names("/t").await, ["full", "hard", "new", "old", "old2", "outside", "soft"]);
    for path in ["/t/outside/in", "/t/soft", "/t/hard", "/t/old2/in"] {
        assert_eq!(rig.text(path).await, "x");
    }
}
