//! [`CertificateAuthority`]: issues the certificates of a cluster. Every metadata node has a copy of its key.

use super::authority_certificates::AuthorityCertificates;
use super::scope::ScopeDirectory;
use super::subject::{Role, Subject, TokenId, TokenSecret, authority_name, cluster_of_authority};
use super::verification::verify;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClusterId, MetaId};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SignatureAlgorithm,
};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio_rustls::rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Certificates are valid from a day before they are issued, because clocks differ.
const CLOCK_DIFFERENCE_MAX: Duration = DAY;

/// Lifetime of the certificates of nodes and clients: see [`TlsCredentials::needs_renewal`](super::TlsCredentials).
pub(super) const CERTIFICATE_LIFETIME: Duration = DAY.saturating_mul(365);

/// Lifetime of the authority's own certificate.
const AUTHORITY_LIFETIME: Duration = DAY.saturating_mul(365 * 50);

/// Labels of the parts in PEM text.
pub(super) const CERTIFICATE_TAG: &str = "CERTIFICATE";
pub(super) const PRIVATE_KEY_TAG: &str = "PRIVATE KEY";

/// Separates keys that are derived from the authority's key for different purposes.
const FOUNDING_SECRET_CONTEXT: &str = "torchfs 2026-12 secrets for the other metadata nodes of a new cluster";

/// Length of an uncompressed point on the curve P-256.
const PUBLIC_KEY_BYTES: usize = 65;

/// Issues the certificates of one cluster.
pub struct CertificateAuthority {
    cluster: ClusterId,
    certificates: AuthorityCertificates,
    key: KeyPair,
}

/// The public half of a P-256 key, for which a certificate is issued.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicKey(pub(super) Vec<u8>);

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// The text of [`CertificateAuthority::to_pem`]. Its debug output does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityPem(pub String);

impl fmt::Debug for AuthorityPem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuthorityPem")
    }
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateAuthority").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl CertificateAuthority {
    /// Creates the authority of a new cluster.
    pub fn create(cluster: ClusterId) -> Result<Self> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let mut params = authority_params(cluster);
        params.subject_alt_names = vec![SanType::DnsName(authority_name(cluster).try_into().map_err(failed)?)];
        let certificate = params.self_signed(&key).map_err(failed)?;
        Ok(CertificateAuthority { cluster, certificates: AuthorityCertificates::new(certificate.der().clone()), key })
    }

    /// Creates an authority that replaces this one. The certificates of both are valid.
    /// Fails with `Conflict` if this one still replaces another.
    pub fn successor(&self) -> Result<Self> {
        if self.certificates.bridge().is_some() {
            return Err(Error::new(ErrorKind::Conflict, "the certificate authority is already being replaced"));
        }
        let next = CertificateAuthority::create(self.cluster)?;
        let issuer = Issuer::new(authority_params(self.cluster), &self.key);
        let bridge = authority_params(self.cluster).signed_by(&next.key, &issuer).map_err(failed)?;
        let certificates = next.certificates.replacing(self.certificate().clone(), bridge.der().clone());
        Ok(CertificateAuthority { certificates, ..next })
    }

    /// The same authority without trust in the one that it replaced.
    pub fn without_previous(self) -> Self {
        CertificateAuthority { certificates: self.certificates.without_previous(), ..self }
    }

    /// The cluster whose certificates it issues.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Its own certificate, with which all others are verified.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        self.certificates.current()
    }

    /// Its own certificate, and those of a replacement.
    pub fn certificates(&self) -> &AuthorityCertificates {
        &self.certificates
    }

    /// Certificate and private key as text. The owner of this text can do anything in the cluster.
    pub fn to_pem(&self) -> String {
        let mut parts: Vec<(&str, &[u8])> = self.certificates.parts().map(|der| (CERTIFICATE_TAG, &der[..])).collect();
        parts.push((PRIVATE_KEY_TAG, self.key.serialized_der()));
        pem_text(&parts)
    }

    /// Parses the text that [`CertificateAuthority::to_pem`] returns. Fails with `Corrupt` if the text is damaged.
    pub fn from_pem(text: &str) -> Result<Self> {
        let damaged = || Error::new(ErrorKind::Corrupt, "the key of the certificate authority is damaged");
        let parts = pem::parse_many(text).map_err(|_| damaged())?;
        let [certificates @ .., key] = parts.as_slice() else { return Err(damaged()) };
        let certificates = certificates_of(certificates).ok_or_else(damaged)?;
        let names = EndEntityCert::try_from(certificates.current()).map_err(|_| damaged())?;
        let cluster = cluster_of_authority(names.valid_dns_names()).ok_or_else(damaged)?;
        let key = KeyPair::try_from(key.contents()).map_err(|_| damaged())?;
        let authority = CertificateAuthority { cluster, certificates, key };
        authority.verify_own_key()?;
        Ok(authority)
    }

    /// The secret with which another metadata node of a new cluster gets its first certificate, from any node that has
    /// the authority. No quorum can store tokens at that time. The token's id is [`TokenId::NONE`].
    pub fn founding_secret(&self, node: MetaId) -> TokenSecret {
        let key = blake3::derive_key(FOUNDING_SECRET_CONTEXT, self.key.serialized_der());
        let mut secret = [0; 16];
        blake3::Hasher::new_keyed(&key).update(&node.0.to_le_bytes()).finalize_xof().fill(&mut secret);
        TokenSecret(secret)
    }

    /// Checks that the key belongs to the certificate, by issuing a certificate and verifying it.
    fn verify_own_key(&self) -> Result<()> {
        let subject = Subject { cluster: self.cluster, role: Role::Admin, token: TokenId::NONE };
        let issued = self.issue(&subject, &PublicKey(self.key.der_bytes().to_vec()))?;
        verify(&issued, self.certificate()).map(drop)
    }

    /// Issues a certificate for the owner of a key. It is valid for a year.
    /// Fails with `InvalidInput` if the key is not a point on P-256.
    pub fn issue(&self, subject: &Subject, key: &PublicKey) -> Result<CertificateDer<'static>> {
        self.issue_from(subject, key, SystemTime::now())
    }

    /// As [`CertificateAuthority::issue`], at another time.
    pub(crate) fn issue_from(
        &self,
        subject: &Subject,
        key: &PublicKey,
        now: SystemTime,
    ) -> Result<CertificateDer<'static>> {
        self.issue_for_names(subject, subject.dns_names(), key, now)
    }

    /// As [`CertificateAuthority::issue`], for a client whose token has a scope. The certificate names its
    /// directories, because a restore from a backup may lose them.
    /// Fails with `InvalidInput` for a key of another kind.
    pub fn issue_scoped(
        &self,
        subject: &Subject,
        scope: &[ScopeDirectory],
        key: &PublicKey,
    ) -> Result<CertificateDer<'static>> {
        let mut names = subject.scoped_dns_names();
        names.extend(scope.iter().map(ScopeDirectory::dns_name));
        self.issue_for_names(subject, names, key, SystemTime::now())
    }

    fn issue_for_names(
        &self,
        subject: &Subject,
        names: Vec<String>,
        key: &PublicKey,
        now: SystemTime,
    ) -> Result<CertificateDer<'static>> {
        if key.0.len() != PUBLIC_KEY_BYTES || key.0[0] != 4 {
            return Err(Error::new(ErrorKind::InvalidInput, "the public key is not an uncompressed P-256 key"));
        }
        let mut params = valid_for(now, CERTIFICATE_LIFETIME);
        params.distinguished_name = distinguished_name(self.cluster, &subject.role.to_string());
        for name in names {
            params.subject_alt_names.push(SanType::DnsName(name.try_into().map_err(failed)?));
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if subject.role.is_server() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::new(authority_params(self.cluster), &self.key);
        Ok(params.signed_by(key, &issuer).map_err(failed)?.der().clone())
    }
}

