//! Detects damage in the journals of a fjall store before fjall opens it.
//!
//! fjall stops at the first batch that it cannot decode, and discards the rest of that journal without an error. This
//! check reads the same format. It distinguishes a torn tail, which a power cut leaves, from the loss of batches that
//! were on disk:
//! - All journals except the last were fully synchronised before the next one was created.
//! - In a store that synchronises every batch, a complete batch proves that everything before it was on disk.
//!
//! A batch is `01 items:u32 sequence:u64`, its items, `03 xxh3-of-the-items:u64 "FJL" 03`. An item is `02 type:u8
//! compression:u8 space:u64 key_bytes:u16 value_bytes:u32 stored_bytes:u32 key value`, or `04 space:u64`, which clears
//! a key space. Zeros follow the last batch.

use super::{DamagePolicy, Durability, StoreOptions};
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use torchfs_protocol::{Error, ErrorKind, IoContext, Result, private_dir};
use tracing::warn;

const BATCH: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;
const TRAILER: &[u8] = b"FJL\x03";

/// Checks the journals in `directory` and truncates a torn tail.
/// Fails with [`ErrorKind::Corrupt`] if batches that were on disk are missing, unless `options` allow it.
pub(super) fn check(directory: &Path, options: &StoreOptions) -> Result<()> {
    let journals = journals(directory)?;
    let mut sequences = Vec::new();
    let mut damage = None;
    for (number, path) in journals.iter().enumerate() {
        let (file, bytes) = read(path)?;
        // Everything after the damage is discarded, because the changes in between are missing.
        let (end, last) = if damage.is_some() { (0, None) } else { whole_batches(&bytes, &mut sequences) };
        let rest = &bytes[end..];
        if rest.is_empty() {
            continue;
        }
        let is_last = number + 1 == journals.len();
        if !is_last || (options.durability == Durability::Disk && holds_later_batch(rest, last)) {
            let message =
                format!("{} is damaged at byte {end}: all later data was on disk and is lost", path.display());
            let found = damage.get_or_insert_with(|| Error::new(ErrorKind::Corrupt, message));
            if options.damage == DamagePolicy::Refuse {
                return Err(found.clone());
            }
        }
        warn!("the last {} bytes of {} are an incomplete write and are truncated", rest.len(), path.display());
        file.set_len(end as u64).and_then(|()| file.sync_all()).io(|| format!("truncate {}", path.display()))?;
    }
    match misplaced(&sequences) {
        Some(sequence) if options.damage == DamagePolicy::Refuse => {
            let message = format!("a journal in {} has batch {sequence} in the wrong place", directory.display());
            Err(Error::new(ErrorKind::Corrupt, message))
        }
        _ => Ok(()),
    }
}

/// Empties the journals in `directory`. All their data must be in tables, and the store must be closed.
pub(super) fn clear(directory: &Path) -> Result<()> {
    let mut journals = journals(directory)?;
    // fjall continues after the highest sequence number only if a journal exists.
    let last = journals.pop();
    for path in journals {
        std::fs::remove_file(&path).io(|| format!("remove {}", path.display()))?;
    }
    let Some(path) = last else { return Ok(()) };
    let file = File::options().write(true).open(&path).io(|| format!("open {}", path.display()))?;
    file.set_len(0).and_then(|()| file.sync_all()).io(|| format!("truncate {}", path.display()))
}

/// Whether `directory` has a journal. Every store has one from its creation on.
pub(super) fn exist(directory: &Path) -> Result<bool> {
    Ok(!journals(directory)?.is_empty())
}

/// The journals in the order in which they were written. The result is empty if there is no store.
fn journals(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut journals = Vec::new();
    for path in private_dir::list_with_extension(directory, "jnl")? {
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        let unknown = || Error::new(ErrorKind::Corrupt, format!("{} is not the name of a journal", path.display()));
        journals.push((number.ok_or_else(unknown)?, path));
    }
    journals.sort();
    Ok(journals.into_iter().map(|(_, path)| path).collect())
}

