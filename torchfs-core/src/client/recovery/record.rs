//! [`RecoveryRecord`]: the format of `recover/<id>.record`, which says where the bytes of a saved write belong.

use super::record_frame;
use crate::error::Result;
use crate::ids::{ClusterId, InodeId, Version};
use crate::layout::Stripe;
use serde::{Deserialize, Serialize};
use std::time::SystemTime;
use torchfs_protocol::meta::{Name, Timestamp};

const MAGIC: &[u8; 8] = b"TFSASIDE";
/// A record of writes that were not saved. Its own magic tells it from an empty write.
const LOSS_MAGIC: &[u8; 8] = b"TFSLOSTW";

/// Longest record: a file with a million small written ranges.
pub(super) const RECORD_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Bytes that are copied and checksummed together.
pub(super) const SAVED_PART_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Describes a saved write. Serialised into the record file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::client) struct RecoveryRecord {
    pub cluster: ClusterId,
    pub ino: InodeId,
    /// A name of the file, with the inode of its directory.
    pub name: Option<(InodeId, Name)>,
    /// The version of the file that the write was based on.
    pub version: Version,
    /// Bytes of that version, from its start, that are still visible.
    pub visible: u64,
    pub size: u64,
    pub at: Timestamp,
    /// The process that wrote the data.
    pub pid: u32,
    pub why: String,
    pub parts: Vec<SavedRange>,
}

impl RecoveryRecord {
    pub fn written_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.end - part.start).sum()
    }
}

/// A written range of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::client) struct SavedRange {
    pub start: u64,
    pub end: u64,
    pub location: RangeLocation,
}

/// The location of its bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::client) enum RangeLocation {
    /// In the data file, at the same offset as in the file.
    DataFile { crc32c: u32 },
    /// In a stripe that no commit refers to, starting at `at`.
    Stripe { stripe: Stripe, at: u32 },
    /// Zeros, stored nowhere.
    Hole,
}

pub(super) fn encode(record: &RecoveryRecord) -> Result<Vec<u8>> {
    record_frame::encode(MAGIC, record)
}

pub(super) fn encode_loss(record: &RecoveryRecord) -> Result<Vec<u8>> {
    record_frame::encode(LOSS_MAGIC, record)
}

pub(super) fn is_loss(bytes: &[u8]) -> bool {
    bytes.starts_with(LOSS_MAGIC)
}

pub(super) fn decode(bytes: &[u8]) -> Result<RecoveryRecord> {
    let magic = if is_loss(bytes) { LOSS_MAGIC } else { MAGIC };
    let (record, rest): (RecoveryRecord, _) = record_frame::decode(magic, bytes)?;
    if rest.is_empty() && are_valid_ranges(&record.parts) { Ok(record) } else { Err(record_frame::damaged()) }
}

/// Whether the parts are sorted, do not overlap, and fit into their stripes.
fn are_valid_ranges(parts: &[SavedRange]) -> bool {
    let has_room = |part: &SavedRange| match &part.location {
        RangeLocation::Stripe { stripe, at } => {
            part.end - part.start <= u64::from(stripe.shape.data_bytes.saturating_sub(*at))
        }
        RangeLocation::DataFile { .. } | RangeLocation::Hole => true,
    };
    parts.iter().all(|part| part.start < part.end && has_room(part))
        && parts.is_sorted_by(|one, next| one.end <= next.start)
}

/// The current time and process id, for a new record.
pub(in crate::client) fn time_and_pid() -> (Timestamp, u32) {
    (SystemTime::now().into(), std::process::id())
}

#[cfg(test)]
pub(super) mod tests {
    use super::record_frame::{FORMAT_VERSION, HEADER_BYTES};
    use super::*;
    use crate::error::ErrorKind;
    use torchfs_corpus::Corpus;

    pub fn record() -> RecoveryRecord {
        RecoveryRecord {
            cluster: ClusterId(1),
            ino: InodeId(2),
            name: Some((InodeId(1), Name::new("f").expect("a name"))),
            version: Version(3),
            visible: 4,
            size: 5,
            at: Timestamp::default(),
            pid: 6,
            why: "no reason".to_owned(),
            parts: vec![SavedRange { start: 0, end: 5, location: RangeLocation::DataFile { crc32c: 7 } }],
        }
    }

    #[test]
    fn a_record_is_read_as_it_was_written_and_damage_is_not() {
        let record = record();
        let bytes = encode(&record).expect("encodes");
        let body = b"\x01\x02\x01\x01\x01f\x03\x04\x05\x00\x00\x06\x09no reason\x01\x00\x05\x00\x07";
        assert_eq!(&bytes[HEADER_BYTES..], body, "as format 1 has it");
        assert_eq!(bytes[..HEADER_BYTES - 4], *b"TFSASIDE\x01\x00\x00\x00\x1b\x00\x00\x00");
        assert_eq!(decode(&bytes).expect("decodes"), record);
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            let kind = decode(&damaged).expect_err("damaged").kind();
            assert_eq!(kind, if (8..12).contains(&at) { ErrorKind::Protocol } else { ErrorKind::Corrupt }, "byte {at}");
            assert_eq!(decode(&bytes[..at]).expect_err("short").kind(), ErrorKind::Corrupt);
        }
    }

    #[test]
    fn no_bytes_in_a_record_crash_recover_or_restore_other_content() {
        let corpus = Corpus::read("recovery_record");
        corpus.fuzz_checksummed(|bytes| decode(bytes).ok());
        corpus.fuzz(|bytes| {
            let body = bytes.get(HEADER_BYTES..).unwrap_or_default();
            let (length, checksum) = (body.len() as u32, crc32c::crc32c(body));
            let header = [&MAGIC[..], &FORMAT_VERSION.to_le_bytes(), &length.to_le_bytes(), &checksum.to_le_bytes()];
            if let Ok(record) = decode(&[&header.concat()[..], body].concat()) {
                assert!(record.written_bytes() > 0 || record.parts.is_empty());
            }
        });
    }
}
