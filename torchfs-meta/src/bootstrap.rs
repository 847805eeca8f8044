//! Obtains what a metadata node with a new data directory lacks: the certificate authority, and the other metadata nodes.
//!
//! The node with the lowest id creates the authority. The others get a copy: with a token, with the administrator's secret,
//! or with an administrator's credentials on the same machine. The functions wait until another node answers; drop their
//! future to give up.

use crate::authority;
use crate::config::MetaConfig;
use crate::identity;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Once;
use std::time::Duration;
use torchfs_protocol::meta::{MembersReply, MembersRequest, MetaStore};
use torchfs_protocol::rpc::{self, Endpoint, Listener, MetaClient};
use torchfs_protocol::security::{
    AuthorityFingerprint, CertificateAuthority, Encryption, JoinSecret, JoinToken, Keyring, Role, Subject, TlsConfig,
    TlsCredentials, TokenId,
};
use torchfs_protocol::{ClusterId, Error, ErrorKind, MetaId, Result, private_dir};

/// Pause between attempts to reach another metadata node.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Attempts after which the log says what the node waits for.
const QUIET_ATTEMPTS: u32 = 10;

/// The result of [`obtain_authority`].
#[derive(Debug)]
#[non_exhaustive]
pub struct ObtainedAuthority {
    /// The value for [`MetaConfig::authority`].
    pub authority: CertificateAuthority,
    /// If the authority is new: the token with which each other node joins, once.
    pub founding_tokens: BTreeMap<MetaId, JoinToken>,
}

/// Whether a node needs [`obtain_authority`] before its start: it uses certificates, and its data directory is new.
pub fn needs_authority(config: &MetaConfig) -> Result<bool> {
    let is_new = !config.data.exists() || private_dir::foreign_entry(&config.data, identity::is_leftover)?.is_none();
    Ok(!config.is_insecure && is_new)
}

/// Creates or copies the authority. `others` are addresses of other metadata nodes. Returns `None` if those use no
/// certificates.
/// Fails with `PermissionDenied` if neither the token nor the [credentials of this user](Keyring::of_user) give access.
pub async fn obtain_authority(
    config: &MetaConfig,
    token: Option<&JoinToken>,
    others: &[String],
) -> Result<Option<ObtainedAuthority>> {
    let role = Role::Meta(config.id);
    let own_addr_if_first = config.peers.first_key_value().filter(|(id, _)| **id == config.id).map(|(_, addr)| addr);
    let copied = match (token, own_addr_if_first) {
        (Some(token), _) => {
            Some(retry("the metadata nodes in --join", || async move { parse(rpc::join(token, role).await?.1) }).await?)
        }
        (None, Some(addr)) if !has_cluster(others).await => return create(config, addr).map(Some),
        (None, _) => copy(role, others).await?,
    };
    Ok(copied.map(|authority| ObtainedAuthority { authority, founding_tokens: BTreeMap::new() }))
}

/// Copies the authority from a node with the same secret, and saves it in the data directory. The node with the lowest id
/// creates it instead if all others confirm that they have none. `on_wait` gets the reason of each failed attempt.
/// Fails with `PermissionDenied` if a running cluster has another secret or none.
pub async fn obtain_authority_with_secret(
    config: &MetaConfig,
    secret: &JoinSecret,
    others: &[String],
    listener: &impl Listener,
    on_wait: impl Fn(&Error),
) -> Result<CertificateAuthority> {
    // A directory that cannot be used must not wait for the other nodes first.
    private_dir::make_private(&config.data)?;
    let warning = Once::new();
    let attempt = || async { Box::pin(copy_or_create(config, secret, others, &warning)).await.inspect_err(&on_wait) };
    let obtained = tokio::select! {
        obtained = retry("the other metadata nodes", attempt) => obtained?,
        never = rpc::confirm_no_authority(listener, config.id, secret) => match never {},
    };
    // Before all other files: a node whose directory is in use and has no authority starts without TLS.
    authority::save(&config.data, &obtained)?;
    Ok(obtained)
}

