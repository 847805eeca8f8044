//! Converts errors to errno, and logs failures that errno cannot describe.

use fuser::Errno;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use torchfs_core::{Error, ErrorKind};
use torchfs_trace::TracedOp;

/// Minimum time between two log messages for the same failure.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The errno for an error.
pub fn errno(error: &Error) -> Errno {
    Errno::from_i32(error.kind().errno())
}

/// The errno for the application. EIO is also logged, with the error. So is a denied read, which only the origin
/// of a lazy import causes.
pub fn logged_errno(what: &'static str, error: &Error) -> Errno {
    let errno = errno(error);
    let is_denied_read = what == TracedOp::Read.name() && error.kind() == ErrorKind::PermissionDenied;
    if errno.code() == Errno::EIO.code() || is_denied_read {
        static FAILURES: LazyLock<Mutex<RepeatedFailures>> = LazyLock::new(Mutex::default);
        let noted = FAILURES.lock().note((what, error.kind()), Instant::now());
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
/// Maps each operation and error kind to the time of the last message and the number of failures since then.
#[derive(Debug, Default)]
struct RepeatedFailures(HashMap<(&'static str, ErrorKind), (Instant, u64)>);

impl RepeatedFailures {
    /// Counts a failure. If it must be logged, returns the number of unlogged failures of the same kind since the last
    /// message.
    fn note(&mut self, failure: (&'static str, ErrorKind), now: Instant) -> Option<u64> {
        let Some((logged, count)) = self.0.get_mut(&failure) else {
            self.0.insert(failure, (now, 0));
            return Some(0);
        };
        if now.duration_since(*logged) < LOG_INTERVAL {
            *count += 1;
            return None;
        }
        *logged = now;
        Some(std::mem::take(count))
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
        let mut note =
            |what, seconds| failures.note((what, ErrorKind::Unavailable), start + Duration::from_secs(seconds));
        assert_eq!(note("read", 0), Some(0));
        assert!((0..1000).all(|_| note("read", 1).is_none()));
        assert_eq!(note("write", 1), Some(0), "another failure");
        assert_eq!([note("read", 60), note("read", 61)], [Some(1000), None]);
    }
}
