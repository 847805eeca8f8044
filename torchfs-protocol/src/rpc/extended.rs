//! The messages of the extended service of metadata nodes: commands, the queries of features, peers and cache groups.
//!
//! The service shares the connection of [`MetaRpc`](super::MetaRpc): its messages are one further method there.

use super::group_message::{GroupsReply, GroupsRequest};
use super::peers::{Introducing, Introduction, PeerInfo, PeerReport};
use super::{LeaderHint, MetaFault, MetaRpcRequest, MetaRpcResponse};
use crate::error::Error;
use crate::ids::RequestId;
use crate::meta::{Appended, Command, DetailedError, FeatureAnswer, FeatureQuery, MetaResponse, TaggedRequest};
use crate::security::{SecretJoinReply, SecretJoinRequest};
use serde::{Deserialize, Serialize};
use tarpc::RequestName;

/// A request on a connection to a metadata node.
pub(super) type MetaMessage = Appended<MetaRpcRequest, ExtendedRpcRequest>;

/// The response to a [`MetaMessage`].
pub(super) type MetaReply = Appended<MetaRpcResponse, ExtendedRpcResponse>;

/// The encoding depends on the order of the variants.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ExtendedRpcRequest {
    /// The fields of a [`Command`].
    Apply { request: RequestId, answered_below: u64, op: TaggedRequest },
    /// Answers have the hashes of shards.
    Query(FeatureQuery),
    /// Describes the process and its user. The node lists it until the connection ends.
    Introduce { info: PeerInfo, user: String },
    /// The peers of this node, with their tokens and users.
    Peers,
    /// A request about cache groups.
    Groups(GroupsRequest),
    /// A request for a certificate, with a secret instead of a token.
    Join(SecretJoinRequest),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ExtendedRpcResponse {
    Apply(Result<MetaResponse, ExtendedFault>),
    Query(Result<FeatureAnswer, ExtendedFault>),
    Introduce(Result<(), Error>),
    Peers(PeerReport),
    Groups(Result<GroupsReply, ExtendedFault>),
    Join(Result<SecretJoinReply, ExtendedFault>),
}

/// A [`MetaFault`] whose error keeps its detail.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ExtendedFault {
    NotLeader(Option<LeaderHint>),
    Failed(DetailedError),
}

impl From<Command> for ExtendedRpcRequest {
    fn from(Command { request, answered_below, op }: Command) -> Self {
        ExtendedRpcRequest::Apply { request, answered_below, op: TaggedRequest(op) }
    }
}

impl From<&Introduction> for ExtendedRpcRequest {
    fn from(introduction: &Introduction) -> Self {
        ExtendedRpcRequest::Introduce { info: introduction.info(), user: introduction.user().to_owned() }
    }
}

impl From<MetaFault> for ExtendedFault {
    fn from(fault: MetaFault) -> Self {
        match fault {
            MetaFault::NotLeader(hint) => ExtendedFault::NotLeader(hint),
            MetaFault::Failed(error) => ExtendedFault::Failed(DetailedError(error)),
        }
    }
}

impl ExtendedFault {
    pub(super) fn into_fault(self) -> MetaFault {
        match self {
            ExtendedFault::NotLeader(hint) => MetaFault::NotLeader(hint),
            ExtendedFault::Failed(DetailedError(error)) => MetaFault::Failed(error),
        }
    }
}

impl RequestName for MetaMessage {
    fn name(&self) -> &str {
        match self {
            MetaMessage::Base(request) => request.name(),
            MetaMessage::New(ExtendedRpcRequest::Apply { .. }) => "ExtendedRpc.apply",
            MetaMessage::New(ExtendedRpcRequest::Query(_)) => "ExtendedRpc.query",
            MetaMessage::New(ExtendedRpcRequest::Introduce { .. }) => "ExtendedRpc.introduce",
            MetaMessage::New(ExtendedRpcRequest::Peers) => "ExtendedRpc.peers",
            MetaMessage::New(ExtendedRpcRequest::Groups(_)) => "ExtendedRpc.groups",
            MetaMessage::New(ExtendedRpcRequest::Join(_)) => "ExtendedRpc.join",
        }
    }
}

impl Introducing for MetaMessage {
    fn introduction(introduction: &Introduction) -> Option<Self> {
        Some(MetaMessage::New(introduction.into()))
    }
}
