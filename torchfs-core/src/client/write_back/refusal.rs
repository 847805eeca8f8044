//! Queues that were refused or lost, in this process or an earlier one. Until a person has settled them with `torchfs
//! recover`, every sync and every change of the client fails. So success means stored, and no marker overtakes its data.

use super::ChangeQueue;
use super::saved::counted_changes;
use super::state::{QueueRefusal, QueuedChange};
use crate::blocking::blocking;
use crate::client::recovery::entries::RecoveryEntry;
use crate::client::recovery::queue_mark::MarkHold;
use crate::client::recovery::store::RecoveryStore;
use crate::client::{Client, UnsavedWrite};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::text::shell_quoted;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// How often the statistics learn that a queue was settled. Calls look for themselves.
const SETTLED_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A queue that could not be saved is tried again after this many checks.
const CHECKS_PER_SAVE: usize = 3;

/// Keeps the client's mark set for changes that the caller has accepted and not committed. If the process dies meanwhile,
/// they count as a lost queue.
#[doc(hidden)]
#[derive(Debug)]
pub struct QueueMarkGuard {
    queue: Option<Arc<ChangeQueue>>,
    _hold: Option<MarkHold>,
}

impl QueueMarkGuard {
    /// Gives the changes up. They count as a lost queue from now on.
    pub async fn lose(self, cause: &Error) {
        let Some(queue) = &self.queue else { return };
        let refusal = queue.lose(format!("accepted changes could not be stored ({cause})"), cause).await;
        queue.add_refusal(refusal);
    }
}

impl Client {
    /// Sets the mark for changes in a directory. Returns `None` if that fails: the caller must then commit before it
    /// acknowledges. [`Client::sync`] clears the mark once all guards are dropped.
    ///
    /// # Errors
    /// As [`Client::sync`], while a queue is not settled.
    #[doc(hidden)]
    pub async fn hold_queue_mark(&self, directory: Option<InodeId>) -> Result<Option<QueueMarkGuard>> {
        let Some((queue, _)) = self.inner.queue.get() else {
            return Ok(Some(QueueMarkGuard { queue: None, _hold: None }));
        };
        queue.check_settled().await?;
        let guard = |hold| QueueMarkGuard { queue: Some(queue.clone()), _hold: hold };
        let Some(recovery) = &queue.recovery else { return Ok(Some(guard(None))) };
        let directories = directory.map(|ino| self.vfs().cluster_inode(ino)).into_iter().collect();
        Ok(recovery.mark.hold(directories).await.map(|hold| guard(Some(hold))))
    }
}

/// The queues that earlier processes have left in the cache directory.
pub(super) fn inherited(recovery: &RecoveryStore) -> Vec<QueueRefusal> {
    let refusal = |queue: &UnsavedWrite| {
        let message = if queue.is_lost() {
            format!(
                "an earlier process may have lost queued changes ({}): {}",
                queue.why(),
                drop_hint(recovery, queue.id())
            )
        } else {
            let (pid, why) = (queue.pid(), queue.why());
            format!("process {pid} could not store its queued changes ({why}): {}", put_hint(recovery, queue.id()))
        };
        tracing::error!("{message}");
        QueueRefusal { error: Error::new(ErrorKind::Io, message), entry: Some(queue.entry()), unsaved: None }
    };
    recovery.inherited.iter().map(refusal).collect()
}

fn put_hint(recovery: &RecoveryStore, id: &str) -> String {
    let directory = shell_quoted(recovery.cache_root());
    format!("all changes fail until `torchfs recover --cache-dir {directory} put {id}` has stored them")
}

fn drop_hint(recovery: &RecoveryStore, id: &str) -> String {
    let directory = shell_quoted(recovery.cache_root());
    format!("all changes fail until `torchfs recover --cache-dir {directory} drop {id}` has acknowledged that")
}

/// Programs get ENOSPC, EDQUOT or EIO.
fn error_after(cause: &Error, message: String) -> Error {
    tracing::error!("{message}");
    match cause.kind() {
        ErrorKind::NoSpace => Error::new(ErrorKind::NoSpace, message).with_detail(cause.detail()),
        _ => Error::new(ErrorKind::Io, message),
    }
}

fn not_stored(changes: &[QueuedChange], cause: &Error) -> String {
    format!("write-back could not store {} ({cause})", counted_changes(changes.len()))
}

