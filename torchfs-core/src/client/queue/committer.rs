//! Commits the sequences of the queue, one after the other: first their content as packed stripes, then one request.

mod slow_upload;

use super::ChangeQueue;
use super::saved::counted_changes;
use super::state::{QueueRefusal, QueuedChange};
use crate::client::small::{SmallWriteLocation, write_group};
use crate::content::FileContent;
use crate::error::{Error, ErrorKind, Result};
use crate::layout::{Profile, Stripe};
use crate::meta::{AddedOp, Content, MetaOp, SequenceStep};
use crate::text::shell_quoted;
use crate::waits::WaitCause;
use bytes::Bytes;
use rustc_hash::FxHashSet;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

impl ChangeQueue {
    pub(super) async fn commit_continually(&self) -> Infallible {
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
        if let Err(error) = self.commit(&changes).await {
            return self.refuse(error).await;
        }
        // The cache has the answers by now, and takes the place of the sequence.
        let mut state = self.state.lock();
        state.totals.commits += 1;
        state.totals.committed_changes += changes.len() as u64;
        let committed = state.sequences.pop_front();
        self.note_length(&state);
        drop(state);
        committed.inspect(|sequence| drop(sequence.view.outcome.set(Ok(()))));
    }

    async fn commit(&self, changes: &[QueuedChange]) -> Result<()> {
        let mut locations = tokio::select! {
            biased;
            locations = Box::pin(self.store_contents(changes)) => locations?.into_iter(),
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
            let is_last = state.open_grant().is_none() && state.sequences.len() == 1;
            state.sequences[0].is_last = is_last;
            (state.delegation, is_last)
        };
        ops.insert(0, AddedOp::Sequence { delegation, steps, is_last }.into());
        self.namespace.batch(ops).await?.into_iter().try_for_each(|reply| reply.map(drop))?;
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
    async fn store_contents(&self, changes: &[QueuedChange]) -> Result<Vec<SmallWriteLocation>> {
        let content = |change: &QueuedChange| Some((change.attr.profile?, change.content.clone()));
        let contents: Vec<(Profile, Bytes)> =
            changes.iter().filter(|change| !change.content.is_empty()).filter_map(content).collect();
        let store = || async {
            let locations = write_group(&self.stripes, contents.clone()).await;
            if locations.iter().any(Result::is_err) {
                let stored: BTreeMap<_, &Stripe> =
                    locations.iter().flatten().map(|at| (at.stripe.id, &at.stripe)).collect();
                self.stripes.discard(&stored.into_values().cloned().collect::<Vec<_>>());
            }
            locations.into_iter().collect()
        };
        self.patience.repeat(WaitCause::Storage, store).await
    }

    /// Gives up all sequences, because the oldest cannot be committed. Saves them first, and forgets what was shown.
    async fn refuse(&self, cause: Error) {
        let changes: Vec<QueuedChange> = {
            let mut state = self.state.lock();
            state.end_grant();
            state.sequences.iter().flat_map(|sequence| sequence.changes.clone()).collect()
        };
        let count = changes.len();
        let record = self.save(changes, &cause).await;
        let directory = self.recovery.as_ref().map(|recovery| shell_quoted(recovery.cache_dir())).unwrap_or_default();
        let outcome = match &record {
            Ok(id) => format!("see {id} in `torchfs recover --cache-dir {directory}`"),
            Err(error) => format!("lost, because saving failed too: {error}"),
        };
        let message = format!("write-back could not store {} ({cause}): {outcome}", counted_changes(count));
        tracing::error!("{message}");
        let error =
            Error::new(if cause.kind() == ErrorKind::NoSpace { ErrorKind::NoSpace } else { ErrorKind::Io }, message);
        let mut state = self.state.lock();
        let refused = std::mem::take(&mut state.sequences);
        let keys = refused.iter().flat_map(|sequence| sequence.view.inodes.lock().keys().copied().collect::<Vec<_>>());
        let inodes: Arc<FxHashSet<_>> = Arc::new(keys.collect());
        state.totals.refused_changes += count as u64;
        state.refusal = Some(QueueRefusal { error: error.clone(), record: record.ok(), inodes: inodes.clone() });
        self.note_length(&state);
        drop(state);
        for ino in inodes.iter() {
            let open = self.client.upgrade().and_then(|client| client.open.lock().get(*ino));
            open.inspect(|open| open.state().lost = Some(error.clone()));
        }
        self.refused.send_replace(inodes.iter().copied().collect());
        refused.iter().for_each(|sequence| drop(sequence.view.outcome.set(Err(error.clone()))));
        self.return_needed.notify_one();
    }
}
