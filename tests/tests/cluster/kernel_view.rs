//! What the kernel caches of files and directories that change, here or on another machine.

use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;
use torchfs_tests::{Mount, Noise, small_mounted_or_skip, soft_mounted_or_skip, wait_until};

/// Reads with read(2) without a preceding fstat(2).
fn read_plainly(path: &Path) -> Vec<u8> {
    let mut file = File::open(path).expect("opens");
    let (mut all, mut buffer) = (Vec::new(), vec![0; 1 << 20]);
    loop {
        match file.read(&mut buffer).expect("reads") {
            0 => return all,
            bytes => all.extend_from_slice(&buffer[..bytes]),
        }
    }
}

fn append(path: &Path, bytes: &[u8]) {
    let mut file = OpenOptions::new().append(true).open(path).expect("opens");
    file.write_all(bytes).expect("writes");
}

/// Longer than the kernel keeps names and attributes.
const KERNEL_FORGETS: Duration = Duration::from_millis(1100);

#[expect(clippy::disallowed_methods, reason = "a thread of the test's own, no runtime's")]
fn wait(time: Duration) {
    std::thread::sleep(time);
}

const LISTED: usize = 800;

/// Far beyond the entries of the first request.
const AT: usize = 700;

/// A directory with so many and so long names that its listing takes many requests.
struct Listing {
    dir: PathBuf,
    entries: fs::ReadDir,
}

/// Waits until an open file has this content.
fn wait_for_content(file: &File, content: &[u8], round: usize) {
    wait_until("an open file shows the new content", || {
        let mut buffer = vec![0; content.len() + 100_000];
        let read = file.read_at(&mut buffer, 0).expect("reads");
        let size = file.metadata().expect("is open").len();
        buffer[..read] == *content && size == content.len() as u64
    });
    assert_eq!(file.read_at(&mut [0], content.len() as u64).expect("reads"), 0, "round {round}");
}

/// `tail -f`, TensorBoard and read-only databases need this.
#[test]
#[ignore = "long tier"]
fn open_files_show_what_another_machine_commits() {
    let Some((cluster, one)) = small_mounted_or_skip() else { return };
    let two = Mount::start(&cluster, "two");
    let (before, more) = (Noise::new(1).bytes(2_100_001), Noise::new(2).bytes(65_536));
    for round in 0..12 {
        let (here, there) = (one.join(format!("{round}")), two.join(format!("{round}")));
        fs::write(&here, &before).expect("writes");
        let readers = [(); 2].map(|()| File::open(&there).expect("opens"));
        let inode = readers[0].metadata().expect("is open").ino();
        if round % 2 == 0 {
            wait_for_content(&readers[0], &before, round);
        }
        let mut content = before.clone();
        match round % 3 {
            0 => {
                append(&here, &more);
                content.extend_from_slice(&more);
            }
            1 => {
                fs::write(&here, &more).expect("writes");
                content.clone_from(&more);
            }
            _ => {
                let file = OpenOptions::new().write(true).open(&here).expect("opens");
                file.write_all_at(&more, 10_000).expect("writes");
                content[10_000..10_000 + more.len()].copy_from_slice(&more);
            }
        }
        if round % 4 < 2 {
            assert!(read_plainly(&there) == content, "round {round}: an open after a close sees all of it");
        }
        readers.iter().for_each(|reader| wait_for_content(reader, &content, round));
        // A file without a name behaves in the same way.
        let by_handle = format!("/proc/self/fd/{}", readers[0].as_raw_fd());
        append(Path::new(&by_handle), b"hello");
        content.extend_from_slice(b"hello");
        assert!(read_plainly(&here) == content, "round {round}: what is appended comes after what was there");
        readers.iter().for_each(|reader| wait_for_content(reader, &content, round));
        assert_eq!(fs::metadata(&there).expect("is there").ino(), inode);
    }
    two.unmount();
    one.unmount();
}

/// A program that maps a file, and prints the first byte for each line of its input.
struct Mapping {
    program: Child,
    answers: BufReader<ChildStdout>,
}

impl Mapping {
    fn start(path: &Path) -> Mapping {
        let script = "import mmap, sys\nf = open(sys.argv[1], 'rb')\nm = mmap.mmap(f.fileno(), 0, prot=mmap.PROT_READ)\n\
                      for line in sys.stdin: print(chr(m[0]), flush=True)";
        let mut command = Command::new("python3");
        command.args(["-c", script]).arg(path).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut program = command.spawn().expect("starts");
        let answers = BufReader::new(program.stdout.take().expect("is piped"));
        Mapping { program, answers }
    }

    fn first_byte(&mut self) -> String {
        self.program.stdin.as_mut().expect("is piped").write_all(b"\n").expect("asks");
        let mut answer = String::new();
        self.answers.read_line(&mut answer).expect("answers");
        answer.trim().to_owned()
    }
}

