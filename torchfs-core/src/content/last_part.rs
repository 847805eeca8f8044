//! The bytes with which the last missing part of a lazy file verifies it, whichever clients have fetched the others.
//!
//! Those are in the cluster by then, so no byte is fetched from the origin for it.

use super::file_content::FileContent;
use super::location::{Location, OriginPart, stripe_range};
use crate::error::Result;
use crate::stripe::StripeIo;
use bytes::Bytes;
use futures::future::ready;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};

/// Stored parts that are read at a time.
const READS_MAX: usize = 2;

/// All bytes of a file, in order. It has none if another part than this one is not stored.
pub(super) fn completed_content<'a>(
    file: &FileContent,
    part: &OriginPart,
    bytes: &Bytes,
    stripes: &'a StripeIo,
) -> Result<BoxStream<'a, Result<Bytes>>> {
    let mut reads = Vec::new();
    for (range, location) in file.locate(0..file.attr.size)? {
        reads.push(match location {
            Location::Origin(_) if range == part.range => ready(Ok(bytes.clone())).boxed(),
            Location::Stripe { stripe, at } => {
                async move { stripes.read(&stripe, stripe_range(&range, at)).await }.boxed()
            }
            Location::Origin(_) | Location::Hole => return Ok(stream::empty().boxed()),
        });
    }
    Ok(stream::iter(reads).buffered(READS_MAX).boxed())
}
