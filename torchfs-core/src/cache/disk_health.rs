//! [`DiskHealth`]: counts the failures of the disk that a client's cache, staged writes and cache group share.
//!
//! A disk that keeps failing is *disabled*: it gets no new content until it has passed a probe. What it has is still read,
//! because each read is verified. A disk that hangs is disabled too, and is not read until it responds.

mod watchdog;

use crate::error::{Error, ErrorKind, IoContext, Result};
use parking_lot::Mutex;
use rand::Rng;
use rustix::fs::{Advice, Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use torchfs_protocol::metrics::{CACHE_DISK_DISABLED, CACHE_DISK_FAILURES, InstanceCounter};
use watchdog::RunningCalls;
pub(super) use watchdog::excusing_wait;

/// So many failures within this time disable a disk.
const FAILURES_MAX: usize = 16;
const FAILURE_WINDOW: Duration = Duration::from_secs(600);

/// The time until a probe. It doubles whenever the disk is disabled again, because a bad disk may pass probes.
const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

const PROBE_BYTES: usize = 1 << 20;

/// The state of the disk of a cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CacheDiskStats {
    /// Reads and writes that failed, and reads that returned wrong bytes.
    pub failures: u64,
    /// Why the disk gets no new content. `None` while it is in use.
    pub set_aside: Option<String>,
}

#[derive(Debug)]
pub(crate) struct DiskHealth {
    /// Where probes make their file.
    dir: PathBuf,
    failures: InstanceCounter,
    state: Mutex<DiskVerdict>,
    calls: Mutex<RunningCalls>,
    hanging: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct DiskVerdict {
    /// The times of the latest failures.
    recent: VecDeque<Instant>,
    /// Why it is disabled.
    cause: Option<String>,
    probe_at: Option<Instant>,
    pause: Duration,
}

/// Whether an error of a local file blames its disk, and not a lack of space, a limit or a wrong path.
pub(crate) fn is_disk_failure(error: &Error) -> bool {
    match error.os_error().map(Errno::from_raw_os_error) {
        // File systems report their own damage with the last two.
        Some(Errno::IO | Errno::ROFS | Errno::NXIO | Errno::NODEV | Errno::UCLEAN | Errno::BADMSG) => true,
        Some(Errno::STALE | Errno::NOTCONN | Errno::TIMEDOUT | Errno::REMOTEIO | Errno::NODATA) => true,
        Some(_) => false,
        None => matches!(error.kind(), ErrorKind::Io | ErrorKind::Corrupt),
    }
}

/// Whether an error of a cache directory shows a full or failed disk, and no wrong setting. A client then starts without
/// the disk. A read-only file system has failed only if it has a cache.
pub fn is_full_or_failed(dir: &Path, error: &Error) -> bool {
    match error.kind() {
        ErrorKind::NoSpace => true,
        ErrorKind::ReadOnly => dir.join("index").exists(),
        _ => is_disk_failure(error),
    }
}

impl DiskHealth {
    pub fn new(dir: PathBuf) -> Arc<Self> {
        // The series exists before the first failure.
        CACHE_DISK_DISABLED.increment(0);
        Arc::new(DiskHealth {
            dir,
            failures: InstanceCounter::new(&CACHE_DISK_FAILURES),
            state: Mutex::default(),
            calls: Mutex::default(),
            hanging: watch::Sender::new(false),
        })
    }

    /// For a directory that this process could not open. No probe brings it back.
    pub fn unusable(dir: PathBuf, error: &Error) -> Arc<Self> {
        tracing::error!("the cache disk is disabled until the next start, and reads go to the cluster: {error}");
        let health = DiskHealth::new(dir);
        health.failures.add(1);
        health.state.lock().cause = Some(error.to_string());
        CACHE_DISK_DISABLED.increment(1);
        health
    }

    /// Counts damage without holding it against the disk. The log has the first ones, and then ever fewer.
    pub fn count(&self, error: &Error) {
        self.failures.add(1);
        let failures = self.failures.get();
        if failures.is_power_of_two() {
            tracing::warn!("failure {failures} of the cache disk: {error}");
        }
    }

    /// Counts an error if it is a [failure of the disk](is_disk_failure), and returns whether it is.
    pub fn note(&self, error: &Error) -> bool {
        self.note_up_to(FAILURES_MAX, error)
    }

    /// As [`DiskHealth::note`], for bytes that exist nowhere else. One failure disables the disk.
    pub fn note_severe(&self, error: &Error) -> bool {
        self.note_up_to(1, error)
    }

