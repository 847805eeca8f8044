//! An [`ErasureCode`] that counts bytes. One for special hardware would do the arithmetic itself, with the same results.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use torchfs_core::Result;
use torchfs_core::erasure::{self, ErasureCode};
use torchfs_core::layout::Profile;

pub static ENCODED_BYTES: AtomicUsize = AtomicUsize::new(0);

#[derive(Debug)]
pub struct MeteredCode(Arc<dyn ErasureCode>);

impl MeteredCode {
    pub fn new(profile: Profile) -> Result<Self> {
        erasure::code(profile).map(MeteredCode)
    }
}

impl ErasureCode for MeteredCode {
    fn profile(&self) -> Profile {
        self.0.profile()
    }

    fn encode(&self, data: &[&[u8]], parity: &mut [&mut [u8]]) -> Result<()> {
        ENCODED_BYTES.fetch_add(data.iter().map(|shard| shard.len()).sum(), Relaxed);
        self.0.encode(data, parity)
    }

    fn reconstruct(&self, shards: &[Option<&[u8]>], len: usize, wanted: &[usize]) -> Result<Vec<Vec<u8>>> {
        self.0.reconstruct(shards, len, wanted)
    }
}
