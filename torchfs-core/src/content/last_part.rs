//! Verifies a lazy file of several parts when its last missing part has arrived, in whatever order they were read.
//!
//! The other parts are in memory or in the cluster by then, so no byte is fetched from the origin for it.

use super::file_content::FileContent;
use super::location::{Location, stripe_range};
use super::origin_objects::OriginObjects;
use crate::error::Result;
use crate::stripe::StripeIo;
use bytes::Bytes;
use futures::future::ready;
use futures::{FutureExt, StreamExt, stream};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// Stored parts that are read at a time.
const READS_MAX: usize = 2;

/// The bytes of a fetched part, with their share of the memory for parts.
#[derive(Clone, Debug)]
pub(super) struct ArrivedPart {
    pub bytes: Bytes,
    pub _memory: Arc<OwnedSemaphorePermit>,
}

/// Verifies a file if all its parts are stored or have arrived. The inner error is a mismatch.
pub(super) async fn verify_if_complete(
    file: &FileContent,
    arrived: &HashMap<Range<u64>, ArrivedPart>,
    stripes: &StripeIo,
    objects: &OriginObjects,
) -> Result<Result<()>> {
    let arrived_bytes: u64 = arrived.values().map(|part| part.bytes.len() as u64).sum();
    let Some(id) = file.origin_object().filter(|_| file.origin_bytes() <= arrived_bytes) else { return Ok(Ok(())) };

    let mut reads = Vec::new();
    for (range, location) in file.locate(0..file.attr.size)? {
        reads.push(match (location, arrived.get(&range)) {
            (_, Some(part)) => ready(Ok(part.bytes.clone())).boxed(),
            (Location::Stripe { stripe, at }, None) => {
                async move { stripes.read(&stripe, stripe_range(&range, at)).await }.boxed()
            }
            (Location::Origin(_) | Location::Hole, None) => return Ok(Ok(())),
        });
    }
    // A truncated file has no checksum.
    let Some(object) = objects.find(id).await?.filter(|object| object.size == file.attr.size) else {
        return Ok(Ok(()));
    };
    objects.verify(&object, stream::iter(reads).buffered(READS_MAX).boxed()).await
}
