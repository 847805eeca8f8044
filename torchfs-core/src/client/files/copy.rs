//! Copies ranges between open files without moving their bytes. The copy shares the stripes of the original, and the
//! staging space of uncommitted data.
//!
//! The cluster deletes a stripe some time after the last file that refers to it has released it. A copy that is
//! committed before then has its own reference. A copy that stays open longer gets its own stripes.

use super::shared::{OpenFileState, SharedFile};
use super::write::{gather, store};
use crate::client::writing::overlay::{FilePiece, PieceSource};
use crate::client::{Client, File};
use crate::content::Location;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{InodeId, StripeId};
use crate::layout::Stripe;
use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::settings::GARBAGE_GRACE;

/// Maximum time that an open file relies on stripes of another file. It leaves enough time to copy many gigabytes.
pub(super) const BORROWED_AGE_MAX: Duration = Duration::from_secs(GARBAGE_GRACE.as_secs() / 4);

/// Uncommitted ranges of a file, in a form that outlives this process. The journal of a mount stores their encoding.
#[derive(Debug, Serialize, Deserialize)]
pub struct CopyRecord(Vec<(Range<u64>, CopiedContent)>);

/// The encoding depends on the order of the variants.
#[derive(Debug, Serialize, Deserialize)]
enum CopiedContent {
    Hole,
    Stripe { stripe: Arc<Stripe>, at: u32 },
    Bytes(Bytes),
}

impl File {
    /// Copies up to `len` bytes from `offset` of this file to `target_offset` of `target`. Returns the number of bytes,
    /// which is smaller at the end of this file. No data is moved.
    ///
    /// The result is the same as reading and writing the bytes, except that holes stay holes. Later changes of one file
    /// do not affect the other. Other clients see the copy when `target` is committed.
    ///
    /// If this file has been open for minutes, call [`Client::refresh`] first. Its content may have been replaced or
    /// compacted meanwhile, and the commit of `target` would then fail with `Stale`.
    ///
    /// # Errors
    /// `FileTooLarge`, `NotPermitted` if `target` was opened for reading, `InvalidInput` for overlapping ranges of one
    /// file. `Unsupported` for bytes that are only at the origin of a lazy import: call [`File::fill`] first.
    pub fn copy_range(&self, offset: u64, target: &File, target_offset: u64, len: u64) -> Result<u64> {
        let pieces = {
            let state = self.open.state();
            let end = state.size().min(offset.saturating_add(len));
            shared(&state, offset..end.max(offset))?
        };
        let len: u64 = pieces.iter().map(FilePiece::len).sum();
        target.check_change(target_offset.checked_add(len))?;
        if self.ino() == target.ino() && offset.abs_diff(target_offset) < len {
            return Err(Error::new(ErrorKind::InvalidInput, "a range cannot be copied over a part of itself"));
        }
        if len > 0 {
            // If the copy were committed first, deleting it would delete the stripes of this file as well. So this file
            // must treat them as borrowed too.
            self.open.state().record_borrowed(&pieces);
            let mut lenders = BTreeSet::from([self.ino()]);
            for stripe in pieces.iter().filter_map(partly_used_stripe) {
                lenders.extend(self.open.state().lenders.get(&stripe).into_iter().flatten());
            }
            target.open.state().insert_shared(pieces, &lenders, offset, target_offset);
        }
        Ok(len)
    }

    /// Takes the copied pieces out of a commit whose stripes may have bytes that a reader of this file must not get.
    pub(super) async fn take_exposing(&self, pieces: &mut Vec<FilePiece>) -> Result<Vec<FilePiece>> {
        let mut stripes = Vec::new();
        let mut moves = Vec::new();
        for stripe in pieces.iter().filter_map(partly_used_stripe).collect::<BTreeSet<_>>() {
            for &lender in self.open.state().lenders.get(&stripe).into_iter().flatten() {
                stripes.push(stripe);
                moves.push((lender, self.ino()));
            }
        }
        let are_wider = self.client.widens_access(&moves).await?;
        let exposed: BTreeSet<_> = stripes.into_iter().zip(are_wider).filter_map(|(id, is)| is.then_some(id)).collect();
        Ok(pieces.extract_if(.., |piece| partly_used_stripe(piece).is_some_and(|id| exposed.contains(&id))).collect())
    }
}

