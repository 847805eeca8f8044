//! [`Caller`]: the thread that made a request, and its process.

use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use std::fs;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use torchfs_core::InodeId;

/// POSIX shells redirect the descriptors 0 to 9.
const REDIRECTED_DESCRIPTORS: u32 = 10;

/// For this long, a thread's number is taken to mean the same thread. The kernel uses all other numbers first.
const SAME_THREAD_TIME: Duration = Duration::from_millis(20);

/// The latest thread that /proc has shown, when that was, and its process. Asking takes as long as a whole request.
static LATEST_PROCESS: Mutex<Option<(Caller, Instant, u32)>> = Mutex::new(None);

/// Whether /proc numbers threads as requests do. A process in a new pid namespace may still have the /proc of the outer
/// one. It then has several numbers there.
static IS_OWN_PROC: LazyLock<bool> = LazyLock::new(|| {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
    numbers.is_none_or(|numbers| numbers.split_whitespace().count() == 1)
});

/// The thread that made a request. It is 0 if the kernel does not know it: for pages that are written back later, and
/// for callers in another pid namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Caller(pub u32);

impl Caller {
    /// Whether the kernel named the thread.
    pub fn is_known(self) -> bool {
        self.0 != 0
    }

    /// The process of the thread. `None` if it is unknown. The thread still exists, because it waits for the reply.
    pub fn process(self) -> Option<u32> {
        let latest = LATEST_PROCESS.lock().filter(|(thread, at, _)| *thread == self && at.elapsed() < SAME_THREAD_TIME);
        if let Some((.., process)) = latest {
            return Some(process);
        }
        let process = self.field("Tgid:")?.parse().ok()?;
        *LATEST_PROCESS.lock() = Some((self, Instant::now(), process));
        Some(process)
    }

    /// The supplementary groups of the thread. `None` if /proc does not show it.
    pub fn groups(self) -> Option<Vec<u32>> {
        Some(self.field("Groups:")?.split_whitespace().filter_map(|group| group.parse().ok()).collect())
    }

    /// Whether the thread has ended. This also works for threads of other users, even if /proc hides them.
    pub fn has_ended(self) -> bool {
        let pid = i32::try_from(self.0).ok().and_then(Pid::from_raw);
        pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
    }

    /// For an exiting thread: the signal that ended its process, or 0 if none did. `None` for a running thread.
    pub fn exit_signal(self) -> Option<u32> {
        const PF_EXITING: u32 = 4;
        let stat = self.proc_file("stat")?;
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split_whitespace().collect();
        // proc_pid_stat(5) numbers fields from 1. `fields` begins with the third.
        let field = |number: usize| fields.get(number - 3)?.parse::<u32>().ok();
        (field(9)? & PF_EXITING != 0).then(|| field(52).unwrap_or(0) & 0x7f)
    }

    /// The session of the thread, and the time of its start in ticks since the boot.
    pub fn session_and_start(self) -> Option<(u64, u64)> {
        let stat = self.proc_file("stat")?;
        let fields = stat.rsplit_once(") ")?.1;
        let field = |number: usize| fields.split_whitespace().nth(number - 3)?.parse().ok();
        Some((field(6)?, field(22)?))
    }

    /// Whether the process has a descriptor for writing to a file with this number. Only the first descriptors count:
    /// those that shells redirect. False if /proc does not tell.
    pub fn writes_to(self, ino: InodeId) -> bool {
        (0..REDIRECTED_DESCRIPTORS).filter_map(|number| self.proc_file(&format!("fdinfo/{number}"))).any(|info| {
            let field = |name| info.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
            let flags = field("flags:").and_then(|flags| u32::from_str_radix(flags, 8).ok()).unwrap_or(0);
            flags & OFlags::ACCMODE.bits() != 0 && field("ino:").is_some_and(|number| number.parse() == Ok(ino.0))
        })
    }

    fn field(self, field: &str) -> Option<String> {
        self.status()?.lines().find_map(|line| line.strip_prefix(field)).map(|value| value.trim().to_owned())
    }

    /// Content of the thread's /proc/PID/status, if it can be read.
    pub fn status(self) -> Option<String> {
        self.proc_file("status")
    }

    fn proc_file(self, name: &str) -> Option<String> {
        if !self.is_known() || !*IS_OWN_PROC {
            return None;
        }
        // The name of a thread need not be UTF-8.
        Some(String::from_utf8_lossy(&fs::read(format!("/proc/{}/{name}", self.0)).ok()?).into_owned())
    }
}

/// The origin of a request that changes or closes a file.
#[derive(Clone, Copy, Debug, Default)]
pub struct WritingThread {
    pub thread: Caller,
    /// The kernel's number for the descriptor table of the process, which FUSE calls the lock owner. Threads share it,
    /// and a child process has another one. Only close(2) and direct writes have it.
    pub descriptors: Option<u64>,
}

impl From<Caller> for WritingThread {
    fn from(thread: Caller) -> Self {
        WritingThread { thread, descriptors: None }
    }
}

/// The processes that opened a file for writing, or wrote to it.
///
/// close(2) needs them. A child process inherits descriptors and closes them, at the latest at exec(3). That must not
/// commit what its parent is still writing.
#[derive(Debug, Default)]
pub struct WriterProcesses(Mutex<WriterList>);

