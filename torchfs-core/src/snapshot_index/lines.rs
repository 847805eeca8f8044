//! [`LineSplitter`]: finds the records of a text file. The Python package has the same rule, and `line_vectors.json` tests both.
//!
//! A record is a line without its line end and without a byte order mark. A line of spaces and tabs is none.

use crate::error::{Error, ErrorKind, Result};
use std::io::BufRead;
use torchfs_protocol::integrity::FileHash;

/// The files that a directory stands for. An index has the lines of all of them.
pub(crate) const LINE_SUFFIXES: [&str; 2] = [".jsonl", ".ndjson"];

/// Small files with these are captions and settings.
const LARGE_TEXT_SUFFIXES: [&str; 2] = [".json", ".txt"];
const LARGE_TEXT_BYTES: u64 = 1 << 20;

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

const COMPRESSIONS: [(&[u8], &str); 7] = [
    (b"\x1f\x8b", "gzip"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"\x50\x2a\x4d\x18", "zstd"),
    (b"BZh91AY&SY", "bzip2"),
    (b"\xfd7zXZ", "xz"),
    (b"\x04\x22\x4d\x18", "lz4"),
    (b"PK\x03\x04", "zip"),
];

/// One record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TextLine {
    pub offset: u64,
    pub len: u32,
    /// As an editor counts.
    pub number: u32,
}

impl TextLine {
    /// All rows have one size, so the head needs nothing to find one.
    pub const ROW_BYTES: u64 = 16;

    pub(crate) fn encode(self) -> [u8; 16] {
        (u128::from(self.offset) | u128::from(self.len) << 64 | u128::from(self.number) << 96).to_le_bytes()
    }

    pub(crate) fn decode(row: [u8; 16]) -> TextLine {
        let row = u128::from_le_bytes(row);
        TextLine { offset: row as u64, len: (row >> 64) as u32, number: (row >> 96) as u32 }
    }
}

/// A line or a member of an archive, with its hash if an index has one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HashedRecord {
    pub line: TextLine,
    /// Zeros for none, because an option would take eight more bytes.
    hash: FileHash,
}

impl HashedRecord {
    /// The row of a line, followed by its hash.
    pub const ROW_BYTES: u64 = 32;

    pub fn new(line: TextLine, hash: Option<FileHash>) -> Self {
        HashedRecord { line, hash: hash.unwrap_or_default() }
    }

    pub fn hash(self) -> Option<FileHash> {
        self.hash.if_known()
    }

    pub(super) fn encode(self) -> [[u8; 16]; 2] {
        [self.line.encode(), self.hash.0]
    }

    /// Takes a row with or without a hash.
    pub fn decode(row: &[u8]) -> Self {
        let (fields, _) = row.as_chunks();
        HashedRecord::new(TextLine::decode(fields[0]), fields.get(1).copied().map(FileHash))
    }
}

/// Whether an index should have the lines of a file.
pub(crate) fn is_indexed_text(path: &[u8], size: u64) -> bool {
    let has = |suffix: &&str| path[path.len().saturating_sub(suffix.len())..].eq_ignore_ascii_case(suffix.as_bytes());
    LINE_SUFFIXES.iter().any(has) || (size >= LARGE_TEXT_BYTES && LARGE_TEXT_SUFFIXES.iter().any(has))
}

/// Takes the bytes of a file in any pieces. Its fields are offsets in the file, except for `number` and `mark_bytes`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LineSplitter {
    position: u64,
    start: u64,
    /// Behind the last byte that is no line end, and behind the last one that is not blank either.
    end: u64,
    text_end: u64,
    /// The bytes of a byte order mark with which the line begins.
    mark_bytes: usize,
    number: u32,
}

impl LineSplitter {
    /// Returns the lines that end in these bytes. A line feed ends the last line of a file.
    /// Fails with `InvalidInput` if the file is no text, or a line has 4 GiB.
    pub fn split(&mut self, mut bytes: &[u8]) -> Result<Vec<TextLine>> {
        if self.position == 0 {
            check_start(bytes)?;
        }
        let mut lines = Vec::new();
        while !bytes.is_empty() {
            let rest = bytes;
            let piece = &rest[..bytes.skip_until(b'\n').expect("a slice does not fail")];
            if self.position - self.start == self.mark_bytes as u64 {
                self.mark_bytes +=
                    piece.iter().zip(&BYTE_ORDER_MARK[self.mark_bytes..]).take_while(|(a, b)| a == b).count();
            }
            let behind =
                |skipped: &[u8]| Some(self.position + 1 + piece.iter().rposition(|it| !skipped.contains(it))? as u64);
            (self.end, self.text_end) =
                (behind(b"\r\n").unwrap_or(self.end), behind(b" \t\r\n").unwrap_or(self.text_end));
            self.position += piece.len() as u64;
            if piece.ends_with(b"\n") {
                let offset =
                    self.start + if self.mark_bytes == BYTE_ORDER_MARK.len() { self.mark_bytes as u64 } else { 0 };
                (self.start, self.mark_bytes, self.number) = (self.position, 0, self.number.saturating_add(1));
                if self.text_end > offset {
                    let too_long =
                        |_| Error::new(ErrorKind::InvalidInput, format!("line {} has 4 GiB or more", self.number));
                    lines.push(TextLine {
                        offset,
                        len: (self.end - offset).try_into().map_err(too_long)?,
                        number: self.number,
                    });
                }
            }
        }
        Ok(lines)
    }
}

fn check_start(start: &[u8]) -> Result<()> {
    let reason = if let Some((_, name)) = COMPRESSIONS.iter().find(|(signature, _)| start.starts_with(signature)) {
        format!("it is compressed with {name}, so store it decompressed with `torchfs unpack DIR NEWDIR`")
    } else if start.starts_with(b"\xff\xfe") || start.starts_with(b"\xfe\xff") {
        "it is in UTF-16: convert it with `iconv -f UTF-16 -t UTF-8`".to_owned()
    } else if start.starts_with(b"version https://git-lfs") {
        "it is a pointer of Git LFS, without the data".to_owned()
    } else if start.iter().take(512).any(|&byte| byte == 0) {
        "it is binary, and no text".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::InvalidInput, reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_gives_the_vectors_that_python_checks_too_in_pieces_of_any_size() {
        let vectors: Vec<(String, Vec<(u32, String)>)> =
            serde_json::from_str(include_str!("line_vectors.json")).unwrap();
        assert!(vectors.len() > 5);
        for ((text, expected), size) in vectors.iter().flat_map(|it| [1, 2, 3, 100].map(|size| (it, size))) {
            let (mut splitter, pieces) = (LineSplitter::default(), text.as_bytes().chunks(size).chain([&b"\n"[..]]));
            let lines = pieces.flat_map(|piece| splitter.split(piece).unwrap()).map(|it| TextLine::decode(it.encode()));
            let found: Vec<_> =
                lines.map(|it| (it.number, text[it.offset as usize..][..it.len as usize].to_owned())).collect();
            assert_eq!(found, *expected, "{text:?} in pieces of {size}");
        }
    }
}
