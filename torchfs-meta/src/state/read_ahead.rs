//! [`ReadAhead`]: the records of many inodes in one table, read with few scans.
//!
//! Files that were created one after the other have neighbouring records. A lookup searches each level of the store, so
//! it costs as much as several records of a scan.

use super::key::Key;
use crate::kv::KvRead;
use std::ops::Range;
use torchfs_protocol::Result;

/// Numbers that differ by at most this much are read with one scan.
const GAP_MAX: u64 = 8;

/// A scan ends after so many records for each of its numbers. Some belong to other inodes.
const RECORDS_PER_NUMBER: usize = 4;

/// Copies of stored records whose keys begin with a prefix and a number.
#[derive(Debug)]
pub(super) struct ReadAhead {
    prefix: Key,
    /// The numbers of which all records are here, in rising order.
    complete: Vec<Range<u64>>,
    /// In the order of their keys.
    records: Vec<CopiedRecord>,
    bytes: Vec<u8>,
}

#[derive(Debug)]
struct CopiedRecord {
    number: u64,
    /// The key is in the bytes between the first two offsets, and the value between the last two.
    offsets: [usize; 3],
}

impl ReadAhead {
    /// Reads the records of those numbers that have neighbours. They must be sorted.
    pub(super) fn read(view: &dyn KvRead, prefix: &[u8], numbers: &[u64]) -> Result<ReadAhead> {
        let (mut complete, mut records, mut bytes) = (Vec::new(), Vec::with_capacity(numbers.len()), Vec::new());
        let key_of = |number: u64| Key::of(&[prefix, &number.to_be_bytes()]);
        for run in numbers.chunk_by(|one, next| next - one <= GAP_MAX) {
            let [first, .., last] = *run else { continue };
            let (end, limit) = (last.saturating_add(1), RECORDS_PER_NUMBER * run.len());
            let (mut count, mut reached) = (0, first);
            view.visit(&key_of(first), &key_of(end), limit, &mut |key, value| {
                count += 1;
                let Some(number) = number_in(key, prefix) else { return };
                let start = bytes.len();
                bytes.extend_from_slice(key);
                bytes.extend_from_slice(value);
                records.push(CopiedRecord { number, offsets: [start, start + key.len(), bytes.len()] });
                reached = number;
            })?;
            // If the scan has ended early, its last number may have more records.
            complete.push(first..if count < limit { end } else { reached });
        }
        Ok(ReadAhead { prefix: Key::of(&[prefix]), complete, records, bytes })
    }

    /// The keys and values of all records of a number. `None` if only the store knows them.
    pub(super) fn records_of(&self, number: u64) -> Option<impl Iterator<Item = (&[u8], &[u8])>> {
        let run = self.complete.get(self.complete.partition_point(|run| run.end <= number))?;
        let records = &self.records[self.records.partition_point(|record| record.number < number)..];
        let records = records.iter().take_while(move |record| record.number == number).map(|record| {
            let [key, value, end] = record.offsets;
            (&self.bytes[key..value], &self.bytes[value..end])
        });
        run.contains(&number).then_some(records)
    }

    /// What the store has under a key. `None` if only the store knows that.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        let mut records = self.records_of(number_in(key, &self.prefix)?)?;
        Some(records.find(|(stored, _)| *stored == key).map(|(_, value)| value))
    }
}

fn number_in(key: &[u8], prefix: &[u8]) -> Option<u64> {
    key.strip_prefix(prefix)?.first_chunk().map(|number| u64::from_be_bytes(*number))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::memory::MemoryKv;
    use crate::kv::{Durability, Kv, WriteBatch};

    #[test]
    fn it_answers_like_the_store_or_not_at_all() {
        let key = |number: u64, part: u8| [&[7][..], &number.to_be_bytes(), &[part]].concat();
        let parts = |number: u64| if number == 52 { 30 } else { number as u8 % 3 };
        let keys = (0..100).flat_map(|number| (0..parts(number)).map(move |part| key(number, part)));
        let (kv, changes) = (MemoryKv::new(), keys.map(|key| (key.clone(), Some(key))).collect());
        kv.write(WriteBatch { changes }, Durability::Process).expect("writes");
        let ahead = ReadAhead::read(&kv, &[7], &[1, 1, 4, 30, 50, 51, 52, 53, 70, 72, u64::MAX - 1, u64::MAX]);
        let ahead = ahead.expect("reads");
        let known: Vec<u64> = (0..100).filter(|number| ahead.records_of(*number).is_some()).collect();
        assert_eq!(known, [1, 2, 3, 4, 50, 51, 70, 71, 72]);
        for key in known.into_iter().flat_map(|number| (0..4).map(move |part| key(number, part))) {
            assert_eq!(ahead.get(&key), Some(kv.get(&key).expect("reads").as_deref()));
        }
        assert_eq!(ahead.get(&[&[8], &key(1, 0)[1..]].concat()), None);
    }
}
