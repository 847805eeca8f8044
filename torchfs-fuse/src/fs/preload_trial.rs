//! [`PreloadTrial`]: decides whether announced files are stored in the page cache before they are read.
//!
//! The kernel does not report reads of stored pages, so a stored file counts as read. That is true only for a program that reads
//! whole files. So some files are not stored, and their reads show what the program does.

/// Of so many files in a row, one is not stored. It is prime, so that it meets each file of a sample with several.
pub const WITNESS_INTERVAL: u32 = 31;

/// So many files of a length must be read whole before further ones are stored.
const FIRST_WITNESSES: i8 = 4;

/// After a file that was not, so many further ones.
const RETRIAL_WITNESSES: i8 = 32;

/// For each class of lengths, within a factor of four, the files in a row that were read whole.
#[derive(Debug, Default)]
pub struct PreloadTrial([i8; 32]);

impl PreloadTrial {
    /// Whether files of this length are known to be read whole.
    pub fn admits(&self, file_bytes: u64) -> bool {
        self.0[class_of(file_bytes)] >= FIRST_WITNESSES
    }

    /// The kernel has requested so many bytes of a file of which it had none. Returns whether that is the whole file.
    pub fn note_witness(&mut self, file_bytes: u64, read_bytes: u64) -> bool {
        let streak = &mut self.0[class_of(file_bytes)];
        let is_whole = is_read_whole(file_bytes, read_bytes);
        *streak = if is_whole { FIRST_WITNESSES.min(*streak + 1) } else { FIRST_WITNESSES - RETRIAL_WITNESSES };
        is_whole
    }
}

pub fn is_read_whole(file_bytes: u64, read_bytes: u64) -> bool {
    read_bytes >= file_bytes - file_bytes / 10
}

fn class_of(file_bytes: u64) -> usize {
    (file_bytes.max(1).ilog2() / 2) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lengths_that_are_read_whole_are_admitted_and_a_crop_ends_that_for_a_while() {
        let mut trial = PreloadTrial::default();
        for _ in 0..FIRST_WITNESSES {
            assert!(!trial.admits(100));
            trial.note_witness(100, 100);
            trial.note_witness(900_000, 50_000);
        }
        assert!(trial.admits(100) && !trial.admits(900_000));

        trial.note_witness(100, 0);
        for _ in 0..RETRIAL_WITNESSES {
            assert!(!trial.admits(100));
            trial.note_witness(100, 100);
        }
        assert!(trial.admits(100));
    }
}
