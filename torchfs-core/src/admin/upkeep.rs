//! The warnings of `torchfs status` about routine upkeep: an outdated backup, an expiring certificate, files with a
//! weaker erasure code than the root directory, and retention that was cut short for lack of space.

use super::findings::HealthFindings;
use super::tolerance::full_machines_advice;
use crate::messages::{duration_text, short_time_text, size_text};
use std::time::{Duration, SystemTime};
use torchfs_protocol::meta::BACKUP_HOLD;
use torchfs_protocol::meta::maintenance::{EarlyExpiry, SpaceShortage};

/// Running processes renew their certificates long before so little time is left.
const EXPIRY_WARNING: Duration = Duration::from_secs(30 * 24 * 3600);

/// How long `status` warns after deleted files have last expired early.
const EARLY_EXPIRY_WARNING: Duration = Duration::from_secs(24 * 3600);

pub(super) fn warnings(findings: &HealthFindings) -> Vec<String> {
    let overview = &findings.overview;
    let backup = overview.backup.and_then(|backup| {
        let age = Duration::from_secs(backup.age_seconds);
        let fault = match backup.has_lost_data {
            true => "names deleted files or old copies that have lost shards".to_owned(),
            false => format!("is {} old", duration_text(Some(age).filter(|age| *age > BACKUP_HOLD)?)),
        };
        Some(format!("the latest backup {fault}: make a new one with `torchfs meta backup`"))
    });
    let expiring = findings.first_expiry().filter(|(time, _)| time.since(SystemTime::now().into()) < EXPIRY_WARNING);
    let expiring = expiring.map(|(time, holder)| {
        format!("the certificate of {holder} expires on {}: its log says why it is not renewed", short_time_text(time))
    });
    let weaker = overview.codes.iter().filter(|(profile, _)| profile.parity < findings.profile.parity);
    let weaker: Vec<String> = weaker.map(|(profile, bytes)| format!("{} in {profile}", size_text(*bytes))).collect();
    let weaker = (!weaker.is_empty()).then(|| {
        let remedy = "`torchfs compact --recode /` gives files the code of their directory";
        format!("{} limit the fault tolerance: {remedy}", weaker.join(" and "))
    });
    backup
        .into_iter()
        .chain(expiring)
        .chain(weaker)
        .chain(findings.early_expiry.and_then(|last| retention_warning(findings, last)))
        .collect()
}

fn retention_warning(findings: &HealthFindings, last: EarlyExpiry) -> Option<String> {
    let age = Some(Duration::from_secs(last.age_seconds)).filter(|age| *age < EARLY_EXPIRY_WARNING)?;
    let cause = match last.shortage {
        SpaceShortage::Cluster => "the storage nodes were nearly full: free space, or add storage nodes",
        SpaceShortage::Nodes => {
            &format!("storage nodes that redundancy needs were nearly full: {}", full_machines_advice(findings))
        }
        SpaceShortage::Metadata => "the disks of the metadata nodes were nearly full: enlarge them",
    };
    Some(format!(
        "retention was cut short: deleted or replaced files expired {} ago, because {cause}",
        duration_text(age)
    ))
}
