//! Handles acknowledged changes that did not reach the cluster.
//!
//! If a commit fails, the queue is split into independent groups, and those that metadata still accepts are committed.
//! The others are *refused*: they are saved in the cache directory. Changes are *lost* if saving fails too, or if their
//! process dies. The next process detects that by the *dirty marker*, a file that is set while the queue is not empty.
//!
//! Both kinds stay unresolved, also across restarts, until the user replays or discards them with `torchfs recover`.
//! [`admission`](super::admission) fails the calls that depend on them meanwhile.

use super::ChangeQueue;
use super::change::QueuedChange;
use super::job::Job;
use super::reach::{ChangeOrigin, LossReach, independent_groups};
use super::saved::counted_changes;
use super::state::QueueRefusal;
use crate::client::recovery::entries::RecoveryEntry;
use crate::client::recovery::queue_mark::MarkHold;
use crate::client::recovery::store::RecoveryStore;
use crate::client::{Client, UnsavedWrite};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use rustc_hash::FxHashSet;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::text::shell_quoted;

/// How often the statistics learn that a queue was replayed or discarded. Calls look for themselves.
const SETTLED_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A queue that could not be saved is tried again after this many checks.
const CHECKS_PER_SAVE: usize = 3;

/// Keeps the client's dirty marker set for changes that the caller has accepted and not committed. If the process dies
/// meanwhile, they count as a lost queue.
#[derive(Debug, Default)]
pub struct QueueMarkGuard {
    queue: Option<Arc<ChangeQueue>>,
    origins: Vec<ChangeOrigin>,
    holds: Vec<MarkHold>,
}

impl QueueMarkGuard {
    /// A guard for the changes of both.
    #[must_use]
    pub fn merge(mut self, other: QueueMarkGuard) -> QueueMarkGuard {
        self.origins.extend(other.origins);
        self.holds.extend(other.holds);
        self
    }

    /// Gives the changes up. They count as a lost queue from now on.
    pub async fn lose(self, cause: &Error) {
        let Some(queue) = &self.queue else { return };
        let what = format!("accepted changes could not be stored ({cause})");
        queue.add_refusal(queue.lose(what, cause, &self.origins).await);
    }
}

impl Client {
    /// Sets the dirty marker for changes of the current job to a file in a directory. Returns `None` if that fails: the
    /// caller must then commit before it acknowledges. [`Client::sync`] clears the dirty marker once all guards are
    /// dropped. Fails like [`Client::sync`] while the changes could depend on a refused or lost queue.
    #[doc(hidden)]
    pub async fn hold_queue_mark(&self, directory: InodeId, file: InodeId) -> Result<Option<QueueMarkGuard>> {
        let Some((queue, _)) = self.inner.queue.get() else { return Ok(Some(QueueMarkGuard::default())) };
        let job = Job::current();
        queue.check_reach(|reach| reach.has_job(job) || reach.has_inode(directory) || reach.has_inode(file)).await?;
        let origin = ChangeOrigin { job, ino: file, directories: [directory; 2] };
        let holds = match &queue.recovery {
            Some(recovery) => recovery.mark.hold(origin.mark_keys(queue.root).collect()).await,
            None => Some(Vec::new()),
        };
        Ok(holds.map(|holds| QueueMarkGuard { queue: Some(queue.clone()), origins: vec![origin], holds }))
    }
}

/// Changes that depend on each other, and could not be committed.
struct RefusedChanges {
    changes: Vec<QueuedChange>,
    origins: Vec<ChangeOrigin>,
    cause: Error,
}

/// The queues that earlier processes have left in the cache directory. `root` is the client's.
pub(super) fn inherited(recovery: &RecoveryStore, root: InodeId) -> Vec<QueueRefusal> {
    let reach = |queue: &UnsavedWrite| {
        let reach = queue.lost_programs().map(|programs| LossReach::of_mark(queue.lost_in(), programs, root));
        reach.unwrap_or_else(LossReach::everywhere)
    };
    let unrecorded = recovery.unrecorded.iter().map(|queue| {
        let message = format!("queued changes may be lost ({}): {EFFECT} this is mounted again", queue.why());
        tracing::error!("{message}");
        QueueRefusal::new(Error::new(ErrorKind::Io, message), None, reach(queue))
    });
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
        QueueRefusal {
            is_inherited: true,
            unread: (!queue.is_lost()).then(|| queue.clone()),
            ..QueueRefusal::new(Error::new(ErrorKind::Io, message), Some(queue.entry()), reach(queue))
        }
    };
    recovery.inherited.iter().filter(|entry| entry.is_queue()).map(refusal).chain(unrecorded).collect()
}

const EFFECT: &str = "changes of their jobs and in their directories fail until";

fn put_hint(recovery: &RecoveryStore, id: &str) -> String {
    let directory = shell_quoted(recovery.cache_root());
    format!("{EFFECT} `torchfs recover --cache-dir {directory} put {id}` has stored them")
}

fn drop_hint(recovery: &RecoveryStore, id: &str) -> String {
    let directory = shell_quoted(recovery.cache_root());
    format!("{EFFECT} `torchfs recover --cache-dir {directory} drop {id}` has acknowledged that")
}

