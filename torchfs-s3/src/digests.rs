//! [`ObjectDigests`] and [`ObjectPart`]: what clients verify an object with. docs/s3.md has their formats.
//!
//! They are [digest attributes](torchfs_core::meta::publish::DIGEST_ATTRIBUTE_PREFIX), so they never describe other bytes.

use crate::checksum::{ChecksumAlgorithm, ObjectChecksum};
use crate::error::if_present;
use std::collections::HashMap;
use std::ops::Range;
use torchfs_core::meta::{Attr, XattrName};
use torchfs_core::{Client, Error, ErrorKind, FileKey, InodeId, Result};
use xxhash_rust::xxh3::xxh3_128;

pub const DIGESTS_ATTRIBUTE: &str = "user.torchfs.content.digest.s3";

/// The number of a page follows.
const PARTS_ATTRIBUTE: &str = "user.torchfs.content.digest.parts.";

pub const PARTS_MAX: usize = 10_000;

/// With SHA-512, they nearly fill an attribute.
const PAGE_PARTS: usize = 500;

pub type ObjectAttribute = (XattrName, Vec<u8>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectDigests {
    /// Without quotes: an MD5, or that of the parts' MD5s with `-` and their number.
    pub tag: String,
    pub checksum: Option<ObjectChecksum>,
}

/// A part of a completed multipart upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectPart {
    pub range: Range<u64>,
    pub checksum: Option<ObjectChecksum>,
}

/// The ETag of a file, with its quotes.
pub fn etag(attr: &Attr, digests: Option<&ObjectDigests>) -> String {
    let of_version = || ObjectDigests::of_version(FileKey { ino: attr.ino, version: attr.version }).etag();
    digests.map_or_else(of_version, ObjectDigests::etag)
}

/// Whether a text has the form of an MD5 and of an upload's id.
pub fn is_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl ObjectDigests {
    /// For a file without stored ones. The suffix tells clients that this is no MD5.
    pub fn of_version(file: FileKey) -> Self {
        let version = u128::from(file.ino.0) << 64 | u128::from(file.version.0);
        ObjectDigests { tag: format!("{:032x}-1", xxh3_128(&version.to_le_bytes())), checksum: None }
    }

    pub fn etag(&self) -> String {
        format!("\"{}\"", self.tag)
    }

    /// `None` unless a multipart upload has made the object.
    pub fn parts_count(&self) -> Option<usize> {
        self.tag.split_once('-')?.1.parse().ok().filter(|count| (1..=PARTS_MAX).contains(count))
    }

    pub fn encode(&self) -> String {
        match &self.checksum {
            Some(checksum) => format!("1 {} {} {}", self.tag, checksum.algorithm.name(), checksum.value),
            None => format!("1 {}", self.tag),
        }
    }

    /// Any user of a mount can write an attribute, so it accepts only what fits a header.
    pub fn decode(value: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(value).ok().filter(|text| text.len() < 256)?;
        let mut words = text.strip_prefix("1 ")?.split(' ');
        let mut digests = ObjectDigests { tag: words.next()?.to_owned(), checksum: None };
        if let Some(algorithm) = words.next() {
            digests.checksum = Some(decode_checksum(ChecksumAlgorithm::parse(algorithm).ok()?, words.next()?)?);
        }
        let md5 = digests.tag.split_once('-').filter(|_| digests.parts_count().is_some());
        is_id(md5.map_or(&digests.tag, |(md5, _)| md5)).then_some(digests)
    }

    pub fn attribute(&self) -> Result<ObjectAttribute> {
        Ok((XattrName::new(DIGESTS_ATTRIBUTE)?, self.encode().into()))
    }

    /// Those of the inodes that have them, and still have the given version.
    pub async fn read_all(client: &Client, inodes: Vec<&Attr>) -> Result<HashMap<InodeId, Self>> {
        let stored = client.namespace().xattrs_of_all(inodes.clone(), DIGESTS_ATTRIBUTE).await?;
        let decode = |attr: &Attr| {
            let (_, attributes) = stored.get(&attr.ino).filter(|(version, _)| *version == attr.version)?;
            Some((attr.ino, ObjectDigests::decode(&attributes.first()?.1)?))
        };
        Ok(inodes.into_iter().filter_map(decode).collect())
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
