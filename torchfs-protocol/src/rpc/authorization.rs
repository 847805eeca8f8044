//! The table of permissions: what each role may do, and what each request needs.
//!
//! A server checks every request here before its handler sees it. A new request does not compile before it has a line.

use super::extended::{ExtendedRpcRequest, MetaMessage};
use super::group_message::GroupsRequest;
use super::security_settings::Security;
use super::store_message::{ExtendedStoreRequest, StoreMessage};
use super::{MetaRpcRequest, RaftRpcRequest, StoreRpcRequest};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{NodeId, NodeUuid};
use crate::meta::maintenance::{MaintenanceOp, MaintenanceQuery};
use crate::meta::{FeatureOp, FeatureQuery, MembersRequest, MetaOp, MetaQuery, MetaRequest};
use crate::security::{CertificateId, Permission, Subject, TokenId};
use crate::shard::ScrubRequest;
use std::fmt;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_rustls::rustls::pki_types::CertificateDer;

/// The other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    /// It uses no TLS. The cluster permits that, so the peer may do anything.
    Plain,
    /// It has no certificate yet.
    Unknown,
    /// It has a certificate of the cluster.
    Certified(Subject, CertificateId),
}

impl Peer {
    /// The token with which it got its certificate.
    pub(super) fn token(self) -> Option<TokenId> {
        match self {
            Peer::Certified(subject, _) if subject.token != TokenId::NONE => Some(subject.token),
            Peer::Certified(..) | Peer::Plain | Peer::Unknown => None,
        }
    }

    /// The token of a client that may use only some directories.
    pub fn scoped_token(self) -> Option<TokenId> {
        match self {
            Peer::Certified(subject, certificate) if certificate.is_scoped() => Some(subject.token),
            Peer::Certified(..) | Peer::Plain | Peer::Unknown => None,
        }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Peer::Plain => f.write_str("a client without TLS"),
            Peer::Unknown => f.write_str("a client without a certificate"),
            Peer::Certified(subject, _) => write!(f, "the certificate of {}", subject.role),
        }
    }
}

/// What a request to a storage node needs.
pub(super) fn of_store_message(message: &StoreMessage) -> Permission {
    match message {
        StoreMessage::Base(request) => of_store_request(request),
        StoreMessage::New(ExtendedStoreRequest::GetWithKeys(_)) => Permission::ReadShards,
        StoreMessage::New(ExtendedStoreRequest::GetFold { .. }) => Permission::ReadShards,
        StoreMessage::New(ExtendedStoreRequest::PutHashed { .. }) => Permission::ChangeFiles,
    }
}

/// Checks a request to a storage node of a client whose token has a scope. It also needs the permission of its role.
/// The error names what is refused.
pub(super) fn check_scoped_store_message(message: &StoreMessage) -> Result<()> {
    let refused = match message {
        // The store checks each key.
        StoreMessage::New(ExtendedStoreRequest::GetWithKeys(_)) => return Ok(()),
        // The handler lets it replace nothing.
        StoreMessage::Base(StoreRpcRequest::Put { .. }) | StoreMessage::New(ExtendedStoreRequest::PutHashed { .. }) => {
            return Ok(());
        }
        StoreMessage::Base(StoreRpcRequest::Scrub { request: ScrubRequest::Status }) => return Ok(()),
        StoreMessage::Base(StoreRpcRequest::Scrub { request: ScrubRequest::Start }) => "start a scrub",
        StoreMessage::Base(StoreRpcRequest::Get { .. } | StoreRpcRequest::GetMany { .. }) => "read without keys",
        // The fold of a short shard is its content.
        StoreMessage::New(ExtendedStoreRequest::GetFold { .. }) => "read without keys",
        StoreMessage::Base(StoreRpcRequest::Stat { .. } | StoreRpcRequest::List { .. }) => "list shards",
        // Not even those that it has created: a snapshot may use one by now, or repair may have counted it as its copy.
        StoreMessage::Base(StoreRpcRequest::Delete { .. }) => "delete shards",
    };
    Err(Error::new(ErrorKind::PermissionDenied, format!("a token with a scope does not permit to {refused}")))
}

