//! Checks whether the metadata nodes have disk space for a change.
//!
//! A change is stored once a quorum has it. The cluster is therefore full when the nodes with free space are not a
//! quorum. One node with a full disk does not matter.

use super::consensus::{Consensus, ConsensusError};
use super::report::NodeReport;
use crate::disk_reserve::DiskUsage;
use crate::state;
use postcard::serialized_size;
use std::collections::BTreeMap;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::Command;
use torchfs_protocol::{Error, ErrorKind, MetaId, Result};

/// Maximum size of a change that full nodes still store. A batch that deletes the longest names fits.
const DELETION_BYTES_MAX: usize = 320 << 10;

/// Maximum number of a client's operations whose answers full nodes still keep: 64 full batches.
const UNRELEASED_OPS_MAX: u64 = 65_536;

/// The free space on the disk of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskFullness {
    /// The disk has space, or the release of the node does not report it.
    Free,
    /// The disk is full.
    Full(DiskUsage),
    /// The node does not answer.
    Unknown,
}

impl From<&Result<NodeReport>> for DiskFullness {
    fn from(report: &Result<NodeReport>) -> Self {
        match report {
            Ok(report) if report.disk.available_bytes == 0 => DiskFullness::Full(report.disk),
            Ok(_) => DiskFullness::Free,
            Err(error) if error.kind() == ErrorKind::Protocol => DiskFullness::Free,
            Err(_) => DiskFullness::Unknown,
        }
    }
}

/// Why no more changes can be stored, if that is the case.
pub(super) fn shortage(nodes: &BTreeMap<MetaId, DiskFullness>) -> Option<Error> {
    let full: Vec<String> = nodes
        .iter()
        .filter_map(|(id, space)| match space {
            DiskFullness::Full(disk) => Some(format!("metadata node {id} ({} MiB)", disk.capacity_bytes >> 20)),
            _ => None,
        })
        .collect();
    let free = nodes.values().filter(|space| **space == DiskFullness::Free).count();
    let is_short = !full.is_empty() && free * 2 <= nodes.len();
    is_short.then(|| {
        let full = full.join(", ");
        let message =
            format!("no space: the disk of {full} is full; delete files or snapshots, or free space on the disk");
        Error::new(ErrorKind::NoSpace, message)
    })
}

/// Whether a change takes more space than the reserve allows for. The log keeps the change, and the state keeps its
/// answer until the client has received it.
fn needs_space(command: &Command) -> bool {
    let ops = command.op.ops();
    let unreleased = command.request.sequence.saturating_sub(command.answered_below);
    ops.iter().any(|op| op.rules().adds_records)
        || unreleased.saturating_mul(ops.len() as u64) > UNRELEASED_OPS_MAX
        || serialized_size(command).is_ok_and(|bytes| bytes > DELETION_BYTES_MAX)
}

impl Consensus {
    /// Whether the metadata nodes have no disk space for further changes.
    pub fn is_disk_short(&self) -> bool {
        self.reports.shortage().is_some()
    }

    /// Checks that the metadata nodes have space for a change. A retry of a change that is already applied is always
    /// accepted. Fails with `NoSpace`, which names the full disks.
    pub async fn check_space(&self, command: &Command) -> Result<(), ConsensusError> {
        let Some(shortage) = self.reports.shortage().filter(|_| needs_space(command)) else {
            return Ok(());
        };
        self.read_barrier().await?;
        let is_answered = self.state.view().and_then(|view| state::is_answered(&*view, command.request));
        match is_answered {
            Ok(true) => Ok(()),
            Ok(false) => Err(ConsensusError::Failed(shortage)),
            Err(error) => Err(ConsensusError::Failed(error)),
        }
    }

    /// Compares the disks. If only the leader's disk is full, another node takes over.
    pub(super) async fn compare_disks(&self) -> Result<()> {
        let reports = self.reports.clone();
        let (own, refilled) = blocking(move || Ok((reports.own(), reports.disk().refill()))).await?;
        let peers = self.reports.peers();
        let mut nodes: BTreeMap<MetaId, DiskFullness> =
            peers.iter().map(|(id, answer)| (*id, DiskFullness::from(&answer.report))).collect();
        nodes.insert(self.id, DiskFullness::from(&own));
        let shortage = shortage(&nodes);
        let successor = nodes.iter().find(|(_, space)| **space == DiskFullness::Free).map(|(id, _)| *id);
        if let (DiskFullness::Full(_), None, Some(successor)) = (nodes[&self.id], &shortage, successor)
            && self.leading().is_some()
        {
            tracing::warn!("the disk of this metadata node is full: node {successor} takes over as leader");
            self.raft.trigger().transfer_leader(successor.0).await.map_err(super::stopped)?;
        }
        self.reports.set_shortage(shortage);
        refilled
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_protocol::meta::{MetaOp, MetaRequest, Name};
    use torchfs_protocol::settings::BATCH_OPS_MAX;
    use torchfs_protocol::{ClientId, InodeId, RequestId, ShardId, StripeId};

    fn is_short(rooms: [DiskFullness; 3]) -> bool {
        shortage(&(1..).map(MetaId).zip(rooms).collect()).is_some()
    }

    /// Regression: a few long reports of shards, or answers that a client did not release, filled the reserve and ended
    /// all metadata nodes.
    #[test]
    fn full_disks_take_deletions_but_no_long_changes_and_no_piles_of_answers() {
        let command = |sequence, answered_below, op| {
            let request = RequestId { client: ClientId(1), sequence };
            Command { request, answered_below, op }
        };
        let unlink = MetaOp::Unlink { parent: InodeId(u64::MAX), name: Name::new(vec![b'n'; 255]).expect("a name") };
        let deletions = || MetaRequest::Batch(vec![unlink.clone(); BATCH_OPS_MAX]);
        assert!(!needs_space(&command(u64::MAX, u64::MAX - 64, deletions())));
        assert!(needs_space(&command(100, 1, deletions())), "99 long answers are kept");
        assert!(!needs_space(&command(10_000, 1, unlink.into())));
        let shard = ShardId { stripe: StripeId(u64::MAX), index: 1 };
        assert!(!needs_space(&command(1, 1, MetaOp::ReportShards(vec![shard; 100]).into())));
        assert!(needs_space(&command(1, 1, MetaOp::ReportShards(vec![shard; 100_000]).into())));
    }

    #[test]
    fn the_fullest_node_of_a_majority_counts() {
        let full = DiskFullness::Full(DiskUsage { capacity_bytes: 64 << 20, available_bytes: 0 });
        assert!(!is_short([DiskFullness::Free, DiskFullness::Free, full]));
        assert!(is_short([DiskFullness::Free, full, full]));
        assert!(is_short([DiskFullness::Free, full, DiskFullness::Unknown]), "the two that answer are the majority");
        assert!(!is_short([DiskFullness::Free, DiskFullness::Free, DiskFullness::Unknown]));
        assert!(
            !is_short([DiskFullness::Free, DiskFullness::Unknown, DiskFullness::Unknown]),
            "no disk is known to be full"
        );
    }
}
