//! No message, trace or order crashes its decoder, whatever its bytes are.
//!
//! Decoders that are private to a crate are tested there in the same way: see `grep -r Corpus::read`.

use serde::de::DeserializeOwned;
use std::path::Path;
use torchfs_corpus::Corpus;
use torchfs_fuse::control::parse_order;
use torchfs_protocol::rpc::{
    MetaRpcRequest, MetaRpcResponse, RaftRpcRequest, RaftRpcResponse, StoreRpcRequest, StoreRpcResponse,
};
use torchfs_trace::simulation::{SimulationSettings, simulate};
use torchfs_trace::{MAGIC, ReplayPlan, TraceSummary, TracedOpens};

type Decoder = fn(&[u8]);

/// The decoders, each with the name of its corpus.
const DECODERS: [(&str, Decoder); 8] = [
    ("meta_request", message::<MetaRpcRequest>),
    ("meta_response", message::<MetaRpcResponse>),
    ("store_request", message::<StoreRpcRequest>),
    ("store_response", message::<StoreRpcResponse>),
    ("raft_request", message::<RaftRpcRequest>),
    ("raft_response", message::<RaftRpcResponse>),
    ("trace", read_trace),
    ("schedule", read_schedule),
];

fn message<T: DeserializeOwned>(bytes: &[u8]) {
    drop(postcard::from_bytes::<T>(bytes));
}

/// Decodes the bytes as the entries of a trace whose header and checksums are valid.
fn read_trace(entries: &[u8]) {
    let mut header = [&MAGIC[..], &1u32.to_le_bytes(), &[0; 12]].concat();
    let checksum = crc32c::crc32c(&header);
    header[12..16].copy_from_slice(&checksum.to_le_bytes());
    let (length, checksum) = (entries.len() as u32, crc32c::crc32c(entries));
    let file = [&header, &length.to_le_bytes()[..], &checksum.to_le_bytes(), entries].concat();
    drop(TraceSummary::read(&file[..]));
    drop(ReplayPlan::read(&file[..]));
    let workload = TracedOpens::read(&file[..]).and_then(|opens| opens.workload());
    let settings = SimulationSettings { cache_bytes: 1 << 20, ..SimulationSettings::default() };
    drop(workload.and_then(|workload| simulate(&workload, &settings)));
}

fn read_schedule(bytes: &[u8]) {
    drop(parse_order(bytes, Some(Path::new("/mnt")), 1));
}

#[test]
#[ignore = "long tier"]
fn no_bytes_from_a_stranger_crash_a_process() {
    for (name, decode) in DECODERS {
        Corpus::read(name).fuzz(decode);
    }
}
