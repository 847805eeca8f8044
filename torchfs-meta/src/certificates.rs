//! Issues certificates to machines with a token or a secret, and renews certificates.
//!
//! Only the leader does this, because it knows which tokens were used or revoked. The exception are the other metadata
//! nodes of a new cluster: no quorum exists before they have joined, so every node with the authority admits them.
//! It also admits each metadata node with the administrator's secret.

use crate::service::MetadataServer;
use crate::state;
use std::sync::Arc;
use std::time::Duration;
use torchfs_protocol::meta::{FeatureOp, InternalOp, MetaOp};
use torchfs_protocol::rpc::{MetaFault, Peer};
use torchfs_protocol::security::{
    AuthorityPem, CertificateAuthority, ClientAccess, JoinReply, JoinRequest, JoinSecret, NewToken, Role,
    SecretJoinReply, SecretJoinRequest, SecurityOp, Subject, TokenDescription, TokenGrant, TokenId, TokenSecret,
};
use torchfs_protocol::{Error, ErrorKind, MetaId, Result};
use tracing::info;

/// How long a token is remembered that is created for a node and then not used, because the leader fails.
const UNUSED_TOKEN_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// The name of the token of all administrators that have joined with the secret.
const ADMIN_SECRET_NAME: &str = "admin-secret";

/// Half of all tokens, so that a holder of the storage nodes' secret cannot use them up.
const SECRET_STORE_TOKENS_MAX: usize = 2048;

impl MetadataServer {
    /// See [`MetaService::join`](torchfs_protocol::rpc::MetaService::join).
    pub(crate) async fn issue_certificate(&self, request: JoinRequest, peer: Peer) -> Result<JoinReply, MetaFault> {
        let authority = self.security.authority();
        if let (Some((TokenId::NONE, secret)), Some(authority)) = (&request.token, &authority) {
            self.check_founder(authority, request.role, secret)?;
            return Ok(issue(authority, TokenId::NONE, &request)?);
        }
        if let (Some(authority), Role::Meta(id), Peer::Certified(subject, _)) = (&authority, request.role, peer)
            && subject.role == Role::Admin
            && self.consensus.members().addrs.contains_key(&id)
            && !self.consensus.has_met(id)
        {
            return Ok(issue(authority, TokenId::NONE, &request)?);
        }
        self.read_barrier().await?;
        let Some(authority) = authority else {
            let message = "this cluster has no certificates: connect without a token";
            return Err(Error::new(ErrorKind::Unsupported, message).into());
        };
        if let Role::Meta(id) = request.role {
            self.check_member(id)?;
        }
        let (token, role) = match &request.token {
            Some((id, secret)) => (*id, state::check_token(&*self.state.view()?, *id, secret, request.role)?),
            None => (self.permitted_by(peer, request.role)?, request.role),
        };
        if request.token.is_some() {
            state::check_restored_token(&*self.state.view()?, token, role)?;
        }
        // This checks the key before it is stored.
        let mut reply = issue(&authority, token, &JoinRequest { role, ..request.clone() })?;
        // A restore from a backup may have lost the scope of a certificate that is renewed.
        let scope = state::scope_of(&*self.state.view()?, token)?;
        if peer.scoped_token() == Some(token) || !scope.is_empty() {
            let subject = Subject { cluster: authority.cluster(), role, token };
            reply.certificate = authority.issue_scoped(&subject, &scope, &request.key)?.to_vec();
        }
        if token != TokenId::NONE {
            if request.token.is_none() {
                self.list_token(token, role, None).await?;
            }
            let key = request.token.map(|_| request.key);
            self.proposer.propose_internal(InternalOp::UseToken { token, key }).await?;
        }
        info!(%token, "issued a certificate to {role}");
        Ok(reply)
    }

    /// Issues a certificate to a machine that proves that it knows the secret for its role.
    pub(crate) async fn issue_for_secret(&self, request: SecretJoinRequest) -> Result<SecretJoinReply, MetaFault> {
        let Some(authority) = self.security.authority() else {
            let message = "this cluster has no certificates: connect without a secret";
            return Err(Error::new(ErrorKind::Unsupported, message).into());
        };
        let (secret, proven_form) = self.proven_secret(&authority, &request)?;
        let (role, admin_token) = (request.role, secret.admin_token(authority.cluster()));
        // Each form has its own token, and another node's file may have another form.
        let mut tokens = secret.forms().map(|form| form.admin_token(authority.cluster()));
        let revoked = tokens.find(|token| self.state.access_rules().borrow().revoked.contains(token));
        let token = match role {
            Role::Store(uuid) => TokenId::of_node(uuid),
            // Also for metadata nodes, because their key gives all access.
            _ if revoked.is_some() => {
                let token = revoked.unwrap_or(admin_token);
                let message =
                    format!("this --admin-secret was revoked (token {token}): give all metadata nodes a new one");
                return Err(Error::new(ErrorKind::PermissionDenied, message).into());
            }
            Role::Meta(id) => self.check_member(id).map(|()| TokenId::NONE)?,
            Role::Admin | Role::Client(_) => admin_token,
        };
        if let Ok(view) = self.state.view()
            && !matches!(role, Role::Store(_))
        {
            state::check_restored_token(&*view, admin_token, role)?;
        }
        // This checks the key before a token is stored.
        let reply = issue(&authority, token, &JoinRequest { role, key: request.key.clone(), token: None })?;
        if !matches!(role, Role::Meta(_)) {
            self.record_secret_use(token, role).await?;
        }
        info!(%token, "issued a certificate to {role}, which knows the secret");
        Ok(proven_form.reply(&request, reply))
    }

