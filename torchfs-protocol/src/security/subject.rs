//! [`Subject`]: the holder of a certificate, written as DNS names into the certificate.
//!
//! TLS libraries check DNS names by themselves. A client that connects to storage accepts only a certificate for
//! `store.<cluster>.torchfs`. The name with more labels identifies the holder. Names with unknown roles are refused, so
//! later releases can add restrictions.

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClusterId, MetaId, NodeUuid};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use tokio_rustls::rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

/// Follows the token in the name of a client whose token has a scope.
const SCOPED: &str = "scoped";

/// The token with which a certificate was obtained. Revoking the token revokes its certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TokenId(pub u32);

impl TokenId {
    /// Stands for certificates that a metadata node issues to itself and to its own user.
    pub const NONE: TokenId = TokenId(0);

    /// The token of a storage node that joined without one: the first 8 digits of the node's id.
    pub fn of_node(uuid: NodeUuid) -> Self {
        TokenId((uuid.0 >> 96) as u32)
    }

    /// Returns a random id.
    pub fn random() -> Self {
        TokenId(rand::random_range(1..=u32::MAX))
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl FromStr for TokenId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match u32::from_str_radix(text, 16) {
            Ok(id) if text.len() == 8 => Ok(TokenId(id)),
            _ => Err(Error::new(ErrorKind::InvalidInput, format!("'{text}' is not a token id, like 1a2b3c4d"))),
        }
    }
}

/// The secret half of a token.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSecret(pub [u8; 16]);

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecret")
    }
}

/// Tells apart the certificates that were issued for one token. It is a hash of the certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CertificateId {
    hash: [u8; 16],
    /// [`Subject`] has no room for it, because programs construct that type.
    is_scoped: bool,
}

impl CertificateId {
    /// Computes the id of a certificate in DER format.
    pub fn of(certificate: &[u8]) -> Self {
        let mut hash = [0; 16];
        blake3::Hasher::new().update(certificate).finalize_xof().fill(&mut hash);
        let has_scope = |name: &str| name.split('.').nth(1) == Some(SCOPED);
        let certificate = CertificateDer::from(certificate);
        let is_scoped =
            EndEntityCert::try_from(&certificate).is_ok_and(|parsed| parsed.valid_dns_names().any(has_scope));
        CertificateId { hash, is_scoped }
    }

    /// Whether the certificate is that of a client whose token has a scope.
    pub(crate) fn is_scoped(self) -> bool {
        self.is_scoped
    }
}

/// What a client may do with files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ClientAccess {
    /// Read and change all files.
    ReadWrite,
    /// Read all files.
    ReadOnly,
}

/// The role of a certificate's holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Role {
    /// The metadata node with this id.
    Meta(MetaId),
    /// The storage node with this id in its data directory.
    Store(NodeUuid),
    /// A program that uses files.
    Client(ClientAccess),
    /// An administrator of the cluster.
    Admin,
}

impl Role {
    /// Whether the holder answers requests.
    pub(super) fn is_server(self) -> bool {
        matches!(self, Role::Meta(_) | Role::Store(_))
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Role::Meta(id) => write!(f, "metadata node {id}"),
            Role::Store(uuid) => write!(f, "storage node {uuid}"),
            Role::Client(ClientAccess::ReadWrite) => f.write_str("client"),
            Role::Client(ClientAccess::ReadOnly) => f.write_str("read-only client"),
            Role::Admin => f.write_str("administrator"),
        }
    }
}

/// What a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission {
    /// Ask for a certificate. The metadata node checks the token.
    Join,
    /// Read the state of the cluster.
    ReadCluster,
    /// Read names, attributes and locations of files.
    ReadFiles,
    /// Read shards.
    ReadShards,
    /// Change files.
    ChangeFiles,
    /// Report on stored shards.
    ReportShards,
    /// Act as this storage node.
    ActAsNode(NodeUuid),
    /// Replicate metadata.
    Replicate,
    /// Change the cluster.
    Administer,
}

impl Permission {
    /// The columns of the table: which roles have the permission.
    pub(crate) fn is_granted_to(self, role: Role) -> bool {
        use ClientAccess::{ReadOnly, ReadWrite};
        match self {
            Permission::Join => true,
            Permission::ReadCluster => matches!(role, Role::Meta(_) | Role::Store(_) | Role::Client(_) | Role::Admin),
            Permission::ReadFiles => matches!(role, Role::Client(ReadOnly | ReadWrite) | Role::Admin),
            Permission::ReadShards => matches!(role, Role::Store(_) | Role::Client(ReadOnly | ReadWrite) | Role::Admin),
            Permission::ChangeFiles => matches!(role, Role::Client(ReadWrite) | Role::Admin),
            Permission::ReportShards => matches!(role, Role::Store(_)),
            Permission::ActAsNode(uuid) => role == Role::Store(uuid),
            Permission::Replicate => matches!(role, Role::Meta(_)),
            Permission::Administer => role == Role::Admin,
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Permission::Join => "ask for a certificate",
            Permission::ReadCluster => "read the state of the cluster",
            Permission::ReadFiles => "read files",
            Permission::ReadShards => "read shards",
            Permission::ChangeFiles => "change files",
            Permission::ReportShards => "report shards as good",
            Permission::ActAsNode(uuid) => return write!(f, "act as storage node {uuid}"),
            Permission::Replicate => "replicate metadata",
            Permission::Administer => "administer the cluster",
        })
    }
}

