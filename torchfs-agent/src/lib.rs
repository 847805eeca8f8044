//! The agent, a mount without FUSE: serves a [`torchfs_core::Client`] to the programs of one user on a Unix socket.
//! docs/internals/agent-protocol.md defines the protocol.
//!
//! Caching, orders, batches and uploads are in `torchfs-core`. This crate has the frames, handles, limits of memory, and
//! the places of sockets.

mod answer;
mod appends;
mod connection;
mod dataset_table;
mod datasets;
mod frame;
mod handles;
mod indexes;
mod location;
mod names;
mod orders;
mod read_details;
mod reads;
mod receipt;
mod request;
mod server;
mod session;
mod snapshots;
mod staged;
mod state;
mod state_ids;
mod stopping;
mod writes;

#[cfg(test)]
mod protocol_test;

pub use connection::{AgentConnection, AgentInfo};
pub use location::{AgentDirectory, AgentFiles, AgentLock};
pub use server::{AgentSettings, serve};
