//! [`TokenLayout`]: how a file of tokens is cut into sequences.

use super::array_format::{ArrayType, ElementType, StoredArray, header_format, is_text, packed_format};
use super::invalid;
use crate::error::Result;
use std::sync::Arc;

/// How [`Source::tokens`](super::Source::tokens) cuts files into sequences.
#[derive(Clone, Debug)]
#[must_use]
pub struct TokenLayout {
    length: usize,
    stride: usize,
    dtype: Option<String>,
    header_bytes: u64,
}

/// Arrays of one type at equal distances in a file.
#[derive(Debug)]
pub(super) struct StridedArrays {
    pub offset: u64,
    pub stride: u64,
    pub count: u64,
    pub array: Arc<ArrayType>,
}

impl TokenLayout {
    /// Consecutive sequences of so many tokens.
    pub fn new(length: usize) -> TokenLayout {
        TokenLayout { length, stride: length, dtype: None, header_bytes: 0 }
    }

    /// The tokens from the start of one sequence to the next. For inputs and shifted targets, use one less than the length.
    pub fn stride(self, tokens: usize) -> TokenLayout {
        TokenLayout { stride: tokens, ..self }
    }

    /// The type of a token as NumPy names it, such as `uint16`. Only raw files need it: a `.npy` file, a header of llm.c, or
    /// Megatron's `.idx` beside a file has the type.
    pub fn dtype(self, name: impl Into<String>) -> TokenLayout {
        TokenLayout { dtype: Some(name.into()), ..self }
    }

    /// What precedes the tokens in each file that is not in the format `.npy`. The header of llm.c is recognized.
    pub fn header_bytes(self, bytes: u64) -> TokenLayout {
        TokenLayout { header_bytes: bytes, ..self }
    }

    /// The sequences of a file that begins with `start`. `indexed` is the type in its `.idx` file.
    pub(super) fn sequences(&self, start: &[u8], size: u64, indexed: Option<ElementType>) -> Result<StridedArrays> {
        if self.length == 0 || self.stride == 0 {
            return Err(invalid(format!("length and stride are at least 1, not {} and {}", self.length, self.stride)));
        }
        let (bytes, stored) = if let Some(StoredArray { offset, array }) = StoredArray::of_npy(start, size)? {
            (offset..offset + array.bytes(), Some(array.element))
        } else if let Some(StoredArray { offset, array }) = StoredArray::of_llmc(start, size)? {
            if (1..offset).contains(&self.header_bytes) {
                return Err(invalid(format!("it has a header of llm.c with {offset} bytes: omit header_bytes")));
            }
            (offset.max(self.header_bytes)..size, Some(array.element))
        } else if let Some(other) = packed_format(start).or(header_format(start).filter(|_| self.header_bytes == 0)) {
            return Err(invalid(format!("it is {other}: tokens must be raw, or in the format .npy")));
        } else {
            (self.header_bytes..size, indexed)
        };

        let is_raw = stored.is_none() && self.header_bytes == 0;
        let element = self.element(stored)?;
        if is_raw && element.bytes > 1 && is_text(start) {
            let advice = "Source::lines reads its lines, and the dtype 'uint8' makes each byte a token";
            return Err(invalid(format!("it is text, so its bytes make no tokens of {}: {advice}", element.text)));
        }
        let Some(len) = bytes.end.checked_sub(bytes.start).filter(|len| len.is_multiple_of(element.bytes)) else {
            let expected = format!("a header of {} bytes and whole tokens of {}", bytes.start, element.text);
            return Err(invalid(format!("its {size} bytes are not {expected}")));
        };
        let last_start = (len / element.bytes).checked_sub(self.length as u64);
        Ok(StridedArrays {
            offset: bytes.start,
            stride: element.bytes.saturating_mul(self.stride as u64),
            count: last_start.map_or(0, |last| last / self.stride as u64 + 1),
            array: ArrayType { element, shape: vec![self.length] }.into(),
        })
    }

    fn element(&self, stored: Option<ElementType>) -> Result<ElementType> {
        let element = match (self.dtype.as_deref().map(ElementType::parse).transpose()?, stored) {
            (Some(given), Some(stored)) if !given.can_read(&stored) => {
                let found = format!("it holds {}, not {}", stored.text, given.text);
                return Err(invalid(format!("{found}, as its header or its .idx file says: omit dtype")));
            }
            (Some(element), _) | (None, Some(element)) => element,
            (None, None) => {
                let usual = "often 'uint16' for a vocabulary below 65,500, and 'int32' for a larger one";
                return Err(invalid(format!(
                    "it does not state the type of its tokens: set TokenLayout::dtype, {usual}"
                )));
            }
        };
        if element.is_integer() { Ok(element) } else { Err(invalid(format!("{} is no type of tokens", element.text))) }
    }
}
