//! Read-only mounts: the kernel answers from its caches until another machine changes something.

use crate::leases::LongLeaseCluster;
use serde_json::Value;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};
use torchfs_protocol::settings::LEASE;
use torchfs_tests::{Cluster, Mount, Noise, fuse_or_skip, run, wait_until, write_file};

/// A cluster with a writable mount and a read-only one.
struct MountPair {
    // Dropped first, because a mount without its cluster would wait for it.
    writer: Mount,
    reader: Mount,
    cluster: Cluster,
}

impl MountPair {
    fn start_or_skip() -> Option<MountPair> {
        MountPair::start_under(&[])
    }

    fn start_under(wrapper: &[&str]) -> Option<MountPair> {
        fuse_or_skip().then(|| {
            let cluster = Cluster::start_small();
            let writer = Mount::start(&cluster, "writer");
            let reader = Mount::start_under(&cluster, "reader", wrapper, &["-o", "ro"]);
            MountPair { cluster, writer, reader }
        })
    }

    /// Returns the path of a file on both mounts.
    fn file(&self, name: &str, content: &[u8]) -> (PathBuf, PathBuf) {
        let (here, there) = (self.writer.join(name), self.reader.join(name));
        fs::write(&here, content).expect("writes");
        wait_until("the file is there", || fs::read(&there).is_ok_and(|read| read == content));
        (here, there)
    }

    fn unmount(self) {
        self.reader.unmount();
        self.writer.unmount();
    }
}

/// Drops the pages of a file from the kernel's cache.
fn drop_pages(file: &File) {
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).expect("advises");
}

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).expect("lists");
    let mut names: Vec<String> =
        entries.map(|entry| entry.expect("lists").file_name().into_string().expect("UTF-8")).collect();
    names.sort_unstable();
    names
}

/// Makes a change. Returns whether read-only mounts must show it now: a writer that has waited a second for them may
/// have continued without them.
fn is_confirmed(change: impl FnOnce()) -> bool {
    let began = Instant::now();
    change();
    began.elapsed() < LEASE
}

/// Size and time stay the same, so the kernel notices the change only if the mount invalidates the pages.
#[test]
#[ignore = "long tier"]
fn a_change_is_visible_when_the_writer_has_closed_the_file() {
    let Some(cluster) = LongLeaseCluster::start_or_skip() else { return };
    let (here, there) = (cluster.mount("writer", "rw").join("file"), cluster.mount("reader", "ro").join("file"));
    let time = SystemTime::now() - Duration::from_secs(3600);
    let mut confirmed = 0;
    for round in 0..60 {
        let content = [round; 100_000];
        let file = File::options().write(true).create(true).truncate(false).open(&here).expect("opens");
        let write = || {
            file.write_all_at(&content, 0).expect("writes");
            file.set_modified(time).expect("sets the time");
            drop(file);
        };
        if is_confirmed(write) {
            confirmed += 1;
            assert!(fs::read(&there).expect("reads") == content, "round {round} reads old content");
        }
        wait_until("the new content is there", || fs::read(&there).is_ok_and(|read| read == content));
    }
    assert!(confirmed > 0, "every writer waits a second");
}

