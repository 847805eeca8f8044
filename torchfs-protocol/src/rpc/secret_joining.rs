//! [`join_with_secret`]: obtains a certificate from a metadata node that knows the same secret.

use super::connection::Connection;
use super::extended::{ExtendedFault, ExtendedRpcRequest, ExtendedRpcResponse, MetaMessage, MetaReply};
use super::joining::authority_at;
use super::{Endpoint, MetaFault, Service, mismatch};
use crate::error::{Error, ErrorKind, Result};
use crate::security::{JoinSecret, PendingKey, Role, TlsConfig, TlsCredentials};
use crate::settings::META_DEADLINE;
use futures::future::BoxFuture;

/// Joins the cluster at these addresses. Returns the new credentials. A metadata node also gets the authority's key as
/// text.
/// Fails with `PermissionDenied` if the metadata nodes have another secret or none, and `Unavailable` if none of them
/// answers or leads.
pub fn join_with_secret<'a>(
    addrs: &'a [String],
    secret: &'a JoinSecret,
    role: Role,
) -> BoxFuture<'a, Result<(TlsCredentials, Option<String>)>> {
    Box::pin(async move {
        let mut failure: Option<Error> = None;
        for addr in addrs {
            let mut answer = Box::pin(prove(addr, secret, role)).await;
            // Nothing proves a hint, so only one is followed.
            if let Err(MetaFault::NotLeader(Some(hint))) = &answer {
                let leader = hint.addr.clone();
                answer = Box::pin(prove(&leader, secret, role)).await;
            }
            let error = match answer {
                Ok(joined) => return Ok(joined),
                Err(MetaFault::NotLeader(_)) => Error::new(ErrorKind::Unavailable, "no metadata node leads"),
                Err(MetaFault::Failed(error)) => error,
            };
            // The nodes differ while a secret is changed, so all are asked. A refusal says more than silence.
            if failure.as_ref().is_none_or(|earlier| earlier.kind().is_transient()) {
                failure = Some(error);
            }
        }
        Err(failure.unwrap_or_else(|| Error::new(ErrorKind::Unavailable, "no metadata node is known")))
    })
}

async fn prove(addr: &str, secret: &JoinSecret, role: Role) -> Result<(TlsCredentials, Option<String>), MetaFault> {
    // TLS must trust only the authority that the proof names. Any other one could be an impostor's.
    let authority = authority_at(addr).await?.current().clone();
    let key = PendingKey::generate()?;
    let request = secret.request(&authority, role, key.public_key());
    let endpoint = Endpoint::default().secured(TlsConfig::joining(authority)?);
    let connection = Connection::<MetaMessage, MetaReply>::new(addr.to_owned(), Service::Meta, endpoint);
    let make = || MetaMessage::New(ExtendedRpcRequest::Join(request.clone()));
    let answer = match connection.call(make, META_DEADLINE).await? {
        MetaReply::New(ExtendedRpcResponse::Join(answer)) => answer.map_err(ExtendedFault::into_fault)?,
        _ => return Err(mismatch(addr).into()),
    };
    let Some(reply) = secret.verified(&request, answer) else {
        let message = format!("{addr} does not know the secret, so it is no metadata node of this cluster");
        return Err(Error::new(ErrorKind::PermissionDenied, message).into());
    };
    Ok((key.certified(reply.certificate, &reply.authority)?, reply.authority_pem))
}
