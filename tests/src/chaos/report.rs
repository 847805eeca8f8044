//! [`ChaosReport`]: the result of a chaos run, with violations of consistency and the longest outages.

use super::client::FILES;
use super::history::{RegisterAction, RegisterOperation, RegisterResult};
use super::linearizability::violations;
use super::plan::PlannedFault;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// Number of outages that are described.
const OUTAGES_SHOWN: usize = 5;

/// Number of operations that are shown for each outage.
const OPERATIONS_SHOWN: usize = 4;

/// The result of a run.
#[derive(Debug)]
pub struct ChaosReport {
    seed: u64,
    faults: Vec<PlannedFault>,
    /// The operations during the faults.
    operations: Vec<RegisterOperation>,
    violations: Vec<String>,
}

/// A time during which a client had no successful operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientOutage {
    /// The client's number.
    pub client: u32,
    /// The end of the last successful operation before it.
    pub start: Duration,
    /// The end of the next one.
    pub end: Duration,
}

impl ClientOutage {
    /// Its length.
    pub fn duration(&self) -> Duration {
        self.end - self.start
    }
}

impl ChaosReport {
    /// Checks the history. `before` and `after` are the operations that created the files and read them in the end.
    pub fn new(
        seed: u64,
        faults: Vec<PlannedFault>,
        before: &[RegisterOperation],
        operations: Vec<RegisterOperation>,
        after: &[RegisterOperation],
    ) -> Self {
        let unanswered = before.iter().chain(after).filter(|operation| !operation.is_answered());
        let mut found: Vec<String> = unanswered.map(|one| format!("a failure without a fault:\n  {one}")).collect();
        for file in 0..FILES {
            let history = before.iter().chain(&operations).chain(after);
            found.extend(violations(&history.filter(|operation| operation.file == file).collect::<Vec<_>>()));
        }
        ChaosReport { seed, faults, operations, violations: found }
    }

    /// Adds the violations that other checks have found.
    pub(super) fn with_violations(mut self, violations: Vec<String>) -> Self {
        self.violations.extend(violations);
        self
    }

    /// What contradicts the promises of the cluster.
    pub fn violations(&self) -> &[String] {
        &self.violations
    }

    /// Number of acknowledged writes.
    pub fn acknowledged_writes(&self) -> usize {
        let is_write = |one: &&RegisterOperation| matches!(one.action, RegisterAction::Write(..));
        self.operations.iter().filter(is_write).filter(|one| one.result == RegisterResult::Done).count()
    }

    /// The outages of all clients, the longest first.
    pub fn outages(&self) -> Vec<ClientOutage> {
        let mut outages = Vec::new();
        let clients: BTreeSet<u32> = self.operations.iter().map(|operation| operation.client).collect();
        for client in clients {
            let own: Vec<&RegisterOperation> = self.operations.iter().filter(|one| one.client == client).collect();
            let (first, last) = (own[0].start, own[own.len() - 1].end);
            let successes = own.iter().filter(|operation| operation.is_answered()).map(|operation| operation.end);
            let times: Vec<Duration> = [first].into_iter().chain(successes).chain([last]).collect();
            outages.extend(times.windows(2).map(|times| ClientOutage { client, start: times[0], end: times[1] }));
        }
        outages.sort_by_key(|outage| std::cmp::Reverse(outage.duration()));
        outages
    }

    fn describe(&self, f: &mut fmt::Formatter<'_>, outage: &ClientOutage) -> fmt::Result {
        let (start, length) = (outage.start.as_secs_f64(), outage.duration().as_secs_f64());
        writeln!(f, "{length:.2} s without success: client {} from {start:.2} s on", outage.client)?;
        for fault in self.faults.iter().filter(|fault| fault.start < outage.end && outage.start < fault.end) {
            writeln!(f, "  during: {fault}")?;
        }
        let is_during =
            |one: &&RegisterOperation| one.client == outage.client && outage.start < one.end && one.end <= outage.end;
        for operation in self.operations.iter().filter(is_during).take(OPERATIONS_SHOWN) {
            writeln!(f, "  {operation}")?;
        }
        Ok(())
    }
}

impl fmt::Display for ChaosReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let failed = self.operations.iter().filter(|operation| !operation.is_answered()).count();
        writeln!(f, "seed {}: {} operations, {failed} failed", self.seed, self.operations.len())?;
        writeln!(f, "{} acknowledged writes", self.acknowledged_writes())?;
        let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
        for fault in &self.faults {
            *kinds.entry(fault.kind.to_string()).or_default() += 1;
        }
        let kinds: Vec<String> = kinds.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        writeln!(f, "{} faults: {}", self.faults.len(), kinds.join(", "))?;
        for outage in self.outages().iter().take(OUTAGES_SHOWN) {
            self.describe(f, outage)?;
        }
        write!(f, "{} violations", self.violations.len())?;
        self.violations.iter().try_for_each(|violation| write!(f, "\n{violation}"))
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::{ContentId, WriteMethod};
    use super::*;

    #[test]
    fn failed_operations_are_part_of_an_outage() {
        let operation = |client, start, end, result| {
            let action = RegisterAction::Write(ContentId { client, number: end }, WriteMethod::Whole);
            let (start, end) = (Duration::from_secs(start), Duration::from_secs(end.into()));
            RegisterOperation { client, file: 0, start, end, action, result }
        };
        let failed = || RegisterResult::Failed("no answer".to_owned());
        let operations = vec![
            operation(1, 0, 1, RegisterResult::Done),
            operation(1, 1, 3, failed()),
            operation(1, 4, 6, RegisterResult::Done),
            operation(2, 0, 2, RegisterResult::Done),
            operation(2, 2, 6, failed()),
        ];
        let report = ChaosReport::new(1, Vec::new(), &[], operations, &[]);
        assert_eq!(report.violations(), [""; 0]);
        assert_eq!(report.acknowledged_writes(), 3);
        let outages: Vec<(u32, u64)> =
            report.outages().iter().map(|outage| (outage.client, outage.duration().as_secs())).collect();
        assert_eq!(outages[..2], [(1, 5), (2, 4)]);
    }
}
