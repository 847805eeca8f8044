//! [`Job`]: a task-local identity of the programs on whose behalf a task changes files.
//!
//! One mount or agent queues the changes of many jobs. It sets the job around each request, so that a failed commit is
//! reported to the job that made the changes, and does not stop unrelated ones.

tokio::task_local! {
    static SOURCE: JobSource;
}

/// The programs that may rely on each other's changes. All calls outside of a scope belong to the default job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Job {
    pub(super) id: u64,
    /// Identify the running program and its job also for the next client, which may inherit their loss.
    programs: [Option<u64>; 2],
}

#[derive(Clone, Copy)]
enum JobSource {
    Known(Job),
    /// Most calls never need their job, and finding it takes time.
    Thread(u32, fn(u32) -> Job),
}

impl Job {
    /// No later program may have the name `program`, also after a restart of the machine.
    pub fn new(name: &str, program: Option<&str>) -> Job {
        Job { id: fnv1a(name), programs: [program.map(fnv1a), None] }
    }

    /// A later client that gives a job this name stops all its programs for a loss, not only those that wrote.
    #[must_use]
    pub fn lasting_as(self, name: Option<&str>) -> Job {
        Job { programs: [self.programs[0], name.map(fnv1a)], ..self }
    }

    /// The names under which a dirty marker has this job.
    pub(super) fn programs(self) -> impl Iterator<Item = u64> {
        self.programs.into_iter().flatten()
    }

    /// The job of the running task.
    pub fn current() -> Job {
        match SOURCE.try_with(|source| *source) {
            Ok(JobSource::Known(job)) => job,
            Ok(JobSource::Thread(thread, identify)) => identify(thread),
            Err(_) => Job::default(),
        }
    }

    /// Runs `work` for this job. Tasks that it spawns belong to the default job.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        SOURCE.scope(JobSource::Known(self), work)
    }

    /// Runs `work` for the job of a thread.
    pub fn scope_of_thread<F: Future>(
        thread: u32,
        identify: fn(u32) -> Job,
        work: F,
    ) -> impl Future<Output = F::Output> {
        SOURCE.scope(JobSource::Thread(thread, identify), work)
    }
}

/// Dirty markers on disk have these hashes, so the function must not change.
fn fnv1a(name: &str) -> u64 {
    name.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}
