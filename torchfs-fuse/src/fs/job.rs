//! The job of a caller is its session (setsid(2)). That of a script includes all its commands, and batch systems,
//! containers and logins each begin one.

use super::caller::Caller;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant};
use torchfs_core::client::Job;

/// For this long, a thread is taken to stay in its job. Asking takes longer than a queued change.
const SAME_JOB_TIME: Duration = Duration::from_millis(500);

/// Most threads whose jobs are remembered.
const THREADS_MAX: usize = 1024;

static JOBS: Mutex<BTreeMap<u32, (Instant, Job)>> = Mutex::new(BTreeMap::new());

static BOOT: LazyLock<String> =
    LazyLock::new(|| std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default());

/// Names the mount for all its servers, if it has a keeper. A session stays one job through their restarts. A new mount
/// does not stop the login that has made it.
pub static KEPT_MOUNT: OnceLock<String> = OnceLock::new();

/// The job of a thread that waits for a reply. All callers that /proc does not show count as one program.
pub fn job_of(thread: u32) -> Job {
    if let Some((_, job)) = JOBS.lock().get(&thread).filter(|(at, _)| at.elapsed() < SAME_JOB_TIME) {
        return *job;
    }
    let process = Caller(thread).process().unwrap_or(0);
    let (session, start) = Caller(process).session_and_start().unwrap_or_default();
    let job = Job::new(&session.to_string(), Some(&format!("{} {process} {start}", *BOOT)));
    let job = job.lasting_as(KEPT_MOUNT.get().map(|mount| format!("session {session} of {mount}")).as_deref());
    let mut jobs = JOBS.lock();
    if jobs.len() >= THREADS_MAX {
        jobs.clear();
    }
    jobs.insert(thread, (Instant::now(), job));
    job
}
