//! [`SpeculativePages`]: pages that are requested concurrently, from guessed keys onwards, while a listing is slow.
//!
//! A page is used only if it continues at the last delivered key, and never ends the listing. So neither a bad guess
//! nor a server with its own order of keys can leave an object out.

use super::key_guess::KeyHistory;
use crate::object_info::ObjectInfo;
use crate::provider::{ObjectPage, ObjectProvider};
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use torchfs_protocol::Result;

/// Guessing begins when the reader has waited so long for a page.
const SLOW_WAIT_MIN: Duration = Duration::from_millis(50);
const REQUESTS_MAX: usize = 64;
const PAGES_MAX: usize = 256;
/// Guessing pauses while the discarded pages exceed half of the delivered ones by this number.
const WASTE_ALLOWANCE: usize = 16;

/// The key after which a page begins, and the page.
type FetchedPage = (String, Result<ObjectPage>);

pub(super) struct SpeculativePages {
    provider: Arc<dyn ObjectProvider>,
    history: KeyHistory,
    /// By the key after which they begin. `None` is in flight.
    pages: BTreeMap<String, Option<ObjectPage>>,
    requests: JoinSet<FetchedPage>,
    delivered_pages: usize,
    discarded_pages: usize,
    is_slow: bool,
    is_disabled: bool,
}

impl SpeculativePages {
    pub(super) fn new(provider: Arc<dyn ObjectProvider>) -> Self {
        SpeculativePages {
            provider,
            history: KeyHistory::default(),
            pages: BTreeMap::new(),
            requests: JoinSet::new(),
            delivered_pages: 0,
            discarded_pages: 0,
            is_slow: false,
            is_disabled: false,
        }
    }

    /// Records a page that the reader gets.
    pub(super) fn advance(&mut self, objects: &[ObjectInfo]) {
        self.history.add(objects);
        self.delivered_pages += 1;
        while let Some(fetched) = self.requests.try_join_next() {
            self.receive(fetched);
        }
    }

    /// Whether [`take`](Self::take) may have a page.
    pub(super) fn has_candidate(&self) -> bool {
        self.page_at(self.history.last_key()).is_some()
    }

    /// The objects that follow the last delivered key, if a page has some. Discards the pages that the listing has passed.
    pub(super) async fn take(&mut self) -> Option<ObjectPage> {
        let last_key = self.history.last_key().to_owned();
        let mut found = None;
        while let Some((start, _)) = self.page_at(&last_key) {
            let start = start.clone();
            if found.is_none() {
                self.wait_for(&start).await;
            }
            let page = self.pages.remove(&start).flatten().filter(|_| found.is_none());
            match page.and_then(|page| continuation(page, &start, &last_key)) {
                Some(page) => found = Some(page),
                None => self.discarded_pages += 1,
            }
        }
        found
    }

    /// Fetches further pages while the reader waits for a regular one.
    pub(super) async fn run_during<T>(&mut self, request: impl Future<Output = T>) -> T {
        let start = Instant::now();
        let mut request = std::pin::pin!(request);
        self.guess();
        loop {
            tokio::select! {
                biased;
                Some(fetched) = self.requests.join_next() => self.receive(fetched),
                page = &mut request => {
                    self.is_slow = start.elapsed() >= SLOW_WAIT_MIN;
                    return page;
                }
            }
        }
    }

    async fn wait_for(&mut self, start: &str) {
        if self.is_in_flight(start) {
            self.guess();
        }
        while self.is_in_flight(start)
            && let Some(fetched) = self.requests.join_next().await
        {
            self.receive(fetched);
        }
    }

    fn is_in_flight(&self, start: &str) -> bool {
        self.pages.get(start).is_some_and(Option::is_none)
    }

    /// The last page that begins no later than after `key`.
    fn page_at(&self, key: &str) -> Option<(&String, &Option<ObjectPage>)> {
        self.pages.range::<str, _>((Unbounded, Included(key))).next_back()
    }

    /// Requests a page at each guessed key that has none nearby.
    fn guess(&mut self) {
        if !self.is_slow || self.is_disabled || self.discarded_pages > self.delivered_pages / 2 + WASTE_ALLOWANCE {
            return;
        }
        let guesses = self.history.guesses();
        let Some(last_guess) = guesses.last() else { return };
        let last_key = self.history.last_key().to_owned();
        for (previous, guess) in std::iter::once(&last_key).chain(&guesses).zip(&guesses) {
            let reaches = |page: &ObjectPage| end_of(page).is_none_or(|(end, _)| end >= guess);
            if self.page_at(guess).is_some_and(|(start, page)| start > previous || page.as_ref().is_some_and(reaches)) {
                continue;
            }
            // Guesses that went much too far must not keep all memory.
            if self.pages.len() >= PAGES_MAX
                && let Some(farthest) = self.pages.last_entry().filter(|page| page.key() > last_guess)
            {
                farthest.remove();
                self.discarded_pages += 1;
            }
            if let Some(cursor) = self.provider.cursor_after(guess) {
                self.request(guess.clone(), cursor);
            }
        }
    }

    fn request(&mut self, start: String, cursor: String) {
        if self.pages.len() < PAGES_MAX && self.requests.len() < REQUESTS_MAX {
            let provider = self.provider.clone();
            self.pages.insert(start.clone(), None);
            self.requests.spawn(async move { (start, provider.page(Some(&cursor)).await) });
        }
    }

    /// Stores a page, and requests its successor unless it has reached the start of another one.
    fn receive(&mut self, fetched: Result<FetchedPage, JoinError>) {
        let (start, page) = match fetched {
            Ok((start, Ok(page))) => (start, page),
            Ok((_, Err(error))) => return self.disable(&error.to_string()),
            Err(error) => return self.disable(&error.to_string()),
        };
        if !std::iter::once(&start).chain(page.objects.iter().map(|object| &object.key)).is_sorted() {
            return self.disable("the keys are not sorted");
        }
        if !self.is_in_flight(&start) {
            return;
        }
        if let Some((end, cursor)) = end_of(&page)
            && *end > start
            && self.page_at(end).is_some_and(|(nearest, _)| *nearest == start)
        {
            self.request(end.clone(), cursor.clone());
        }
        self.pages.insert(start, Some(page));
    }

    /// The regular requests then deliver all objects, or report the error.
    fn disable(&mut self, reason: &str) {
        tracing::info!("the listing continues one page at a time: {reason}");
        self.is_disabled = true;
        self.pages.clear();
        self.requests = JoinSet::new();
    }
}

/// The last key and the cursor of a page that has a successor.
fn end_of(page: &ObjectPage) -> Option<(&String, &String)> {
    Some((&page.objects.last()?.key, page.next.as_ref()?))
}

/// The rest of a page that begins after `start`, if that rest directly follows `last_key`.
fn continuation(mut page: ObjectPage, start: &str, last_key: &str) -> Option<ObjectPage> {
    let delivered = match page.objects.iter().position(|object| object.key == last_key) {
        Some(index) => index + 1,
        None if start == last_key => 0,
        None => return None,
    };
    page.objects.drain(..delivered);
    end_of(&page).is_some().then_some(page)
}
