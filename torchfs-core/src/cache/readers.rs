//! [`Readers`]: whether programs spend their time on their own work, or wait for the mount.
//!
//! The time from a request to its answer is waiting. The time between two requests of a thread is its own work, except
//! for the time in which it waited for a CPU.

use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::ops::AddAssign;
use std::time::{Duration, Instant};
use torchfs_protocol::waits::Waits;

/// This much time between two requests is the way from the mount to the reader and back: two context switches, and the
/// kernel's work.
const SWITCH: Duration = Duration::from_micros(100);

/// The mount's thread waits for a CPU before it sees a request, about as long as the reader does, and at most this long.
const UNSEEN_WAIT_MAX: Duration = Duration::from_millis(4);

/// The two seldom wait at the same request, so this much of the reader's wait is carried to later ones.
const CARRIED_WAIT_MAX: Duration = Duration::from_millis(20);

/// Readers lack CPUs if they wait for one for this part (1/4) of their time.
const CPU_PART: u64 = 4;

/// Most threads that are tracked.
const THREADS_MAX: usize = 1024;

/// If there are too many threads, those without a request for this long are removed.
const THREAD_IDLE: Duration = Duration::from_secs(60);

/// A reader that waits for a smaller part of its time is limited by its own work.
const WAITING_PART: f64 = 0.1;

/// How all readers spent their time, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReaderTime {
    /// Their own work between two requests.
    pub compute_us: u64,
    /// Waiting for storage nodes.
    pub storage_us: u64,
    /// Waiting for metadata nodes.
    pub metadata_us: u64,
    /// Waiting for the mount itself, and for the kernel on the way there.
    pub mount_us: u64,
}

/// What limits the speed of readers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Bottleneck {
    /// The readers' own work.
    Compute,
    /// Storage nodes.
    Storage,
    /// Metadata nodes.
    Metadata,
    /// The mount itself.
    Mount,
}

/// A request of a thread to a mount, and its answer.
#[derive(Clone, Copy, Debug)]
pub struct AnsweredRequest {
    /// The thread that waited.
    pub thread: u32,
    /// When the request arrived.
    pub began: Instant,
    /// When it was answered.
    pub ended: Instant,
    /// What the mount waited for in between.
    pub waits: Waits,
}

impl ReaderTime {
    /// The whole time.
    pub fn total_us(&self) -> u64 {
        self.compute_us + self.waited_us()
    }

    /// The time that readers waited.
    pub fn waited_us(&self) -> u64 {
        self.storage_us + self.metadata_us + self.mount_us
    }

    /// What took most of the time. Waiting counts only from a tenth of the time. `None` if there was no reader.
    pub fn bottleneck(&self) -> Option<Bottleneck> {
        let (total, waited) = (self.total_us(), self.waited_us());
        if total == 0 {
            return None;
        }
        if (waited as f64) < total as f64 * WAITING_PART {
            return Some(Bottleneck::Compute);
        }
        let causes = [
            (self.mount_us, Bottleneck::Mount),
            (self.metadata_us, Bottleneck::Metadata),
            (self.storage_us, Bottleneck::Storage),
        ];
        causes.into_iter().max_by_key(|(time, _)| *time).map(|(_, cause)| cause)
    }
}

/// A [`ReaderTime`], and the microseconds that the readers waited for a CPU besides.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ThreadTime {
    pub time: ReaderTime,
    pub processor_us: u64,
}

impl ThreadTime {
    /// Whether readers waited for a CPU for long, and longer than for the cluster.
    pub fn lacks_processors(&self) -> bool {
        let ThreadTime { time, processor_us } = *self;
        processor_us * CPU_PART >= time.total_us() + processor_us && processor_us > time.storage_us + time.metadata_us
    }
}

impl AddAssign for ReaderTime {
    fn add_assign(&mut self, other: ReaderTime) {
        self.compute_us += other.compute_us;
        self.storage_us += other.storage_us;
        self.metadata_us += other.metadata_us;
        self.mount_us += other.mount_us;
    }
}

/// The threads that send requests to a mount.
#[derive(Debug, Default)]
pub(super) struct Readers {
    threads: HashMap<u32, ReaderThread>,
}

/// How long a thread has run since it started, and how long it has waited for a CPU.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ScheduledTime {
    running: Duration,
    runnable: Duration,
}

impl ScheduledTime {
    /// Zero if the kernel does not tell.
    pub fn of(thread: u32) -> ScheduledTime {
        let text = std::fs::read_to_string(format!("/proc/{thread}/schedstat")).unwrap_or_default();
        let field = |at| Duration::from_nanos(text.split(' ').nth(at).and_then(|it| it.parse().ok()).unwrap_or(0));
        ScheduledTime { running: field(0), runnable: field(1) }
    }
}

