//! [`StoredArray`]: where the numbers in a file are, by its first bytes. It knows `.npy`, and the headers of llm.c and Megatron.
//! Python has the same rules in `array_records.py`, because it also reads local files.

use super::invalid;
use crate::archive::format::is_tar_header;
use crate::error::{Error, ErrorKind, Result};
use std::collections::BTreeSet;

/// The header of an array with 64 dimensions is shorter.
pub(super) const START_LEN: u32 = 2048;

const LLMC_HEADER_LEN: u64 = 1024;
pub(super) const NPY_MAGIC: &[u8] = b"\x93NUMPY";
const MEGATRON_MAGIC: &[u8] = b"MMIDIDX\0\0";

/// Each signature is long enough that raw tokens do not begin with it by chance.
const PACKED_FORMATS: [(&[u8], &str); 10] = [
    (b"PK\x03\x04", "a zip archive, as numpy.savez and torch.save write it"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd"),
    (b"\x50\x2a\x4d\x18", "compressed with zstd or lz4"),
    (b"\xfd7zXZ\0", "compressed with xz"),
    (b"\x04\x22\x4d\x18", "compressed with lz4"),
    (b"\x02\x21\x4c\x18", "compressed with lz4"),
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive"),
    (b"Rar!\x1a\x07", "a RAR archive"),
    (b"\0\x05\x16\x07\0\x02\0\0", "a file of attributes from macOS"),
    (b"version https://git-lfs", "a pointer of Git LFS, without the data"),
];

const FORMATS_WITH_HEADER: [(&[u8], &str); 7] = [
    (b"\x80\x02\x8a\x0a\x6c\xfc\x9c\x46", "a pickle"),
    (b"\x89HDF\r\n\x1a\n", "in the format HDF5"),
    (b"PAR1\x15", "in the format Parquet"),
    (b"ARROW1\0\0", "in the format Arrow"),
    (MEGATRON_MAGIC, "an index of Megatron, whose tokens are in the .bin file"),
    (b"<!doctype html", "a web page"),
    (b"<html", "a web page"),
];

/// A type of NumPy without fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ElementType {
    /// As `numpy.dtype.str`, such as `<u2`.
    pub text: String,
    kind: char,
    pub bytes: u64,
}

impl ElementType {
    /// Takes `uint16`, `u2` and `<u2`.
    pub fn parse(name: &str) -> Result<ElementType> {
        let parse = || {
            let bare = name.trim_start_matches(['<', '>', '|', '=']);
            let (letters, rest) = bare.split_at(bare.find(|letter: char| letter.is_ascii_digit())?);
            // A time has its unit in brackets.
            let number: u32 = rest.split('[').next()?.parse().ok()?;
            let kind = letters.chars().next()?;
            let (bytes, size) = match letters {
                "uint" | "int" | "float" if number.is_multiple_of(8) => (number / 8, (number / 8).to_string()),
                "u" | "i" if number > 8 => return None,
                "u" | "i" | "f" | "c" | "b" | "S" | "V" | "m" | "M" => (number, rest.to_owned()),
                "U" => (number.checked_mul(4)?, rest.to_owned()),
                _ => return None,
            };
            let order = match kind {
                'S' | 'V' => '|',
                _ if bytes == 1 => '|',
                _ if name.starts_with('>') => '>',
                _ => '<',
            };
            Some(ElementType { text: format!("{order}{kind}{size}"), kind, bytes: bytes.into() })
        };
        parse().ok_or_else(|| invalid(format!("'{name}' is no NumPy type of fixed size, such as 'uint16' or 'int32'")))
    }

    pub fn is_integer(&self) -> bool {
        matches!(self.kind, 'u' | 'i') && matches!(self.bytes, 1 | 2 | 4 | 8)
    }

    /// Whether tokens of the `stored` type have the same values in this one. No token is negative, or reaches 2^31.
    pub fn can_read(&self, stored: &ElementType) -> bool {
        let differs_in_sign = self.text.replace('i', "u") == stored.text.replace('i', "u");
        self == stored || (differs_in_sign && (self.kind == 'u' || self.bytes >= 4))
    }

    /// The value of one integer.
    pub fn decode(&self, bytes: &[u8]) -> i128 {
        let add = |value: i128, byte: &u8| value << 8 | i128::from(*byte);
        let value = if self.text.starts_with('>') { bytes.iter().fold(0, add) } else { bytes.iter().rfold(0, add) };
        let unused_bits = 128 - 8 * bytes.len();
        if self.kind == 'i' { value << unused_bits >> unused_bits } else { value }
    }

