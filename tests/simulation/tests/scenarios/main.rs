//! Scripted scenarios of elections, expiry and recovery on simulated time. The load of the machine does not affect them.
//!
//! Each test runs its nodes and clients on one thread with tokio's paused clock, which advances only when no task has
//! work. The network and the disks are in memory, and a seed decides all random numbers (`seeded.rs`).

mod ageing;
mod backups;
mod cache_groups;
mod cluster;
mod copied;
mod crowd;
mod cut_off;
mod damaged;
mod deletion;
mod elections;
mod fleet;
mod full;
mod indexes;
mod job_traffic;
mod lock_expiry;
mod maintenance;
mod members;
mod moves;
mod network;
mod restore;
mod retention;
mod routine;
#[path = "../search/mod.rs"]
mod search;
mod security;
mod seeded;
mod slow_steps;
mod system_calls;
mod training;
mod uncommitted;
mod undelete;
mod wiped;
