//! [`Security`]: which connections a process makes and accepts.

use crate::security::{TlsConfig, TokenId};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio_rustls::rustls::pki_types::CertificateDer;

/// Who may connect, and how connections are protected. Running processes change it when certificates are renewed or
/// revoked.
#[derive(Clone, Debug)]
pub struct Security {
    /// The own certificate. Without one, only plain connections are possible.
    pub tls: Option<Arc<TlsConfig>>,
    /// Whether connections without TLS are accepted, and used with peers that do not know TLS.
    pub allows_plain: bool,
    /// Tokens whose certificates are refused.
    pub revoked: BTreeSet<TokenId>,
}

impl Security {
    /// The token of the own certificate.
    pub(super) fn token(&self) -> Option<TokenId> {
        Some(self.tls.as_ref()?.credentials()?.subject().token)
    }

    /// The authorities whose certificates are accepted.
    pub(super) fn trusted(&self) -> &[CertificateDer<'static>] {
        self.tls.as_ref().map_or(&[], |tls| tls.authority().trusted())
    }
}

impl Default for Security {
    /// Only plain connections.
    fn default() -> Self {
        Security { tls: None, allows_plain: true, revoked: BTreeSet::new() }
    }
}

impl From<TlsConfig> for Security {
    /// Only TLS connections.
    fn from(tls: TlsConfig) -> Self {
        Security { tls: Some(Arc::new(tls)), allows_plain: false, revoked: BTreeSet::new() }
    }
}