impl ChangeQueue {
    /// Gives up all sequences, because the oldest cannot be committed. Saves them first, and forgets what was shown.
    pub(super) async fn refuse(&self, cause: Error) {
        let changes: Vec<QueuedChange> = {
            let mut state = self.state.lock();
            state.end_grant();
            state.sequences.iter().flat_map(|sequence| sequence.changes.clone()).collect()
        };
        let count = changes.len();
        let refusal = match self.save_refused(&changes, &cause).await {
            Ok(saved) => saved,
            Err(error) => {
                let what = format!("{}: lost, because saving failed too: {error}", not_stored(&changes, &cause));
                let lost = self.lose(what, &cause).await;
                QueueRefusal { unsaved: self.recovery.is_some().then_some((changes, cause)), ..lost }
            }
        };
        let error = refusal.error.clone();
        // Before the queue is empty, so that no call finds neither.
        self.add_refusal(refusal);
        let refused = {
            let mut state = self.state.lock();
            let refused = std::mem::take(&mut state.sequences);
            state.totals.refused_changes += count as u64;
            self.note_length(&state);
            refused
        };
        let keys = refused.iter().flat_map(|sequence| sequence.view.inodes.lock().keys().copied().collect::<Vec<_>>());
        let inodes: BTreeSet<InodeId> = keys.collect();
        for ino in &inodes {
            let open = self.client.upgrade().and_then(|client| client.open.lock().get(*ino));
            open.inspect(|open| open.state().lost = Some(error.clone()));
        }
        self.refused.send_replace(inodes.into_iter().collect());
        refused.iter().for_each(|sequence| drop(sequence.view.outcome.set(Err(error.clone()))));
        self.return_needed.notify_one();
    }

    async fn save_refused(&self, changes: &[QueuedChange], cause: &Error) -> Result<QueueRefusal> {
        let no_cache = || Error::new(ErrorKind::Unsupported, "this client has no cache directory");
        let recovery = self.recovery.as_ref().ok_or_else(no_cache)?;
        let id = super::saved::save(recovery.clone(), self.staging.clone(), self.root, changes.to_vec(), cause).await?;
        let error = error_after(cause, format!("{}: {}", not_stored(changes, cause), put_hint(recovery, &id)));
        Ok(QueueRefusal { error, entry: Some(recovery.entry(&id)), unsaved: None })
    }

    /// Turns the mark, which the caller holds, into a lost queue.
    async fn lose(&self, what: String, cause: &Error) -> QueueRefusal {
        let (entry, message) = match &self.recovery {
            None => (None, what),
            Some(recovery) => match recovery.mark.abandon(&what).await.map(RecoveryEntry::at) {
                Ok(entry) => {
                    let message = format!("{what}; {}", drop_hint(recovery, &entry.id));
                    (Some(entry), message)
                }
                Err(error) => (None, format!("{what}; all changes fail until this process is restarted ({error})")),
            },
        };
        QueueRefusal { error: error_after(cause, message), entry, unsaved: None }
    }

    fn add_refusal(&self, refusal: QueueRefusal) {
        self.state.lock().refusals.push(refusal);
        self.refusal_added.notify_one();
    }

    /// Fails while a queue is not settled.
    pub(super) async fn check_settled(&self) -> Result<()> {
        let entries: Vec<RecoveryEntry> =
            self.state.lock().refusals.iter().filter_map(|refusal| refusal.entry.clone()).collect();
        if !entries.is_empty() {
            let gone = blocking(move || Ok(entries.into_iter().filter(RecoveryEntry::is_gone).collect::<Vec<_>>()));
            gone.await.unwrap_or_default().iter().for_each(|entry| self.forget_refusal(entry));
        }
        self.state.lock().refusal().map_or(Ok(()), Err)
    }

    pub(super) fn forget_refusal(&self, entry: &RecoveryEntry) {
        self.state.lock().refusals.retain(|refusal| refusal.entry.as_ref().is_none_or(|own| own.id != entry.id));
    }

    /// Commits all changes that are queued now, and reports the queues that are not settled.
    pub(super) async fn sync(&self) -> Result<()> {
        let drained = self.drain().await;
        let settled = self.check_settled().await;
        self.settle_mark().await;
        // Without a cache directory, a person has nothing to settle.
        if self.recovery.is_none() && settled.is_err() {
            self.state.lock().refusals.clear();
        }
        settled.and(drained)
    }

    /// Clears the mark now, if the queue is empty.
    pub(super) async fn settle_mark(&self) {
        if let Some(recovery) = &self.recovery {
            recovery.mark.settle().await;
        }
    }

    /// Saves the queues that the disk had no room for. Each then takes the place of its lost entry.
    pub(super) async fn save_again(&self) {
        let Ok(_turn) = self.save_turn.acquire().await else { return };
        let unsaved: Vec<_> = {
            let state = self.state.lock();
            state.refusals.iter().filter_map(|lost| Some((lost.entry.clone()?, lost.unsaved.clone()?))).collect()
        };
        for (entry, (changes, cause)) in unsaved {
            let Ok(saved) = self.save_refused(&changes, &cause).await else { continue };
            self.add_refusal(saved);
            self.forget_refusal(&entry);
            if let Err(error) = blocking(move || entry.remove()).await {
                tracing::warn!("a queue that is saved now is also listed as lost: {error}");
            }
        }
    }

    /// Keeps the mark and the list of unsettled queues up to date.
    pub(super) async fn watch_cache_dir(&self) -> Infallible {
        let Some(recovery) = &self.recovery else { return std::future::pending().await };
        let refusals = async {
            let mut checks = 0;
            loop {
                checks = (checks + 1) % CHECKS_PER_SAVE;
                if self.check_settled().await.is_ok() {
                    self.refusal_added.notified().await;
                } else if checks == 0 {
                    self.save_again().await;
                }
                tokio::time::sleep(SETTLED_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            never = recovery.mark.maintain() => never,
            never = refusals => never,
        }
    }
}
