//! A TorchFS storage node: erasure-coded shards as plain immutable files on a POSIX file system.
//!
//! [`StoreNode`] is a whole node: it joins the cluster, serves shards, sends heartbeats, deletes garbage, restores shards
//! of lost nodes, and verifies its own.
//! [`disk`] is the engine below it and the only module that touches files.

mod background;
mod background_rate;
#[cfg(test)]
mod background_test;
mod certificate;
mod claim;
mod config;
#[cfg(test)]
mod crash_test;
pub mod disk;
mod engine;
mod gc;
mod heartbeat;
mod inventory;
mod membership;
mod node;
#[cfg(test)]
mod node_test;
mod readiness;
mod repair;
mod revocations;
mod scrub;

pub use config::{BACKGROUND_BYTES_PER_SECOND, StoreConfig};
pub use disk::{Capacity, DiskStore};
pub use engine::StorageEngine;
pub use node::StoreNode;
