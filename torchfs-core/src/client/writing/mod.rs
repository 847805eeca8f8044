//! The way of new bytes into stripes, for open files, uploads and the write-back queue alike.
//!
//! Bytes wait in `staging`, and an `overlay` says where in a file they belong. `small_writes` packs small contents into
//! shared stripes, `upload_limit` bounds the stripes in flight, and `extent_merge` keeps files from splintering.
//! `content` stores the bytes of one stripe.

pub(super) mod content;
pub(super) mod extent_merge;
pub(super) mod overlay;
pub(super) mod pending_saves;
pub(super) mod sequential;
pub(super) mod small_writes;
pub(super) mod staging;
pub(super) mod upload_limit;

use crate::memory::{MemoryBudget, MemoryUse};
use crate::stripe::StripeIo;
use parking_lot::Mutex;
use pending_saves::PendingSaves;
use small_writes::SmallWrites;
use staging::Staging;
use std::sync::Arc;
use upload_limit::UploadLimit;

/// Memory for uploads of all files together, in units of [`UPLOAD_UNIT_BYTES`]. It grows with the window of writes.
const UPLOAD_UNITS_MIN: u64 = 64;

/// A stripe takes at least one unit.
pub(super) const UPLOAD_UNIT_BYTES: u64 = 1024 * 1024;

/// With ample memory, a stripe takes at most this many units, so that four stripes of any size can be uploaded at once.
const UPLOAD_UNITS_PER_STRIPE_MAX: u64 = 16;

/// What all writers of one client share.
#[derive(Debug)]
pub(super) struct Writing {
    pub small: SmallWrites,
    pub staging: Arc<Staging>,
    pub uploads: UploadLimit,
    /// A stripe takes at most so many units of `uploads`, which has at least as many.
    pub stripe_units_max: u64,
    /// Each [`StripeRetention`](super::StripeRetention) holds a clone.
    pub retentions: Arc<()>,
    pub saves: Mutex<PendingSaves>,
}

impl Writing {
    pub fn new(stripes: StripeIo, staging: Arc<Staging>, memory: MemoryBudget) -> Self {
        let share = memory.share_bytes(MemoryUse::SentStripes) / UPLOAD_UNIT_BYTES;
        let (units, stripe_units_max) =
            if memory.is_tight() { (share, share) } else { (UPLOAD_UNITS_MIN, UPLOAD_UNITS_PER_STRIPE_MAX) };
        let (small, uploads) = (SmallWrites::new(stripes), UploadLimit::new(units as usize));
        Writing { small, staging, uploads, stripe_units_max, retentions: Arc::default(), saves: Mutex::default() }
    }
}
