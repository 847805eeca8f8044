//! [`peer_report_of`]: asks a metadata node for its peers with their tokens and users, as far as its release knows them.

use super::connection::Connection;
use super::extended::{ExtendedRpcRequest, ExtendedRpcResponse, MetaMessage, MetaReply};
use super::handshake::Greeted;
use super::peers::{ClientAccount, Introduction, PeerReport};
use super::{Endpoint, MetaRpcRequest, MetaRpcResponse, Service, mismatch};
use crate::error::Result;
use futures::future::BoxFuture;
use std::time::Duration;

/// Deadline for the answer of a metadata node.
const DEADLINE: Duration = Duration::from_secs(2);

/// Asks a metadata node for its release and its peers. `None` if its release lists no peers. A node of release 0.2 knows
/// neither tokens nor users.
///
/// # Errors
/// If the node does not answer.
#[doc(hidden)]
pub async fn peer_report_of(addr: &str, endpoint: &Endpoint) -> Result<Option<PeerReport>> {
    peer_report_of_boxed(addr, endpoint).await
}

fn peer_report_of_boxed<'a>(addr: &'a str, endpoint: &'a Endpoint) -> BoxFuture<'a, Result<Option<PeerReport>>> {
    Box::pin(async move {
        let endpoint = endpoint.clone().introducing(None::<Introduction>);
        let connection = Connection::<MetaMessage, MetaReply>::new(addr.to_owned(), Service::Meta, endpoint);
        if !connection.knows_peers().await? {
            return Ok(None);
        }
        let make = |node: Greeted| match node.is_extended {
            true => Ok(MetaMessage::New(ExtendedRpcRequest::Peers)),
            false => Ok(MetaMessage::Base(MetaRpcRequest::Peers {})),
        };
        match connection.call_as_greeted(make, DEADLINE).await? {
            MetaReply::New(ExtendedRpcResponse::Peers(report)) => Ok(Some(report)),
            MetaReply::Base(MetaRpcResponse::Peers(list)) => {
                Ok(Some(PeerReport { accounts: vec![ClientAccount::default(); list.clients.len()], list }))
            }
            _ => Err(mismatch(addr)),
        }
    })
}
