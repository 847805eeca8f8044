//! [`TrimmedStripe`]: a copy of a stripe with only the bytes of some extents. Extents that shared bytes still do.

use crate::client::bulk::write_packed;
use crate::error::{ErrorKind, Result};
use crate::ids::StripeId;
use crate::layout::{Extent, Stripe, StripeShape};
use crate::stripe::{StripeIo, StripeRead};
use std::ops::Range;
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct TrimmedStripe {
    pub stripe: Stripe,
    pub source: StripeId,
    /// The ranges of the source in order, each with its offset in the copy.
    pieces: Vec<(Range<u32>, u32)>,
}

impl TrimmedStripe {
    /// Copies those of the extents that are in `source`. Returns `None` if there are none, or the stripe is deleted.
    pub async fn write(stripes: &StripeIo, source: &Arc<Stripe>, mut extents: Vec<Extent>) -> Result<Option<Self>> {
        extents.retain(|extent| extent.stripe == source.id);
        extents.sort_unstable_by_key(|extent| extent.stripe_offset);
        let mut pieces = Vec::<(Range<u32>, u32)>::new();
        let mut data_bytes = 0;
        for extent in extents {
            let copied_end = pieces.last().map_or(0, |(last, _)| last.end);
            let new = extent.stripe_offset.max(copied_end)..extent.stripe_offset + extent.len;
            if !new.is_empty() {
                pieces.push((new.clone(), data_bytes));
                data_bytes += new.end - new.start;
            }
        }
        if pieces.is_empty() {
            return Ok(None);
        }

        let reads = pieces.iter().map(|(range, _)| StripeRead { stripe: source.clone(), range: range.clone() });
        let data = match stripes.read_many(reads.collect()).await.into_iter().collect::<Result<Vec<_>>>() {
            Err(error) if error.kind() == ErrorKind::Stale => return Ok(None),
            data => data?,
        };
        let contents = pieces.iter().map(|(_, offset)| *offset).zip(data).collect();
        let shape = StripeShape::for_content(source.shape.profile, data_bytes.into());
        let stripe = write_packed(stripes, shape, contents).await?;
        Ok(Some(TrimmedStripe { stripe, source: source.id, pieces }))
    }

    /// The same bytes in the copy, if it has all of them.
    pub fn relocate(&self, extent: &Extent) -> Option<Extent> {
        let first = self.offset_of(extent.stripe_offset).filter(|_| extent.stripe == self.source)?;
        let last = self.offset_of(extent.stripe_offset + extent.len - 1)?;
        (last - first + 1 == extent.len).then_some(Extent { stripe: self.stripe.id, stripe_offset: first, ..*extent })
    }

    fn offset_of(&self, in_source: u32) -> Option<u32> {
        let (range, offset) = self.pieces.get(self.pieces.partition_point(|(range, _)| range.end <= in_source))?;
        range.contains(&in_source).then(|| offset + (in_source - range.start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;
    use crate::layout::Profile;

    #[tokio::test]
    async fn overlapping_extents_share_their_copy() {
        let client = Client::in_memory().await.expect("builds");
        let (stripes, data) = (client.stripes(), "..abcde..fg.");
        let source = stripes.write(StripeShape::for_content(Profile::DEFAULT, 12), data.into()).await;
        let source = Arc::new(source.expect("stores"));
        let extent = |(stripe_offset, len)| Extent { offset: 0, len, stripe: source.id, stripe_offset };
        let extents = [(9, 2), (2, 4), (3, 1), (4, 3)].map(extent);

        let trimmed =
            TrimmedStripe::write(stripes, &source, extents.to_vec()).await.expect("stores").expect("is there");
        assert_eq!(stripes.read(&Arc::new(trimmed.stripe.clone()), 0..7).await.expect("reads"), "abcdefg");
        let offsets = extents.map(|extent| trimmed.relocate(&extent).expect("has it").stripe_offset);
        assert_eq!((offsets, trimmed.stripe.shape.data_bytes), ([5, 0, 1, 2], 7));
        assert_eq!(trimmed.relocate(&extent((6, 4))), None);
    }
}
