//! What `torchfs status` asks the metadata leader: which stripes may be lost.

use super::connection::Connection;
use super::peers::Introduction;
use super::{Endpoint, MetaFault, MetaRpcRequest, MetaRpcResponse, Service, mismatch};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::StripeId;
use futures::future::BoxFuture;
use std::time::Duration;

/// Deadline for the answer of a metadata node.
const DEADLINE: Duration = Duration::from_secs(2);

/// Asks the metadata leader for stripes that have too many damaged or missing shards. Fails if the node does not lead.
pub fn suspect_stripes<'a>(addr: &'a str, endpoint: &'a Endpoint) -> BoxFuture<'a, Result<Vec<StripeId>>> {
    Box::pin(async move {
        let endpoint = endpoint.clone().introducing(None::<Introduction>);
        let connection = Connection::new(addr.to_owned(), Service::Meta, endpoint);
        match connection.call(|| MetaRpcRequest::SuspectStripes {}, DEADLINE).await? {
            MetaRpcResponse::SuspectStripes(Ok(stripes)) => Ok(stripes),
            MetaRpcResponse::SuspectStripes(Err(MetaFault::Failed(error))) => Err(error),
            MetaRpcResponse::SuspectStripes(Err(MetaFault::NotLeader(_))) => {
                Err(Error::new(ErrorKind::Unavailable, format!("{addr} does not lead any more")))
            }
            _ => Err(mismatch(addr)),
        }
    })
}
