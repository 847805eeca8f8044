//! Converts errors to errno, and logs failures that errno cannot describe.

use fuser::Errno;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use torchfs_core::{Error, ErrorKind};
use torchfs_trace::TracedOp;

/// Minimum time between two log messages for the same failure.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Lost or unreadable files that are named in one interval, for each kind of error.
const NAMED_FILES_MAX: usize = 20;

/// The errno for an error.
pub fn errno(error: &Error) -> Errno {
    Errno::from_i32(error.errno())
}

/// The errno for the application. EIO is also logged, with the error. So are EDQUOT, whose error names the directory,
/// and a denied read, which only the origin of a lazy import causes.
pub fn logged_errno(what: &'static str, error: &Error) -> Errno {
    let errno = errno(error);
    let is_read = what == TracedOp::Read.name();
    let is_denied_read = is_read && error.kind() == ErrorKind::PermissionDenied;
    if errno.code() == Errno::EIO.code() || error.is_over_quota() || is_denied_read {
        static FAILURES: LazyLock<Mutex<RepeatedFailures>> = LazyLock::new(Mutex::default);
        // These errors concern one file, and name its object if it is lazy.
        let is_of_file = matches!(error.kind(), ErrorKind::DataLoss | ErrorKind::PermissionDenied | ErrorKind::Io);
        let file = if is_read && is_of_file { error.to_string() } else { String::new() };
        let noted = FAILURES.lock().note((what, error.kind()), file, Instant::now());
        match noted {
            Some(0) => tracing::warn!("{what}: {error}"),
            Some(count) => {
                tracing::warn!("{what}: {error} (and {count} similar failures since the last message)")
            }
            None => {}
        }
    }
    errno
}

/// Limits log messages: a program that retries a failing operation causes one line per interval, not one per attempt.
#[derive(Debug, Default)]
struct RepeatedFailures(HashMap<(&'static str, ErrorKind), LogInterval>);

/// The failures of one operation and error kind.
#[derive(Debug)]
struct LogInterval {
    start: Instant,
    /// Failures since the last message.
    unlogged: u64,
    logged_files: HashSet<String>,
}

impl RepeatedFailures {
    /// Counts a failure. If it must be logged, returns the number of unlogged failures of the same kind since the last
    /// message. Failures with another text in `file` get a message of their own.
    fn note(&mut self, failure: (&'static str, ErrorKind), file: String, now: Instant) -> Option<u64> {
        let first = || LogInterval { start: now, unlogged: 0, logged_files: HashSet::new() };
        let interval = self.0.entry(failure).or_insert_with(first);
        if now.duration_since(interval.start) >= LOG_INTERVAL {
            interval.start = now;
            interval.logged_files.clear();
        }
        if interval.logged_files.len() < NAMED_FILES_MAX && interval.logged_files.insert(file) {
            return Some(std::mem::take(&mut interval.unlogged));
        }
        interval.unlogged += 1;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_become_the_matching_errno() {
        let number = |kind| errno(&Error::new(kind, "x")).code();
        assert_eq!(number(ErrorKind::Exists), Errno::EEXIST.code());
        assert_eq!(number(ErrorKind::Unavailable), Errno::EIO.code());
        assert_eq!(number(ErrorKind::NoSpace), Errno::ENOSPC.code());
        assert!(number(ErrorKind::Io) > 0);
    }

    /// Regression: one reader that retried during an outage wrote 117 KB/s to the log.
    #[test]
    fn repeated_failures_are_logged_once_per_interval() {
        let (mut failures, start) = (RepeatedFailures::default(), Instant::now());
        let mut note = |what, seconds| {
            failures.note((what, ErrorKind::Unavailable), String::new(), start + Duration::from_secs(seconds))
        };
        assert_eq!(note("read", 0), Some(0));
        assert!((0..1000).all(|_| note("read", 1).is_none()));
        assert_eq!(note("write", 1), Some(0), "another failure");
        assert_eq!([note("read", 60), note("read", 61)], [Some(1000), None]);
    }

    #[test]
    fn each_unreadable_file_is_logged_once_up_to_a_limit() {
        let (mut failures, now) = (RepeatedFailures::default(), Instant::now());
        let mut is_logged =
            |file: &usize| failures.note(("read", ErrorKind::DataLoss), file.to_string(), now).is_some();
        let logged: Vec<usize> = (0..100).flat_map(|file| [file; 2]).filter(&mut is_logged).collect();
        assert_eq!(logged, Vec::from_iter(0..NAMED_FILES_MAX));
    }
}
