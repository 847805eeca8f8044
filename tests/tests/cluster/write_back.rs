//! Write-back on real mounts: what other machines see, and what crashes and revocations leave. Also the attributes that
//! go with the first commit of a file in every directory.
//!
//! A busy machine may lose its lease, and then queues nothing. So a test that needs the queue repeats its attempt.

use serde_json::Value;
use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};
use torchfs_tests::{
    Cluster, CommandOutput, Mount, NumberedWriter, SmallDisk, assert_same_tree, exit, fuse_or_skip, numbered_prefix,
    run, small_mounted_or_skip, wait_until, write_small_files,
};

/// The storage nodes of a small cluster.
const STORES: usize = 3;

/// Attempts of a step that needs the queue.
const ATTEMPTS_MAX: usize = 20;

/// The content of the files that [`queue_files`] writes.
const QUEUED: &str = "queued content";

/// A small cluster in which `/wb` has write-back, and these subdirectories. A directory that two machines have used is
/// not delegated for a while, so each check needs its own.
fn cluster_or_skip(directories: &[&str]) -> Option<Cluster> {
    let cluster = fuse_or_skip().then(Cluster::start_small)?;
    cluster.torchfs(["mkdir", "/wb"]).ok();
    for directory in directories {
        cluster.torchfs(["mkdir", &format!("/wb/{directory}")]).ok();
    }
    cluster.torchfs(["policy", "set", "/wb", "--write-back"]).ok();
    Some(cluster)
}

fn shell(directory: &Path, script: &str) -> CommandOutput {
    let mut bash = Command::new("bash");
    bash.env("GIT_CONFIG_GLOBAL", "/dev/null").env("LC_ALL", "C");
    run(bash.args(["-ec", script]).current_dir(directory))
}

/// Number of metadata changes that the mount sends during `work`.
fn changes_of(mount: &Mount, work: impl FnOnce()) -> u64 {
    let count = || mount.stats()["requests"]["metadata_writes"]["requests"].as_u64().expect("a number");
    let before = count();
    work();
    count() - before
}

/// Returns the number of the first attempt that succeeds.
#[track_caller]
fn attempt(what: &str, mut succeeds: impl FnMut(usize) -> bool) -> usize {
    (0..ATTEMPTS_MAX).find(|number| succeeds(*number)).unwrap_or_else(|| panic!("in no attempt {what}"))
}

fn have_ended_within(programs: &mut [Child], time: Duration) -> bool {
    let began = Instant::now();
    while !programs.iter_mut().all(|program| program.try_wait().expect("it can be asked").is_some()) {
        if began.elapsed() > time {
            return false;
        }
        std::thread::park_timeout(Duration::from_millis(10));
    }
    true
}

fn assert_success(programs: &mut [Child]) {
    wait_until("the programs end", || have_ended_within(programs, Duration::ZERO));
    assert!(programs.iter_mut().all(|program| program.wait().expect("it has ended").success()));
}

fn thaw_stores(cluster: &Cluster) {
    (0..STORES).for_each(|store| cluster.thaw_store(store));
}

/// Suspends the storage nodes, and closes a new file in each directory. Its content stays in the queue until
/// [`thaw_stores`]. Returns the name of the files.
fn queue_files(cluster: &Cluster, directories: &[PathBuf]) -> String {
    let source = cluster.dir().join("queued");
    fs::write(&source, QUEUED).expect("writes");
    let number = attempt("close(2) returns without storage nodes", |number| {
        (0..STORES).for_each(|store| cluster.freeze_store(store));
        let copy = |directory: &PathBuf| {
            Command::new("cp").arg(&source).arg(directory.join(format!("queued-{number}"))).spawn().expect("cp runs")
        };
        let mut copies: Vec<Child> = directories.iter().map(copy).collect();
        let is_queued = have_ended_within(&mut copies, Duration::from_secs(5));
        if !is_queued {
            thaw_stores(cluster);
        }
        assert_success(&mut copies);
        for directory in directories.iter().filter(|_| !is_queued) {
            shell(directory, "sync .").ok();
        }
        is_queued
    });
    format!("queued-{number}")
}

