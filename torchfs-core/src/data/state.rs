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
    /// Words with spaces between them. The first is the fingerprint. If that covers snapshots, the next is the one of the
    /// same samples as live data, and a mix adds the ids that its sources would have then.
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
        let identity = data.saved_identity();
        let mut fingerprint = identity.fingerprint_text();
        if identity.is_fingerprint_of_snapshots() {
            fingerprint = format!("{fingerprint} {}", identity.live().fingerprint_text());
        }
        SamplerState {
            order,
            seed,
            epoch: 0,
            consumed: 0,
            samples: data.samples,
            fingerprint,
            snapshot: identity.snapshot.clone(),
            mix: None,
        }
    }

    /// The epoch, counted from 0.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The samples of that epoch that all ranks have got together. With
    /// [`Sampler::custom_batches`](super::Sampler::custom_batches), it counts batches.
    pub fn consumed(&self) -> usize {
        self.consumed
    }

    /// Call it when these sources get their weights.
    pub(super) fn note_live_sources(&mut self, sources: &[DataSummary]) {
        if self.fingerprint.contains(' ') {
            let ids = sources.iter().map(|source| source.identity.live().source_id(source.samples));
            self.fingerprint.extend(ids.map(|id| format!(" {id}")));
        }
    }

    pub(super) fn own_fingerprint(&self) -> &str {
        self.fingerprint.split(' ').next().unwrap_or_default()
    }

    pub(super) fn live_fingerprint(&self) -> &str {
        self.fingerprint.split(' ').nth(1).unwrap_or(&self.fingerprint)
    }

    /// Empty unless the fingerprint of a mix covers snapshots.
    pub(super) fn live_source_ids(&self) -> Vec<String> {
        self.fingerprint.split(' ').skip(2).map(str::to_owned).collect()
    }

    pub(super) fn windows(&self) -> Option<&WindowState> {
        if let OrderKind::Windowed(windows) = &self.order { Some(windows) } else { None }
    }
}