#[test]
#[ignore = "long tier"]
fn names_and_listings_follow_what_another_machine_does() {
    let Some(pair) = MountPair::start_or_skip() else { return };
    let (writer, reader) = (&pair.writer, &pair.reader);
    fs::create_dir(writer.join("dir")).expect("makes");
    let many: Vec<String> = (0..400).map(|number| format!("{number:0200}")).collect();
    many.iter().for_each(|name| drop(File::create(writer.join("dir").join(name)).expect("makes")));
    wait_until("all are listed", || names(&reader.join("dir")) == many);
    let (old, new) = (writer.join("dir").join(&many[7]), writer.join("dir/new"));
    let old_there = reader.join("dir").join(&many[7]);
    assert!(old_there.exists() && !reader.join("dir/new").exists());
    fs::rename(&old, &new).expect("renames");
    wait_until("it is renamed", || !old_there.exists() && reader.join("dir/new").exists());
    wait_until("it is listed so", || {
        let listed = names(&reader.join("dir"));
        listed.len() == many.len() && listed.last().is_some_and(|last| last == "new")
    });
    pair.file("dir/target", b"old");
    fs::write(&new, b"replaced").expect("writes");
    fs::rename(&new, writer.join("dir/target")).expect("replaces");
    wait_until("it is replaced", || fs::read(reader.join("dir/target")).expect("reads") == b"replaced");
    fs::remove_dir_all(writer.join("dir")).expect("removes");
    wait_until("it is gone", || !reader.join("dir").exists() && names(reader.path()).is_empty());
    pair.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_listing_that_continues_after_deletions_names_each_file_once() {
    let Some(pair) = MountPair::start_or_skip() else { return };
    fs::create_dir(pair.writer.join("dir")).expect("makes");
    let all: Vec<String> = (0..600).map(|number| format!("{number:0200}")).collect();
    all.iter().for_each(|name| drop(File::create(pair.writer.join("dir").join(name)).expect("makes")));
    wait_until("all are there", || pair.reader.join("dir").exists() && names(&pair.reader.join("dir")) == all);
    let mut listing = fs::read_dir(pair.reader.join("dir")).expect("lists");
    let mut next = || Some(listing.next()?.expect("lists").file_name().into_string().expect("UTF-8"));
    let mut listed = vec![next().expect("has entries")];
    // Wherever the listing continues, the entry before that position is deleted.
    let (gone, left) = all.split_at(400);
    gone.iter().for_each(|name| fs::remove_file(pair.writer.join("dir").join(name)).expect("removes"));
    wait_until("they are gone", || !pair.reader.join("dir").join(&gone[399]).exists());
    listed.extend(std::iter::from_fn(next));
    drop(listing);
    let count = listed.len();
    listed.sort_unstable();
    listed.dedup();
    assert_eq!(listed.len(), count, "names are repeated");
    assert!(left.iter().all(|name| listed.binary_search(name).is_ok()), "names are missing");
    pair.unmount();
}

#[test]
#[ignore = "long tier"]
fn files_that_are_deleted_or_replaced_stay_readable_while_they_are_open() {
    let Some(pair) = MountPair::start_or_skip() else { return };
    let content = Noise::new(1).bytes(3_000_000);
    let files = ["deleted", "replaced"].map(|name| {
        let (here, there) = pair.file(name, &content);
        (here, there.clone(), File::open(there).expect("opens"))
    });
    fs::remove_file(&files[0].0).expect("removes");
    fs::write(pair.writer.join("new"), b"new").expect("writes");
    fs::rename(pair.writer.join("new"), &files[1].0).expect("replaces");
    wait_until("the names have changed", || !files[0].1.exists() && fs::read(&files[1].1).expect("reads") == b"new");
    for (_, path, file) in &files {
        wait_until("it has no name", || file.metadata().expect("is open").nlink() == 0);
        drop_pages(file);
        let mut read = vec![0; content.len()];
        file.read_exact_at(&mut read, 0).expect("reads");
        assert!(read == content, "{}", path.display());
    }
    drop(files);
    pair.unmount();
}

#[test]
#[ignore = "long tier"]
fn mappings_and_tail_follow_a_file_that_another_machine_writes() {
    let Some(pair) = MountPair::start_or_skip() else { return };
    let (here, there) = pair.file("mapped", &[b'a'; 300_000]);
    let script = "import mmap, sys\nf = open(sys.argv[1], 'rb')\nm = mmap.mmap(f.fileno(), 0, prot=mmap.PROT_READ)\n\
                  for line in sys.stdin: print(chr(m[200_000]), flush=True)";
    let mut program = Command::new("python3");
    program.args(["-c", script]).arg(&there).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut program = program.spawn().expect("starts");
    let (mut asks, mut answers) = (program.stdin.take().expect("is piped"), program.stdout.take().map(BufReader::new));
    let mut byte = || {
        asks.write_all(b"\n").expect("asks");
        let mut answer = String::new();
        answers.as_mut().expect("is piped").read_line(&mut answer).expect("answers");
        answer.trim().to_owned()
    };
    assert_eq!(byte(), "a");
    fs::write(&here, [b'b'; 300_000]).expect("writes");
    wait_until("the mapping shows it", || byte() == "b");
    drop(asks);
    program.wait().expect("ends");

    let (here, there) = pair.file("log", b"start\n");
    let output = pair.cluster.dir().join("tail");
    let shown = File::create(&output).expect("makes");
    let mut tail = Command::new("tail").args(["-n", "+1", "-f"]).arg(&there).stdout(shown).spawn().expect("starts");
    let mut expected = "start\n".to_owned();
    for line in 0..20 {
        let mut log = File::options().append(true).open(&here).expect("opens");
        writeln!(log, "line {line}").expect("appends");
        drop(log);
        expected += &format!("line {line}\n");
        wait_until("tail shows the line", || fs::read_to_string(&output).expect("reads") == expected);
    }
    tail.kill().expect("is killed");
    tail.wait().expect("ends");
    pair.unmount();
}

#[test]
#[ignore = "long tier"]
fn after_an_outage_it_shows_what_changed_meanwhile() {
    MountPair::start_or_skip().into_iter().for_each(change_during_an_outage);
}

/// Such a kernel cannot drop all names at once, so they must expire.
#[test]
#[ignore = "long tier"]
fn before_linux_6_16_names_are_requested_again_and_follow_changes() {
    let Some(pair) = MountPair::start_under(&["env", "TORCHFS_ASSUME_LINUX=5.15"]) else { return };
    let (here, there) = pair.file("cached", b"content");
    // Not through the link, whose own lookup would count.
    let stats = fs::canonicalize(pair.reader.join(".torchfs/stats")).expect("is there");
    let lookups = || {
        let stats: Value = serde_json::from_slice(&fs::read(&stats).expect("reads")).expect("JSON");
        let count = |value: &Value| value.as_u64().expect("a number");
        count(&stats["metadata_remembered"]) + count(&stats["requests"]["metadata_reads"]["requests"])
    };
    // Without the short time, the kernel would ask for the attributes once more and then never again.
    let (before, opens) = (lookups(), pair.reader.stats()["opens"].clone());
    wait_until("the name is requested again and again", || {
        assert_eq!(fs::read(&there).expect("reads"), b"content");
        lookups() >= before + 6
    });
    assert_eq!(pair.reader.stats()["opens"], opens, "the content stays in memory");
    fs::remove_file(here).expect("removes");
    wait_until("it is gone", || names(pair.reader.path()).is_empty());
    change_during_an_outage(pair);
}

fn change_during_an_outage(mut pair: MountPair) {
    let (here, there) = pair.file("file", b"before");
    let (gone, gone_there) = pair.file("gone", b"before");
    assert_eq!(names(pair.reader.path()), ["file", "gone"]);
    // A restarted metadata cluster does not remember earlier changes, so the mount must treat everything as changed.
    pair.reader.freeze();
    fs::write(&here, b"after!").expect("writes");
    fs::remove_file(&gone).expect("removes");
    File::create(pair.writer.join("new")).expect("makes");
    pair.cluster.kill_meta(0);
    pair.reader.thaw();
    pair.cluster.start_all();
    wait_until("the new content is there", || fs::read(&there).expect("reads") == b"after!");
    wait_until("the names are those of now", || {
        !gone_there.exists() && names(pair.reader.path()) == ["file", "new"] && pair.reader.join("new").exists()
    });
    pair.unmount();
}

fn cat(path: &Path) -> Child {
    Command::new("cat").arg(path).stdout(Stdio::null()).spawn().expect("starts")
}

/// The kernel has locked the pages that the reader waits for.
#[test]
#[ignore = "long tier"]
fn a_reader_that_waits_for_storage_delays_no_change_and_can_be_interrupted() {
    let Some(mut pair) = MountPair::start_or_skip() else { return };
    let source = pair.cluster.dir().join("source");
    write_file(&source, &Noise::new(1).bytes(3_000_000));
    pair.cluster.torchfs(["put", source.to_str().expect("UTF-8"), "/file"]).ok();
    wait_until("it is there", || pair.reader.join("file").exists());
    (0..3).for_each(|store| pair.cluster.kill_store(store));
    let mut reader = cat(&pair.reader.join("file"));
    wait_until("it waits", || pair.reader.stats()["waits"]["for"] == "storage nodes");
    for mode in [0o600, 0o640, 0o604] {
        fs::set_permissions(pair.writer.join("file"), fs::Permissions::from_mode(mode)).expect("sets");
        let shown = || pair.reader.join("file").metadata().expect("is there").mode() & 0o777;
        wait_until("the new mode is shown", || shown() == mode);
    }
    assert!(reader.try_wait().expect("can be asked").is_none(), "it still waits");
    let pid = rustix::process::Pid::from_child(&reader);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("it runs");
    wait_until("it ends", || reader.try_wait().expect("can be asked").is_some());
    let mut reader = cat(&pair.reader.join("file"));
    pair.cluster.start_all();
    assert!(reader.wait().expect("ends").success());
    assert!(fs::read(pair.reader.join("file")).expect("reads") == fs::read(&source).expect("reads"));
    pair.unmount();
}

#[test]
fn orders_warming_and_pins_work_and_writes_do_not() {
    const FILES: usize = 100;
    let Some(pair) = MountPair::start_or_skip() else { return };
    let (cluster, reader) = (&pair.cluster, &pair.reader);
    let source = cluster.dir().join("source");
    (0..FILES).for_each(|number| write_file(&source.join(format!("{number:03}")), &Noise::new(1).bytes(16_384)));
    cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), "/data"]).ok();
    wait_until("all are there", || reader.join("data").exists() && names(&reader.join("data")).len() == FILES);
    let order: String = (0..FILES).rev().map(|number| format!("data/{number:03}\n")).collect();
    fs::write(reader.join(".torchfs/schedule"), order).expect("announced");
    wait_until("all are in the cache", || reader.stats()["cache"]["used_bytes"] == FILES * 16_384);
    for number in (0..FILES).rev() {
        let read = fs::read(reader.join(format!("data/{number:03}"))).expect("reads");
        assert!(read == fs::read(source.join(format!("{number:03}"))).expect("reads"), "{number}");
    }
    // A file counts just after the kernel has got its pages.
    wait_until("all are counted", || reader.stats()["epochs"][0]["opens"].as_u64() >= Some(FILES as u64));
    let stats = reader.stats();
    let epoch = &stats["epochs"][0];
    assert_eq!((&epoch["opens"], &epoch["misses"]), (&FILES.into(), &0.into()), "{epoch}");

    let data = reader.join("data");
    let data = data.to_str().expect("UTF-8");
    wait_until("all are on the disk of the cache", || cluster.torchfs(["warm", data, "--check"]).code == Some(0));
    let check: Value = serde_json::from_str(&cluster.torchfs(["warm", data, "--check", "--json"]).ok()).expect("JSON");
    assert_eq!(check["cached_files"], FILES, "{check}");
    cluster.torchfs(["pin", data]).ok();
    assert_eq!(reader.stats()["cache"]["pinned_files"], FILES);
    let point = reader.path().to_str().expect("UTF-8");
    assert!(cluster.torchfs(["stats", point, "--epochs"]).ok().contains("epoch 0"));

    assert_eq!(File::create(reader.join("new")).expect_err("refused").kind(), ErrorKind::ReadOnlyFilesystem);
    let control = fs::read_link(reader.join(".torchfs")).expect("is a link");
    assert_eq!(names(&control), ["control", "schedule", "stats", "trace", "version"]);
    assert!(File::create(control.join("new")).is_err() && fs::create_dir(control.join("dir")).is_err());
    let remount = cluster.torchfs(["mount", "-o", "remount,rw", point]);
    assert!(remount.code != Some(0) && remount.stderr.contains("was mounted read-only"), "{}", remount.stderr);
    pair.unmount();
}

