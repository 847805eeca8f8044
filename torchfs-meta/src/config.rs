//! [`MetaConfig`]: what an operator chooses for a metadata node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use torchfs_protocol::MetaId;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::security::{CertificateAuthority, Encryption};

/// Configuration of a metadata node.
#[derive(Clone, Debug)]
pub struct MetaConfig {
    /// The node's id in the cluster.
    pub id: MetaId,
    /// The ids and addresses of all metadata nodes, including this one.
    pub peers: BTreeMap<MetaId, String>,
    /// Its data directory.
    pub data: PathBuf,
    /// The erasure code of the root directory of a new cluster.
    pub profile: Profile,
    /// Whether the cluster may continue without lost data if too few nodes have an intact data directory. Changes that
    /// only the lost data held are gone.
    pub accept_damage: bool,
    /// The certificate authority, at the first start of a node with certificates. It is stored in the data directory.
    /// `None` uses what is stored there.
    pub authority: Option<Arc<CertificateAuthority>>,
    /// Whether the cluster has no certificates, and also gets none when it is upgraded.
    pub is_insecure: bool,
    /// Which connections are encrypted.
    pub encryption: Encryption,
}
