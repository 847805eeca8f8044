//! Checks the issuer of a certificate, and reads its holder.

use super::subject::Subject;
use crate::error::{Error, ErrorKind, Result};
use std::time::Duration;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

/// Checks that the authority issued the certificate, whatever its age. Returns the holder, and when the certificate
/// expires. Fails with `Protocol` if it did not, or if this release does not know the kind of holder.
pub(super) fn verify(certificate: &CertificateDer<'_>, authority: &CertificateDer<'_>) -> Result<(Subject, UnixTime)> {
    let invalid =
        |error: webpki::Error| Error::new(ErrorKind::Protocol, format!("the certificate is invalid: {error}"));
    let anchor = webpki::anchor_from_trusted_cert(authority).map_err(invalid)?;
    let end_entity = EndEntityCert::try_from(certificate).map_err(invalid)?;
    let algorithms = [webpki::aws_lc_rs::ECDSA_P256_SHA256];
    let anchors = [anchor];
    let verify_at = |time| {
        let usage = KeyUsage::client_auth();
        end_entity.verify_for_usage(&algorithms, &anchors, &[], time, usage, None, None).map(drop)
    };
    // The error for a certificate that has expired says when.
    let expires = match verify_at(UnixTime::since_unix_epoch(Duration::MAX)) {
        Err(webpki::Error::CertExpired { not_after, .. }) => not_after,
        verified => return Err(verified.map_or_else(invalid, |()| invalid(webpki::Error::InvalidCertValidity))),
    };
    verify_at(expires).map_err(invalid)?;
    Ok((subject_of(certificate)?, expires))
}

/// The holder of a certificate that was verified.
pub(super) fn subject_of(certificate: &CertificateDer<'_>) -> Result<Subject> {
    let subject =
        EndEntityCert::try_from(certificate).ok().and_then(|cert| Subject::from_dns_names(cert.valid_dns_names()));
    subject.ok_or_else(|| {
        Error::new(ErrorKind::Protocol, "the certificate is for a role that this release does not know; update it")
    })
}
