//! Mounts whose cluster is unreachable for a while: programs wait and continue, can be interrupted, and read snapshots
//! and open files.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use torchfs_protocol::settings::LEASE;
use torchfs_tests::{
    Cluster, Mount, Noise, exit, fuse_or_skip, mounts_below, run, small_mounted_or_skip, wait_until, write_file,
    write_small_files,
};

/// Kills all storage nodes of a small cluster, because each shard of a small file is a whole copy.
fn kill_stores(cluster: &mut Cluster) {
    (0..3).for_each(|store| cluster.kill_store(store));
}

/// Returns what the operations of a mount wait for, if any.
fn waits_for(mount: &Mount) -> Option<String> {
    mount.stats()["waits"]["for"].as_str().map(str::to_owned)
}

fn wait_for_outage(mount: &Mount, part: &str) {
    wait_until("an operation waits", || waits_for(mount).as_deref() == Some(part));
}

fn put(cluster: &Cluster, source: &Path, target: &str) {
    cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), target]).ok();
}

fn start(script: &str, mount: &Mount) -> Child {
    let mut shell = Command::new("bash");
    shell.args(["-c", script]).current_dir(mount.path()).stdout(Stdio::null()).stderr(Stdio::null());
    shell.spawn().expect("starts")
}

/// Sends a signal, and waits until it has ended the program.
fn end_by_signal(mut program: Child, signal: rustix::process::Signal) {
    rustix::process::kill_process(rustix::process::Pid::from_child(&program), signal).expect("it runs");
    wait_until("the program ends", || program.try_wait().expect("it can be asked").is_some());
    assert_eq!(program.wait().expect("it has ended").signal(), Some(signal.as_raw()));
}

#[test]
#[ignore = "long tier"]
fn a_reader_and_a_writer_continue_after_outages_of_metadata_and_of_storage_nodes() {
    if !fuse_or_skip() {
        return;
    }
    let mut cluster = Cluster::start();
    let source = cluster.dir().join("source");
    write_small_files(&source, 2, 20, 400_000);
    put(&cluster, &source, "/data");
    // The cache holds only a few files, so the reader needs the cluster.
    let mount = Mount::start_with(&cluster, "mnt", &["--cache-size", "1M"]);
    let (stop, read, written) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    let content = |number| Noise::new(number).bytes(1000 + 50_000 * (number as usize % 7));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let number = read.load(Ordering::Relaxed);
                let name = format!("class-{}/{:05}.bin", number % 2, number / 2 % 20);
                let mut file = fs::File::open(mount.join("data").join(&name)).expect("no error comes through");
                // Without this, the kernel would answer from its page cache and the mount would get no reads.
                rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("advises");
                let mut bytes = Vec::new();
                file.read_to_end(&mut bytes).expect("no error comes through");
                assert!(bytes == fs::read(source.join(&name)).expect("reads"), "{name}");
                read.fetch_add(1, Ordering::Relaxed);
            }
        });
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                let number = written.load(Ordering::Relaxed);
                fs::write(mount.join(format!("written-{number}")), content(number)).expect("no error comes through");
                written.fetch_add(1, Ordering::Relaxed);
            }
        });
        let proceed = || {
            let before = (read.load(Ordering::Relaxed), written.load(Ordering::Relaxed));
            wait_until("files are read and written", || {
                read.load(Ordering::Relaxed) > before.0 + 40 && written.load(Ordering::Relaxed) > before.1 + 5
            });
            wait_until("nothing waits", || waits_for(&mount).is_none());
        };
        proceed();
        (0..3).for_each(|meta| cluster.kill_meta(meta));
        wait_for_outage(&mount, "metadata");
        let text = cluster.torchfs(["stats", mount.path().to_str().expect("UTF-8")]).ok();
        assert!(text.contains("WAITING for metadata"), "{text}");
        cluster.start_all();
        proceed();
        let log = cluster.log("mnt");
        assert_eq!(log.matches("no metadata leader responds").count(), 1, "{log}");
        (0..3).for_each(|store| cluster.kill_store(store));
        wait_for_outage(&mount, "storage nodes");
        cluster.start_all();
        proceed();
        stop.store(true, Ordering::Relaxed);
    });
    for number in 0..written.into_inner() {
        let stored = cluster.torchfs(["cat", &format!("/written-{number}")]).stdout;
        assert!(stored == content(number), "written-{number}");
    }
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn signals_end_programs_that_wait_and_what_they_wrote_is_stored_later() {
    use rustix::process::Signal;
    /// So many that a second for each would exceed the deadline of a wait.
    const FILES: usize = 100;
    let Some((mut cluster, mount)) = small_mounted_or_skip() else { return };
    write_file(&cluster.dir().join("f"), &Noise::new(1).bytes(300_000));
    put(&cluster, &cluster.dir().join("f"), "/f");
    kill_stores(&mut cluster);
    for signal in [Signal::INT, Signal::KILL] {
        let reader = start("exec cat f", &mount);
        wait_for_outage(&mount, "storage nodes");
        end_by_signal(reader, signal);
        wait_until("nothing waits", || waits_for(&mount).is_none());
    }
    // Its files are closed one after the other while it exits, when it no longer handles signals.
    let script = format!(
        "exec python3 -c \"
import os
os.mkdir('out')
for number in range({FILES}):
    file = os.open(f'out/{{number}}', os.O_WRONLY | os.O_CREAT)
    os.write(file, b'written %d' % number)
open('../written', 'w').close()
os.close(os.dup(file))\""
    );
    let writer = start(&script, &mount);
    // Periodic commits wait for storage nodes too, so an outage does not show that the program has written everything.
    wait_until("it has written", || cluster.dir().join("written").exists());
    wait_for_outage(&mount, "storage nodes");
    end_by_signal(writer, Signal::KILL);
    cluster.start_all();
    let copy = cluster.dir().join("copy");
    let is_copied = |number| {
        fs::read_to_string(copy.join(format!("{number}"))).is_ok_and(|text| text == format!("written {number}"))
    };
    wait_until("all are stored", || {
        let _ = fs::remove_dir_all(&copy);
        run(cluster.command(["get", "-r", "/out"]).arg(&copy));
        (0..FILES).all(is_copied)
    });
    cluster.kill_meta(0);
    wait_for_outage(&mount, "metadata");
    let idle = mount.lasting_operations();
    let mkdir = Command::new("mkdir").arg(mount.join("new")).spawn().expect("starts");
    wait_until("it waits", || mount.lasting_operations() > idle);
    end_by_signal(mkdir, Signal::INT);
    cluster.start_all();
    mount.unmount();
}

