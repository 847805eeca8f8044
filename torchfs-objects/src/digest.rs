//! Hashes content without blocking the runtime. S3 uses MD5 to verify an upload and to name its content.

use bytes::Bytes;
use md5::{Digest, Md5};
use torchfs_protocol::Result;
use torchfs_protocol::blocking::blocking;

/// More bytes are hashed outside of the runtime threads.
const INLINE_BYTES_MAX: usize = 256 << 10;

pub(crate) async fn md5_of(bytes: Bytes) -> Result<[u8; 16]> {
    hash_bytes(bytes, |bytes| Ok(Md5::digest(bytes).into())).await
}

pub(crate) async fn hash_bytes<T: Send + 'static>(
    bytes: Bytes,
    hash: impl FnOnce(&[u8]) -> Result<T> + Send + 'static,
) -> Result<T> {
    if bytes.len() <= INLINE_BYTES_MAX { hash(&bytes) } else { blocking(move || hash(&bytes)).await }
}
