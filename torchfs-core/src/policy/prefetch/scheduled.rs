//! Prefetches in the announced order.

use super::{CacheView, FetchCandidate, PrefetchEvent, PrefetchPolicy, Urgency};
use crate::ids::FileKey;
use crate::policy::eviction::NextUse;
use crate::policy::timeline::{DataFile, Timeline};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

/// Predicted epochs have numbers from here on, so any announced order replaces them.
pub const PREDICTED_EPOCHS: u64 = 1 << 63;

/// Most entries that are examined in one call. The next call continues the search.
const ENTRIES_SCANNED_MAX: usize = 4096;

/// The urgent window is this part (1/200) of the bytes that an announced epoch must fetch.
const URGENT_PART: u64 = 200;

/// The same for a predicted epoch, three times as wide. An order that repeats misses the same run of files in each
/// epoch, and no hit in between would let the window grow.
const URGENT_PART_PREDICTED: u64 = 64;

/// Fetches the next entries of the timeline that are not cached.
///
/// A file is *urgent* if nothing else is prefetched and unread, or if all prefetched and unread files, with this one,
/// are at most 0.5 % of what the epoch must fetch. In a predicted epoch, it is 1.6 %. An epoch must fetch at least its
/// bytes less the size of the cache. So only few entries per epoch are evicted for earlier ones. Each file that is read
/// can be evicted for the next one instead.
#[derive(Debug, Default)]
pub struct Scheduled {
    /// Prefetched files that are not read yet, by place.
    ahead: BTreeMap<u64, DataFile>,
    places: HashMap<FileKey, u64>,
    ahead_bytes: u64,
    /// For each span, all entries before this place are read, cached, too large, or failed.
    scanned: HashMap<u64, u64>,
    /// Places whose fetch failed.
    failed: BTreeSet<u64>,
    /// The revision of the timeline that the places belong to.
    revision: u64,
    /// Whether places have changed since the last search.
    has_moved: bool,
}

impl PrefetchPolicy for Scheduled {
    fn note(&mut self, event: PrefetchEvent<'_>, timeline: &mut Timeline) {
        self.follow(timeline);
        match event {
            PrefetchEvent::Opened(file) => self.forget(file.key),
            PrefetchEvent::Failed(key) => {
                self.failed.extend(self.places.get(&key));
                self.forget(key);
            }
            PrefetchEvent::Started(wanted) => {
                if let Some(place) = wanted.place {
                    self.add(place, DataFile { key: wanted.key, bytes: wanted.bytes });
                }
            }
            PrefetchEvent::Removed(key) => {
                self.forget(key);
                if let NextUse::At(place) = timeline.next_use(key) {
                    self.scanned.values_mut().for_each(|scanned| *scanned = place.min(*scanned));
                }
            }
            PrefetchEvent::Listed { .. } => {}
        }
    }

    fn next(&mut self, timeline: &Timeline, view: &CacheView<'_>) -> Option<FetchCandidate> {
        self.follow(timeline);
        self.drop_skipped(timeline.low());
        if std::mem::take(&mut self.has_moved) {
            self.drop_distant(timeline, view.ahead_bytes_max / timeline.mean_bytes().max(1));
        }
        let (place, file) = self.search(timeline, view)?;
        let fits = self.ahead.is_empty() || self.ahead_bytes + file.bytes <= view.ahead_bytes_max;
        let urgency = self.urgency(timeline, place, file.bytes, view.limit_bytes);
        fits.then_some(FetchCandidate { key: file.key, bytes: file.bytes, place: Some(place), urgency })
    }

    fn expects(&self, _key: FileKey) -> bool {
        false
    }
}

impl Scheduled {
    /// Of the entries that are not read, not cached and not too large, the one that is nearest to its cursor.
    fn search(&mut self, timeline: &Timeline, view: &CacheView<'_>) -> Option<(u64, DataFile)> {
        let reader_spans = timeline.reader_spans();
        self.scanned.retain(|id, _| reader_spans.iter().any(|span| span.id == *id));
        let places_max = view.ahead_bytes_max / timeline.mean_bytes().max(1);
        let found = reader_spans.into_iter().filter_map(|span| {
            let places = span.places.start..span.places.end.min(span.places.start.saturating_add(places_max.max(1)));
            let found = self.search_span(timeline, view, span.id, places)?;
            Some((found.0 - span.places.start, found))
        });
        found.min_by_key(|&(distance, _)| distance).map(|(_, found)| found)
    }

    fn search_span(
        &mut self,
        timeline: &Timeline,
        view: &CacheView<'_>,
        id: u64,
        places: Range<u64>,
    ) -> Option<(u64, DataFile)> {
        let scanned = self.scanned.entry(id).or_insert(places.start);
        *scanned = places.start.max(*scanned);
        for (place, file) in timeline.unread(*scanned..places.end).take(ENTRIES_SCANNED_MAX) {
            *scanned = place;
            let fits = file.bytes > 0 && file.bytes <= view.limit_bytes && !self.failed.contains(&place);
            if fits && !(view.is_held)(file.key) {
                return Some((place, file));
            }
            *scanned = place + 1;
        }
        None
    }

    fn urgency(&self, timeline: &Timeline, place: u64, bytes: u64, limit_bytes: u64) -> Urgency {
        let (epoch, epoch_bytes) = timeline.epoch_bytes(place).unwrap_or_default();
        let part = if epoch < PREDICTED_EPOCHS { URGENT_PART } else { URGENT_PART_PREDICTED };
        let fits = self.ahead.is_empty() || self.ahead_bytes + bytes <= epoch_bytes.saturating_sub(limit_bytes) / part;
        if fits { Urgency::Urgent } else { Urgency::Ahead }
    }

    /// Updates all places after orders were announced or removed.
    fn follow(&mut self, timeline: &Timeline) {
        if self.revision == timeline.revision() {
            return;
        }
        (self.revision, self.has_moved) = (timeline.revision(), true);
        self.scanned.clear();
        self.failed.clear();
        self.places.clear();
        self.ahead_bytes = 0;
        for file in std::mem::take(&mut self.ahead).into_values() {
            if let NextUse::At(place) = timeline.next_use(file.key) {
                self.add(place, file);
            }
        }
    }

    fn add(&mut self, place: u64, file: DataFile) {
        self.forget(file.key);
        self.places.insert(file.key, place);
        self.ahead.insert(place, file);
        self.ahead_bytes += file.bytes;
    }

    fn forget(&mut self, key: FileKey) {
        if let Some(file) = self.places.remove(&key).and_then(|place| self.ahead.remove(&place)) {
            self.ahead_bytes -= file.bytes;
        }
    }

    /// Removes files that were prefetched for a withdrawn epoch, and are now far beyond the window. They would fill it.
    fn drop_distant(&mut self, timeline: &Timeline, window_places: u64) {
        while let Some((&place, &file)) = self.ahead.last_key_value()
            && timeline.entries_before(place) > window_places.max(1).saturating_mul(2)
        {
            self.forget(file.key);
        }
    }

    /// Removes entries that the reader has skipped.
    fn drop_skipped(&mut self, low: u64) {
        while let Some((&place, &file)) = self.ahead.first_key_value()
            && place < low
        {
            self.forget(file.key);
        }
        while self.failed.first().is_some_and(|&place| place < low) {
            self.failed.pop_first();
        }
    }
}
