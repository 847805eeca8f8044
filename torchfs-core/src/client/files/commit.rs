//! Committing: uploads staged data as stripes, then makes the new version visible with one metadata operation.

use super::File;
use super::shared::{BackgroundUploads, LastCommit, OpenFileState, SharedFile, SizeChange};
use super::write::{gather, store};
use crate::client::writing::extent_merge::{self, Append, CommitPlan};
use crate::client::writing::overlay::{FilePiece, PieceSource};
use crate::client::writing::small_writes::{SmallContent, SmallWriteLocation, SmallWrites};
use crate::content::{FileContent, Provenance};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{StripeId, Version};
use crate::layout::{Extent, ExtentMap, Profile, Stripe};
use crate::stripe::StripeIo;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use torchfs_protocol::meta::{Attr, ContentChange, MetaOp, SetTime, Timestamp};
use torchfs_protocol::waits::{WaitCause, waiting_for};

/// Periodic commits are merged only this long after the last change. Metadata keeps the ctime of a file only if it is
/// less than a minute old.
const MERGE_AGE_MAX: Duration = Duration::from_secs(30);

/// Stripes that one commit uploads at a time.
const COMMIT_UPLOADS: usize = 2;

/// The cause of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitTrigger {
    /// The application requested it. Everything is committed, even if other clients have committed in the meantime.
    Request,
    /// The timer of periodic commits. Only appended data is committed, and only to the version that it was appended to.
    Timer,
}

/// The changes that a commit stores.
struct CommitInput {
    number: u64,
    pieces: Vec<FilePiece>,
    change: SizeChange,
    /// The version that the changes apply to.
    base: Arc<FileContent>,
    last_commit: LastCommit,
    trigger: CommitTrigger,
    /// The number of changes of the file, unless the commit leaves out some of them.
    changes: Option<u64>,
}

/// Restores the state before the commit on drop, unless the commit succeeded. This covers cancelled futures.
pub(in crate::client) struct CommitRollback<'a> {
    pub open: Option<&'a SharedFile>,
}

impl Drop for CommitRollback<'_> {
    fn drop(&mut self) {
        if let Some(open) = self.open {
            open.state().abort_commit();
        }
    }
}

/// The extents of a commit and the stripes that hold them.
#[derive(Default)]
struct CommitExtents {
    extents: Vec<Extent>,
    stripes: BTreeMap<StripeId, Stripe>,
    /// Frees the stripes that were written for this commit if it fails. The next commit sends their bytes again.
    owner: Option<StripeIo>,
}

impl CommitExtents {
    /// Adds pieces that are stored contiguously in a stripe, starting at `at`.
    fn add(&mut self, stripe: &Stripe, mut at: u32, pieces: &[FilePiece]) {
        for piece in pieces {
            let len = piece.len() as u32;
            self.extents.push(Extent { offset: piece.range.start, len, stripe: stripe.id, stripe_offset: at });
            at += len;
        }
        self.stripes.insert(stripe.id, stripe.clone());
    }
}

impl File {
    /// Commits like [`File::commit`]. Returns `None` if no new version was made.
    ///
    /// # Errors
    /// See [`File::commit`].
    pub async fn commit_changes(&self) -> Result<Option<Attr>> {
        let changes = self.open.state().changes;
        let committed = self.client.home().bind(self.commit_changes_boxed()).await;
        self.open.state().answered_changes = Some(changes);
        committed
    }

