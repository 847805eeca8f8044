//! [`ExtentMove`]: the rules for content that moves between stripes, from format level 12 on. It keeps its redundancy,
//! and both its readers and the latest backup can still find it.

use super::forwarding::{self, ForwardRecord};
use super::levels::FORMAT_LEVEL_0_6;
use super::tx::{Tx, TxResult};
use super::{backup_hold, extent, maintenance, stripe};
use std::collections::BTreeMap;
use torchfs_protocol::layout::Extent;
use torchfs_protocol::meta::moves::{SafetyCheck, StripeForward};
use torchfs_protocol::meta::{ContentChange, OriginObjectId};
use torchfs_protocol::{InodeId, StripeId};

/// The bytes that one move takes from each stripe to each other one.
#[derive(Debug, Default)]
pub(super) struct ExtentMove {
    pieces: BTreeMap<(StripeId, StripeId), Vec<ForwardRecord>>,
}

impl ExtentMove {
    /// Records where the bytes go. Call it before the extents change, because that may make garbage of their stripes.
    pub(super) fn begin(tx: &mut Tx<'_>, ino: InodeId, change: &ContentChange) -> TxResult<Self> {
        let mut moved = ExtentMove::default();
        if tx.format_level()? < FORMAT_LEVEL_0_6 {
            return Ok(moved);
        }
        let replaced = extent::around(tx, ino, change)?;
        for new in &change.extents {
            let range = new.offset..new.end();
            let first = replaced.partition_point(|old| old.end() <= new.offset);
            let olds = replaced[first..].iter().map_while(|old| old.slice(&range));
            for old in olds.filter(|old| OriginObjectId::of(old.stripe).is_none()) {
                moved.pieces.entry((old.stripe, new.stripe)).or_default().push(forward_of(tx, &old, new, change)?);
            }
        }

        let backed_up_file_left = backup_hold::may_have(tx, ino)?.then_some(tx.now);
        for ((source, _), records) in &moved.pieces {
            let source = stripe::get_named(tx, *source)?.stripe;
            records.iter().try_for_each(|record| forwarding::add(tx, &source, record, backed_up_file_left))?;
        }
        Ok(moved)
    }

    /// Whether all bytes go to copies of their stripes, which every reader can follow.
    pub(super) fn is_recode(&self) -> bool {
        !self.pieces.is_empty() && self.pieces.values().flatten().all(|record| record.is_copy)
    }

    /// Refuses a target that is not safe enough. Call it once the new stripes are admitted.
    pub(super) fn check_safety(&self, tx: &Tx<'_>, check: SafetyCheck) -> TxResult<()> {
        for (source, target) in self.pieces.keys() {
            check(&stripe::safety(tx, *source)?, &stripe::safety(tx, *target)?)?;
        }
        Ok(())
    }
}

/// `old` lies within `new`. If that is in a copy of its stripe, one forward serves all files there.
fn forward_of(tx: &Tx<'_>, old: &Extent, new: &Extent, change: &ContentChange) -> TxResult<ForwardRecord> {
    let target = new.stripe;
    let target_offset = new.stripe_offset.saturating_add((old.offset - new.offset) as u32);
    if let Some(start) = old.stripe_offset.checked_sub(target_offset)
        && tx.scoped_token().is_none()
        && maintenance::copies(tx, old.stripe)?.iter().any(|&(offset, _, copy)| (offset, copy) == (start, target))
        && let Some(copy) = change.stripes.iter().find(|stripe| stripe.id == target)
    {
        let range = start..start.saturating_add(copy.shape.data_bytes);
        return Ok(ForwardRecord { forward: StripeForward { range, target, target_offset: 0 }, is_copy: true });
    }
    let range = old.stripe_offset..old.stripe_offset + old.len;
    Ok(ForwardRecord { forward: StripeForward { range, target, target_offset }, is_copy: false })
}
