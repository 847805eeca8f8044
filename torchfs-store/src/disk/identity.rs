//! The identity file: the node id, cluster and format version of a data directory.
//!
//! It is text, so that operators can read it. The last line is a checksum, so that damage is detected.

use crate::engine::{Registration, StoreIdentity};
use std::fs;
use std::path::Path;
use torchfs_core::{ClusterId, Error, ErrorKind, IoContext, NodeId, NodeUuid, Result};
use torchfs_protocol::IfFound;
use torchfs_protocol::private_dir::replace_file;

/// Version of the data directory's layout.
pub const DATA_DIR_FORMAT: u32 = 1;

/// Name of the identity file in the data directory.
pub const IDENTITY_FILE: &str = "torchfs-store.id";

/// Name of the identity file while it is written.
pub const IDENTITY_TEMP: &str = "torchfs-store.id.tmp";

impl StoreIdentity {
    /// Encodes the text of the identity file.
    fn encode(&self) -> String {
        let mut text = format!("torchfs-store {DATA_DIR_FORMAT}\nuuid {}\n", self.uuid);
        if let Some(registration) = self.registration {
            text.push_str(&format!("cluster {}\nnode {}\n", registration.cluster, registration.node));
        }
        let checksum = crc32c::crc32c(text.as_bytes());
        text.push_str(&format!("crc32c {checksum:08x}\n"));
        text
    }

    fn decode(text: &str) -> Result<Self> {
        let body = checked_body(text)?;
        let field =
            |name: &str| body.lines().find_map(|line| line.strip_prefix(name).and_then(|rest| rest.strip_prefix(' ')));
        let uuid = field("uuid").and_then(hex).map(NodeUuid).ok_or_else(damaged)?;
        let registration = match (field("cluster"), field("node")) {
            (None, None) => None,
            (Some(cluster), Some(node)) => {
                let cluster = hex(cluster).map(ClusterId).ok_or_else(damaged)?;
                let node = node.parse().map(NodeId).map_err(|_| damaged())?;
                Some(Registration { cluster, node })
            }
            _ => return Err(damaged()),
        };
        Ok(StoreIdentity { uuid, registration })
    }

    /// Loads the identity from a data directory; `None` if there is none.
    /// Fails with `Protocol` for another format version, and `Corrupt` for a damaged file.
    pub fn load(data_dir: &Path) -> Result<Option<Self>> {
        let path = data_dir.join(IDENTITY_FILE);
        let Some(bytes) = fs::read(&path).io(|| format!("read {}", path.display())).if_found()? else {
            return Ok(None);
        };
        Self::decode(&String::from_utf8_lossy(&bytes)).map(Some).map_err(|error| error.context(path.display()))
    }

    /// Saves the identity durably.
    pub fn save(&self, data_dir: &Path) -> Result<()> {
        replace_file(&data_dir.join(IDENTITY_FILE), &data_dir.join(IDENTITY_TEMP), self.encode().as_bytes())
    }
}

/// Checks version and checksum, and returns the text before the checksum line.
fn checked_body(text: &str) -> Result<&str> {
    let version = text.lines().next().and_then(|line| line.strip_prefix("torchfs-store ")).ok_or_else(damaged)?;
    if version != DATA_DIR_FORMAT.to_string() {
        let message = format!(
            "data directory format '{version}'; this program uses format {DATA_DIR_FORMAT}: start it with the torchfs that made the directory"
        );
        return Err(Error::new(ErrorKind::Protocol, message));
    }
    let (body, checksum) = text.trim_end().rsplit_once("\ncrc32c ").ok_or_else(damaged)?;
    let covered = &text[..=body.len()];
    let expected = u32::from_str_radix(checksum, 16).map_err(|_| damaged())?;
    if crc32c::crc32c(covered.as_bytes()) != expected {
        return Err(damaged());
    }
    Ok(covered)
}

fn hex(text: &str) -> Option<u128> {
    u128::from_str_radix(text, 16).ok()
}

fn damaged() -> Error {
    Error::new(
        ErrorKind::Corrupt,
        "the identity file is damaged: restore it from a copy, or start the node on an empty directory",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_corpus::Corpus;

    fn registered() -> StoreIdentity {
        StoreIdentity {
            uuid: NodeUuid(0xabc),
            registration: Some(Registration { cluster: ClusterId(0xdef), node: NodeId(3) }),
        }
    }

    #[test]
    fn it_survives_the_disk_before_and_after_registration() {
        let data_dir = tempfile::tempdir().expect("temp directory");
        assert_eq!(StoreIdentity::load(data_dir.path()).expect("loads"), None);
        for identity in [StoreIdentity::new(), registered()] {
            identity.save(data_dir.path()).expect("saves");
            assert_eq!(StoreIdentity::load(data_dir.path()).expect("loads"), Some(identity));
        }
    }

    #[test]
    fn a_changed_byte_is_noticed() {
        let text = registered().encode();
        for at in 0..text.len() - 1 {
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            let changed = String::from_utf8_lossy(&bytes).into_owned();
            assert!(StoreIdentity::decode(&changed).is_err(), "byte {at}: {changed}");
        }
    }

    #[test]
    fn another_version_names_both() {
        let text = registered().encode().replacen("torchfs-store 1", "torchfs-store 2", 1);
        let error = StoreIdentity::decode(&text).expect_err("version 2");
        assert_eq!(error.kind(), ErrorKind::Protocol);
        assert!(error.to_string().contains("'2'") && error.to_string().contains("format 1"), "{error}");
    }

    #[test]
    fn no_bytes_in_the_identity_file_crash_a_node_or_make_it_another() {
        let data_dir = tempfile::tempdir().expect("temp directory");
        Corpus::read("store_identity").fuzz_checksummed(|bytes| {
            fs::write(data_dir.path().join(IDENTITY_FILE), bytes).expect("writes");
            StoreIdentity::load(data_dir.path()).map(|found| found.expect("a file is there")).ok()
        });
    }
}
