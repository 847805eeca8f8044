//! [`ChangeFeed`]: the recent changes of inodes and names, for clients that watch.
//!
//! The feed is bounded and in memory. A client that asks for older changes learns that everything may have changed.
//! The feed may report too many changes, never too few.

use crate::ids::{ClientId, InodeId, RequestId};
use crate::meta::Name;
use crate::settings::{WATCH_CHANGES_MAX, WATCH_WAIT};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::watch;

/// Number of changes to remember: tens of seconds of a busy cluster, in a few megabytes.
const REMEMBERED_MAX: usize = 32_768;

/// An object that may have changed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ChangedObject {
    /// An inode: its attributes, content or extended attributes, or the entries of a directory.
    Inode(InodeId),
    /// The inode that a name in a directory leads to.
    Name(InodeId, Name),
}

/// Learns the changes of all clients, as a session's own cache does. It is called under the lock of that cache.
pub trait ChangeObserver: std::fmt::Debug + Send + Sync {
    /// An object may have changed.
    fn changed(&self, object: &ChangedObject);

    /// Anything may have changed.
    fn all_changed(&self);
}

/// The changes of one request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestChanges {
    /// The request.
    pub by: RequestId,
    /// The changed objects.
    pub what: Vec<ChangedObject>,
}

/// A request for the changes since the last answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    /// The client that watches.
    pub client: ClientId,
    /// The `upto` of the previous answer; `None` in the first request.
    pub seen: Option<u64>,
    /// The requested change of the client's lease.
    pub wish: LeaseRequest,
}

/// A change that a watching client requests for its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseRequest {
    /// Grant or renew the lease.
    Lease,
    /// Do not renew the lease.
    Nothing,
    /// End the lease now. The client never requests one again, and wants an answer at once.
    Leave,
}

/// The answer to a [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchAnswer {
    /// The answer contains all changes up to this number.
    pub upto: u64,
    /// The changes in order; `None` if everything may have changed.
    pub changed: Option<Vec<RequestChanges>>,
    /// For how long the client may trust its cache, counted from its request. Zero if it may not.
    pub lease: Duration,
}

impl WatchAnswer {
    /// Removes the ids of clients other than `client`. Requests in the name of a client need only its id.
    pub fn for_client(mut self, client: ClientId) -> Self {
        let unknown = RequestId { client: ClientId(0), sequence: 0 };
        for changed in self.changed.iter_mut().flatten().filter(|changed| changed.by.client != client) {
            changed.by = unknown;
        }
        self
    }
}

/// The changes of one replica of the state. Their numbers rise, with gaps.
#[derive(Debug)]
pub struct ChangeFeed {
    recent: Mutex<RecentChanges>,
    last: watch::Sender<u64>,
}

#[derive(Debug)]
struct RecentChanges {
    entries: VecDeque<(u64, RequestChanges)>,
    /// Number of changes in `entries`.
    count: usize,
    /// `entries` is complete after this number.
    complete_after: u64,
    last: u64,
}

impl ChangeFeed {
    /// Creates a feed for a state that contains all changes up to `last`.
    pub fn new(last: u64) -> Self {
        let recent = RecentChanges { entries: VecDeque::new(), count: 0, complete_after: last, last };
        ChangeFeed { recent: Mutex::new(recent), last: watch::channel(last).0 }
    }

    /// Adds the changes of request `number`, which the state now contains.
    pub fn push(&self, number: u64, changed: RequestChanges) {
        let mut recent = self.recent.lock();
        recent.last = number;
        if changed.what.is_empty() {
            return;
        }
        recent.count += changed.what.len();
        recent.entries.push_back((number, changed));
        while recent.count > REMEMBERED_MAX
            && let Some((number, forgotten)) = recent.entries.pop_front()
        {
            recent.count -= forgotten.what.len();
            recent.complete_after = number;
        }
        drop(recent);
        self.last.send_replace(number);
    }

    /// Starts again with another state, which contains all changes up to `last`.
    pub fn reset(&self, last: u64) {
        *self.recent.lock() = RecentChanges { entries: VecDeque::new(), count: 0, complete_after: last, last };
        self.last.send_replace(last);
    }

    /// Returns the number of the last change.
    pub fn last_change(&self) -> u64 {
        *self.last.borrow()
    }

    /// Whether the feed still has all changes after `seen`.
    pub fn remembers(&self, seen: Option<u64>) -> bool {
        self.recent.lock().known(seen).is_some()
    }

