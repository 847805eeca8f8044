//! What programs see of a file that another program on the same mount has open for writing.

use std::fs::{self, File, Permissions};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use torchfs_tests::{Cluster, Mount, Noise, fuse_or_skip, run, small_mounted_or_skip, wait_until};

const BYTES: usize = 1 << 20;

/// A program that writes to `map` through a shared mapping after closing the descriptor, like numpy.memmap. It keeps
/// `log` open after writing to it. It ends at the end of its input.
const WRITER: &str = "
import mmap, os, sys
fd = os.open('map', os.O_RDWR | os.O_CREAT)
os.ftruncate(fd, 1 << 20)
pages = mmap.mmap(fd, 1 << 20)
os.close(fd)
pages[:] = open('../noise', 'rb').read()
log = open('log', 'wb', buffering=0)
log.write(pages[:100000])
if sys.argv[1:] == ['unlink']:
    os.unlink('map')
print('filled', flush=True)
sys.stdin.read()
";

struct Writer(Child, ChildStdin);

impl Writer {
    fn start(directory: &Path, args: &[&str]) -> Writer {
        let mut command = Command::new("python3");
        command.args(["-c", WRITER]).args(args).current_dir(directory);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("python3 runs");
        let mut said = [0; 6];
        child.stdout.as_mut().expect("is piped").read_exact(&mut said).expect("it fills the file");
        let stdin = child.stdin.take().expect("is piped");
        Writer(child, stdin)
    }

    fn end(self) {
        let Writer(mut child, stdin) = self;
        drop(stdin);
        assert!(child.wait().expect("it ends").success());
    }
}

fn shell(directory: &Path, script: &str) {
    run(Command::new("bash").args(["-euo", "pipefail", "-c", script]).current_dir(directory)).ok();
}

#[test]
#[ignore = "long tier"]
fn copies_of_a_file_that_is_open_for_writing_have_all_bytes_and_no_zeros_instead() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    fs::write(cluster.dir().join("noise"), Noise::new(5).bytes(BYTES)).expect("writes");
    // When the writer opens the file, the kernel sees one hole of 1 MiB.
    shell(mount.path(), "truncate -s 1M map");
    // The kernel reports the last close after close(2) has returned.
    wait_until("the file shows its hole", || fs::metadata(mount.join("map")).expect("stat").blocks() == 0);
    shell(mount.path(), "test $(stat -c %b map) = 0; test $(stat -c %b map) = 0");
    let writer = Writer::start(mount.path(), &[]);
    shell(
        mount.path(),
        "test $(stat -c %b map) = 2048; test $(stat -c %b log) = 196
         cp map copy; cmp copy ../noise; cp --sparse=always map copy; cmp copy ../noise
         tar -Scf ../backup.tar map log; mkdir out; tar -C out -xf ../backup.tar
         cmp out/map ../noise; head -c 100000 ../noise | cmp - out/log
         python3 - <<'E'
import os
f = os.open('map', os.O_RDONLY)
assert (os.lseek(f, 5000, os.SEEK_DATA), os.lseek(f, 5000, os.SEEK_HOLE)) == (5000, 1 << 20)
try: raise SystemExit(os.lseek(f, 1 << 20, os.SEEK_DATA))
except OSError as e: assert e.errno == 6, e
E",
    );
    writer.end();
    shell(mount.path(), "cmp map ../noise; cp map copy; cmp copy ../noise");
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn an_open_file_without_a_name_shows_no_holes_either() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    fs::write(cluster.dir().join("noise"), Noise::new(5).bytes(BYTES)).expect("writes");
    let writer = Writer::start(mount.path(), &["unlink"]);
    let maps = fs::read_dir(format!("/proc/{}/map_files", writer.0.id())).expect("lists");
    let deleted = |path: &Path| fs::read_link(path).is_ok_and(|to| to.to_string_lossy().ends_with("map (deleted)"));
    let path = maps.flatten().map(|entry| entry.path()).find(|path| deleted(path)).expect("it maps the file");
    let file = File::open(path).expect("opens");
    assert_eq!(file.metadata().expect("stat").blocks() * 512, BYTES as u64);
    assert_eq!(rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(4096)), Ok(4096));
    writer.end();
    drop(file);
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn holes_are_back_when_the_last_writer_is_gone() {
    let Some((_cluster, mount)) = small_mounted_or_skip() else { return };
    let path = mount.join("f");
    let blocks = || fs::metadata(&path).expect("stat").blocks();
    let mut writer = File::create(&path).expect("creates");
    writer.write_all(&[1; 4096]).expect("writes");
    writer.set_len(BYTES as u64).expect("grows");
    let reader = File::open(&path).expect("opens");
    let hole = |from| rustix::fs::seek(&reader, rustix::fs::SeekFrom::Hole(from));
    assert_eq!((blocks(), hole(0)), (BYTES as u64 / 512, Ok(BYTES as u64)));
    writer.set_len(8192).expect("is cut");
    assert_eq!((blocks(), hole(0)), (16, Ok(8192)));
    writer.sync_all().expect("is committed");
    writer.write_all_at(&[2; 10], 0).expect("writes");
    assert_eq!((blocks(), hole(0)), (16, Ok(8192)));
    drop(writer);
    // The kernel reports the last close after close(2) has returned.
    wait_until("the file shows its hole", || (blocks(), hole(0)) == (8, Ok(4096)));
    drop(reader);
    mount.unmount();
}