    /// The secret for the role in a request, and the form of it that the request proves.
    fn proven_secret(
        &self,
        authority: &CertificateAuthority,
        request: &SecretJoinRequest,
    ) -> Result<(&JoinSecret, JoinSecret)> {
        let denied = |message: String| Error::new(ErrorKind::PermissionDenied, message);
        let (secret, flag) = match request.role {
            Role::Store(_) => (&self.secrets.store, "--store-secret"),
            Role::Meta(_) | Role::Admin => (&self.secrets.admin, "--admin-secret"),
            Role::Client(_) => return Err(denied("no secret admits clients: they need a token".to_owned())),
        };
        let id = self.consensus.id();
        match secret {
            Some(secret) => match secret.forms().find(|form| form.has_made(request, authority.certificate())) {
                Some(form) => Ok((secret, form)),
                None => Err(denied(format!("the secret is wrong: metadata node {id} has another {flag}"))),
            },
            None => Err(denied(format!("metadata node {id} runs without {flag}: start it with one, or use a token"))),
        }
    }

    /// Lists the token of a storage node or an administrator, so that it can be revoked. Fails if it was revoked.
    async fn record_secret_use(&self, token: TokenId, role: Role) -> Result<(), MetaFault> {
        self.read_barrier().await?;
        // A storage node chooses its id, and with that its token. It must not hide behind one of another role, or none.
        let tokens = state::security_state(&*self.state.view()?)?.tokens;
        let of_stores = tokens.iter().filter(|listed| listed.grant == TokenGrant::Store).count();
        let listed = tokens.into_iter().find(|listed| listed.id == token);
        if token == TokenId::NONE || listed.as_ref().is_some_and(|listed| listed.grant != grant_of(role)) {
            let remedy = if role == Role::Admin { "another secret" } else { "an empty data directory" };
            let message = format!("{role} cannot get token {token}, which has another use: try {remedy}");
            return Err(Error::new(ErrorKind::PermissionDenied, message).into());
        }
        if listed.is_none() {
            if role != Role::Admin && of_stores >= SECRET_STORE_TOKENS_MAX {
                let message =
                    format!("the cluster has {of_stores} tokens of storage nodes, so the secret admits no more");
                return Err(Error::new(ErrorKind::TooLarge, message + ": use `torchfs token create store`").into());
            }
            let name = (role == Role::Admin).then_some(ADMIN_SECRET_NAME);
            self.list_token(token, role, name).await?;
        }
        self.proposer.propose_internal(InternalOp::UseToken { token, key: None }).await.map(drop)
    }

    /// Creates the token of a machine that has got its certificate without one, so that it can be revoked. The
    /// secret is dropped.
    async fn list_token(&self, id: TokenId, role: Role, name: Option<&str>) -> Result<(), MetaFault> {
        let token = NewToken { id, ..NewToken::generate(grant_of(role), UNUSED_TOKEN_LIFETIME).0 };
        let create = match name {
            Some(name) => {
                FeatureOp::CreateToken(token, TokenDescription::new(Some(name.to_owned()), Vec::new())).into()
            }
            None => MetaOp::Security(SecurityOp::CreateToken(token)),
        };
        match self.proposer.propose_own(create).await {
            Err(MetaFault::Failed(error)) if error.kind() == ErrorKind::Exists => Ok(()),
            created => created.map(drop),
        }
    }

    /// Checks a metadata node of a new cluster. Its secret works until the node has taken part for the first time.
    fn check_founder(&self, authority: &CertificateAuthority, role: Role, secret: &TokenSecret) -> Result<()> {
        let denied = |message: String| Err(Error::new(ErrorKind::PermissionDenied, message));
        let Role::Meta(id) = role else {
            return denied(format!("this token is for a metadata node, not for the role '{role}'"));
        };
        if *secret != authority.founding_secret(id) {
            return denied(format!("this token is not valid for metadata node {id}: each node has its own"));
        }
        self.check_member(id)?;
        if id == self.consensus.id() || self.consensus.has_met(id) {
            return denied(format!(
                "metadata node {id} has already joined: to replace it, create a token with 'torchfs token create meta'"
            ));
        }
        Ok(())
    }

    fn check_member(&self, id: MetaId) -> Result<()> {
        if self.consensus.members().addrs.contains_key(&id) {
            return Ok(());
        }
        let message =
            format!("the cluster has no metadata node {id}: `torchfs meta ls` lists them, `torchfs meta add` adds one");
        Err(Error::new(ErrorKind::InvalidInput, message))
    }

