//! Each variant of each request, response and stored response has the bytes that the release gave it.

use crate::error::{Error, ErrorDetail, Result};
use crate::meta::{MetaRequest, MetaResponse, StoredOutcome};
use crate::rpc::cache_node::{CacheRpcRequest, CacheRpcResponse};
use crate::rpc::codec::{self, FrameHeader, HEADER_BYTES};
use crate::rpc::extended::{MetaMessage, MetaReply};
use crate::rpc::store_message::StoreMessage;
use crate::rpc::{RaftRpcRequest, RaftRpcResponse, StoreRpcResponse};
use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use torchfs_corpus::{ReleasedBytes, variants};

#[test]
fn messages_of_metadata_nodes() {
    // No node or client of the release sends these.
    let unused = ["Base Apply", "Base Peers"];
    frames::<MetaMessage>("meta_requests").check_except(&unused, variants);
    frames::<MetaReply>("meta_responses").check_except(&unused, variants);
    frames::<RaftRpcRequest>("raft_requests").check(variants);
    frames::<RaftRpcResponse>("raft_responses").check(variants);
}

#[test]
fn messages_of_storage_and_cache_nodes() {
    frames::<StoreMessage>("store_requests").check(variants);
    frames::<StoreRpcResponse>("store_responses").check(variants);
    frames::<CacheRpcRequest>("cache_requests").check(variants);
    frames::<CacheRpcResponse>("cache_responses").check(variants);
}

/// The length of a stored response decides which ones a replica forgets. So each outcome must get the same encoding.
#[test]
fn stored_responses() {
    let encode =
        |outcome: &Result<MetaResponse>| postcard::to_vec(&StoredOutcome::new(outcome.clone())).expect("encodes");
    let decode = |bytes: &[u8]| postcard::from_bytes(bytes).map(outcome_of);
    ReleasedBytes { name: "stored_responses", encode, decode }.check(|| {
        let mut outcomes: Vec<_> = variants().into_iter().map(outcome_of).collect();
        // A detail is encoded as bytes, so `variants` does not find it in an error.
        for detail in variants::<ErrorDetail>() {
            let error = Error::busy("text").with_detail(Some(detail));
            outcomes.push(Ok(MetaResponse::Batch(vec![Err(error.clone())])));
            outcomes.push(Err(error));
        }
        outcomes
    });
}

#[test]
fn details_of_errors() {
    let encode = |detail: &ErrorDetail| postcard::to_vec(detail).expect("encodes");
    ReleasedBytes { name: "error_details", encode, decode: |bytes| postcard::from_bytes(bytes) }.check(variants);
}

fn outcome_of(stored: StoredOutcome) -> Result<MetaResponse> {
    stored.into_outcome(&MetaRequest::Batch(Vec::new()))
}

/// The frames lack the envelope of tarpc, whose deadline depends on the time.
fn frames<T: Serialize + DeserializeOwned>(name: &'static str) -> ReleasedBytes<T, Error> {
    ReleasedBytes { name, encode: encode_frame::<T>, decode: decode_frame }
}

fn encode_frame<T: Serialize>(message: &T) -> Vec<u8> {
    let mut head = BytesMut::new();
    let payloads = codec::encode(message, &mut head).expect("encodes");
    [&head[..], &payloads.concat()].concat()
}

fn decode_frame<T: DeserializeOwned>(frame: &[u8]) -> Result<T> {
    let (header, rest) = frame.split_first_chunk::<HEADER_BYTES>().expect("a header");
    let (message, payloads) = rest.split_at(FrameHeader::parse(*header)?.message_bytes);
    codec::decode(message, Bytes::copy_from_slice(payloads))
}