/// The mount stores the files of an order in the page cache before they are read.
#[test]
#[ignore = "long tier"]
fn files_that_change_while_an_order_is_read_show_their_new_content() {
    const FILES: usize = 400;
    const EPOCHS: u64 = 6;
    let Some(cluster) = LongLeaseCluster::start_or_skip() else { return };
    let (writer, reader) = (cluster.mount("writer", "rw"), cluster.mount("reader", "ro"));
    let name = |file: usize| format!("data/{file:03}");
    let content = |change: u64| change.to_le_bytes().repeat(2048);
    fs::create_dir(writer.join("data")).expect("makes");
    (0..FILES).for_each(|file| fs::write(writer.join(name(file)), content(0)).expect("writes"));
    wait_until("all are there", || reader.join("data").exists() && names(&reader.join("data")).len() == FILES);
    let changes: Vec<AtomicU64> = (0..FILES).map(|_| AtomicU64::new(0)).collect();
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| {
            for epoch in 0..EPOCHS {
                let order: Vec<usize> = (0..FILES).map(|place| (place * 7 + epoch as usize) % FILES).collect();
                let text: String = order.iter().map(|&file| name(file) + "\n").collect();
                fs::write(reader.join(".torchfs/schedule"), text).expect("announced");
                for file in order {
                    let change = changes[file].load(Ordering::Acquire);
                    let there = File::open(reader.join(name(file))).expect("opens");
                    let mut read = Vec::new();
                    (&there).read_to_end(&mut read).expect("reads");
                    assert_eq!(read.len(), content(0).len());
                    // A file that is rewritten during the read may show a part of each version.
                    let pages = read.chunks(4096).map(|page| u64::from_le_bytes(*page.first_chunk().expect("a page")));
                    for (found, page) in pages.zip(read.chunks(4096)) {
                        assert!(found >= change, "file {file} shows change {found} after change {change}");
                        assert!(page == &content(found)[..4096], "a page of file {file} is a mixture");
                    }
                    drop_pages(&there);
                }
            }
        });
        // Every third file changes now and then. The mount invalidates it in the kernel before or after it stores the
        // pages.
        for (change, file) in (1..).zip((0..FILES).cycle().step_by(3)).take_while(|_| !reading.is_finished()) {
            if is_confirmed(|| fs::write(writer.join(name(file)), content(change)).expect("writes")) {
                changes[file].store(change, Ordering::Release);
            }
        }
    });
    assert!(changes.iter().any(|change| change.load(Ordering::Relaxed) > 0), "every writer waits a second");
    for file in 0..FILES {
        let last = fs::read(writer.join(name(file))).expect("reads");
        wait_until("the last change is there", || fs::read(reader.join(name(file))).expect("reads") == last);
    }
}