/// The only test of how long a signal takes. It needs a quiet machine.
#[test]
#[ignore = "long tier"]
fn ctrl_c_ends_a_program_that_waits_within_seconds() {
    let Some((mut cluster, mount)) = small_mounted_or_skip() else { return };
    write_file(&cluster.dir().join("f"), &Noise::new(1).bytes(300_000));
    put(&cluster, &cluster.dir().join("f"), "/f");
    kill_stores(&mut cluster);
    let reader = start("exec cat f", &mount);
    wait_for_outage(&mount, "storage nodes");
    let sent = Instant::now();
    end_by_signal(reader, rustix::process::Signal::INT);
    assert!(sent.elapsed() < Duration::from_secs(6), "two seconds are promised, it took {:?}", sent.elapsed());
}

/// A job that is preempted handles the signal, and saves its state.
#[test]
#[ignore = "long tier"]
fn a_handled_signal_fails_no_call_but_ctrl_c_does() {
    use rustix::process::{Pid, Signal, kill_process};
    let Some((mut cluster, mount)) = small_mounted_or_skip() else { return };
    let calls = ["file.close()", "os.replace('old', 'new')", "os.mkdir('made')", "os.mkdir('no')"];
    let mut jobs = Vec::new();
    for (number, call) in calls.iter().enumerate() {
        write_file(&mount.join(format!("{number}/old")), b"old");
        let setup = if number == 0 { "file = open('state', 'wb'); file.write(b'saved')" } else { "" };
        let script = format!(
            "import os, signal\nfor number in (1, 3, 15): signal.signal(number, lambda *_: None)\n\
             os.chdir('{number}')\n{setup}\nprint(flush=True)\ninput()\n{call}"
        );
        let mut job = Command::new("python3");
        job.args(["-c", &script]).current_dir(mount.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut job = job.stderr(Stdio::piped()).spawn().expect("starts");
        job.stdout.as_mut().expect("is piped").read_exact(&mut [0]).expect("is ready");
        jobs.push(job);
    }
    cluster.kill_meta(0);
    wait_for_outage(&mount, "metadata");
    let idle = mount.lasting_operations();
    for job in &mut jobs {
        job.stdin.take().expect("is piped").write_all(b"\n").expect("goes on");
    }
    wait_until("all wait", || mount.lasting_operations() >= idle + calls.len() as u64);
    for job in &jobs {
        for signal in [Signal::TERM, Signal::HUP, Signal::QUIT] {
            kill_process(Pid::from_child(job), signal).expect("it runs");
        }
    }
    // Python handles SIGINT too. By the end of this job, the mount has seen the signals of the others.
    end_by_signal(jobs.pop().expect("the last"), Signal::INT);
    cluster.start_all();
    for (job, call) in jobs.into_iter().zip(calls) {
        let ended = job.wait_with_output().expect("ends");
        assert!(ended.status.success(), "{call}: {}", String::from_utf8_lossy(&ended.stderr));
    }
    assert_eq!(cluster.torchfs(["cat", "/0/state"]).stdout, b"saved");
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_soft_mount_returns_errors_in_time() {
    if !fuse_or_skip() {
        return;
    }
    let mut cluster = Cluster::start_small();
    write_file(&cluster.dir().join("f"), b"content");
    put(&cluster, &cluster.dir().join("f"), "/f");
    let mount = Mount::start_with(&cluster, "mnt", &["-o", "soft,timeo=3"]);
    let fails_in_time = |result: std::io::Result<()>, began: Instant| {
        assert_eq!(result.expect_err("no node answers").raw_os_error(), Some(5));
        assert!(began.elapsed() < Duration::from_secs(15), "{:?}", began.elapsed());
    };
    kill_stores(&mut cluster);
    let began = Instant::now();
    fails_in_time(fs::read(mount.join("f")).map(drop), began);
    assert!(began.elapsed() >= Duration::from_secs(3), "{:?}", began.elapsed());
    cluster.kill_meta(0);
    fails_in_time(fs::create_dir(mount.join("new")), Instant::now());
}

/// Lists all directories, and reads attributes and content of all files.
fn walk(dir: &Path, source: &Path) -> usize {
    let mut files = 0;
    for entry in fs::read_dir(dir).expect("lists") {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name())).expect("an entry");
        if fs::symlink_metadata(&path).expect("is there").is_dir() {
            files += walk(&path, &source.join(name));
        } else {
            assert!(fs::read(&path).expect("reads") == fs::read(source.join(name)).expect("reads"));
            files += 1;
        }
    }
    files
}