/// Reads a journal without the zeros at its end, most of which are a hole in the file.
fn read(path: &Path) -> Result<(File, Vec<u8>)> {
    let what = || format!("read {}", path.display());
    let file = File::options().read(true).write(true).open(path).io(what)?;
    let mut end = 0;
    loop {
        match rustix::fs::seek(&file, SeekFrom::Data(end)) {
            Ok(data) => end = rustix::fs::seek(&file, SeekFrom::Hole(data)).io(what)?,
            Err(Errno::NXIO) => break,
            Err(error) => return Err(error).io(what),
        }
    }
    let mut bytes = vec![0; end as usize];
    match file.read_exact_at(&mut bytes, 0) {
        Err(error) if is_damage(&error) => return Err(Error::caused(ErrorKind::Corrupt, what(), error)),
        read => read.io(what)?,
    }
    let written = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    bytes.truncate(written);
    Ok((file, bytes))
}

/// Adds the sequence numbers of the complete batches at the beginning. Returns where they end, and the last number.
fn whole_batches(bytes: &[u8], sequences: &mut Vec<u64>) -> (usize, Option<u64>) {
    let mut end = 0;
    while let Some((sequence, len)) = decode(&bytes[end..]) {
        sequences.push(sequence);
        end += len;
    }
    (end, sequences.last().copied())
}

fn holds_later_batch(bytes: &[u8], last: Option<u64>) -> bool {
    let begins = bytes.iter().enumerate().skip(1).filter(|(_, byte)| **byte == BATCH);
    begins.filter_map(|(at, _)| decode(&bytes[at..])).any(|(sequence, _)| Some(sequence) > last)
}

/// The sequence number and the length of the first batch, if it is complete.
fn decode(bytes: &[u8]) -> Option<(u64, usize)> {
    let mut rest = bytes;
    (number::<1>(&mut rest)? == u64::from(BATCH)).then_some(())?;
    let (items, sequence) = (number::<4>(&mut rest)?, number::<8>(&mut rest)?);
    let body = rest;
    for _ in 0..items {
        let tag = number::<1>(&mut rest)?;
        if tag == u64::from(ITEM) {
            take(&mut rest, 10)?;
            let (key, _, stored) = (number::<2>(&mut rest)?, number::<4>(&mut rest)?, number::<4>(&mut rest)?);
            take(&mut rest, (key + stored) as usize)?;
        } else {
            (tag == u64::from(CLEAR)).then_some(())?;
            take(&mut rest, 8)?;
        }
    }
    let checksum = xxhash_rust::xxh3::xxh3_64(&body[..body.len() - rest.len()]);
    let is_whole = number::<1>(&mut rest)? == u64::from(END)
        && number::<8>(&mut rest)? == checksum
        && take(&mut rest, 4)? == TRAILER;
    is_whole.then_some((sequence, bytes.len() - rest.len()))
}

fn take<'a>(bytes: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(len)?;
    *bytes = rest;
    Some(taken)
}

fn number<const BYTES: usize>(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = [0; 8];
    number[..BYTES].copy_from_slice(take(bytes, BYTES)?);
    Some(u64::from_le_bytes(number))
}

/// Finds a sequence number that is out of order although its neighbours are in order. No checksum covers this number,
/// and fjall would take an old value for a newer one.
fn misplaced(sequences: &[u64]) -> Option<u64> {
    let neighbours = |at: usize| (at.checked_sub(1).map(|before| sequences[before]), sequences.get(at + 1).copied());
    (0..sequences.len()).find_map(|at| {
        let (sequence, (before, after)) = (sequences[at], neighbours(at));
        let is_after = before.is_none_or(|before| before < sequence);
        let is_before = after.is_none_or(|after| sequence < after);
        let are_ordered = before.zip(after).is_none_or(|(before, after)| before < after);
        (are_ordered && !(is_after && is_before)).then_some(sequence)
    })
}

