//! The bytes of a shard file: a header of 512 bytes, the block hashes, then the data.
//!
//! All numbers are little-endian. The header holds the checksums of all blocks and its own checksum, and is verified
//! before any data is used. `docs/internals/on-disk-format.md` has the table.

use torchfs_core::{ClusterId, Error, ErrorKind, Result, ShardId, StripeId};
use torchfs_protocol::integrity::{HASH_BYTES, block_hashes_len};
use torchfs_protocol::settings::{BLOCK_BYTES, SHARD_BYTES_MAX};

/// Size of the header.
pub const HEADER_BYTES: usize = 512;

/// The newest version of the shard file format, which has block hashes. A shard of one block has none, so its file has
/// version 1.
const SHARD_FORMAT: u32 = 2;

const MAGIC: [u8; 8] = *b"TFSSHARD";
const CHECKSUM_AT: usize = 60;
const BLOCKS_AT: usize = 64;

const _: () = assert!(BLOCKS_AT + 4 * (SHARD_BYTES_MAX.div_ceil(BLOCK_BYTES) + 1) <= HEADER_BYTES);

/// The header of a shard file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardHeader {
    /// The shard's cluster.
    pub cluster: ClusterId,
    /// The shard's id.
    pub shard: ShardId,
    /// Number of data bytes.
    pub bytes: u32,
    /// CRC32C of each block.
    pub checksums: Vec<u32>,
    /// CRC32C of the block hashes. `None` if the file has none.
    pub hashes_checksum: Option<u32>,
}

impl ShardHeader {
    /// Offset of the data in the file.
    pub fn data_offset(&self) -> usize {
        HEADER_BYTES + self.hashes_checksum.map_or(0, |_| block_hashes_len(self.bytes as usize))
    }

    /// Encodes the header.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        assert_eq!(self.checksums.len(), blocks(self.bytes), "a header has one checksum per block");
        let mut out = [0; HEADER_BYTES];
        out[0..8].copy_from_slice(&MAGIC);
        let version = if self.hashes_checksum.is_some() { SHARD_FORMAT } else { 1 };
        out[8..12].copy_from_slice(&version.to_le_bytes());
        out[12..16].copy_from_slice(&(BLOCK_BYTES as u32).to_le_bytes());
        out[16..32].copy_from_slice(&self.cluster.0.to_le_bytes());
        out[32..40].copy_from_slice(&self.shard.stripe.0.to_le_bytes());
        out[40..44].copy_from_slice(&u32::from(self.shard.index).to_le_bytes());
        out[44..48].copy_from_slice(&self.bytes.to_le_bytes());
        let checksums = self.checksums.iter().chain(&self.hashes_checksum);
        for (slot, checksum) in out[BLOCKS_AT..].as_chunks_mut().0.iter_mut().zip(checksums) {
            *slot = checksum.to_le_bytes();
        }
        let checksum = header_checksum(&out);
        out[CHECKSUM_AT..CHECKSUM_AT + 4].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    /// Decodes a header and checks everything that can be checked without the data.
    /// Fails with `Corrupt` for damage, and `Protocol` for an undamaged header of another format version.
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self> {
        if bytes[0..8] != MAGIC {
            return Err(corrupt("it does not start like a shard file"));
        }
        // Every version keeps magic, version and checksum at the same offsets, so damage can be told from another
        // version.
        let (expected, actual) = (u32_at(bytes, CHECKSUM_AT), header_checksum(bytes));
        if expected != actual {
            return Err(corrupt(format!("its header has checksum {actual:08x}, expected {expected:08x}")));
        }
        let version = u32_at(bytes, 8);
        if !(1..=SHARD_FORMAT).contains(&version) {
            let message = format!("shard file format {version}; this program reads formats up to {SHARD_FORMAT}");
            return Err(Error::new(ErrorKind::Protocol, message));
        }
        Self::decode_fields(bytes, version)
    }

