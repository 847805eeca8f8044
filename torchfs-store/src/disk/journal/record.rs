//! The format of a journal segment: a first page with the current epoch, then the records.
//!
//! Each record begins at a multiple of a page, so writing a record never touches the bytes of an acknowledged one.
//! `docs/internals/on-disk-format.md` has the tables.

use super::super::format::HEADER_BYTES;
use crate::disk::format::{array_at, u32_at};
use torchfs_core::{Error, ErrorKind, Result, ShardId, StripeId};
use torchfs_protocol::settings::SHARD_BYTES_MAX;

/// Bytes that a device writes atomically.
pub const PAGE_BYTES: usize = 4096;

/// Size of the fixed part of a record, and of a segment's first page.
pub const FIXED_BYTES: usize = 64;

const JOURNAL_FORMAT: u32 = 1;
const SEGMENT_MAGIC: [u8; 8] = *b"TFSJSEGM";
const RECORD_MAGIC: [u8; 8] = *b"TFSJRECD";
const CHECKSUM_AT: usize = 60;
const KIND_PUT: u32 = 1;
const KIND_DELETE: u32 = 2;

/// Number of a use of a segment, counted over all segments of a journal. A record of another epoch belongs to an
/// earlier use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentEpoch(pub u64);

impl SegmentEpoch {
    /// Returns the following epoch.
    pub fn next(self) -> Self {
        SegmentEpoch(self.0 + 1)
    }
}

/// The change of a shard in a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardChange {
    /// The shard is stored. The body is the whole shard file.
    Put,
    /// The shard is deleted.
    Delete,
}

/// The position of a record within a segment's use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordPosition {
    /// Epoch of the segment.
    pub epoch: SegmentEpoch,
    /// Number of earlier records in this epoch.
    pub index: u32,
}

/// A record to be written.
#[derive(Clone, Copy, Debug)]
pub struct JournalRecord<'a> {
    shard: ShardId,
    change: ShardChange,
    body: [&'a [u8]; 2],
    body_checksum: u32,
}

impl<'a> JournalRecord<'a> {
    /// A record of a stored shard: what its file has before the data, and the data.
    pub fn put(shard: ShardId, head: &'a [u8], data: &'a [u8]) -> Self {
        let body_checksum = crc32c::crc32c_append(crc32c::crc32c(head), data);
        JournalRecord { shard, change: ShardChange::Put, body: [head, data], body_checksum }
    }

    /// A record of a deletion.
    pub fn delete(shard: ShardId) -> Self {
        JournalRecord { shard, change: ShardChange::Delete, body: [&[], &[]], body_checksum: crc32c::crc32c(&[]) }
    }

    /// The shard.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// The change of the shard.
    pub fn change(&self) -> ShardChange {
        self.change
    }

    fn body_bytes(&self) -> usize {
        self.body[0].len() + self.body[1].len()
    }

    /// Bytes that the record takes in a segment.
    pub fn padded_bytes(&self) -> usize {
        padded(self.body_bytes())
    }

    /// Appends the encoded record, padded with zeros.
    pub fn encode(&self, place: RecordPosition, out: &mut Vec<u8>) {
        let end = out.len() + self.padded_bytes();
        let kind = match self.change {
            ShardChange::Put => KIND_PUT,
            ShardChange::Delete => KIND_DELETE,
        };
        let mut fixed = [0; FIXED_BYTES];
        fixed[0..8].copy_from_slice(&RECORD_MAGIC);
        fixed[8..12].copy_from_slice(&kind.to_le_bytes());
        fixed[12..16].copy_from_slice(&(self.body_bytes() as u32).to_le_bytes());
        fixed[16..24].copy_from_slice(&place.epoch.0.to_le_bytes());
        fixed[24..28].copy_from_slice(&place.index.to_le_bytes());
        fixed[28..32].copy_from_slice(&u32::from(self.shard.index).to_le_bytes());
        fixed[32..40].copy_from_slice(&self.shard.stripe.0.to_le_bytes());
        fixed[40..44].copy_from_slice(&self.body_checksum.to_le_bytes());
        seal(&mut fixed);
        out.extend_from_slice(&fixed);
        out.extend_from_slice(self.body[0]);
        out.extend_from_slice(self.body[1]);
        out.resize(end, 0);
    }
}

/// The fixed part of a record that was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHeader {
    /// The shard.
    pub shard: ShardId,
    /// The change of the shard.
    pub change: ShardChange,
    /// The position stored in the record.
    pub place: RecordPosition,
    /// Number of bytes after the fixed part.
    pub body_bytes: usize,
    body_checksum: u32,
}

impl RecordHeader {
    /// Decodes the fixed part; `None` if the bytes are not a valid one.
    pub fn decode(fixed: &[u8; FIXED_BYTES]) -> Option<Self> {
        if fixed[0..8] != RECORD_MAGIC || !is_sealed(fixed) {
            return None;
        }
        let body_bytes = u32_at(fixed, 12) as usize;
        let change = match u32_at(fixed, 8) {
            KIND_PUT if (HEADER_BYTES + 1..=HEADER_BYTES + SHARD_BYTES_MAX).contains(&body_bytes) => ShardChange::Put,
            KIND_DELETE if body_bytes == 0 => ShardChange::Delete,
            _ => return None,
        };
        let index = u8::try_from(u32_at(fixed, 28)).ok()?;
        Some(RecordHeader {
            shard: ShardId { stripe: StripeId(u64_at(fixed, 32)), index },
            change,
            place: RecordPosition { epoch: SegmentEpoch(u64_at(fixed, 16)), index: u32_at(fixed, 24) },
            body_bytes,
            body_checksum: u32_at(fixed, 40),
        })
    }

