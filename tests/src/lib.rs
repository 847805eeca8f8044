//! Clusters of real processes for the tests in `tests/`. The `torchfs` binary is started like a user starts it, killed
//! with SIGKILL and restarted. Tests can damage its data directories.
//!
//! Each cluster has its own loopback address, so tests can run in parallel on fixed ports.

mod addresses;
pub mod chaos;
mod cluster;
mod content;
mod gateway;
mod metrics_page;
mod mount;
mod network;
mod numbered_files;
mod signals;
mod small_disk;
mod waiting;

pub use addresses::{random_loopback_address, reserve_ports};
pub use cluster::{
    CREDENTIALS, Cluster, ClusterOptions, CommandOutput, binary, command, exit, profile_directory, run, run_with_input,
};
pub use content::{Noise, assert_same_tree, write_file, write_small_files};
pub use gateway::GatewayProcess;
pub use metrics_page::MetricsPage;
pub use mount::{Mount, fuse_or_skip, mounted_or_skip, mounts_below, small_mounted_or_skip, soft_mounted_or_skip};
pub use network::{ClusterNode, NodeNetwork, PacketLoss};
pub use numbered_files::{NumberedWriter, numbered_prefix};
pub use small_disk::{HangingDisk, SmallDisk};
pub use waiting::{wait_until, wait_until_ok};
