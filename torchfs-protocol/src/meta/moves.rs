//! Content that moves to another stripe: when that is safe, and how readers of its old location find it.

#![expect(missing_docs, reason = "messages of the wire: a comment would repeat the name")]

use super::health::{Redundancy, StripeCondition};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{NodeId, StripeId};
use crate::layout::Stripe;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The redundancy of a stripe now, and once all nodes are up again.
#[derive(Clone, Copy, Debug)]
pub struct StripeSafety {
    parity: u8,
    now: Redundancy,
    with_all_nodes: Redundancy,
}

/// Whether content may move from the first stripe to the second.
pub type SafetyCheck = fn(&StripeSafety, &StripeSafety) -> Result<()>;

impl StripeSafety {
    /// The arguments are those of [`Redundancy::of`].
    pub fn of(stripe: &Stripe, is_good: impl Fn(usize) -> bool, is_up: impl Fn(NodeId) -> bool) -> Self {
        StripeSafety {
            parity: stripe.shape.profile.parity,
            now: Redundancy::of(stripe, &is_good, is_up),
            with_all_nodes: Redundancy::of(stripe, &is_good, |_| true),
        }
    }

    /// Content may move to a readable stripe that survives as many failures, or all that its own code allows.
    /// Fails with `Conflict` otherwise.
    pub fn check_move_to(&self, target: &StripeSafety) -> Result<()> {
        self.check_target(target, target.parity)
    }

    /// A separation cannot wait for nodes that are down. Like any write, it needs only a stripe that survives one failure,
    /// and repair adds the other shards. Fails with `Conflict` if the target survives no failure, and the source does.
    pub fn check_separation_to(&self, target: &StripeSafety) -> Result<()> {
        self.check_target(target, target.parity.min(1))
    }

    fn check_target(&self, target: &StripeSafety, enough_failures: u8) -> Result<()> {
        let suffices = |old: Redundancy, new: Redundancy| {
            new.condition <= StripeCondition::Degraded
                && new.failures_tolerated >= old.failures_tolerated.min(enough_failures.into())
        };
        if suffices(self.now, target.now) && suffices(self.with_all_nodes, target.with_all_nodes) {
            return Ok(());
        }
        let message = "moved files would have less redundancy than now: start or add storage nodes until `torchfs status` \
                       says HEALTHY, and run the command again";
        Err(Error::new(ErrorKind::Conflict, message))
    }
}

/// Bytes of a stripe that another one has too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StripeForward {
    pub range: Range<u32>,
    pub target: StripeId,
    pub target_offset: u32,
}

impl StripeForward {
    pub fn target_range(&self) -> Range<u32> {
        self.target_offset..self.target_offset.saturating_add(self.range.len() as u32)
    }

    /// The pieces of sorted forwards that lie within a range, without overlaps.
    pub fn within(sorted: &[StripeForward], range: Range<u32>) -> impl Iterator<Item = StripeForward> + '_ {
        let Range { start: mut next, end } = range;
        let first = sorted.partition_point(|forward| forward.range.start <= next).saturating_sub(1);
        sorted[first..].iter().take_while(move |forward| forward.range.start < end).filter_map(move |forward| {
            let range = forward.range.start.max(next)..forward.range.end.min(end);
            let target_offset = forward.target_offset.checked_add(range.start - forward.range.start)?;
            next = next.max(range.end);
            (!range.is_empty()).then_some(StripeForward { range, target: forward.target, target_offset })
        })
    }
}

/// The condition of a stripe and, if it is deleted, where its bytes have moved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StripeFate {
    pub condition: StripeCondition,
    /// Sorted by their starts.
    pub forwards: Vec<StripeForward>,
    /// The stripes that they name.
    pub targets: Vec<Stripe>,
}