#[test]
#[ignore = "long tier"]
fn holes_are_found_and_fsync_succeeds() {
    use rustix::fs::{SeekFrom, seek};
    const MIB: u64 = 1 << 20;
    let Some(pair) = MountPair::start_or_skip() else { return };
    let file = File::create(pair.writer.join("sparse")).expect("makes");
    file.write_all_at(&[1; MIB as usize], MIB).expect("writes");
    file.set_len(3 * MIB).expect("extends");
    drop(file);
    let there = pair.reader.join("sparse");
    wait_until("it is there", || there.metadata().is_ok_and(|found| found.len() == 3 * MIB));
    let file = File::open(&there).expect("opens");
    let places = [SeekFrom::Data(0), SeekFrom::Hole(0), SeekFrom::Hole(MIB), SeekFrom::Data(2 * MIB)];
    assert_eq!(places.map(|place| seek(&file, place)), [Ok(MIB), Ok(0), Ok(2 * MIB), Err(rustix::io::Errno::NXIO)]);
    assert_eq!(pair.reader.stats()["opens"], 0, "a seek is no read");
    for file in [file, File::open(pair.reader.path()).expect("opens")] {
        file.sync_all().and_then(|()| file.sync_data()).expect("syncs");
    }
    let copy = pair.writer.join("copy");
    run(Command::new("cp").arg(&there).arg(&copy)).ok();
    assert!(fs::read(copy).expect("reads") == fs::read(there).expect("reads"));
    pair.unmount();
}