    fn commit_changes_boxed(&self) -> BoxFuture<'_, Result<Option<Attr>>> {
        Box::pin(async move {
            let turn = self.open.commit_turn.acquire().await;
            let _turn = turn.map_err(|error| Error::caused(ErrorKind::Cancelled, "wait for another commit", error))?;
            let obstacle = {
                let mut state = self.open.state();
                (state.reported_changes, state.is_over_quota) = (state.changes, false);
                state.commit_obstacle()
            };
            if let Some(error) = obstacle {
                self.note_unstored(&error).await;
                return Err(error);
            }
            if !self.open.state().is_dirty() {
                // A periodic commit that was under way has dropped the mark of a failed write.
                let refusal = self.open.state().refusal.clone();
                if let Some((_, error)) = refusal {
                    self.note_unstored(&error).await;
                }
                self.client.vfs().sync_inode(self.ino()).await?;
                return Ok(self.merge_periodic_commits().await);
            }
            let is_all_new = self.open.state().change.keep == Some(0);
            let committed = self.commit_once(CommitTrigger::Request).await;
            match &committed {
                Ok(_) => self.discard_recovery_copy(is_all_new).await,
                Err(error) => {
                    self.open.state().last_commit = LastCommit::Failed;
                    tokio::join!(self.note_unstored(error), self.save_for_recovery(error));
                    if !error.kind().is_transient() {
                        Box::pin(self.open.send_deferred(self.client.namespace())).await;
                    }
                }
            }
            committed.map(Some)
        })
    }

    /// Runs a periodic commit. If it fails, all data stays staged for the next commit. `committed` is called before
    /// another commit can begin.
    /// Fails with `Conflict` if another commit is running. It also fails with `Stale` if there are changes other than
    /// appended data, or another client has committed.
    pub(in crate::client) async fn commit_appended(&self, committed: impl FnOnce(&Attr)) -> Result<()> {
        let busy = |_| Error::new(ErrorKind::Conflict, "another commit is running");
        let _turn = self.open.commit_turn.try_acquire().map_err(busy)?;
        let outcome = self.commit_once(CommitTrigger::Timer).await;
        if let Err(error) = &outcome
            && error.is_over_quota()
        {
            self.client.inner.credits.forget();
            let mut state = self.open.state();
            (state.is_over_quota, state.credit) = (true, None);
        }
        committed(&outcome?);
        Ok(())
    }

    /// Merges the small extents of periodic commits. A failure is harmless: all data is committed.
    async fn merge_periodic_commits(&self) -> Option<Attr> {
        let (last_commit, base) = {
            let mut state = self.open.state();
            (std::mem::take(&mut state.last_commit), state.latest.clone())
        };
        let LastCommit::Periodic { from } = last_commit else { return None };
        let age = Timestamp::from(SystemTime::now()).since(base.attr.ctime);
        if age > MERGE_AGE_MAX || base.provenance == Provenance::Guess {
            return None;
        }
        let nothing = Append { offset: base.attr.size, bytes: 0, replaces_from: from };
        let tail = extent_merge::tail(base.extents(), &nothing, self.open.profile().ok()?.stripe_bytes_max())?;
        let merge = async {
            let extents = self.store_pieces(CommitPlan::with_spans(&base, None, &[], &[tail])).await?;
            let change = SizeChange { mtime: Some(SetTime::At(base.attr.mtime)), ..SizeChange::default() };
            let (change, attr) = self.publish(&change, Vec::new(), extents, Some(base.attr.version)).await?;
            Ok::<_, Error>(self.new_base(&change, attr).await)
        };
        let merged = merge.await;
        let merged = merged.inspect_err(|error| tracing::debug!(%error, "periodic commits are not merged")).ok()?;
        self.open.state().update_latest(&Arc::new(merged.clone()));
        Some(merged.attr)
    }

    async fn commit_once(&self, trigger: CommitTrigger) -> Result<Attr> {
        let mut rollback = CommitRollback { open: Some(&self.open) };
        self.witness().inspect(|witness| witness.commit_begins(self.ino()));
        let input = self.take_input(trigger).await?;
        let receipt = input.changes.and_then(|changes| self.commit_receipt(changes));
        let storing = Box::pin(self.store_and_publish(&input));
        let (change, attr) = match &receipt {
            Some(receipt) => receipt.clone().scope(storing).await?,
            None => storing.await?,
        };
        rollback.open = None;
        let base = self.new_base(&change, attr).await;
        let attr = base.attr.clone();
        self.client.inner.credits.note_committed(attr.allocated.saturating_sub(input.base.attr.allocated));
        let mut state = self.open.state();
        state.finish_commit(input.number, Arc::new(base));
        state.last_commit = match (trigger, input.last_commit, change.extents.first()) {
            (CommitTrigger::Timer, LastCommit::Periodic { from }, Some(first)) => {
                LastCommit::Periodic { from: from.min(first.offset) }
            }
            (CommitTrigger::Timer, _, Some(first)) => LastCommit::Periodic { from: first.offset },
            _ => LastCommit::Requested,
        };
        drop(state);
        if let (Some(witness), Some(changes)) = (self.witness(), input.changes) {
            witness.committed(self.ino(), changes);
        }
        Ok(attr)
    }

    /// Pauses uploads and waits for them first, unless a periodic commit finds stored stripes.
    async fn take_input(&self, trigger: CommitTrigger) -> Result<CommitInput> {
        let mut tasks = {
            let mut state = self.open.state();
            if trigger == CommitTrigger::Timer && state.has_sent_prefix() {
                return Self::input_of(&mut state, trigger);
            }
            state.background_uploads = BackgroundUploads::Paused;
            std::mem::take(&mut state.tasks)
        };
        while tasks.join_next().await.is_some() {}
        Self::input_of(&mut self.open.state(), trigger)
    }

    fn input_of(state: &mut OpenFileState, trigger: CommitTrigger) -> Result<CommitInput> {
        let end = match trigger {
            CommitTrigger::Request => u64::MAX,
            CommitTrigger::Timer => {
                let more = || Error::new(ErrorKind::Stale, "there are uncommitted changes other than appended data");
                state.periodic_end().ok_or_else(more)?
            }
        };
        let (base, last_commit) = (state.latest.clone(), state.last_commit);
        let changes = (end >= state.size()).then_some(state.changes);
        let (number, pieces, change) = state.begin_commit(end);
        Ok(CommitInput { number, pieces, change, base, last_commit, trigger, changes })
    }

    async fn store_and_publish(&self, input: &CommitInput) -> Result<(ContentChange, Attr)> {
        let only_over = (input.trigger == CommitTrigger::Timer).then_some(input.base.attr.version);
        let publish = |extents, version| self.publish(&input.change, input.holes(), extents, version);
        if let Some((version, plan)) = self.plan_merge(input).await {
            match self.store_pieces(plan).await {
                Ok(extents) => match publish(extents, only_over.or(Some(version))).await {
                    // Another client has committed in the meantime, and the plan lacks its bytes. A later commit can
                    // merge the extents.
                    Err(error) if !error.kind().is_transient() => {
                        tracing::debug!(%error, "extents are not merged this time")
                    }
                    done => return done,
                },
                // Previously committed data cannot be read now. This must not prevent new data from being stored.
                Err(error) => tracing::debug!(%error, "extents are not merged this time"),
            }
        }
        let extents = self.store_pieces(CommitPlan::unsent(&input.pieces)).await?;
        match publish(extents, only_over).await {
            // The cluster has discarded the stripes that were uploaded in the background.
            Err(error) if error.kind() == ErrorKind::Stale && self.has_version(only_over).await => {
                let extents = self.store_pieces(CommitPlan::all(&input.pieces)).await?;
                publish(extents, only_over).await
            }
            done => done,
        }
    }

    /// Whether the file still has this version. `None` matches any version.
    async fn has_version(&self, version: Option<Version>) -> bool {
        let Some(version) = version else { return true };
        self.client.namespace().attr(self.ino()).await.is_ok_and(|attr| attr.version == version)
    }

    /// Makes a new version of the file from stored extents. With `version`, this succeeds only if the file still has
    /// that version.
    fn publish<'a>(
        &'a self,
        change: &'a SizeChange,
        holes: Vec<(u64, u64)>,
        extents: CommitExtents,
        version: Option<Version>,
    ) -> BoxFuture<'a, Result<(ContentChange, Attr)>> {
        Box::pin(async move {
            let CommitExtents { extents, stripes, owner } = extents;
            let change = ContentChange {
                keep_bytes: change.keep,
                extents: ExtentMap::new(extents).extents().to_vec(),
                holes,
                stripes: stripes.into_values().collect(),
                size_min: change.size_min,
                mtime: change.mtime.unwrap_or(SetTime::Now),
            };
            let (ino, made) = (self.ino(), change.clone());
            let commit = match version {
                Some(version) => MetaOp::CommitIfVersion { ino, version, change },
                None => MetaOp::Commit { ino, change },
            };
            let attr = Box::pin(self.apply_commit(commit)).await?;
            drop(owner);
            Ok((made, attr))
        })
    }

    async fn store_pieces(&self, CommitPlan { mut reuse, mut write }: CommitPlan) -> Result<CommitExtents> {
        let mut extents = CommitExtents::default();
        if reuse.is_empty() && write.is_empty() {
            return Ok(extents);
        }
        self.refresh_profile().await;
        let profile = self.open.profile()?;
        // A copy shares no stripes with less parity than its directory asks for.
        write.extend(reuse.extract_if(.., |piece| {
            matches!(&piece.source, PieceSource::Sent { stripe, .. } if stripe.shape.profile.parity < profile.parity)
        }));
        write.extend(Box::pin(self.take_exposing(&mut reuse)).await?);
        write.sort_by_key(|piece| piece.range.start);
        for piece in &reuse {
            if let PieceSource::Sent { stripe, at, .. } = &piece.source {
                extents.add(stripe, *at, std::slice::from_ref(piece));
            }
        }
        if write.is_empty() {
            return Ok(extents);
        }
        let bytes = write.iter().map(FilePiece::len).sum();
        if SmallWrites::takes(bytes) {
            let store = || async {
                let _permit = self.client.upload_permit(bytes).await;
                let data = gather(self.client.stripes(), &write).await?;
                self.client.inner.writing.small.write(SmallContent { profile, data, destination: self.ino() }).await
            };
            let stored = self.client.inner.retry_timeout.repeat(WaitCause::Storage, store);
            let SmallWriteLocation { stripe, offset, owner } = waiting_for(WaitCause::Storage, stored).await?;
            extents.add(&stripe, offset, &write);
            return Ok(CommitExtents { owner: Some(owner), ..extents });
        }
        let owner = self.client.stripes().with_new_owner();
        let uploads: Vec<BoxFuture<'_, _>> =
            chunks(profile, write).into_iter().map(|chunk| self.store_chunk(&owner, profile, chunk).boxed()).collect();
        let mut uploads = stream::iter(uploads).buffer_unordered(COMMIT_UPLOADS);
        while let Some((stripe, chunk)) = uploads.next().await.transpose()? {
            extents.add(&stripe, 0, &chunk);
        }
        Ok(CommitExtents { owner: Some(owner.clone()), ..extents })
    }

    /// Plans which spans to rewrite as larger extents. Returns the plan and the version that it is based on.
    async fn plan_merge(&self, input: &CommitInput) -> Option<(Version, CommitPlan)> {
        let keep = input.change.keep;
        let spans = match input.append() {
            Some(append) => {
                let stripe_bytes = self.open.profile().ok()?.stripe_bytes_max();
                extent_merge::tail(input.base.extents(), &append, stripe_bytes).into_iter().collect()
            }
            None => extent_merge::crowded(&input.base, keep, &input.pieces),
        };
        if spans.is_empty() {
            return None;
        }
        let newest = self.client.content().open(self.ino()).await.ok()?;
        Some((newest.attr.version, CommitPlan::with_spans(&newest, keep, &input.pieces, &spans)))
    }

    async fn store_chunk(
        &self,
        owner: &StripeIo,
        profile: Profile,
        chunk: Vec<FilePiece>,
    ) -> Result<(Stripe, Vec<FilePiece>)> {
        let bytes = chunk.iter().map(FilePiece::len).sum();
        let store = || async {
            let _permit = self.client.upload_permit(bytes).await;
            store(owner, profile, &chunk).await
        };
        let stored = self.client.inner.retry_timeout.repeat(WaitCause::Storage, store);
        let stripe = waiting_for(WaitCause::Storage, stored).await?;
        Ok((stripe, chunk))
    }

    /// Returns the committed version. Asks metadata only if another client has committed in between.
    async fn new_base(&self, change: &ContentChange, attr: Attr) -> FileContent {
        let latest = self.open.state().latest.clone();
        let base = latest.changed(change, attr);
        if base.provenance == Provenance::Cluster {
            return base;
        }
        // The commit itself has succeeded, whatever the answer.
        self.client.content().open(self.ino()).await.unwrap_or(base)
    }
}