    fn note_up_to(&self, failures_max: usize, error: &Error) -> bool {
        if !is_disk_failure(error) {
            return false;
        }
        self.count(error);
        let mut state = self.state.lock();
        if state.cause.is_some() {
            return true;
        }
        state.recent.retain(|at| at.elapsed() < FAILURE_WINDOW);
        state.recent.push_back(Instant::now());
        if state.recent.len() >= failures_max {
            let pause = (2 * state.pause).clamp(PAUSE_MIN, PAUSE_MAX);
            let (cause, probe_at) = (Some(error.to_string()), Some(Instant::now() + pause));
            *state = DiskVerdict { recent: VecDeque::new(), cause, probe_at, pause };
            drop(state);
            CACHE_DISK_DISABLED.increment(1);
            let (dir, seconds) = (self.dir.display(), pause.as_secs());
            tracing::error!("the disk of {dir} is disabled, and is probed every {seconds} s: {error}");
        }
        true
    }

    pub fn is_disabled(&self) -> bool {
        self.hangs() || self.state.lock().cause.is_some()
    }

    /// Fails with `Io` while the disk is disabled.
    pub fn require_in_use(&self) -> Result<()> {
        if self.hangs() {
            return Err(self.hang_error());
        }
        let refusal = |cause| Error::new(ErrorKind::Io, format!("the cache disk is disabled: {cause}"));
        self.state.lock().cause.as_ref().map(refusal).map_or(Ok(()), Err)
    }

    /// Uses the disk again if its pause is over and it keeps what is written. Blocks on the disk.
    pub fn probe_when_due(&self) {
        if self.hangs() || self.state.lock().probe_at.take_if(|at| *at <= Instant::now()).is_none() {
            return;
        }
        if self.probe().is_ok_and(|has_passed| has_passed) {
            self.state.lock().cause = None;
            CACHE_DISK_DISABLED.decrement(1);
            tracing::warn!("the disk of {} has passed a probe, and is in use again", self.dir.display());
        } else {
            let mut state = self.state.lock();
            state.probe_at = Some(Instant::now() + state.pause);
        }
    }

    fn probe(&self) -> std::io::Result<bool> {
        let (file, mut written, mut read) = (nameless_file(&self.dir)?, vec![0; PROBE_BYTES], vec![0; PROBE_BYTES]);
        rand::rng().fill_bytes(&mut written);
        file.write_all_at(&written, 0)?;
        file.sync_data()?;
        forget_pages(&file);
        file.read_exact_at(&mut read, 0).map(|()| read == written)
    }

    pub fn stats(&self) -> CacheDiskStats {
        CacheDiskStats { failures: self.failures.get(), set_aside: self.state.lock().cause.clone() }
    }
}

impl Drop for DiskHealth {
    fn drop(&mut self) {
        CACHE_DISK_DISABLED.decrement(u8::from(self.is_disabled()));
    }
}

/// Makes the next reads of a file go to its disk, as far as the kernel has written it there.
pub(super) fn forget_pages(file: &File) {
    // It is only advice.
    let _ = rustix::fs::fadvise(file, 0, None, Advice::DontNeed);
}

/// Creates a file without a name in `dir`. Where the file system does not support that, the name is removed at once.
pub(crate) fn nameless_file(dir: &Path) -> Result<File> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    if let Ok(descriptor) = rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR) {
        return Ok(File::from(descriptor));
    }
    let path = dir.join(format!("torchfs-staging-{:016x}", rand::random::<u64>()));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path);
    let file = file.io(|| format!("make {}", path.display()))?;
    std::fs::remove_file(&path).io(|| format!("remove {}", path.display()))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_keeps_failing_is_disabled_until_it_passes_a_probe() {
        let root = tempfile::tempdir().expect("directory");
        let health = DiskHealth::new(root.path().join("cache"));
        let error = |errno: Errno| Error::io("write", errno.into());
        let probe = || {
            health.state.lock().probe_at = Some(Instant::now());
            health.probe_when_due();
        };
        assert!([Errno::NOSPC, Errno::MFILE, Errno::NOENT, Errno::FBIG].iter().all(|&it| !health.note(&error(it))));
        for _ in 0..FAILURES_MAX {
            assert!(!health.is_disabled() && health.note(&error(Errno::IO)));
        }
        probe();
        assert!(health.require_in_use().expect_err("has failed its probe").to_string().contains("Input/output"));
        std::fs::create_dir(root.path().join("cache")).expect("made");
        health.probe_when_due();
        assert!(health.is_disabled(), "no probe is due");
        probe();
        assert_eq!(health.stats(), CacheDiskStats { failures: FAILURES_MAX as u64, set_aside: None });
        assert!(health.note_severe(&error(Errno::ROFS)) && health.is_disabled());
        assert_eq!(health.state.lock().pause, 2 * PAUSE_MIN);
    }
}
