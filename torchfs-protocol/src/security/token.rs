//! Tokens. An administrator creates a token, and a machine exchanges it for a certificate.
//!
//! The metadata cluster stores a [`TokenRecord`] with a hash of the secret, until no certificate that was obtained with
//! the token can be valid any more.

use super::authority::{AuthorityPem, CERTIFICATE_LIFETIME, PublicKey};
use super::subject::{ClientAccess, Role, TokenId, TokenSecret};
use crate::error::{Error, ErrorKind, Result};
use crate::meta::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

/// How much longer than its certificates a token is remembered, because clocks differ.
const TOKEN_EXPIRY_MARGIN: Duration = Duration::from_secs(2 * 24 * 3600);

/// The kind of certificates that a token permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TokenGrant {
    /// The certificate of one metadata node.
    Meta,
    /// The certificate of one storage node.
    Store,
    /// Certificates of any number of clients.
    Client(ClientAccess),
    /// The certificate of one administrator.
    Admin,
}

impl TokenGrant {
    /// The role that a machine gets when it asks for `wanted`; `None` if the token is for another kind of machine. The
    /// token decides what a client may do, so clients need not know it.
    pub fn role_for(self, wanted: Role) -> Option<Role> {
        match (self, wanted) {
            (TokenGrant::Meta, Role::Meta(_)) | (TokenGrant::Store, Role::Store(_)) => Some(wanted),
            (TokenGrant::Client(access), Role::Client(_) | Role::Admin) => Some(Role::Client(access)),
            (TokenGrant::Admin, Role::Client(_) | Role::Admin) => Some(Role::Admin),
            _ => None,
        }
    }

    /// Whether the token works once.
    pub fn is_single_use(self) -> bool {
        !matches!(self, TokenGrant::Client(_))
    }
}

impl fmt::Display for TokenGrant {
    /// Writes the arguments of `torchfs token create`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TokenGrant::Meta => "meta",
            TokenGrant::Store => "store",
            TokenGrant::Client(ClientAccess::ReadWrite) => "client",
            TokenGrant::Client(ClientAccess::ReadOnly) => "client --read-only",
            TokenGrant::Admin => "admin",
        })
    }
}

/// The BLAKE3 hash of a [`TokenSecret`].
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSecretHash([u8; 32]);

impl TokenSecretHash {
    /// Computes the hash of a secret.
    pub fn of(secret: &TokenSecret) -> Self {
        TokenSecretHash(blake3::hash(&secret.0).into())
    }
}

impl fmt::Debug for TokenSecretHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecretHash")
    }
}

/// A token to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewToken {
    /// Its id, which no other token may have.
    pub id: TokenId,
    /// The hash of its secret.
    pub secret: TokenSecretHash,
    /// What it permits.
    pub grant: TokenGrant,
    /// How long it can be exchanged for certificates.
    pub lifetime: Duration,
}

impl NewToken {
    /// Creates a token with a random id and secret.
    pub fn generate(grant: TokenGrant, lifetime: Duration) -> (NewToken, TokenSecret) {
        let secret = TokenSecret(rand::random());
        (NewToken { id: TokenId::random(), secret: TokenSecretHash::of(&secret), grant, lifetime }, secret)
    }
}

/// A token as administrators see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Its id.
    pub id: TokenId,
    /// What it permits.
    pub grant: TokenGrant,
    /// When it was created.
    pub created: Timestamp,
    /// Until when it can be exchanged for certificates.
    pub expires: Timestamp,
    /// How many certificates were obtained with it, without renewals.
    pub uses: u32,
    /// When a certificate was last obtained with it or renewed.
    pub last_used: Option<Timestamp>,
}

/// A change of the cluster's tokens or of its access rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecurityOp {
    /// Creates a token. Fails with `Exists` if the id is in use.
    CreateToken(NewToken),
    /// Revokes a token and all certificates that were obtained with it. Fails with `NotFound` for an unknown token.
    RevokeToken(TokenId),
    /// Permits or ends connections without TLS. Fails with `Conflict` if a metadata node has no certificate.
    SetPlainAccess(bool),
    /// Begins or ends the replacement of the certificate authority: see
    /// [`CertificateAuthority::successor`](super::CertificateAuthority::successor). Fails with `Conflict` if the new
    /// authority does not replace the present one.
    ReplaceAuthority(AuthorityPem),
}

