//! [`ScratchBytes`]: bytes that are only appended. The latest are in memory, and the others in a temporary file.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Once;
use torchfs_core::{Error, Result};

const TAIL_BYTES_MAX: usize = 1 << 20;

/// What a cursor reads at a time if many items follow.
pub const READ_AHEAD_BYTES: usize = 8 << 10;

pub fn scratch_file() -> Result<File> {
    tempfile::tempfile().map_err(scratch_error)
}

pub fn scratch_error(error: io::Error) -> Error {
    Error::io(format!("use a temporary file in {} (TMPDIR)", std::env::temp_dir().display()), error)
}

/// Warns that a temporary file has failed, and that its items stay in memory. A process warns once.
pub fn warn_of_memory(error: &Error) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| tracing::warn!("{error}; memory now grows with the number of files"));
}

pub fn encode(item: &(impl Serialize + ?Sized)) -> Result<Vec<u8>> {
    postcard::to_vec(item).map_err(|error| scratch_error(io::Error::other(error)))
}

/// If the file cannot be written, further bytes stay in memory, and the process warns once.
#[derive(Debug, Default)]
pub struct ScratchBytes {
    file: Option<File>,
    file_bytes: u64,
    tail: Vec<u8>,
    has_failed: bool,
}

impl ScratchBytes {
    pub fn end(&self) -> u64 {
        self.file_bytes + self.tail.len() as u64
    }

    pub fn append(&mut self, bytes: &[u8]) {
        if self.tail.len() + bytes.len() > TAIL_BYTES_MAX {
            self.write_tail();
        }
        self.tail.extend_from_slice(bytes);
    }

    /// Appends an item for a [`ScratchCursor`].
    pub fn push(&mut self, item: &(impl Serialize + ?Sized)) -> Result<()> {
        let bytes = encode(item)?;
        let len = u32::try_from(bytes.len()).map_err(|error| scratch_error(io::Error::other(error)))?;
        self.append(&len.to_le_bytes());
        self.append(&bytes);
        Ok(())
    }

    /// Moves the latest bytes to the file too.
    pub fn free_memory(&mut self) {
        self.write_tail();
        self.tail.shrink_to_fit();
    }

    fn write_tail(&mut self) {
        if self.has_failed {
            return;
        }
        if let Err(error) = self.try_write_tail() {
            warn_of_memory(&error);
            self.has_failed = true;
        }
    }

    fn try_write_tail(&mut self) -> Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(scratch_file()?),
        };
        file.write_all_at(&self.tail, self.file_bytes).map_err(scratch_error)?;
        self.file_bytes += self.tail.len() as u64;
        self.tail.clear();
        Ok(())
    }

    /// Fills `room` with bytes that were appended.
    pub fn read_at(&self, room: &mut [u8], offset: u64) -> Result<()> {
        let file_bytes = self.file_bytes.saturating_sub(offset).min(room.len() as u64);
        let (from_file, from_tail) = room.split_at_mut(file_bytes as usize);
        if let Some(file) = &self.file {
            file.read_exact_at(from_file, offset).map_err(scratch_error)?;
        }
        let start = offset.saturating_sub(self.file_bytes) as usize;
        from_tail.copy_from_slice(&self.tail[start..][..from_tail.len()]);
        Ok(())
    }
}

/// A position in [`ScratchBytes`], with the bytes that follow it.
#[derive(Debug)]
pub struct ScratchCursor {
    /// The offset of the first byte behind the buffer.
    offset: u64,
    buffer: Vec<u8>,
    taken_bytes: usize,
    read_ahead_bytes: usize,
}

impl ScratchCursor {
    pub fn new(offset: u64, read_ahead_bytes: usize) -> Self {
        ScratchCursor { offset, buffer: Vec::new(), taken_bytes: 0, read_ahead_bytes }
    }

    pub fn position(&self) -> u64 {
        self.offset - (self.buffer.len() - self.taken_bytes) as u64
    }

    /// Reads what [`ScratchBytes::push`] has appended.
    pub fn item<T: DeserializeOwned>(&mut self, bytes: &ScratchBytes) -> Result<T> {
        let len = u32::from_le_bytes(self.array(bytes)?);
        postcard::from_bytes(self.take(bytes, len as usize)?).map_err(|error| scratch_error(io::Error::other(error)))
    }

    pub fn array<const N: usize>(&mut self, bytes: &ScratchBytes) -> Result<[u8; N]> {
        let mut array = [0; N];
        array.copy_from_slice(self.take(bytes, N)?);
        Ok(array)
    }

    fn take(&mut self, bytes: &ScratchBytes, len: usize) -> Result<&[u8]> {
        if self.taken_bytes + len > self.buffer.len() {
            let position = self.position();
            let left_bytes = bytes.end() - position;
            if left_bytes < len as u64 {
                return Err(scratch_error(io::ErrorKind::UnexpectedEof.into()));
            }
            let mut buffer = vec![0; left_bytes.min(len.max(self.read_ahead_bytes) as u64) as usize];
            bytes.read_at(&mut buffer, position)?;
            self.offset = position + buffer.len() as u64;
            self.buffer = buffer;
            self.taken_bytes = 0;
        }
        self.taken_bytes += len;
        Ok(&self.buffer[self.taken_bytes - len..self.taken_bytes])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rig_test::bytes;

    /// Appends three megabytes, and reads each item while more follow. Returns the most bytes that were in memory.
    fn append_and_read(mut scratch: ScratchBytes) -> usize {
        let item = |number: u64| bytes(number, (number * number % 20_011) as usize);
        let mut cursor = ScratchCursor::new(0, READ_AHEAD_BYTES);
        let mut memory_bytes = 0;
        for number in 0..600 {
            if number < 300 {
                scratch.push(&item(number)).unwrap();
                memory_bytes = memory_bytes.max(scratch.tail.len());
            }
            if number % 2 == 1 {
                assert_eq!(cursor.item::<Vec<u8>>(&scratch).unwrap(), item(number / 2));
            }
        }
        assert!(cursor.item::<Vec<u8>>(&scratch).is_err());
        memory_bytes
    }

    #[test]
    fn only_the_latest_bytes_are_in_memory() {
        assert!(append_and_read(ScratchBytes::default()) <= TAIL_BYTES_MAX);
    }

    #[test]
    fn a_full_disk_loses_nothing() {
        let full = File::options().read(true).write(true).open("/dev/full").unwrap();
        assert!(append_and_read(ScratchBytes { file: Some(full), ..ScratchBytes::default() }) > 2 * TAIL_BYTES_MAX);
    }
}