/// All that stat(2) says, except for the device.
fn stat(directory: &Path, names: &str) -> String {
    shell(directory, &format!("stat -c '%n %i %f %h %u:%g %s %b %x %y %z' {names}")).ok()
}

#[test]
fn the_setting_is_inherited_and_small_files_share_their_commits() {
    const FILES: u64 = 30;
    let Some(cluster) = cluster_or_skip(&["below", "off"]) else { return };
    let policy = |path: &str| cluster.torchfs(["policy", "get", path]).ok();
    let setting = |path: &str| policy(path).lines().find(|line| line.starts_with("write-back")).map(str::to_owned);
    let own = setting("/wb").expect("it is shown");
    let inherited = setting("/wb/below").expect("it is shown");
    assert!(own.contains("is on") && inherited.contains("is on") && own != inherited, "{own}; {inherited}");
    assert!(!policy("/").contains("write-back is on"));
    cluster.torchfs(["policy", "set", "/wb/off", "--write-back=off"]).ok();
    assert!(policy("/wb/off").contains("write-back is off"));

    let mount = Mount::start(&cluster, "mnt");
    let write = |directory: &str, round: usize| {
        let script = format!("for n in $(seq {FILES}); do echo $n > {round}-$n; done");
        changes_of(&mount, || drop(shell(&mount.join(directory), &script).ok()))
    };
    assert!(write("wb/off", 0) >= FILES, "each close is durable");
    let round = attempt("files outnumber changes", |round| write("wb/below", round) < FILES);
    assert_eq!(cluster.torchfs(["cat", &format!("/wb/below/{round}-{FILES}")]).ok(), format!("{FILES}\n"));

    cluster.torchfs(["policy", "set", "/wb/off", "--write-back=inherit"]).ok();
    assert_eq!(setting("/wb/off"), Some(inherited));
    cluster.torchfs(["policy", "set", "/wb/off", "--write-back", "off"]).ok();
    assert!(policy("/wb/off").contains("write-back is off"));
    cluster.torchfs(["policy", "set", "--write-back", "/wb/off"]).ok();
    assert_eq!(setting("/wb/off"), Some(own));
}

#[test]
#[ignore = "long tier"]
fn programs_make_the_right_trees_with_fewer_changes_than_files() {
    const FILES: usize = 240;
    let Some(cluster) = cluster_or_skip(&[]) else { return };
    let source = cluster.dir().join("source");
    write_small_files(&source, 4, FILES / 4, 6_000);
    symlink("class-0/00000.bin", source.join("link")).expect("links");
    fs::set_permissions(source.join("class-1/00001.bin"), fs::Permissions::from_mode(0o750)).expect("changes");
    let prepare = "tar --format=posix -cf source.tar -C source . ; cp -r source repository; cd repository
        git init -q; git add .; git -c user.name=a -c user.email=a@example.org commit -qm files";
    shell(cluster.dir(), prepare).ok();

    let (mount, other) = (Mount::start(&cluster, "mnt"), Mount::start(&cluster, "other"));
    // The prepared files are two levels above `wb`.
    let cheaply = |before: &str, program: &str| {
        attempt(&format!("`{program}` takes fewer changes than files"), |_| {
            shell(&mount.join("wb"), &format!("{before}; sync .")).ok();
            changes_of(&mount, || drop(shell(&mount.join("wb"), &format!("{program}; sync .")).ok())) < FILES as u64
        })
    };
    cheaply("rm -rf copy", "cp -r ../../source copy");
    cheaply("rm -rf unpacked; mkdir unpacked", "tar -xpf ../../source.tar -C unpacked");
    cheaply("cp -r ../../source removed", "rm -rf removed");
    cheaply("rm -rf clone", "git clone -q --no-local ../../repository clone");

    assert_eq!(shell(&other.join("wb"), "ls -A").ok(), "clone\ncopy\nunpacked\n");
    shell(&other.join("wb"), "diff -r --no-dereference ../../source copy").ok();
    assert_same_tree(&source, &other.join("wb/unpacked"));
    for mounted in [&mount, &other] {
        assert_eq!(shell(&mounted.join("wb/clone"), "git --no-optional-locks status --porcelain").ok(), "");
    }
    shell(&other.join("wb/clone"), "git fsck --strict").ok();
}

