//! [`store_verified`]: stores a received file in stripes of its own, and restores the holes of a sparse one.

use super::entry::ManifestEntry;
use crate::options::Progress;
use crate::tasks::{blocking, joined, stripes_in_flight};
use blake3::Hasher;
use bytes::{Bytes, BytesMut};
use futures::TryStreamExt;
use futures::stream::BoxStream;
use std::mem::take;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use tokio::task::JoinSet;
use torchfs_core::client::bulk::{ContentPart, WrittenContent, write_part};
use torchfs_core::layout::Profile;
use torchfs_core::stripe::content_bytes_per_stripe;
use torchfs_core::{Client, Result};
use torchfs_protocol::settings::BLOCK_BYTES;

static ZERO_BLOCK: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Fails with `Corrupt` unless the pieces have the hash of the entry.
pub async fn store_verified(
    client: &Client,
    profile: Profile,
    entry: &ManifestEntry,
    mut pieces: BoxStream<'static, Result<Bytes>>,
    progress: &Progress,
) -> Result<WrittenContent> {
    let mut cutter = Box::new(HashingCutter {
        stripe_bytes: content_bytes_per_stripe(profile).min(entry.size) as usize,
        is_sparse: entry.is_sparse,
        ..HashingCutter::default()
    });
    let mut writes = JoinSet::new();
    let mut written = WrittenContent::default();
    let mut has_more = true;
    while has_more {
        if let Some(piece) = pieces.try_next().await? {
            progress.bytes.fetch_add(piece.len() as u64, Relaxed);
            cutter = blocking(move || {
                cutter.push(&piece);
                cutter
            })
            .await?;
        } else {
            cutter.end_stripe();
            has_more = false;
        }
        for part in take(&mut cutter.parts) {
            if writes.len() >= stripes_in_flight(client, profile)
                && let Some(done) = writes.join_next().await
            {
                written.extend(joined(done)??);
            }
            let client = client.clone();
            writes.spawn(async move { write_part(client.stripes(), profile, part).await });
        }
    }
    while let Some(done) = writes.join_next().await {
        written.extend(joined(done)??);
    }
    entry.verify(cutter.hasher.finalize()).inspect_err(|_| client.stripes().discard(&written.stripes))?;
    Ok(written)
}

/// Hashes a stream, and cuts it into the contents of stripes.
#[derive(Default)]
struct HashingCutter {
    stripe_bytes: usize,
    /// Whether blocks of zeros are left out.
    is_sparse: bool,
    hasher: Hasher,
    ranges: Vec<Range<u64>>,
    data: BytesMut,
    parts: Vec<ContentPart>,
}

impl HashingCutter {
    fn push(&mut self, mut piece: &[u8]) {
        let mut offset = self.hasher.count();
        self.hasher.update(piece);
        while !piece.is_empty() {
            let room = self.stripe_bytes - self.data.len();
            let (block, rest) = piece.split_at(piece.len().min(BLOCK_BYTES).min(room));
            let end = offset + block.len() as u64;
            if !(self.is_sparse && ZERO_BLOCK.starts_with(block)) {
                self.data.reserve(room);
                self.data.extend_from_slice(block);
                match self.ranges.last_mut() {
                    Some(last) if last.end == offset => last.end = end,
                    _ => self.ranges.push(offset..end),
                }
            }
            if self.data.len() == self.stripe_bytes {
                self.end_stripe();
            }
            piece = rest;
            offset = end;
        }
    }

    fn end_stripe(&mut self) {
        if !self.data.is_empty() {
            self.parts.push(ContentPart { ranges: take(&mut self.ranges), data: take(&mut self.data).freeze() });
        }
    }
}
