//! The frame of each record in the directory `recover`: magic, format version, length, CRC32C, and a body in postcard.

use crate::error::{Error, ErrorKind, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(super) const FORMAT_VERSION: u32 = 1;
pub(super) const HEADER_BYTES: usize = 8 + 4 + 4 + 4;

pub(in crate::client) fn encode(magic: &[u8; 8], record: &impl Serialize) -> Result<Vec<u8>> {
    let body = postcard::to_vec(record);
    let body = body.map_err(|error| Error::caused(ErrorKind::Io, "encode a recovery record", error))?;
    let numbers = [FORMAT_VERSION, body.len() as u32, crc32c::crc32c(&body)];
    Ok([magic.to_vec(), numbers.map(u32::to_le_bytes).concat(), body].concat())
}

/// Returns the record at the start of the bytes, and the bytes after it.
pub(in crate::client) fn decode<'a, T: DeserializeOwned>(magic: &[u8; 8], bytes: &'a [u8]) -> Result<(T, &'a [u8])> {
    let (header, rest) = bytes.split_at_checked(HEADER_BYTES).ok_or_else(damaged)?;
    let number = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    if !header.starts_with(magic) {
        return Err(damaged());
    }
    if number(8) != FORMAT_VERSION {
        let message = format!("format {} is not supported, this program reads format {FORMAT_VERSION}", number(8));
        return Err(Error::new(ErrorKind::Protocol, message));
    }
    let (body, rest) = rest.split_at_checked(number(12) as usize).ok_or_else(damaged)?;
    if number(16) != crc32c::crc32c(body) {
        return Err(damaged());
    }
    Ok((postcard::from_bytes(body).map_err(|_| damaged())?, rest))
}

pub(in crate::client) fn damaged() -> Error {
    Error::new(ErrorKind::Corrupt, "damaged")
}
