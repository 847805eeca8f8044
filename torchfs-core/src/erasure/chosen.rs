//! [`ChosenCodes`]: the codes of one client. Repair and other clients use ours, so those of a program must give the same bytes.

use super::{ErasureCode, code};
use crate::error::{Context, Error, ErrorKind, Result};
use crate::layout::Profile;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use torchfs_protocol::settings::BLOCK_BYTES;

type SharedCode = Arc<dyn ErasureCode>;

/// By default, those of [`code`].
#[derive(Clone, Default)]
pub(crate) struct ChosenCodes(Option<Arc<dyn Fn(Profile) -> Result<SharedCode> + Send + Sync>>);

impl ChosenCodes {
    pub fn new(make: impl Fn(Profile) -> Result<SharedCode> + Send + Sync + 'static) -> Self {
        // Bounded by the number of valid profiles.
        let known = Mutex::new(HashMap::new());
        ChosenCodes(Some(Arc::new(move |profile| {
            let checked = || make(profile).and_then(|made| check_interchangeable(&*made, profile).map(|()| made));
            known.lock().entry(profile).or_insert_with(checked).clone().context(|| "the erasure code of this program")
        })))
    }

    pub fn get(&self, profile: Profile) -> Result<SharedCode> {
        self.0.as_ref().map_or_else(|| code(profile), |get| get(profile))
    }

    pub fn is_built_in(&self, profile: Profile) -> Result<bool> {
        Ok(Arc::ptr_eq(&self.get(profile)?, &code(profile)?))
    }
}

impl fmt::Debug for ChosenCodes {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("ChosenCodes").finish_non_exhaustive()
    }
}

/// Compares a code with ours, on a full stripe and on one with short shards.
pub(super) fn check_interchangeable(other: &dyn ErasureCode, profile: Profile) -> Result<()> {
    let (own, data_shards, parity_shards) = (code(profile)?, usize::from(profile.data), usize::from(profile.parity));
    let differs =
        |what| Err(Error::new(ErrorKind::InvalidInput, format!("it {what} than the stored codec of {profile}")));
    for (len, shortening) in [(BLOCK_BYTES + 11, 0), (101, 40)] {
        let shard = |number: usize| -> Vec<u8> {
            let byte =
                |at: usize| (((number * len + at + 1) as u64).pow(2).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8;
            (0..len.saturating_sub(number * shortening)).map(byte).collect()
        };
        let data: Vec<Vec<u8>> = (0..data_shards).map(shard).collect();
        let encode = |code: &dyn ErasureCode| {
            let mut parity = vec![vec![0; len]; parity_shards];
            let inputs: Vec<&[u8]> = data.iter().map(Vec::as_slice).collect();
            code.encode(&inputs, &mut parity.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>()).map(|()| parity)
        };
        let parity = encode(&*own)?;
        if encode(other)? != parity {
            return differs("computes other parity");
        }
        let mut left: Vec<Option<&[u8]>> = data.iter().chain(&parity).map(|shard| Some(&shard[..])).collect();
        left[..parity_shards].fill(None);
        let lost = Vec::from_iter(0..parity_shards);
        if other.reconstruct(&left, len, &lost)? != own.reconstruct(&left, len, &lost)? {
            return differs("restores other bytes");
        }
    }
    Ok(())
}