fn authority_params(cluster: ClusterId) -> CertificateParams {
    let mut params = valid_for(SystemTime::now(), AUTHORITY_LIFETIME);
    params.distinguished_name = distinguished_name(cluster, "certificate authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn distinguished_name(cluster: ClusterId, holder: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, format!("TorchFS cluster {cluster}"));
    name.push(DnType::CommonName, holder);
    name
}

fn valid_for(now: SystemTime, lifetime: Duration) -> CertificateParams {
    let now = rcgen::date_time_ymd(1970, 1, 1) + now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut params = CertificateParams::default();
    // Verifiers refuse earlier dates, and a simulated clock begins there.
    params.not_before = (now - CLOCK_DIFFERENCE_MAX).max(UNIX_EPOCH.into());
    params.not_after = now + lifetime;
    params
}

/// The certificates of an authority in parsed PEM text.
pub(super) fn certificates_of(parts: &[pem::Pem]) -> Option<AuthorityCertificates> {
    AuthorityCertificates::of_parts(parts.iter().map(|part| part.contents().to_vec().into()).collect())
}

/// Encodes parts as PEM, which tools like `openssl` read.
pub(super) fn pem_text(parts: &[(&str, &[u8])]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    parts.iter().map(|(tag, bytes)| pem::encode_config(&pem::Pem::new(*tag, *bytes), config)).collect()
}

pub(super) fn failed(error: rcgen::Error) -> Error {
    Error::caused(ErrorKind::Io, "cannot create a certificate", error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authority_is_read_back_from_its_text() {
        let authority = CertificateAuthority::create(ClusterId(0xabc)).expect("creates");
        let again = CertificateAuthority::from_pem(&authority.to_pem()).expect("parses");
        assert_eq!((again.cluster(), again.certificate()), (ClusterId(0xabc), authority.certificate()));
        assert_eq!(again.founding_secret(MetaId(2)), authority.founding_secret(MetaId(2)));
        assert_ne!(again.founding_secret(MetaId(2)), authority.founding_secret(MetaId(3)));

        let next = authority.successor().expect("creates");
        let again = CertificateAuthority::from_pem(&next.to_pem()).expect("parses");
        assert_eq!(again.certificates(), next.certificates());
        next.successor().expect_err("one replacement at a time");

        let other = CertificateAuthority::create(ClusterId(0xabc)).expect("creates").to_pem();
        let (own, other) = (authority.to_pem(), other.split_once("-----BEGIN PRIVATE").expect("a key").1.to_owned());
        let mixed = format!("{}-----BEGIN PRIVATE{other}", own.split_once("-----BEGIN PRIVATE").expect("a key").0);
        CertificateAuthority::from_pem(&mixed).expect_err("the key of another certificate");
    }
}
