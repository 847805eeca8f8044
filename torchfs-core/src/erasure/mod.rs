//! Erasure codes: [`ErasureCode`] and its implementations.
//!
//! The codes are *systematic over contiguous shards*: the k data shards are consecutive ranges of the content, and only
//! parity is computed. Short or empty data shards count as padded with zeros.

mod check;
mod chosen;
#[cfg(any(test, feature = "test-util"))]
pub mod conformance;
mod gf8;
#[cfg(any(test, feature = "test-util"))]
mod naive;
mod novelpoly;

pub(crate) use chosen::ChosenCodes;
pub use gf8::Gf8;
#[cfg(any(test, feature = "test-util"))]
pub use naive::Naive;
pub use novelpoly::Novelpoly;

use crate::error::Result;
use crate::layout::{Codec, Profile};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::{Arc, OnceLock};

/// Computes parity shards and restores lost shards.
///
/// # Contract for implementors
/// - Pure.
/// - Any k shards restore all others exactly.
/// - Independent in blocks of 64 KiB: bytes `a..b` of every parity shard depend only on bytes `a..b` of the data
///   shards, when `a` and `b` are multiples of 64 KiB or `b` is the end. So a range of a lost shard is restored from
///   the same range of k others.
///
/// `ClientBuilder::erasure` takes an implementation, and `conformance::run` tests it.
pub trait ErasureCode: Debug + Send + Sync {
    /// The profile of the code.
    fn profile(&self) -> Profile;

    /// Computes the m `parity` buffers, which all have the same length, from the k `data` shards. Each data shard is at
    /// most that long and counts as padded with zeros.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`](crate::ErrorKind::InvalidInput) for wrong numbers or lengths.
    fn encode(&self, data: &[&[u8]], parity: &mut [&mut [u8]]) -> Result<()>;

    /// Restores the shards in `wanted`, in that order, into new buffers of `len` bytes. `shards` has k+m entries.
    /// Present shards are at most `len` long and count as padded with zeros.
    ///
    /// # Errors
    /// [`ErrorKind::DataLoss`](crate::ErrorKind::DataLoss) if fewer than k are present, `InvalidInput` for wrong numbers or
    /// lengths.
    fn reconstruct(&self, shards: &[Option<&[u8]>], len: usize, wanted: &[usize]) -> Result<Vec<Vec<u8>>>;
}

/// Returns the code for a profile. It is created once per process and shared.
///
/// # Errors
/// [`ErrorKind::InvalidInput`](crate::ErrorKind::InvalidInput) for an invalid profile.
pub fn code(profile: Profile) -> Result<Arc<dyn ErasureCode>> {
    /// Bounded by the number of valid profiles.
    static CODES: OnceLock<Mutex<HashMap<Profile, Arc<dyn ErasureCode>>>> = OnceLock::new();
    let mut codes = CODES.get_or_init(Mutex::default).lock();
    if let Some(code) = codes.get(&profile) {
        return Ok(code.clone());
    }
    let code: Arc<dyn ErasureCode> = match profile.codec {
        Codec::Gf8 => Arc::new(Gf8::new(profile)?),
        Codec::Novelpoly => Arc::new(Novelpoly::new(profile)?),
    };
    codes.insert(profile, code.clone());
    Ok(code)
}
