//! Refuses a write whose bytes no commit could store, because many programs never look at the result of close(2).
//!
//! The rule: an earlier answer of metadata only admits writes. A refusal rests on a new one. Without an answer, the write
//! is admitted, and the commit decides.

use super::File;
use super::credit::WriteCredit;
use super::shared::{BackgroundUploads, OpenFileState};
use crate::client::writing::overlay::{FilePiece, PieceSource};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{InodeId, Version};
use crate::messages::size_text;
use rangemap::RangeSet;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use torchfs_protocol::meta::{StorageRoom, WriteRoom, quota_exceeded};
use torchfs_protocol::settings::PACK_BYTES_MAX;

/// How long a write waits for an answer; and for one that may well be a refusal, because storage was short at the last.
const ANSWER_DEADLINE: Duration = Duration::from_secs(2);
const SHORT_ANSWER_DEADLINE: Duration = Duration::from_secs(30);

/// An open file learns of a new erasure code within this time.
const PROFILE_LIFETIME: Duration = Duration::from_secs(60);

/// How long a write waits for the space of deleted data, and the time between two questions for it.
const FREEING_DEADLINE: Duration = Duration::from_secs(120);
const FREEING_PAUSE: Duration = Duration::from_millis(250);

/// A writer asks for its unsent bytes and this part more, at least the minimum. While storage is short, that is its credit.
const SHORT_CREDIT_PART: u64 = 8;
const SHORT_CREDIT_BYTES_MIN: u64 = 4096;

impl File {
    /// Checks that a commit could store the file with these bytes.
    /// Fails with `NoSpace` for a quota and for full storage nodes, and `PermissionDenied` if the token may not write
    /// the file.
    pub(super) async fn admit(&self, range: Range<u64>) -> Result<()> {
        let (size, is_paused) = {
            let mut state = self.open.state();
            let len = range.end - range.start;
            state.credit = state.credit.and_then(|credit| self.client.inner.credits.spend(credit, len));
            if state.credit.is_some() || len == 0 {
                return Ok(());
            }
            (state.size().max(range.end), state.background_uploads == BackgroundUploads::Paused)
        };
        // Nothing is delegated near a limit.
        if size <= PACK_BYTES_MAX && self.is_private() {
            return Ok(());
        }
        // After a failed upload, the answer for the directory is outdated.
        let shared = if is_paused { None } else { Box::pin(self.credit_of_directory(size)).await };
        let credit = match shared {
            Some(credit) => credit,
            None => Box::pin(self.own_credit(range)).await?,
        };
        let mut state = self.open.state();
        (state.credit, state.is_over_quota) = (Some(credit), false);
        Ok(())
    }

    /// Finds out which code the directory of the file has now. Without an answer, the last known one stays.
    pub(super) async fn refresh_profile(&self) {
        let is_new = self.open.name.get().is_some() && self.open.state().latest.attr.version == Version::NEW;
        {
            let mut present = self.open.present_profile.lock();
            let is_known = present.map_or(is_new, |(_, asked)| asked.elapsed() < PROFILE_LIFETIME);
            if is_known {
                present.get_or_insert((None, Instant::now()));
                return;
            }
        }
        let meta = self.client.meta();
        if meta.outage().is_none() && !self.is_private() {
            let answer = Box::pin(timeout(ANSWER_DEADLINE, meta.content_profile(self.ino()))).await;
            let mut present = self.open.present_profile.lock();
            *present = Some((answer.ok().and_then(Result::ok).or(present.and_then(|(last, _)| last)), Instant::now()));
        }
    }

    fn is_private(&self) -> bool {
        self.client.queue().is_some_and(|queue| queue.is_private(self.ino()))
    }

    /// One question serves all new files of a directory, as long as each fits with its whole `size`.
    async fn credit_of_directory(&self, size: u64) -> Option<WriteCredit> {
        let (credits, (directory, _)) = (&self.client.inner.credits, self.open.name.get()?);
        if let Some(known) = credits.of_directory(*directory) {
            return credits.spend(known, size);
        }
        let unlimited = credits.unlimited();
        let credit = match self.ask_for_room(*directory, 1).await.ok()? {
            Some(room) if room.storage != StorageRoom::Ample => unlimited.at_most(0),
            Some(room) => unlimited.at_most(room.quota.map_or(u64::MAX, |quota| quota.free)),
            None => credits.unlimited(),
        };
        credits.remember(*directory, credit);
        credits.spend(credit, size)
    }

