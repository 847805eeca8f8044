//! [`UncommittedStripes`]: the stripes that a client has written and that no file uses yet. The client frees them
//! when their owner ends, or the client itself.
//!
//! A stripe is released only if it is certain that no file uses it now or later. A stripe stays unless each request that
//! names it was [refused](Error::is_refusal). So a writer awaits the commits that it has sent.

use super::maintenance::StripeLayout;
use super::{MetaOp, OpReply};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::StripeId;
use crate::layout::Stripe;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Beyond this number, stripes without an owner are not remembered, and expire in the cluster. An owner has the records
/// of its stripes in memory anyway.
const STRIPES_MAX: usize = 16 * 1024;

/// A node that has stored a shard within this time cannot count as down yet.
const FRESH_AGE_MAX: Duration = Duration::from_secs(2);

/// The stripes that a client has written and not committed.
#[derive(Debug, Default)]
pub struct UncommittedStripes {
    table: Mutex<StripeTable>,
}

#[derive(Debug, Default)]
struct StripeTable {
    stripes: BTreeMap<StripeId, WrittenStripe>,
    released: BTreeSet<StripeId>,
}

#[derive(Debug)]
struct WrittenStripe {
    stripe: Stripe,
    /// Requests in flight that name the stripe.
    requests: u32,
    /// Whether a writer may still commit it, and releases it otherwise.
    is_owned: bool,
    since: Instant,
}

/// A request that names stripes, until it is answered.
pub(super) struct CommitGuard {
    uncommitted: Arc<UncommittedStripes>,
    /// The stripes of each operation of the request.
    ops: Vec<Vec<StripeId>>,
    /// Whether the leader may postpone it until storage nodes return. Other changes must not wait with it.
    pub(super) may_wait: bool,
}

impl UncommittedStripes {
    /// Adds a stripe that was written.
    pub fn add(&self, stripe: &Stripe) {
        let mut table = self.table.lock();
        if table.stripes.len() < STRIPES_MAX {
            table.stripes.insert(
                stripe.id,
                WrittenStripe { stripe: stripe.clone(), requests: 0, is_owned: false, since: Instant::now() },
            );
        }
    }

    /// Adds a stripe whose writer ends with [`UncommittedStripes::release_these`].
    pub fn add_owned(&self, stripe: &Stripe) {
        let stripe = Stripe { id: stripe.id, shape: stripe.shape, nodes: stripe.nodes.clone(), hashes: Vec::new() };
        self.table
            .lock()
            .stripes
            .insert(stripe.id, WrittenStripe { stripe, requests: 0, is_owned: true, since: Instant::now() });
    }

    /// The oldest stripe whose writer may still commit it.
    pub fn oldest_owned(&self) -> Option<StripeId> {
        self.table.lock().stripes.values().find(|written| written.is_owned).map(|written| written.stripe.id)
    }

    /// The oldest uncommitted stripe.
    pub fn oldest(&self) -> Option<StripeId> {
        self.table.lock().stripes.first_key_value().map(|(id, _)| *id)
    }