#[derive(Debug, Default)]
struct WriterList {
    /// The thread of the last request, and its process.
    latest: Option<(Caller, Option<u32>)>,
    processes: Vec<u32>,
    /// Whether a writer's process was unknown.
    has_unknown: bool,
    /// The descriptor tables of unknown processes that have written since their last close(2).
    tables: Vec<u64>,
}

impl WriterList {
    /// Consecutive requests of one thread cost a single look at /proc.
    fn process(&mut self, thread: Caller) -> Option<u32> {
        let latest = self.latest.filter(|(latest, _)| *latest == thread);
        self.latest.insert(latest.unwrap_or_else(|| (thread, thread.process()))).1
    }
}

impl WriterProcesses {
    /// Adds the process of a writer. Returns whether it is new.
    pub fn add(&self, writer: WritingThread) -> bool {
        let mut list = self.0.lock();
        let before = (list.processes.len(), list.tables.len(), list.has_unknown);
        match list.process(writer.thread) {
            Some(process) if !list.processes.contains(&process) => list.processes.push(process),
            Some(_) => {}
            None => {
                list.has_unknown = true;
                if let Some(table) = writer.descriptors.filter(|table| !list.tables.contains(table)) {
                    list.tables.push(table);
                }
            }
        }
        before != (list.processes.len(), list.tables.len(), list.has_unknown)
    }

    /// For the journal: whether a writer is unknown, four processes and a descriptor table. Further writers count as
    /// unknown, so their close(2) still commits.
    pub fn words(&self) -> [u64; 4] {
        let list = self.0.lock();
        let process = |at: usize| u64::from(list.processes.get(at).copied().unwrap_or(0));
        let has_unknown = list.has_unknown || list.processes.len() > 4;
        let table = if let [only] = list.tables[..] { only } else { 0 };
        [has_unknown.into(), process(0) | process(1) << 32, process(2) | process(3) << 32, table]
    }

    pub fn from_words([has_unknown, first, second, table]: [u64; 4]) -> Self {
        let processes = [first, first >> 32, second, second >> 32].map(|process| process as u32);
        let processes = processes.into_iter().filter(|process| *process != 0).collect();
        let tables = Some(table).filter(|table| *table != 0).into_iter().collect();
        WriterProcesses(Mutex::new(WriterList { latest: None, processes, has_unknown: has_unknown != 0, tables }))
    }

    /// Whether /proc did not show one of the writers.
    pub fn has_unknown(&self) -> bool {
        self.0.lock().has_unknown
    }

    /// Call this for a close(2). Returns whether it must commit: its process is a writer, or it may be one and no other
    /// is known whose close is still to come.
    pub fn close(&self, closer: WritingThread) -> bool {
        let mut list = self.0.lock();
        if let Some(at) = list.tables.iter().position(|&table| Some(table) == closer.descriptors) {
            list.tables.swap_remove(at);
            return true;
        }
        match list.process(closer.thread) {
            Some(process) if list.processes.contains(&process) => true,
            Some(_) => list.has_unknown && list.tables.is_empty(),
            None => list.tables.is_empty(),
        }
    }

    /// Removes all processes.
    pub fn clear(&self) {
        *self.0.lock() = WriterList::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn this_thread() -> WritingThread {
        let link = fs::read_link("/proc/thread-self").expect("proc");
        Caller(link.file_name().and_then(|name| name.to_str()).expect("a number").parse().expect("a number")).into()
    }

    #[test]
    fn threads_of_one_process_count_as_one_writer() {
        let writers = WriterProcesses::default();
        writers.add(this_thread());
        assert!(writers.close(this_thread()));
        std::thread::scope(|scope| {
            scope.spawn(|| assert!(writers.close(this_thread())));
        });
        // Process 1 has not written here.
        assert!(!writers.close(Caller(1).into()));
    }

    #[test]
    fn an_unknown_caller_may_be_any_process() {
        let writers = WriterProcesses::default();
        writers.add(this_thread());
        assert!(writers.close(Caller(0).into()));
        assert!(!writers.close(Caller(1).into()));
        writers.add(Caller(0).into());
        assert!(writers.close(Caller(1).into()));
    }

    #[test]
    fn unknown_writers_are_told_apart_by_their_descriptor_tables() {
        let [parent, child, other] =
            [1, 2, 3].map(|table| WritingThread { thread: Caller(0), descriptors: Some(table) });
        let writers = WriterProcesses::default();
        writers.add(Caller(0).into());
        assert!(writers.close(child), "it may have opened the file");
        assert_eq!([parent, parent].map(|writer| writers.add(writer)), [true, false]);
        let restored = WriterProcesses::from_words(writers.words());
        assert_eq!([child, parent].map(|closer| restored.close(closer)), [false, true]);
        writers.add(other);
        assert!(WriterProcesses::from_words(writers.words()).close(other));
        assert_eq!([child, other, other, parent].map(|closer| writers.close(closer)), [false, true, false, true]);
        assert!(writers.close(child), "no other close is to come");
    }
}
