//! [`ObjectDigests`] and [`ObjectPart`]: what clients verify an object with. docs/internals/on-disk-format.md has their
//! formats.
//!
//! They are [digest attributes](torchfs_protocol::meta::publish::DIGEST_ATTRIBUTE_PREFIX), so they never describe other bytes.

use crate::checksum::{ChecksumAlgorithm, ObjectChecksum};
use crate::error::if_present;
use std::ops::Range;
pub use torchfs_core::keys::digests::{DIGESTS_ATTRIBUTE, PARTS_MAX, is_id};
use torchfs_core::keys::digests::{ObjectAttribute, StoredDigests, parts_count, version_tag};
use torchfs_core::{Client, Error, ErrorKind, FileKey, Result};
use torchfs_protocol::meta::{Attr, XattrName};

/// The number of a page follows.
const PARTS_ATTRIBUTE: &str = "user.torchfs.content.digest.parts.";

/// With SHA-512, they nearly fill an attribute.
const PAGE_PARTS: usize = 500;

/// [`StoredDigests`] with a known algorithm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectDigests {
    pub tag: String,
    pub checksum: Option<ObjectChecksum>,
}

/// A part of a completed multipart upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectPart {
    pub range: Range<u64>,
    pub checksum: Option<ObjectChecksum>,
}

impl From<StoredDigests> for ObjectDigests {
    fn from(StoredDigests { tag, checksum }: StoredDigests) -> Self {
        let checksum = checksum.and_then(|(name, value)| decode_checksum(ChecksumAlgorithm::named(&name)?, &value));
        ObjectDigests { tag, checksum }
    }
}

impl ObjectDigests {
    /// For a file without stored ones.
    pub fn of_version(file: FileKey) -> Self {
        ObjectDigests { tag: version_tag(file), checksum: None }
    }

    pub fn etag(&self) -> String {
        format!("\"{}\"", self.tag)
    }

    /// `None` unless a multipart upload has made the object.
    pub fn parts_count(&self) -> Option<usize> {
        parts_count(&self.tag)
    }

    pub fn encode(&self) -> String {
        match &self.checksum {
            Some(checksum) => format!("1 {} {} {}", self.tag, checksum.algorithm.name(), checksum.value),
            None => format!("1 {}", self.tag),
        }
    }

    pub fn decode(value: &[u8]) -> Option<Self> {
        StoredDigests::decode(value).map(Into::into)
    }

    pub fn attribute(&self) -> Result<ObjectAttribute> {
        Ok((XattrName::new(DIGESTS_ATTRIBUTE)?, self.encode().into()))
    }

    /// The parts with these indices, as far as the object has them.
    pub async fn read_parts(&self, client: &Client, attr: &Attr, indices: Range<usize>) -> Result<Vec<ObjectPart>> {
        let (end, mut parts) = (indices.end.min(self.parts_count().unwrap_or(0)), Vec::new());
        while let Some(next) = Some(indices.start + parts.len()).filter(|next| *next < end) {
            let value = if_present(client.namespace().xattr(attr.ino, page_name(next / PAGE_PARTS)?).await)?;
            let page = value.and_then(|value| self.decode_page(&value, attr.size));
            let changed = || Error::new(ErrorKind::Conflict, "the object has lost the list of its parts");
            let page = page.filter(|page| page.len() > next % PAGE_PARTS).ok_or_else(changed)?;
            parts.extend(page.into_iter().skip(next % PAGE_PARTS).take(end - next));
        }
        Ok(parts)
    }

    pub fn decode_page(&self, value: &[u8], size: u64) -> Option<Vec<ObjectPart>> {
        let mut lines = std::str::from_utf8(value).ok()?.lines();
        let mut end: u64 = lines.next()?.strip_prefix("1 ")?.parse().ok()?;
        let part = |line: &str| {
            let (start, (bytes, value)) = (end, line.split_once(' ')?);
            end = start.checked_add(bytes.parse().ok()?).filter(|end| *end <= size)?;
            let checksum = self.checksum.as_ref().and_then(|whole| decode_checksum(whole.algorithm, value));
            Some(ObjectPart { range: start..end, checksum })
        };
        lines.map(part).collect()
    }
}

/// The attributes that list the parts of an object.
pub fn part_attributes(parts: &[ObjectPart]) -> Result<Vec<ObjectAttribute>> {
    let line = |ObjectPart { range, checksum }: &ObjectPart| {
        format!("{} {}\n", range.end - range.start, checksum.as_ref().map_or("", |checksum| &checksum.value))
    };
    let page = |(number, parts): (usize, &[ObjectPart])| {
        let lines: String = parts.iter().map(line).collect();
        Ok((page_name(number)?, format!("1 {}\n{lines}", parts[0].range.start).into()))
    };
    parts.chunks(PAGE_PARTS).enumerate().map(page).collect()
}

fn page_name(number: usize) -> Result<XattrName> {
    XattrName::new(format!("{PARTS_ATTRIBUTE}{number}"))
}

fn decode_checksum(algorithm: ChecksumAlgorithm, value: &str) -> Option<ObjectChecksum> {
    let is_text = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_graphic());
    is_text.then(|| ObjectChecksum { algorithm, value: value.to_owned() })
}
