//! Extended attributes.

use super::Volume;
use crate::fs::special::{ControlInode, FROZEN_ATTRIBUTE};
use torchfs_core::{Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::publish::is_content_attribute;
use torchfs_protocol::meta::{XattrMode, XattrName};

impl Volume {
    pub async fn set_xattr(&self, ino: InodeId, name: XattrName, value: Vec<u8>, mode: XattrMode) -> Result<()> {
        ControlInode::refuse_change(ino)?;
        check_xattr_name(&name, ErrorKind::Unsupported)?;
        if is_content_attribute(&name) {
            // `cp -a` sets it before close(2), whose commit would drop it.
            Box::pin(self.commit_before_naming(ino, self.handles.writable_files())).await?;
        }
        self.client.namespace().set_xattr(ino, name, value, mode).await
    }

    pub async fn xattr(&self, ino: InodeId, name: XattrName) -> Result<Vec<u8>> {
        // The kernel requests security.capability before every write. It is never set, so no request is sent.
        check_xattr_name(&name, ErrorKind::NoAttribute)?;
        if ControlInode::of(ino).is_some() {
            return Err(Error::new(ErrorKind::NoAttribute, "files in .torchfs have no extended attributes"));
        }
        if name.as_bytes() == FROZEN_ATTRIBUTE.as_bytes() {
            return Ok(if self.client.namespace().attr(ino).await?.is_frozen() { b"1" } else { b"0" }.to_vec());
        }
        self.client.namespace().xattr(ino, name).await
    }

    pub async fn xattrs(&self, ino: InodeId) -> Result<Vec<XattrName>> {
        if ControlInode::of(ino).is_some() {
            return Ok(Vec::new());
        }
        self.client.namespace().xattrs(ino).await
    }

    pub async fn remove_xattr(&self, ino: InodeId, name: XattrName) -> Result<()> {
        ControlInode::refuse_change(ino)?;
        check_xattr_name(&name, ErrorKind::NoAttribute)?;
        self.client.namespace().remove_xattr(ino, name).await
    }
}

/// Only `user.` and `trusted.` attributes are stored. Access control lists and security labels would also have to be
/// enforced.
/// Fails as on a local file system: with `InvalidInput` for a namespace without a name, and `Unsupported` for an
/// unknown namespace. `security` is the error for `security.` attributes, which every file system has.
fn check_xattr_name(name: &XattrName, security: ErrorKind) -> Result<()> {
    let bytes = name.as_bytes();
    let within = |namespace: &[u8]| bytes.strip_prefix(namespace);
    let kind = match within(b"user.").or(within(b"trusted.")).or(within(b"security.")) {
        Some(b"") => ErrorKind::InvalidInput,
        Some(_) if within(b"security.").is_none() => return Ok(()),
        Some(_) => security,
        None => ErrorKind::Unsupported,
    };
    Err(Error::new(kind, format!("extended attribute {name}: only user.NAME and trusted.NAME are supported")))
}