    /// Returns whether `body` matches length and checksum.
    pub fn is_body(&self, body: &[u8]) -> bool {
        body.len() == self.body_bytes && crc32c::crc32c(body) == self.body_checksum
    }

    /// Bytes that the record takes in a segment.
    pub fn padded_bytes(&self) -> usize {
        padded(self.body_bytes)
    }
}

/// Encodes the first page of a segment.
pub fn encode_segment(epoch: SegmentEpoch) -> Vec<u8> {
    let mut fixed = [0; FIXED_BYTES];
    fixed[0..8].copy_from_slice(&SEGMENT_MAGIC);
    fixed[8..12].copy_from_slice(&JOURNAL_FORMAT.to_le_bytes());
    fixed[16..24].copy_from_slice(&epoch.0.to_le_bytes());
    seal(&mut fixed);
    let mut page = fixed.to_vec();
    page.resize(PAGE_BYTES, 0);
    page
}

/// Decodes the epoch from the first page of a segment; `None` if the page is damaged.
/// Fails with `Protocol` for another format version.
pub fn decode_segment(fixed: &[u8; FIXED_BYTES]) -> Result<Option<SegmentEpoch>> {
    if fixed[0..8] != SEGMENT_MAGIC || !is_sealed(fixed) {
        return Ok(None);
    }
    match u32_at(fixed, 8) {
        JOURNAL_FORMAT => Ok(Some(SegmentEpoch(u64_at(fixed, 16)))),
        version => {
            let message = format!(
                "journal format {version}; this program uses format {JOURNAL_FORMAT}: start and stop the node once with \
                 the torchfs that wrote it"
            );
            Err(Error::new(ErrorKind::Protocol, message))
        }
    }
}

fn padded(body_bytes: usize) -> usize {
    (FIXED_BYTES + body_bytes).next_multiple_of(PAGE_BYTES)
}

/// Writes the checksum of all preceding bytes at the end.
fn seal(fixed: &mut [u8; FIXED_BYTES]) {
    let checksum = crc32c::crc32c(&fixed[..CHECKSUM_AT]);
    fixed[CHECKSUM_AT..].copy_from_slice(&checksum.to_le_bytes());
}

fn is_sealed(fixed: &[u8; FIXED_BYTES]) -> bool {
    u32_at(fixed, CHECKSUM_AT) == crc32c::crc32c(&fixed[..CHECKSUM_AT])
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId { stripe: StripeId(0x0123_4567_89ab_cdef), index: 5 };
    const PLACE: RecordPosition = RecordPosition { epoch: SegmentEpoch(77), index: 12 };

    fn fixed(bytes: &[u8]) -> [u8; FIXED_BYTES] {
        bytes[..FIXED_BYTES].try_into().expect("long enough")
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        let (header, data) = ([7; HEADER_BYTES], [9; 5000]);
        let mut bytes = vec![1; PAGE_BYTES];
        JournalRecord::put(SHARD, &header, &data).encode(PLACE, &mut bytes);
        JournalRecord::delete(SHARD).encode(PLACE, &mut bytes);
        assert_eq!(bytes.len(), (1 + 2 + 1) * PAGE_BYTES);
        let put = RecordHeader::decode(&fixed(&bytes[PAGE_BYTES..])).expect("decodes");
        assert_eq!((put.shard, put.change, put.place), (SHARD, ShardChange::Put, PLACE));
        let body = &bytes[PAGE_BYTES + FIXED_BYTES..][..put.body_bytes];
        assert!(put.is_body(body) && body == [&header[..], &data].concat());
        assert!(!put.is_body(&body[1..]));
        let delete = RecordHeader::decode(&fixed(&bytes[PAGE_BYTES + put.padded_bytes()..])).expect("decodes");
        assert_eq!((delete.shard, delete.change, delete.padded_bytes()), (SHARD, ShardChange::Delete, PAGE_BYTES));
    }

    #[test]
    fn any_flipped_bit_is_no_record_and_no_segment() {
        let mut record = Vec::new();
        JournalRecord::delete(SHARD).encode(PLACE, &mut record);
        let segment = encode_segment(SegmentEpoch(3));
        assert_eq!(decode_segment(&fixed(&segment)).expect("this format"), Some(SegmentEpoch(3)));
        for at in 0..FIXED_BYTES {
            let (mut record, mut segment) = (fixed(&record), fixed(&segment));
            record[at] ^= 4;
            segment[at] ^= 4;
            assert_eq!(RecordHeader::decode(&record), None, "byte {at}");
            assert_eq!(decode_segment(&segment).expect("damage"), None, "byte {at}");
        }
    }

    #[test]
    fn another_format_version_is_named() {
        let mut other = fixed(&encode_segment(SegmentEpoch(3)));
        other[8] = 9;
        seal(&mut other);
        let error = decode_segment(&other).expect_err("version 9");
        assert_eq!(error.kind(), ErrorKind::Protocol);
        assert!(error.to_string().contains("format 9") && error.to_string().contains("format 1"), "{error}");
    }
}
