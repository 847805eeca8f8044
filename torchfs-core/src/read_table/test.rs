//! Compares tables with the lists that they were made of.

use super::block::{EntryDecoder, EntryEncoder, block_checksum};
use super::*;
use crate::error::{ErrorKind, Result};
use bytes::Bytes;
use futures::executor::block_on;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::future::ready;
use std::io::Cursor;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use torchfs_corpus::Corpus;

/// The path, offset and length of each range of a sample.
type NamedRanges = Vec<(String, u64, u64)>;

fn table_of<'a>(rows: impl IntoIterator<Item = &'a NamedRanges>) -> Vec<u8> {
    let mut files = Vec::new();
    let mut number = |(name, offset, length): &(String, u64, u64)| {
        files.push(RecordedFile { name: name.clone().into(), size: 1 << 20, ranges: Vec::new() });
        RecordedRange { file: files.len() as u32 - 1, offset: *offset, length: *length }
    };
    let samples: Vec<_> = rows.into_iter().map(|row| row.iter().map(&mut number).collect()).collect();
    let mut table = Cursor::new(Vec::new());
    write_table(&mut table, "notes".into(), files, samples).unwrap();
    table.into_inner()
}

fn joined(parts: &[Vec<u8>]) -> Result<Vec<u8>> {
    let lengths: Vec<_> = parts.iter().map(|part| part.len() as u64).collect();
    let mut table = Cursor::new(Vec::new());
    join_parts(Cursor::new(parts.concat()), &lengths, &mut table)?;
    Ok(table.into_inner())
}

fn open(table: &[u8], read_bytes: Arc<AtomicUsize>) -> Result<ReadTable> {
    let table = Bytes::copy_from_slice(table);
    block_on(ReadTable::open(table.len() as u64, move |offset, length| {
        read_bytes.fetch_add(length, Ordering::Relaxed);
        ready(Ok(table.slice(offset as usize..offset as usize + length)))
    }))
}

fn rows_of(table: &[u8], indices: impl IntoIterator<Item = u64>) -> Result<Vec<NamedRanges>> {
    let table = open(table, Arc::default())?;
    let found = block_on(table.lookup(&Vec::from_iter(indices)))?;
    let named = |range: &RecordedRange| {
        let path = [&table.header().root[..], &found.files[range.file as usize].name].concat();
        (String::from_utf8(path).unwrap(), range.offset, range.length)
    };
    Ok(found.samples.iter().map(|ranges| ranges.iter().map(named).collect()).collect())
}

fn random_row(random: &mut StdRng) -> NamedRanges {
    let mut row = Vec::new();
    for _ in 0..random.random_range(0..4) {
        let name: String = (0..random.random_range(1..7)).map(|_| ['a', 'b', '/'][random.random_range(0..3)]).collect();
        let [offset, length] = std::array::from_fn(|_| random.random::<u64>() >> random.random_range(0..64));
        row.push((format!("/data/{name}"), offset, length));
    }
    row
}

fn fixture() -> Vec<u8> {
    Corpus::read("read_table").contents().next().unwrap().to_vec()
}

#[test]
fn joined_parts_return_the_ranges_of_any_samples() {
    for (seed, samples) in [0, 1, 2, 3, 31, 32, 33, 64, 65, 700].into_iter().enumerate() {
        let mut random = StdRng::seed_from_u64(seed as u64);
        let rows: Vec<_> = (0..samples).map(|_| random_row(&mut random)).collect();
        let table = table_of(&rows);
        for count in [1, 2, 7, 40] {
            let parts: Vec<_> = (0..count).map(|part| table_of(rows.iter().skip(part).step_by(count))).collect();
            assert_eq!(joined(&parts).unwrap(), table, "{samples} samples in {count} parts");
        }

        let indices: Vec<u64> = (0..samples.min(90)).map(|_| random.random_range(0..samples)).collect();
        let expected: Vec<_> = indices.iter().map(|&index| rows[index as usize].clone()).collect();
        assert_eq!(rows_of(&table, indices).unwrap(), expected);
        assert_eq!(rows_of(&table, [samples]).unwrap_err().kind(), ErrorKind::InvalidInput);
    }
}

