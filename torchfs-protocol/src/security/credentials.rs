//! [`TlsCredentials`]: a certificate with its private key and the certificate of the authority that issued it.

use super::authority::{
    CERTIFICATE_LIFETIME, CERTIFICATE_TAG, CertificateAuthority, PRIVATE_KEY_TAG, PublicKey, certificates_of, failed,
    pem_text,
};
use super::authority_certificates::AuthorityCertificates;
use super::subject::{CertificateId, Subject};
use super::verification::verify;
use crate::error::{Error, ErrorKind, Result};
use crate::private_dir;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData};
use std::fmt;
use std::path::Path;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime};

/// A new private key that has no certificate yet.
#[derive(Debug)]
pub struct PendingKey(KeyPair);

impl PendingKey {
    /// Generates a key.
    pub fn generate() -> Result<Self> {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map(PendingKey).map_err(failed)
    }

    /// The key to send to the authority.
    pub fn public_key(&self) -> PublicKey {
        PublicKey(self.0.der_bytes().to_vec())
    }

    /// Combines the key with the certificate that the authority issued for it.
    /// Fails with `Protocol` if the authority did not issue the certificate.
    pub fn certified(self, certificate: Vec<u8>, authority: &[u8]) -> Result<TlsCredentials> {
        TlsCredentials::new(certificate.into(), AuthorityCertificates::from_der(authority)?, self.0.serialize_der())
    }
}

/// What a process needs to take part in a cluster: its certificate, its private key, and the authority's certificate.
#[derive(Clone, PartialEq, Eq)]
pub struct TlsCredentials {
    subject: Subject,
    certificate: CertificateDer<'static>,
    authority: AuthorityCertificates,
    private_key: Vec<u8>,
    expires: UnixTime,
}

impl fmt::Debug for TlsCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsCredentials").field("subject", &self.subject).finish_non_exhaustive()
    }
}

impl TlsCredentials {
    fn new(certificate: CertificateDer<'static>, authority: AuthorityCertificates, key: Vec<u8>) -> Result<Self> {
        let (subject, expires) = verify(&certificate, authority.current())?;
        Ok(TlsCredentials { subject, certificate, authority, private_key: key, expires })
    }

    /// Issues credentials to a holder in this process.
    pub fn issued_by(authority: &CertificateAuthority, subject: &Subject) -> Result<Self> {
        let key = PendingKey::generate()?;
        let certificate = authority.issue(subject, &key.public_key())?;
        TlsCredentials::new(certificate, authority.certificates().clone(), key.0.serialize_der())
    }

    /// The holder.
    pub fn subject(&self) -> &Subject {
        &self.subject
    }

    /// Whether the holder is a client whose token has a scope.
    pub fn is_scoped(&self) -> bool {
        CertificateId::of(&self.certificate).is_scoped()
    }

    /// Whether a third of the certificate's lifetime is over, so that it has to be renewed.
    pub fn needs_renewal(&self) -> bool {
        UnixTime::now().as_secs() + (CERTIFICATE_LIFETIME * 2 / 3).as_secs() > self.expires.as_secs()
    }

    /// When the certificate expires, in seconds since 1970.
    pub(crate) fn expiry_seconds(&self) -> u64 {
        self.expires.as_secs()
    }

    /// The certificates of the authority.
    pub fn authority(&self) -> &AuthorityCertificates {
        &self.authority
    }

    /// The certificates to present: the own one and, while the authority is replaced, the bridge.
    pub(super) fn chain(&self) -> Vec<CertificateDer<'static>> {
        [&self.certificate].into_iter().chain(self.authority.bridge()).cloned().collect()
    }

    pub(super) fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.private_key.clone()).into()
    }

    /// Certificate, authority and private key in PEM format.
    pub fn to_pem(&self) -> String {
        let certificates = [&self.certificate].into_iter().chain(self.authority.parts());
        let mut parts: Vec<(&str, &[u8])> = certificates.map(|der| (CERTIFICATE_TAG, &der[..])).collect();
        parts.push((PRIVATE_KEY_TAG, &self.private_key));
        pem_text(&parts)
    }

    /// Parses the text that [`TlsCredentials::to_pem`] returns. Fails with `Corrupt` if the text is damaged.
    pub fn from_pem(text: &str) -> Result<Self> {
        let damaged = || Error::new(ErrorKind::Corrupt, "the credentials are damaged");
        let parts = pem::parse_many(text).map_err(|_| damaged())?;
        let [certificate, authority @ .., key] = parts.as_slice() else { return Err(damaged()) };
        KeyPair::try_from(key.contents()).map_err(|_| damaged())?;
        let authority = certificates_of(authority).ok_or_else(damaged)?;
        TlsCredentials::new(certificate.contents().to_vec().into(), authority, key.contents().to_vec())
    }

    /// Reads credentials from a file; `None` if it does not exist. Fails with `Corrupt` if the file is damaged.
    pub fn load(path: &Path) -> Result<Option<Self>> {
        let credentials = private_dir::read_text(path)?.map(|text| Self::from_pem(&text));
        credentials.transpose().map_err(|error| error.context(path.display()))
    }

    /// Writes the credentials to a file that only its owner can read. An existing file is replaced in one step.
    pub fn save(&self, path: &Path) -> Result<()> {
        private_dir::replace_file(path, &path.with_extension("new"), self.to_pem().as_bytes())
    }
}
