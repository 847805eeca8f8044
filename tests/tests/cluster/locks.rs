//! flock(2) and fcntl(2) locks between two mounts, and between programs on one mount.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};
use torchfs_tests::{Cluster, Mount, fuse_or_skip, mounted_or_skip, small_mounted_or_skip, wait_until};

/// Longer than the cluster keeps the locks of a lost machine.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Evaluates expressions that use an open file and its lock.
const PROGRAM: &str = "
import errno, fcntl, os, signal, sys
from fcntl import LOCK_EX, LOCK_NB, LOCK_SH, LOCK_UN
signal.signal(signal.SIGINT, signal.SIG_DFL)
path, kind = sys.argv[1:]
file = os.open(path, os.O_RDWR)
def lock(how=LOCK_EX, start=0):
    if kind == 'flock': fcntl.flock(file, how)
    elif kind == 'lockf': fcntl.lockf(file, how)
    else: fcntl.lockf(file, how, 10, 100 + start)
    return 'ok'
def read(): return os.pread(file, 100, 0).decode()
def write(text): return os.pwrite(file, text.encode(), 0)
def count(times):
    for _ in range(times):
        lock()
        write(f'{int(read()) + 1:06}')
        lock(LOCK_UN)
    return 'ok'
def extend(times):
    for _ in range(times):
        lock()
        write(os.pread(file, 1000, 0).decode() + '.')
        lock(LOCK_UN)
    return 'ok'
print('ready', flush=True)
for line in sys.stdin:
    try: answer = eval(line)
    except OSError as error: answer = errno.errorcode[error.errno]
    print(answer, flush=True)
";

/// The kind of lock: all bytes with flock(2) or fcntl(2), or a range.
const KINDS: [&str; 3] = ["flock", "lockf", "range"];

struct Program {
    process: Child,
    stdin: Option<ChildStdin>,
    answers: Receiver<String>,
}