#[test]
#[ignore = "long tier"]
fn another_mount_sees_what_the_holder_has_shown() {
    let Some(cluster) = cluster_or_skip(&["stat", "mixed", "closed", "exclusive", "race", "lock", "root"]) else {
        return;
    };
    let (mount, other) = (Mount::start(&cluster, "mnt"), Mount::start(&cluster, "other"));
    let both = |directory: &str| (mount.join("wb").join(directory), other.join("wb").join(directory));

    let (here, there) = both("stat");
    let name = queue_files(&cluster, std::slice::from_ref(&here));
    let shown = stat(&here, &name);
    thaw_stores(&cluster);
    assert_eq!(fs::read_to_string(there.join(&name)).expect("waits for the queue"), QUEUED);
    assert_eq!((stat(&here, &name), stat(&there, &name)), (shown.clone(), shown));

    let (here, there) = both("mixed");
    let script = "mkdir -m 2750 d; echo a > d/a; chmod 600 d/a; mv d/a d/b; ln -s b d/link; : > d/empty; mkdir d/gone
        rmdir d/gone; echo c > d/c; touch -d @1000.5 d/c; echo old > d/new; echo newer > d/tmp; mv d/tmp d/new";
    shell(&here, script).ok();
    let names = "d d/b d/link d/empty d/c d/new";
    let shown = stat(&here, names);
    shell(&here, "sync .").ok();
    assert_eq!((stat(&here, names), stat(&there, names)), (shown.clone(), shown));

    let (here, there) = both("closed");
    for number in 0..10 {
        fs::write(here.join(number.to_string()), number.to_string()).expect("writes");
    }
    assert_eq!(fs::read_to_string(there.join("9")).expect("is there at once"), "9");
    assert_eq!(fs::read_dir(&there).expect("lists").count(), 10);

    let (here, there) = both("exclusive");
    assert!(!there.join("file").exists() && !there.join("directory").exists(), "the other mount caches that");
    drop(fs::File::create_new(here.join("file")).expect("creates"));
    fs::create_dir(here.join("directory")).expect("creates");
    assert_eq!(fs::create_dir(there.join("directory")).expect_err("exists").kind(), ErrorKind::AlreadyExists);
    assert_eq!(fs::File::create_new(there.join("file")).expect_err("exists").kind(), ErrorKind::AlreadyExists);

    let (here, there) = both("race");
    let take = |directory: &Path| -> Vec<bool> {
        (0..20).map(|number| fs::File::create_new(directory.join(number.to_string())).is_ok()).collect()
    };
    let (ours, theirs) = std::thread::scope(|scope| {
        let rival = scope.spawn(|| take(&there));
        (take(&here), rival.join().expect("does not panic"))
    });
    assert!(ours.iter().zip(&theirs).all(|(ours, theirs)| ours != theirs), "{ours:?} and {theirs:?}");

    let contend = "echo new > file; flock file flock -n -E 7 ../../../other/wb/lock/file true";
    assert_eq!(shell(&both("lock").0, contend).code, Some(7), "the lock of a queued file holds");
    shell(&both("lock").1, "flock file true").ok();

    let part = Mount::start_with(&cluster, "part", &["--subdir", "/wb/root"]);
    let name = queue_files(&cluster, &[part.path().to_owned()]);
    let shown = stat(part.path(), &name);
    thaw_stores(&cluster);
    assert_eq!(fs::read_to_string(both("root").1.join(&name)).expect("waits for the queue"), QUEUED);
    assert_eq!(stat(&both("root").1, &name), shown);
}