/// Whether metadata has applied nothing of a sequence, and would take another one.
fn spares_delegation(error: &Error) -> bool {
    !error.kind().is_transient() && !matches!(error.kind(), ErrorKind::Stale | ErrorKind::Io | ErrorKind::Cancelled)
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
    /// Ends all sequences, because the oldest cannot be committed. Saves the changes that it gives up, and forgets what
    /// was shown of them.
    pub(super) async fn refuse(&self, cause: Error) {
        let groups = Box::pin(self.commit_independent(cause)).await;
        let count: usize = groups.iter().map(|group| group.changes.len()).sum();
        let origins = groups.iter().flat_map(|group| &group.origins);
        let inodes: BTreeSet<InodeId> = origins.flat_map(|it| it.directories.into_iter().chain([it.ino])).collect();
        let replaced = groups.iter().flat_map(|group| &group.changes).filter_map(|change| Some(change.replaced?.0));
        let inodes: Vec<InodeId> = inodes.into_iter().chain(replaced).collect();
        let refusals = Box::pin(self.save_groups(groups)).await;
        let outcome = refusals.first().map_or(Ok(()), |refusal| Err(refusal.error.clone()));
        for refusal in refusals {
            for ino in &refusal.reach.files {
                let open = self.client.upgrade().and_then(|client| client.open.lock().get(*ino));
                open.inspect(|open| open.state().lost = Some(refusal.error.clone()));
            }
            // Before the queue is empty, so that no call finds neither.
            self.add_refusal(refusal);
        }
        let ended = {
            let mut state = self.state.lock();
            let ended = std::mem::take(&mut state.sequences);
            state.totals.refused_changes += count as u64;
            self.note_length(&state);
            ended
        };
        self.refused.send_replace(inodes);
        ended.iter().for_each(|sequence| drop(sequence.view.outcome.set(outcome.clone())));
        self.return_needed.notify_one();
    }

    /// Commits each independent group of the queue by itself, as far as metadata takes it. Returns the rest.
    async fn commit_independent(&self, cause: Error) -> Vec<RefusedChanges> {
        let sequences: Vec<(Vec<QueuedChange>, Vec<ChangeOrigin>)> = {
            let mut state = self.state.lock();
            state.end_grant();
            state.sequences.iter().map(|it| (it.changes.clone(), it.origins.iter().copied().collect())).collect()
        };
        let changes: Vec<&QueuedChange> = sequences.iter().flat_map(|(changes, _)| changes).collect();
        let origins: Vec<ChangeOrigin> = sequences.iter().flat_map(|(_, origins)| origins).copied().collect();
        let groups: Vec<FxHashSet<InodeId>> = independent_groups(&changes, &origins);
        let mut common_cause = (groups.len() == 1 || !spares_delegation(&cause)).then_some(cause);
        let mut refused = Vec::new();
        for inodes in groups {
            let new_group = |cause| RefusedChanges { changes: Vec::new(), origins: Vec::new(), cause };
            let mut rest = common_cause.clone().map(new_group);
            for (changes, origins) in &sequences {
                let own: Vec<_> = changes.iter().filter(|change| inodes.contains(&change.attr.ino)).cloned().collect();
                if rest.is_none()
                    && !own.is_empty()
                    && let Err(error) = self.commit_part(&own).await
                {
                    common_cause = (!spares_delegation(&error)).then(|| error.clone());
                    rest = Some(new_group(error));
                }
                if let Some(rest) = &mut rest {
                    rest.changes.extend(own);
                    rest.origins.extend(origins.iter().filter(|origin| inodes.contains(&origin.ino)));
                }
            }
            refused.extend(rest);
        }
        refused
    }

    /// Gives each group an entry of its own. Those that the disk does not take are lost together.
    async fn save_groups(&self, groups: Vec<RefusedChanges>) -> Vec<QueueRefusal> {
        let (mut refusals, mut unsaved) = (Vec::new(), None::<(RefusedChanges, Error)>);
        for group in groups {
            match (
                self.save_refused(&group.changes, &group.cause, LossReach::of_origins(&group.origins)).await,
                &mut unsaved,
            ) {
                (Ok(saved), _) => refusals.push(saved),
                (Err(error), None) => unsaved = Some((group, error)),
                // Each keeps its own entry, because a sync reports it only to its job.
                (Err(error), Some(_)) if self.recovery.is_none() => refusals.push(self.lose_group(group, &error).await),
                (Err(_), Some((earlier, _))) => {
                    earlier.changes.extend(group.changes);
                    earlier.origins.extend(group.origins);
                }
            }
        }
        if let Some((group, error)) = unsaved {
            refusals.push(self.lose_group(group, &error).await);
        }
        refusals
    }

    async fn lose_group(
        &self,
        RefusedChanges { changes, origins, cause }: RefusedChanges,
        save_error: &Error,
    ) -> QueueRefusal {
        let what = format!("{}: lost, because saving failed too: {save_error}", not_stored(&changes, &cause));
        let lost = self.lose(what, &cause, &origins).await;
        QueueRefusal { unsaved: self.recovery.is_some().then_some((changes, cause)), ..lost }
    }

    async fn save_refused(&self, changes: &[QueuedChange], cause: &Error, reach: LossReach) -> Result<QueueRefusal> {
        let no_cache = || Error::new(ErrorKind::Unsupported, "this client has no cache directory");
        let recovery = self.recovery.as_ref().ok_or_else(no_cache)?;
        let (staging, programs) = (self.staging.clone(), reach.programs.clone());
        let id = super::saved::save(recovery.clone(), staging, self.root, changes.to_vec(), programs, cause).await?;
        let error = error_after(cause, format!("{}: {}", not_stored(changes, cause), put_hint(recovery, &id)));
        Ok(QueueRefusal::new(error, Some(recovery.entry(&id)), reach))
    }

    /// Turns the caller's part of the dirty marker into a lost queue.
    async fn lose(&self, what: String, cause: &Error, origins: &[ChangeOrigin]) -> QueueRefusal {
        let keys = origins.iter().flat_map(|origin| origin.mark_keys(self.root)).collect();
        let (entry, message) = match &self.recovery {
            None => (None, what),
            Some(recovery) => match recovery.mark.abandon(&what, keys).await.map(RecoveryEntry::at) {
                Ok(entry) => {
                    let message = format!("{what}; {}", drop_hint(recovery, &entry.id));
                    (Some(entry), message)
                }
                Err(error) => (None, format!("{what}; {EFFECT} this process is restarted ({error})")),
            },
        };
        QueueRefusal::new(error_after(cause, message), entry, LossReach::of_origins(origins))
    }

    fn add_refusal(&self, refusal: QueueRefusal) {
        let mut state = self.state.lock();
        state.refusals.push(refusal);
        state.refusals_added += 1;
        self.note_length(&state);
        self.refusal_added.notify_one();
    }

    /// Finds the directories and jobs of the queues that earlier processes have saved. A damaged one stops all changes.
    pub(super) async fn load_reaches(&self) {
        let unread: Vec<UnsavedWrite> = self.state.lock().refusals.iter().filter_map(|it| it.unread.clone()).collect();
        for queue in unread {
            let loaded = super::saved::load(&queue).await;
            let loaded = loaded.inspect_err(|error| tracing::error!("all changes fail, because {error}"));
            let refusals = &mut self.state.lock().refusals;
            let is_unread = |it: &&mut QueueRefusal| it.unread.as_ref().is_some_and(|it| it.id() == queue.id());
            if let Some(refusal) = refusals.iter_mut().find(is_unread) {
                refusal.unread = None;
                if let Ok((root, changes, programs)) = loaded {
                    refusal.reach = LossReach::of_saved(&changes, root, self.root);
                    refusal.reach.programs = programs;
                }
            }
        }
    }

    /// Forgets the queues whose entries a person has removed.
    pub(super) async fn forget_settled(&self) {
        let entries: Vec<RecoveryEntry> =
            self.state.lock().refusals.iter().filter_map(|refusal| refusal.entry.clone()).collect();
        if !entries.is_empty() {
            let gone = blocking(move || Ok(entries.into_iter().filter(RecoveryEntry::is_gone).collect::<Vec<_>>()));
            gone.await.unwrap_or_default().iter().for_each(|entry| self.forget_refusal(entry));
        }
    }

    pub(super) fn forget_refusal(&self, entry: &RecoveryEntry) {
        let mut state = self.state.lock();
        state.refusals.retain(|refusal| refusal.entry.as_ref().is_none_or(|own| own.id != entry.id));
        self.note_length(&state);
    }

    /// Clears the dirty marker now, if the queue is empty.
    pub(super) async fn settle_mark(&self) {
        if let Some(recovery) = &self.recovery {
            recovery.mark.settle().await;
        }
    }

    /// Saves the queues that the disk had no space for. Each then takes the place of its lost entry.
    pub(super) async fn save_again(&self) {
        let Ok(_turn) = self.save_turn.acquire().await else { return };
        let unsaved: Vec<_> = {
            let state = self.state.lock();
            let unsaved = |lost: &QueueRefusal| Some((lost.unsaved.clone()?, lost.entry.clone()?, lost.reach.clone()));
            state.refusals.iter().filter_map(unsaved).collect()
        };
        for ((changes, cause), entry, reach) in unsaved {
            let Ok(saved) = self.save_refused(&changes, &cause, reach).await else { continue };
            self.add_refusal(saved);
            self.forget_refusal(&entry);
            if let Err(error) = blocking(move || entry.remove()).await {
                tracing::warn!("a queue that is saved now is also listed as lost: {error}");
            }
        }
    }

    /// Keeps the dirty marker and the list of refused or lost queues up to date.
    pub(super) async fn watch_cache_dir(&self) -> ! {
        let Some(recovery) = &self.recovery else { std::future::pending::<!>().await };
        let refusals = async {
            let mut checks = 0;
            loop {
                checks = (checks + 1) % CHECKS_PER_SAVE;
                if self.check_refusals(|_| true).await.is_ok() {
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
