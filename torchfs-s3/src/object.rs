//! [`ObjectVersion`]: a [`StoredObject`] whose checksum is decoded.

use crate::digests::ObjectDigests;
use torchfs_core::keys::digests::etag;
use torchfs_core::keys::headers::ObjectHeaders;
use torchfs_core::keys::object::StoredObject;
use torchfs_core::{Client, Result};
use torchfs_protocol::meta::Attr;

pub struct ObjectVersion {
    pub attr: Attr,
    pub headers: ObjectHeaders,
    pub digests: Option<ObjectDigests>,
}

impl ObjectVersion {
    /// `None` if the inode no longer has this version.
    pub async fn read(client: &Client, attr: &Attr, key: &str) -> Result<Option<Self>> {
        let decode =
            |StoredObject { attr, headers, digests }| ObjectVersion { attr, headers, digests: digests.map(Into::into) };
        Ok(StoredObject::read(client, attr, key).await?.map(decode))
    }

    pub fn etag(&self) -> String {
        etag(&self.attr, self.digests.as_ref().map(|digests| &digests.tag[..]))
    }

    pub fn is_version_of(&self, attr: &Attr) -> bool {
        (self.attr.ino, self.attr.version) == (attr.ino, attr.version)
    }
}