#[test]
#[ignore = "long tier"]
fn without_metadata_snapshots_and_open_files_are_read_and_all_other_calls_wait() {
    /// They concern a file, a link, a listing and a missing name beside a snapshot, and a live directory.
    const LIVE_CALLS: [&str; 7] = [
        "cat sets/latest",
        "cat sets/current/class-0/00000.bin",
        "ls sets",
        "test ! -e sets/missing",
        "cat sets/data/class-0/00000.bin",
        "stat sets/data",
        "cat sets/open",
    ];
    let Some((cluster, writable)) = small_mounted_or_skip() else { return };
    let source = cluster.dir().join("source");
    write_small_files(&source, 3, 20, 20_000);
    cluster.torchfs(["mkdir", "/sets"]).ok();
    put(&cluster, &source, "/sets/data");
    cluster.torchfs(["snapshot", "/sets/data", "v1"]).ok();
    let content = Noise::new(1).bytes(300_000);
    write_file(&writable.join("sets/open"), &content);
    write_file(&writable.join("sets/latest"), b"step 100");
    std::os::unix::fs::symlink("data@v1", writable.join("sets/current")).expect("links");

    let mounts = [
        writable,
        Mount::start_with(&cluster, "read-only", &["-o", "ro"]),
        Mount::start_under(&cluster, "old-kernel", &["env", "TORCHFS_ASSUME_LINUX=5.15"], &["-o", "ro"]),
    ];
    let start_live_calls = || mounts.iter().flat_map(|mount| LIVE_CALLS.map(|call| (call, start(call, mount))));
    let read_frozen_and_open = |open_files: &[fs::File]| {
        for (mount, file) in mounts.iter().zip(open_files) {
            assert_eq!(walk(&mount.join("sets/data@v1"), &source), 60);
            rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).expect("advises");
            let mut read = vec![0; content.len()];
            file.read_exact_at(&mut read, 0).expect("reads");
            assert!(read == content);
        }
    };
    let open_files = mounts.each_ref().map(|mount| fs::File::open(mount.join("sets/open")).expect("opens"));
    // The kernel of a read-only mount keeps only the attributes that it has requested again after a second.
    for _ in 0..2 {
        start_live_calls().for_each(|(call, mut program)| assert!(program.wait().expect("ends").success(), "{call}"));
        read_frozen_and_open(&open_files);
        let began = Instant::now();
        wait_until("the first attributes expire", || began.elapsed() > LEASE);
    }

    cluster.freeze_meta(0);
    mounts.iter().for_each(|mount| wait_for_outage(mount, "metadata"));
    read_frozen_and_open(&open_files);
    let mut waiting: Vec<_> = start_live_calls().collect();
    let began = Instant::now();
    wait_until("they have had time", || began.elapsed() > 2 * LEASE);
    read_frozen_and_open(&open_files);
    let has_ended = |(call, program): &mut (&'static str, Child)| program.try_wait().expect("is asked").map(|_| *call);
    let ended: Vec<_> = waiting.iter_mut().filter_map(has_ended).collect();
    cluster.thaw_meta(0);

    assert!(ended.is_empty(), "these have not waited: {ended:?}");
    for (call, mut program) in waiting {
        assert!(program.wait().expect("ends").success(), "{call}");
    }
    drop(open_files);
    mounts.into_iter().for_each(Mount::unmount);
}

