//! [`ControlInput`]: collects what a program writes to a file in `.torchfs`, until it is complete.

use crate::{Error, ErrorKind, IoContext, Result};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock};

/// Maximum bytes that are being written to one mount: an order of ten million paths of a hundred bytes.
const BYTES_MAX: usize = 1 << 30;

/// Every text may have this many bytes, however much others use. A request fits into it, so no user can block the
/// requests of others.
const TEXT_BYTES_MIN: usize = 64 << 10;

/// Maximum bytes of all texts of one ordinary user.
const USER_BYTES_MAX: usize = BYTES_MAX / 4;

/// Maximum bytes of an incomplete text in memory. The rest waits in a temporary file, so that a text that turns out to be
/// too large has not filled the memory.
const MEMORY_BYTES_MAX: usize = 16 << 20;

/// Limits the memory for the texts of one mount.
#[derive(Clone, Debug, Default)]
pub struct ByteBudget {
    /// Bytes in use, by user.
    used: Arc<Mutex<HashMap<u32, usize>>>,
}

/// A part of the budget. Dropping it releases the bytes.
#[derive(Debug, Default)]
pub struct ReservedBytes {
    bytes: usize,
    uid: u32,
    budget: ByteBudget,
}

impl ReservedBytes {
    /// Fails with `TooLarge` if the budget has fewer bytes left.
    fn add(&mut self, bytes: usize) -> Result<()> {
        let is_small = self.bytes.saturating_add(bytes) <= TEXT_BYTES_MIN;
        let mut used = self.budget.used.lock();
        let all: usize = used.values().sum();
        let own = used.entry(self.uid).or_default();
        let too_much = if self.uid != 0 && own.saturating_add(bytes) > USER_BYTES_MAX {
            Some(("you write", USER_BYTES_MAX))
        } else if all.saturating_add(bytes) > BYTES_MAX {
            Some(("all users write", BYTES_MAX))
        } else {
            None
        };
        if let Some((who, limit)) = too_much.filter(|_| !is_small) {
            let mib = limit >> 20;
            let message =
                format!("{who} more than {mib} MiB to .torchfs: name files by index, see docs/mount/schedule.md");
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        *own += bytes;
        self.bytes += bytes;
        Ok(())
    }
}

impl Drop for ReservedBytes {
    fn drop(&mut self) {
        let mut used = self.budget.used.lock();
        if let Entry::Occupied(mut own) = used.entry(self.uid) {
            *own.get_mut() -= self.bytes;
            if *own.get() == 0 {
                own.remove();
            }
        }
    }
}

/// A text that a program is writing.
#[derive(Debug, Default)]
pub struct ControlInput {
    /// The text, or its beginning if `overflow` has the rest.
    bytes: Vec<u8>,
    overflow: Option<OverflowFile>,
    /// The text with its overflow, once it was needed.
    whole: OnceLock<Result<Vec<u8>>>,
    reserved: ReservedBytes,
    /// Why a part is missing, if a write failed.
    failure: OnceLock<Error>,
}

/// A temporary file without a name.
#[derive(Debug)]
struct OverflowFile {
    file: File,
    bytes: usize,
    /// The CRC32C of what was written.
    checksum: u32,
}

impl OverflowFile {
    fn create() -> Option<Self> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = rustix::fs::open(std::env::temp_dir(), flags, Mode::RUSR | Mode::WUSR).ok()?;
        Some(OverflowFile { file: file.into(), bytes: 0, checksum: 0 })
    }

    /// Returns `beginning` and the content of the file.
    fn read_after(&self, beginning: &[u8]) -> Result<Vec<u8>> {
        let mut whole = vec![0; beginning.len() + self.bytes];
        let (first, rest) = whole.split_at_mut(beginning.len());
        first.copy_from_slice(beginning);
        self.file.read_exact_at(rest, 0).io(|| "read the temporary file of the text")?;
        if crc32c::crc32c(rest) != self.checksum {
            let message =
                format!("the disk of {} has damaged the text: write it again", std::env::temp_dir().display());
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        Ok(whole)
    }
}

impl ControlInput {
    /// Creates an empty text of a user.
    pub fn new(budget: &ByteBudget, uid: u32) -> Self {
        let reserved = ReservedBytes { bytes: 0, uid, budget: budget.clone() };
        ControlInput { reserved, ..ControlInput::default() }
    }

    /// Returns the text. Blocks the thread if the text is large.
    /// Fails if a write has failed, or the temporary file cannot be read.
    pub fn bytes(&self) -> Result<&[u8]> {
        match (self.failure.get(), &self.overflow) {
            (Some(failure), _) => Err(failure.clone()),
            (None, Some(overflow)) => {
                self.whole.get_or_init(|| overflow.read_after(&self.bytes)).as_deref().map_err(Error::clone)
            }
            (None, None) => Ok(&self.bytes),
        }
    }

    /// Whether no program has written to it or tried to.
    pub fn is_untouched(&self) -> bool {
        self.bytes.is_empty() && self.failure.get().is_none()
    }

    /// Records a failed write. The text is then invalid.
    pub fn fail(&self, error: &Error) {
        let message = format!("a part of the text could not be written, so none of it counts: {error}");
        self.failure.get_or_init(|| Error::new(error.kind(), message));
    }

    /// Appends to the text. `offset`, if given, must be its end. After a failure, the text is invalid.
    /// Fails with `InvalidInput` for another offset. It also fails with `TooLarge` if this user is writing more than
    /// 256 MiB, or all users together more than 1 GiB.
    pub fn write(&mut self, offset: Option<u64>, data: &[u8]) -> Result<()> {
        self.add(offset, data).inspect_err(|error| self.fail(error))
    }