    /// Whether the changes after `seen` fill an answer, so that it may be cut short.
    pub(super) fn fills_answer(&self, seen: Option<u64>) -> bool {
        let (recent, mut count) = (self.recent.lock(), 0);
        let is_full = |(_, changed): &(u64, RequestChanges)| {
            count += changed.what.len();
            count >= WATCH_CHANGES_MAX
        };
        recent.known(seen).is_some_and(|seen| recent.after(seen).any(is_full))
    }

    /// Returns the number of the last change by `client` up to and including `number`. Returns a later number if the
    /// feed no longer has that change.
    pub fn last_change_by(&self, client: ClientId, number: u64) -> u64 {
        self.last_change_of(|by| by == client, number)
    }

    /// As [`ChangeFeed::last_change_by`], for all other clients.
    pub fn last_change_by_others(&self, client: ClientId, number: u64) -> u64 {
        self.last_change_of(|by| by != client, number)
    }

    fn last_change_of(&self, counts: impl Fn(ClientId) -> bool, number: u64) -> u64 {
        let recent = self.recent.lock();
        let mut before = recent.entries.iter().rev().skip_while(|(other, _)| *other > number);
        let last =
            before.find(|(_, changed)| counts(changed.by.client)).map_or(recent.complete_after, |(other, _)| *other);
        last.min(number)
    }

    /// Waits for at most [`WATCH_WAIT`] until another client has changed something after `watch.seen`, and returns all
    /// changes since then. After the first change it waits for `gather`, to return several changes at once,
    /// unless the answer is full or the changes are unknown.
    pub async fn changes(&self, watch: Watch, gather: Duration) -> WatchAnswer {
        let mut last = self.last.subscribe();
        let changed = async {
            while !self.has_news(watch) {
                if last.changed().await.is_err() {
                    return;
                }
            }
            // Even the shortest sleep takes a millisecond.
            if !gather.is_zero() && self.remembers(watch.seen) && !self.fills_answer(watch.seen) {
                tokio::time::sleep(gather).await;
            }
        };
        // After a timeout, the answer is what is known by then.
        let _ = tokio::time::timeout(WATCH_WAIT, changed).await;
        self.since(watch.seen)
    }

    /// Whether another client has changed something, or the client itself so much that it must keep up.
    fn has_news(&self, watch: Watch) -> bool {
        let recent = self.recent.lock();
        let Some(seen) = recent.known(watch.seen) else { return true };
        let mut own = 0;
        recent.after(seen).any(|(_, changed)| {
            own += changed.what.len();
            changed.by.client != watch.client || own >= WATCH_CHANGES_MAX / 2
        })
    }

    /// Returns the changes after `seen`, or the first of them if there are many.
    pub fn since(&self, seen: Option<u64>) -> WatchAnswer {
        let recent = self.recent.lock();
        let Some(seen) = recent.known(seen) else {
            return WatchAnswer { upto: recent.last, changed: None, lease: Duration::ZERO };
        };
        let (mut changed, mut room) = (Vec::new(), WATCH_CHANGES_MAX);
        for (number, entry) in recent.after(seen) {
            changed.push(entry.clone());
            room = room.saturating_sub(entry.what.len());
            if room == 0 {
                return WatchAnswer { upto: *number, changed: Some(changed), lease: Duration::ZERO };
            }
        }
        WatchAnswer { upto: recent.last, changed: Some(changed), lease: Duration::ZERO }
    }
}

impl RecentChanges {
    /// Returns `seen` if the feed has all changes after it.
    fn known(&self, seen: Option<u64>) -> Option<u64> {
        seen.filter(|seen| (self.complete_after..=self.last).contains(seen))
    }

