//! [`RequestBody`]: receives a body in blocks, with a deadline for progress. One block is hashed while the next arrives.
//!
//! hyper sends `100 Continue` at the first read, so whatever is refused before it costs the client no upload.

use crate::error::{S3Error, S3Result};
use crate::memory::{BodyMemory, BodyReservation, MemoryPurpose};
use crate::payload::{PayloadDecoder, VerifiedPayload};
use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use std::time::Duration;
use tokio::time::timeout;
use torchfs_core::Upload;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::metrics;
use torchfs_protocol::settings::SHARD_BYTES_MAX;

const BLOCK_BYTES: u64 = 256 << 10;

/// For large bodies, if memory is free. Such a block becomes a shard without a copy, and threads hand over less often.
const LARGE_BLOCK_BYTES: u64 = SHARD_BYTES_MAX as u64;

/// The block that arrives, and the one before it with and without its framing.
const BLOCKS_HELD: u64 = 3;

/// An upload that gets no memory for whole stripes sends stripes of at least this size.
const STRIPE_BYTES_MIN: u64 = 1 << 20;

/// Smaller blocks are hashed faster than a thread wakes.
const INLINE_BYTES_MAX: usize = 32 << 10;

/// Deadline for the next bytes.
const PROGRESS_DEADLINE: Duration = Duration::from_secs(60);

/// How long the rest of a refused body is read.
const DISCARD_DEADLINE: Duration = Duration::from_secs(5);

pub struct RequestBody {
    incoming: Incoming,
    /// Whether the client has asked for `100 Continue` and got none. hyper sends none for an empty body.
    is_held_back: bool,
    /// Received, and in no block yet.
    rest: Bytes,
    /// The block that was received during the work on the previous one.
    ahead: Option<Bytes>,
    block_bytes: u64,
}

impl RequestBody {
    pub fn new(incoming: Incoming, headers: &hyper::HeaderMap) -> Self {
        RequestBody {
            incoming,
            is_held_back: headers.contains_key("expect"),
            rest: Bytes::new(),
            ahead: None,
            block_bytes: BLOCK_BYTES,
        }
    }

    /// The number of bytes that have not arrived yet, if HTTP has told it.
    pub fn length(&self) -> Option<u64> {
        self.incoming.size_hint().exact()
    }

    /// Writes the content to an upload and stores its full stripes. The reservation must outlive the commit.
    pub async fn receive(
        &mut self,
        mut decoder: PayloadDecoder,
        upload: &mut Upload,
        memory: &BodyMemory,
    ) -> S3Result<(VerifiedPayload, BodyReservation)> {
        let length = decoder.length();
        let needed = length.saturating_mul(2).min(STRIPE_BYTES_MIN + BLOCKS_HELD * BLOCK_BYTES);
        let mut reserved = memory.reserve(MemoryPurpose::Upload(length), needed).await?;
        if length >= upload.stripe_bytes()
            && reserved.try_grow_to(upload.stripe_bytes() + BLOCKS_HELD * LARGE_BLOCK_BYTES)
        {
            self.block_bytes = LARGE_BLOCK_BYTES;
        }
        let blocks_bytes = BLOCKS_HELD * self.block_bytes;
        loop {
            let content;
            (decoder, content) = self.next_content(decoder).await?;
            let Some(content) = content else { return Ok((decoder.finish()?, reserved)) };
            metrics::S3_RECEIVED_BYTES.increment(content.len() as u64);
            upload.write(content).await?;
            if upload.buffered_bytes() >= STRIPE_BYTES_MIN && length > STRIPE_BYTES_MIN {
                reserved.grow_towards(length.min(upload.stripe_bytes()) + blocks_bytes);
                if upload.buffered_bytes() + blocks_bytes >= reserved.bytes() && upload.size() < length {
                    upload.flush().await?;
                }
            }
        }
    }

    /// Returns the whole content. The caller has reserved its memory.
    pub async fn receive_whole(&mut self, mut decoder: PayloadDecoder) -> S3Result<(Vec<u8>, VerifiedPayload)> {
        let mut whole = Vec::with_capacity(decoder.length() as usize);
        loop {
            let content;
            (decoder, content) = self.next_content(decoder).await?;
            let Some(content) = content else { return Ok((whole, decoder.finish()?)) };
            whole.extend_from_slice(&content);
        }
    }

    /// Whether it has no bytes. Only a body without a length is read for that.
    pub async fn is_empty(&mut self) -> S3Result<bool> {
        match self.length() {
            Some(length) => Ok(length == 0),
            None => Ok(!self.next_frame().await? || self.rest.is_empty()),
        }
    }

    /// Reads what a client is still sending, because it would otherwise see a reset instead of the answer. Returns whether
    /// the connection can take another request.
    pub async fn discard(mut self) -> bool {
        // After an answer in place of `100 Continue`, botocore takes its status for that of the next answer too.
        if self.incoming.is_end_stream() || self.is_held_back {
            return !self.is_held_back;
        }
        let read = async { while let Some(Ok(_)) = self.incoming.frame().await {} };
        timeout(DISCARD_DEADLINE, read).await.is_ok()
    }

    /// The content of the next block, or `None` at the end.
    async fn next_content(&mut self, mut decoder: PayloadDecoder) -> S3Result<(PayloadDecoder, Option<Bytes>)> {
        let length = decoder.length();
        let block = match self.ahead.take() {
            Some(block) => block,
            None => self.next_block(length).await?,
        };
        if block.is_empty() {
            return Ok((decoder, None));
        }
        let is_quick = block.len() <= INLINE_BYTES_MAX || !decoder.has_work();
        let decode = move || decoder.push(block).map(|content| (decoder, Some(content)));
        if is_quick {
            return decode();
        }
        let (decoded, ahead) = tokio::join!(blocking(move || Ok(decode())), self.next_block(length));
        self.ahead = Some(ahead?);
        decoded?
    }

    /// Returns an empty block at the end. It copies, because each tiny piece of a slow client holds a buffer of hyper.
    async fn next_block(&mut self, content_bytes: u64) -> S3Result<Bytes> {
        let left = self.length().map_or(content_bytes, |left| left.saturating_add(self.rest.len() as u64));
        let mut block = Vec::with_capacity(left.min(self.block_bytes) as usize);
        loop {
            let taken = self.rest.len().min(self.block_bytes as usize - block.len());
            block.extend_from_slice(&self.rest[..taken]);
            self.rest.advance(taken);
            if block.len() == self.block_bytes as usize || !self.next_frame().await? {
                return Ok(block.into());
            }
        }
    }

    /// Replaces `rest`. Returns whether the body has gone on.
    async fn next_frame(&mut self) -> S3Result<bool> {
        self.is_held_back &= self.incoming.is_end_stream();
        self.rest = Bytes::new();
        let silent = |_| S3Error::bad_request("RequestTimeout", "the client has stopped sending the body");
        let Some(frame) = timeout(PROGRESS_DEADLINE, self.incoming.frame()).await.map_err(silent)? else {
            return Ok(false);
        };
        let cut = |error| S3Error::bad_request("IncompleteBody", format!("the body is incomplete: {error}"));
        self.rest = frame.map_err(cut)?.into_data().unwrap_or_default();
        Ok(true)
    }
}
