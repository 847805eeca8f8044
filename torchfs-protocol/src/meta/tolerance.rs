//! [`ToleranceTable`]: the failures that a cluster spreads its stripes for, and what `status` reports about them.
//! All of it needs format level 13.

#![expect(missing_docs, reason = "messages of the wire: a comment would repeat the name")]

use crate::ids::NodeId;
use crate::layout::Profile;
use crate::placement::LEVELS;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Positions in [`LEVELS`].
pub const RACK: usize = 4;
pub const HOST: usize = 5;
pub const ENDPOINT: usize = 6;

/// How many failure domains may fail, at each of the [`LEVELS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainFailures(pub [u8; LEVELS.len()]);

impl DomainFailures {
    /// As many as any code permits.
    pub const MAX: DomainFailures = DomainFailures([u8::MAX; LEVELS.len()]);

    /// Changes one level.
    pub fn with(mut self, level: usize, failures: u8) -> Self {
        self.0[level] = failures;
        self
    }

    /// Changes the number of machines. A lower one also applies to the other levels, which would keep its limit in force.
    pub fn with_machines(self, machines: u8) -> Self {
        let most = if machines < self.0[HOST] { machines } else { u8::MAX };
        DomainFailures(self.0.map(|failures| failures.min(most))).with(HOST, machines)
    }

    /// Changes the number of racks. No wider level keeps a higher one.
    pub fn with_racks(mut self, racks: u8) -> Self {
        for wider in &mut self.0[..RACK] {
            *wider = racks.min(*wider);
        }
        self.with(RACK, racks)
    }

    /// Raises the numbers of machines and racks.
    pub fn at_least(self, least: FailureCounts) -> Self {
        let FailureCounts { machines, racks } = self.counts().at_least(least);
        self.with(HOST, machines).with(RACK, racks)
    }

    pub fn counts(self) -> FailureCounts {
        FailureCounts { machines: self.0[HOST], racks: self.0[RACK] }
    }
}

/// How many machines may fail, or else how many racks. The health of a cluster depends on no other level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureCounts {
    pub machines: u8,
    pub racks: u8,
}

impl FailureCounts {
    /// Whether either number is lower.
    pub fn is_below(self, other: FailureCounts) -> bool {
        self.machines < other.machines || self.racks < other.racks
    }

    /// The lower number of each kind.
    pub fn at_most(self, other: FailureCounts) -> Self {
        FailureCounts { machines: self.machines.min(other.machines), racks: self.racks.min(other.racks) }
    }

    /// The higher number of each kind.
    pub fn at_least(self, other: FailureCounts) -> Self {
        FailureCounts { machines: self.machines.max(other.machines), racks: self.racks.max(other.racks) }
    }
}

/// The tolerance of one erasure code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CodeTolerance {
    /// What new shards are placed for.
    pub target: DomainFailures,
    /// What all stripes have reached. A stripe below it is crowded, and one below the target awaits rebalancing.
    pub assured: FailureCounts,
}

impl CodeTolerance {
    /// As an administrator sets it.
    pub fn changed(self, change: ToleranceChange) -> Self {
        let target = change.machines.map_or(self.target, |machines| self.target.with_machines(machines));
        let target = match change.racks {
            // A rack takes its machines with it.
            Some(racks) => target.with_racks(racks).with(HOST, racks.max(target.0[HOST])),
            None => target,
        };
        CodeTolerance { target, assured: self.assured.at_most(target.counts()) }
    }
}

/// `None` keeps a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToleranceChange {
    pub machines: Option<u8>,
    pub racks: Option<u8>,
}

/// What a cluster stores. Codes differ in what the same machines let them survive, so each has its entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToleranceTable {
    /// Grows by one with each change.
    pub revision: u64,
    /// What an administrator has set. It also applies to further codes, and outlasts the removal of machines.
    pub requested: FailureCounts,
    /// Storage nodes with higher numbers are new hardware.
    pub last_node: Option<NodeId>,
    /// By the numbers of data and parity shards.
    pub codes: BTreeMap<(u8, u8), CodeTolerance>,
}

impl ToleranceTable {
    /// Applies an administrator's change to all codes.
    pub fn change(&mut self, change: ToleranceChange) {
        for code in self.codes.values_mut() {
            *code = code.changed(change);
        }
        let target = DomainFailures::default().at_least(self.requested);
        self.requested = CodeTolerance { target, assured: self.requested }.changed(change).target.counts();
    }

    pub fn of(&self, profile: Profile) -> Option<CodeTolerance> {
        self.codes.get(&(profile.data, profile.parity)).copied()
    }
}

/// The tolerance of the code of the root directory, and the alternatives that are worth knowing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToleranceReport {
    pub present: ToleranceOption,
    /// The highest one that would free a tenth of the space.
    pub lower: Option<ToleranceOption>,
    /// A tolerance that would cost at most a tenth of the space, or survive a first machine or rack failure.
    pub higher: Option<ToleranceOption>,
    /// Whole stripes of any code that are below their target, and not crowded.
    pub awaiting_stripes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToleranceOption {
    pub failures: FailureCounts,
    /// What `df` would show as free.
    pub writable_bytes: u64,
}
