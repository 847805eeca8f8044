//! The JSON lines of a manifest, as docs/internals/export-manifest.md defines them.

use super::entry::ManifestEntry;
use crate::xattr::is_copied;
use blake3::Hash;
use percent_encoding::{percent_decode_str, percent_encode_byte};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_protocol::meta::{NewInode, NewKind, Timestamp, XattrName};
use torchfs_protocol::settings::{FILE_BYTES_MAX, PATH_BYTES_MAX, XATTR_BYTES_MAX};

#[derive(Debug, Serialize, Deserialize)]
pub struct VersionLine {
    pub torchfs_manifest: u32,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ManifestLine {
    Snapshot(ManifestHeader),
    Entry(Box<EntryLine>),
    End { digest: String, checksum: String },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestHeader {
    /// That of the snapshot, and then those of its originals.
    pub ids: Vec<String>,
    pub message: String,
    #[serde(rename = "indexed")]
    pub is_indexed: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct EntryLine {
    pub path: String,
    kind: LineKind,
    mode: u32,
    uid: u32,
    gid: u32,
    mtime: (i64, u32),
    #[serde(default, skip_serializing_if = "is_default")]
    size: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    hash: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    etag: String,
    #[serde(default, skip_serializing_if = "is_default")]
    sparse: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    hashed_key: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    first_name: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    xattrs: BTreeMap<String, String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum LineKind {
    File,
    Directory,
    Symlink(String),
    Fifo,
    Socket,
    CharDevice(u32),
    BlockDevice(u32),
}

impl EntryLine {
    pub fn of(entry: &ManifestEntry) -> Self {
        let kind = match &entry.inode.kind {
            NewKind::File => LineKind::File,
            NewKind::Directory => LineKind::Directory,
            NewKind::Symlink(target) => LineKind::Symlink(escape(target)),
            NewKind::Fifo => LineKind::Fifo,
            NewKind::Socket => LineKind::Socket,
            NewKind::CharDevice(device) => LineKind::CharDevice(*device),
            NewKind::BlockDevice(device) => LineKind::BlockDevice(*device),
        };
        let mtime = entry.inode.mtime.unwrap_or_default();
        EntryLine {
            path: escape(&entry.path),
            kind,
            mode: entry.inode.mode,
            uid: entry.inode.uid,
            gid: entry.inode.gid,
            mtime: (mtime.seconds, mtime.nanos),
            size: entry.size,
            hash: entry.hash.map(|hash| Hash::from(hash).to_string()),
            etag: entry.etag.clone(),
            sparse: entry.is_sparse,
            hashed_key: entry.has_hashed_key,
            first_name: entry.first_name.as_deref().map(escape),
            xattrs: entry.xattrs.iter().map(|(name, value)| (escape(name.as_bytes()), escape(value))).collect(),
        }
    }

    /// Checks all values but the paths, which depend on other lines.
    pub fn to_entry(&self) -> Result<ManifestEntry> {
        let kind = match &self.kind {
            LineKind::File => NewKind::File,
            LineKind::Directory => NewKind::Directory,
            LineKind::Symlink(target) => NewKind::Symlink(unescape(target)),
            LineKind::Fifo => NewKind::Fifo,
            LineKind::Socket => NewKind::Socket,
            LineKind::CharDevice(device) => NewKind::CharDevice(*device),
            LineKind::BlockDevice(device) => NewKind::BlockDevice(*device),
        };
        if let NewKind::Symlink(target) = &kind {
            require((1..=PATH_BYTES_MAX).contains(&target.len()) && !target.contains(&0), "invalid link target")?;
        }
        let is_file = kind == NewKind::File;
        let hash = self.hash.as_ref().map(Hash::from_hex).transpose().map_err(damaged)?;
        require(hash.is_some() == is_file, "each regular file needs a hash, and nothing else has one")?;
        require(self.size <= if is_file { FILE_BYTES_MAX } else { 0 }, "invalid size")?;
        require(self.size > 0 || hash.is_none_or(|hash| hash == blake3::hash(&[])), "wrong hash for an empty file")?;
        require(self.mode <= 0o7777, "invalid mode")?;
        require(!self.etag.contains(char::is_control), "invalid ETag")?;

        let mut xattrs = BTreeMap::new();
        for (name, value) in &self.xattrs {
            let name = XattrName::new(unescape(name))?;
            let value = unescape(value);
            let is_allowed = is_copied(&name) && (is_file || kind == NewKind::Directory);
            require(is_allowed && value.len() <= XATTR_BYTES_MAX, "invalid extended attribute")?;
            xattrs.insert(name, value);
        }

        let (seconds, nanos) = self.mtime;
        let mtime = Some(Timestamp { seconds, nanos }.checked()?);
        Ok(ManifestEntry {
            path: unescape(&self.path),
            inode: NewInode { kind, mode: self.mode, uid: self.uid, gid: self.gid, mtime },
            xattrs: xattrs.into_iter().collect(),
            size: self.size,
            hash: hash.map(Into::into),
            is_sparse: self.sparse,
            first_name: self.first_name.as_deref().map(unescape),
            has_hashed_key: self.hashed_key,
            etag: self.etag.clone(),
        })
    }
}

pub fn require(is_valid: bool, problem: &str) -> Result<()> {
    if is_valid { Ok(()) } else { Err(damaged(problem)) }
}

pub fn damaged(problem: impl ToString) -> Error {
    Error::new(ErrorKind::Corrupt, problem.to_string())
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Percent-encodes `%`, and the bytes that are not UTF-8.
fn escape(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text += &chunk.valid().replace('%', "%25");
        text.extend(chunk.invalid().iter().copied().map(percent_encode_byte));
    }
    text
}

fn unescape(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}
