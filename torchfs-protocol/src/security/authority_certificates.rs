//! [`AuthorityCertificates`]: the certificates by which a cluster is recognised, also while its authority is replaced.

use crate::error::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use std::slice;
use tokio_rustls::rustls::pki_types::CertificateDer;

/// The certificate of a cluster's authority. While the authority replaces another one, there are two more:
/// - the certificate of the previous authority, which is still trusted
/// - the *bridge*: a certificate that the previous authority has issued to the new one. Machines that only know the
///   previous authority accept new certificates because of it
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthorityCertificates(Vec<CertificateDer<'static>>);

impl AuthorityCertificates {
    pub(super) fn new(certificate: CertificateDer<'static>) -> Self {
        AuthorityCertificates(vec![certificate])
    }

    /// Adds the certificates of a replacement.
    pub(super) fn replacing(self, previous: CertificateDer<'static>, bridge: CertificateDer<'static>) -> Self {
        AuthorityCertificates(vec![self.0[0].clone(), previous, bridge])
    }

    pub(super) fn without_previous(&self) -> Self {
        AuthorityCertificates::new(self.0[0].clone())
    }

    /// Parses one certificate, or the three of a replacement. Fails with `Protocol` for anything else.
    pub fn from_der(bytes: &[u8]) -> Result<Self> {
        let damaged = || Error::new(ErrorKind::Protocol, "these are not the certificates of a TorchFS cluster");
        AuthorityCertificates::of_parts(split(bytes).ok_or_else(damaged)?).ok_or_else(damaged)
    }

    pub(super) fn of_parts(certificates: Vec<CertificateDer<'static>>) -> Option<Self> {
        matches!(certificates.len(), 1 | 3).then_some(AuthorityCertificates(certificates))
    }

    /// All certificates in DER format, one after the other.
    pub fn to_der(&self) -> Vec<u8> {
        self.0.iter().flat_map(|certificate| certificate.iter().copied()).collect()
    }

    pub(super) fn parts(&self) -> slice::Iter<'_, CertificateDer<'static>> {
        self.0.iter()
    }

    /// The certificate of the authority that issues certificates now.
    pub fn current(&self) -> &CertificateDer<'static> {
        &self.0[0]
    }

    /// The authorities whose certificates are accepted.
    pub fn trusted(&self) -> &[CertificateDer<'static>] {
        &self.0[..self.0.len().min(2)]
    }

    /// The bridge, during a replacement.
    pub fn bridge(&self) -> Option<&CertificateDer<'static>> {
        self.0.get(2)
    }

    /// Finds a trusted authority.
    pub fn find(&self, fingerprint: AuthorityFingerprint) -> Option<&CertificateDer<'static>> {
        self.trusted().iter().find(|certificate| AuthorityFingerprint::of(certificate) == fingerprint)
    }

    /// Whether both are of the same cluster: they trust a common authority.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.trusted().iter().any(|certificate| other.trusted().contains(certificate))
    }
}

/// Identifies an authority by the BLAKE3 hash of its certificate. A join token contains it, so that a new machine
/// recognises its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityFingerprint(pub u128);

impl AuthorityFingerprint {
    /// Computes the fingerprint of an authority's certificate.
    pub fn of(certificate: &[u8]) -> Self {
        let mut hash = [0; 16];
        blake3::Hasher::new().update(certificate).finalize_xof().fill(&mut hash);
        AuthorityFingerprint(u128::from_be_bytes(hash))
    }
}

/// Splits certificates. Each begins with the tag 30 82 and its length in two bytes.
fn split(mut bytes: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    let mut certificates = Vec::new();
    while let [0x30, 0x82, high, low, ..] = *bytes {
        let (certificate, rest) = bytes.split_at_checked(4 + usize::from(u16::from_be_bytes([high, low])))?;
        certificates.push(CertificateDer::from(certificate.to_vec()));
        bytes = rest;
    }
    bytes.is_empty().then_some(certificates)
}

#[cfg(test)]
mod tests {
    use super::super::CertificateAuthority;
    use super::*;
    use crate::ids::ClusterId;

    #[test]
    fn certificates_are_split_and_damage_is_refused() {
        let first = CertificateAuthority::create(ClusterId(1)).expect("creates");
        let second = first.successor().expect("creates");
        for authority in [&first, &second] {
            let bytes = authority.certificates().to_der();
            assert_eq!(AuthorityCertificates::from_der(&bytes).expect("parses"), *authority.certificates());
            for damaged in [&bytes[1..], &bytes[..bytes.len() - 1], &[&bytes[..], &[0]].concat()] {
                AuthorityCertificates::from_der(damaged).expect_err("damaged");
            }
        }
        let two = [first.certificates().to_der(), first.certificates().to_der()].concat();
        AuthorityCertificates::from_der(&two).expect_err("a bridge is missing");
        AuthorityCertificates::from_der(&[]).expect_err("nothing");
        assert!(first.certificates().overlaps(second.certificates()));
        assert!(!first.certificates().overlaps(second.without_previous().certificates()));
    }
}