async fn copy_or_create(
    config: &MetaConfig,
    secret: &JoinSecret,
    others: &[String],
    warning: &Once,
) -> Result<CertificateAuthority> {
    let is_first = config.peers.keys().next() == Some(&config.id);
    match rpc::join_with_secret(others, secret, Role::Meta(config.id)).await {
        Err(error) if is_first && error.kind().is_transient() => {}
        joined => return parse(joined?.1),
    }
    let asked = config.peers.iter().skip(1).map(|(id, addr)| rpc::require_no_authority(addr, *id, secret));
    let failures = join_all(asked).await.into_iter().filter_map(Result::err);
    // A refusal says more than silence.
    match failures.min_by_key(|error| error.kind().is_transient()) {
        // Either node may have the wrong secret, so this one waits until that is corrected.
        Some(error) if error.kind() == ErrorKind::PermissionDenied => {
            warning.call_once(|| tracing::warn!("waiting for the other metadata nodes: {error}"));
            Err(error.with_kind(ErrorKind::Unavailable))
        }
        Some(error) => Err(error),
        None => CertificateAuthority::create(ClusterId::random()),
    }
}

/// Asks the running cluster at `others` for the value of [`MetaConfig::peers`].
/// Fails if the cluster refuses the authority of the node, or that cannot be read.
pub async fn find_peers(config: &MetaConfig, others: &[String]) -> Result<BTreeMap<MetaId, String>> {
    let (stored, mut endpoint) = (authority::load(&config.data)?, Endpoint::default());
    if let Some(authority) = config.authority.as_deref().or(stored.as_ref()) {
        let subject = Subject { cluster: authority.cluster(), role: Role::Meta(config.id), token: TokenId::NONE };
        endpoint =
            endpoint.secured(TlsConfig::new(TlsCredentials::issued_by(authority, &subject)?, config.encryption)?);
    }
    let list = || async {
        MetaClient::connect(others.to_vec(), endpoint.clone()).await?.change_members(MembersRequest::List).await
    };
    match retry("the metadata leader", list).await? {
        MembersReply::Members { members, .. } => {
            Ok(members.into_iter().map(|member| (member.status.id, member.status.addr)).collect())
        }
        _ => Err(Error::new(ErrorKind::Protocol, "the metadata leader responded with another kind of message")),
    }
}

/// Whether another metadata node runs already. Then the data directory of this one was lost.
async fn has_cluster(others: &[String]) -> bool {
    for addr in others {
        if rpc::authority_at(addr).await.is_ok() {
            return true;
        }
    }
    false
}

fn create(config: &MetaConfig, own_addr: &str) -> Result<ObtainedAuthority> {
    let authority = CertificateAuthority::create(ClusterId::random())?;
    let token = |id: MetaId| JoinToken {
        id: TokenId::NONE,
        secret: authority.founding_secret(id),
        authority: AuthorityFingerprint::of(authority.certificate()),
        metadata_addrs: vec![own_addr.to_owned()],
    };
    let founding_tokens = config.peers.keys().filter(|id| **id != config.id).map(|&id| (id, token(id))).collect();
    Ok(ObtainedAuthority { authority, founding_tokens })
}

/// Copies the authority from another node with the credentials of this user. Returns `None` if the other nodes use no
/// certificates.
async fn copy(role: Role, others: &[String]) -> Result<Option<CertificateAuthority>> {
    let copied = || async move {
        let mut failure = Error::new(ErrorKind::Unavailable, "no other metadata node responds");
        for addr in others {
            match rpc::authority_at(addr).await {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::Protocol => return Ok(None),
                Err(error) => {
                    failure = error;
                    continue;
                }
            }
            let endpoint =
                Endpoint::of_client(std::slice::from_ref(addr), &Keyring::of_user()?, Encryption::Always).await?;
            if !endpoint.uses_tls() {
                return Err(no_token(addr));
            }
            return parse(rpc::renew(std::slice::from_ref(addr), &endpoint, role).await?.1).map(Some);
        }
        Err(failure)
    };
    retry("another metadata node, or a token for --join", copied).await
}

fn no_token(addr: &str) -> Error {
    let message = format!(
        "{addr} requires a token: pass --join with the token that the first metadata node printed, or with the output \
         of 'torchfs token create meta'"
    );
    Error::new(ErrorKind::PermissionDenied, message)
}

fn parse(authority: Option<String>) -> Result<CertificateAuthority> {
    let text = authority.ok_or_else(|| Error::new(ErrorKind::Protocol, "the metadata node sent no authority"))?;
    CertificateAuthority::from_pem(&text)
}

async fn retry<T, F: Future<Output = Result<T>>>(waiting_for: &str, attempt: impl Fn() -> F) -> Result<T> {
    let mut attempts = 0;
    loop {
        match attempt().await {
            Err(error) if error.kind().is_transient() => {
                attempts += 1;
                if attempts == QUIET_ATTEMPTS {
                    tracing::warn!("waiting for {waiting_for}: {error}");
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            done => return done,
        }
    }
}
