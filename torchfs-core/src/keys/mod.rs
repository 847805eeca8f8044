//! Files as objects with keys: the rules that the S3 gateway and [`ClusterStore`](crate::ClusterStore) share.
//! docs/data/s3-gateway.md describes them, and has the formats of their attributes.

pub mod digests;
pub mod directories;
pub mod headers;
pub mod object;
pub mod walk;
pub mod writes;

use crate::client::split_staged;
use crate::error::{ErrorKind, Result};
use torchfs_protocol::meta::publish::is_staging_name;
use torchfs_protocol::settings::NAME_BYTES_MAX;

/// How often a call begins again while other clients change its file or remove its directories.
pub const ATTEMPTS_MAX: usize = 16;

/// Whether a key may have this text between two `/`.
pub fn is_key_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..")
        && !is_staging_name(name.as_bytes())
        && name.len() <= NAME_BYTES_MAX
        && !name.contains('\0')
}

/// The directories between the bucket and the key of `BUCKET/KEY`, outermost first. The root is the bucket without a name.
///
/// A staged directory counts as a bucket, so no put makes it again after its publication.
pub fn parents(path: &str) -> Vec<&str> {
    let start = path.len() - below_staged(path).len();
    path.match_indices('/').skip(1).filter(|(at, _)| *at >= start).map(|(at, _)| &path[..at]).collect()
}

/// The part of a path below its staged directory, or all of it.
pub(crate) fn below_staged(path: &str) -> &str {
    split_staged(path.as_bytes()).map_or(path, |(_, below)| &path[path.len() - below.len()..])
}

/// Turns the errors that say that a path leads nowhere into `None`.
pub fn if_present<T>(result: Result<T>) -> Result<Option<T>> {
    use ErrorKind::*;
    match result {
        Err(error) if matches!(error.kind(), NotFound | NotDirectory | SymlinkLoop | NameTooLong | NoAttribute) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}
