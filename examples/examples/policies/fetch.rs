//! A [`PrefetchPolicy`] that fetches the next sixteen files of an order.

use std::collections::BTreeSet;
use torchfs_core::FileKey;
use torchfs_core::policy::Timeline;
use torchfs_core::policy::prefetch::{CacheView, FetchCandidate, PrefetchEvent, PrefetchPolicy, Urgency};

#[derive(Debug, Default)]
pub struct NextSixteen {
    /// Their readers fetch them.
    failed: BTreeSet<FileKey>,
}

impl PrefetchPolicy for NextSixteen {
    fn note(&mut self, event: PrefetchEvent<'_>, _: &mut Timeline) {
        match event {
            PrefetchEvent::Failed(key) => _ = self.failed.insert(key),
            PrefetchEvent::Opened(file) => _ = self.failed.remove(&file.key),
            _ => {}
        }
    }

    fn next(&mut self, timeline: &Timeline, view: &CacheView<'_>) -> Option<FetchCandidate> {
        let (place, file) = timeline.unread(timeline.low()..u64::MAX).take(16).find(|(_, file)| {
            (1..=view.limit_bytes).contains(&file.bytes)
                && !(view.is_held)(file.key)
                && !self.failed.contains(&file.key)
        })?;
        Some(FetchCandidate { key: file.key, bytes: file.bytes, place: Some(place), urgency: Urgency::Urgent })
    }

    fn expects(&self, _: FileKey) -> bool {
        false
    }
}