#[test]
#[ignore = "long tier"]
fn locks_hold_among_the_programs_of_the_machine() {
    let Some(pair) = MountPair::start_or_skip() else { return };
    let (here, there) = pair.file("file", b"locked");
    let locked = |path: &Path| {
        let file = File::open(path).expect("opens");
        rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive).map(|()| file)
    };
    let held = locked(&there).expect("is free");
    assert!(locked(&there).is_err());
    locked(&here).expect("on another mount it is another lock");
    drop(held);
    // A process that another test starts meanwhile has the descriptor until it runs its program.
    wait_until("it is free again", || locked(&there).is_ok());
    pair.unmount();
}

#[test]
#[ignore = "long tier"]
fn an_unmount_ends_both_mounts_and_what_a_killed_process_leaves_is_cleaned_away() {
    let Some(mut pair) = MountPair::start_or_skip() else { return };
    let control = fs::read_link(pair.reader.join(".torchfs")).expect("is a link");
    pair.reader.crash();
    let point = pair.reader.path().to_str().expect("UTF-8").to_owned();
    pair.cluster.torchfs(["umount", &point]).ok();
    assert!(!control.exists());
    pair.reader = Mount::start_with(&pair.cluster, "reader", &["-o", "ro"]);
    assert_eq!(fs::read_link(pair.reader.join(".torchfs")).expect("is a link"), control);
    let mut stats = File::open(control.join("stats")).expect("opens");
    run(Command::new("umount").arg(&point)).ok();
    assert!(pair.reader.wait_for_end().success(), "although a program uses .torchfs");
    assert!(stats.read_to_end(&mut Vec::new()).is_err());
    assert!(!control.exists());
    pair.writer.unmount();
}
