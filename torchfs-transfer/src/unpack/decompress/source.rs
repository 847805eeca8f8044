//! What is decompressed: [`CompressedSource`], and each [`TreeInput`] in it.

use crate::local_tree::LocalTree;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use torchfs_core::{InodeId, RemotePath};
use torchfs_objects::{ObjectInfo, ObjectSource};
use torchfs_protocol::text::printable;

/// Those without a decoder are listed too, so that their files fail instead of being copied.
const EXTENSIONS: [&str; 9] = ["gz", "zst", "zstd", "bz2", "xz", "lz4", "lzma", "lz", "lzo"];
const TAR_EXTENSIONS: [&str; 5] = ["tgz", "tzst", "tbz", "tbz2", "txz"];

/// A tree or a single file for [`decompress_tree`](crate::decompress_tree).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum CompressedSource {
    /// A directory or file in the cluster.
    Stored(RemotePath),
    /// A directory or file on this machine.
    Local(PathBuf),
    /// All objects below a prefix, or one of them, as from [`ObjectSource::locate`].
    Objects(ObjectSource, Option<ObjectInfo>),
}

/// For messages.
impl fmt::Display for CompressedSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CompressedSource::Stored(path) => write!(f, "{path}"),
            CompressedSource::Local(path) => f.write_str(&printable(path.as_os_str().as_bytes())),
            CompressedSource::Objects(objects, _) => write!(f, "{}", objects.url()),
        }
    }
}

/// A regular file of a source.
#[derive(Debug)]
pub struct TreeInput {
    /// The index of its source.
    pub source: usize,
    /// Relative to its source.
    pub path: PathBuf,
    pub size: u64,
    pub mode: u32,
    /// It changes with the content. Empty if a web server sends neither an ETag nor a time.
    pub version: String,
    pub location: InputLocation,
}

#[derive(Clone, Debug)]
pub enum InputLocation {
    Stored(InodeId),
    Local(Arc<LocalTree>, PathBuf),
    Object(ObjectSource, ObjectInfo),
}

impl TreeInput {
    /// The name decides, because formats such as BAM and RData are gzip streams that must stay compressed.
    pub fn is_compressed(&self) -> bool {
        self.output_path() != self.path
    }

    /// Relative to the target.
    pub fn output_path(&self) -> PathBuf {
        let extension = self.path.extension().unwrap_or_default().to_string_lossy().to_lowercase();
        match extension.as_str() {
            _ if self.path.file_stem().is_none_or(|stem| stem == "." || stem == "..") => self.path.clone(),
            known if EXTENSIONS.contains(&known) => self.path.with_extension(""),
            known if TAR_EXTENSIONS.contains(&known) => self.path.with_extension("tar"),
            _ => self.path.clone(),
        }
    }

    pub fn shown(&self) -> String {
        printable(self.path.as_os_str().as_bytes())
    }
}
