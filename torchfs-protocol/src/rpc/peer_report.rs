//! [`peer_report_of`]: asks a metadata node for its peers with their tokens and users.

use super::connection::Connection;
use super::extended::{ExtendedRpcRequest, ExtendedRpcResponse, MetaMessage, MetaReply};
use super::peers::{Introduction, PeerReport};
use super::{Endpoint, Service, mismatch};
use crate::error::Result;
use futures::future::BoxFuture;
use std::time::Duration;

/// Deadline for the answer of a metadata node.
const DEADLINE: Duration = Duration::from_secs(2);

/// Asks a metadata node for its release and its peers.
pub fn peer_report_of<'a>(addr: &'a str, endpoint: &'a Endpoint) -> BoxFuture<'a, Result<PeerReport>> {
    Box::pin(async move {
        let endpoint = endpoint.clone().introducing(None::<Introduction>);
        let connection = Connection::<MetaMessage, MetaReply>::new(addr.to_owned(), Service::Meta, endpoint);
        match connection.call(|| MetaMessage::New(ExtendedRpcRequest::Peers), DEADLINE).await? {
            MetaReply::New(ExtendedRpcResponse::Peers(report)) => Ok(report),
            _ => Err(mismatch(addr)),
        }
    })
}