#[test]
fn parts_whose_samples_do_not_interleave_are_refused() {
    let error = joined(&[table_of(&vec![vec![]; 1]), table_of(&vec![vec![]; 2])]).unwrap_err();
    assert_eq!(error.to_string(), "part 0 has 1 samples instead of 2");
}

#[test]
fn a_table_with_a_file_for_each_sample_is_small_and_is_not_read_whole() {
    let rows: Vec<_> = (0..40_000).map(|index| vec![(format!("/clips/{index:08}.flac"), 0, 1 << 20)]).collect();
    let table = table_of(&rows);
    assert!(table.len() <= 16 * rows.len(), "{} bytes", table.len());
    assert_eq!(rows_of(&table, 0..40_000).unwrap(), rows);

    let read_bytes = Arc::<AtomicUsize>::default();
    block_on(open(&table, read_bytes.clone()).unwrap().lookup(&[39_999, 0, 20_000])).unwrap();
    assert!(read_bytes.load(Ordering::Relaxed) < table.len() / 8, "{read_bytes:?} bytes");
}

#[test]
fn a_table_of_format_1_is_read() {
    let row =
        |index: u64| (0..index % 3).map(move |range| (format!("/data/{}.h5", index % 35), index << 30, range + 1));
    let expected: Vec<NamedRanges> = (0..70).map(|index| row(index).collect()).collect();
    assert_eq!(rows_of(&fixture(), 0..70).unwrap(), expected);

    let first = block_on(open(&fixture(), Arc::default()).unwrap().first_file()).unwrap();
    assert_eq!(first, Some(RecordedFile { name: b"0.h5".into(), size: 1 << 40, ranges: vec![0..96, 800..1312] }));
    assert_eq!(joined(&[fixture()]).unwrap(), fixture());
}

#[test]
fn each_defect_is_recognised() {
    let defect = |table: &[u8]| ReadTableDefect::of(&rows_of(table, 0..70).unwrap_err()).unwrap();
    let table = fixture();
    for position in 0..table.len() {
        let mut changed = table.clone();
        changed[position] ^= 2;
        match (position, defect(&changed), defect(&table[..position])) {
            (..8, ReadTableDefect::NotATable, ReadTableDefect::NotATable)
            | (8.., ReadTableDefect::Damaged(_), ReadTableDefect::Truncated(_)) => {}
            other => panic!("{other:?}"),
        }
    }

    let mut newer = b"TFSREADS\x02\0\0\0\x14\0\0\0".to_vec();
    newer.extend(crc32c::crc32c(&newer).to_le_bytes());
    assert_eq!(defect(&newer), ReadTableDefect::NewerVersion(2));

    let [one, other] = [1, 2].map(|offset| open(&table_of(&[vec![("a".into(), offset, 1)]]), Arc::default()).unwrap());
    let error = one.header().check_identity(other.header().identity()).unwrap_err();
    assert_eq!(ReadTableDefect::of(&error), Some(ReadTableDefect::Replaced));
}

#[test]
fn no_bytes_of_a_read_table_crash_its_reader_or_give_other_ranges() {
    let corpus = Corpus::read("read_table");
    corpus.fuzz_checksummed(|table| rows_of(table, 0..70).ok());
    corpus.fuzz_checksummed(|table| joined(&[table.to_vec()]).ok());
}

#[test]
fn no_bytes_with_a_valid_checksum_crash_the_reader_of_a_read_table() {
    let table = fixture();
    let (header, blocks) = table.split_at(open(&table, Arc::default()).unwrap().header().encode().len());
    Corpus::of("read_table_header", [header[..header.len() - 4].to_vec()]).fuzz(|fields| {
        let table = [fields, &crc32c::crc32c(fields).to_le_bytes(), blocks].concat();
        drop(open(&table, Arc::default()).map(|table| block_on(table.lookup(&[0, 68]))));
        drop(joined(&[table]));
    });

    let mut samples = EntryEncoder::default();
    samples.sample(&[RecordedRange { file: 3, offset: u64::MAX, length: u64::MAX }; 3]);
    Corpus::of("read_table_block", [blocks[..100].to_vec(), samples.bytes]).fuzz(|entries| {
        let stored = [entries, &block_checksum(0, entries)].concat().into();
        let [mut files, mut samples] = std::array::from_fn(|_| EntryDecoder::new(0, &stored, 9).unwrap());
        while files.file().is_ok() {}
        while samples.sample().is_ok() {}
    });
}