#[doc(hidden)]
impl File {
    /// Describes what a copy has put into a range of this file, without a request to storage. `None` if that has more
    /// than `staged_bytes_max` in the staging area, or stripes that only this process keeps alive.
    pub fn record_copy(&self, range: Range<u64>, staged_bytes_max: u64) -> BoxFuture<'_, Result<Option<CopyRecord>>> {
        Box::pin(async move {
            let pieces = self.open.state().overlay.within(range);
            let (mut parts, mut staged_bytes) = (Vec::new(), 0);
            for piece in &pieces {
                let content = match &piece.source {
                    PieceSource::Hole { .. } => CopiedContent::Hole,
                    PieceSource::Sent { owner: Some(_), .. } => return Ok(None),
                    PieceSource::Sent { stripe, at, .. } => CopiedContent::Stripe { stripe: stripe.clone(), at: *at },
                    PieceSource::Staged { .. } | PieceSource::Sending { .. } => {
                        staged_bytes += piece.len();
                        if staged_bytes > staged_bytes_max {
                            return Ok(None);
                        }
                        CopiedContent::Bytes(gather(self.client.stripes(), std::slice::from_ref(piece)).await?)
                    }
                };
                parts.push((piece.range.clone(), content));
            }
            Ok(Some(CopyRecord(parts)))
        })
    }

    /// Repeats the copy of an earlier process. The commit fails if its stripes have been deleted since.
    pub fn repeat_copy(&self, record: CopyRecord) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for (range, content) in record.0 {
                let source = match content {
                    CopiedContent::Hole => PieceSource::Hole { upload: None },
                    CopiedContent::Stripe { stripe, at } => PieceSource::Sent { stripe, at, upload: None, owner: None },
                    CopiedContent::Bytes(bytes) => {
                        self.write_mapped(range.start, bytes).await?;
                        continue;
                    }
                };
                // The record lacks the source. No file has fewer readers than the root.
                let lenders = BTreeSet::from([InodeId::ROOT]);
                self.open.state().insert_shared(vec![FilePiece { range, source }], &lenders, 0, 0);
            }
            Ok(())
        })
    }
}

impl SharedFile {
    /// Copies borrowed stripes to new ones, if they are uncommitted and were borrowed at least `age` ago.
    /// Fails if the data cannot be read or stored now. Stripes that were already copied stay copied.
    pub async fn copy_borrowed(&self, client: &Client, age: Duration) -> Result<()> {
        loop {
            let turn = self.commit_turn.acquire().await;
            let _turn = turn.map_err(|error| Error::caused(ErrorKind::Cancelled, "wait for a commit", error))?;
            let profile = self.profile()?;
            let pieces = {
                let mut state = self.state();
                let due = |since: Instant| since.elapsed() >= age;
                let pieces = state.overlay.in_stripes(
                    |stripe| state.borrowed.get(&stripe).is_some_and(|since| due(*since)),
                    profile.stripe_bytes_max(),
                );
                if pieces.is_empty() {
                    let OpenFileState { borrowed, lenders, .. } = &mut *state;
                    borrowed.retain(|_, since| !due(*since));
                    lenders.retain(|stripe, _| borrowed.contains_key(stripe));
                    return Ok(());
                }
                pieces
            };
            let _permit = client.upload_permit(pieces.iter().map(FilePiece::len).sum()).await;
            let owner = client.stripes().with_new_owner();
            let stripe = store(&owner, profile, &pieces).await?;
            self.state().overlay.relocate(&pieces, &Arc::new(stripe), Some(&owner));
        }
    }
}

fn partly_used_stripe(piece: &FilePiece) -> Option<StripeId> {
    match &piece.source {
        PieceSource::Sent { stripe, .. } if piece.len() < stripe.shape.data_bytes.into() => Some(stripe.id),
        _ => None,
    }
}

/// The content of a range as contiguous pieces that another file can share.
fn shared(state: &OpenFileState, range: Range<u64>) -> Result<Vec<FilePiece>> {
    let mut pieces = Vec::new();
    let mut at = range.start;
    for piece in state.overlay.within(range.clone()) {
        pieces.extend(underneath(state, at..piece.range.start)?);
        at = piece.range.end;
        let source = match piece.source {
            PieceSource::Sending { block, at, .. } => PieceSource::Staged { block, at },
            PieceSource::Hole { .. } => PieceSource::Hole { upload: None },
            PieceSource::Sent { stripe, at, owner, .. } => PieceSource::Sent { stripe, at, upload: None, owner },
            source @ PieceSource::Staged { .. } => source,
        };
        pieces.push(FilePiece { range: piece.range, source });
    }
    pieces.extend(underneath(state, at..range.end)?);
    Ok(pieces)
}

/// The committed content of a range: its extents, with holes between them.
fn underneath(state: &OpenFileState, range: Range<u64>) -> Result<Vec<FilePiece>> {
    let hole = |range: Range<u64>| FilePiece { range, source: PieceSource::Hole { upload: None } };
    let seen = range.start..range.end.min(state.visible()).max(range.start);
    let piece = |(range, location)| match location {
        Location::Hole => Ok(hole(range)),
        Location::Stripe { stripe, at } => {
            Ok(FilePiece { range, source: PieceSource::Sent { stripe, at, upload: None, owner: None } })
        }
        Location::Origin(_) => Err(Error::new(
            ErrorKind::Unsupported,
            "bytes that are only at their origin cannot be shared: fill the file",
        )),
    };
    let unseen = (seen.end < range.end).then(|| Ok(hole(seen.end..range.end)));
    state.latest.locate(seen)?.into_iter().map(piece).chain(unseen).collect()
}
