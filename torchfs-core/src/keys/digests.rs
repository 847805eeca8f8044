//! [`StoredDigests`]: the ETag and the checksum of an object.
//!
//! They are a [digest attribute](torchfs_protocol::meta::publish::DIGEST_ATTRIBUTE_PREFIX), so they never describe other bytes.

use crate::{Client, FileKey, InodeId, Result};
use std::collections::HashMap;
use torchfs_protocol::meta::{Attr, XattrName};
use xxhash_rust::xxh3::xxh3_128;

pub const DIGESTS_ATTRIBUTE: &str = "user.torchfs.content.digest.s3";

pub const PARTS_MAX: usize = 10_000;

pub type ObjectAttribute = (XattrName, Vec<u8>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredDigests {
    /// Without quotes: an MD5, or that of the parts' MD5s with `-` and their number.
    pub tag: String,
    /// The name of its algorithm, and its value.
    pub checksum: Option<(String, String)>,
}

/// The ETag of a file, with its quotes. `stored` is the tag of its digests.
pub fn etag(attr: &Attr, stored: Option<&str>) -> String {
    let of_version = || version_tag(FileKey { ino: attr.ino, version: attr.version });
    format!("\"{}\"", stored.map_or_else(of_version, str::to_owned))
}

/// The tag of a file without digests. The suffix tells clients that this is no MD5.
pub fn version_tag(file: FileKey) -> String {
    let version = u128::from(file.ino.0) << 64 | u128::from(file.version.0);
    format!("{:032x}-1", xxh3_128(&version.to_le_bytes()))
}

/// `None` unless a multipart upload has made the tag.
pub fn parts_count(tag: &str) -> Option<usize> {
    tag.split_once('-')?.1.parse().ok().filter(|count| (1..=PARTS_MAX).contains(count))
}

/// Whether a text has the form of an MD5 and of an upload's id.
pub fn is_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl StoredDigests {
    /// Any user of a mount can write an attribute, so it accepts only a tag that fits a header.
    pub fn decode(value: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(value).ok().filter(|text| text.len() < 256)?;
        let mut words = text.strip_prefix("1 ")?.split(' ').map(str::to_owned);
        let (tag, checksum) = (words.next()?, words.next().zip(words.next()));
        let md5 = tag.split_once('-').filter(|_| parts_count(&tag).is_some());
        is_id(md5.map_or(&tag, |(md5, _)| md5)).then_some(StoredDigests { tag, checksum })
    }

    /// Those of the inodes that have them, and still have the given version.
    pub async fn read_all(client: &Client, inodes: Vec<&Attr>) -> Result<HashMap<InodeId, Self>> {
        let stored = client.namespace().xattrs_of_all(inodes.clone(), DIGESTS_ATTRIBUTE).await?;
        let decode = |attr: &Attr| {
            let (_, attributes) = stored.get(&attr.ino).filter(|(version, _)| *version == attr.version)?;
            Some((attr.ino, StoredDigests::decode(&attributes.first()?.1)?))
        };
        Ok(inodes.into_iter().filter_map(decode).collect())
    }
}