#[derive(Debug)]
struct ReaderThread {
    /// When its last request was answered.
    answered: Instant,
    /// Its times when they were last checked.
    scheduled: Option<ScheduledTime>,
    /// Its wait for a CPU that no wait of the mount has matched yet.
    carried: Duration,
    /// The epoch that it last read from.
    epoch: Option<u64>,
    /// Counts for the epoch that it reads from next: a name is looked up before its file is opened.
    pending: ThreadTime,
}

impl Readers {
    /// Whether a request needs the [`ScheduledTime`] of its thread. That takes too long for a caller with a lock.
    pub fn needs_wait(&self, request: &AnsweredRequest) -> bool {
        // The time of a thread that has never read is not counted.
        let reader = self.threads.get(&request.thread).filter(|thread| thread.epoch.is_some());
        reader.map_or(request.waits.has_read, |thread| request.began > thread.answered + SWITCH)
    }

    /// Records a request. If the thread read from a file, returns the time that counts for `epoch`, the current one.
    pub fn answered(
        &mut self,
        request: &AnsweredRequest,
        wait: Option<ScheduledTime>,
        epoch: u64,
    ) -> Option<ThreadTime> {
        if self.threads.len() >= THREADS_MAX && !self.threads.contains_key(&request.thread) {
            self.forget_idle(request.ended);
        }
        let new = || ReaderThread {
            answered: request.began,
            scheduled: None,
            carried: Duration::ZERO,
            epoch: None,
            pending: ThreadTime::default(),
        };
        let thread = self.threads.entry(request.thread).or_insert_with(new);
        thread.add(request, wait);
        thread.answered = thread.answered.max(request.ended);
        if request.waits.has_announced {
            thread.pending = ThreadTime::default();
        }
        if !request.waits.has_read {
            return None;
        }
        let mut time = std::mem::take(&mut thread.pending);
        if thread.epoch.replace(epoch) != Some(epoch) {
            // Work between two epochs belongs to neither.
            (time.time.compute_us, time.processor_us) = (0, 0);
        }
        Some(time)
    }

    fn forget_idle(&mut self, now: Instant) {
        self.threads.retain(|_, thread| now.saturating_duration_since(thread.answered) < THREAD_IDLE);
        if self.threads.len() >= THREADS_MAX {
            self.threads.clear();
        }
    }
}