fn of_store_request(request: &StoreRpcRequest) -> Permission {
    match request {
        StoreRpcRequest::Get { .. } | StoreRpcRequest::GetMany { .. } => Permission::ReadShards,
        StoreRpcRequest::Stat { .. } | StoreRpcRequest::List { .. } => Permission::ReadFiles,
        // The handler lets a client delete only what it has just written.
        StoreRpcRequest::Put { .. } | StoreRpcRequest::Delete { .. } => Permission::ChangeFiles,
        StoreRpcRequest::Scrub { request: ScrubRequest::Status } => Permission::ReadCluster,
        StoreRpcRequest::Scrub { request: ScrubRequest::Start } => Permission::Administer,
    }
}

/// What a request of a metadata node needs.
pub(super) fn of_raft_request(request: &RaftRpcRequest) -> Permission {
    match request {
        RaftRpcRequest::Exchange { .. } => Permission::Replicate,
    }
}

/// What a request to a metadata node needs. `node` returns the id of a storage node by its number.
pub(super) fn of_meta_message(message: &MetaMessage, node: impl Fn(NodeId) -> Option<NodeUuid>) -> Vec<Permission> {
    match message {
        MetaMessage::Base(request) => of_meta_request(request, node),
        MetaMessage::New(ExtendedRpcRequest::Apply { op, .. }) => of_ops(&op.0, node),
        MetaMessage::New(ExtendedRpcRequest::Query(query)) => vec![of_feature_query(query)],
        MetaMessage::New(ExtendedRpcRequest::Introduce { .. } | ExtendedRpcRequest::Peers) => {
            vec![Permission::ReadCluster]
        }
        MetaMessage::New(ExtendedRpcRequest::Groups(request)) => vec![match request {
            GroupsRequest::Poll(_) | GroupsRequest::Leave { .. } => Permission::ReadFiles,
            GroupsRequest::List => Permission::ReadCluster,
        }],
        MetaMessage::New(ExtendedRpcRequest::Join(_)) => vec![Permission::Join],
    }
}

fn of_meta_request(request: &MetaRpcRequest, node: impl Fn(NodeId) -> Option<NodeUuid>) -> Vec<Permission> {
    match request {
        MetaRpcRequest::Apply { unused } | MetaRpcRequest::Peers { unused } => match *unused {},
        MetaRpcRequest::Query { query } | MetaRpcRequest::QueryWithHashes { query } => vec![of_query(query, node)],
        MetaRpcRequest::FormatLevel {} | MetaRpcRequest::Introduce { .. } | MetaRpcRequest::SuspectStripes {} => {
            vec![Permission::ReadCluster]
        }
        MetaRpcRequest::Allocate { .. } => vec![Permission::ChangeFiles],
        MetaRpcRequest::Heartbeat { beat } => vec![Permission::ActAsNode(beat.uuid)],
        MetaRpcRequest::Watch { .. } | MetaRpcRequest::ReportOpenFiles { .. } => vec![Permission::ReadFiles],
        MetaRpcRequest::Join { .. } => vec![Permission::Join],
        MetaRpcRequest::ChangeMembers { request: MembersRequest::List } => vec![Permission::ReadCluster],
        MetaRpcRequest::ChangeMembers { .. } => vec![Permission::Administer],
    }
}

fn of_ops(request: &MetaRequest, node: impl Fn(NodeId) -> Option<NodeUuid>) -> Vec<Permission> {
    // A batch without operations is stored too.
    [Permission::ReadCluster].into_iter().chain(request.ops().iter().map(|op| of_op(op, &node))).collect()
}

/// [`MetaOp::rules`] has the permissions of operations.
fn of_op(op: &MetaOp, node: impl Fn(NodeId) -> Option<NodeUuid>) -> Permission {
    let sender = match (op, op.feature()) {
        (MetaOp::MoveShard { to: number, .. } | MetaOp::ReportHashes { node: number, .. }, _)
        | (_, Some(FeatureOp::Maintenance(MaintenanceOp::ClaimParity { node: number, .. }))) => node(*number),
        _ => None,
    };
    // A follower may not know a new node yet. It then checks the general permission, and names the leader.
    sender.map_or(op.rules().permission, Permission::ActAsNode)
}

