//! How much fits into failure domains of unequal size, if each stripe is spread evenly over those that still have space.
//!
//! Placement gives a small domain its share of each stripe, also where a large one could take more. So the small ones
//! fill early, and the rest of the large ones may be of no use.

/// A machine, a rack or a wider domain.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DomainRoom {
    pub free_bytes: u128,
    /// Each takes at most one shard of a stripe.
    pub nodes: u128,
    /// A stripe that has more shards here is crowded.
    pub shards_max: u128,
}

/// The bytes that each shard of a stripe can have in all, before even shares of the `shards` crowd it.
pub(crate) fn bytes_per_shard(mut domains: Vec<DomainRoom>, shards: u128) -> u128 {
    let mut total = 0;
    // In each round, at least one domain becomes full, but for a remainder of rounding.
    loop {
        domains.retain(|domain| domain.free_bytes >= shards);
        let places = |share: u128| domains.iter().map(|domain| domain.nodes.min(share)).sum::<u128>();
        let Some(share) = (1..=shards).find(|share| places(*share) >= shards) else { return total };

        // A domain takes `share` shards of a stripe while it has more than `left` bytes, and otherwise one less.
        let taken = |domain: &DomainRoom, bytes: u128, left: u128| {
            let [least, most] = [share - 1, share].map(|share| bytes * domain.shards_max.min(share));
            domain.free_bytes.saturating_sub(left).clamp(least, most)
        };
        let is_placed =
            |bytes, left| domains.iter().map(|domain| taken(domain, bytes, left)).sum::<u128>() >= bytes * shards;
        let has_space = |bytes| domains.iter().all(|domain| taken(domain, bytes, 0) <= domain.free_bytes);
        let bytes = largest(|bytes| is_placed(bytes, 0) && has_space(bytes));
        if bytes == 0 {
            return total;
        }
        let left = largest(|left| is_placed(bytes, left));
        for domain in &mut domains {
            domain.free_bytes -= taken(domain, bytes, left);
        }
        total += bytes;
    }
}

/// The largest number of bytes for which a condition holds. It must hold for all smaller ones.
pub(crate) fn largest(holds: impl Fn(u128) -> bool) -> u128 {
    (0..58).rev().fold(0, |found, bit| if holds(found | 1 << bit) { found | 1 << bit } else { found })
}
