//! Trusts the API server as the clients of Kubernetes do: its certificate is signed by one in `ca.crt`, or is in it.
//!
//! rustls alone refuses a server whose certificate is its own authority.

use crate::error::Result;
use std::fmt::Display;
use std::sync::Arc;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tonic::Status;

type TlsResult<T> = std::result::Result<T, Error>;

pub fn client_config(pem: &str) -> Result<ClientConfig> {
    let bundle = CertificateDer::pem_slice_iter(pem.as_bytes()).map(|certificate| certificate.map_err(unusable));
    let bundle = bundle.collect::<Result<Vec<_>>>()?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(bundle.iter().cloned());
    let provider = Arc::new(aws_lc_rs::default_provider());
    let chains =
        WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone()).build().map_err(unusable)?;
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().map_err(unusable)?;
    let verifier = Arc::new(ApiServerVerifier { bundle, chains });
    Ok(config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

fn unusable(error: impl Display) -> Status {
    Status::internal(format!("cannot use the ca.crt of the service account: {error}"))
}

#[derive(Debug)]
struct ApiServerVerifier {
    bundle: Vec<CertificateDer<'static>>,
    chains: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for ApiServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> TlsResult<ServerCertVerified> {
        // The handshake proves that the server has the key of this authority, with which it could sign any certificate.
        if self.bundle.iter().any(|authority| authority.as_ref() == certificate.as_ref()) {
            return Ok(ServerCertVerified::assertion());
        }
        self.chains.verify_server_cert(certificate, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> TlsResult<HandshakeSignatureValid> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> TlsResult<HandshakeSignatureValid> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::prelude::{BASE64_STANDARD, Engine};
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    use tokio_rustls::rustls::ServerConfig;
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    async fn is_trusted(authority: &rcgen::Certificate, server: &rcgen::Certificate, key: &KeyPair) -> bool {
        let encoded = BASE64_STANDARD.encode(authority.der());
        let client = client_config(&format!("-----BEGIN CERTIFICATE-----\n{encoded}\n-----END CERTIFICATE-----\n"));
        let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = config.with_single_cert(vec![server.der().clone()], key.serialize_der().try_into().unwrap());
        let (near, far) = tokio::io::duplex(1 << 16);
        let connect = TlsConnector::from(Arc::new(client.unwrap())).connect("10.96.0.1".try_into().unwrap(), near);
        tokio::join!(connect, TlsAcceptor::from(Arc::new(config.unwrap())).accept(far)).0.is_ok()
    }

    #[tokio::test]
    async fn only_the_authority_and_its_certificate_for_the_address_are_trusted() {
        let [authority_key, key] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let parameters = |address: &str| CertificateParams::new([address.to_owned()]).unwrap();
        let mut own = parameters("10.96.0.1");
        own.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let (authority, stranger) = (own.self_signed(&authority_key).unwrap(), own.self_signed(&key).unwrap());
        let issue = |address| parameters(address).signed_by(&key, &Issuer::from_params(&own, &authority_key)).unwrap();
        assert!(is_trusted(&authority, &issue("10.96.0.1"), &key).await);
        assert!(is_trusted(&authority, &authority, &authority_key).await);
        assert!(!is_trusted(&authority, &issue("10.96.0.2"), &key).await);
        assert!(!is_trusted(&authority, &stranger, &key).await);
    }
}