    async fn own_credit(&self, range: Range<u64>) -> Result<WriteCredit> {
        if self.is_private() {
            // Metadata must know the file. The commit reports a refused queue.
            drop(self.client.drain_queue().await);
        }
        match self.compare_with_room(&range).await {
            // The answer may have counted a commit of this file that its state does not show yet.
            Err(error) if error.is_over_quota() => {
                let _turn = self.open.commit_turn.acquire().await;
                self.compare_with_room(&range).await
            }
            outcome => outcome,
        }
    }

    async fn compare_with_room(&self, range: &Range<u64>) -> Result<WriteCredit> {
        let (credits, began) = (&self.client.inner.credits, Instant::now());
        let unsent = unsent_bytes(&self.open.state(), range);
        let spare = (unsent / SHORT_CREDIT_PART).max(SHORT_CREDIT_BYTES_MIN);
        let (mut credit, room) = loop {
            let credit = credits.unlimited();
            match self.ask_for_room(self.ino(), unsent + spare).await? {
                None => return Ok(credits.unlimited()),
                Some(room) if room.storage != StorageRoom::BeingFreed => break (credit, room),
                Some(_) if began.elapsed() < FREEING_DEADLINE => sleep(FREEING_PAUSE).await,
                Some(_) => return Err(Error::new(ErrorKind::NoSpace, "the storage nodes are still full")),
            }
        };
        if room.storage != StorageRoom::Ample {
            credit = credit.at_most(spare);
        }
        let Some(quota) = room.quota else { return Ok(credit) };
        let (before, after) = allocated_bytes(&self.open.state(), range);
        let Some(rest) = before.saturating_add(quota.free).checked_sub(after) else {
            let [needed, free, limit] = [after - before, quota.free, quota.limit].map(size_text);
            let file = self.ino();
            return Err(quota_exceeded(&format!("file {file} needs {needed} more, and {free} of {limit} are free")));
        };
        Ok(credit.at_most(rest))
    }

    /// `None` without an answer: writes continue during an outage.
    async fn ask_for_room(&self, ino: InodeId, bytes: u64) -> Result<Option<WriteRoom>> {
        let meta = self.client.meta();
        let (None, Ok(profile)) = (meta.outage(), self.open.profile()) else { return Ok(None) };
        let is_short = &self.client.inner.credits.is_storage_short;
        let deadline = if is_short.load(Relaxed) { SHORT_ANSWER_DEADLINE } else { ANSWER_DEADLINE };
        let answer = match timeout(deadline, meta.write_room(ino, profile, bytes)).await {
            Ok(Err(error)) if matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::PermissionDenied) => Err(error),
            answer => Ok(answer.ok().and_then(Result::ok)),
        };
        let has_shown_shortage = match &answer {
            Ok(room) => room.is_some_and(|room| room.storage != StorageRoom::Ample),
            Err(error) => error.kind() == ErrorKind::NoSpace,
        };
        is_short.store(has_shown_shortage, Relaxed);
        answer
    }
}

/// The bytes that storage nodes have yet to get, with those of `written`.
fn unsent_bytes(state: &OpenFileState, written: &Range<u64>) -> u64 {
    let staged = state.overlay.pieces().into_iter().filter(|piece| matches!(piece.source, PieceSource::Staged { .. }));
    staged.map(|piece| piece.len()).sum::<u64>() + (written.end - written.start)
}

/// What a quota counts of the committed file, and what it would count with all changes and `written`.
fn allocated_bytes(state: &OpenFileState, written: &Range<u64>) -> (u64, u64) {
    let total = |ranges: &RangeSet<u64>| ranges.iter().map(|range| range.end - range.start).sum();
    let extents = state.latest.extents().extents().iter();
    let mut ranges: RangeSet<u64> =
        extents.map(|extent| extent.offset..extent.offset + u64::from(extent.len)).collect();
    let before = total(&ranges);
    ranges.remove(state.visible()..u64::MAX);
    for piece @ FilePiece { range, .. } in &state.overlay.pieces() {
        if piece.is_hole() { ranges.remove(range.clone()) } else { ranges.insert(range.clone()) }
    }
    ranges.insert(written.clone());
    (before, total(&ranges))
}
