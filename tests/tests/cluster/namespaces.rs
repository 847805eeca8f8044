//! Mounts among containers: the mount has a pid namespace of its own, or another mount namespace has a copy of it.

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use torchfs_tests::{Cluster, Mount, fuse_or_skip, mounts_below, run, wait_until, write_file};

/// The kernel names no caller to a mount that this command starts.
const SIDECAR: &[&str] = &["unshare", "--pid", "--fork", "--kill-child"];

fn cluster_or_skip() -> Option<Cluster> {
    if run(Command::new("unshare").args(["--pid", "--mount", "--fork", "true"])).code != Some(0) {
        torchfs_skip::skip("no right to make namespaces");
        return None;
    }
    let cluster = fuse_or_skip().then(Cluster::start_small)?;
    fs::set_permissions(cluster.dir(), Permissions::from_mode(0o755)).expect("chmod");
    Some(cluster)
}

/// Starts a Python program in a directory, and returns when it has printed a line.
fn start(wrapper: &[&str], dir: &Path, script: &str) -> Child {
    let mut program = Command::new("env");
    program.args(wrapper).args(["python3", "-uc", script]).current_dir(dir);
    let mut program = program.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("starts");
    program.stdout.as_mut().expect("is piped").read_exact(&mut [0]).expect("is ready");
    program
}

/// Lets a program continue that waits for a line, until it ends.
fn finish(mut program: Child) {
    program.stdin.take().expect("is piped").write_all(b"\n").expect("it waits");
    assert!(program.wait().expect("ends").success());
}

#[test]
#[ignore = "long tier"]
fn a_child_of_an_unseen_writer_publishes_nothing() {
    let Some(cluster) = cluster_or_skip() else { return };
    let stored = || cluster.torchfs(["cat", "/file"]).stdout;
    for (release, modes) in [("", &["wb", "w+b"][..]), ("5.15", &["wb"])] {
        let assumed = format!("TORCHFS_ASSUME_LINUX={release}");
        let mount = Mount::start_under(&cluster, "mnt", &[&["env", &assumed], SIDECAR].concat(), &[]);
        for mode in modes {
            fs::write(mount.join("file"), b"old").expect("writes");
            let script = format!(
                "import subprocess, threading\nfile = open('file', '{mode}', 0)\nfile.write(b'half')\n\
                 subprocess.run(['true'])\nprint()\ninput()\nfile.write(b', whole')\n\
                 threading.Thread(target=file.close).start()"
            );
            let writer = start(&[], mount.path(), &script);
            assert_eq!(stored(), b"old", "{release} {mode}");
            finish(writer);
            assert_eq!(stored(), b"half, whole", "{release} {mode}");
        }
        // These writes pass the kernel's pages. Readers and mappings see them all the same.
        let script = "import mmap, os
reader, both, writer = (os.open('file', flags) for flags in (os.O_RDONLY, os.O_RDWR, os.O_WRONLY))
pages = mmap.mmap(both, 0)
assert os.pread(reader, 4, 0) == b'half'
pages[6:7] = b'W'
os.pwrite(writer, b'HA', 0), os.pwrite(both, b'LF', 2)
assert pages[:] == os.pread(reader, 99, 0) == os.pread(both, 99, 0) == b'HALF, Whole', pages[:]
pages.flush()";
        run(Command::new("python3").args(["-c", script]).current_dir(mount.path())).ok();
        assert_eq!(stored(), b"HALF, Whole");
        // The command finds the process, which has another id here.
        let mut mount = mount;
        run(cluster.command(["umount"]).arg(mount.path())).ok();
        assert!(mount.wait_for_end().success());
    }
}

#[test]
#[ignore = "long tier"]
fn unseen_programs_outlast_a_pause_after_a_handled_signal_and_can_be_killed_in_an_outage() {
    let Some(mut cluster) = cluster_or_skip() else { return };
    let mount = Mount::start_under(&cluster, "mnt", SIDECAR, &["-o", "commit=0"]);
    let signal_while_it_waits = |program: &mut Child, signal| {
        let idle = mount.lasting_operations();
        program.stdin.take().expect("is piped").write_all(b"\n").expect("goes on");
        wait_until("it waits", || mount.lasting_operations() > idle);
        kill_process(Pid::from_child(program), signal).expect("it runs");
    };
    let kill = |mut program: Child| {
        signal_while_it_waits(&mut program, Signal::KILL);
        wait_until("the program ends", || program.try_wait().expect("it can be asked").is_some());
    };
    let lock = "import fcntl\nfile = open('lock', 'a')\nprint()\ninput()\nfcntl.flock(file, fcntl.LOCK_EX)";
    let held = fs::File::create(mount.join("lock")).expect("makes");
    held.lock().expect("is free");
    kill(start(&[], mount.path(), lock));
    drop(held);

    let save = "import signal\nsignal.signal(15, lambda *_: None)\nfile = open('saved', 'wb', 0)\nfile.write(b'state')\n\
                print()\ninput()\nfile.close()";
    let mut job = start(&[], mount.path(), save);
    (0..3).for_each(|store| cluster.freeze_store(store));
    signal_while_it_waits(&mut job, Signal::TERM);
    let sent = Instant::now();
    wait_until("the signal has had its effect", || sent.elapsed() > Duration::from_secs(2));
    (0..3).for_each(|store| cluster.thaw_store(store));
    assert!(job.wait().expect("ends").success());

    // It closes further files while it exits.
    let script = "files = [open(f'w{number}', 'wb', 0) for number in range(3)]\nfor file in files: file.write(b'kept')\n\
                  print()\ninput()\nfiles[0].close()";
    let writer = start(&[], mount.path(), script);
    (0..3).for_each(|store| cluster.kill_store(store));
    kill(writer);
    cluster.start_all();
    for name in ["/w0", "/w1", "/w2"] {
        wait_until("it is stored", || cluster.torchfs(["cat", name]).stdout == b"kept");
    }
    mount.unmount();
}

