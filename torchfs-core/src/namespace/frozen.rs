//! Refuses changes of snapshots before a client has staged or removed anything. Metadata refuses them too.

use crate::error::{Error, ErrorKind, Result};
use torchfs_protocol::meta::Attr;

/// Checks that an inode belongs to no snapshot. Fails with `ReadOnly` if it does.
pub fn refuse_frozen(attr: &Attr) -> Result<()> {
    if attr.is_frozen() { Err(Error::new(ErrorKind::ReadOnly, "a snapshot cannot be changed")) } else { Ok(()) }
}
