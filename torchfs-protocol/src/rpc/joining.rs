//! Obtains certificates from metadata nodes, and finds the credentials for a cluster.

use super::connection::Connection;
use super::handshake::request_authority;
use super::security_settings::Security;
use super::slow_peers::repeat_while_slow;
use super::{Endpoint, MetaFault, MetaRpcRequest, MetaRpcResponse, Service, mismatch, socket};
use crate::error::{Error, ErrorKind, Result};
use crate::security::{
    AuthorityCertificates, Encryption, JoinReply, JoinRequest, JoinToken, Keyring, KnownCluster, PendingKey, Role,
    TlsConfig, TlsCredentials,
};
use crate::settings::{CONNECT_DEADLINE, META_DEADLINE};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use std::collections::VecDeque;
use std::time::Duration;

/// Joins a cluster with a token. Returns the new credentials. A metadata node also gets the authority's key as text.
/// Fails with `WrongCluster` if none of the addresses in the token belongs to the token's cluster, `PermissionDenied`
/// if the token is not valid for the role, and `Unavailable` if no metadata node answers.
pub async fn join(token: &JoinToken, role: Role) -> Result<(TlsCredentials, Option<String>)> {
    repeat_while_slow(META_DEADLINE, || false, || Box::pin(join_once(token, role))).await
}

async fn join_once(token: &JoinToken, role: Role) -> Result<(TlsCredentials, Option<String>)> {
    let mut failure = Error::new(ErrorKind::InvalidInput, "the token names no metadata nodes");
    for addr in &token.metadata_addrs {
        match authority_at(addr).await {
            Ok(authority) => {
                if let Some(certificate) = authority.find(token.authority) {
                    let endpoint = Endpoint::default().secured(TlsConfig::joining(certificate.clone())?);
                    return request(&token.metadata_addrs, &endpoint, role, Some(token)).await;
                }
                let message = format!("{addr} belongs to another cluster than the token");
                failure = Error::new(ErrorKind::WrongCluster, message);
            }
            Err(error) if error.silence() < failure.silence() => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Requests new credentials with an endpoint's own certificate: the same role again, or any role for an administrator.
pub async fn renew(addrs: &[String], endpoint: &Endpoint, role: Role) -> Result<(TlsCredentials, Option<String>)> {
    request(addrs, endpoint, role, None).await
}

fn request<'a>(
    addrs: &'a [String],
    endpoint: &'a Endpoint,
    role: Role,
    token: Option<&'a JoinToken>,
) -> BoxFuture<'a, Result<(TlsCredentials, Option<String>)>> {
    Box::pin(async move {
        let key = PendingKey::generate()?;
        let request = JoinRequest { role, key: key.public_key(), token: token.map(|token| (token.id, token.secret)) };
        let reply = ask_leader(addrs, endpoint, &request).await?;
        Ok((key.certified(reply.certificate, &reply.authority)?, reply.authority_pem))
    })
}

/// Asks the nodes in turn, and those that they name as leader.
async fn ask_leader(addrs: &[String], endpoint: &Endpoint, request: &JoinRequest) -> Result<JoinReply> {
    let mut rest: VecDeque<String> = addrs.iter().cloned().collect();
    let mut asked = Vec::new();
    let mut failure = Error::new(ErrorKind::Unavailable, "no metadata node leads");
    while let Some(addr) = rest.pop_front() {
        if asked.contains(&addr) {
            continue;
        }
        let connection = Connection::new(addr.clone(), Service::Meta, endpoint.clone());
        let make = || MetaRpcRequest::Join { request: request.clone() };
        match connection.call(make, META_DEADLINE).await {
            Ok(MetaRpcResponse::Join(Ok(reply))) => return Ok(reply),
            Ok(MetaRpcResponse::Join(Err(MetaFault::NotLeader(hint)))) => {
                hint.into_iter().for_each(|hint| rest.push_front(hint.addr));
            }
            Ok(MetaRpcResponse::Join(Err(MetaFault::Failed(error)))) if !error.kind().is_transient() => {
                return Err(error);
            }
            Ok(MetaRpcResponse::Join(Err(MetaFault::Failed(error)))) | Err(error) => failure = error,
            Ok(_) => failure = mismatch(&addr),
        }
        asked.push(addr);
    }
    Err(failure)
}

/// Whether credentials have to be renewed: they are old, or the replacement of the authority has begun or ended.
pub async fn are_outdated(credentials: &TlsCredentials, addrs: &[String]) -> bool {
    if credentials.needs_renewal() {
        return true;
    }
    for addr in addrs {
        if let Ok(authority) = authority_at(addr).await {
            return authority != *credentials.authority();
        }
    }
    false
}

/// Asks a metadata node for the certificates of its authority. Nothing proves yet that the answer is right.
/// Fails with `Protocol` if the node uses no certificates, and `Unavailable` if it does not answer.
pub async fn authority_at(addr: &str) -> Result<AuthorityCertificates> {
    authority_within(addr, CONNECT_DEADLINE).await
}

fn authority_within(addr: &str, deadline: Duration) -> BoxFuture<'_, Result<AuthorityCertificates>> {
    Box::pin(async move {
        let mut stream = socket::connect(addr, CONNECT_DEADLINE).await?;
        AuthorityCertificates::from_der(&request_authority(&mut stream, addr, deadline).await?)
    })
}