#[test]
#[ignore = "long tier"]
fn an_orderly_end_loses_nothing_and_a_crash_leaves_a_prefix() {
    let Some(cluster) = cluster_or_skip(&["file", "directory", "killed", "umount", "term"]) else { return };

    // Each sync(1) has a mount of its own, so that it cannot rely on the other one.
    let mut synced = ["file", "directory"].map(|name| Mount::start(&cluster, name));
    let directories = [synced[0].join("wb/file"), synced[1].join("wb/directory")];
    let name = queue_files(&cluster, &directories);
    let sync = |path: PathBuf| Command::new("sync").arg(path).spawn().expect("sync runs");
    let mut syncs = [directories[0].join(&name), directories[1].clone()].map(sync);
    for sync in syncs.chunks_mut(1) {
        assert!(!have_ended_within(sync, Duration::from_millis(300)), "fsync(2) needs the storage nodes");
    }
    thaw_stores(&cluster);
    assert_success(&mut syncs);
    synced.iter_mut().for_each(Mount::kill);

    let mut mount = Mount::start(&cluster, "killed");
    let mut writer = NumberedWriter::start(&mount.join("wb/killed"), cluster.dir().join("progress"));
    wait_until("files follow an fsync(2)", || writer.synced() > 0 && writer.accepted() > writer.synced() + 8);
    mount.kill();
    writer.stop();

    // The delegations of the killed mounts expire meanwhile.
    for end in ["umount", "term"] {
        let (mut mount, directory) = (Mount::start(&cluster, end), format!("/wb/{end}"));
        shell(&mount.join(&directory[1..]), "for n in $(seq 20); do echo $n > $n; done").ok();
        if end == "term" {
            mount.terminate();
        } else {
            run(cluster.command(["umount"]).arg(mount.path())).ok();
        }
        assert!(mount.wait_for_end().success(), "{}", cluster.log(end));
        assert_eq!(cluster.torchfs(["cat", &format!("{directory}/20")]).ok(), "20\n");
        assert_eq!(cluster.torchfs(["ls", &directory]).ok().lines().count(), 20);
    }

    let complete = numbered_prefix(&cluster, "/wb/killed").expect("a prefix");
    assert!(complete >= writer.synced(), "{complete} of {} synced files", writer.synced());
    for directory in ["/wb/file", "/wb/directory"] {
        wait_for_revocation(&cluster, directory);
        assert_eq!(cluster.torchfs(["cat", &format!("{directory}/{name}")]).ok(), QUEUED);
    }
}

fn wait_for_revocation(cluster: &Cluster, directory: &str) {
    wait_until("the delegation is revoked", || cluster.torchfs(["ls", directory]).code == Some(0));
}

/// Runs `torchfs recover` for the cache of a mount.
fn recover(cluster: &Cluster, mount: &str, words: &[&str]) -> CommandOutput {
    run(cluster.command(["recover", "--cache-dir"]).arg(cluster.dir().join(format!("{mount}-cache"))).args(words))
}

fn saved_ids(cluster: &Cluster, mount: &str) -> Vec<String> {
    let list: Vec<Value> = serde_json::from_str(&recover(cluster, mount, &["list", "--json"]).ok()).expect("JSON");
    list.iter().map(|saved| saved["id"].as_str().expect("an id").to_owned()).collect()
}

#[track_caller]
fn assert_refusing(directory: &Path) {
    for script in ["touch refused", "sync ."] {
        let text = shell(directory, script).failed_with(1);
        assert!(text.contains("Input/output error"), "{script}: {text}");
    }
}

