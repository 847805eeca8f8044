//! Scripted scenarios of elections, expiry and recovery on simulated time. The load of the machine does not affect them.
//!
//! Each test runs its nodes and clients on one thread with tokio's paused clock, which advances only when no task has
//! work. The network is in memory. Disks, fjall, TLS and the wall clock are real.

mod ageing;
mod cache_groups;
mod cluster;
mod copied;
mod crowd;
mod damaged;
mod deletion;
mod elections;
mod fleet;
mod full;
mod indexes;
mod lock_expiry;
mod maintenance;
mod members;
mod moves;
mod network;
mod restore;
#[path = "../search/mod.rs"]
mod search;
mod security;
mod slow_steps;
mod training;
mod uncommitted;
mod wiped;
