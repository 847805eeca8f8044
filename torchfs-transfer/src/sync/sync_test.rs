//! Tests of syncs in both directions, over in-memory stores.

use super::*;
use crate::rig_test::{TransferRig, assert_same, bytes, exact, visible_entries, write};
use crate::tree_test::{create_mixed_tree, set_mode, set_mtime, set_xattr};
use crate::walk::WalkEvent;
use crate::{Exclusions, PlannedAction, TreeReport};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

/// A source and two targets: a directory of the cluster, and a local one that is made from it.
struct SyncFixture {
    rig: TransferRig,
    directory: tempfile::TempDir,
}

impl SyncFixture {
    async fn new() -> Self {
        let (rig, directory) = (TransferRig::new().await, tempfile::tempdir().expect("a directory"));
        fs::create_dir(directory.path().join("source")).expect("makes a directory");
        SyncFixture { rig, directory }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    async fn up(&self, options: &SyncOptions) -> SyncReport {
        let done = sync_to_cluster(&self.rig.client, &self.path("source"), "/a/tree", options.clone()).await;
        done.expect("syncs to the cluster")
    }

    async fn down(&self, options: &SyncOptions) -> SyncReport {
        let done = sync_from_cluster(&self.rig.client, "/a/tree", &self.path("x/back"), options.clone()).await;
        done.expect("syncs from the cluster")
    }

    /// Synchronizes in both directions. The copies must be equal to the source, and a further run changes nothing.
    async fn check(&self, options: &SyncOptions) {
        for report in [self.up(options).await, self.down(options).await] {
            assert!(report.copied.failed.is_empty() && report.not_deleted.is_empty(), "{report:?}");
        }
        assert_same(&self.path("source"), &self.path("x/back"));
        for report in [self.up(options).await, self.down(options).await] {
            assert_eq!(changes(&report), [0; 5], "{report:?}");
        }
        assert_same(&self.path("source"), &self.path("x/back"));
    }
}

fn changes(report: &SyncReport) -> [u64; 5] {
    let TreeReport { files, directories, others, .. } = report.copied;
    [files, directories, others, report.updated, report.deleted]
}

fn exact_sync() -> SyncOptions {
    SyncOptions { copy: exact(), is_delete: true, ..SyncOptions::default() }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn a_tree_with_every_kind_of_entry_is_synchronized_once() {
    let fixture = SyncFixture::new().await;
    create_mixed_tree(&fixture.path("source"));
    fixture.check(&exact_sync()).await;
    let again = fixture.up(&exact_sync()).await;
    assert!(again.unchanged > 3000, "{again:?}");
}

/// Changes something below `root`: a new, changed, removed, renamed or linked entry, or attributes.
fn change(root: &Path, random: &mut StdRng) {
    let paths: Vec<PathBuf> = visible_entries(root).into_keys().filter(|path| path != Path::new("")).collect();
    let mut any = || match random.random_range(0..=paths.len() / 2) {
        0 => root.join(format!("new{}", random.random::<u16>())),
        _ => root.join(&paths[random.random_range(0..paths.len())]),
    };
    let (one, other) = (any(), any());
    let remove = |path: &Path| {
        if path.is_dir() && !path.is_symlink() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
    };
    // Many of these changes are impossible, like a directory inside itself.
    match random.random_range(0..10) {
        0 => drop(remove(&one)),
        1 => drop(remove(&one).and_then(|()| fs::create_dir(&one)).and_then(|()| fs::write(one.join("f"), "below"))),
        2 | 3 => {
            drop(remove(&one));
            drop(fs::write(&one, bytes(random.random(), random.random_range(0..9000))));
        }
        4 => drop(remove(&one).and_then(|()| symlink("somewhere", &one))),
        5 => drop(remove(&one).and_then(|()| fs::hard_link(&other, &one))),
        6 => drop(fs::rename(&one, &other)),
        7 if one.exists() && !one.is_symlink() => set_mode(&one, random.random_range(0o700..=0o777)),
        8 if one.is_file() && !one.is_symlink() => set_mtime(&one, random.random_range(0..1 << 30), 5),
        9 if one.is_dir() && !one.is_symlink() => drop(set_xattr(&one, "user.label", &bytes(random.random(), 5))),
        _ => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn random_changes_are_synchronized() {
    let fixture = SyncFixture::new().await;
    let source = fixture.path("source");
    for number in 0..40 {
        let directory = source.join(format!("{}/{}", number % 3, number % 5));
        fs::create_dir_all(&directory).expect("makes directories");
        write(directory.join(format!("f{number}")), bytes(number, 100 * number as usize));
    }
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..40 {
        fixture.check(&exact_sync()).await;
        (0..random.random_range(1..12)).for_each(|_| change(&source, &mut random));
    }
}

/// Cancels a sync when it has copied this number of files. Returns whether it was still running.
async fn is_interrupted(sync: impl Future<Output = SyncReport>, options: &SyncOptions, files: u64) -> bool {
    let has_copied = async {
        while options.copy.progress.files.load(Relaxed) < files {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        biased;
        _ = sync => false,
        () = has_copied => true,
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn an_interrupted_sync_is_continued() {
    let fixture = SyncFixture::new().await;
    let source = fixture.path("source");
    for number in 0..2000 {
        let directory = source.join(format!("{}", number % 50));
        fs::create_dir_all(&directory).expect("makes directories");
        write(directory.join(format!("f{number}")), bytes(number, 3000));
    }
    fixture.rig.client.mkdir_all("/a/tree").await.expect("makes the source of the other direction");
    let copied = |options: &SyncOptions| options.copy.progress.files.load(Relaxed);
    let (mut interrupted, mut up_files, mut down_files) = (0, 0, 0);
    for files in (0..200).step_by(20) {
        let (up, down) = (exact_sync(), exact_sync());
        interrupted += u64::from(is_interrupted(fixture.up(&up), &up, files).await);
        interrupted += u64::from(is_interrupted(fixture.down(&down), &down, files).await);
        up_files += copied(&up);
        down_files += copied(&down);
    }
    assert!(interrupted > 2 && up_files > 0 && down_files > 0, "{interrupted} of 20 runs, {up_files}, {down_files}");
    up_files += fixture.up(&exact_sync()).await.copied.files;
    down_files += fixture.down(&exact_sync()).await.copied.files;
    assert!(up_files <= 2000 && down_files <= 2000, "copied again: {up_files} and {down_files} of 2000 files");
    fixture.check(&exact_sync()).await;
}

#[tokio::test]
async fn directories_of_any_size_are_compared_in_bounded_steps() {
    let fixture = SyncFixture::new().await;
    let source = fixture.path("source");
    let mut random = StdRng::seed_from_u64(1);
    let mut present = std::collections::BTreeSet::new();
    // The target has many names before, between and behind those of the source, and then nothing else.
    for (numbers, percent) in [(0..400, 90), (130..260, 5), (0..400, 60), (0..0, 0)] {
        let wanted = numbers.filter(|_| random.random_ratio(percent, 100)).collect();
        let mut expected = [0; 5];
        for number in present.symmetric_difference(&wanted) {
            let path = source.join(format!("{number:03}"));
            match (wanted.contains(number), number % 20 == 0) {
                (true, true) => fs::create_dir_all(path.join("below")).expect("makes directories"),
                (true, false) => write(path, ""),
                (false, true) => fs::remove_dir_all(path).expect("removes"),
                (false, false) => fs::remove_file(path).expect("removes"),
            }
            let is_directory = number % 20 == 0;
            expected[if wanted.contains(number) { usize::from(is_directory) } else { 4 }] +=
                1 + u64::from(is_directory);
        }
        for report in [fixture.up(&exact_sync()).await, fixture.down(&exact_sync()).await] {
            let [files, directories, others, _, deleted] = changes(&report);
            assert_eq!([files, directories, others, 0, deleted], expected, "{report:?}");
        }
        fixture.check(&exact_sync()).await;
        present = wanted;
    }
}

#[tokio::test]
async fn hard_links_are_found_when_their_tables_are_on_the_disk() {
    let fixture = SyncFixture::new().await;
    let source = fixture.path("source");
    for number in 0..70 {
        write(source.join(format!("a{number}")), bytes(number, 10));
        fs::hard_link(source.join(format!("a{number}")), source.join(format!("b{number}"))).expect("links");
    }
    fixture.check(&exact_sync()).await;
    let copy = sync_within_cluster(&fixture.rig.client, "/a/tree", "/copy", exact_sync()).await.expect("syncs");
    assert_eq!((copy.copied.files, copy.copied.others), (70, 70));
}

#[tokio::test]
async fn without_delete_the_target_keeps_its_other_files() {
    let fixture = SyncFixture::new().await;
    let source = fixture.path("source");
    fs::create_dir(source.join("d")).expect("makes a directory");
    fs::create_dir(source.join("empty")).expect("makes a directory");
    write(source.join("d/f"), "in d");
    write(source.join("gone"), "gone");
    write(source.join("becomes d"), "file");
    let options = SyncOptions { is_delete: false, ..exact_sync() };
    fixture.up(&options).await;
    fixture.down(&options).await;
    fs::remove_file(source.join("gone")).expect("removes");
    fs::remove_file(source.join("becomes d")).expect("removes");
    fs::create_dir(source.join("becomes d")).expect("makes a directory");
    for directory in ["d", "empty"] {
        fs::remove_dir_all(source.join(directory)).expect("removes");
        write(source.join(directory), "a file");
    }
    let up = fixture.up(&options).await;
    for name in ["gone", "d/f"] {
        fixture.rig.client.stat(format!("/a/tree/{name}")).await.expect("stays");
    }
    assert_eq!(fixture.rig.client.stat("/a/tree/empty").await.expect("is replaced").kind, FileKind::File);
    // The cluster's tree gets a file in place of the local directory.
    fixture.rig.client.remove_all("/a/tree/d").await.expect("removes");
    fixture.up(&options).await;
    write(fixture.path("x/back/only here"), "stays");
    let down = fixture.down(&options).await;
    for report in [&up, &down] {
        let [(path, error)] = &report.copied.failed[..] else { panic!("{report:?}") };
        assert!(path.ends_with("d") && error.kind() == ErrorKind::IsDirectory, "{error}");
    }
    assert_eq!((up.only_in_target, down.only_in_target), (1, 1));
    assert_eq!(fs::read_to_string(fixture.path("x/back/d/f")).expect("stays"), "in d");
    assert!(fixture.path("x/back/gone").exists() && fixture.path("x/back/becomes d").is_dir());
    fixture.check(&exact_sync()).await;
}

#[tokio::test]
async fn excluded_entries_are_neither_copied_nor_deleted() {
    let fixture = SyncFixture::new().await;
    let source = fixture.path("source");
    fs::create_dir_all(source.join("sub/cache")).expect("makes directories");
    for name in ["a", "a.tmp", "sub/b", "sub/b.tmp", "sub/cache/c"] {
        write(source.join(name), name);
    }
    let exclusions = Exclusions::new(["*.tmp", "cache/"]).expect("valid");
    let options = SyncOptions { exclusions, ..exact_sync() };
    fixture.up(&options).await;
    fixture.down(&options).await;
    let names = |root: &Path| visible_entries(root).into_keys().collect::<Vec<_>>();
    let all = ["", "a", "sub", "sub/b"].map(PathBuf::from);
    assert_eq!(names(&fixture.path("x/back")), all);
    // Excluded entries of the target stay, even in directories that the source no longer has.
    fixture.up(&exact_sync()).await;
    fixture.down(&exact_sync()).await;
    fs::remove_dir_all(source.join("sub")).expect("removes");
    fs::remove_file(source.join("a.tmp")).expect("removes");
    fixture.up(&options).await;
    fixture.down(&options).await;
    let kept = ["", "a", "a.tmp", "sub", "sub/b.tmp", "sub/cache", "sub/cache/c"].map(PathBuf::from);
    assert_eq!(names(&fixture.path("x/back")), kept);
    assert_eq!(fixture.rig.client.list("/a/tree/sub").await.expect("stays").len(), 2);
}

#[tokio::test]
async fn a_dry_run_lists_the_changes_and_makes_none() {
    let fixture = SyncFixture::new().await;
    let source = fixture.path("source");
    fs::create_dir(source.join("d")).expect("makes a directory");
    for name in ["d/one", "d/two", "three"] {
        write(source.join(name), name);
    }
    let dry_run = SyncOptions { is_dry_run: true, ..exact_sync() };
    let planned = |report: SyncReport| {
        let mut planned: Vec<_> =
            report.planned.into_iter().map(|(action, path)| (format!("{action:?}"), path)).collect();
        planned.sort_unstable();
        (planned, report.copied.files, report.copied.bytes, report.deleted)
    };
    let list = |action: PlannedAction, paths: &[&str]| -> Vec<(String, PathBuf)> {
        paths.iter().map(|path| (format!("{action:?}"), PathBuf::from(path))).collect()
    };
    let new = list(PlannedAction::Copy, &["", "d", "d/one", "d/two", "three"]);
    assert_eq!(planned(fixture.up(&dry_run).await), (new.clone(), 3, 15, 0));
    assert_eq!(fixture.rig.client.list("/").await.expect("lists").len(), 0);
    fixture.up(&exact_sync()).await;
    assert_eq!(planned(fixture.down(&dry_run).await), (new, 3, 15, 0));
    assert!(!fixture.path("x").exists());
    fixture.down(&exact_sync()).await;
    let before = visible_entries(&fixture.path("x/back"));

    fs::remove_dir_all(source.join("d")).expect("removes");
    write(source.join("three"), "longer than before");
    let changed = [list(PlannedAction::Copy, &["three"]), list(PlannedAction::Delete, &["d"])].concat();
    assert_eq!(planned(fixture.up(&dry_run).await), (changed.clone(), 1, 18, 3));
    assert_eq!(fixture.rig.client.list("/a/tree/d").await.expect("stays").len(), 2);
    fixture.up(&exact_sync()).await;
    assert_eq!(planned(fixture.down(&dry_run).await), (changed, 1, 18, 3));
    assert_eq!(visible_entries(&fixture.path("x/back")), before);
}

#[tokio::test]
async fn a_dry_run_counts_hard_links_and_changed_types_as_the_real_one() {
    let fixture = SyncFixture::new().await;
    let source = fixture.path("source");
    fs::create_dir(source.join("d")).expect("makes a directory");
    for name in ["d/one", "f"] {
        write(source.join(name), name);
    }
    fixture.up(&exact_sync()).await;
    fixture.down(&exact_sync()).await;
    fs::rename(source.join("d"), source.join("moved")).expect("renames");
    fs::rename(source.join("f"), source.join("d")).expect("renames");
    fs::rename(source.join("moved"), source.join("f")).expect("renames");
    fs::hard_link(source.join("d"), source.join("second")).expect("links");

    let dry_run = SyncOptions { is_dry_run: true, ..exact_sync() };
    let counts = |SyncReport { copied, deleted, .. }: SyncReport| [copied.files, copied.others, copied.bytes, deleted];
    for options in [&dry_run, &exact_sync()] {
        assert_eq!(counts(fixture.up(options).await), [2, 1, 6, 3]);
    }
    for options in [&dry_run, &exact_sync()] {
        assert_eq!(counts(fixture.down(options).await), [2, 1, 6, 3]);
    }
}

#[tokio::test]
async fn only_a_checksum_finds_other_content_with_the_same_size_and_time() {
    let fixture = SyncFixture::new().await;
    let file = fixture.path("source/f");
    let write_at = |content: &str, seconds| {
        write(&file, content);
        set_mtime(&file, seconds, 1);
    };
    write_at("one", 5);
    fixture.check(&exact_sync()).await;
    write_at("two", 5);
    assert_eq!(changes(&fixture.up(&exact_sync()).await), [0; 5]);
    let checksum = SyncOptions { is_checksum: true, ..exact_sync() };
    fixture.check(&checksum).await;
    // The same content with another time is not copied.
    write_at("two", 6);
    for report in [fixture.up(&checksum).await, fixture.down(&checksum).await] {
        assert_eq!((report.copied.files, report.updated), (0, 1));
    }
    fixture.check(&exact_sync()).await;
}

/// A disk error in the source must not look like an empty directory.
#[tokio::test]
async fn a_directory_that_cannot_be_listed_stays_in_the_target() {
    let fixture = SyncFixture::new().await;
    let (source, client) = (fixture.path("source"), &fixture.rig.client);
    fs::create_dir(source.join("d")).expect("makes a directory");
    for name in ["d/one", "two", "three"] {
        write(source.join(name), name);
    }
    fixture.up(&exact_sync()).await;
    fs::remove_file(source.join("three")).expect("removes");

    let destination = Destination::find(client.namespace(), b"/a/tree", true).await.expect("finds");
    let walk =
        SourceWalk::start(client, source.clone(), &destination, Some(Exclusions::default()), SourceLinks::default())
            .await;
    let mut found = walk.expect("walks").found;
    let (events, compared) = mpsc::channel(100);
    let (changes, mut passed) = mpsc::channel(100);
    let failure = || Error::new(ErrorKind::Io, "input/output error");
    let mut failed = None;
    while let Some(event) = found.recv().await {
        let event = match event {
            WalkEvent::Entry(entry) if entry.path.ends_with("two") => WalkEvent::Failed(entry.path, failure()),
            WalkEvent::Entry(entry) if entry.path.ends_with("one") => {
                failed = Some(entry.parent);
                WalkEvent::Failed(source.join("d"), failure())
            }
            WalkEvent::DirectoryEnd { slot, .. } => {
                WalkEvent::DirectoryEnd { slot, is_listed: failed.take_if(|failed| *failed == slot).is_none() }
            }
            event => event,
        };
        events.send(event).await.expect("has room");
    }
    drop(events);
    let attr = client.stat("/a/tree").await.expect("is there");
    let root = DirEntry { name: destination.name, attr, target: None, extents: Vec::new() };
    let options = exact_sync();
    let target = ClusterTarget::new(client, &options, SyncPass::default(), source, Some((root, None)), changes);
    let report = target.run(compared).await.into_result().expect("compares");
    passed.close();
    assert_eq!(report.deleted, 1);
    let names = client.list("/a/tree").await.expect("lists").into_iter().map(|entry| entry.name.to_string());
    assert_eq!(names.collect::<Vec<_>>(), ["d", "two"]);
    assert_eq!(client.list("/a/tree/d").await.expect("lists").len(), 1);
}

#[tokio::test]
async fn only_directories_are_synchronized() {
    let fixture = SyncFixture::new().await;
    write(fixture.path("file"), "x");
    let client = &fixture.rig.client;
    fixture.up(&exact_sync()).await;
    client.symlink("a", "/link").await.expect("links");
    let options = exact_sync;
    let refused = |done: Result<SyncReport>| assert_eq!(done.expect_err("a file").kind(), ErrorKind::NotDirectory);
    refused(sync_to_cluster(client, &fixture.path("file"), "/x", options()).await);
    refused(sync_from_cluster(client, "/link/tree", &fixture.path("file"), options()).await);
    fixture.rig.put(&fixture.path("file"), "/file").await;
    refused(sync_to_cluster(client, &fixture.path("source"), "/file", options()).await);
    refused(sync_from_cluster(client, "/file", &fixture.path("y"), options()).await);
    assert!(!fixture.path("y").exists());
}