    /// From the start of Megatron's `.idx` file. fairseq has added the last two types.
    pub fn of_megatron(start: &[u8]) -> Option<ElementType> {
        let code = start.strip_prefix(MEGATRON_MAGIC)?.strip_prefix(&1u64.to_le_bytes())?.first()?;
        let name =
            ["u1", "i1", "i2", "i4", "i8", "f8", "f4", "u2", "u4", "u8"].get(usize::from(code.checked_sub(1)?))?;
        ElementType::parse(name).ok()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ArrayType {
    pub element: ElementType,
    pub shape: Vec<usize>,
}

impl ArrayType {
    pub fn bytes(&self) -> u64 {
        self.shape.iter().fold(self.element.bytes, |bytes, &len| bytes.saturating_mul(len as u64))
    }
}

pub(super) struct StoredArray {
    pub offset: u64,
    pub array: ArrayType,
}

impl StoredArray {
    /// `None` for another format.
    pub fn of_npy(start: &[u8], size: u64) -> Result<Option<StoredArray>> {
        let damaged = || invalid("its .npy header is damaged or of an unknown version");
        let (len, rest) = match start.strip_prefix(NPY_MAGIC) {
            None => return Ok(None),
            Some([1, _, a, b, rest @ ..]) => (u32::from_le_bytes([*a, *b, 0, 0]), rest),
            Some([2 | 3, _, a, b, c, d, rest @ ..]) => (u32::from_le_bytes([*a, *b, *c, *d]), rest),
            Some(_) => return Err(damaged()),
        };
        let offset = (start.len() - rest.len()) as u64 + u64::from(len);
        let text = String::from_utf8_lossy(&rest[..rest.len().min(len as usize)]).replace('"', "'").replace(' ', "");
        let between = |before: &str, end: char| Some(text.split_once(before)?.1.split_once(end)?.0);
        if text.contains("'descr':[") || text.contains("'descr':'|O") {
            return Err(Error::new(ErrorKind::Unsupported, "its array has fields or pickled objects"));
        }

        let element = ElementType::parse(between("'descr':'", '\'').ok_or_else(damaged)?)?;
        let lengths = between("'shape':(", ')').ok_or_else(damaged)?.split_terminator(',');
        // Python 2 wrote `6L`.
        let shape: Vec<usize> =
            lengths.map(|it| it.trim_end_matches('L').parse().map_err(|_| damaged())).collect::<Result<_>>()?;
        if !text.contains("'fortran_order':False") && shape.iter().filter(|&&len| len > 1).count() > 1 {
            return Err(invalid(
                "it is in Fortran order, so its rows are not contiguous: save numpy.ascontiguousarray(array)",
            ));
        }
        let array = ArrayType { element, shape };
        let needed = offset.saturating_add(array.bytes());
        if size < needed {
            return Err(invalid(format!("it has {size} bytes, and its array needs {needed}")));
        }
        Ok(Some(StoredArray { offset, array }))
    }

    /// `None` for another format. The header begins with a magic, a version and the number of tokens.
    pub fn of_llmc(start: &[u8], size: u64) -> Result<Option<StoredArray>> {
        let [magic, version, tokens, ..] = start.as_chunks().0 else { return Ok(None) };
        let tokens = u64::from(u32::from_le_bytes(*tokens));
        let name = match [*magic, *version].map(u32::from_le_bytes) {
            // A writer may have kept the magic for wider tokens.
            [20240520, 1] if tokens > 0 && size == LLMC_HEADER_LEN + 4 * tokens => "u4",
            [20240520, 1] => "u2",
            [20240801, 7] => "u4",
            _ => return Ok(None),
        };
        let array = ArrayType { element: ElementType::parse(name)?, shape: vec![tokens as usize] };
        let needed = LLMC_HEADER_LEN + array.bytes();
        if size != needed {
            return Err(invalid(format!("it has {size} bytes, and its header of llm.c describes {needed}")));
        }
        Ok(Some(StoredArray { offset: LLMC_HEADER_LEN, array }))
    }
}

/// Whether a file begins with UTF-8 that has no control characters. Tokens of several bytes have small high ones.
pub(super) fn is_text(start: &[u8]) -> bool {
    let start = &start[..start.len().min(512)];
    // The last character may be cut.
    let is_utf8 = str::from_utf8(start).err().is_none_or(|error| error.error_len().is_none());
    let letters = BTreeSet::from_iter(start.utf8_chunks().flat_map(|chunk| chunk.valid().chars()));
    is_utf8 && letters.len() >= 8 && !letters.iter().any(|letter| matches!(letter, '\0'..='\x08' | '\x0e'..='\x1f'))
}

/// What a file is, if no offset leads to raw tokens in it.
pub(super) fn packed_format(start: &[u8]) -> Option<&'static str> {
    match start {
        [0x1f, 0x8b, 8, 0..32, _, _, _, _, 0 | 2 | 4, 0..20 | 0xff, ..] => Some("compressed with gzip"),
        [b'B', b'Z', b'h', _, rest @ ..] if rest.starts_with(b"1AY&SY") => Some("compressed with bzip2"),
        _ => PACKED_FORMATS.iter().find(|(magic, _)| start.starts_with(magic)).map(|(_, name)| *name),
    }
}

/// What a file is, if it begins with the header of another format.
pub(super) fn header_format(start: &[u8]) -> Option<&'static str> {
    let has = |magic: &[u8]| start.get(..magic.len()).is_some_and(|own| own.eq_ignore_ascii_case(magic));
    match start {
        [0x80, 4 | 5, 0x95, _, _, _, 0, 0, 0, 0, 0, ..] | [0x80, 2 | 3, b']' | b'}', b'q', 0 | 1, ..] => {
            Some("a pickle")
        }
        [0x80, 2 | 3, rest @ ..] if rest.starts_with(b"cnumpy") => Some("a pickle"),
        [_, _, _, _, 0, 0, 0, 0, b'{', b'"', ..] => Some("in the format safetensors"),
        _ if start.get(..512).is_some_and(is_tar_header) => Some("a tar archive"),
        _ => FORMATS_WITH_HEADER.iter().find(|(magic, _)| has(magic)).map(|(_, name)| *name),
    }
}
