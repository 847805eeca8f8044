//! [`StoreMessage`]: the requests of [`StoreRpc`](super::StoreRpc), and later ones, which are no API.

use super::peers::Introducing;
use super::{Payload, StoreRpcRequest};
use crate::ids::ShardId;
use crate::integrity::pages::PageDigests;
use crate::meta::Appended;
use crate::shard::KeyedRead;
use serde::{Deserialize, Serialize};
use tarpc::RequestName;

/// A request on a connection to a storage node.
pub(super) type StoreMessage = Appended<StoreRpcRequest, ExtendedStoreRequest>;

/// The encoding depends on the order of the variants.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ExtendedStoreRequest {
    /// Answered like `GetMany`. Only clients with a scope send it.
    GetWithKeys(Vec<KeyedRead>),
    /// Answered like `Get`, without checksums.
    GetFold { shard: ShardId, shard_bytes: u32 },
    /// Answered like `Put`.
    PutHashed { shard: ShardId, data: Payload, pages: PageDigests },
}

impl From<StoreRpcRequest> for StoreMessage {
    fn from(request: StoreRpcRequest) -> Self {
        StoreMessage::Base(request)
    }
}

impl RequestName for StoreMessage {
    fn name(&self) -> &str {
        match self {
            StoreMessage::Base(request) => request.name(),
            StoreMessage::New(ExtendedStoreRequest::GetWithKeys(_)) => "StoreRpc.get_with_keys",
            StoreMessage::New(ExtendedStoreRequest::GetFold { .. }) => "StoreRpc.get_fold",
            StoreMessage::New(ExtendedStoreRequest::PutHashed { .. }) => "StoreRpc.put_hashed",
        }
    }
}

impl Introducing for StoreMessage {}
