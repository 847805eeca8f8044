//! The metadata node of TorchFS: the namespace, ordered by Raft, on an embedded key-value store.
//!
//! - [`state`]: the pure state machine.
//! - [`raft`]: orders the commands that the state machine applies.
//! - [`kv`]: keeps the log and the state on disk.
//! - [`node`]: starts and stops one node.
//! - [`authority`]: the certificate authority in its data directory.
//! - [`backup`]: saves the state of a cluster, and creates a data directory from it.

pub mod authority;
pub mod backup;
pub mod bootstrap;
mod certificates;
mod client_activity;
mod clock;
mod config;
mod damage_monitor;
mod damaged_log;
mod disk_reserve;
mod domain_space;
mod gauges;
mod identity;
pub mod kv;
mod leader_tasks;
mod limited_placement;
mod log_compactor;
mod machine_report;
mod machines;
mod member_requests;
mod migration;
pub mod node;
mod node_security;
mod node_tracker;
mod open_backup;
mod open_files;
mod propose;
pub mod raft;
mod reclaim_progress;
mod record_check;
mod removal;
mod repair;
mod repair_planner;
mod repair_targets;
mod service;
mod settings;
mod shard_limits;
mod space_reclaimer;
pub mod state;
mod store_size;
mod stripe_ids;
mod tolerance;
mod tolerance_changes;
#[cfg(test)]
mod tolerance_test;
mod topology;
mod version_reclaimer;

pub use config::MetaConfig;
pub use node::MetaNode;
pub use record_check::check_records;
pub use settings::MetaSettings;