#[test]
#[ignore = "long tier"]
fn mapped_files_show_what_is_written_here_and_elsewhere() {
    let Some((cluster, one)) = small_mounted_or_skip() else { return };
    let two = Mount::start(&cluster, "two");
    let (here, there) = (one.join("file"), two.join("file"));
    fs::write(&here, vec![b'a'; 3_000_000]).expect("writes");
    let mut mapping = Mapping::start(&there);
    assert_eq!(mapping.first_byte(), "a");
    for (path, byte) in [(&here, b'b'), (&there, b'c'), (&here, b'd')] {
        let file = OpenOptions::new().write(true).open(path).expect("opens");
        file.write_all_at(&[byte], 0).expect("writes");
        if path == &there {
            assert_eq!(mapping.first_byte(), "c", "on the same machine at once");
        }
        drop(file);
        wait_until("the mapping shows it", || mapping.first_byte() == char::from(byte).to_string());
    }
    drop(mapping.program.stdin.take());
    mapping.program.wait().expect("ends");
    two.unmount();
    one.unmount();
}

#[test]
#[ignore = "long tier"]
fn tail_shows_lines_that_are_appended_to_a_large_file_at_rest() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let path = mount.join("metrics.csv");
    fs::write(&path, b"epoch,loss\n".repeat(200_000)).expect("writes");
    let hour_ago = std::time::SystemTime::now() - Duration::from_secs(3600);
    File::options().write(true).open(&path).and_then(|file| file.set_modified(hour_ago)).expect("sets the time");
    assert_eq!(read_plainly(&path).len(), 2_200_000);
    let output = cluster.dir().join("tail");
    let shown = File::create(&output).expect("makes");
    let mut tail = Command::new("tail").args(["-n", "1", "-f"]).arg(&path).stdout(shown).spawn().expect("starts");
    wait_until("it shows the last line", || fs::read(&output).expect("reads") == b"epoch,loss\n");
    for epoch in 0..5 {
        append(&path, format!("{epoch},1.0\n").as_bytes());
    }
    wait_until("it shows the new lines", || {
        fs::read_to_string(&output).expect("reads") == "epoch,loss\n0,1.0\n1,1.0\n2,1.0\n3,1.0\n4,1.0\n"
    });
    tail.kill().expect("is killed");
    tail.wait().expect("ends");
    mount.unmount();
}

/// Like `docker run -v /data/model.bin:/model.bin`, which mounts a file into a container.
#[test]
#[ignore = "long tier"]
fn a_file_that_is_mounted_elsewhere_stays_the_file() {
    if !rustix::process::geteuid().is_root() {
        torchfs_skip::skip("only root may mount a file");
        return;
    }
    let Some((cluster, one)) = small_mounted_or_skip() else { return };
    let two = Mount::start(&cluster, "two");
    let (here, there, inside) = (one.join("model.bin"), two.join("model.bin"), cluster.dir().join("inside"));
    fs::write(&here, vec![b'a'; 3_000_000]).expect("writes");
    File::create(&inside).expect("makes");
    let run = |program: &str, args: &[&Path]| {
        assert!(Command::new(program).args(args).status().expect("runs").success(), "{program}");
    };
    run("mount", &[Path::new("--bind"), &there, &inside]);
    let reader = File::open(&inside).expect("opens");
    wait_for_content(&reader, &vec![b'a'; 3_000_000], 0);
    fs::write(&here, vec![b'b'; 2_000_000]).expect("writes");
    assert!(read_plainly(&inside) == vec![b'b'; 2_000_000], "while a reader has it open");
    drop(reader);
    append(&inside, b"more");
    assert!(read_plainly(&here).ends_with(b"bmore") && read_plainly(&there).ends_with(b"bmore"));
    run("umount", &[&inside]);
    two.unmount();
    one.unmount();
}

/// Several readers notice a new version at the same time. Each gets it with the right size.
#[test]
#[ignore = "long tier"]
fn an_open_after_a_change_has_the_new_version() {
    let Some((cluster, one)) = small_mounted_or_skip() else { return };
    let two = Mount::start(&cluster, "two");
    let (here, there) = (one.join("file"), two.join("file"));
    fs::write(&here, [0; 5000]).expect("writes");
    let kept = File::open(&there).expect("opens");
    for round in 1..=30_u8 {
        let content = vec![round; 1000 * usize::from(round % 7 + 1)];
        fs::write(&here, &content).expect("writes");
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let file = File::open(&there).expect("opens");
                    assert_eq!(file.metadata().expect("is open").len(), content.len() as u64, "round {round}");
                    assert!(read_plainly(&there) == content, "round {round}");
                });
            }
        });
        wait_for_content(&kept, &content, round.into());
    }
    drop(kept);
    two.unmount();
    one.unmount();
}

fn name(number: usize) -> String {
    format!("f{number:0250}")
}

