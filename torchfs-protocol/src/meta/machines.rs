//! [`MachineHealth`]: which storage nodes fail together, and how many such failures the cluster survives.

use crate::ids::NodeId;
use crate::layout::Profile;
use serde::{Deserialize, Serialize};

/// Storage nodes that share an address, a host name or a `host=` label.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageMachine {
    /// The name by which reports refer to the machine.
    pub name: String,
    /// Its storage nodes.
    pub nodes: Vec<NodeId>,
}

/// How many machines may fail, whichever they are. Nodes that are down count as failed already.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineHealth {
    /// The machines of all storage nodes.
    pub machines: Vec<StorageMachine>,
    /// With a quorum of the metadata nodes left.
    pub metadata_failures_tolerated: u32,
    /// For a new file with the erasure code of the root directory.
    pub new_file_failures_tolerated: u32,
    /// If that is 0: an erasure code with which new files survive the failure of a machine.
    pub safer_profile: Option<Profile>,
    /// `None` while the leader counts.
    pub stripes: Option<StripeSpread>,
}

/// How the stripes of files are spread over machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StripeSpread {
    /// The machine failures that the weakest readable stripe survives. `None` without stripes, and also if
    /// machines lower no tolerance.
    pub failures_tolerated: Option<u32>,
    /// Whole stripes that would survive more failures of machines or racks if their shards were spread.
    pub crowded_stripes: u64,
}
