//! Listings of generated keys, from simulated servers on a simulated clock.

use super::*;
use crate::transport::HttpTransport;
use crate::{Access, ObjectUrl};
use async_trait::async_trait;
use object_store::client::HttpRequest;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const PAGE_KEYS: usize = 97;
const LATENCY_MS: u64 = 100;

type KeyShape = fn(usize) -> String;

const SHAPES: [KeyShape; 7] = [
    |number| format!("train/{number:09}.jpg"),
    |number| format!("{number}.jpg"),
    |number| format!("{:016x}", hash(number)),
    |number| format!("c{}/{number}.bin", number % 80),
    |number| format!("n{0:08}/n{0:08}_{1}.JPEG", hash(number / 130) % 13_000_000, hash(number) % 30_000),
    |number| format!("{:05}/{:09}.{}", number / 3000, number / 3, ["jpg", "json", "txt"][number % 3]),
    |number| format!("ü{:03}{}/日{number:06}", number / 582, ["", "-b", ".c"][number % 3]),
];

/// How a server treats the key after which a page should begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StartHandling {
    Exact,
    Inclusive,
    /// It lists each directory as a whole, so `a/1` precedes `a.txt`.
    TreeOrder,
    /// It skips some objects if the key does not exist.
    Skipping,
    Ignored,
    Refused,
    EndsEarly,
}

struct SimulatedBucket {
    keys: Vec<String>,
    handling: StartHandling,
    requests: AtomicUsize,
}

#[async_trait]
impl ObjectProvider for SimulatedBucket {
    async fn page(&self, cursor: Option<&str>) -> Result<ObjectPage> {
        let number = self.requests.fetch_add(1, Relaxed);
        sleep(Duration::from_millis(LATENCY_MS - 20 + hash(number) % 41)).await;
        let cursor = cursor.unwrap_or("0");
        let after = cursor.strip_prefix('>');
        let start = match (after, self.handling) {
            (None, _) => cursor.parse().expect("an index"),
            (_, StartHandling::Ignored) => 0,
            (_, StartHandling::Refused) => return Err(Error::new(ErrorKind::Unsupported, "refused")),
            (Some(after), StartHandling::Inclusive) => self.keys.partition_point(|key| key.as_str() < after),
            (Some(after), StartHandling::TreeOrder) => {
                self.keys.partition_point(|key| key.split('/').le(after.split('/')))
            }
            (Some(after), StartHandling::Skipping) => {
                self.keys.binary_search(&after.to_owned()).unwrap_or_else(|index| index + 50)
            }
            (Some(after), _) => self.keys.partition_point(|key| key.as_str() <= after),
        };
        let end = start + PAGE_KEYS;
        let is_last = end >= self.keys.len() || (after.is_some() && self.handling == StartHandling::EndsEarly);
        let objects = self.keys.iter().take(end).skip(start).map(|key| ObjectInfo::new(key, 1, "")).collect();
        Ok(ObjectPage { objects, next: (!is_last).then(|| end.to_string()), ..ObjectPage::default() })
    }

    fn cursor_after(&self, key: &str) -> Option<String> {
        Some(format!(">{key}"))
    }

    fn transport(&self) -> &HttpTransport {
        unreachable!("it is only listed")
    }

    async fn object_request(&self, _: &str, _: Option<&str>) -> Result<HttpRequest> {
        unreachable!("it is only listed")
    }

    async fn portable(&self) -> Result<(ObjectUrl, Access)> {
        unreachable!("it is only listed")
    }

    fn etag(&self, _: &http::HeaderMap) -> Option<String> {
        None
    }

    fn shown(&self, key: &str) -> String {
        key.to_owned()
    }
}

fn hash(number: usize) -> u64 {
    let mut hasher = DefaultHasher::new();
    number.hash(&mut hasher);
    hasher.finish()
}

/// Checks a listing whose reader pauses after each page. Returns its requests, and its duration in round trips.
async fn list(shape: KeyShape, pages: usize, handling: StartHandling, pause_ms: u64) -> (usize, u64) {
    let mut keys: Vec<String> = (0..pages * PAGE_KEYS).map(shape).collect();
    keys.sort();
    keys.dedup();
    if handling == StartHandling::TreeOrder {
        keys.sort_by(|left, right| left.split('/').cmp(right.split('/')));
    }
    let bucket = Arc::new(SimulatedBucket { keys, handling, requests: AtomicUsize::new(0) });

    let start = Instant::now();
    let mut listing = PagedListing::new(bucket.clone());
    let mut listed = Vec::new();
    while let Some(page) = listing.next_page().await.expect("lists") {
        listed.extend(page.into_iter().map(|object| object.key));
        sleep(Duration::from_millis(pause_ms)).await;
    }
    assert!(listed == bucket.keys, "{handling:?}, {}: {} of {} keys", shape(0), listed.len(), bucket.keys.len());
    (bucket.requests.load(Relaxed), start.elapsed().as_millis() as u64 / LATENCY_MS)
}

#[tokio::test(start_paused = true)]
async fn each_key_is_listed_once_in_the_order_of_any_server() {
    use StartHandling::*;
    for handling in [Exact, Inclusive, TreeOrder, Skipping, Ignored, Refused, EndsEarly] {
        for shape in SHAPES {
            list(shape, 60, handling, 0).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_thousand_pages_take_few_round_trips_and_few_further_requests() {
    for shape in SHAPES {
        let (requests, round_trips) = list(shape, 1000, StartHandling::Exact, 0).await;
        println!("{}: {requests} requests, {round_trips} round trips", shape(0));
        assert!(requests < 1800 && round_trips < 250);
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_listing_and_a_slow_reader_cause_no_further_request() {
    for (pages, pause_ms) in [(5, 0), (50, LATENCY_MS)] {
        let (requests, _) = list(SHAPES[2], pages, StartHandling::Exact, pause_ms).await;
        assert_eq!(requests, pages);
    }
}