/// Whether an error means that a file is damaged.
pub(super) fn is_damage(error: &io::Error) -> bool {
    let is_bad_sector = error.raw_os_error() == Some(Errno::IO.raw_os_error());
    is_bad_sector
        || matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{FjallStore, KvStore, WriteBatch};
    use tempfile::TempDir;
    use torchfs_corpus::Corpus;

    const SYNCED: StoreOptions = StoreOptions {
        cache_bytes: 1 << 20,
        memtable_bytes: 1 << 20,
        durability: Durability::Disk,
        damage: DamagePolicy::Refuse,
    };
    const UNSYNCED: StoreOptions = StoreOptions { durability: Durability::Process, ..SYNCED };

    /// A journal with some batches, and the end of each batch.
    fn journal(batches: u8) -> (Vec<u8>, Vec<usize>) {
        let directory = tempfile::tempdir().expect("directory");
        let store = FjallStore::open(directory.path(), &SYNCED).expect("opens");
        let space = store.space("log").expect("space");
        for number in 0..batches {
            // The last value is compressed.
            let value = vec![number; if number + 1 == batches { 5000 } else { 40 }];
            let changes = vec![(vec![number], Some(value)), (b"last".to_vec(), None)];
            space.write(WriteBatch { changes }, Durability::Disk).expect("writes");
        }
        drop((space, store));
        let (_, bytes) = read(&directory.path().join("0.jnl")).expect("reads");
        let (mut ends, mut end) = (Vec::new(), 0);
        while let Some((_, len)) = decode(&bytes[end..]) {
            end += len;
            ends.push(end);
        }
        assert_eq!((ends.len(), end), (batches.into(), bytes.len()), "the format is fjall's");
        (bytes, ends)
    }

    /// A directory with these journals. Each ends with a hole, as fjall leaves it.
    fn directory(journals: &[&[u8]]) -> TempDir {
        let directory = tempfile::tempdir().expect("directory");
        for (number, bytes) in journals.iter().enumerate() {
            let path = directory.path().join(format!("{number}.jnl"));
            std::fs::write(&path, bytes).expect("writes");
            File::options().write(true).open(&path).and_then(|file| file.set_len(1 << 20)).expect("makes a hole");
        }
        directory
    }

    /// The number of batches in the journals after the check.
    fn left(journals: &[&[u8]], options: &StoreOptions) -> Result<usize> {
        let directory = directory(journals);
        check(directory.path(), options)?;
        let mut sequences = Vec::new();
        for path in super::journals(directory.path())? {
            whole_batches(&read(&path)?.1, &mut sequences);
        }
        assert!(sequences.is_sorted());
        Ok(sequences.len())
    }

    #[test]
    #[ignore = "long tier"]
    fn a_flipped_bit_never_loses_a_synchronised_batch_silently() {
        let (bytes, ends) = journal(6);
        let last_batch = ends[4];
        for at in 0..bytes.len() {
            for bit in [0, 6] {
                let mut damaged = bytes.clone();
                damaged[at] ^= 1 << bit;
                match left(&[&damaged], &SYNCED) {
                    Ok(left) => assert!(left == 6 || at >= last_batch, "byte {at}: {left} batches are left"),
                    Err(error) => assert_eq!(error.kind(), ErrorKind::Corrupt),
                }
            }
        }
    }

    #[test]
    fn a_torn_write_is_cut_off() {
        let (bytes, ends) = journal(6);
        for end in ends[4]..bytes.len() {
            assert_eq!(left(&[&bytes[..end]], &SYNCED).expect("is normal"), 5);
        }
        let mut torn = bytes.clone();
        torn[ends[2] + 20..ends[3]].fill(0);
        assert_eq!(left(&[&torn], &UNSYNCED).expect("is normal without synchronisation"), 3);
        assert_eq!(left(&[&torn], &SYNCED).expect_err("was on disk").kind(), ErrorKind::Corrupt);
    }

    #[test]
    fn every_journal_but_the_last_was_on_disk() {
        let (bytes, ends) = journal(6);
        let (first, second) = bytes.split_at(ends[3]);
        assert_eq!(left(&[first, second], &UNSYNCED).expect("is whole"), 6);
        let torn = &first[..ends[3] - 1];
        assert_eq!(left(&[torn, second], &UNSYNCED).expect_err("was on disk").kind(), ErrorKind::Corrupt);
        let lenient = StoreOptions { damage: DamagePolicy::Truncate, ..UNSYNCED };
        assert_eq!(left(&[torn, second], &lenient).expect("goes on"), 3, "later changes build on what is lost");
    }

    #[test]
    #[ignore = "long tier"]
    fn no_bytes_in_a_journal_crash_a_node() {
        Corpus::read("fjall_journal").fuzz(|bytes| {
            let (end, last) = whole_batches(bytes, &mut Vec::new());
            holds_later_batch(&bytes[end..], last);
        });
    }
}
