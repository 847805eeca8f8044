//! The bytes of a [`ContentId`]: a header that names it, then noise that is different for each content.

use super::history::ContentId;
use crate::content::Noise;

const HEADER_BYTES: usize = 16;

/// Returns the bytes of a content with this length, which is at least that of the header.
pub fn encode(content: ContentId, len: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len);
    bytes.extend(content.client.to_le_bytes());
    bytes.extend(content.number.to_le_bytes());
    bytes.extend((len as u64).to_le_bytes());
    let seed = u64::from(content.client) << 32 | u64::from(content.number);
    bytes.extend(Noise::new(seed).bytes(len.saturating_sub(HEADER_BYTES)));
    bytes
}

/// Returns the content with exactly these bytes. The error describes the first difference.
pub fn decode(bytes: &[u8]) -> Result<ContentId, String> {
    let Some((header, _)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return Err(format!("only {} bytes", bytes.len()));
    };
    let [client, number, len, _] = [0, 4, 8, 12].map(|at| {
        let field = [header[at], header[at + 1], header[at + 2], header[at + 3]];
        u32::from_le_bytes(field)
    });
    let content = ContentId { client, number };
    if bytes.len() != len as usize {
        return Err(format!("{} bytes instead of {len} of {content}", bytes.len()));
    }
    let expected = encode(content, bytes.len());
    match bytes.iter().zip(&expected).position(|(read, written)| read != written) {
        None => Ok(content),
        Some(at) => Err(format!("byte {at} of {len} of {content} is {}, written was {}", bytes[at], expected[at])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_wrong_byte_and_length_is_found() {
        let content = ContentId { client: 3, number: 77 };
        let bytes = encode(content, 300);
        assert_eq!(decode(&bytes), Ok(content));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert!(decode(&damaged).is_err(), "byte {at}");
            assert!(decode(&bytes[..at]).is_err(), "the first {at} bytes");
        }
        let mixture = [&bytes[..200], &encode(ContentId { client: 3, number: 78 }, 300)[200..]].concat();
        let first = (200..300).find(|&at| mixture[at] != bytes[at]).expect("the contents differ");
        assert!(decode(&mixture).is_err_and(|error| error.contains(&format!("byte {first} "))));
    }
}
