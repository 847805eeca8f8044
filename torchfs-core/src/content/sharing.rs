//! The extents with which another file shares the bytes of a [`FileRange`].

use super::location::{FileRange, Location};
use crate::layout::Extent;

impl FileRange {
    /// The extents that put this range at `offset` of another file, without a copy. Holes get none. Returns `None` if some
    /// bytes are neither in a stripe nor in a hole; the caller must read those.
    ///
    /// A commit of these extents needs no stripes. It fails with `Stale` if no file uses one of them any more.
    pub fn shared_extents(&self, offset: u64) -> Option<Vec<Extent>> {
        let mut extents = Vec::with_capacity(self.parts.len());
        for (part, location) in &self.parts {
            let (offset, len) = (offset + (part.start - self.range.start), (part.end - part.start) as u32);
            match location {
                Location::Hole => {}
                Location::Stripe { stripe, at } => {
                    extents.push(Extent { offset, len, stripe: stripe.id, stripe_offset: *at });
                }
                Location::Origin(_) => return None,
            }
        }
        Some(extents)
    }
}