/// The access rules of a cluster, and its tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityState {
    /// Whether connections without TLS are possible.
    pub allows_plain: bool,
    /// Tokens whose certificates are refused.
    pub revoked: BTreeSet<TokenId>,
    /// All other tokens. After a restore, also [`TokenId::NONE`]: see [`SecurityState::lists_all_access`].
    pub tokens: Vec<Token>,
    /// Machines that recently connected to the metadata leader without TLS.
    pub plain_peers: Vec<IpAddr>,
}

/// A token as the metadata cluster stores it. Stored answers contain the texts of its errors, so they never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    secret: TokenSecretHash,
    grant: TokenGrant,
    created: Timestamp,
    expires: Timestamp,
    uses: u32,
    last_used: Option<Timestamp>,
    /// The key that was certified for a token that works once. A repeated request with this key is no second use.
    key: Option<PublicKey>,
    revoked: Option<Timestamp>,
}

impl TokenRecord {
    /// Creates the record of a new token.
    pub fn new(token: &NewToken, now: Timestamp) -> Self {
        let NewToken { secret, grant, lifetime, .. } = *token;
        let expires = now.plus(lifetime);
        TokenRecord { secret, grant, created: now, expires, uses: 0, last_used: None, key: None, revoked: None }
    }

    /// Checks that a machine knows the secret, and that the token is of the right kind. Returns the role that the
    /// machine gets.
    pub fn check(&self, id: TokenId, secret: &TokenSecret, role: Role) -> Result<Role> {
        // The comparison of hashes takes the same time for all secrets.
        if blake3::hash(&secret.0) != self.secret.0 {
            return Err(unknown_token(id));
        }
        if let Some(role) = self.grant.role_for(role) {
            return Ok(role);
        }
        denied(format!(
            "token {id} permits no certificate of the role '{role}': it was created with 'torchfs token create {}'",
            self.grant
        ))
    }

    /// Records that a key gets a certificate.
    /// Fails with `PermissionDenied` if the token was revoked, has expired or was already used.
    pub fn note_use(&mut self, id: TokenId, key: &PublicKey, now: Timestamp) -> Result<()> {
        self.check_not_revoked(id)?;
        let advice = format!("create another one with 'torchfs token create {}'", self.grant);
        if now > self.expires {
            return denied(format!("token {id} has expired: {advice}"));
        }
        if self.grant.is_single_use() {
            if self.key.as_ref().is_some_and(|used| used != key) {
                return denied(format!("token {id} was already used, and it works once: {advice}"));
            }
            (self.key, self.uses) = (Some(key.clone()), 1);
        } else {
            self.uses = self.uses.saturating_add(1);
        }
        self.last_used = Some(now);
        Ok(())
    }

    /// Records that a certificate of this token is renewed. Fails with `PermissionDenied` if the token was revoked.
    pub fn note_renewal(&mut self, id: TokenId, now: Timestamp) -> Result<()> {
        self.check_not_revoked(id)?;
        self.last_used = Some(now);
        Ok(())
    }

    /// Revokes the token and its certificates.
    pub fn revoke(&mut self, now: Timestamp) {
        self.revoked.get_or_insert(now);
    }

    /// Whether the token was revoked.
    pub fn is_revoked(&self) -> bool {
        self.revoked.is_some()
    }

    /// Whether neither the token nor any of its certificates can be valid any more.
    pub fn is_obsolete(&self, now: Timestamp) -> bool {
        let certified = self.last_used.map(|used| used.plus(CERTIFICATE_LIFETIME + TOKEN_EXPIRY_MARGIN));
        now > certified.unwrap_or(self.created).max(self.expires)
    }

    /// The token without its secret.
    pub fn listed(&self, id: TokenId) -> Token {
        let TokenRecord { grant, created, expires, uses, last_used, .. } = *self;
        Token { id, grant, created, expires, uses, last_used }
    }

    fn check_not_revoked(&self, id: TokenId) -> Result<()> {
        if self.is_revoked() { denied(format!("token {id} was revoked")) } else { Ok(()) }
    }
}

