//! The trace format: [`TraceEncoder`] writes it, [`TraceReader`] reads it. docs/internals/trace-format.md defines it
//! for other programs.
//!
//! A file that ends in the middle of a chunk is valid up to its last whole entry. Damage elsewhere is an error.

use crate::operation::{OperationRecord, TraceItem, TracedOp};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};
use std::io::Read;
use std::time::{Duration, SystemTime};
use torchfs_core::{Error, ErrorKind, InodeId, IoContext, Result};
use torchfs_protocol::meta::Name;

/// The first bytes of every trace.
pub const MAGIC: [u8; 8] = *b"TFSTRACE";

const VERSION: u32 = 1;

/// Magic, version, checksum, and microseconds since 1970.
const HEADER_BYTES: usize = 24;

/// Length and checksum.
const CHUNK_HEADER_BYTES: usize = 8;

/// Size at which a chunk is closed.
const CHUNK_BYTES: usize = 64 * 1024;

/// Maximum size of a chunk. Its last entry may be the longest possible one, a name.
const CHUNK_BYTES_MAX: usize = CHUNK_BYTES + 1024;

const MARK: u8 = 0;
const NAME: u8 = 1;
const LOST: u8 = 2;
/// The type byte of an operation is its number plus this.
const FIRST_OP: u8 = 16;

/// Maximum number of names remembered, so that each is written once: some 20 MB. Beyond it, all are forgotten.
const NAMES_MAX: usize = 1 << 20;

/// Writes a trace.
#[derive(Debug)]
pub struct TraceEncoder {
    /// Finished chunks that were not taken yet.
    sealed: Vec<u8>,
    /// The content of the current chunk.
    chunk: Vec<u8>,
    last: u64,
    /// A hash of the last name written for each inode.
    names: HashMap<InodeId, u64>,
}

impl TraceEncoder {
    /// Creates a trace that begins at this time.
    pub fn new(began: SystemTime) -> TraceEncoder {
        let micros = began.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64);
        TraceEncoder { sealed: header(micros).to_vec(), chunk: Vec::new(), last: 0, names: HashMap::new() }
    }

    /// Adds an entry. A name is added only if it differs from the last one of its inode.
    pub fn add(&mut self, item: &TraceItem) {
        match item {
            TraceItem::Op(record) => self.add_op(record),
            TraceItem::Name { ino, parent, name } => self.add_name(*ino, *parent, name),
            TraceItem::Mark(time) => {
                let difference = self.difference(*time);
                self.put((MARK, difference));
            }
            TraceItem::Lost(count) => self.put((LOST, count)),
        }
        if self.chunk.len() >= CHUNK_BYTES {
            self.seal();
        }
    }

    /// Returns the bytes of the file since the last call.
    pub fn take(&mut self) -> Vec<u8> {
        self.seal();
        std::mem::take(&mut self.sealed)
    }

    fn add_op(&mut self, record: &OperationRecord) {
        let OperationRecord { op, began, took, thread, ino, handle, offset, len, result, errno } = *record;
        let difference = self.difference(began);
        self.put((FIRST_OP + op as u8, difference, nanos(took), thread, ino.0, handle, offset, len, result, errno));
    }

    fn add_name(&mut self, ino: InodeId, parent: InodeId, name: &Name) {
        let mut hasher = DefaultHasher::new();
        (parent, name).hash(&mut hasher);
        if self.names.len() >= NAMES_MAX {
            self.names.clear();
        }
        if self.names.insert(ino, hasher.finish()) == Some(hasher.finish()) {
            return;
        }
        self.put((NAME, ino.0, parent.0, name.as_bytes()));
    }

    /// The difference to the previous time. It is short and may be negative, because entries are in the order of their
    /// answers.
    fn difference(&mut self, time: Duration) -> i64 {
        let now = nanos(time);
        now.wrapping_sub(std::mem::replace(&mut self.last, now)).cast_signed()
    }

    /// Writes the fields of an entry. The format's numbers of variable length are those of postcard.
    fn put(&mut self, fields: impl Serialize) {
        // Numbers and bytes can always be written to memory.
        let _ = postcard::to_extend(&fields, &mut self.chunk);
    }

    fn seal(&mut self) {
        if !self.chunk.is_empty() {
            self.sealed.extend_from_slice(&(self.chunk.len() as u32).to_le_bytes());
            self.sealed.extend_from_slice(&crc32c::crc32c(&self.chunk).to_le_bytes());
            self.sealed.append(&mut self.chunk);
        }
    }
}

fn header(micros: u64) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&MAGIC);
    header[8..12].copy_from_slice(&VERSION.to_le_bytes());
    header[16..].copy_from_slice(&micros.to_le_bytes());
    let checksum = crc32c::crc32c(&header);
    header[12..16].copy_from_slice(&checksum.to_le_bytes());
    header
}

/// A duration in nanoseconds, limited to 584 years.
fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Reads a trace entry by entry, with the memory of one chunk.
#[derive(Debug)]
pub struct TraceReader<R> {
    source: R,
    began: SystemTime,
    chunk: Vec<u8>,
    at: usize,
    /// Where the next chunk begins in the file.
    offset: u64,
    last: u64,
    is_torn: bool,
}

