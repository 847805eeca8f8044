//! [`SamplerState`]: a saved position. Formats such as bincode cannot load a state that lacks a field, so whatever a new
//! order needs goes into its variant of [`OrderKind`].

use super::identity::DataSummary;
use super::mix::MixState;
use super::windows::WindowState;
use serde::{Deserialize, Serialize};

/// A position in the order of a job, for its checkpoint. It is equal on all ranks after equally many batches of one size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SamplerState {
    pub(super) order: OrderKind,
    pub(super) seed: u64,
    pub(super) epoch: u64,
    pub(super) consumed: usize,
    /// Those of an epoch.
    pub(super) samples: usize,
    pub(super) fingerprint: String,
    pub(super) snapshot: Option<String>,
    #[serde(default)]
    pub(super) mix: Option<MixState>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum OrderKind {
    Sequential,
    Shuffled,
    Indices,
    Windowed(WindowState),
    /// With the digest of the epoch's order.
    Custom {
        digest: String,
        dataset_samples: usize,
    },
}

impl OrderKind {
    /// A state fits only a sampler with the same description.
    pub fn description(&self) -> String {
        match self {
            OrderKind::Sequential => "sequential".to_owned(),
            OrderKind::Shuffled => "shuffled".to_owned(),
            OrderKind::Indices => "indices".to_owned(),
            OrderKind::Windowed(windows) => format!("shuffled in windows of {} bytes", windows.bytes),
            OrderKind::Custom { dataset_samples, .. } => format!("custom, over {dataset_samples} samples"),
        }
    }
}

impl SamplerState {
    pub(super) fn new(data: &DataSummary, order: OrderKind, seed: u64) -> Self {
        SamplerState {
            order,
            seed,
            epoch: 0,
            consumed: 0,
            samples: data.samples,
            fingerprint: data.saved_identity().fingerprint_text(),
            snapshot: data.saved_identity().snapshot.clone(),
            mix: None,
        }
    }

    /// The epoch, counted from 0.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The samples of that epoch that all ranks have got together. With
    /// [`Sampler::custom_batches`](super::Sampler::custom_batches), it counts batches.
    #[must_use]
    pub fn consumed(&self) -> usize {
        self.consumed
    }

    pub(super) fn windows(&self) -> Option<&WindowState> {
        if let OrderKind::Windowed(windows) = &self.order { Some(windows) } else { None }
    }
}