impl SecurityState {
    /// Describes these access rules and tokens.
    pub fn new(allows_plain: bool, records: impl IntoIterator<Item = (TokenId, TokenRecord)>) -> Self {
        let mut state =
            SecurityState { allows_plain, revoked: BTreeSet::new(), tokens: Vec::new(), plain_peers: Vec::new() };
        for (id, record) in records {
            if record.is_revoked() {
                state.revoked.insert(id);
            } else {
                state.tokens.push(record.listed(id));
            }
        }
        state
    }

    /// Whether certificates of tokens that are not listed are refused. This holds once a restore from a backup is
    /// confirmed, because the backup lacks later tokens. Storage nodes in the cluster map are exempt: they list their
    /// token by themselves.
    ///
    /// The list then includes [`TokenId::NONE`], the access of the metadata nodes and their users.
    pub fn lists_all_access(&self) -> bool {
        self.tokens.iter().any(|token| token.id == TokenId::NONE)
    }

    /// Marks the list of tokens as [complete](SecurityState::lists_all_access) since a time.
    pub fn end_unlisted_access(&mut self, since: Timestamp) {
        let (id, grant) = (TokenId::NONE, TokenGrant::Admin);
        self.tokens.push(Token { id, grant, created: since, expires: since, uses: 0, last_used: None });
    }
}

/// The error for a token without a record. It is also the error for a wrong secret, which reveals no valid ids.
pub fn unknown_token(id: TokenId) -> Error {
    let message = format!("the cluster does not know token {id}: copy the whole token, or create another one");
    Error::new(ErrorKind::PermissionDenied, message)
}

fn denied<T>(message: String) -> Result<T> {
    Err(Error::new(ErrorKind::PermissionDenied, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeUuid;
    use crate::security::PendingKey;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn day(days: u32) -> Timestamp {
        Timestamp::default().plus(DAY * days)
    }

    fn key() -> PublicKey {
        PendingKey::generate().expect("random numbers").public_key()
    }

    fn refusal(result: Result<()>) -> String {
        let error = result.expect_err("refused");
        assert_eq!(error.kind(), ErrorKind::PermissionDenied);
        error.to_string()
    }

    #[test]
    fn a_store_token_works_once_and_a_client_token_until_it_expires() {
        let (id, first, second) = (TokenId(7), key(), key());
        let record = |grant| TokenRecord::new(&NewToken::generate(grant, DAY * 30).0, day(0));
        let mut store = record(TokenGrant::Store);
        store.note_use(id, &first, day(1)).expect("the first use");
        store.note_use(id, &first, day(1)).expect("the answer was lost");
        assert!(refusal(store.note_use(id, &second, day(1))).contains("already used"));
        assert_eq!(store.listed(id).uses, 1);

        let mut client = record(TokenGrant::Client(ClientAccess::ReadOnly));
        client.note_use(id, &first, day(1)).expect("the first machine");
        client.note_use(id, &second, day(30)).expect("the second machine");
        assert!(refusal(client.note_use(id, &second, day(31))).contains("expired"));
        client.note_renewal(id, day(300)).expect("certificates outlive their token");
        client.revoke(day(301));
        assert!(refusal(client.note_renewal(id, day(302))).contains("revoked"));
        assert!(!client.is_obsolete(day(300 + 365)) && client.is_obsolete(day(300 + 370)));
    }

    #[test]
    fn a_token_is_checked_against_its_secret_and_the_role() {
        let (token, secret) = NewToken::generate(TokenGrant::Client(ClientAccess::ReadOnly), DAY);
        let record = TokenRecord::new(&token, day(0));
        let other = refusal(record.check(token.id, &TokenSecret([0; 16]), Role::Admin).map(drop));
        assert!(other.contains("does not know"), "{other}");
        for role in [Role::Client(ClientAccess::ReadWrite), Role::Admin] {
            let given = record.check(token.id, &secret, role).expect("a client");
            assert_eq!(given, Role::Client(ClientAccess::ReadOnly), "the token decides");
        }
        let store = refusal(record.check(token.id, &secret, Role::Store(NodeUuid(1))).map(drop));
        assert!(store.contains("client --read-only"), "{store}");
    }
}
