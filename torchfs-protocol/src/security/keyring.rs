//! [`Keyring`]: the credentials of a user, one file per cluster.
//!
//! `torchfs up`, `torchfs meta` and `torchfs connect` write them. Clients choose by the addresses of the metadata nodes.

use super::authority::CertificateAuthority;
use super::credentials::TlsCredentials;
use super::subject::{Role, Subject, TokenId};
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::ids::ClusterId;
use crate::private_dir;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The environment variable with the directory of credentials.
const VARIABLE: &str = "TORCHFS_CREDENTIALS";

/// The line before the credentials that lists the metadata nodes.
pub(super) const ADDRS_LINE: &str = "metadata nodes: ";

/// Suffix of the file with the [present and former addresses](super::SavedAddrs) of a cluster.
pub(super) const NODES_SUFFIX: &str = "nodes";

/// A directory with credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyring {
    directory: PathBuf,
}

/// A cluster to which a user has access.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownCluster {
    /// The user's credentials.
    pub credentials: TlsCredentials,
    /// `host:port` of its metadata nodes.
    pub metadata_addrs: Vec<String>,
}

impl KnownCluster {
    /// Issues administrator's credentials to a user who has the cluster's authority.
    pub fn administered(authority: &CertificateAuthority, metadata_addrs: Vec<String>) -> Result<Self> {
        let subject = Subject { cluster: authority.cluster(), role: Role::Admin, token: TokenId::NONE };
        Ok(KnownCluster { credentials: TlsCredentials::issued_by(authority, &subject)?, metadata_addrs })
    }
}

impl Keyring {
    /// The keyring of the current user: the directory in `$TORCHFS_CREDENTIALS`, or `~/.config/torchfs`.
    /// Fails with `NotFound` if the user has no home directory.
    pub fn of_user() -> Result<Self> {
        if let Some(directory) = std::env::var_os(VARIABLE).filter(|value| !value.is_empty()) {
            return Ok(Keyring::at(directory));
        }
        let config = std::env::var_os("XDG_CONFIG_HOME").filter(|value| !value.is_empty()).map(PathBuf::from);
        let config = config.or_else(|| std::env::home_dir().map(|home| home.join(".config")));
        config.map(|config| Keyring::at(config.join("torchfs"))).ok_or_else(|| {
            let message = format!("this user has no home directory for credentials: set {VARIABLE} to a directory");
            Error::new(ErrorKind::NotFound, message)
        })
    }

    /// The keyring in this directory, which need not exist yet.
    pub fn at(directory: impl Into<PathBuf>) -> Self {
        Keyring { directory: directory.into() }
    }

    /// The directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The known clusters, the last one saved first. Damaged files are skipped with a warning.
    pub fn clusters(&self) -> Result<Vec<KnownCluster>> {
        let mut found = self.saved_clusters()?;
        found.sort_by_key(|(saved, _)| std::cmp::Reverse(*saved));
        Ok(found.into_iter().map(|(_, cluster)| cluster).collect())
    }

    /// The known clusters, with the times when they were saved.
    pub(super) fn saved_clusters(&self) -> Result<Vec<(SystemTime, KnownCluster)>> {
        let mut found = Vec::new();
        for path in self.files("pem")? {
            match read(&path) {
                Ok(cluster) => {
                    let saved = path.metadata().and_then(|metadata| metadata.modified());
                    found.push((saved.unwrap_or(SystemTime::UNIX_EPOCH), cluster));
                }
                Err(error) => tracing::warn!("skipping credentials: {error}"),
            }
        }
        Ok(found)
    }

    /// The files with this suffix.
    pub(super) fn files(&self, suffix: &str) -> Result<Vec<PathBuf>> {
        private_dir::list_with_extension(&self.directory, suffix)
    }

    /// Saves access to a cluster. Other clusters lose its addresses, because their nodes are no longer there.
    pub fn save(&self, cluster: &KnownCluster) -> Result<PathBuf> {
        private_dir::make_private(&self.directory)?;
        let id = cluster.credentials.subject().cluster;
        self.release_addrs(id, &cluster.metadata_addrs)?;
        let path = self.write(cluster, SystemTime::now())?;
        self.mark_chosen(id).map(|()| path)
    }

    /// Saves access to a cluster like [`Keyring::save`]. A known cluster keeps its place in [`Keyring::clusters`].
    pub fn renew(&self, cluster: &KnownCluster) -> Result<()> {
        if !self.path(cluster).exists() {
            return self.save(cluster).map(drop);
        }
        self.release_addrs(cluster.credentials.subject().cluster, &cluster.metadata_addrs)?;
        self.update(cluster)
    }

    /// Replaces the credentials or addresses of a known cluster, which keeps its place in [`Keyring::clusters`].
    pub(crate) fn update(&self, cluster: &KnownCluster) -> Result<()> {
        let path = self.path(cluster);
        let saved = path.metadata().and_then(|metadata| metadata.modified()).io(|| path.display().to_string())?;
        self.write(cluster, saved).map(drop)
    }