impl Endpoint {
    /// Creates the endpoint of a client: finds the credentials for the cluster at these addresses.
    ///
    /// The metadata nodes say which authority they have. That is no proof, but the credentials of another cluster would
    /// fail in the TLS handshake. Without matching credentials the connection is plain, which most clusters refuse.
    /// Fails with `PermissionDenied` if a known address no longer belongs to the cluster of its credentials, and no
    /// other does.
    pub async fn of_client(addrs: &[String], keyring: &Keyring, encryption: Encryption) -> Result<Self> {
        Ok(Endpoint::choose(addrs, keyring, encryption, CONNECT_DEADLINE).await?.0)
    }

    /// [`Endpoint::of_client`]. If it has no credentials only because the nodes are slow, it comes with their error.
    pub(super) async fn choose(
        addrs: &[String],
        keyring: &Keyring,
        encryption: Encryption,
        deadline: Duration,
    ) -> Result<(Self, Option<Error>)> {
        let known = keyring.clusters()?;
        if known.is_empty() {
            return Ok((Endpoint::default(), None));
        }
        let is_here = |cluster: &KnownCluster| cluster.metadata_addrs.iter().any(|addr| addrs.contains(addr));
        let mut chosen = known.iter().find(|cluster| is_here(cluster));
        // At a known address, the choice needs no answer.
        let deadline = if chosen.is_some() { CONNECT_DEADLINE } else { deadline };
        let mut asked: FuturesUnordered<_> =
            addrs.iter().map(|addr| async move { (addr, authority_within(addr, deadline).await) }).collect();
        let (mut is_silent, mut refusal, mut slow) = (true, None, None);
        while let Some((addr, answer)) = asked.next().await {
            is_silent &= answer.as_ref().is_err_and(|error| error.kind().is_transient());
            match answer {
                Ok(authority) if known.iter().any(|cluster| cluster.credentials.authority().overlaps(&authority)) => {
                    chosen = known.iter().find(|cluster| cluster.credentials.authority().overlaps(&authority));
                    refusal = None;
                    break;
                }
                Err(error) if error.silence().is_some() => slow = Some(error),
                // Another authority or none. An attacker could answer so to get a plain connection.
                Err(error) if error.kind() != ErrorKind::Protocol => {}
                _ => match chosen {
                    // Another node may have the authority already, which this one is about to learn.
                    Some(cluster) => refusal = Some(is_replaced(addr, cluster, keyring)),
                    None => break,
                },
            }
        }
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
        if chosen.is_none()
            && is_silent
            && let Some((moved, _)) = keyring.moved_cluster(addrs)?
        {
            chosen = known.iter().find(|cluster| cluster.credentials.subject().cluster == moved);
        }
        match chosen {
            Some(cluster) => {
                let tls = TlsConfig::new(cluster.credentials.clone(), encryption)?;
                Ok((Endpoint::default().secured(Security::from(tls)), None))
            }
            None => Ok((Endpoint::default(), slow.filter(|_| is_silent))),
        }
    }
}

fn is_replaced(addr: &str, cluster: &KnownCluster, keyring: &Keyring) -> Error {
    let file = keyring.directory().join(format!("{}.pem", cluster.credentials.subject().cluster));
    let message = format!(
        "{addr} does not have the certificate authority of your credentials any more: get new ones with \
         'torchfs connect TOKEN'; if that cluster no longer exists, delete {}",
        file.display()
    );
    Error::new(ErrorKind::PermissionDenied, message)
}