impl<R: Read> TraceReader<R> {
    /// Reads the header.
    /// Fails with `InvalidInput` if the file is no trace, `Protocol` for another version of the format, and `Corrupt`
    /// for damage.
    pub fn new(mut source: R) -> Result<TraceReader<R>> {
        let mut bytes = Vec::new();
        source.by_ref().take(HEADER_BYTES as u64).read_to_end(&mut bytes).io(|| "read the trace")?;
        let micros = began(&bytes)?;
        let began = SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(micros));
        let began = began.ok_or_else(|| damaged(16, "the time is out of range"))?;
        let offset = HEADER_BYTES as u64;
        Ok(TraceReader { source, began, chunk: Vec::new(), at: 0, offset, last: 0, is_torn: false })
    }

    /// When the trace began.
    pub fn began(&self) -> SystemTime {
        self.began
    }

    /// Whether the end of the file is missing.
    pub fn is_torn(&self) -> bool {
        self.is_torn
    }

    /// Returns the next entry; `None` at the end. Fails with `Corrupt` for damage.
    #[expect(clippy::should_implement_trait, reason = "it fails, and must not be asked again then")]
    pub fn next(&mut self) -> Result<Option<TraceItem>> {
        if self.at == self.chunk.len() && !self.load()? {
            return Ok(None);
        }
        let mut cursor = Cursor { rest: &self.chunk[self.at..], last: self.last };
        match cursor.item() {
            Some(item) => {
                (self.at, self.last) = (self.chunk.len() - cursor.rest.len(), cursor.last);
                Ok(Some(item))
            }
            None if self.is_torn => {
                self.at = self.chunk.len();
                Ok(None)
            }
            None => Err(damaged(self.offset, "the previous chunk has an invalid entry")),
        }
    }

    /// Loads the next chunk. Returns whether there is one.
    fn load(&mut self) -> Result<bool> {
        if self.is_torn {
            return Ok(false);
        }
        let head = self.take(CHUNK_HEADER_BYTES)?;
        let (Some(length), Some(checksum)) = (u32_at(&head, 0), u32_at(&head, 4)) else {
            self.is_torn = !head.is_empty();
            return Ok(false);
        };
        // After a crash, a file may have grown without its content.
        if length == 0 {
            self.is_torn = true;
            return Ok(false);
        }
        if length as usize > CHUNK_BYTES_MAX {
            return Err(damaged(
                self.offset,
                &format!("a chunk of {length} bytes; at most {CHUNK_BYTES_MAX} are possible"),
            ));
        }
        self.chunk = self.take(length as usize)?;
        self.at = 0;
        self.is_torn = self.chunk.len() < length as usize;
        let actual = crc32c::crc32c(&self.chunk);
        if !self.is_torn && actual != checksum {
            return Err(damaged(self.offset, &format!("a chunk has checksum {actual:08x}, expected {checksum:08x}")));
        }
        self.offset += u64::from(length) + CHUNK_HEADER_BYTES as u64;
        Ok(!self.chunk.is_empty())
    }

    /// Reads this many bytes, or all that are left.
    fn take(&mut self, length: usize) -> Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length);
        self.source.by_ref().take(length as u64).read_to_end(&mut bytes).io(|| "read the trace")?;
        Ok(bytes)
    }
}

/// Checks the header and returns when the trace began.
fn began(bytes: &[u8]) -> Result<u64> {
    if bytes.get(..MAGIC.len()) != Some(&MAGIC) {
        let message = "this is no trace: `torchfs trace record MOUNTPOINT FILE` makes one";
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    if let Some(version) = u32_at(bytes, 8).filter(|&version| version != VERSION) {
        let message =
            format!("the trace has format {version}, this torchfs reads {VERSION}: use the torchfs that wrote it");
        return Err(Error::new(ErrorKind::Protocol, message));
    }
    let rest = bytes.get(16..HEADER_BYTES).and_then(|micros| Some(u64::from_le_bytes(micros.try_into().ok()?)));
    let Some(micros) = rest else { return Err(damaged(0, "the file ends before its first entry")) };
    if bytes != header(micros) {
        return Err(damaged(0, "the checksum of the header does not match"));
    }
    Ok(micros)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn damaged(offset: u64, what: &str) -> Error {
    Error::new(ErrorKind::Corrupt, format!("the trace is damaged at byte {offset}: {what}"))
}

/// Decodes entries from bytes. Returns `None` for incomplete or invalid ones.
struct Cursor<'a> {
    rest: &'a [u8],
    last: u64,
}

impl<'a> Cursor<'a> {
    fn item(&mut self) -> Option<TraceItem> {
        match self.take::<u8>()? {
            MARK => Some(TraceItem::Mark(self.time()?)),
            NAME => {
                let (ino, parent, name): (u64, u64, &[u8]) = self.take()?;
                Some(TraceItem::Name { ino: InodeId(ino), parent: InodeId(parent), name: Name::new(name).ok()? })
            }
            LOST => Some(TraceItem::Lost(self.take()?)),
            tag => {
                let (op, began) = (TracedOp::of_number(tag.checked_sub(FIRST_OP)?)?, self.time()?);
                let (took, thread, ino, handle, offset, len, result, errno) = self.take()?;
                let (took, ino) = (Duration::from_nanos(took), InodeId(ino));
                Some(TraceItem::Op(OperationRecord {
                    op,
                    began,
                    took,
                    thread,
                    ino,
                    handle,
                    offset,
                    len,
                    result,
                    errno,
                }))
            }
        }
    }

    fn take<T: Deserialize<'a>>(&mut self) -> Option<T> {
        let (fields, rest) = postcard::take_from_bytes(self.rest).ok()?;
        self.rest = rest;
        Some(fields)
    }

    fn time(&mut self) -> Option<Duration> {
        self.last = self.last.wrapping_add_signed(self.take()?);
        Some(Duration::from_nanos(self.last))
    }
}

#[cfg(test)]
#[path = "format_test.rs"]
mod tests;
