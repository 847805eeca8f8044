//! The disks in memory and the hash of events, which the program and the scenarios share.

pub mod disk;
pub mod kv;
pub mod trace;
