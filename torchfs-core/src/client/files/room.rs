//! Refuses a write whose bytes no commit could store, because many programs never look at the result of close(2).
//!
//! The rule: an earlier answer of metadata only admits writes. A refusal rests on a new one. Without an answer, the write
//! is admitted, and the commit decides.

use super::File;
use super::shared::OpenFileState;
use crate::client::writing::overlay::{FilePiece, PieceSource};
use crate::error::{ErrorKind, Result};
use crate::ids::InodeId;
use crate::messages::size_text;
use crate::meta::{WriteRoom, quota_exceeded};
use crate::settings::PACK_BYTES_MAX;
use parking_lot::Mutex;
use rangemap::RangeSet;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long an answer admits writes. Other clients use the same room meanwhile.
const CREDIT_TIME: Duration = Duration::from_secs(1);

/// How long a write waits for an answer.
const ANSWER_DEADLINE: Duration = Duration::from_secs(2);

/// While storage is short, a writer asks again whenever its unsent bytes have doubled, and at most once for so many.
const SHORT_CREDIT_BYTES_MIN: u64 = 4096;

/// Directories whose room is remembered.
const DIRECTORIES_MAX: usize = 1024;

/// Bytes that may be written without a question.
#[derive(Clone, Copy, Debug)]
pub(in crate::client) struct WriteCredit {
    bytes: u64,
    until: Instant,
    /// [`WriteCredits::committed_bytes`] before the question.
    committed_bytes: u64,
}

/// What a client knows about the room for new files.
#[derive(Debug, Default)]
pub(in crate::client) struct WriteCredits {
    /// By how much commits have enlarged files, in any directory. Every credit shrinks by that.
    committed_bytes: AtomicU64,
    directories: Mutex<HashMap<InodeId, WriteCredit>>,
}

impl WriteCredits {
    pub fn note_committed(&self, bytes: u64) {
        self.committed_bytes.fetch_add(bytes, Relaxed);
    }

    /// Call this when a commit has shown that the answers are outdated.
    pub fn forget(&self) {
        self.directories.lock().clear();
    }

    fn unlimited(&self) -> WriteCredit {
        let committed_bytes = self.committed_bytes.load(Relaxed);
        WriteCredit { bytes: u64::MAX, until: Instant::now() + CREDIT_TIME, committed_bytes }
    }

    /// The rest of a credit after so many bytes, if it covers them.
    fn spend(&self, credit: WriteCredit, bytes: u64) -> Option<WriteCredit> {
        let rest = credit.bytes.checked_sub(bytes)?;
        let is_covered = rest >= self.committed_bytes.load(Relaxed) - credit.committed_bytes;
        (is_covered && Instant::now() < credit.until).then_some(WriteCredit { bytes: rest, ..credit })
    }

    fn remember(&self, directory: InodeId, credit: WriteCredit) {
        let mut directories = self.directories.lock();
        if directories.len() >= DIRECTORIES_MAX {
            directories.clear();
        }
        directories.insert(directory, credit);
    }
}

impl File {
    /// Checks that a commit could store the file with these bytes.
    ///
    /// # Errors
    /// `NoSpace` for a quota and for full storage nodes, `PermissionDenied` if the token may not write the file.
    pub(super) async fn admit(&self, range: Range<u64>) -> Result<()> {
        let size = {
            let mut state = self.open.state();
            let len = range.end - range.start;
            state.credit = state.credit.and_then(|credit| self.client.inner.credits.spend(credit, len));
            if state.credit.is_some() || len == 0 {
                return Ok(());
            }
            state.size().max(range.end)
        };
        // Nothing is delegated near a limit.
        if size <= PACK_BYTES_MAX && self.is_private() {
            return Ok(());
        }
        let credit = match Box::pin(self.credit_of_directory(size)).await {
            Some(credit) => credit,
            None => Box::pin(self.own_credit(range)).await?,
        };
        let mut state = self.open.state();
        (state.credit, state.is_over_quota) = (Some(credit), false);
        Ok(())
    }

    fn is_private(&self) -> bool {
        self.client.queue().is_some_and(|queue| queue.is_private(self.ino()))
    }

    /// One question serves all new files of a directory, as long as each fits with its whole `size`.
    async fn credit_of_directory(&self, size: u64) -> Option<WriteCredit> {
        let (credits, (directory, _)) = (&self.client.inner.credits, self.open.name.get()?);
        let known = credits.directories.lock().get(directory).copied().filter(|known| Instant::now() < known.until);
        if let Some(known) = known {
            return credits.spend(known, size);
        }
        let unlimited = credits.unlimited();
        let credit = match self.ask_for_room(*directory, 1).await.ok()? {
            Some(room) if room.is_storage_short => WriteCredit { bytes: 0, ..unlimited },
            Some(room) => WriteCredit { bytes: room.quota.map_or(u64::MAX, |quota| quota.free), ..unlimited },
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
        let (mut credit, unsent) = (self.client.inner.credits.unlimited(), unsent_bytes(&self.open.state(), range));
        let Some(room) = self.ask_for_room(self.ino(), unsent).await? else {
            return Ok(self.client.inner.credits.unlimited());
        };
        if room.is_storage_short {
            credit.bytes = unsent.max(SHORT_CREDIT_BYTES_MIN);
        }
        let Some(quota) = room.quota else { return Ok(credit) };
        let (before, after) = allocated_bytes(&self.open.state(), range);
        let Some(rest) = before.saturating_add(quota.free).checked_sub(after) else {
            let [needed, free, limit] = [after - before, quota.free, quota.limit].map(size_text);
            let file = self.ino();
            return Err(quota_exceeded(&format!("file {file} needs {needed} more, and {free} of {limit} are free")));
        };
        Ok(WriteCredit { bytes: credit.bytes.min(rest), ..credit })
    }

    /// `None` without an answer: writes go on during an outage.
    async fn ask_for_room(&self, ino: InodeId, bytes: u64) -> Result<Option<WriteRoom>> {
        let meta = self.client.meta();
        let (None, Ok(profile)) = (meta.outage(), self.open.profile()) else { return Ok(None) };
        match timeout(ANSWER_DEADLINE, meta.write_room(ino, profile, bytes)).await {
            Ok(Err(error)) if matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::PermissionDenied) => Err(error),
            answer => Ok(answer.ok().and_then(Result::ok)),
        }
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
