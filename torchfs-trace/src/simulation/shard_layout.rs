//! [`ShardLayout`]: the data shards of a dataset, as `torchfs put -r` stores it with the default erasure code.

use std::ops::Range;
use torchfs_core::layout::{Profile, ShardRange, StripeShape, widen_to_chunks};
use torchfs_core::messages::size_text;
use torchfs_core::policy::Dataset;
use torchfs_core::stripe::{PackedStripe, StripePacker, content_bytes_per_stripe};
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_protocol::integrity::HASH_BYTES;
use torchfs_protocol::settings::{HASH_CHUNK_BYTES, PACK_BYTES_MAX};

/// The largest dataset: 16 Mi full shards.
const DATASET_BYTES_MAX: u64 = 64 << 40;

/// Which shards hold each file. Shards are numbered from 0.
#[derive(Debug)]
pub(super) struct ShardLayout {
    shard_bytes: Vec<u32>,
    pieces: Vec<FilePiece>,
    /// For each file its range of `pieces`.
    files: Vec<Range<usize>>,
}

/// The bytes of a file that are in one shard.
#[derive(Clone, Copy, Debug)]
pub(super) struct FilePiece {
    pub shard: u32,
    pub bytes: u32,
    /// What a storage node sends for them: whole chunks, and their Merkle proof.
    pub sent_bytes: u32,
}

impl ShardLayout {
    /// Packs small files in the order of their listing, and cuts large ones into stripes of their own.
    pub fn of(dataset: &Dataset) -> Result<ShardLayout> {
        if dataset.bytes() > DATASET_BYTES_MAX {
            let (bytes, most) = (size_text(dataset.bytes()), size_text(DATASET_BYTES_MAX));
            let message = format!("the files have {bytes}, and at most {most} can be simulated with a cache group");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let files = vec![Range::default(); dataset.files().len()];
        let mut layout = ShardLayout { shard_bytes: Vec::new(), pieces: Vec::new(), files };
        let mut packer = StripePacker::new(Profile::DEFAULT);
        for (index, file) in dataset.files().iter().enumerate() {
            if file.bytes > PACK_BYTES_MAX {
                layout.add_large(index, file.bytes);
            } else if file.bytes > 0
                && let Some(full) = packer.push(index, file.bytes as u32)
            {
                layout.add_packed(full);
            }
        }
        if let Some(last) = packer.finish() {
            layout.add_packed(last);
        }
        Ok(layout)
    }

    /// The length of each shard.
    pub fn shard_bytes(&self) -> &[u32] {
        &self.shard_bytes
    }

    /// The pieces of the file with this index.
    pub fn pieces(&self, file: u32) -> &[FilePiece] {
        &self.pieces[self.files[file as usize].clone()]
    }

    fn add_large(&mut self, file: usize, bytes: u64) {
        let (start, mut left_bytes) = (self.pieces.len(), bytes);
        while left_bytes > 0 {
            let stripe_bytes = left_bytes.min(content_bytes_per_stripe(Profile::DEFAULT));
            let shape = StripeShape::for_content(Profile::DEFAULT, stripe_bytes);
            let first_shard = self.add_shards(shape);
            self.add_pieces(shape, first_shard, 0..shape.data_bytes);
            left_bytes -= stripe_bytes;
        }
        self.files[file] = start..self.pieces.len();
    }

    fn add_packed(&mut self, stripe: PackedStripe<usize>) {
        let first_shard = self.add_shards(stripe.shape);
        for place in stripe.places {
            let start = self.pieces.len();
            self.add_pieces(stripe.shape, first_shard, place.offset..place.offset + place.len);
            self.files[place.file] = start..self.pieces.len();
        }
    }

    /// Adds the data shards of a stripe, and returns the number of the first.
    fn add_shards(&mut self, shape: StripeShape) -> u32 {
        let first_shard = self.shard_bytes.len() as u32;
        let lengths = (0..usize::from(shape.profile.data)).map(|index| shape.shard_len(index) as u32);
        self.shard_bytes.extend(lengths.take_while(|&bytes| bytes > 0));
        first_shard
    }

    fn add_pieces(&mut self, shape: StripeShape, first_shard: u32, in_stripe: Range<u32>) {
        for ShardRange { index, range } in shape.covering(in_stripe) {
            let shard_bytes = shape.shard_len(usize::from(index)) as u32;
            let chunk_bytes = widen_to_chunks(&range, shard_bytes).len() as u32;
            // A proof has about one hash for each level of the shard's tree.
            let levels = shard_bytes.div_ceil(HASH_CHUNK_BYTES as u32).ilog2();
            let proof_bytes = if chunk_bytes < shard_bytes { levels * HASH_BYTES as u32 } else { 0 };
            let (shard, bytes) = (first_shard + u32::from(index), range.len() as u32);
            self.pieces.push(FilePiece { shard, bytes, sent_bytes: chunk_bytes + proof_bytes });
        }
    }
}
