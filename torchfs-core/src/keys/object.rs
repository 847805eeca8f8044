//! [`StoredObject`]: one version of a file or directory, with the headers and digests of that version.

use super::digests::{DIGESTS_ATTRIBUTE, StoredDigests, etag};
use super::headers::{HEADERS_ATTRIBUTE, ObjectHeaders};
use super::if_present;
use crate::{Client, Result};
use futures::future::BoxFuture;
use torchfs_protocol::meta::{Attr, FileKind, XattrName};

pub struct StoredObject {
    /// A directory has the size zero here.
    pub attr: Attr,
    pub headers: ObjectHeaders,
    pub digests: Option<StoredDigests>,
}

impl StoredObject {
    /// `None` if the inode no longer has this version.
    pub fn read<'a>(client: &'a Client, attr: &'a Attr, key: &'a str) -> BoxFuture<'a, Result<Option<Self>>> {
        Box::pin(async move {
            let read = |name| read_attribute(client, attr, name);
            let (digests, headers) = if attr.xattr_bytes as usize == DIGESTS_ATTRIBUTE.len() + 1 {
                match read(DIGESTS_ATTRIBUTE).await? {
                    None => (None, read(HEADERS_ATTRIBUTE).await?),
                    only => (only, None),
                }
            } else {
                tokio::try_join!(read(DIGESTS_ATTRIBUTE), read(HEADERS_ATTRIBUTE))?
            };
            let is_file = attr.kind == FileKind::File;
            if is_file
                && attr.xattr_bytes > 0
                && if_present(client.namespace().attr(attr.ino).await)?.is_none_or(|now| now.version != attr.version)
            {
                return Ok(None);
            }
            let attr = Attr { size: if is_file { attr.size } else { 0 }, ..attr.clone() };
            let headers = ObjectHeaders::of_version(&headers.unwrap_or_default(), &attr, key);
            Ok(Some(StoredObject { attr, headers, digests: digests.as_deref().and_then(StoredDigests::decode) }))
        })
    }

    pub fn etag(&self) -> String {
        etag(&self.attr, self.digests.as_ref().map(|digests| &digests.tag[..]))
    }
}

/// Asks metadata only if the names of the inode's attributes are long enough to include this one.
pub async fn read_attribute(client: &Client, attr: &Attr, name: &str) -> Result<Option<Vec<u8>>> {
    if attr.xattr_bytes as usize <= name.len() {
        return Ok(None);
    }
    if_present(client.namespace().xattr(attr.ino, XattrName::new(name)?).await)
}