impl Listing {
    /// Begins to list a new directory. The kernel no longer caches what it learned when the directory was created.
    fn begin(mount: &Mount, text: &str) -> Listing {
        let dir = mount.join(text);
        fs::create_dir(&dir).expect("makes");
        for number in 0..LISTED {
            File::create_new(dir.join(name(number))).expect("makes");
        }
        wait(KERNEL_FORGETS);
        let mut entries = fs::read_dir(&dir).expect("lists");
        entries.next().expect("an entry").expect("lists");
        Listing { dir, entries }
    }

    fn path(&self, number: usize) -> PathBuf {
        self.dir.join(name(number))
    }

    /// Lists the rest and calls stat on every file but one, so that the kernel requests attributes too.
    fn finish(mut self, but: usize) -> usize {
        let but = name(but);
        let mut count = 1;
        for entry in &mut self.entries {
            let entry = entry.expect("lists");
            if entry.file_name().to_string_lossy() != but {
                drop(entry.metadata());
            }
            count += 1;
        }
        count
    }
}

#[test]
#[ignore = "long tier"]
fn a_listing_that_was_begun_earlier_brings_nothing_back() {
    let Some((_cluster, mount)) = small_mounted_or_skip() else { return };
    let listing = Listing::begin(&mount, "unlink");
    let path = listing.path(AT);
    fs::remove_file(&path).expect("removes");
    assert!(listing.finish(AT) >= LISTED - 1);
    assert!(!path.exists());
    File::create_new(&path).expect("the name is free");

    let listing = Listing::begin(&mount, "rename");
    let (path, other) = (listing.path(AT), listing.dir.join("zz"));
    fs::rename(&path, &other).expect("renames");
    assert!(listing.finish(AT) >= LISTED - 1);
    assert!(!path.exists() && other.exists());

    let listing = Listing::begin(&mount, "replace");
    let (path, other) = (listing.path(AT), listing.dir.join("zz"));
    fs::write(&other, b"another").expect("writes");
    fs::rename(&other, &path).expect("renames");
    assert!(listing.finish(AT) >= LISTED - 1);
    assert_eq!(fs::read(&path).expect("reads"), b"another");

    let listing = Listing::begin(&mount, "chmod");
    let path = listing.path(AT);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("sets");
    assert_eq!(listing.finish(AT), LISTED);
    assert_eq!(path.metadata().expect("is there").mode() & 0o777, 0o600);
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_listing_that_was_begun_earlier_does_not_shorten_files_that_were_written_since() {
    let Some((cluster, one)) = small_mounted_or_skip() else { return };
    let two = Mount::start(&cluster, "two");
    for writes_elsewhere in [false, true] {
        let listing = Listing::begin(&one, if writes_elsewhere { "elsewhere" } else { "here" });
        let path = listing.path(AT);
        let written = if writes_elsewhere { two.join("elsewhere").join(name(AT)) } else { path.clone() };
        fs::write(&written, [b'n'; 5000]).expect("writes");
        let mut held = OpenOptions::new().read(true).append(true).open(&path).expect("opens");
        assert!(listing.finish(LISTED) == LISTED);
        assert_eq!(held.metadata().expect("is there").len(), 5000);
        let mut buffer = vec![0; 10_000];
        assert_eq!(held.read_at(&mut buffer, 0).expect("reads"), 5000);
        held.write_all(b"hello").expect("appends");
        drop(held);
        let bytes = read_plainly(&path);
        assert!(bytes.len() == 5005 && bytes.ends_with(b"nhello"), "{} bytes", bytes.len());
    }
    two.unmount();
    one.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_later_open_does_not_show_data_that_close_could_not_store() {
    let Some((mut cluster, one)) = soft_mounted_or_skip() else { return };
    let (old, new) = (Noise::new(1).bytes(20_000), Noise::new(2).bytes(20_000));
    let (unseen, seen) = (one.join("unseen"), one.join("seen"));
    for path in [&unseen, &seen] {
        fs::write(path, &old).expect("writes");
        // The file is also in the mount's cache, so it can be read without storage nodes.
        rustix::fs::fadvise(File::open(path).expect("opens"), 0, None, rustix::fs::Advice::DontNeed).expect("advises");
        assert!(read_plainly(path) == old);
    }
    wait_until("they are in the cache", || one.stats()["cache"]["used_bytes"] == 40_000);
    (0..6).for_each(|store| cluster.kill_store(store));
    for path in [&unseen, &seen] {
        let writer = OpenOptions::new().read(true).write(true).open(path).expect("opens");
        writer.write_all_at(&new, 0).expect("written here");
        if path == &seen {
            writer.sync_all().expect_err("no storage node is there");
            assert!(read_plainly(path) == new, "as long as it is being written");
        }
        drop(writer);
        // The kernel reports the close a moment later.
        wait_until("it is the version from before", || read_plainly(path) == old);
        assert!(fs::read(path).expect("reads") == old);
    }
}
