//! [`Stripe`]: the record of a stripe, as commits and queries carry it and metadata stores it.

use super::StripeShape;
use crate::ids::{NodeId, ShardId, StripeId};
use crate::integrity::ShardHash;
use serde::{Deserialize, Serialize, Serializer};

/// A stripe, the nodes of its shards, and their hashes.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "EncodedStripe")]
pub struct Stripe {
    /// Its id.
    pub id: StripeId,
    /// Its sizes.
    pub shape: StripeShape,
    /// The node of each of the k+m shards. `None` if the shard does not exist, because it has no bytes or could not be
    /// written (a degraded stripe).
    pub nodes: Vec<Option<NodeId>>,
    /// The hash of each of the k+m shards. `None` if the shard has no bytes, or if an earlier release wrote it and no
    /// scrub has read it yet. Empty if no hash is known.
    pub hashes: Vec<Option<ShardHash>>,
}

impl Stripe {
    /// Returns the id of a shard.
    pub fn shard(&self, index: usize) -> ShardId {
        ShardId { stripe: self.id, index: index as u8 }
    }

    /// Returns the hash of a shard, if it is known.
    pub fn hash(&self, index: usize) -> Option<ShardHash> {
        self.hashes.get(index).copied().flatten()
    }

    /// Stores the hash of a shard.
    ///
    /// # Panics
    /// If the stripe has no shard with this index.
    pub fn set_hash(&mut self, index: usize, hash: ShardHash) {
        self.hashes.resize(self.nodes.len(), None);
        self.hashes[index] = Some(hash);
    }

    /// Whether two records of a stripe describe the same content. Shards may have moved since, and one record may have
    /// hashes that the other lacks.
    pub fn has_content_of(&self, other: &Stripe) -> bool {
        let is_same = |index: usize| match (self.hash(index), other.hash(index)) {
            (Some(hash), Some(other)) => hash == other,
            _ => true,
        };
        self.id == other.id && self.shape == other.shape && (0..self.nodes.len()).all(is_same)
    }

    /// Approximate size in memory.
    #[cfg(feature = "network")]
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Stripe>() + size_of_val(&self.nodes[..]) + size_of_val(&self.hashes[..])
    }

    /// Whether the stripe was stored with less redundancy than its erasure code requires: a shard is missing, or two are on
    /// one node.
    pub fn is_under_spread(&self) -> bool {
        let mut nodes: Vec<NodeId> = self.nodes.iter().flatten().copied().collect();
        let stored = nodes.len();
        nodes.sort_unstable();
        nodes.dedup();
        stored < self.shape.stored_shards().count() || nodes.len() < stored
    }
}

/// The encoding of a [`Stripe`]. Without hashes, it is that of releases that had none.
#[derive(Serialize, Deserialize)]
struct EncodedStripe {
    id: StripeId,
    shape: StripeShape,
    shards: Vec<EncodedShardLocation>,
}

/// Earlier releases had an `Option<NodeId>` here, which is encoded like the first two variants.
#[derive(Serialize, Deserialize)]
enum EncodedShardLocation {
    Missing,
    Stored(NodeId),
    Hashed(Option<NodeId>, ShardHash),
}

impl Serialize for Stripe {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let shard = |(index, node): (usize, &Option<NodeId>)| match (self.hash(index), *node) {
            (Some(hash), node) => EncodedShardLocation::Hashed(node, hash),
            (None, Some(node)) => EncodedShardLocation::Stored(node),
            (None, None) => EncodedShardLocation::Missing,
        };
        let shards = self.nodes.iter().enumerate().map(shard).collect();
        EncodedStripe { id: self.id, shape: self.shape, shards }.serialize(serializer)
    }
}

impl From<EncodedStripe> for Stripe {
    fn from(encoded: EncodedStripe) -> Self {
        let EncodedStripe { id, shape, shards } = encoded;
        let shard = |shard| match shard {
            EncodedShardLocation::Missing => (None, None),
            EncodedShardLocation::Stored(node) => (Some(node), None),
            EncodedShardLocation::Hashed(node, hash) => (node, Some(hash)),
        };
        let (nodes, mut hashes): (Vec<_>, Vec<_>) = shards.into_iter().map(shard).unzip();
        if hashes.iter().all(Option::is_none) {
            hashes = Vec::new();
        }
        Stripe { id, shape, nodes, hashes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Profile;

    fn stripe(hashes: Vec<Option<ShardHash>>) -> Stripe {
        let shape = StripeShape::for_content(Profile::DEFAULT, 100);
        let nodes = vec![Some(NodeId(300)), None, None, None, Some(NodeId(2)), None];
        Stripe { id: StripeId(77), shape, nodes, hashes }
    }

    #[test]
    fn a_stripe_without_hashes_is_encoded_as_in_earlier_releases() {
        let stripe = stripe(Vec::new());
        let bytes = postcard::to_vec(&stripe).expect("encodes");
        assert_eq!(bytes, postcard::to_vec(&(stripe.id, stripe.shape, &stripe.nodes)).expect("encodes"));
        assert_eq!(postcard::from_bytes::<Stripe>(&bytes).expect("decodes"), stripe);
    }

    #[test]
    fn hashes_are_read_as_they_were_written() {
        let hash = |text: &str| Some(ShardHash::of(text.as_bytes()));
        let stripe = stripe(vec![hash("one"), None, None, None, hash("two"), hash("not stored")]);
        let bytes = postcard::to_vec(&stripe).expect("encodes");
        assert_eq!(postcard::from_bytes::<Stripe>(&bytes).expect("decodes"), stripe);
    }
}