impl ReaderThread {
    /// Adds the time up to the answer of a request. If requests overlap, as the kernel's readahead does, each moment counts once.
    fn add(&mut self, request: &AnsweredRequest, scheduled: Option<ScheduledTime>) {
        let (now, before) = scheduled.and_then(|now| Some((now, self.scheduled.replace(now)?))).unwrap_or_default();
        let between = request.began.saturating_duration_since(self.answered);
        let processor = now.runnable.saturating_sub(before.runnable).min(between.saturating_sub(SWITCH));
        let asleep = between.saturating_sub(SWITCH + processor + now.running.saturating_sub(before.running));
        let unseen = asleep.min(self.carried + processor).min(UNSEEN_WAIT_MAX);
        self.carried = (self.carried + processor - unseen).min(CARRIED_WAIT_MAX);
        let switch = between.min(SWITCH) + unseen;
        let waited = request.ended.saturating_duration_since(request.began.max(self.answered));
        let storage = request.waits.storage.min(waited);
        let metadata = request.waits.metadata.min(waited - storage);
        let micros = |time: Duration| time.as_micros() as u64;
        self.pending.processor_us += micros(processor);
        self.pending.time += ReaderTime {
            compute_us: micros(between.saturating_sub(switch + processor)),
            storage_us: micros(storage),
            metadata_us: micros(metadata),
            mount_us: micros(waited - storage - metadata + switch),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// One thread that sends one request after the other.
    struct Program {
        readers: Readers,
        scheduled: ScheduledTime,
        processor_us: u64,
        now: Instant,
        time: ReaderTime,
    }

    impl Program {
        fn new() -> Program {
            let (readers, scheduled, processor_us) = Default::default();
            Program { readers, scheduled, processor_us, now: Instant::now(), time: ReaderTime::default() }
        }

        fn computes(&mut self, time: Duration) {
            self.now += time;
            self.scheduled.running += time;
        }

        fn waits(&mut self, epoch: u64, time: Duration, waits: Waits) {
            let (began, ended) = (self.now, self.now + time);
            self.now = ended;
            let request = AnsweredRequest { thread: 7, began, ended, waits };
            let wait = self.readers.needs_wait(&request).then_some(self.scheduled);
            let counted = self.readers.answered(&request, wait, epoch).unwrap_or_default();
            self.time += counted.time;
            self.processor_us += counted.processor_us;
        }

        fn reads(&mut self, epoch: u64, time: Duration, storage: Duration) {
            self.waits(epoch, time, Waits { storage, has_read: true, ..Waits::default() });
        }
    }

    #[test]
    fn a_reader_that_computes_nothing_is_bound_by_what_it_waits_for() {
        let mut program = Program::new();
        for _ in 0..100 {
            program.computes(SWITCH / 2);
            program.reads(0, SWITCH / 10, Duration::ZERO);
        }
        assert_eq!((program.time.compute_us, program.time.bottleneck()), (0, Some(Bottleneck::Mount)));
        program.reads(0, 500 * MS, 499 * MS);
        assert_eq!(program.time.bottleneck(), Some(Bottleneck::Storage));
    }

    #[test]
    fn a_reader_that_waits_little_is_bound_by_its_own_work() {
        let mut program = Program::new();
        for _ in 0..100 {
            program.computes(20 * MS);
            program.reads(0, MS, MS);
        }
        assert_eq!(program.time.bottleneck(), Some(Bottleneck::Compute));
        assert_eq!(ReaderTime::default().bottleneck(), None);
    }

    #[test]
    fn the_wait_for_a_cpu_is_neither_work_nor_file_access() {
        let mut program = Program::new();
        let lacks = |it: &Program| ThreadTime { time: it.time, processor_us: it.processor_us }.lacks_processors();
        program.scheduled.runnable = 500 * MS;
        program.reads(0, MS, Duration::ZERO);
        program.scheduled.runnable += 10 * MS;
        program.now += 10 * MS;
        program.computes(10 * MS);
        program.reads(0, MS, Duration::ZERO);
        assert_eq!((program.time.compute_us, program.processor_us, program.time.mount_us), (9900, 10_000, 2100));
        assert!(lacks(&program));
        program.now += 100 * MS;
        program.reads(0, MS, Duration::ZERO);
        assert!(!lacks(&program), "it sleeps while the model computes");
    }

    #[test]
    fn a_reader_and_its_mount_that_wait_for_a_cpu_in_turn_compute_nothing() {
        let mut program = Program::new();
        for turn in 0..100 {
            program.now += SWITCH + 3 * MS;
            program.scheduled.runnable += turn % 2 * 3 * MS;
            program.reads(0, SWITCH, Duration::ZERO);
        }
        assert_eq!((program.time.compute_us, program.processor_us), (0, 150_000));
    }

    #[test]
    fn an_outage_counts_although_no_file_was_open_then() {
        let mut program = Program::new();
        program.reads(0, MS, MS);
        let outage = Duration::from_secs(13);
        program.waits(0, outage, Waits { metadata: outage, ..Waits::default() });
        assert_eq!(program.time.metadata_us, 0, "it is not known yet what it is for");
        program.reads(0, MS, MS);
        assert_eq!(program.time.metadata_us, 13_000_000);
        assert_eq!(program.time.bottleneck(), Some(Bottleneck::Metadata));
    }

    #[test]
    fn announcing_an_order_belongs_to_no_epoch() {
        let mut program = Program::new();
        program.waits(0, Duration::from_secs(4), Waits { metadata: MS, has_announced: true, ..Waits::default() });
        program.reads(0, MS, MS);
        assert_eq!(program.time.total_us(), 1000);
    }

    #[test]
    fn what_a_thread_does_between_two_epochs_belongs_to_neither() {
        let mut program = Program::new();
        program.reads(0, MS, MS);
        program.computes(Duration::from_secs(60));
        program.reads(1, MS, MS);
        assert_eq!((program.time.compute_us, program.time.storage_us), (0, 2000));
        program.computes(10 * MS);
        program.reads(1, MS, MS);
        assert_eq!(program.time.compute_us, 9900);
    }

    #[test]
    fn requests_at_the_same_time_count_once() {
        let (mut readers, now) = (Readers::default(), Instant::now());
        let mut time = ReaderTime::default();
        for from in 0..4 {
            let waits = Waits { storage: 10 * MS, has_read: true, ..Waits::default() };
            let request = AnsweredRequest { thread: 7, began: now + from * MS, ended: now + (10 + from) * MS, waits };
            time += readers.answered(&request, None, 0).unwrap_or_default().time;
        }
        assert_eq!((time.storage_us, time.total_us()), (13_000, 13_000));
    }

    #[test]
    fn threads_are_bounded() {
        let (mut readers, now) = (Readers::default(), Instant::now());
        for thread in 0..3 * THREADS_MAX as u32 {
            let request = AnsweredRequest { thread, began: now, ended: now, waits: Waits::default() };
            readers.answered(&request, None, 0);
            assert!(readers.threads.len() <= THREADS_MAX);
        }
    }
}