/// Runs a script in the root of a mount, as an ordinary user with a supplementary group.
fn shell_as(uid: u32, group: u32, mount: &Mount, script: &str) -> String {
    let mut shell = Command::new("setpriv");
    shell.args([format!("--reuid={uid}"), format!("--regid={uid}"), format!("--groups={group}")]);
    run(shell.args(["sh", "-c", script]).current_dir(mount.path())).ok()
}

#[test]
#[ignore = "long tier"]
fn unseen_users_announce_the_files_of_their_groups_and_their_writes_remove_setuid() {
    let Some(cluster) = cluster_or_skip() else { return };
    let writable = Mount::start_under(&cluster, "writable", SIDECAR, &[]);
    for (name, mode) in [("first", 0o640), ("second", 0o640), ("public", 0o644), ("program", 0o4777)] {
        write_file(&writable.join(name), b"content");
        std::os::unix::fs::chown(writable.join(name), None, Some(4242)).expect("chown");
        fs::set_permissions(writable.join(name), Permissions::from_mode(mode)).expect("chmod");
    }
    shell_as(4001, 4242, &writable, "echo more >> program");
    assert_eq!(writable.join("program").metadata().expect("is there").mode() & 0o7777, 0o777);
    let read_only = Mount::start_under(&cluster, "read-only", SIDECAR, &["-o", "ro"]);
    for mount in [writable, read_only] {
        let script =
            "cat first public >/dev/null 2>&1; printf 'second\\npublic\\n' > .torchfs/schedule; cat .torchfs/schedule";
        for (uid, group, entries) in [(4001, 4242, 2), (4002, 4243, 1)] {
            let shown: Value = serde_json::from_str(&shell_as(uid, group, &mount, script)).expect("JSON");
            let latest = shown["epochs"].as_array().and_then(|epochs| epochs.last()).expect("an epoch");
            assert_eq!(latest["entries"], entries, "{uid}: {shown}");
        }
        mount.unmount();
    }
}

#[test]
#[ignore = "long tier"]
fn umount_commits_everything_and_names_what_still_holds_the_mount() {
    let Some(cluster) = cluster_or_skip() else { return };
    for wrapper in [&[], SIDECAR] {
        let mut mount = Mount::start_under(&cluster, "mnt", wrapper, &["-o", "commit=0"]);
        let bound = cluster.dir().join("bound");
        fs::create_dir_all(&bound).expect("mkdir");
        let script = "file = open('mnt/open', 'wb', 0)\nfile.write(b'first')\nprint()\ninput()\nfile.write(b', last')";
        let holder = start(&["unshare", "--mount", "--propagation", "private"], cluster.dir(), script);
        run(Command::new("mount").arg("--bind").arg(mount.path()).arg(&bound)).ok();
        let unmounted = run(cluster.command(["umount"]).arg(mount.path()));
        let stored = cluster.torchfs(["cat", "/open"]).stdout;
        run(Command::new("umount").arg(&bound)).ok();
        let text = unmounted.stderr.clone();
        unmounted.ok();
        assert!(text.contains(&format!("process {} (python3)", holder.id())), "{text}");
        assert!(text.contains(&format!("on {}\n", bound.display())) && !text.contains("still open"), "{text}");
        assert_eq!(stored, b"first");
        assert!(mounts_below(mount.path()).is_empty());
        finish(holder);
        assert!(mount.wait_for_end().success());
        assert_eq!(cluster.torchfs(["cat", "/open"]).stdout, b"first, last");
    }
}

#[test]
#[ignore = "long tier"]
fn a_read_only_mount_that_outlives_its_mountpoint_leaves_the_control_files_of_the_next() {
    let Some(cluster) = cluster_or_skip() else { return };
    let mut first = Mount::start_with(&cluster, "mnt", &["-o", "ro"]);
    let holder = start(&["unshare", "--mount", "--propagation", "private"], cluster.dir(), "print()\ninput()");
    run(cluster.command(["umount"]).arg(first.path())).ok();
    let second = Mount::start_with(&cluster, "mnt", &["-o", "ro"]);
    finish(holder);
    assert!(first.wait_for_end().success());
    assert_eq!(second.stats()["opens"], 0);
    second.unmount();
}