/// The holder of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Subject {
    /// The cluster that issued the certificate.
    pub cluster: ClusterId,
    /// What the holder is.
    pub role: Role,
    /// The token that the certificate was issued for.
    pub token: TokenId,
}

/// The name that every metadata node of a cluster has.
pub(super) fn meta_name(cluster: ClusterId) -> String {
    format!("meta.{cluster}.torchfs")
}

/// The name that every storage node of a cluster has.
pub(super) fn store_name(cluster: ClusterId) -> String {
    format!("store.{cluster}.torchfs")
}

/// The name in the certificate of a cluster's authority.
pub(super) fn authority_name(cluster: ClusterId) -> String {
    format!("authority.{cluster}.torchfs")
}

/// Parses the names of an authority's certificate.
pub(super) fn cluster_of_authority<'a>(mut names: impl Iterator<Item = &'a str>) -> Option<ClusterId> {
    let cluster = names.next()?.strip_prefix("authority.")?.strip_suffix(".torchfs")?;
    u128::from_str_radix(cluster, 16).ok().map(ClusterId)
}

impl Subject {
    /// The DNS names in the certificate.
    pub(super) fn dns_names(&self) -> Vec<String> {
        let Subject { cluster, role, token } = *self;
        match role {
            Role::Meta(id) => vec![format!("{token}.{id}.{}", meta_name(cluster)), meta_name(cluster)],
            Role::Store(uuid) => vec![format!("{token}.{uuid}.{}", store_name(cluster)), store_name(cluster)],
            Role::Client(ClientAccess::ReadWrite) => vec![format!("{token}.client.{cluster}.torchfs")],
            Role::Client(ClientAccess::ReadOnly) => vec![format!("{token}.read-only.client.{cluster}.torchfs")],
            Role::Admin => vec![format!("{token}.admin.{cluster}.torchfs")],
        }
    }

    /// The DNS names in the certificate of a client whose token has a scope.
    pub(super) fn scoped_dns_names(&self) -> Vec<String> {
        self.dns_names().iter().map(|name| name.replacen('.', &format!(".{SCOPED}."), 1)).collect()
    }

    /// Parses the DNS names of a certificate; `None` if this release does not know such a holder.
    pub(super) fn from_dns_names<'a>(names: impl Iterator<Item = &'a str>) -> Option<Self> {
        let name = names.max_by_key(|name| name.matches('.').count())?;
        let labels: Vec<&str> = name.split('.').collect();
        let (cluster, holder) = match labels[..] {
            [ref holder @ .., cluster, "torchfs"] => (ClusterId(u128::from_str_radix(cluster, 16).ok()?), holder),
            _ => return None,
        };
        let (token, role) = match *holder {
            [token, id, "meta"] => (token, Role::Meta(MetaId(id.parse().ok()?))),
            [token, uuid, "store"] => (token, Role::Store(NodeUuid(u128::from_str_radix(uuid, 16).ok()?))),
            [token, "client"] | [token, SCOPED, "client"] => (token, Role::Client(ClientAccess::ReadWrite)),
            [token, "read-only", "client"] | [token, SCOPED, "read-only", "client"] => {
                (token, Role::Client(ClientAccess::ReadOnly))
            }
            [token, "admin"] => (token, Role::Admin),
            _ => return None,
        };
        let token = match (token.parse().ok()?, role) {
            // Earlier releases issued such certificates, which could not be revoked.
            (TokenId::NONE, Role::Store(uuid)) => TokenId::of_node(uuid),
            (token, _) => token,
        };
        Some(Subject { cluster, role, token })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_identify_the_holder() {
        let roles = [
            Role::Meta(MetaId(3)),
            Role::Store(NodeUuid(u128::MAX)),
            Role::Client(ClientAccess::ReadWrite),
            Role::Client(ClientAccess::ReadOnly),
            Role::Admin,
        ];
        for role in roles {
            let subject = Subject { cluster: ClusterId(0xabc), role, token: TokenId(7) };
            let names = subject.dns_names();
            assert_eq!(Subject::from_dns_names(names.iter().map(String::as_str)), Some(subject), "{names:?}");
        }
    }

    #[test]
    fn a_storage_node_without_a_token_has_one_of_its_own() {
        let (cluster, uuid) = (ClusterId(1), NodeUuid(0x1a2b_3c4d << 96 | 5));
        let name = format!("00000000.{uuid}.store.{cluster}.torchfs");
        let subject = Subject::from_dns_names([name.as_str()].into_iter()).expect("an earlier release issued it");
        assert_eq!((subject.role, subject.token.to_string().as_str()), (Role::Store(uuid), "1a2b3c4d"));
    }

    #[test]
    fn unknown_holders_are_refused() {
        let cluster = ClusterId(1);
        for name in [
            format!("00000001.only-images.client.{cluster}.torchfs"),
            format!("00000001.1.2.client.{cluster}.torchfs"),
            format!("client.{cluster}.torchfs"),
            format!("meta.{cluster}.torchfs"),
            "00000001.admin.torchfs".to_string(),
            "example.org".to_string(),
            String::new(),
        ] {
            assert_eq!(Subject::from_dns_names([name.as_str()].into_iter()), None, "{name}");
        }
    }
}
