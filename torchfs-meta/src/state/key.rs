//! [`Key`]: the key of a record. Only one with a long name needs memory of its own.

use std::cmp::Ordering;
use std::fmt;
use std::ops::Deref;

/// Enough for the entry of a name with 37 bytes.
const INLINE_BYTES: usize = 46;

/// Bytes that are ordered like a slice.
#[derive(Clone)]
pub(super) enum Key {
    /// Zeros follow the bytes.
    Inline {
        len: u8,
        bytes: [u8; INLINE_BYTES],
    },
    Long(Box<[u8]>),
}

impl Key {
    /// Joins parts.
    #[inline]
    pub(super) fn of(parts: &[&[u8]]) -> Key {
        if parts.iter().map(|part| part.len()).sum::<usize>() > INLINE_BYTES {
            return Key::Long(parts.concat().into());
        }
        let (mut len, mut bytes) = (0, [0; INLINE_BYTES]);
        for part in parts {
            bytes[len..len + part.len()].copy_from_slice(part);
            len += part.len();
        }
        Key::Inline { len: len as u8, bytes }
    }

    /// The first bytes as a number, which orders most keys.
    #[inline]
    fn head(&self) -> u128 {
        let bytes = match self {
            Key::Inline { bytes, .. } => &bytes[..],
            Key::Long(bytes) => bytes,
        };
        bytes.first_chunk().map_or(0, |head| u128::from_be_bytes(*head))
    }
}

impl Deref for Key {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Key::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Key::Long(bytes) => bytes,
        }
    }
}

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Key) -> Ordering {
        self.head().cmp(&other.head()).then_with(|| (**self).cmp(other))
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Key) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T: AsRef<[u8]> + ?Sized> PartialEq<T> for Key {
    fn eq(&self, other: &T) -> bool {
        **self == *other.as_ref()
    }
}

impl Eq for Key {}

impl PartialEq<Key> for Vec<u8> {
    fn eq(&self, other: &Key) -> bool {
        other == self
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_any_length_are_ordered_like_their_bytes() {
        let lengths = [0, 1, 15, 16, 17, INLINE_BYTES - 1, INLINE_BYTES, INLINE_BYTES + 1];
        let ends: [&[u8]; 4] = [&[], &[0], &[1], &[0xff]];
        let all: Vec<Vec<u8>> = (lengths.into_iter().flat_map(|len| [vec![0; len], vec![1; len]]))
            .flat_map(|start| ends.map(|end| [&start[..], end].concat()))
            .collect();
        for one in &all {
            let (start, end) = one.split_at(one.len() / 2);
            assert_eq!(Key::of(&[start, end]), *one);
            for other in &all {
                assert_eq!(Key::of(&[one]).cmp(&Key::of(&[other])), one.cmp(other), "{one:?}, {other:?}");
            }
        }
    }
}