impl CommitInput {
    /// Returns the append, if the commit does nothing else and no appended data has been uploaded.
    fn append(&self) -> Option<Append> {
        let size = self.base.attr.size;
        let continues = |end: u64, piece: &FilePiece| {
            let is_next = piece.range.start == end && matches!(piece.source, PieceSource::Sending { .. });
            is_next.then_some(piece.range.end)
        };
        let end = self.pieces.iter().try_fold(size, continues)?;
        let replaces_from = match (self.trigger, self.last_commit) {
            (CommitTrigger::Request, LastCommit::Periodic { from }) => from,
            _ => size,
        };
        let append = Append { offset: size, bytes: end - size, replaces_from };
        (end > size && self.change.visible(size) == size).then_some(append)
    }

    fn holes(&self) -> Vec<(u64, u64)> {
        let holes = self.pieces.iter().filter(|piece| piece.is_hole());
        holes.map(|piece| (piece.range.start, piece.len())).collect()
    }
}

/// Groups pieces in order into chunks of at most one stripe, so that many small ranges share a stripe.
fn chunks(profile: Profile, pieces: Vec<FilePiece>) -> Vec<Vec<FilePiece>> {
    let stripe_bytes = profile.stripe_bytes_max();
    let mut chunks: Vec<Vec<FilePiece>> = Vec::new();
    let mut room = 0;
    for piece in pieces {
        let mut rest = piece.range.clone();
        while !rest.is_empty() {
            if room == 0 {
                chunks.push(Vec::new());
                room = stripe_bytes;
            }
            let end = rest.end.min(rest.start.saturating_add(room));
            room -= end - rest.start;
            if let Some(chunk) = chunks.last_mut() {
                chunk.push(piece.slice(&(rest.start..end)));
            }
            rest.start = end;
        }
    }
    chunks
}
