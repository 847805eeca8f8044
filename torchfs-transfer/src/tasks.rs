//! Limits of concurrent work, and the results of its tasks.

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use torchfs_core::layout::Profile;
use torchfs_core::stripe::content_bytes_per_stripe;
use torchfs_core::{Client, Error, ErrorKind, Result};

/// Content that is held in memory however few the nodes are, because local files are read and written meanwhile.
const BYTES_IN_FLIGHT_MIN: u64 = 96 << 20;

/// Content that may be fetched and not written yet. It grows until all nodes are busy.
pub fn bytes_in_flight(client: &Client) -> u64 {
    client.content().stripe_window_bytes().max(BYTES_IN_FLIGHT_MIN)
}

/// Number of full stripes of an erasure code that may be read and not stored yet. It grows until all nodes are busy.
pub fn stripes_in_flight(client: &Client, profile: Profile) -> usize {
    let stripe_bytes = content_bytes_per_stripe(profile);
    let for_nodes = client.stripes().write_window_bytes(profile).div_ceil(stripe_bytes);
    (BYTES_IN_FLIGHT_MIN / stripe_bytes).clamp(2, 8).max(for_nodes) as usize
}

/// Yields work that commits stripes, until some of it has a result that `is_final`. Buffer the stream, and read it to its
/// end: a commit that is dropped in flight has an unknown outcome, so its stripes stay for a day.
pub fn commits_until<'a, T: 'a>(
    work: Vec<BoxFuture<'a, T>>,
    is_final: fn(&T) -> bool,
) -> BoxStream<'a, BoxFuture<'a, T>> {
    let has_ended = Arc::new(AtomicBool::new(false));
    let watched = work.into_iter().map_while(move |work| {
        let has_ended = has_ended.clone();
        let is_wanted = !has_ended.load(Ordering::Relaxed);
        is_wanted.then(|| work.inspect(move |done| _ = has_ended.fetch_or(is_final(done), Ordering::Relaxed)).boxed())
    });
    stream::iter(watched).boxed()
}

/// Runs file I/O on a blocking thread.
pub async fn blocking<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    // Callers with the same result share one type of task.
    let run: Box<dyn FnOnce() -> T + Send> = Box::new(run);
    joined(tokio::task::spawn_blocking(run).await)
}

/// Adds its hash to each content that was read.
pub async fn hash_each(contents: Vec<Result<Bytes>>) -> Result<Vec<Result<(Bytes, blake3::Hash)>>> {
    let with_hash = |bytes: Bytes| (bytes.clone(), blake3::hash(&bytes));
    blocking(move || contents.into_iter().map(|content| content.map(with_hash)).collect()).await
}

/// Returns the result of a task. Resumes its panic.
pub fn joined<T>(result: std::result::Result<T, tokio::task::JoinError>) -> Result<T> {
    result.map_err(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(error) => Error::caused(ErrorKind::Cancelled, "the copy was cancelled", error),
    })
}