    fn add(&mut self, offset: Option<u64>, data: &[u8]) -> Result<()> {
        if offset.is_some_and(|offset| offset != self.reserved.bytes as u64) {
            let message = "files in .torchfs must be written in order, without gaps";
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        self.reserved.add(data.len())?;
        self.whole.take();
        if self.bytes.len() <= MEMORY_BYTES_MAX && self.reserved.bytes > MEMORY_BYTES_MAX && !self.bytes.is_empty() {
            self.overflow = self.overflow.take().or_else(OverflowFile::create);
        }
        // Without a temporary directory, or if it is full, the text stays in memory.
        if let Some(overflow) = &mut self.overflow {
            if overflow.file.write_all_at(data, overflow.bytes as u64).is_ok() {
                overflow.bytes += data.len();
                overflow.checksum = crc32c::crc32c_append(overflow.checksum, data);
                return Ok(());
            }
            self.bytes = overflow.read_after(&self.bytes)?;
            self.overflow = None;
        }
        self.bytes.extend_from_slice(data);
        Ok(())
    }

    /// Returns the text and its part of the budget. Keep that part as long as the data made from the text.
    pub fn into_parts(self) -> Result<(Vec<u8>, ReservedBytes)> {
        match (self.failure.into_inner(), self.overflow) {
            (Some(failure), _) => Err(failure),
            (None, Some(overflow)) => Ok((overflow.read_after(&self.bytes)?, self.reserved)),
            (None, None) => Ok((self.bytes, self.reserved)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_written_in_one_go_and_share_their_room() {
        let budget = ByteBudget::default();
        let (mut one, mut two) = (ControlInput::new(&budget, 0), ControlInput::new(&budget, 0));
        one.write(Some(0), b"ab").expect("at its end");
        one.write(Some(2), b"c").expect("at its end");
        one.write(None, b"").expect("at its end");
        assert_eq!(one.bytes().expect("is whole"), b"abc");
        let mut cut = ControlInput::new(&budget, 0);
        assert_eq!(cut.write(Some(1), b"x").expect_err("not at its end").kind(), ErrorKind::InvalidInput);
        cut.write(Some(0), b"").expect("at its end");
        assert_eq!(cut.bytes().expect_err("a part is missing").kind(), ErrorKind::InvalidInput);
        assert!(!cut.is_untouched() && two.is_untouched());
        assert_eq!(cut.into_parts().expect_err("a part is missing").kind(), ErrorKind::InvalidInput);
        let large = vec![b'd'; TEXT_BYTES_MIN + 1];
        let mut rest = ReservedBytes { bytes: 0, uid: 0, budget: budget.clone() };
        rest.add(BYTES_MAX - 3 - TEXT_BYTES_MIN).expect("one byte less than the large text is left");
        assert_eq!(two.write(Some(0), &large).expect_err("there is no room").kind(), ErrorKind::TooLarge);
        let (text, reserved) = one.into_parts().expect("is whole");
        drop(text);
        assert_eq!(two.write(Some(0), &large).expect_err("it is still reserved").kind(), ErrorKind::TooLarge);
        drop(reserved);
        two.write(Some(0), &large).expect("there is room again");
        assert_eq!(budget.used.lock().values().sum::<usize>(), BYTES_MAX - 3 + 1);
    }

    /// Regression: requests failed for all users, root included, while one user wrote 1 GiB.
    #[test]
    fn a_request_fits_however_much_another_user_writes() {
        let budget = ByteBudget::default();
        let mut hog = ReservedBytes { bytes: 0, uid: 0, budget: budget.clone() };
        hog.add(BYTES_MAX).expect("takes all");
        let mut request = ControlInput::new(&budget, 1234);
        request.write(Some(0), b"pins").expect("fits");
        assert_eq!(request.bytes().expect("is whole"), b"pins");
    }

    #[test]
    fn an_ordinary_user_cannot_take_the_room_of_all() {
        let budget = ByteBudget::default();
        let of = |uid| ReservedBytes { bytes: 0, uid, budget: budget.clone() };
        let (mut one, mut again, mut other, mut root) = (of(1234), of(1234), of(1235), of(0));
        one.add(USER_BYTES_MAX).expect("as much as one may have");
        assert_eq!(again.add(TEXT_BYTES_MIN + 1).expect_err("in two texts").kind(), ErrorKind::TooLarge);
        other.add(USER_BYTES_MAX).expect("has room of its own");
        root.add(BYTES_MAX - 2 * USER_BYTES_MAX).expect("may have the rest");
        drop((one, again, other, root));
        assert!(budget.used.lock().is_empty());
    }

    #[test]
    fn a_large_text_waits_outside_the_memory() {
        let (mut input, mut expected) = (ControlInput::new(&ByteBudget::default(), 0), Vec::new());
        for piece in 0..40 {
            let piece = vec![piece; 1_000_001];
            input.write(Some(expected.len() as u64), &piece).expect("at its end");
            expected.extend(piece);
            assert!(input.bytes.len() <= MEMORY_BYTES_MAX);
            // A program may write more after fsync(2).
            assert!(expected.len() % 10 != 0 || input.bytes().expect("is whole") == expected);
        }
        // The file cannot be written any more, as on a full disk.
        let overflow = input.overflow.as_mut().expect("is used");
        let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&overflow.file));
        overflow.file = File::open(path).expect("opens for reading");
        input.write(None, b"end").expect("stays in memory");
        assert!(input.into_parts().expect("is whole").0 == [&expected[..], b"end"].concat());
    }
}
