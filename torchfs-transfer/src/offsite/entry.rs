//! [`ManifestEntry`]: one name of a snapshot, and the object that holds its content.

use crate::objects::report::{MANIFEST_KEY, PREVIOUS_PREFIX};
use crate::xattr::Xattrs;
use blake3::Hash;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use torchfs_core::client::digest_record;
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_protocol::meta::{ContentHash, NewInode, NewKind};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestEntry {
    /// Empty for the root.
    pub path: Vec<u8>,
    pub inode: NewInode,
    /// Sorted by name.
    pub xattrs: Xattrs,
    /// That of a regular file, and otherwise 0.
    pub size: u64,
    /// Each regular file of a complete manifest has one.
    pub hash: Option<ContentHash>,
    pub is_sparse: bool,
    /// For an inode with several names: the path of the first, which may be this one.
    pub first_name: Option<Vec<u8>>,
    /// Whether its path cannot be the key of its object.
    pub has_hashed_key: bool,
    pub etag: String,
}

impl ManifestEntry {
    pub fn is_file(&self) -> bool {
        self.inode.kind == NewKind::File
    }

    pub fn is_directory(&self) -> bool {
        self.inode.kind == NewKind::Directory
    }

    /// The earlier entry of which this is a hard link.
    pub fn link_to(&self) -> Option<&[u8]> {
        self.first_name.as_deref().filter(|first| *first != self.path)
    }

    pub fn key(&self) -> String {
        if self.has_hashed_key { self.hashed_key() } else { String::from_utf8_lossy(&self.path).into_owned() }
    }

    pub fn hashed_key(&self) -> String {
        format!("{MANIFEST_KEY}.files/{}", blake3::hash(&self.path))
    }

    /// What it adds to the digest of its snapshot.
    pub fn digest_record(&self) -> Vec<u8> {
        if self.path.is_empty() {
            return Vec::new();
        }
        let target = if let NewKind::Symlink(target) = &self.inode.kind { &target[..] } else { &[] };
        digest_record(self.inode.kind.kind(), self.hash, target, &self.path)
    }

    /// Fails with `Corrupt` if the entry has another hash.
    pub fn verify(&self, actual: Hash) -> Result<()> {
        let Some(expected) = self.hash.map(Hash::from).filter(|expected| *expected != actual) else { return Ok(()) };
        let message = format!("hash mismatch: the snapshot has {expected}, but the content has {actual}");
        Err(Error::new(ErrorKind::Corrupt, message))
    }
}

/// Where content is while a later export replaces its object.
pub fn previous_key(hash: ContentHash) -> String {
    format!("{PREVIOUS_PREFIX}{}", Hash::from(hash))
}

/// Whether buckets take a path as a key, and the export does not need that key itself.
pub fn is_plain_key(path: &[u8]) -> bool {
    let Ok(key) = str::from_utf8(path) else { return false };
    // Listings are XML, which lacks these characters.
    let is_unlistable =
        key.contains(|letter: char| letter.is_ascii_control() || matches!(letter, '\u{fffe}' | '\u{ffff}'));
    // MinIO refuses these.
    let has_dots = key.split(['/', '\\']).any(|name| matches!(name.trim(), "." | ".."));
    !is_unlistable && !has_dots && !key.starts_with(MANIFEST_KEY)
}

/// The directory and the name.
pub fn split_path(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|&byte| byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (&[], path),
    }
}

pub fn report_path(path: &[u8]) -> PathBuf {
    OsStr::from_bytes(path).into()
}