#[test]
#[ignore = "long tier"]
fn an_unmount_without_a_cluster_keeps_what_is_not_stored() {
    if !fuse_or_skip() {
        return;
    }
    let mut cluster = Cluster::start_small();
    let mut mount = Mount::start_with(&cluster, "mnt", &["-o", "umount_timeo=2,commit=0"]);
    let content = Noise::new(4).bytes(3_000_000);
    write_file(&cluster.dir().join("source"), &content);
    let script = "exec python3 -c \"
import time
file = open('file', 'wb', 0)
file.write(open('../source', 'rb').read())
open('../written', 'w').close()
time.sleep(1000)\"";
    let writer = start(script, &mount);
    wait_until("it is written", || cluster.dir().join("written").exists());
    cluster.kill_all();
    end_by_signal(writer, rustix::process::Signal::KILL);
    let began = Instant::now();
    let text = run(cluster.command(["umount"]).arg(mount.path())).failed_with(exit::FAILED);
    assert!(text.contains("1 file could not be stored"), "{text}");
    assert!(began.elapsed() < Duration::from_secs(40), "{:?}", began.elapsed());
    assert!(mount.has_ended());
    cluster.start_all();
    cluster.wait_until_up();
    let recover = |words: &[&str]| {
        let cache = cluster.dir().join("mnt-cache");
        run(cluster.command(["recover", "--cache-dir"]).arg(cache).args(words)).ok()
    };
    let list: serde_json::Value = serde_json::from_str(&recover(&["list", "--json"])).expect("JSON");
    recover(&["put", list[0]["id"].as_str().expect("one file")]);
    assert!(cluster.torchfs(["cat", "/file"]).stdout == content);
}

#[test]
#[ignore = "long tier"]
fn a_mount_without_a_cluster_waits_for_it() {
    if !fuse_or_skip() {
        return;
    }
    let mut cluster = Cluster::start_small();
    write_file(&cluster.dir().join("f"), b"content");
    put(&cluster, &cluster.dir().join("f"), "/f");
    cluster.kill_all();
    let point = cluster.dir().join("mnt");
    fs::create_dir(&point).expect("mkdir");
    let mount = |cluster: &Cluster| {
        let cache = cluster.dir().join("cache");
        run(cluster.command(["mount", "--background", "--cache-dir"]).arg(cache).arg(&point))
    };
    let mounted = mount(&cluster);
    assert!(mounted.stderr.contains("does not respond yet"), "{}", mounted.stderr);
    mounted.ok();
    assert_eq!(mounts_below(&point), std::slice::from_ref(&point), "no program writes into the directory below");
    run(cluster.command(["umount"]).arg(&point)).ok();
    assert!(mounts_below(&point).is_empty());
    mount(&cluster).ok();
    let mut reader = Command::new("cat").arg(point.join("f")).stdout(Stdio::piped()).spawn().expect("starts");
    assert!(reader.try_wait().expect("it can be asked").is_none(), "it waits");
    cluster.start_all();
    assert_eq!(reader.wait_with_output().expect("ends").stdout, b"content");
    run(cluster.command(["umount"]).arg(&point)).ok();
}
