//! What `torchfs status` asks single metadata nodes: their release, their peers, and stripes that may be lost.

use super::connection::Connection;
use super::peers::{Introduction, PeerList};
use super::{Endpoint, MetaFault, MetaRpcRequest, MetaRpcResponse, Service, mismatch};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::StripeId;
use futures::future::BoxFuture;
use std::time::Duration;

/// Deadline for the answer of a metadata node.
const DEADLINE: Duration = Duration::from_secs(2);

/// Asks a metadata node for its release and its peers. `None` if it runs an earlier release, which cannot tell.
///
/// # Errors
/// If the node does not answer.
pub async fn peers_of(addr: &str, endpoint: &Endpoint) -> Result<Option<PeerList>> {
    peers_of_boxed(addr, endpoint).await
}

fn peers_of_boxed<'a>(addr: &'a str, endpoint: &'a Endpoint) -> BoxFuture<'a, Result<Option<PeerList>>> {
    Box::pin(async move {
        let answer = ask(addr, endpoint, || MetaRpcRequest::Peers {}).await?;
        answer
            .map(|answer| if let MetaRpcResponse::Peers(list) = answer { Ok(list) } else { Err(mismatch(addr)) })
            .transpose()
    })
}

/// Asks the metadata leader for stripes that have too many damaged or missing shards. `None` if it runs an earlier
/// release, which cannot tell.
///
/// # Errors
/// If the node does not answer or does not lead.
pub async fn suspect_stripes(addr: &str, endpoint: &Endpoint) -> Result<Option<Vec<StripeId>>> {
    suspect_stripes_boxed(addr, endpoint).await
}

fn suspect_stripes_boxed<'a>(addr: &'a str, endpoint: &'a Endpoint) -> BoxFuture<'a, Result<Option<Vec<StripeId>>>> {
    Box::pin(async move {
        match ask(addr, endpoint, || MetaRpcRequest::SuspectStripes {}).await? {
            None => Ok(None),
            Some(MetaRpcResponse::SuspectStripes(Ok(stripes))) => Ok(Some(stripes)),
            Some(MetaRpcResponse::SuspectStripes(Err(MetaFault::Failed(error)))) => Err(error),
            Some(MetaRpcResponse::SuspectStripes(Err(MetaFault::NotLeader(_)))) => {
                Err(Error::new(ErrorKind::Unavailable, format!("{addr} does not lead any more")))
            }
            Some(_) => Err(mismatch(addr)),
        }
    })
}

async fn ask(addr: &str, endpoint: &Endpoint, make: impl Fn() -> MetaRpcRequest) -> Result<Option<MetaRpcResponse>> {
    let endpoint = endpoint.clone().introducing(None::<Introduction>);
    let connection = Connection::new(addr.to_owned(), Service::Meta, endpoint);
    match connection.knows_peers().await? {
        true => connection.call(make, DEADLINE).await.map(Some),
        false => Ok(None),
    }
}
