//! [`RecodeBatch`]: stripes that need another erasure code, each with all its users that a walk has found.
//!
//! A stripe is freed only when its last user has left, so they must move together. A batch has bounded memory: it keeps
//! the stripes with the lowest ids, and leaves the others to the next walk.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use torchfs_core::content::FileContent;
use torchfs_core::layout::{Extent, Profile, Stripe, StripeShape};
use torchfs_core::stripe::content_bytes_per_stripe;
use torchfs_core::{FileKey, Result, StripeId};

/// The extents of one batch, in about 400 MiB.
pub(super) const BATCH_EXTENTS_MAX: usize = 4 << 20;

/// A stripe takes the memory of so many extents.
const STRIPE_WEIGHT: usize = 12;

pub(super) struct RecodeBatch {
    pub stripes: BTreeMap<StripeId, OutdatedStripe>,
    /// The stripes that it takes.
    ids: Range<StripeId>,
    /// Behind the last stripe that was left to another batch.
    postponed_end: StripeId,
    /// The ids of this batch and of all later ones end here.
    end: StripeId,
    weight: usize,
    weight_max: usize,
}

pub(super) struct OutdatedStripe {
    pub stripe: Arc<Stripe>,
    /// By file and offset. Hard links and successive snapshots name a file several times.
    users: BTreeMap<(FileKey, u64), StripeUser>,
}

struct StripeUser {
    extent: Extent,
    profile: Profile,
    /// Whether its file has no extent that moves later.
    is_last: bool,
}

/// The part of a stripe that fits one of the new code.
pub(super) struct StripePart {
    pub offset: u32,
    pub shape: StripeShape,
    /// With offsets in the part.
    pub extents: BTreeMap<FileKey, Vec<Extent>>,
}

impl RecodeBatch {
    pub fn new(extents_max: usize) -> Self {
        RecodeBatch::within(StripeId(0)..StripeId(u64::MAX), extents_max)
    }

    fn within(ids: Range<StripeId>, weight_max: usize) -> Self {
        RecodeBatch { stripes: BTreeMap::new(), postponed_end: ids.start, end: ids.end, ids, weight: 0, weight_max }
    }

    /// An empty batch for the stripes that this one has left out.
    pub fn rest(&self) -> Option<RecodeBatch> {
        let ids = self.ids.end..self.postponed_end;
        (!ids.is_empty()).then(|| RecodeBatch::within(ids, self.weight_max))
    }

    /// Adds the extents of a file that have another code. Returns whether there are some.
    pub fn add(&mut self, file: &FileContent, profile: Profile) -> Result<bool> {
        let key = FileKey { ino: file.attr().ino, version: file.attr().version };
        let mut extents = file.stripe_extents()?;
        extents.retain(|(_, stripe)| stripe.shape.profile != profile && stripe.id < self.end);
        let last = extents.iter().map(|(extent, _)| (extent.stripe, extent.offset)).max();
        for (extent, stripe) in extents {
            self.postponed_end = self.postponed_end.max(StripeId(stripe.id.0 + 1));
            if !self.ids.contains(&stripe.id) {
                continue;
            }
            let outdated = self.stripes.entry(stripe.id).or_insert_with(|| {
                self.weight += STRIPE_WEIGHT;
                OutdatedStripe { stripe: stripe.clone(), users: BTreeMap::new() }
            });
            outdated.users.entry((key, extent.offset)).or_insert_with(|| {
                self.weight += 1;
                StripeUser { extent, profile, is_last: last == Some((extent.stripe, extent.offset)) }
            });
        }

        while self.weight > self.weight_max
            && self.stripes.len() > 1
            && let Some((id, postponed)) = self.stripes.pop_last()
        {
            self.weight -= STRIPE_WEIGHT + postponed.users.len();
            self.ids.end = id;
        }
        Ok(last.is_some())
    }
}

impl OutdatedStripe {
    pub fn used_bytes(&self) -> u64 {
        self.users.values().map(|user| u64::from(user.extent.len)).sum()
    }

    pub fn files(&self) -> impl Iterator<Item = FileKey> {
        self.users.keys().map(|(file, _)| *file)
    }

    /// The files that have nothing left to move after this stripe.
    pub fn finished_files(&self) -> impl Iterator<Item = FileKey> {
        self.users.iter().filter(|(_, user)| user.is_last).map(|((file, _), _)| *file)
    }

    /// The new codes, with repetitions.
    pub fn profiles(&self) -> impl Iterator<Item = Profile> {
        self.users.values().map(|user| user.profile)
    }

    pub fn parts(&self) -> Vec<StripePart> {
        let mut parts = Vec::<StripePart>::new();
        for (&(file, _), &StripeUser { extent: mut rest, profile, .. }) in &self.users {
            let part_bytes = content_bytes_per_stripe(profile) as u32;
            while rest.len > 0 {
                let stripe_offset = rest.stripe_offset % part_bytes;
                let offset = rest.stripe_offset - stripe_offset;
                let len = rest.len.min(part_bytes - stripe_offset);
                let known = parts.iter().position(|part| (part.offset, part.shape.profile) == (offset, profile));
                let at = known.unwrap_or_else(|| {
                    let shape =
                        StripeShape::for_content(profile, part_bytes.min(self.stripe.shape.data_bytes - offset).into());
                    parts.push(StripePart { offset, shape, extents: BTreeMap::new() });
                    parts.len() - 1
                });
                parts[at].extents.entry(file).or_default().push(Extent { stripe_offset, len, ..rest });

                rest.offset += u64::from(len);
                rest.stripe_offset += len;
                rest.len -= len;
            }
        }
        parts
    }
}
