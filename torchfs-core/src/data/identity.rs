//! [`DataIdentity`]: what tells the samples of a dataset from others, wherever they are stored. Saved states have it, so
//! what it covers must not change.

use std::collections::BTreeSet;

#[derive(Clone, Debug, Default)]
pub(super) struct DataIdentity {
    pub fingerprint: [u8; 32],
    /// The ids of its snapshots, sorted and separated by commas.
    pub snapshot: Option<String>,
    /// The fingerprint of a concatenation covers the snapshots of its parts. This one does not.
    live_fingerprint: [u8; 32],
}

/// What a sampler knows of a dataset.
#[derive(Clone, Debug, Default)]
pub(super) struct DataSummary {
    pub samples: usize,
    pub identity: DataIdentity,
    /// That in the states of release 0.5. It has whole paths, no content, and only the snapshot of a directory.
    pub earlier_identity: DataIdentity,
    pub mean_bytes: u64,
    /// Why windows would not keep its neighbours together.
    pub window_obstacle: Option<&'static str>,
    /// If its snapshots were received: the same dataset on the site that sent them, on the one before, and so on.
    pub originals: Vec<DataSummary>,
}

impl DataIdentity {
    pub fn new(fingerprint: [u8; 32], snapshot: Option<String>) -> DataIdentity {
        DataIdentity { fingerprint, snapshot, live_fingerprint: fingerprint }
    }

    /// The identity of the same samples in no snapshot.
    pub fn live(&self) -> DataIdentity {
        DataIdentity::new(self.live_fingerprint, None)
    }

    pub fn is_fingerprint_of_snapshots(&self) -> bool {
        self.fingerprint != self.live_fingerprint
    }

    pub fn fingerprint_text(&self) -> String {
        blake3::Hash::from(self.fingerprint).to_hex()[..16].to_owned()
    }

    /// What tells it from the other sources of a mix.
    pub fn source_id(&self, samples: usize) -> String {
        let text = format!("{samples} {}", self.snapshot.as_deref().unwrap_or_default());
        blake3::keyed_hash(&self.fingerprint, text.as_bytes()).to_hex()[..16].to_owned()
    }

    fn subset(&self, indices: &[usize]) -> DataIdentity {
        let of_subset = |whole: &[u8; 32]| {
            let mut hasher = blake3::Hasher::new_keyed(whole);
            for &index in indices {
                hasher.update(&(index as u64).to_le_bytes());
            }
            hasher.finalize().into()
        };
        let fingerprint = of_subset(&self.fingerprint);
        let live_fingerprint =
            if self.is_fingerprint_of_snapshots() { of_subset(&self.live_fingerprint) } else { fingerprint };
        DataIdentity { fingerprint, snapshot: self.snapshot.clone(), live_fingerprint }
    }
}

impl DataSummary {
    /// What a new state names: the first original, which all its copies accept.
    pub fn saved_identity(&self) -> &DataIdentity {
        &self.originals.last().unwrap_or(self).identity
    }

    /// All that a saved state of this data may have.
    pub fn identities(&self) -> impl Iterator<Item = &DataIdentity> {
        std::iter::once(self).chain(&self.originals).flat_map(|data| [&data.identity, &data.earlier_identity])
    }

    pub fn subset(&self, indices: &[usize]) -> DataSummary {
        let unsorted =
            "a window needs the samples in the order in which they are stored: sort the indices of the subset";
        DataSummary {
            samples: indices.len(),
            identity: self.identity.subset(indices),
            earlier_identity: self.earlier_identity.subset(indices),
            mean_bytes: self.mean_bytes,
            window_obstacle: self.window_obstacle.or((!indices.is_sorted()).then_some(unsorted)),
            originals: self.originals.iter().map(|original| original.subset(indices)).collect(),
        }
    }

    pub fn concat(parts: &[&DataSummary]) -> DataSummary {
        let fingerprint = |identity: fn(&DataSummary) -> DataIdentity| {
            let ids: String = parts.iter().map(|part| identity(part).source_id(part.samples)).collect();
            blake3::hash(ids.as_bytes()).into()
        };
        let snapshots = parts.iter().filter_map(|part| part.identity.snapshot.as_deref());
        let snapshot = joined(snapshots.flat_map(|ids| ids.split(',')).map(str::to_owned).collect());
        let samples: usize = parts.iter().map(|part| part.samples).sum();
        let bytes: u128 = parts.iter().map(|part| part.samples as u128 * u128::from(part.mean_bytes)).sum();
        let generations = parts.iter().map(|part| part.originals.len()).max().unwrap_or(0);
        let original = |generation| {
            let parts = parts.iter().map(|part| ancestor(*part, &part.originals, generation));
            DataSummary::concat(&Vec::from_iter(parts))
        };
        DataSummary {
            samples,
            originals: (0..generations).map(original).collect(),
            identity: DataIdentity {
                fingerprint: fingerprint(|part| part.identity.clone()),
                snapshot,
                live_fingerprint: fingerprint(|part| part.identity.live()),
            },
            earlier_identity: DataIdentity::new(fingerprint(|part| part.earlier_identity.clone()), None),
            mean_bytes: (bytes / samples.max(1) as u128) as u64,
            window_obstacle: parts.iter().find_map(|part| part.window_obstacle),
        }
    }
}

/// One of the originals of a copy, or the oldest that there is.
pub(super) fn ancestor<'a, T>(copy: &'a T, originals: &'a [T], generation: usize) -> &'a T {
    originals.get(generation).or(originals.last()).unwrap_or(copy)
}

pub(super) fn joined(ids: BTreeSet<String>) -> Option<String> {
    (!ids.is_empty()).then(|| Vec::from_iter(ids).join(","))
}
