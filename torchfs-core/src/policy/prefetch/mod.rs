//! Prefetch policies: which files are fetched before they are opened. See [`PrefetchPolicy`].

#[cfg(any(test, feature = "test-util"))]
pub mod conformance;
mod history;
mod scheduled;
mod sequential;
mod with_fallback;

pub use history::History;
pub use scheduled::{PREDICTED_EPOCHS, Scheduled};
pub use sequential::Sequential;
pub use with_fallback::WithFallback;

use super::timeline::{DataFile, Timeline};
use crate::error::{Error, ErrorKind};
use crate::ids::FileKey;
use std::fmt::{self, Debug};
use std::str::FromStr;

/// Prefetching further ahead than this part of the cache (a quarter) does more harm than good.
pub const AHEAD_PART: u64 = 4;

/// Larger files are prefetched only if they are announced: 4 MiB. Up to this size, the first read of a file fetches all
/// of it, so prefetching it fetches nothing extra. Of a larger file, a program may need only the beginning.
pub const FORESEEN_BYTES_MAX: u64 = 4 << 20;

/// A file to fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchCandidate {
    /// Its content.
    pub key: FileKey,
    /// Its length.
    pub bytes: u64,
    /// Its place in the announced orders, if it has one.
    pub place: Option<u64>,
    /// What may be evicted for it.
    pub urgency: Urgency,
}

/// What may be evicted for a prefetched file: see [`ResidencyEngine::next_fetch`](super::ResidencyEngine::next_fetch).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// It is read very soon. A file that is read later in the same epoch may be evicted for it, and must be fetched
    /// again.
    Urgent,
    /// Only files that are not needed in its epoch any more.
    Ahead,
}

/// What happened, for a [`PrefetchPolicy`].
#[derive(Clone, Copy, Debug)]
pub enum PrefetchEvent<'a> {
    /// A file was opened for reading, whether it was cached or not.
    Opened(DataFile),
    /// Files of a directory that is being listed, in the order of their names. A listing can consist of several parts.
    Listed {
        /// How many files of the directory come before these. 0 begins a listing.
        first: u64,
        /// The files.
        files: &'a [DataFile],
    },
    /// A file that the policy chose is being fetched.
    Started(&'a FetchCandidate),
    /// A fetch failed. A reader that opens the file fetches it.
    Failed(FileKey),
    /// A file left the cache.
    Removed(FileKey),
}

/// What a [`PrefetchPolicy`] knows about the cache.
#[derive(Clone, Copy)]
pub struct CacheView<'a> {
    /// Whether a file is in the cache, or in flight.
    pub is_held: &'a dyn Fn(FileKey) -> bool,
    /// The cache's limit.
    pub limit_bytes: u64,
    /// How far ahead of the reader files are fetched: at most this many bytes of the order, cached ones included, but
    /// always at least one file. It is at most [`AHEAD_PART`] of the cache. Fetching further ahead than necessary is
    /// useless, and what is evicted for it is missing at the start of the next epoch.
    pub ahead_bytes_max: u64,
}

impl Debug for CacheView<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CacheView { limit_bytes, ahead_bytes_max, .. } = self;
        out.debug_struct("CacheView")
            .field("limit", limit_bytes)
            .field("ahead_max", ahead_bytes_max)
            .finish_non_exhaustive()
    }
}

/// Decides which files are fetched before they are opened.
///
/// # Contract for implementors
/// Pure: decisions depend on the events, the timeline and the view. A chosen file is not cached, not empty and not
/// larger than the cache. Asking changes no decision: the same file is chosen until [`PrefetchEvent::Started`], or
/// until another event. A file whose fetch has [failed](PrefetchEvent::Failed) is not chosen next.
///
/// [`CacheBuilder::prefetch_with`](crate::cache::CacheBuilder::prefetch_with) takes an implementation, and `conformance::run` tests it.
pub trait PrefetchPolicy: Debug + Send {
    /// Records an event, which the timeline knows already. A policy that predicts orders announces them there.
    fn note(&mut self, event: PrefetchEvent<'_>, timeline: &mut Timeline);

    /// The next file to fetch.
    fn next(&mut self, timeline: &Timeline, view: &CacheView<'_>) -> Option<FetchCandidate>;

    /// Whether the policy expects a file to be read soon, although the timeline does not. Such files are not evicted
    /// for prefetched ones.
    fn expects(&self, key: FileKey) -> bool;
}

/// Makes the policy of each order.
pub(crate) struct PrefetchFactory(pub Box<dyn Fn() -> Box<dyn PrefetchPolicy> + Send>);

impl Debug for PrefetchFactory {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("PrefetchFactory").finish_non_exhaustive()
    }
}

/// Prefetches nothing.
#[derive(Debug, Default)]
pub struct NoPrefetch;

impl PrefetchPolicy for NoPrefetch {
    fn note(&mut self, _event: PrefetchEvent<'_>, _timeline: &mut Timeline) {}

    fn next(&mut self, _timeline: &Timeline, _view: &CacheView<'_>) -> Option<FetchCandidate> {
        None
    }

    fn expects(&self, _key: FileKey) -> bool {
        false
    }
}

/// The policies by name, for settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Prefetch {
    /// [`NoPrefetch`].
    None,
    /// [`Sequential`], after announced orders.
    Sequential,
    /// [`History`], which follows announced orders, too.
    History,
    /// [`Scheduled`].
    Schedule,
    /// Announced orders first, then orders that repeat, then the order of directory listings.
    #[default]
    Auto,
}

impl Prefetch {
    /// All policies.
    pub const ALL: [Prefetch; 5] =
        [Prefetch::None, Prefetch::Sequential, Prefetch::History, Prefetch::Schedule, Prefetch::Auto];

    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Prefetch::None => "none",
            Prefetch::Sequential => "sequential",
            Prefetch::History => "history",
            Prefetch::Schedule => "schedule",
            Prefetch::Auto => "auto",
        }
    }

    /// Whether it uses [`PrefetchEvent::Listed`].
    pub fn follows_listings(self) -> bool {
        matches!(self, Prefetch::Sequential | Prefetch::Auto)
    }

    /// A new policy with this name.
    pub fn policy(self) -> Box<dyn PrefetchPolicy> {
        match self {
            Prefetch::None => Box::new(NoPrefetch),
            Prefetch::Sequential => Box::new(WithFallback::new(Scheduled::default())),
            Prefetch::History => Box::new(History::default()),
            Prefetch::Schedule => Box::new(Scheduled::default()),
            Prefetch::Auto => Box::new(WithFallback::new(History::default())),
        }
    }
}

impl fmt::Display for Prefetch {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

impl FromStr for Prefetch {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        let message = || format!("'{name}' is no prefetch policy: none, sequential, history, schedule or auto");
        let known = Prefetch::ALL.into_iter().find(|prefetch| prefetch.name() == name);
        known.ok_or_else(|| Error::new(ErrorKind::InvalidInput, message()))
    }
}

#[cfg(test)]
#[path = "prefetch_test.rs"]
mod tests;