    fn after(&self, seen: u64) -> impl Iterator<Item = &(u64, RequestChanges)> {
        self.entries.range(self.entries.partition_point(|(number, _)| *number <= seen)..)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::WATCH_GATHER;

    fn by(client: u64, inos: impl IntoIterator<Item = u64>) -> RequestChanges {
        let by = RequestId { client: ClientId(client), sequence: 1 };
        RequestChanges { by, what: inos.into_iter().map(|ino| ChangedObject::Inode(InodeId(ino))).collect() }
    }

    fn watch(seen: u64) -> Watch {
        Watch { client: ClientId(2), seen: Some(seen), wish: LeaseRequest::Lease }
    }

    fn changes_unknown(upto: u64) -> WatchAnswer {
        told(upto, None)
    }

    fn told(upto: u64, changed: Option<Vec<RequestChanges>>) -> WatchAnswer {
        WatchAnswer { upto, changed, lease: Duration::ZERO }
    }

    #[test]
    fn returns_only_later_changes() {
        let feed = ChangeFeed::new(10);
        feed.push(11, by(1, [5]));
        feed.push(12, by(1, []));
        feed.push(13, by(2, [6, 7]));
        assert_eq!(feed.since(Some(10)), told(13, Some(vec![by(1, [5]), by(2, [6, 7])])));
        assert_eq!(feed.since(Some(11)), told(13, Some(vec![by(2, [6, 7])])));
        assert_eq!(feed.since(Some(13)), told(13, Some(vec![])));
    }

    #[test]
    fn unknown_changes_count_as_everything() {
        let feed = ChangeFeed::new(10);
        feed.push(11, by(1, [5]));
        let everything = told(11, None);
        for seen in [None, Some(9), Some(12)] {
            assert_eq!(feed.since(seen), everything, "{seen:?}");
        }
        feed.reset(20);
        assert_eq!(feed.since(Some(11)).changed, None);
        assert_eq!(feed.since(Some(20)).changed, Some(vec![]));
    }

    #[tokio::test(start_paused = true)]
    async fn own_changes_do_not_end_the_wait_but_are_reported() {
        let feed = ChangeFeed::new(3);
        let start = tokio::time::Instant::now();
        feed.push(4, by(2, [9]));
        assert_eq!(feed.changes(watch(3), WATCH_GATHER).await, told(4, Some(vec![by(2, [9])])));
        assert!(start.elapsed() >= WATCH_WAIT);
        feed.push(5, by(1, [9]));
        let start = tokio::time::Instant::now();
        feed.changes(watch(3), Duration::ZERO).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[test]
    fn finds_the_last_change_of_a_client() {
        let feed = ChangeFeed::new(3);
        for (number, client) in [(4, 1), (5, 2), (7, 1), (8, 2)] {
            feed.push(number, by(client, [9]));
        }
        feed.push(9, by(1, []));
        let last = |number| feed.last_change_by(ClientId(1), number);
        assert_eq!([2, 3, 4, 5, 6, 7, 8, 9, 10].map(last), [2, 3, 4, 4, 4, 7, 7, 7, 7]);
        feed.reset(20);
        assert_eq!([19, 21].map(|number| feed.last_change_by(ClientId(1), number)), [19, 20]);
    }

    #[test]
    fn feed_and_answers_are_bounded() {
        let feed = ChangeFeed::new(0);
        let each = 100;
        let pushed = (2 * REMEMBERED_MAX / each) as u64;
        (1..=pushed).for_each(|number| feed.push(number, by(1, 0..each as u64)));
        assert!(
            feed.recent.lock().count <= REMEMBERED_MAX && feed.recent.lock().entries.len() <= REMEMBERED_MAX / each
        );
        assert_eq!(feed.since(Some(1)).changed, None);
        let (mut seen, mut told) = (feed.recent.lock().complete_after, 0);
        let expected = feed.recent.lock().count;
        while seen < pushed {
            let changes = feed.since(Some(seen));
            let count: usize = changes.changed.expect("it remembers").iter().map(|changed| changed.what.len()).sum();
            assert!(count > 0 && count < WATCH_CHANGES_MAX + each);
            (seen, told) = (changes.upto, told + count);
        }
        assert_eq!(told, expected);
        let everything = changes_unknown(pushed + 1);
        // A single change that is too large to remember also counts as everything.
        feed.push(pushed + 1, by(1, 0..2 * REMEMBERED_MAX as u64));
        assert_eq!(feed.since(Some(pushed)), everything);
        assert_eq!(feed.recent.lock().count, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_the_next_change_until_the_deadline() {
        let feed = ChangeFeed::new(3);
        assert_eq!(feed.changes(watch(3), WATCH_GATHER).await, told(3, Some(vec![])));
        let push = async {
            tokio::task::yield_now().await;
            feed.push(4, by(1, [9]));
        };
        let (changes, ()) = tokio::join!(feed.changes(watch(3), WATCH_GATHER), push);
        assert_eq!(changes, told(4, Some(vec![by(1, [9])])));
    }
}
