//! Separates copies before their commit. Afterwards, a new reader could have kept the hashes of the source's stripes.

use super::TRIMS_AT_ONCE;
use super::stripe_uses::StripeUses;
use super::trimmed_stripe::TrimmedStripe;
use crate::client::Client;
use crate::error::Result;
use crate::ids::InodeId;
use crate::layout::{Extent, Stripe};
use futures::future::{BoxFuture, try_join_all};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Content that names the stripes of other files, and is not committed yet.
#[derive(Debug)]
pub struct SharedCopy<'a> {
    /// The files whose stripes it names.
    pub sources: Vec<InodeId>,
    /// The directory that gets it, or one with the same readers.
    pub directory: InodeId,
    /// The extents of the content.
    pub extents: &'a mut Vec<Extent>,
    /// The records of all stripes that it names.
    pub stripes: &'a mut Vec<Stripe>,
}

impl Client {
    /// Gives the copies that have more readers than their sources new stripes in place of those with other bytes. The client
    /// must be one [for this upload](Client::for_upload). Returns the bytes that it has stored again.
    #[doc(hidden)]
    pub fn separate_copies<'a>(&'a self, copies: Vec<SharedCopy<'a>>) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let mut moves = Vec::new();
            for copy in &copies {
                moves.extend(copy.sources.iter().map(|source| (*source, copy.directory)));
            }
            let mut answers = self.widens_access(&moves).await?.into_iter();
            let mut exposed = Vec::new();
            for copy in copies {
                let are_wider: Vec<bool> = answers.by_ref().take(copy.sources.len()).collect();
                exposed.extend(are_wider.contains(&true).then_some(copy));
            }

            let directories: Vec<InodeId> = exposed.iter().map(|copy| copy.directory).collect();
            let borders = self.meta().scope_borders(&directories).await?;
            let mut groups = BTreeMap::<InodeId, Vec<SharedCopy<'_>>>::new();
            for (copy, border) in exposed.into_iter().zip(borders) {
                groups.entry(border).or_default().push(copy);
            }
            let mut written_bytes = 0;
            for group in groups.values_mut() {
                written_bytes += self.trim_copies(group).await?;
            }
            Ok(written_bytes)
        })
    }

    /// The copies have the same readers.
    async fn trim_copies(&self, copies: &mut [SharedCopy<'_>]) -> Result<u64> {
        let mut uses = StripeUses::default();
        for (number, copy) in copies.iter().enumerate() {
            let records: BTreeMap<_, _> = copy.stripes.iter().map(|stripe| (stripe.id, stripe)).collect();
            for extent in copy.extents.iter() {
                uses.add(number as u64, extent, || Arc::new(records[&extent.stripe].clone()));
            }
        }

        let mixed = uses.into_mixed(self.stripes()).await?;
        let mut written_bytes = 0;
        for some in mixed.chunks(TRIMS_AT_ONCE) {
            let mut writes = Vec::new();
            for used in some {
                let extents = used.users().into_iter().flat_map(|user| copies[user as usize].extents.clone());
                writes.push(TrimmedStripe::write(self.stripes(), &used.stripe, extents.collect()));
            }
            let written = try_join_all(writes).await?;
            for (used, trimmed) in some.iter().zip(written) {
                // Metadata refuses a copy with a deleted stripe.
                let Some(trimmed) = trimmed else { continue };
                used.users().into_iter().for_each(|user| copies[user as usize].relocate(&trimmed));
                written_bytes += used.used_bytes();
            }
        }
        Ok(written_bytes)
    }
}

impl SharedCopy<'_> {
    fn relocate(&mut self, trimmed: &TrimmedStripe) {
        for extent in self.extents.iter_mut() {
            *extent = trimmed.relocate(extent).unwrap_or(*extent);
        }
        self.stripes.retain(|stripe| stripe.id != trimmed.source);
        self.stripes.push(trimmed.stripe.clone());
    }
}