impl Program {
    fn start(file: &Path, kind: &str) -> Program {
        let mut command = Command::new("python3");
        command.args(["-c", PROGRAM]).arg(file).arg(kind).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().expect("python3 runs");
        let stdout = BufReader::new(process.stdout.take().expect("is piped"));
        let (sender, answers) = channel();
        std::thread::spawn(move || stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let program = Program { stdin: process.stdin.take(), process, answers };
        assert_eq!(program.answer(), "ready");
        program
    }

    fn send(&mut self, expression: &str) {
        writeln!(self.stdin.as_mut().expect("it runs"), "{expression}").expect("it listens");
    }

    #[track_caller]
    fn answer(&self) -> String {
        self.answers.recv_timeout(TIMEOUT).expect("it answers")
    }

    #[track_caller]
    fn ask(&mut self, expression: &str) -> String {
        self.send(expression);
        self.answer()
    }

    /// Ends the program, which closes the file.
    fn end(mut self) {
        drop(self.stdin.take());
        assert!(self.process.wait().expect("it ends").success());
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Creates a file with a number. A new cluster refuses locks until its metadata nodes know each other.
fn numbered_file(mount: &Mount, name: &str) {
    std::fs::write(mount.join(name), "000000").expect("writes");
    let mut program = Program::start(&mount.join(name), "flock");
    wait_until("locks are known", || program.ask("lock()") == "ok");
    program.end();
}

/// Each program reads, adds one and writes under the lock, and never closes the file.
#[test]
#[ignore = "long tier"]
fn programs_that_count_under_a_lock_lose_no_number() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let other = Mount::start(&cluster, "other");
    for kind in KINDS {
        numbered_file(&mount, kind);
        let mut programs: Vec<Program> =
            [&mount, &mount, &other, &other].iter().map(|on| Program::start(&on.join(kind), kind)).collect();
        programs.iter_mut().for_each(|program| program.send("count(10)"));
        programs.iter().for_each(|program| assert_eq!(program.answer(), "ok"));
        assert_eq!(programs[0].ask("lock() and read()"), "000040", "{kind}");
        programs.into_iter().for_each(Program::end);
    }
    other.unmount();
    mount.unmount();
}

/// A reader that takes an outdated size for the end of the file would miss bytes that other programs wrote.
#[test]
#[ignore = "long tier"]
fn programs_that_extend_a_file_under_a_lock_read_all_of_it() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let other = Mount::start(&cluster, "other");
    numbered_file(&mount, "file");
    let mut programs: Vec<Program> =
        [&mount, &mount, &other, &other].iter().map(|on| Program::start(&on.join("file"), "flock")).collect();
    programs.iter_mut().for_each(|program| program.send("extend(50)"));
    programs.iter().for_each(|program| assert_eq!(program.answer(), "ok"));
    assert_eq!(programs[0].ask("lock() and os.fstat(file).st_size"), "206");
    programs.into_iter().for_each(Program::end);
    other.unmount();
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_signal_ends_a_program_that_unlocks_during_an_outage() {
    let Some((cluster, mount)) = mounted_or_skip() else { return };
    numbered_file(&mount, "file");
    let mut program = Program::start(&mount.join("file"), "flock");
    assert_eq!(program.ask("lock() and write('999999')"), "6");
    (0..6).for_each(|store| cluster.freeze_store(store));
    program.send("lock(LOCK_UN)");
    wait_until("it waits", || mount.stats()["waits"]["for"] == "storage nodes");
    let began = Instant::now();
    program.process.kill().expect("it runs");
    program.process.wait().expect("it ends");
    assert!(began.elapsed() < Duration::from_secs(10), "it took {:?}", began.elapsed());
    (0..6).for_each(|store| cluster.thaw_store(store));
    let mut next = Program::start(&mount.join("file"), "flock");
    assert_eq!(next.ask("lock() and read()"), "999999");
    next.end();
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn locks_exclude_what_conflicts_and_nothing_else() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let other = Mount::start(&cluster, "other");
    for (on, kind) in [&mount, &other].into_iter().flat_map(|on| KINDS.map(|kind| (on, kind))) {
        numbered_file(&mount, kind);
        let mut one = Program::start(&mount.join(kind), kind);
        let mut two = Program::start(&on.join(kind), kind);
        assert_eq!(one.ask("lock()"), "ok");
        assert_eq!(two.ask("lock(LOCK_EX | LOCK_NB)"), "EAGAIN");
        assert_eq!(two.ask("lock(LOCK_SH | LOCK_NB)"), "EAGAIN");
        if kind == "range" {
            assert_eq!(two.ask("lock(LOCK_EX | LOCK_NB, 10)"), "ok", "the next bytes");
            assert_eq!(one.ask("lock(LOCK_SH | LOCK_NB, 9)"), "EAGAIN", "the last byte is the other's");
        }
        assert_eq!(one.ask("lock(LOCK_SH)"), "ok", "it may become a shared one");
        assert_eq!(two.ask("lock(LOCK_SH | LOCK_NB)"), "ok");
        assert_eq!(one.ask("lock(LOCK_EX | LOCK_NB)"), "EAGAIN");
        // Locks released by close(2) are free for programs on the same machine when it returns.
        assert_eq!(two.ask("os.close(file)"), "None");
        if std::ptr::eq(on, &mount) {
            assert_eq!(one.ask("lock(LOCK_EX | LOCK_NB)"), "ok");
        }
        assert_eq!(one.ask("lock()"), "ok");
        one.end();
        two.end();
    }
    other.unmount();
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_program_that_waits_sees_what_the_holder_wrote_and_the_leader_may_change() {
    let Some((mut cluster, mount)) = mounted_or_skip() else { return };
    let other = Mount::start(&cluster, "other");
    numbered_file(&mount, "file");
    for is_leader_killed in [false, true] {
        let mut holder = Program::start(&mount.join("file"), "flock");
        let mut waiting = Program::start(&other.join("file"), "flock");
        assert_eq!(holder.ask("lock() and write('before')"), "6");
        waiting.send("lock() and read()");
        if is_leader_killed {
            let leader = cluster.leader();
            cluster.kill_meta(leader);
        }
        assert_eq!(Program::start(&other.join("file"), "flock").ask("lock(LOCK_SH | LOCK_NB)"), "EAGAIN");
        assert_eq!(holder.ask("write('after ')"), "6");
        holder.end();
        assert_eq!(waiting.answer(), "after ");
        waiting.end();
    }
    other.unmount();
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_signal_ends_a_program_that_waits_for_a_lock_and_no_lock_stays_behind() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let other = Mount::start(&cluster, "other");
    for kind in ["flock", "lockf"] {
        numbered_file(&mount, kind);
        let mut holder = Program::start(&mount.join(kind), kind);
        assert_eq!(holder.ask("lock()"), "ok");
        let mut waiting = Program::start(&other.join(kind), kind);
        let idle = other.lasting_operations();
        waiting.send("lock()");
        wait_until("it waits", || other.lasting_operations() > idle);
        let began = Instant::now();
        let pid = rustix::process::Pid::from_child(&waiting.process);
        rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("it takes signals");
        waiting.process.wait().expect("it ends");
        assert!(began.elapsed() < Duration::from_secs(10), "it took {:?}", began.elapsed());
        holder.end();
        let mut next = Program::start(&mount.join(kind), kind);
        wait_until("the lock is free", || next.ask("lock(LOCK_EX | LOCK_NB)") == "ok");
        next.end();
    }
    other.unmount();
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn machines_that_are_lost_lose_their_locks_and_cannot_write_to_the_file_any_more() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let (mut killed, frozen) = (Mount::start(&cluster, "killed"), Mount::start(&cluster, "frozen"));
    ["killed-file", "frozen-file"].iter().for_each(|name| numbered_file(&mount, name));
    let mut lost = Program::start(&killed.join("killed-file"), "flock");
    let mut late = Program::start(&frozen.join("frozen-file"), "lockf");
    assert_eq!([lost.ask("lock()"), late.ask("lock() and write('late  ')")], ["ok", "6"]);
    killed.kill();
    frozen.freeze();
    let mut next = ["killed-file", "frozen-file"].map(|name| Program::start(&mount.join(name), "flock"));
    next.iter_mut().for_each(|program| program.send("lock() and read()"));
    next.iter().for_each(|program| assert_eq!(program.answer(), "000000"));
    assert_eq!(next[1].ask("write('next  ') and os.fsync(file)"), "None");

    frozen.thaw();
    assert_eq!(late.ask("os.fsync(file)"), "EIO");
    assert_eq!(late.ask("write('later ')"), "EIO");
    assert_eq!(late.ask("os.close(file)"), "EIO");
    assert_eq!(next[1].ask("read()"), "next  ");
    next.into_iter().for_each(Program::end);
    // Closing and reopening the file makes it usable again.
    wait_until("the file can be written again", || {
        let mut again = Program::start(&frozen.join("frozen-file"), "lockf");
        again.ask("lock() and write('again ') and os.fsync(file)") == "None"
    });
    late.end();
    drop(lost);
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn local_locks_hold_on_one_machine_only() {
    if !fuse_or_skip() {
        return;
    }
    let cluster = Cluster::start_small();
    let [one, two] = ["one", "two"].map(|name| Mount::start_with(&cluster, name, &["-o", "local_lock=all"]));
    std::fs::write(one.join("file"), "").expect("writes");
    for kind in KINDS {
        let mut programs = [&one, &two, &two].map(|on| Program::start(&on.join("file"), kind));
        let answers = programs.each_mut().map(|program| program.ask("lock(LOCK_EX | LOCK_NB)"));
        assert_eq!(answers, ["ok", "ok", "EAGAIN"], "{kind}");
    }
    one.unmount();
    two.unmount();
}