fn of_query(query: &MetaQuery, node: impl Fn(NodeId) -> Option<NodeUuid>) -> Permission {
    match query {
        MetaQuery::Lookup { .. }
        | MetaQuery::Attr(_)
        | MetaQuery::Open(_)
        | MetaQuery::List { .. }
        | MetaQuery::Resolve { .. }
        | MetaQuery::Parent(_)
        | MetaQuery::ReadLink(_)
        | MetaQuery::Xattr { .. }
        | MetaQuery::Xattrs(_)
        | MetaQuery::Profile(_)
        | MetaQuery::Versions { .. }
        | MetaQuery::Retention(_)
        | MetaQuery::Lock { .. } => Permission::ReadFiles,
        MetaQuery::FsStat
        | MetaQuery::Map
        | MetaQuery::Status
        | MetaQuery::Health
        | MetaQuery::Security
        | MetaQuery::BadShards
        | MetaQuery::ShardHashes(_)
        | MetaQuery::StripeRecords(_)
        | MetaQuery::StripeUsage(_)
        | MetaQuery::Repair
        | MetaQuery::RetainedTotals
        | MetaQuery::Abandoned(_)
        | MetaQuery::StripeConditions(_) => Permission::ReadCluster,
        MetaQuery::Feature(query) => of_feature_query(query),
        MetaQuery::NodeShards { node: number, .. } | MetaQuery::ShardMoves(number) => {
            // A follower may not know a new node yet. It then checks the general permission, and names the leader.
            node(*number).map_or(Permission::ReadCluster, Permission::ActAsNode)
        }
    }
}

fn of_feature_query(query: &FeatureQuery) -> Permission {
    match query {
        FeatureQuery::Origin(_)
        | FeatureQuery::OriginObjects(_)
        | FeatureQuery::OriginTotals
        | FeatureQuery::WriteBack(_)
        | FeatureQuery::Holders
        | FeatureQuery::IsDelegated(_)
        | FeatureQuery::Names { .. } => Permission::ReadFiles,
        FeatureQuery::TreeTotals(_) | FeatureQuery::QuotaRoom(_) | FeatureQuery::Quotas { .. } => Permission::ReadFiles,
        FeatureQuery::Snapshots(_) | FeatureQuery::SnapshotSource(_) => Permission::ReadFiles,
        FeatureQuery::SnapshotUsage(_) | FeatureQuery::ScopeDirectories => Permission::ReadFiles,
        FeatureQuery::Changes { .. } | FeatureQuery::FileDirectory(_) => Permission::ReadFiles,
        FeatureQuery::FormatLevel | FeatureQuery::FailedSave(_) | FeatureQuery::Successor(_) => Permission::ReadFiles,
        FeatureQuery::Xattrs { .. } | FeatureQuery::FileHashes(_) => Permission::ReadFiles,
        FeatureQuery::Maintenance(query) => match query {
            MaintenanceQuery::NodeOrders(uuid) | MaintenanceQuery::Revocations { node: uuid, .. } => {
                Permission::ActAsNode(*uuid)
            }
            MaintenanceQuery::Uncommitted(_) => Permission::ChangeFiles,
            MaintenanceQuery::StripeCopies(_)
            | MaintenanceQuery::ContentProfile(_)
            | MaintenanceQuery::Authors(_)
            | MaintenanceQuery::LostEntries(_)
            | MaintenanceQuery::StagedBelow(_)
            | MaintenanceQuery::ScopeBorders(_)
            | MaintenanceQuery::WidensAccess(_)
            | MaintenanceQuery::UnnamedFiles { .. }
            | MaintenanceQuery::MayBeAtOrigin(_)
            | MaintenanceQuery::LazyFiles(_)
            | MaintenanceQuery::FileProfiles(_) => Permission::ReadFiles,
            MaintenanceQuery::Overview
            | MaintenanceQuery::StripeFates(_)
            | MaintenanceQuery::BackupBoundary
            | MaintenanceQuery::Tolerance
            | MaintenanceQuery::EarlyExpiry
            | MaintenanceQuery::WritableBytes(_)
            | MaintenanceQuery::Stop(_)
            | MaintenanceQuery::Report(_)
            | MaintenanceQuery::Peers => Permission::ReadCluster,
        },
        FeatureQuery::WriteRoom { .. } => Permission::ChangeFiles,
        FeatureQuery::Machines | FeatureQuery::UnhashedStripes | FeatureQuery::TokenDescriptions => {
            Permission::ReadCluster
        }
    }
}

