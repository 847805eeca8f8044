//! Sets whether connections without TLS are accepted, and rotates the cluster's certificate authority.
//!
//! A rotation has two steps. [`rotate_authority`] adds a new authority while the old one stays trusted, and nodes and
//! clients renew their certificates. [`finish_rotation`] removes the old one, after checking that no node or connected
//! client still needs it.

use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::messages::hinted;
use futures::future::join_all;
use std::net::IpAddr;
use torchfs_protocol::meta::Status;
use torchfs_protocol::meta::maintenance::USAGE_INTERVAL;
use torchfs_protocol::rpc::{self, Endpoint, MetaClient, StoreClient};
use torchfs_protocol::security::{
    AuthorityFingerprint, AuthorityPem, CertificateAuthority, Encryption, Keyring, KnownCluster, Role, SecurityOp,
    TlsConfig,
};

/// How a cluster uses TLS.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TlsStatus {
    /// Whether the certificate authority is being replaced.
    pub is_rotating: bool,
    /// Whether connections without TLS are accepted.
    pub allows_plain: bool,
    /// The machines that use such connections.
    pub plain_peers: Vec<IpAddr>,
}

/// Finds out how the cluster uses TLS.
pub async fn tls_status(client: &Client) -> Result<TlsStatus> {
    let (is_rotating, state) = (client.endpoint()?.is_rotating(), client.meta().security().await?);
    Ok(TlsStatus {
        is_rotating,
        allows_plain: state.allows_plain,
        plain_peers: state.plain_peers.into_iter().collect(),
    })
}

/// Refuses connections without TLS from now on.
///
/// # Errors
/// `InvalidInput` if this client would lose its access.
pub async fn require_tls(client: &Client) -> Result<()> {
    if !client.endpoint()?.uses_tls() {
        let error = Error::new(ErrorKind::InvalidInput, "this user has no credentials, and would lose access");
        return Err(hinted(error, "get some with `torchfs connect TOKEN`, or restart a metadata node as this user"));
    }
    client.meta().change_security(SecurityOp::SetPlainAccess(false)).await
}

/// Accepts connections without TLS from now on.
pub async fn allow_plain(client: &Client) -> Result<()> {
    client.meta().change_security(SecurityOp::SetPlainAccess(true)).await
}

/// Begins to replace the certificate authority. Its key is created here, so this takes no client: it makes connections
/// that are always encrypted. Nodes and running clients renew their certificates within a minute.
pub async fn rotate_authority(metadata_addrs: &[String], keyring: &Keyring) -> Result<()> {
    let (client, _, present) = fetch_authority(metadata_addrs, keyring).await?;
    let next = AuthorityPem(present.successor()?.to_pem());
    client.meta().change_security(SecurityOp::ReplaceAuthority(next)).await
}

/// Ends the trust in the authority that [`rotate_authority`] has replaced.
///
/// # Errors
/// `InvalidInput` if none is being replaced; `Conflict`, with a line for each, if nodes or connected clients still need it.
pub async fn finish_rotation(metadata_addrs: &[String], keyring: &Keyring) -> Result<()> {
    Box::pin(end_rotation(metadata_addrs, keyring, false)).await.map(drop)
}

/// [`finish_rotation`] without waiting for clients. Returns a line for each that may need a new token now.
///
/// # Errors
/// As [`finish_rotation`].
pub async fn force_rotation_end(metadata_addrs: &[String], keyring: &Keyring) -> Result<Vec<String>> {
    Box::pin(end_rotation(metadata_addrs, keyring, true)).await
}

async fn end_rotation(metadata_addrs: &[String], keyring: &Keyring, is_forced: bool) -> Result<Vec<String>> {
    let (client, status, present) = fetch_authority(metadata_addrs, keyring).await?;
    if present.certificates().bridge().is_none() {
        return Err(Error::new(ErrorKind::InvalidInput, "the certificate authority is not being replaced"));
    }
    let next = present.without_previous();
    let outdated = outdated_nodes(&next, &status).await?;
    if !outdated.is_empty() {
        let message = format!("these nodes have not renewed their certificates:\n  {}", outdated.join("\n  "));
        let hint = "repeat the command in a minute; start nodes that are down, or remove them with `torchfs node rm`";
        return Err(hinted(Error::new(ErrorKind::Conflict, message), hint));
    }
    let clients = outdated_clients(&client, &next).await?;
    if !clients.is_empty() && !is_forced {
        let message = format!("these clients would lose their access:\n  {}", clients.join("\n  "));
        let hint = "repeat the command in a minute, or add --force";
        return Err(hinted(Error::new(ErrorKind::Conflict, message), hint));
    }
    client.meta().change_security(SecurityOp::ReplaceAuthority(AuthorityPem(next.to_pem()))).await.map(|()| clients)
}

/// The connected clients that have not reported a certificate of the new authority.
async fn outdated_clients(client: &Client, next: &CertificateAuthority) -> Result<Vec<String>> {
    let peers = client.meta().peer_loads().await?;
    let outdated = peers.iter().filter(|peer| peer.program.is_some()).filter_map(|peer| {
        let reason = match peer.usage {
            Some(usage) if usage.certificate?.0 != AuthorityFingerprint::of(next.certificate()) => {
                "has an old certificate"
            }
            // A younger one has renewed at its start.
            None if peer.age_seconds > USAGE_INTERVAL.as_secs() => "has not reported which certificate it has",
            _ => return None,
        };
        Some(format!("{}: {reason}", super::peers::peer_text(peer)))
    });
    Ok(outdated.collect())
}

async fn fetch_authority(addrs: &[String], keyring: &Keyring) -> Result<(Client, Status, CertificateAuthority)> {
    let client = Client::builder().metadata_addrs(addrs).keyring(keyring.clone()).encryption(Encryption::Always);
    let client = client.connect().await?;
    let status = client.status().await?;
    let endpoint = Endpoint::of_client(addrs, keyring, Encryption::Always).await?;
    let (_, key) = rpc::renew(addrs, &endpoint, Role::Meta(status.leader)).await?;
    let key = key.ok_or_else(|| Error::new(ErrorKind::Protocol, "the metadata node sent no authority"))?;
    Ok((client, status, CertificateAuthority::from_pem(&key)?))
}

/// Connects to all nodes with trust in the new authority only. Returns those that fail, with the reason.
async fn outdated_nodes(next: &CertificateAuthority, status: &Status) -> Result<Vec<String>> {
    let credentials = KnownCluster::administered(next, Vec::new())?.credentials;
    let endpoint = Endpoint::of_cluster(next.cluster()).secured(TlsConfig::new(credentials, Encryption::Always)?);
    let metas = status.metas.iter().map(|node| async {
        let failure = MetaClient::connect(vec![node.addr.clone()], endpoint.clone()).await.err()?;
        Some(format!("metadata node {}: {}", node.id, reason(&failure)))
    });
    let stores = status.stores.iter().map(|store| async {
        let client = StoreClient::new(&store.record.addr, endpoint.clone()).of_node(&store.record);
        Some(format!("storage node {}: {}", store.record.id, reason(&client.connect().await.err()?)))
    });
    let (metas, stores) = tokio::join!(join_all(metas), join_all(stores));
    Ok(metas.into_iter().chain(stores).flatten().collect())
}

fn reason(failure: &Error) -> String {
    match failure.kind() {
        ErrorKind::WrongCluster => "has an old certificate".to_owned(),
        _ => failure.to_string(),
    }
}