#[test]
#[ignore = "long tier"]
fn the_queue_of_a_revoked_holder_is_kept_until_it_is_recovered() {
    let Some(cluster) = cluster_or_skip(&["alone", "shared"]) else { return };
    let part = Mount::start_with(&cluster, "part", &["--subdir", "/wb/alone"]);
    let (whole, other) = (Mount::start(&cluster, "whole"), Mount::start(&cluster, "other"));
    let (alone, shared) = (part.path().to_owned(), whole.join("wb/shared"));
    let name = queue_files(&cluster, &[alone.clone(), shared.clone()]);
    part.freeze();
    whole.freeze();
    thaw_stores(&cluster);
    for directory in ["/wb/alone", "/wb/shared"] {
        wait_for_revocation(&cluster, directory);
    }
    shell(&other.join("wb/shared"), &format!("printf later > {name}; sync {name}")).ok();
    part.thaw();
    whole.thaw();
    let [in_place, conflicting] = ["part", "whole"].map(|mount| {
        wait_until("the queue is saved", || !saved_ids(&cluster, mount).is_empty());
        saved_ids(&cluster, mount).remove(0)
    });
    let content = |path: &str| cluster.torchfs(["cat", &format!("{path}/{name}")]).stdout;
    assert_eq!(content("/wb/alone"), b"", "no sequence applies after the revocation");
    assert_refusing(&alone);
    assert_refusing(&shared);
    assert_refusing(whole.path());
    // Another session is another job.
    shell(whole.path(), "setsid -w sh -ec 'mkdir wb/next; echo new > wb/next/file; sync wb/next .'").ok();
    shell(&shared, "setsid -w touch refused").failed_with(1);

    recover(&cluster, "part", &["put", &in_place]).ok();
    assert_eq!(content("/wb/alone"), QUEUED.as_bytes());
    wait_until("the mount shows it", || fs::read_to_string(alone.join(&name)).is_ok_and(|text| text == QUEUED));

    let text = recover(&cluster, "whole", &["put", &conflicting]).failed_with(exit::FAILED);
    assert!(text.contains("conflict"), "{text}");
    assert_refusing(&shared);
    recover(&cluster, "whole", &["put", &conflicting, "/saved"]).ok();
    assert_eq!(shell(other.path(), &format!("cat saved/*/{name}")).ok(), QUEUED);
    assert_eq!(content("/wb/shared"), b"later");
    wait_until("the mount shows it", || fs::read_to_string(shared.join(&name)).is_ok_and(|text| text == "later"));

    for (name, mount, directory) in [("part", &part, &alone), ("whole", &whole, &shared)] {
        assert!(saved_ids(&cluster, name).is_empty());
        shell(directory, "mkdir settled; sync .").ok();
        run(cluster.command(["umount"]).arg(mount.path())).ok();
    }
}

#[test]
#[ignore = "long tier"]
fn the_queue_of_a_killed_mount_fails_its_directory_until_it_is_acknowledged() {
    let Some(cluster) = cluster_or_skip(&["synced", "killed"]) else { return };
    let umount = |mount: &Mount| run(cluster.command(["umount"]).arg(mount.path()));
    let mut mount = Mount::start(&cluster, "mnt");
    shell(mount.path(), "echo data > wb/synced/data; sync .").ok();
    mount.crash();
    umount(&mount).ok();
    drop(mount);

    let mut mount = Mount::start(&cluster, "mnt");
    shell(mount.path(), "echo old > wb/killed/old; sync .").ok();
    queue_files(&cluster, &[mount.join("wb/killed")]);
    assert!(saved_ids(&cluster, "mnt").is_empty(), "the queue of a running mount is not lost");
    mount.crash();
    thaw_stores(&cluster);
    let text = umount(&mount).failed_with(exit::FAILED);
    drop(mount);
    let id = saved_ids(&cluster, "mnt").remove(0);
    assert!(text.contains(&format!("drop {id}")), "{text}");
    wait_until("the list names the directory", || recover(&cluster, "mnt", &[]).ok().contains("below /wb/killed"));
    recover(&cluster, "mnt", &["put", &id]).failed_with(exit::DATA_LOST);

    let mount = Mount::start(&cluster, "mnt");
    shell(mount.path(), "mkdir wb/next; echo new > wb/next/file; echo done > marker; sync wb/next .").ok();
    let ended = umount(&mount);
    assert!(ended.code == Some(0) && ended.stderr.contains("an earlier mount"), "{}", ended.stderr);
    drop(mount);
    let mount = Mount::start(&cluster, "mnt");
    let killed = mount.join("wb/killed");
    assert_refusing(&killed);
    for script in ["rm old", "echo ignores its close >> old", "sync old", "mv ../killed ../published"] {
        shell(&killed, script).failed_with(1);
    }
    assert_eq!(shell(&killed, "cat old").ok(), "old\n");
    assert_eq!(mount.stats()["write_back"]["unsettled"][0], id);
    recover(&cluster, "mnt", &["drop", &id]).ok();
    shell(&killed, "echo done > marker; sync .").ok();
    umount(&mount).ok();
}

