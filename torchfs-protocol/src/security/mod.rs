//! Certificates of a cluster: who may connect, and as what.
//!
//! Each cluster has its own [`CertificateAuthority`]. It issues a certificate to every node, client and administrator.
//! The certificate contains a [`Subject`]: the cluster and a [`Role`]. [`TlsCredentials`] are a certificate with its
//! private key. `rpc::Endpoint` uses them for all connections.

mod authority;
mod authority_certificates;
mod cache_node_verifier;
mod contexts;
mod credentials;
mod join;
mod join_secret;
mod keyring;
mod saved_addrs;
mod scope;
mod seen_certificates;
mod subject;
mod tls;
mod token;
mod verification;

pub use authority::{AuthorityPem, CertificateAuthority, PublicKey};
pub use authority_certificates::{AuthorityCertificates, AuthorityFingerprint};
pub use contexts::ClusterContext;
pub use credentials::{PendingKey, TlsCredentials};
pub use join::{JoinReply, JoinRequest, JoinToken};
pub(crate) use join_secret::SecretProof;
pub use join_secret::{JoinSecret, JoinSecrets, SecretJoinReply, SecretJoinRequest};
pub use keyring::{Keyring, KnownCluster};
pub use saved_addrs::SavedAddrs;
pub use scope::{ScopeDirectory, TokenDescription};
pub use seen_certificates::SeenCertificates;
pub(crate) use subject::Permission;
pub use subject::{CertificateId, ClientAccess, Role, Subject, TokenId, TokenSecret};
pub use tls::{Encryption, TlsConfig};
pub(crate) use tls::{TransportMode, explain, is_other_authority};
pub use token::{NewToken, SecurityOp, SecurityState, Token, TokenGrant, TokenRecord, TokenSecretHash, unknown_token};