    /// Checks whether a peer may get a certificate without a token. Returns the token that the certificate belongs to.
    fn permitted_by(&self, peer: Peer, role: Role) -> Result<TokenId> {
        match (peer, role) {
            // An administrator whose certificate a metadata node has issued at its start.
            (Peer::Certified(Subject { role: Role::Admin, token: TokenId::NONE, .. }, _), Role::Admin) => {
                Ok(TokenId::random())
            }
            (Peer::Certified(subject, _), _) if subject.role == role => Ok(subject.token),
            (Peer::Certified(subject, _), Role::Store(uuid)) if subject.role == Role::Admin => {
                Ok(TokenId::of_node(uuid))
            }
            (Peer::Certified(subject, _), _) if subject.role == Role::Admin => Ok(subject.token),
            // A storage node that was registered before the cluster had certificates.
            (Peer::Plain, Role::Store(uuid))
                if state::nodes(&*self.state.view()?)?.iter().any(|node| node.uuid == uuid) =>
            {
                Ok(TokenId::of_node(uuid))
            }
            _ => {
                let message = format!("{peer} gets no certificate of the role '{role}' without a token");
                Err(Error::new(ErrorKind::PermissionDenied, message))
            }
        }
    }

    /// Checks and prepares a change of tokens or access rules that needs more than the state.
    pub(crate) async fn prepare_security_change(&self, op: &SecurityOp) -> Result<(), MetaFault> {
        match op {
            SecurityOp::SetPlainAccess(false) => self.require_certificates().await,
            SecurityOp::ReplaceAuthority(authority) => self.check_replacement(authority).await,
            SecurityOp::RevokeToken(id) => self.list_lost_token(*id).await,
            SecurityOp::SetPlainAccess(true) | SecurityOp::CreateToken(_) => Ok(()),
        }
    }

    /// Until a restore is confirmed, tokens from after the backup give access and have no record. This creates one that
    /// can be revoked, and that lasts as long as their certificates.
    async fn list_lost_token(&self, token: TokenId) -> Result<(), MetaFault> {
        self.read_barrier().await?;
        let is_lost = {
            let view = self.state.view()?;
            state::restored_backup(&*view)?.is_some() && !state::security_state(&*view)?.revoked.contains(&token)
        };
        if is_lost && token != TokenId::NONE {
            self.list_token(token, Role::Client(ClientAccess::ReadOnly), None).await?;
            self.proposer.propose_internal(InternalOp::UseToken { token, key: None }).await?;
        }
        Ok(())
    }

    /// Checks that all metadata nodes have a certificate, before connections without TLS end.
    async fn require_certificates(&self) -> Result<(), MetaFault> {
        self.read_barrier().await?;
        if self.security.authority().is_none() {
            let message = "the cluster has no certificates: start its metadata nodes without --insecure";
            return Err(Error::new(ErrorKind::Conflict, message).into());
        }
        let missing = self.consensus.peers_without_tls().await;
        let Some((peer, error)) = missing.first() else { return Ok(()) };
        let message = format!("metadata node {peer} does not respond with TLS, and would be locked out: {error}");
        Err(Error::new(ErrorKind::Conflict, message).into())
    }

    /// Checks that an authority replaces the present one.
    async fn check_replacement(&self, AuthorityPem(text): &AuthorityPem) -> Result<(), MetaFault> {
        self.read_barrier().await?;
        let next = CertificateAuthority::from_pem(text)?;
        let present = self.security.authority();
        let is_trusted = |present: &CertificateAuthority| next.certificates().trusted().contains(present.certificate());
        if present.is_some_and(|present| present.cluster() == next.cluster() && is_trusted(&present)) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Conflict, "this does not replace the present certificate authority").into())
    }

    /// Records the access rules of a new cluster. A cluster without a certificate authority gets one.
    pub(crate) async fn set_up_access(&self) -> Result<(), MetaFault> {
        let Some(cluster) = *self.state.cluster().borrow() else { return Ok(()) };
        let is_done = self.state.access_rules().borrow().allows_plain.is_some();
        if is_done || self.security.is_insecure {
            return Ok(());
        }
        let op = match self.security.authority() {
            Some(_) => MetaOp::Security(SecurityOp::SetPlainAccess(false)),
            None => {
                let authority = AuthorityPem(CertificateAuthority::create(cluster)?.to_pem());
                MetaOp::Internal(InternalOp::ShareAuthority(authority))
            }
        };
        self.proposer.propose_own(op).await.map(drop)
    }
}

fn grant_of(role: Role) -> TokenGrant {
    match role {
        Role::Meta(_) => TokenGrant::Meta,
        Role::Store(_) => TokenGrant::Store,
        Role::Client(access) => TokenGrant::Client(access),
        Role::Admin => TokenGrant::Admin,
    }
}

fn issue(authority: &Arc<CertificateAuthority>, token: TokenId, request: &JoinRequest) -> Result<JoinReply> {
    let subject = Subject { cluster: authority.cluster(), role: request.role, token };
    Ok(JoinReply {
        certificate: authority.issue(&subject, &request.key)?.to_vec(),
        authority: authority.certificates().to_der(),
        authority_pem: matches!(request.role, Role::Meta(_)).then(|| authority.to_pem()),
    })
}