#[test]
#[ignore = "long tier"]
fn a_refused_queue_is_saved_when_the_cache_disk_takes_it_again() {
    let Some(cluster) = cluster_or_skip(&["full"]) else { return };
    let Some(disk) = SmallDisk::mount(&cluster.dir().join("mnt-cache"), 16) else { return };
    let mount = Mount::start(&cluster, "mnt");
    disk.fill();
    let name = queue_files(&cluster, &[mount.join("wb/full")]);
    mount.freeze();
    thaw_stores(&cluster);
    wait_for_revocation(&cluster, "/wb/full");
    mount.thaw();
    wait_until("the queue is lost", || recover(&cluster, "mnt", &[]).ok().contains("saving failed"));
    (0..2).for_each(|_| assert_refusing(mount.path()));

    disk.free();
    wait_until("the queue is saved", || !recover(&cluster, "mnt", &[]).ok().contains("lost changes"));
    recover(&cluster, "mnt", &["put", &saved_ids(&cluster, "mnt")[0]]).ok();
    assert_eq!(cluster.torchfs(["cat", &format!("/wb/full/{name}")]).ok(), QUEUED);
    run(cluster.command(["umount"]).arg(mount.path())).ok();
}

/// Writes ten files. With a second argument, it sets their attributes before the close, as tar(1) does.
const ARCHIVER: &str = "
import os, sys
owner = (12, 34) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
for number in range(10):
    file = os.open(f'{sys.argv[1]}-{number}', os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    os.write(file, b'content')
    if sys.argv[2:]:
        os.utime(file, (1000, 2000))
        os.fchown(file, *owner)
        os.fchmod(file, 0o640)
        shown = os.fstat(file)
        found = (shown.st_atime, shown.st_mtime, shown.st_uid, shown.st_gid, shown.st_mode, shown.st_size)
        assert found == (1000, 2000, *owner, 0o100640, 7), found
    os.close(file)
";

#[test]
#[ignore = "long tier"]
fn without_write_back_the_attributes_of_a_new_file_go_with_its_commit() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let other = Mount::start(&cluster, "other");
    let archive = |words: &[&str]| {
        let mut python = Command::new("python3");
        changes_of(&mount, || drop(run(python.args(["-c", ARCHIVER]).args(words).current_dir(mount.path())).ok()))
    };
    // Changes of their own would be 30.
    let round = attempt("attributes cost no change", |round| {
        archive(&[&format!("set-{round}"), "attributes"]) < archive(&[&format!("plain-{round}")]) + 10
    });
    let name = format!("set-{round}-9");
    assert_eq!(stat(other.path(), &name), stat(mount.path(), &name));
    let seen = fs::metadata(other.join(&name)).expect("is there");
    assert_eq!((seen.atime(), seen.mtime(), seen.mode(), seen.len()), (1000, 2000, 0o100_640, 7));

    let mut open = fs::File::create_new(mount.join("open")).expect("creates");
    open.write_all(b"content").expect("writes");
    open.set_permissions(fs::Permissions::from_mode(0o604)).expect("changes");
    assert_eq!(fs::metadata(mount.join("open")).expect("is there").mode(), 0o100_604);
    wait_until("the mode arrives without a close", || {
        fs::metadata(other.join("open")).is_ok_and(|seen| seen.mode() == 0o100_604)
    });
}
