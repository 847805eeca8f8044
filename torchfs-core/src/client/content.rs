//! [`CommittedVersion`]: one committed version of a file. [`StoredVersion`] reads its bytes.

use crate::cache::ByteSource;
use crate::error::Result;
use crate::ids::StripeId;
use crate::layout::{Extent, ExtentMap, Stripe};
use crate::meta::{Attr, Content, ContentChange};
use crate::stripe::{StripeIo, StripeRead};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// A committed version: attributes, extents and the locations of their stripes.
#[derive(Clone, Debug)]
pub(super) struct CommittedVersion {
    pub attr: Attr,
    pub extents: ExtentMap,
    pub stripes: BTreeMap<StripeId, Arc<Stripe>>,
    pub origin: Origin,
}

/// The origin of a [`CommittedVersion`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// It matches the content that the cluster has for this version.
    Cluster,
    /// Computed from this client's commit and an outdated version: other clients committed in between, and the result
    /// could not be fetched. It is correct for this reader, but other clients see different content under this version.
    Guess,
}

impl CommittedVersion {
    pub fn new(attr: Attr, content: Content) -> Self {
        let stripes = content.stripes.into_iter().map(|stripe| (stripe.id, Arc::new(stripe))).collect();
        CommittedVersion { attr, extents: ExtentMap::new(content.extents), stripes, origin: Origin::Cluster }
    }

    /// The version that a commit produces if no other client commits in between.
    pub fn changed(&self, change: &ContentChange, attr: Attr) -> CommittedVersion {
        let mut extents = self.extents.clone();
        if let Some(keep) = change.keep_bytes {
            extents.remove(keep..u64::MAX);
        }
        for &(offset, len) in &change.holes {
            extents.remove(offset..offset.saturating_add(len));
        }
        for &extent in &change.extents {
            extents.insert(extent);
        }
        let mut stripes = self.stripes.clone();
        stripes.extend(change.stripes.iter().map(|stripe| (stripe.id, Arc::new(stripe.clone()))));
        let named: std::collections::BTreeSet<StripeId> =
            extents.extents().iter().map(|extent| extent.stripe).collect();
        stripes.retain(|id, _| named.contains(id));
        let follows = attr.version.0 == self.attr.version.0 + 1 && self.origin == Origin::Cluster;
        let origin = if follows { Origin::Cluster } else { Origin::Guess };
        CommittedVersion { attr, extents, stripes, origin }
    }

    /// The stripe reads for a range, each with its offset in that range.
    ///
    /// # Errors
    /// `Protocol` if metadata did not send the location of a stripe.
    pub fn reads(&self, range: Range<u64>) -> Result<Vec<(u64, StripeRead)>> {
        let read = |extent: Extent| {
            let read = StripeRead { stripe: self.stripe(&extent)?.clone(), range: stripe_range(&extent) };
            Ok((extent.offset - range.start, read))
        };
        self.extents.within(range.clone()).map(read).collect()
    }

    /// The stripe of an extent of this version.
    ///
    /// # Errors
    /// `Protocol` if metadata did not send its location.
    pub fn stripe(&self, extent: &Extent) -> Result<&Arc<Stripe>> {
        self.stripes.get(&extent.stripe).ok_or_else(|| {
            let message = format!("metadata sent no location for stripe {}", extent.stripe);
            crate::Error::new(crate::ErrorKind::Protocol, message)
        })
    }
}

/// A committed version that can be read from the storage nodes.
#[derive(Clone, Debug)]
pub(super) struct StoredVersion {
    pub base: Arc<CommittedVersion>,
    pub stripes: StripeIo,
}

impl StoredVersion {
    /// The extent of a range, if one has all of it.
    fn only_extent(&self, range: &Range<u64>) -> Option<Extent> {
        self.base.extents.within(range.clone()).next().filter(|first| (first.offset..first.end()) == *range)
    }
}

#[async_trait]
impl ByteSource for StoredVersion {
    /// Holes and ranges past the last extent are zeros.
    async fn fetch(&self, range: Range<u64>) -> Result<Bytes> {
        if let Some(only) = self.only_extent(&range) {
            return self.stripes.read(self.base.stripe(&only)?, stripe_range(&only)).await;
        }
        let (places, reads): (Vec<u64>, Vec<StripeRead>) = self.base.reads(range.clone())?.into_iter().unzip();
        let parts = places.into_iter().zip(self.stripes.read_many(reads).await);
        assemble(range.end - range.start, parts)
    }

    async fn fetch_pieces(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        match self.only_extent(&range) {
            Some(only) => self.stripes.read_pieces(self.base.stripe(&only)?, stripe_range(&only)).await,
            None => Ok(vec![self.fetch(range).await?]),
        }
    }

    fn readahead_bytes(&self) -> Option<u64> {
        Some(self.stripes.read_window_bytes())
    }
}

/// Joins parts at their offsets. Gaps are filled with zeros.
///
/// # Errors
/// The error of the first part that failed.
pub(super) fn assemble(len: u64, parts: impl IntoIterator<Item = (u64, Result<Bytes>)>) -> Result<Bytes> {
    let mut parts = parts.into_iter().peekable();
    if let Some((0, Ok(only))) = parts.peek()
        && only.len() as u64 == len
    {
        return Ok(only.clone());
    }
    let mut out = BytesMut::zeroed(len as usize);
    for (at, part) in parts {
        let part = part?;
        out[at as usize..at as usize + part.len()].copy_from_slice(&part);
    }
    Ok(out.freeze())
}

fn stripe_range(extent: &Extent) -> Range<u32> {
    extent.stripe_offset..extent.stripe_offset + extent.len
}