/// Checks the requests of one connection.
#[derive(Clone, Debug)]
pub(super) struct Authorizer {
    pub(super) peer: Peer,
    security: watch::Receiver<Arc<Security>>,
}

impl Authorizer {
    pub(super) fn new(peer: Peer, security: watch::Receiver<Arc<Security>>) -> Self {
        Authorizer { peer, security }
    }

    /// Returns when the peer loses all access, or when one of the authorities that were `trusted` at the start of the
    /// connection loses trust. The connection must end then, so that a node without TLS connects again with TLS, and one
    /// with an old certificate cannot. A certificate that was revoked before can still connect: its requests are
    /// answered with the reason.
    pub(super) async fn locked_out(mut self, trusted: Vec<CertificateDer<'static>>) {
        let is_revoked = |security: &Arc<Security>, token| security.revoked.contains(&token);
        let has_lost_trust = |security: &Arc<Security>| !trusted.iter().all(|old| security.trusted().contains(old));
        let has_ended = match self.peer {
            Peer::Plain => self.security.wait_for(|security| !security.allows_plain).await.is_ok(),
            Peer::Certified(Subject { token, .. }, _) if !is_revoked(&self.security.borrow(), token) => {
                self.security.wait_for(|security| is_revoked(security, token) || has_lost_trust(security)).await.is_ok()
            }
            Peer::Certified(..) | Peer::Unknown => false,
        };
        if !has_ended {
            std::future::pending().await
        }
    }

    /// Checks that the peer may share a cache group with this process: both have the same token with a scope, or neither
    /// has a scope.
    pub(super) fn require_same_scope(&self) -> Result<()> {
        let security = self.security.borrow();
        let message = match (self.peer, &security.tls) {
            (Peer::Plain, None) => return Ok(()),
            (Peer::Certified(..), Some(own)) if self.peer.scoped_token() == own.scoped_token() => return Ok(()),
            (Peer::Certified(..), Some(_)) => "tokens with a scope share no cache with other tokens",
            (Peer::Certified(..), None) => "the cache node has lost its own access",
            (Peer::Plain | Peer::Unknown, _) => "the cache node accepts only clients with a certificate",
        };
        Err(Error::new(ErrorKind::PermissionDenied, message))
    }

    /// Checks that the peer has a permission now. The error names the peer's role and the permission.
    pub(super) fn require(&self, permission: Permission) -> Result<()> {
        let security = self.security.borrow();
        let is_granted = match self.peer {
            Peer::Plain => security.allows_plain,
            Peer::Unknown => permission == Permission::Join,
            Peer::Certified(subject, _) if security.revoked.contains(&subject.token) => {
                let message = format!("the certificate was revoked (token {})", subject.token);
                return Err(Error::new(ErrorKind::PermissionDenied, message));
            }
            Peer::Certified(subject, _) => permission.is_granted_to(subject.role),
        };
        if is_granted {
            return Ok(());
        }
        Err(Error::new(ErrorKind::PermissionDenied, format!("{} does not permit to {permission}", self.peer)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ClientId, RequestId};
    use crate::meta::Command;

    /// Regression: machines without a certificate could fill the Raft log with batches without operations.
    #[test]
    fn a_batch_without_operations_needs_a_certificate() {
        let request = RequestId { client: ClientId(1), sequence: 1 };
        let command = Command { request, answered_below: 1, op: MetaRequest::Batch(Vec::new()) };
        let needed = of_meta_message(&MetaMessage::New(command.into()), |_| None);
        assert_eq!(needed, [Permission::ReadCluster]);
    }
}