    fn path(&self, cluster: &KnownCluster) -> PathBuf {
        self.file(cluster.credentials.subject().cluster, "pem")
    }

    pub(super) fn file(&self, cluster: ClusterId, suffix: &str) -> PathBuf {
        self.directory.join(format!("{cluster}.{suffix}"))
    }

    pub(super) fn write(&self, cluster: &KnownCluster, saved: SystemTime) -> Result<PathBuf> {
        let path = self.path(cluster);
        let text = format!("{ADDRS_LINE}{}\n{}", cluster.metadata_addrs.join(","), cluster.credentials.to_pem());
        replace_saved(&path, &text, saved).map(|()| path)
    }
}

pub(super) fn replace(path: &Path, text: &str) -> Result<()> {
    // Several processes of the user may save at the same time.
    private_dir::replace_file(path, &path.with_extension(format!("new-{}", std::process::id())), text.as_bytes())
}

/// The file gets its time before its name. Otherwise its cluster would be the default for a moment.
pub(super) fn replace_saved(path: &Path, text: &str, saved: SystemTime) -> Result<()> {
    let aside = path.with_extension(format!("saved-{}", std::process::id()));
    replace(&aside, text)?;
    set_saved(&aside, saved)?;
    private_dir::publish(&aside, path)
}

/// Sets the time of a file, which decides the order of the clusters.
pub(super) fn set_saved(path: &Path, saved: SystemTime) -> Result<()> {
    let file = std::fs::File::options().append(true).open(path);
    file.and_then(|file| file.set_modified(saved)).io(|| path.display().to_string())
}

fn read(path: &Path) -> Result<KnownCluster> {
    let text = std::fs::read(path).map(crate::text_file::decode_lossy).io(|| format!("read {}", path.display()))?;
    let credentials = TlsCredentials::from_pem(&text).map_err(|error| error.context(path.display()))?;
    Ok(KnownCluster { credentials, metadata_addrs: addrs_in(&text) })
}

/// The metadata nodes that a file lists.
pub(super) fn addrs_in(text: &str) -> Vec<String> {
    addrs_after(ADDRS_LINE, text)
}

/// The addresses in the line with this beginning. Damaged ones are left out.
pub(super) fn addrs_after(beginning: &str, text: &str) -> Vec<String> {
    let addrs = text.lines().find_map(|line| line.strip_prefix(beginning)).unwrap_or_default();
    let is_whole = |addr: &&str| addr.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    addrs.split(',').map(str::trim).filter(is_whole).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn cluster(id: u128, addrs: &[&str]) -> KnownCluster {
        let authority = CertificateAuthority::create(ClusterId(id)).expect("an authority");
        let addrs = addrs.iter().map(ToString::to_string).collect();
        KnownCluster::administered(&authority, addrs).expect("credentials")
    }

    #[test]
    fn a_new_cluster_takes_over_its_addresses() {
        let home = tempfile::tempdir().expect("a directory");
        let keyring = Keyring::at(home.path().join("config/torchfs"));
        assert_eq!(keyring.clusters().expect("none yet"), []);
        let (old, new) = (cluster(1, &["a:1", "b:1"]), cluster(2, &["a:1"]));
        keyring.save(&old).expect("saved");
        let path = keyring.save(&new).expect("saved");
        assert_eq!(std::fs::metadata(&path).expect("a file").permissions().mode() & 0o777, 0o600);
        std::fs::write(keyring.directory().join("damaged.pem"), "-----BEGIN").expect("writes");
        let known = keyring.clusters().expect("read");
        assert!(known.contains(&new), "{known:?}");
        assert!(known.contains(&KnownCluster { metadata_addrs: vec!["b:1".into()], ..old }), "{known:?}");
    }

    #[test]
    fn the_cluster_saved_last_stays_first_when_others_are_updated() {
        let home = tempfile::tempdir().expect("a directory");
        let keyring = Keyring::at(home.path());
        let (old, new) = (cluster(1, &["a:1"]), cluster(2, &["b:1"]));
        let path = keyring.save(&old).expect("saved");
        let file = std::fs::File::options().append(true).open(path).expect("opens");
        file.set_modified(SystemTime::UNIX_EPOCH).expect("changes the time");
        keyring.save(&new).expect("saved");
        keyring.update(&old).expect("updated");
        assert_eq!(keyring.clusters().expect("read"), [new.clone(), old.clone()]);
        keyring.renew(&old).expect("renewed");
        assert_eq!(keyring.clusters().expect("read"), [new, old.clone()]);
        let third = cluster(3, &["c:1"]);
        keyring.renew(&third).expect("saved");
        assert_eq!(keyring.clusters().expect("read")[0], third);
        keyring.save(&old).expect("saved");
        assert_eq!(keyring.clusters().expect("read")[0], old);
    }
}