/// git(1) stores the times from fstat(2) before it closes a file. If they change later, git takes the file for
/// modified.
#[test]
#[ignore = "long tier"]
fn a_fresh_clone_is_not_modified_as_a_close_moves_no_times() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let other = Mount::start(&cluster, "other");
    let times = |found: fs::Metadata| (found.mtime(), found.mtime_nsec(), found.ctime(), found.ctime_nsec());
    let mut number = 0;
    // Until its metadata nodes know each other, a new cluster behaves like an earlier release.
    wait_until("a close moves no times", || {
        number += 1;
        let name = format!("file-{number}");
        let mut file = File::create(mount.join(&name)).expect("creates");
        file.write_all(b"content").expect("writes");
        let before = times(file.metadata().expect("stat"));
        drop(file);
        times(fs::metadata(other.join(&name)).expect("stat")) == before
    });
    other.unmount();
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_chmod_of_an_open_file_is_seen_elsewhere_before_it_is_closed() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let path = mount.join("log");
    fs::write(&path, "secret").expect("writes");
    fs::set_permissions(&path, Permissions::from_mode(0o644)).expect("chmod");
    let mut log = File::options().append(true).open(&path).expect("opens");
    log.write_all(b" and more").expect("appends");
    fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("chmod");
    let found = cluster.torchfs(["stat", "/log"]).ok();
    assert!(found.contains("-rw-------"), "{found}");
    drop(log);
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_log_that_stays_open_is_followed_on_another_machine() {
    if !fuse_or_skip() {
        return;
    }
    let cluster = Cluster::start_small();
    let mount = Mount::start_with(&cluster, "mnt", &["-o", "commit=1"]);
    let other = Mount::start(&cluster, "other");
    fs::write(mount.join("table"), "the old version").expect("writes");
    let table = File::options().write(true).open(mount.join("table")).expect("opens");
    table.write_all_at(b"new", 4).expect("writes");
    let mut log = File::create(mount.join("log")).expect("creates");
    let followed = cluster.dir().join("followed");
    let mut tail = Command::new("tail");
    tail.args(["-n", "+1", "-f"]).arg(other.join("log")).stdout(File::create(&followed).expect("creates"));
    let mut tail = tail.spawn().expect("tail runs");
    let mut noise = Noise::new(1);
    let mut written = Vec::new();
    for _ in 0..3 {
        let pages = noise.bytes(16 * 4096);
        log.write_all(&pages).expect("writes");
        written.extend_from_slice(&pages);
        wait_until("it is seen on another machine", || fs::read(other.join("log")).expect("reads") == written);
        wait_until("tail(1) shows it", || fs::read(&followed).expect("reads") == written);
    }
    tail.kill().expect("kills");
    tail.wait().expect("ends");
    assert_eq!(fs::read(other.join("table")).expect("reads"), b"the old version", "it was changed in place");
    drop((log, table));
    assert_eq!(fs::read(other.join("table")).expect("reads"), b"the new version");
    other.unmount();
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_program_that_maps_a_file_does_not_publish_it_half_written_by_starting_another() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    fs::write(mount.join("map"), "old old old").expect("writes");
    let script = "
import mmap, os, subprocess, sys
fd = os.open('map', os.O_RDWR)
pages = mmap.mmap(fd, 11)
pages[:4] = b'HALF'
subprocess.run(['true'], close_fds=False)
pid = os.fork()
if not pid:
    os.close(fd)
    os._exit(0)
os.waitpid(pid, 0)
print('ready', flush=True)
sys.stdin.read()
";
    let mut command = Command::new("python3");
    command.args(["-c", script]).current_dir(mount.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut program = command.spawn().expect("python3 runs");
    let mut line = String::new();
    BufReader::new(program.stdout.take().expect("piped")).read_line(&mut line).expect("reads");
    assert_eq!(line, "ready\n");
    assert_eq!(cluster.torchfs(["cat", "/map"]).stdout, b"old old old");
    drop(program.stdin.take());
    assert!(program.wait().expect("ends").success());
    wait_until("the end of the program publishes it", || cluster.torchfs(["cat", "/map"]).stdout == b"HALFold old");
    mount.unmount();
}