    pub(super) fn layouts_from(&self, oldest: StripeId) -> Vec<StripeLayout> {
        let table = self.table.lock();
        let layouts = table.stripes.range(oldest..).map(|(_, written)| StripeLayout::of(&written.stripe));
        layouts.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Forgets stripes that another owner deletes or commits.
    pub fn forget(&self, stripes: &[Stripe]) {
        let mut table = self.table.lock();
        stripes.iter().for_each(|stripe| drop(table.stripes.remove(&stripe.id)));
    }

    /// Returns the stripes that no file and no request in flight uses. A later request that names one of them is
    /// refused.
    pub fn release(&self) -> Vec<Stripe> {
        let all: Vec<StripeId> = self.table.lock().stripes.keys().copied().collect();
        self.release_these(&all)
    }

    /// [`UncommittedStripes::release`] for some stripes.
    pub fn release_these(&self, ids: &[StripeId]) -> Vec<Stripe> {
        let (mut table, mut free) = (self.table.lock(), Vec::new());
        for id in ids {
            match table.stripes.get_mut(id) {
                Some(written) if written.requests > 0 => written.is_owned = false,
                _ => free.extend(table.stripes.remove(id).map(|written| written.stripe)),
            }
        }
        table.released.extend(free.iter().map(|stripe| stripe.id));
        while table.released.len() > STRIPES_MAX {
            table.released.pop_first();
        }
        free
    }

    /// Begins a request with these operations.
    /// Fails with `Stale` if it names a released stripe. Its content has to be written again.
    pub(super) fn begin_commit(self: &Arc<Self>, ops: &[MetaOp]) -> Result<CommitGuard> {
        let ops: Vec<Vec<StripeId>> = ops.iter().map(stripes_of).collect();
        let mut table = self.table.lock();
        if let Some(id) = ops.iter().flatten().find(|id| table.released.contains(id)) {
            return Err(Error::new(
                ErrorKind::Stale,
                format!("stripe {id} was deleted before its commit; write its content again"),
            ));
        }
        let mut may_wait = false;
        for id in ops.iter().flatten() {
            if let Some(written) = table.stripes.get_mut(id) {
                written.requests += 1;
                may_wait |= written.since.elapsed() > FRESH_AGE_MAX;
            }
        }
        drop(table);
        Ok(CommitGuard { uncommitted: self.clone(), ops, may_wait })
    }
}

impl CommitGuard {
    /// Ends the request with one answer per operation.
    pub fn answered(mut self, answers: &[Result<OpReply>]) {
        let mut table = self.uncommitted.table.lock();
        for (ids, answer) in std::mem::take(&mut self.ops).into_iter().zip(answers) {
            let is_refused = answer.as_ref().is_err_and(Error::is_refusal);
            ids.iter().for_each(|id| table.end(*id, is_refused));
        }
    }
}

/// Without an answer, the outcome is unknown.
impl Drop for CommitGuard {
    fn drop(&mut self) {
        let ids: Vec<StripeId> = self.ops.drain(..).flatten().collect();
        if !ids.is_empty() {
            let mut table = self.uncommitted.table.lock();
            ids.iter().for_each(|id| table.end(*id, false));
        }
    }
}

impl StripeTable {
    fn end(&mut self, id: StripeId, is_refused: bool) {
        match self.stripes.get_mut(&id) {
            Some(written) if is_refused => written.requests = written.requests.saturating_sub(1),
            _ => drop(self.stripes.remove(&id)),
        }
    }
}

fn stripes_of(op: &MetaOp) -> Vec<StripeId> {
    op.content().iter().flat_map(|change| &change.stripes).map(|stripe| stripe.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::InodeId;
    use crate::layout::{Profile, StripeShape};
    use crate::meta::ContentChange;

    fn stripe(id: u64) -> Stripe {
        Stripe {
            id: StripeId(id),
            shape: StripeShape::for_content(Profile::DEFAULT, 10),
            nodes: vec![None; 6],
            hashes: Vec::new(),
        }
    }

    fn commit(ids: &[u64]) -> MetaOp {
        let stripes = ids.iter().map(|&id| stripe(id)).collect();
        MetaOp::Commit { ino: InodeId(2), change: ContentChange { stripes, ..ContentChange::nothing() } }
    }

    fn with(ids: std::ops::Range<u64>) -> Arc<UncommittedStripes> {
        let uncommitted = Arc::new(UncommittedStripes::default());
        ids.for_each(|id| uncommitted.add(&stripe(id)));
        uncommitted
    }

    fn released(uncommitted: &UncommittedStripes) -> Vec<u64> {
        uncommitted.release().iter().map(|stripe| stripe.id.0).collect()
    }

    fn refused(kind: ErrorKind) -> Result<OpReply> {
        Err(Error::new(kind, "no").into_refusal())
    }

    #[test]
    fn only_certainly_uncommitted_stripes_are_released() {
        let uncommitted = with(1..7);
        let answers = [
            Ok(OpReply::Done),
            refused(ErrorKind::Conflict),
            Err(Error::new(ErrorKind::Timeout, "no response")),
            Err(Error::new(ErrorKind::Stale, "the response to an earlier attempt is forgotten")),
        ];
        for (id, answer) in (1..).zip(&answers) {
            uncommitted.begin_commit(&[commit(&[id])]).expect("begins").answered(std::slice::from_ref(answer));
        }
        drop(uncommitted.begin_commit(&[commit(&[5])]).expect("begins"));
        assert_eq!(released(&uncommitted), [2, 6]);
        assert!(released(&uncommitted).is_empty());
        assert_eq!(
            uncommitted.begin_commit(&[commit(&[9, 6])]).err().map(|error| error.kind()),
            Some(ErrorKind::Stale)
        );
    }

    #[test]
    fn a_shared_stripe_is_committed_with_any_of_its_files() {
        let uncommitted = with(1..4);
        let batch = [commit(&[1, 2]), commit(&[2, 3]), commit(&[3])];
        let replies = [refused(ErrorKind::Exists), Ok(OpReply::Done), refused(ErrorKind::Exists)];
        uncommitted.begin_commit(&batch).expect("begins").answered(&replies);
        assert_eq!(released(&uncommitted), [1]);
    }

    #[test]
    fn stripes_of_a_request_in_flight_are_not_released() {
        let uncommitted = with(1..3);
        let begin_commit = uncommitted.begin_commit(&[commit(&[1])]).expect("begins");
        assert_eq!(released(&uncommitted), [2]);
        begin_commit.answered(&[refused(ErrorKind::NotFound)]);
        assert_eq!(released(&uncommitted), [1]);
    }
}
