//! A list and a hash table in unnamed temporary files, for state that grows with the number of files.
//!
//! Nothing is synced, so a call normally only copies from or to the page cache.

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::marker::PhantomData;
use std::os::unix::fs::FileExt;
use torchfs_core::{Error, Result};

const BUCKETS_MIN: u64 = 1 << 16;

/// A record of a table begins with the hash of its key, the offset of the next record, and the length of its value.
const RECORD_HEAD_BYTES: usize = blake3::OUT_LEN + 16;

pub fn scratch_file() -> Result<File> {
    tempfile::tempfile().map_err(scratch_error)
}

pub fn scratch_error(error: io::Error) -> Error {
    Error::io(format!("use a temporary file in {} (TMPDIR)", std::env::temp_dir().display()), error)
}

fn encode(value: &(impl Serialize + ?Sized)) -> io::Result<Vec<u8>> {
    postcard::to_stdvec(value).map_err(io::Error::other)
}

/// A list that is written once, and then read any number of times.
#[derive(Debug)]
pub struct ScratchList<T> {
    file: BufWriter<File>,
    count: u64,
    items: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned> ScratchList<T> {
    pub fn new() -> Result<Self> {
        Ok(ScratchList { file: BufWriter::new(scratch_file()?), count: 0, items: PhantomData })
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn push(&mut self, item: &T) -> Result<()> {
        let bytes = encode(item).map_err(scratch_error)?;
        self.count += 1;
        self.file.write_all(&bytes.len().to_le_bytes()).map_err(scratch_error)?;
        self.file.write_all(&bytes).map_err(scratch_error)
    }

    pub fn read(&mut self) -> Result<ScratchItems<'_, T>> {
        self.file.rewind().map_err(scratch_error)?;
        Ok(ScratchItems { file: BufReader::new(self.file.get_ref()), remaining: self.count, items: PhantomData })
    }
}

/// Reads a [`ScratchList`] in order.
pub struct ScratchItems<'a, T> {
    file: BufReader<&'a File>,
    remaining: u64,
    items: PhantomData<T>,
}

impl<T: DeserializeOwned> ScratchItems<'_, T> {
    fn read_item(&mut self) -> io::Result<T> {
        let mut len = [0; size_of::<usize>()];
        self.file.read_exact(&mut len)?;
        let mut bytes = vec![0; usize::from_le_bytes(len)];
        self.file.read_exact(&mut bytes)?;
        postcard::from_bytes(&bytes).map_err(io::Error::other)
    }
}

impl<T: DeserializeOwned> Iterator for ScratchItems<'_, T> {
    type Item = Result<T>;

    fn next(&mut self) -> Option<Result<T>> {
        self.remaining = self.remaining.checked_sub(1)?;
        Some(self.read_item().map_err(scratch_error))
    }
}

/// A hash table with chaining. The file begins with the offset of each bucket's latest record.
#[derive(Debug)]
pub struct ScratchTable<K: ?Sized, V> {
    file: File,
    buckets: u64,
    record_bytes: Mutex<u64>,
    entries: PhantomData<fn(&K) -> V>,
}

impl<K: Serialize + ?Sized, V: Serialize + DeserializeOwned> ScratchTable<K, V> {
    /// More entries than expected only make it slower.
    pub fn new(expected_entries: u64) -> Result<Self> {
        let file = scratch_file()?;
        let buckets = expected_entries.max(BUCKETS_MIN);
        file.set_len(buckets * 8).map_err(scratch_error)?;
        Ok(ScratchTable { file, buckets, record_bytes: Mutex::new(0), entries: PhantomData })
    }

    /// Hides an earlier value of the key.
    pub fn insert(&self, key: &K, value: &V) -> Result<()> {
        self.append(key, value).map_err(scratch_error)
    }

    pub fn get(&self, key: &K) -> Result<Option<V>> {
        self.search(key).map_err(scratch_error)
    }

    pub fn contains(&self, key: &K) -> Result<bool> {
        Ok(self.get(key)?.is_some())
    }

    fn append(&self, key: &K, value: &V) -> io::Result<()> {
        let mut record_bytes = self.record_bytes.lock();
        let (hash, bucket) = self.locate(key)?;
        let next = self.first_record(bucket)?;
        let value = encode(value)?;
        let record = [&hash[..], &next.to_le_bytes(), &(value.len() as u64).to_le_bytes(), &value].concat();

        let offset = self.buckets * 8 + *record_bytes;
        self.file.write_all_at(&record, offset)?;
        *record_bytes += record.len() as u64;
        self.file.write_all_at(&offset.to_le_bytes(), bucket)
    }

    fn search(&self, key: &K) -> io::Result<Option<V>> {
        let record_bytes = self.record_bytes.lock();
        if *record_bytes == 0 {
            return Ok(None);
        }
        let (hash, bucket) = self.locate(key)?;
        let mut offset = self.first_record(bucket)?;
        while offset != 0 {
            let mut head = [0; RECORD_HEAD_BYTES];
            self.file.read_exact_at(&mut head, offset)?;
            if head.starts_with(&hash) {
                let mut value = vec![0; number_at(&head, hash.len() + 8) as usize];
                self.file.read_exact_at(&mut value, offset + head.len() as u64)?;
                return postcard::from_bytes(&value).map(Some).map_err(io::Error::other);
            }
            offset = number_at(&head, hash.len());
        }
        Ok(None)
    }

    /// The hash of a key, and the offset of its bucket.
    fn locate(&self, key: &K) -> io::Result<([u8; 32], u64)> {
        let hash: [u8; 32] = blake3::hash(&encode(key)?).into();
        Ok((hash, number_at(&hash, 0) % self.buckets * 8))
    }

    fn first_record(&self, bucket: u64) -> io::Result<u64> {
        let mut offset = [0; 8];
        self.file.read_exact_at(&mut offset, bucket)?;
        Ok(u64::from_le_bytes(offset))
    }
}

fn number_at(bytes: &[u8], start: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|index| bytes[start + index]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{Rng, SeedableRng, rngs::StdRng};
    use std::collections::HashMap;

    #[test]
    fn a_table_with_long_chains_equals_a_hash_map() {
        let table = ScratchTable::<u8, Vec<u8>> { buckets: 7, ..ScratchTable::new(0).unwrap() };
        let mut model = HashMap::new();
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..600 {
            let key = random.random();
            assert_eq!(table.get(&key).unwrap().as_ref(), model.get(&key));
            let value = vec![random.random(); random.random_range(0..200)];
            table.insert(&key, &value).unwrap();
            model.insert(key, value);
        }
    }
}
