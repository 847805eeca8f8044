//! The background loop that commits the queue, one sequence at a time and the oldest first.
//!
//! It packs the contents of a sequence into shared stripes, and writes them to storage nodes. Then it sends all
//! operations as one atomic request. A sequence stays in the queue until the response arrives, so queries always find
//! its changes: in the queue, or in the session's cache. After an error, [`refusal`](super::refusal) takes over.

mod slow_upload;

use super::ChangeQueue;
use super::change::QueuedChange;
use super::destinations::destinations;
use crate::client::writing::small_writes::{SmallContent, SmallWriteLocation, write_group};
use crate::content::FileContent;
use crate::error::Result;
use crate::ids::InodeId;
use crate::layout::Stripe;
use crate::stripe::StripeIo;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};
use torchfs_protocol::meta::{Content, DeferredOp, MetaOp, SequenceStep};
use torchfs_protocol::waits::WaitCause;

#[derive(Clone, Copy, PartialEq, Eq)]
enum SequencePart {
    Whole,
    /// Others follow, so it must not end the delegation.
    Group,
}

impl ChangeQueue {
    pub(super) async fn commit_continually(&self) -> ! {
        loop {
            let due = self.state.lock().sequences.front().map(|oldest| oldest.due());
            match due {
                None => self.commit_needed.notified().await,
                Some(due) if due > Instant::now() => drop(timeout_at(due, self.commit_needed.notified()).await),
                Some(_) => self.commit_oldest().await,
            }
        }
    }

    async fn commit_oldest(&self) {
        let changes = {
            let mut state = self.state.lock();
            let Some(oldest) = state.sequences.front_mut() else { return };
            oldest.is_sealed = true;
            oldest.changes.clone()
        };
        if let Err(error) = self.commit(&changes, SequencePart::Whole).await {
            return self.refuse(error).await;
        }
        // The cache has the answers by now, and takes the place of the sequence.
        let mut state = self.state.lock();
        let committed = state.sequences.pop_front();
        self.note_length(&state);
        drop(state);
        committed.inspect(|sequence| drop(sequence.view.outcome.set(Ok(()))));
    }

    /// Commits some changes of a sequence, after metadata has refused the oldest as a whole.
    pub(super) async fn commit_part(&self, changes: &[QueuedChange]) -> Result<()> {
        self.commit(changes, SequencePart::Group).await
    }

    async fn commit(&self, changes: &[QueuedChange], part: SequencePart) -> Result<()> {
        // It frees the stripes if the sequence is refused. `recover` needs their space.
        let owner = self.stripes.with_new_owner();
        let mut locations = tokio::select! {
            biased;
            locations = Box::pin(self.store_contents(&owner, changes)) => locations?.into_iter(),
            error = Box::pin(self.keep_delegation()) => return Err(error),
        };
        let (mut ops, mut steps, mut stored) = (Vec::new(), Vec::new(), Vec::new());
        for change in changes {
            let mut op = change.op.clone();
            if let Some(location) = (!change.content.is_empty()).then(|| locations.next()).flatten() {
                let new = location.content(change.content.len());
                stored.push((&change.attr, Content { extents: new.extents.clone(), stripes: new.stripes.clone() }));
                match &mut op {
                    MetaOp::Create { content, .. } => *content = Some(new),
                    op => *op = MetaOp::Commit { ino: change.attr.ino, change: new },
                }
            }
            ops.push(op);
            steps.push(SequenceStep { time: change.time, shown: change.is_shown.then(|| change.attr.clone()) });
        }
        // A lookup that waits for the recall may keep its mount from confirming this sequence. So the end of the
        // delegation must not wait for that.
        let (delegation, is_last) = {
            let mut state = self.state.lock();
            let is_last = part == SequencePart::Whole && state.open_grant().is_none() && state.sequences.len() == 1;
            state.sequences[0].is_last = is_last;
            (state.delegation, is_last)
        };
        ops.insert(0, DeferredOp::Sequence { delegation, steps, is_last }.into());
        let answer = self.session.batch(ops).await;
        let outcome = answer.and_then(|replies| replies.into_iter().try_for_each(|reply| reply.map(drop)));
        drop(owner);
        outcome?;
        {
            let totals = &mut self.state.lock().totals;
            totals.commits += 1;
            totals.committed_changes += changes.len() as u64;
        }
        let Some(client) = self.client.upgrade() else { return Ok(()) };
        for (attr, content) in stored {
            let open = client.open.lock().get(attr.ino);
            if let Some(open) = open.filter(|open| open.state().latest.is_queued()) {
                open.state().update_latest(&Arc::new(FileContent::new(attr.clone(), content)));
            }
        }
        Ok(())
    }

    /// Stores the contents of the changes that have one.
    async fn store_contents(&self, owner: &StripeIo, changes: &[QueuedChange]) -> Result<Vec<SmallWriteLocation>> {
        let content = |(change, destination): (&QueuedChange, InodeId)| {
            let profile = change.attr.profile.filter(|_| !change.content.is_empty())?;
            Some(SmallContent { profile, data: change.content.clone(), destination })
        };
        let contents: Vec<_> = changes.iter().zip(destinations(changes)).filter_map(content).collect();
        let store = || async {
            let locations = write_group(owner, contents.clone()).await;
            if locations.iter().any(Result::is_err) {
                let stored: BTreeMap<_, &Stripe> =
                    locations.iter().flatten().map(|at| (at.stripe.id, &at.stripe)).collect();
                self.stripes.discard(&stored.into_values().cloned().collect::<Vec<_>>());
            }
            locations.into_iter().collect()
        };
        self.retry_timeout.repeat(WaitCause::Storage, store).await
    }
}
