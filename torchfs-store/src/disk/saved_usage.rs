//! [`SavedUsage`]: the space of the shards as a file says it, so that a start need not count them first. Blocking.
//!
//! The file is in `tmp/`, because releases that do not keep it current empty that directory at their start.

use std::path::{Path, PathBuf};
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_protocol::private_dir::{read_bounded, remove_file, replace_file};
use tracing::warn;

const MAGIC: &str = "torchfs-usage 1";
const FILE_BYTES_MAX: u64 = 256;

/// The usage of a data directory at one time, and a limit for all later times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SavedUsage {
    pub shards: u64,
    pub used_bytes: u64,
    /// The shards take no more until the file is replaced.
    pub bound_bytes: u64,
}

impl SavedUsage {
    /// The file in a data directory.
    pub fn path(root: &Path) -> PathBuf {
        root.join("tmp/usage")
    }

    /// `None` if the file is missing. One that cannot be read is removed.
    pub fn load(root: &Path) -> Result<Option<Self>> {
        let path = Self::path(root);
        match read_bounded(&path, FILE_BYTES_MAX).and_then(|bytes| bytes.as_deref().map(Self::decode).transpose()) {
            Ok(saved) => Ok(saved),
            Err(error) => {
                warn!(path = %path.display(), %error, "this node counts its shards before it serves");
                remove_file(&path).map(|()| None)
            }
        }
    }

    /// Replaces the file durably. After an error, it may be the old or the new one.
    pub fn save(&self, root: &Path) -> Result<()> {
        let path = Self::path(root);
        replace_file(&path, &path.with_extension("new"), self.encode().as_bytes())
    }

    fn encode(&self) -> String {
        let SavedUsage { shards, used_bytes, bound_bytes } = self;
        let body = format!("{MAGIC}\nshards {shards}\nused {used_bytes}\nbound {bound_bytes}\n");
        format!("{body}crc32c {:08x}\n", crc32c::crc32c(body.as_bytes()))
    }

    fn decode(bytes: &[u8]) -> Result<Self> {
        let text = String::from_utf8_lossy(bytes);
        let number = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or(0);
        let saved =
            SavedUsage { shards: number("shards "), used_bytes: number("used "), bound_bytes: number("bound ") };
        // This compares the version and the checksum too.
        match saved.encode() == text {
            true => Ok(saved),
            false => Err(Error::new(ErrorKind::Corrupt, "the saved usage is damaged, or of another version")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_damaged_file_is_used() {
        let saved = SavedUsage { shards: 1200, used_bytes: 4_915_200, bound_bytes: 9_109_504 };
        let bytes = saved.encode().into_bytes();
        assert_eq!(SavedUsage::decode(&bytes).expect("decodes"), saved);
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(SavedUsage::decode(&damaged).is_err() && SavedUsage::decode(&bytes[..bit / 8]).is_err(), "{bit}");
        }
    }
}
