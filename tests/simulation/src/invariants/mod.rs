//! What must hold in every simulation, whatever fails.

mod failure_domains;
pub mod one_version;
mod readable;
pub mod referenced_shards;
pub mod repair_ends;

pub use readable::{check_content, check_files};

use crate::cluster::Machines;
use std::sync::Arc;
use torchfs_core::Client;

/// Checks a cluster after all faults have ended.
pub async fn check_at_end(machines: &Arc<Machines>, client: &Client) {
    repair_ends::check(machines, client).await;
    failure_domains::check(machines, client).await;
    readable::check_all(machines, client).await;
    if !machines.committed.are_replicas_equal() {
        machines.violation("metadata nodes have applied the same entries, and their states differ".to_owned());
    }
    for rule in machines.committed.inconsistencies() {
        machines.violation(format!("the metadata is inconsistent: {rule}"));
    }
}
