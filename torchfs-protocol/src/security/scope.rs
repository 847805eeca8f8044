//! [`TokenDescription`]: the name of a token, and the directories to which it is limited.

use crate::ids::InodeId;
use serde::{Deserialize, Serialize};
use std::fmt;
use tokio_rustls::rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

/// Ends the names of the directories in a certificate. They have fewer labels than the name of the holder, so releases that
/// do not know them ignore them.
const DNS_SUFFIX: &str = ".scope.torchfs";

/// What an administrator has said about a token, besides its grant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TokenDescription {
    /// A name for people. Several tokens may have the same.
    pub name: Option<String>,
    /// The only directories that its clients can use. Empty: the token is not limited.
    pub scope: Vec<ScopeDirectory>,
}

impl TokenDescription {
    /// Creates a description.
    pub fn new(name: Option<String>, scope: Vec<ScopeDirectory>) -> Self {
        TokenDescription { name, scope }
    }
}

/// A directory of a scope, with everything below it and with its snapshots. Of several above a file, the nearest counts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScopeDirectory {
    /// The directory. The scope follows it when it is renamed.
    pub ino: InodeId,
    /// Its path from the root of the cluster.
    pub path: String,
    /// Whether clients may change it, or only read it.
    pub is_writable: bool,
    /// Whether it was removed. A new directory with the same path is not in the scope.
    pub is_removed: bool,
}

impl ScopeDirectory {
    /// A directory that clients may read.
    pub fn readable(ino: InodeId, path: String) -> Self {
        ScopeDirectory { ino, path, is_writable: false, is_removed: false }
    }

    /// A directory that clients may read and change.
    pub fn writable(ino: InodeId, path: String) -> Self {
        ScopeDirectory { ino, path, is_writable: true, is_removed: false }
    }

    /// The name of the directory in a certificate.
    pub(super) fn dns_name(&self) -> String {
        format!("{}-{}{DNS_SUFFIX}", if self.is_writable { "write" } else { "read" }, self.ino.0)
    }

    /// The directories that a certificate names, without their paths. A certificate may name none.
    pub(crate) fn in_certificate(certificate: &CertificateDer<'_>) -> Vec<Self> {
        let parse = |name: &str| {
            let (right, number) = name.strip_suffix(DNS_SUFFIX)?.split_once('-')?;
            let readable = ScopeDirectory::readable(InodeId(number.parse().ok()?), String::new());
            Some(ScopeDirectory { is_writable: right == "write", ..readable })
        };
        let parsed = EndEntityCert::try_from(certificate);
        parsed.map(|parsed| parsed.valid_dns_names().filter_map(parse).collect()).unwrap_or_default()
    }
}

impl fmt::Display for ScopeDirectory {
    /// Writes `read PATH` or `write PATH`. Stored answers contain this text.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (action, remark) =
            (if self.is_writable { "write" } else { "read" }, if self.is_removed { " (removed)" } else { "" });
        write!(f, "{action} {}{remark}", crate::text::printable(self.path.as_bytes()))
    }
}
