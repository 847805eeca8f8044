//! MD5, which S3 uses to verify an upload and to name its content.

use bytes::Bytes;
use md5::{Digest, Md5};
use torchfs_protocol::Result;
use torchfs_protocol::blocking::blocking;

/// More bytes are hashed outside of the runtime threads.
const INLINE_BYTES_MAX: usize = 256 << 10;

pub(crate) async fn md5_of(bytes: Bytes) -> Result<[u8; 16]> {
    let is_small = bytes.len() <= INLINE_BYTES_MAX;
    let hash = move || Ok(Md5::digest(&bytes).into());
    if is_small { hash() } else { blocking(hash).await }
}
