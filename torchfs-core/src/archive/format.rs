//! [`ArchiveFormat`]: what the first bytes of a file say. Formats that cannot be read are refused by their names.

use super::tar_records::BLOCK_BYTES;
use crate::{Error, ErrorKind};
use std::io;
use std::ops::Range;

/// The bytes of a tar header that hold its checksum. They count as spaces.
const CHECKSUM_FIELD: Range<usize> = 148..156;

/// The first bytes of formats that other programs unpack.
const OTHER_FORMATS: [(&[u8], &str); 11] = [
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive"),
    (b"Rar!\x1a\x07", "a RAR archive"),
    (b"\x04\x22\x4d\x18", "compressed with lz4"),
    (b"\x02\x21\x4c\x18", "compressed with lz4"),
    (b"\x1f\x9d", "compressed with compress (.Z)"),
    (b"LZIP", "compressed with lzip"),
    (b"\x89LZO", "compressed with lzop"),
    (b"07070", "a cpio archive"),
    (b"!<arch>\n", "an ar archive or Debian package"),
    (b"MSCF", "a cabinet archive"),
    (b"hsqs", "a SquashFS image"),
];

/// The format of an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchiveFormat {
    Tar,
    Zip,
    Gzip,
    Zstd,
    Bzip2,
    Xz,
    /// With the words for it.
    Unsupported(&'static str),
    /// Its end may still be that of a zip archive.
    Unknown,
}

impl ArchiveFormat {
    /// `start` is the first block of a file.
    pub fn of(start: &[u8]) -> Self {
        match start {
            // A tar archive begins with a name, which may look like any of the others.
            _ if is_tar_header(start) || start == [0; BLOCK_BYTES as usize] => ArchiveFormat::Tar,
            [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..] | [b'P', b'K', 7, 8, ..] => ArchiveFormat::Zip,
            [0x1f, 0x8b, ..] => ArchiveFormat::Gzip,
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => ArchiveFormat::Zstd,
            [b'B', b'Z', b'h', b'1'..=b'9', ..] => ArchiveFormat::Bzip2,
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => ArchiveFormat::Xz,
            _ if is_lzma(start) => ArchiveFormat::Unsupported("compressed with lzma"),
            _ => (OTHER_FORMATS.iter().find(|(magic, _)| start.starts_with(magic)))
                .map_or(ArchiveFormat::Unknown, |(_, words)| ArchiveFormat::Unsupported(words)),
        }
    }

    /// Whether a further stream of this format may begin with these bytes, however few they are.
    pub fn may_begin_with(self, bytes: &[u8]) -> bool {
        let magics: [&[u8]; 5] = [b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18", b"BZh9", b"\xfd7zXZ\0"];
        magics.into_iter().any(|magic| {
            let known = bytes.len().min(magic.len());
            ArchiveFormat::of(&[&bytes[..known], &magic[known..]].concat()) == self
        })
    }

    pub fn is_compressed_stream(self) -> bool {
        matches!(self, ArchiveFormat::Gzip | ArchiveFormat::Zstd | ArchiveFormat::Bzip2 | ArchiveFormat::Xz)
    }
}

/// The format has no signature. It begins with its parameters, the sizes of dictionary and content, and a zero.
fn is_lzma(start: &[u8]) -> bool {
    let &[0..225, a, b, c, d, _, _, _, _, _, high, higher, highest, 0, ..] = start else { return false };
    let dictionary_bytes = u32::from_le_bytes([a, b, c, d]);
    let is_round = dictionary_bytes.count_ones() <= 2 || dictionary_bytes.is_multiple_of(1 << 16);
    dictionary_bytes >= 4096 && is_round && matches!([high, higher, highest], [0, 0, 0] | [0xff, 0xff, 0xff])
}

/// The error for bytes behind intact members. They may be a damaged further archive, so they are not ignored.
pub fn other_data(behind: &str) -> io::Error {
    let message = format!("its members so far are intact, but other data follows the end of {behind}");
    io::Error::other(Error::new(ErrorKind::Corrupt, message))
}

/// Says why `start`, the first block after any decompression, is not that of a tar archive.
pub fn refusal(start: &[u8]) -> io::Error {
    let unsupported = |what| format!("is {what}, which is not supported; unpack it with another program");
    let text = start.trim_ascii_start().to_ascii_lowercase();
    let (kind, message) = match ArchiveFormat::of(start) {
        ArchiveFormat::Unsupported(what) => (ErrorKind::Unsupported, unsupported(what)),
        ArchiveFormat::Zip => (ErrorKind::Unsupported, unsupported("a zip archive in a compressed stream")),
        format if format.is_compressed_stream() => (ErrorKind::Unsupported, unsupported("compressed twice")),
        _ => {
            let message = match () {
                () if start.is_empty() => "is empty, and so not an archive",
                () if text.starts_with(b"<!doctype html") || text.starts_with(b"<html") => {
                    "is a web page, not an archive; its download may need a login"
                }
                () if text.starts_with(b"version https://git-lfs") => {
                    "is a pointer of Git LFS, not an archive; `git lfs pull` fetches the archive"
                }
                () => {
                    "is not a zip archive, nor a tar archive (plain or with gzip, zstd, bzip2 or xz); \
                       `unpack --decompress` takes other compressed files"
                }
            };
            (ErrorKind::InvalidInput, message.to_owned())
        }
    };
    io::Error::other(Error::new(kind, message))
}

/// Whether a block has the checksum of a tar header. Old programs added its bytes with a sign.
pub fn is_tar_header(block: &[u8]) -> bool {
    let sum = |value: fn(&u8) -> i64| {
        let all: i64 = block.iter().map(value).sum();
        all - block[CHECKSUM_FIELD].iter().map(|byte| value(byte) - i64::from(b' ')).sum::<i64>()
    };
    let is_right = |stored: i64| stored == sum(|&byte| byte.into()) || stored == sum(|&byte| (byte as i8).into());
    block.len() as u64 == BLOCK_BYTES
        && tar::Header::from_byte_slice(block).cksum().is_ok_and(|sum| is_right(sum.into()))
}
