//! [`Spool`]: a queue of blocks in a file without a name, which exists as long as its handle.
//!
//! A block is `length:u64 crc32c:u32 bytes`, big-endian. Only the process that wrote it reads it.

use crate::error::{Error, ErrorKind, IoContext, Result};
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const HEADER_BYTES: usize = 12;

/// Blocks that are read in the order in which they were written.
#[derive(Debug)]
pub struct Spool {
    file: File,
    directory: PathBuf,
    /// The offsets of the first block that is not read yet, and of the end.
    next: u64,
    end: u64,
}

impl Spool {
    /// Creates an empty one, with its file in `directory`.
    pub fn create(directory: &Path) -> Result<Spool> {
        // The start of a metadata node removes leftovers with this extension.
        let path = directory.join(format!("{:016x}.tmp", rand::random::<u64>()));
        let what = || format!("make the temporary file {}", path.display());
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path).io(what)?;
        std::fs::remove_file(&path).io(what)?;
        Ok(Spool { file, directory: directory.to_owned(), next: 0, end: 0 })
    }

    /// Appends a block.
    pub fn push(&mut self, block: &[u8]) -> Result<()> {
        let bytes = [&(block.len() as u64).to_be_bytes()[..], &crc32c::crc32c(block).to_be_bytes(), block].concat();
        let what = || format!("write a temporary file in {}", self.directory.display());
        self.file.write_all_at(&bytes, self.end).io(what)?;
        self.end += bytes.len() as u64;
        Ok(())
    }

    /// Removes the oldest block.
    pub fn pop(&mut self) -> Result<Option<Vec<u8>>> {
        let mut next = self.next;
        let block = self.read_block(&mut next)?;
        self.next = next;
        Ok(block)
    }

    /// Reads the block at `offset`, and moves `offset` behind it. The first block is at 0.
    pub(crate) fn read_block(&self, offset: &mut u64) -> Result<Option<Vec<u8>>> {
        if *offset == self.end {
            return Ok(None);
        }
        let what = || format!("read a temporary file in {}", self.directory.display());
        let damaged = || Error::new(ErrorKind::Corrupt, format!("{}: it is damaged; check the disk", what()));
        let mut header = [0; HEADER_BYTES];
        let start = *offset + HEADER_BYTES as u64;
        self.file.read_exact_at(&mut header, *offset).io(what)?;
        let [length @ .., a, b, c, d] = header;
        let length = u64::from_be_bytes(length);
        if length > self.end - start {
            return Err(damaged());
        }
        let mut block = vec![0; length as usize];
        self.file.read_exact_at(&mut block, start).io(what)?;
        if crc32c::crc32c(&block) != u32::from_be_bytes([a, b, c, d]) {
            return Err(damaged());
        }
        *offset = start + length;
        Ok(Some(block))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_come_back_in_order_or_as_an_error() {
        let directory = tempfile::tempdir().expect("directory");
        for damaged_at in 0..HEADER_BYTES as u64 + 3 {
            let mut spool = Spool::create(directory.path()).expect("creates");
            assert_eq!(std::fs::read_dir(directory.path()).expect("lists").count(), 0);
            [b"one", b"two"].iter().for_each(|block| spool.push(*block).expect("writes"));
            assert_eq!(spool.pop().expect("reads"), Some(b"one".to_vec()));
            assert_eq!(spool.pop().expect("reads"), Some(b"two".to_vec()));
            assert_eq!(spool.pop().expect("reads"), None);
            spool.push(b"six").expect("writes");
            spool.file.write_all_at(&[0x55], spool.next + damaged_at).expect("writes");
            assert_eq!(spool.pop().expect_err("is damaged").kind(), ErrorKind::Corrupt);
        }
    }
}