    fn decode_fields(bytes: &[u8; HEADER_BYTES], version: u32) -> Result<Self> {
        let (block_bytes, index, length) = (u32_at(bytes, 12), u32_at(bytes, 40), u32_at(bytes, 44));
        let message = || corrupt(format!("header says blocks of {block_bytes}, index {index}, {length} bytes"));
        let index = u8::try_from(index).map_err(|_| message())?;
        if block_bytes as usize != BLOCK_BYTES || !is_shard_length(length as usize) {
            return Err(message());
        }
        let mut checksums = bytes[BLOCKS_AT..].as_chunks().0.iter().copied().map(u32::from_le_bytes);
        Ok(ShardHeader {
            cluster: ClusterId(u128::from_le_bytes(array_at(bytes, 16))),
            shard: ShardId { stripe: StripeId(u64::from_le_bytes(array_at(bytes, 32))), index },
            bytes: length,
            checksums: checksums.by_ref().take(blocks(length)).collect(),
            hashes_checksum: checksums.next().filter(|_| version > 1),
        })
    }
}

/// Returns whether a shard may have this many data bytes.
pub fn is_shard_length(bytes: usize) -> bool {
    (1..=SHARD_BYTES_MAX).contains(&bytes)
}

/// Returns the number of data bytes in a file of this size, as if it had block hashes. `None` if no shard file has this
/// size.
pub fn data_bytes(file_bytes: u64) -> Option<u32> {
    let bytes = usize::try_from(file_bytes.checked_sub(HEADER_BYTES as u64)?).ok()?;
    let blocks = bytes.div_ceil(BLOCK_BYTES + HASH_BYTES);
    let bytes = bytes - block_hashes_len(blocks * BLOCK_BYTES);
    is_shard_length(bytes).then_some(bytes as u32)
}

fn blocks(bytes: u32) -> usize {
    (bytes as usize).div_ceil(BLOCK_BYTES)
}

/// Checksum of the whole header, with zeros in place of the checksum itself.
fn header_checksum(bytes: &[u8; HEADER_BYTES]) -> u32 {
    let before = crc32c::crc32c(&bytes[..CHECKSUM_AT]);
    let place = crc32c::crc32c_append(before, &[0; 4]);
    crc32c::crc32c_append(place, &bytes[CHECKSUM_AT + 4..])
}

pub(super) fn array_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut out = [0; N];
    out.copy_from_slice(&bytes[at..at + N]);
    out
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, at))
}

fn corrupt(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Corrupt, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(bytes: u32) -> ShardHeader {
        let shard = ShardId { stripe: StripeId(0x0123_4567_89ab_cdef), index: 5 };
        let hashes_checksum = (blocks(bytes) > 1).then_some(77);
        ShardHeader {
            cluster: ClusterId(7),
            shard,
            bytes,
            checksums: (0..blocks(bytes) as u32).collect(),
            hashes_checksum,
        }
    }

    #[test]
    fn every_length_is_read_as_it_was_written() {
        for bytes in [1, 65_535, 65_536, 65_537, SHARD_BYTES_MAX as u32] {
            assert_eq!(ShardHeader::decode(&header(bytes).encode()).expect("decodes"), header(bytes));
        }
    }

    #[test]
    fn any_flipped_bit_is_damage() {
        let good = header(SHARD_BYTES_MAX as u32).encode();
        for at in 0..HEADER_BYTES {
            let mut bad = good;
            bad[at] ^= 0x10;
            assert_eq!(ShardHeader::decode(&bad).expect_err("flipped").kind(), ErrorKind::Corrupt, "byte {at}");
        }
    }

    #[test]
    fn another_format_version_is_named() {
        let mut other = header(1).encode();
        other[8] = 9;
        let checksum = header_checksum(&other);
        other[CHECKSUM_AT..CHECKSUM_AT + 4].copy_from_slice(&checksum.to_le_bytes());
        let error = ShardHeader::decode(&other).expect_err("version 9");
        assert_eq!(error.kind(), ErrorKind::Protocol);
        assert!(error.to_string().contains("format 9") && error.to_string().contains("up to 2"), "{error}");
    }
}
