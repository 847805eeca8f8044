//! [`CustomOrder`]: the order of an epoch as a function of the program returns it. Its *units* are samples or whole batches.

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct CustomOrder {
    function: Arc<dyn Fn(u64, u64) -> EpochUnits + Send + Sync>,
    pub units: Arc<EpochUnits>,
}

pub(super) enum EpochUnits {
    Samples(Vec<usize>),
    Batches(Vec<Vec<usize>>),
}

impl CustomOrder {
    /// The function gets a seed and an epoch.
    pub fn new(function: impl Fn(u64, u64) -> EpochUnits + Send + Sync + 'static, seed: u64) -> CustomOrder {
        CustomOrder { units: function(seed, 0).into(), function: Arc::new(function) }
    }

    pub fn of_epoch(&self, seed: u64, epoch: u64) -> CustomOrder {
        CustomOrder { units: (self.function)(seed, epoch).into(), function: self.function.clone() }
    }
}

impl EpochUnits {
    pub fn len(&self) -> usize {
        match self {
            EpochUnits::Samples(indices) => indices.len(),
            EpochUnits::Batches(batches) => batches.len(),
        }
    }

    pub fn get(&self, unit: usize) -> &[usize] {
        match self {
            EpochUnits::Samples(indices) => &indices[unit..=unit],
            EpochUnits::Batches(batches) => &batches[unit],
        }
    }

    /// Saved states have it, so it must not change.
    pub fn digest(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for unit in (0..self.len()).map(|unit| self.get(unit)) {
            if matches!(self, EpochUnits::Batches(_)) {
                hasher.update(&u64::MAX.to_le_bytes());
            }
            for &index in unit {
                hasher.update(&(index as u64).to_le_bytes());
            }
        }
        hasher.finalize().to_hex()[..16].to_owned()
    }
}

// The function depends only on its arguments, so a panic leaves no state behind.
impl UnwindSafe for CustomOrder {}
impl RefUnwindSafe for CustomOrder {}

impl fmt::Debug for CustomOrder {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("CustomOrder").finish_non_exhaustive()
    }
}
