//! The certificate authority in the data directory of a metadata node: the file `authority.pem`.

use std::path::Path;
use torchfs_protocol::private_dir::{make_private, replace_file};
use torchfs_protocol::security::CertificateAuthority;
use torchfs_protocol::{Result, private_dir};

/// The name of the file. Its owner can do anything in the cluster.
pub(crate) const AUTHORITY_FILE: &str = "authority.pem";

/// The name under which the file is written.
pub(crate) const AUTHORITY_FILE_ASIDE: &str = "authority.new";

/// Reads the authority from a data directory; `None` if there is none. Fails with `Corrupt` if the file is damaged.
pub fn load(directory: &Path) -> Result<Option<CertificateAuthority>> {
    let path = directory.join(AUTHORITY_FILE);
    let key = private_dir::read_text(&path)?.map(|text| CertificateAuthority::from_pem(&text));
    key.transpose().map_err(|error| error.context(path.display()))
}

/// Writes the authority to a data directory, which is created if it does not exist. Only the owner can read the file.
pub fn save(directory: &Path, authority: &CertificateAuthority) -> Result<()> {
    make_private(directory)?;
    let (path, aside) = (directory.join(AUTHORITY_FILE), directory.join(AUTHORITY_FILE_ASIDE));
    replace_file(&path, &aside, authority.to_pem().as_bytes())
}
