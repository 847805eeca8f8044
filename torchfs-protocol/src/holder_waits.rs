//! The error of a request that waits for the holder of a delegation, and the holders that a client waits for.
//!
//! An error travels as its kind and its text. So the text tells this wait from an outage, also from earlier leaders.

use crate::error::{Error, ErrorKind};
use crate::ids::InodeId;
use crate::text::printable;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const ERROR_START: &str = "another machine has not yet stored its changes of directory ";

/// Precedes the holder's name in the error.
const NAME_START: &str = " (write-back): it is ";

/// The name of a holder that has not introduced itself to the leader.
pub const UNKNOWN_HOLDER: &str = "an unknown client";

/// Shorter waits are ordinary recalls, and are not reported.
const REPORTED_AFTER: Duration = Duration::from_secs(2);

/// A wait has ended if no request was refused for this long: its caller has given up.
const REFUSAL_GAP_MAX: Duration = Duration::from_secs(5);

/// The error of a request that needs a delegated directory. Clients repeat the request.
pub fn blocked_error(directory: InodeId, holder: &str) -> Error {
    Error::new(ErrorKind::Unavailable, format!("{ERROR_START}{directory}{NAME_START}{holder}"))
}

/// The holder that an error names; `None` if it is not from [`blocked_error`].
pub fn blocking_holder(error: &Error) -> Option<String> {
    let text = matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout).then(|| error.to_string())?;
    let (_, rest) = text.split_once(ERROR_START)?;
    Some(rest.split_once(NAME_START).map_or(UNKNOWN_HOLDER.to_owned(), |(_, name)| printable(name.as_bytes())))
}

/// The holders for which the requests of a client wait, by their names.
#[derive(Debug, Default)]
pub(crate) struct HolderWaits(BTreeMap<String, HolderWait>);

#[derive(Debug)]
struct HolderWait {
    since: Instant,
    last_refusal: Instant,
    is_reported: bool,
}

impl HolderWaits {
    /// Records that a request waits for this holder. Returns whether the wait has just become long.
    pub(crate) fn note(&mut self, holder: &str) -> bool {
        let now = Instant::now();
        self.0.retain(|_, wait| now - wait.last_refusal < REFUSAL_GAP_MAX);
        let new = HolderWait { since: now, last_refusal: now, is_reported: false };
        let wait = self.0.entry(holder.to_owned()).or_insert(new);
        wait.last_refusal = now;
        now - wait.since >= REPORTED_AFTER && !std::mem::replace(&mut wait.is_reported, true)
    }

    /// Ends the wait for a holder. Returns its duration, if it was long.
    pub(crate) fn end(&mut self, holder: &str) -> Option<Duration> {
        self.0.remove(holder).filter(|wait| wait.is_reported).map(|wait| wait.since.elapsed())
    }

    /// The holder of the longest wait, and its duration.
    pub(crate) fn longest(&self) -> Option<(String, Duration)> {
        let current = self.0.iter().filter(|(_, wait)| wait.last_refusal.elapsed() < REFUSAL_GAP_MAX);
        current.min_by_key(|(_, wait)| wait.since).map(|(holder, wait)| (holder.clone(), wait.since.elapsed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_holder_is_found_in_errors_of_this_and_earlier_leaders() {
        let error = blocked_error(InodeId(7), "the mount /a\nb on gpu-3").context("open /x");
        assert_eq!(blocking_holder(&error), Some(printable(b"the mount /a\nb on gpu-3")));
        let earlier = "another machine has not yet stored its changes of directory 7 (write-back)";
        assert_eq!(blocking_holder(&Error::new(ErrorKind::Unavailable, earlier)).as_deref(), Some(UNKNOWN_HOLDER));
        assert_eq!(blocking_holder(&Error::new(ErrorKind::Unavailable, "no leader")), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_is_reported_once_and_ends_with_its_requests() {
        let mut waits = HolderWaits::default();
        assert!(!waits.note("a"));
        tokio::time::advance(REPORTED_AFTER).await;
        assert_eq!([waits.note("a"), waits.note("a"), waits.note("b")], [true, false, false]);
        assert_eq!(waits.longest(), Some(("a".to_owned(), REPORTED_AFTER)));
        assert_eq!(waits.end("a"), Some(REPORTED_AFTER));
        tokio::time::advance(REFUSAL_GAP_MAX).await;
        assert_eq!(waits.longest(), None);
    }
}
