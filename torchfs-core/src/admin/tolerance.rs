//! Sets the *tolerance* of a cluster, and formats it for `torchfs status`.
//!
//! The tolerance is the number of machines or racks that may fail without making a file unreadable. A higher one
//! spreads shards more widely, which costs usable space if machines differ in size. The text shows that trade-off.

use super::findings::HealthFindings;
use crate::client::Client;
use crate::error::Result;
use crate::messages::{counted, size_text};
use torchfs_protocol::meta::maintenance::MaintenanceOp;
use torchfs_protocol::meta::tolerance::{FailureCounts, ToleranceChange, ToleranceOption, ToleranceReport};

/// Sets how many machines, and how many racks, stripes are spread to survive. `None` keeps a number. Stored stripes follow
/// with [`set_rebalancing`](super::set_rebalancing).
///
/// # Errors
/// `InvalidInput` if the code of the root directory cannot survive that on the storage nodes; `NoSpace` if the stored
/// files would no longer fit.
pub async fn set_tolerance(client: &Client, machines: Option<u8>, racks: Option<u8>) -> Result<()> {
    client.meta().maintain(MaintenanceOp::SetTolerance(ToleranceChange { machines, racks })).await
}

impl HealthFindings {
    /// The tolerance, and the free space with other ones. `None` for a single machine.
    #[doc(hidden)]
    pub fn tolerance_summary(&self) -> Option<String> {
        let report = self.tolerance.filter(|_| self.machines().len() > 1)?;
        let FailureCounts { machines, racks } = report.present.failures;
        let mut text = counted(machines.into(), "machine", "machines");
        if racks > 0 {
            text = format!("{text} or {}", counted(racks.into(), "rack", "racks"));
        }
        // A warning names the way to a first machine.
        for other in report.lower.into_iter().chain(report.higher.filter(|_| machines > 0)) {
            text = format!("{text}; {}", alternative(&report, other));
        }
        Some(text)
    }
}

/// The command for another tolerance, and its effect on the free space.
fn alternative(report: &ToleranceReport, other: ToleranceOption) -> String {
    let present = report.present.failures;
    let mut command = "torchfs rebalance".to_owned();
    if other.failures.machines != present.machines {
        command = format!("{command} --tolerate-machines {}", other.failures.machines);
    }
    if other.failures.racks != present.racks {
        command = format!("{command} --tolerate-racks {}", other.failures.racks);
    }
    let [after, before] = [other, report.present].map(|option| size_text(option.writable_bytes));
    match after == before {
        true => format!("`{command}` would cost no free space"),
        false => format!("with `{command}`, {after} would be free instead of {before}"),
    }
}

/// How to free the machines that the tolerance fills first.
pub(super) fn full_machines_advice(findings: &HealthFindings) -> String {
    let lower = findings.tolerance.and_then(|report| Some(alternative(&report, report.lower?)));
    lower.unwrap_or_else(|| "run `torchfs rebalance`, or enlarge the smallest machines".to_owned())
}

/// If the machines would let new files survive the failure of one, but the tolerance does not.
pub(super) fn first_machine_warning(findings: &HealthFindings) -> Option<String> {
    let report = findings.tolerance.filter(|report| report.present.failures.machines == 0)?;
    let higher = report.higher.filter(|higher| higher.failures.machines > 0)?;
    Some(format!(
        "the tolerance is 0 machines, although files could survive a failure: {}",
        alternative(&report, higher)
    ))
}

pub(super) fn awaiting_warning(findings: &HealthFindings) -> Option<String> {
    let stripes = findings.tolerance?.awaiting_stripes;
    let is_rebalancing = findings.repair.is_rebalancing;
    let stripes =
        (stripes > 0 && !is_rebalancing).then(|| counted(stripes, "older stripe survives", "older stripes survive"))?;
    Some(format!("{stripes} fewer failures of machines or racks than new ones: `torchfs rebalance` spreads the shards"))
}
