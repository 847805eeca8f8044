//! ListObjects, ListObjectsV2 and ListObjectVersions: the same page of keys in three documents.

use super::Gateway;
use crate::call::BucketCall;
use crate::digests::ObjectDigests;
use crate::error::{S3Error, S3Result};
use crate::names::BucketName;
use crate::request::{PATH_ENCODED, S3Request};
use crate::response::{S3Response, xml_time};
use crate::xml::XmlWriter;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use percent_encoding::utf8_percent_encode;
use std::borrow::Cow;
use torchfs_core::keys::digests::etag;
use torchfs_core::keys::walk::{KeyQuery, ListedKey, list_keys};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::FileKind;

/// Entries in a page of any listing.
pub(super) const PAGE_ENTRIES_MAX: u64 = 1000;

/// Writing a larger page takes too long for a thread of the runtime.
const INLINE_KEYS_MAX: usize = 200;

/// How a listing writes keys. XML cannot have all characters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyEncoding {
    Plain,
    Url,
}

impl KeyEncoding {
    pub fn of(request: &S3Request) -> S3Result<Self> {
        match request.parameter("encoding-type") {
            None | Some("") => Ok(KeyEncoding::Plain),
            Some("url") => Ok(KeyEncoding::Url),
            Some(_) => Err(S3Error::invalid("encoding-type can only be url")),
        }
    }

    pub fn encode(self, key: &str) -> Cow<'_, str> {
        if self == KeyEncoding::Url { utf8_percent_encode(key, PATH_ENCODED).into() } else { key.into() }
    }

    pub fn name(self) -> Option<&'static str> {
        (self == KeyEncoding::Url).then_some("url")
    }
}

/// The size of a page, from the parameter that limits it.
pub(super) fn page_limit(request: &S3Request, name: &str) -> S3Result<usize> {
    Ok(request.number(name)?.unwrap_or(PAGE_ENTRIES_MAX).min(PAGE_ENTRIES_MAX) as usize)
}

impl Gateway {
    pub(super) async fn list_objects(
        &self,
        call: BucketCall,
        bucket: &BucketName,
        request: &S3Request,
    ) -> S3Result<S3Response> {
        if request.parameter("list-type").is_some_and(|version| version != "2") {
            return Err(S3Error::invalid("list-type can only be 2"));
        }
        let (encoding, limit) = (KeyEncoding::of(request)?, page_limit(request, "max-keys")?);
        let text = |name| request.parameter(name).unwrap_or_default();
        let after = match (call, text("continuation-token")) {
            (BucketCall::ListObjects, _) => text("marker").to_owned(),
            (BucketCall::ListObjectVersions, _) => text("key-marker").to_owned(),
            (_, "") => text("start-after").to_owned(),
            (_, token) => {
                let key = URL_SAFE_NO_PAD.decode(token).ok().and_then(|key| String::from_utf8(key).ok());
                key.ok_or_else(|| S3Error::invalid("the continuation token is from no listing of TorchFS"))?
            }
        };
        let query = KeyQuery { prefix: text("prefix"), delimiter: text("delimiter"), after: &after, limit: limit + 1 };
        self.find_bucket(bucket).await?;
        let _reserved = self.reserve_listing(limit, query.prefix.len().max(after.len())).await?;
        let mut keys = list_keys(&self.client, bucket.path(), query).await?;
        let is_truncated = keys.len() > limit && limit > 0;
        keys.truncate(limit);
        let next = keys.last().filter(|_| is_truncated).map(|last| last.key.as_str());

        let has_versions = call == BucketCall::ListObjectVersions;
        let mut xml = XmlWriter::new(if has_versions { "ListVersionsResult" } else { "ListBucketResult" });
        xml.field("Name", bucket).field("Prefix", encoding.encode(query.prefix)).field("MaxKeys", limit);
        xml.optional("Delimiter", Some(encoding.encode(query.delimiter)).filter(|delimiter| !delimiter.is_empty()));
        xml.optional("EncodingType", encoding.name()).field("IsTruncated", is_truncated);
        let encoded_next = next.map(|key| encoding.encode(key));
        match call {
            BucketCall::ListObjects => {
                xml.field("Marker", encoding.encode(&after)).optional("NextMarker", encoded_next)
            }
            BucketCall::ListObjectVersions => xml
                .field("KeyMarker", encoding.encode(&after))
                .field("VersionIdMarker", text("version-id-marker"))
                .optional("NextKeyMarker", encoded_next)
                .optional("NextVersionIdMarker", next.map(|_| "null")),
            _ => xml
                .field("KeyCount", keys.len())
                .optional("StartAfter", request.parameter("start-after").map(|key| encoding.encode(key)))
                .optional("ContinuationToken", request.parameter("continuation-token"))
                .optional("NextContinuationToken", next.map(|key| URL_SAFE_NO_PAD.encode(key))),
        };
        let is_small = keys.len() <= INLINE_KEYS_MAX;
        let has_owner = call != BucketCall::ListObjectsV2 || text("fetch-owner").eq_ignore_ascii_case("true");
        let write = move || {
            for ListedKey { key, attr, digests } in &keys {
                let Some(attr) = attr else { continue };
                let digests = digests.clone().map(ObjectDigests::from);
                xml.open(if has_versions { "Version" } else { "Contents" }).field("Key", encoding.encode(key));
                if has_versions {
                    xml.field("VersionId", "null").field("IsLatest", true);
                }
                xml.field("LastModified", xml_time(attr.mtime))
                    .field("ETag", etag(attr, digests.as_ref().map(|it| &it.tag[..])));
                if let Some(checksum) = digests.as_ref().and_then(|digests| digests.checksum.as_ref()) {
                    xml.field("ChecksumAlgorithm", checksum.algorithm.name())
                        .field("ChecksumType", checksum.kind().name());
                }
                if has_owner {
                    xml.owner("Owner");
                }
                xml.field("Size", if attr.kind == FileKind::File { attr.size } else { 0 });
                xml.field("StorageClass", "STANDARD").close();
            }
            for prefix in keys.iter().filter(|listed| listed.attr.is_none()) {
                xml.open("CommonPrefixes").field("Prefix", encoding.encode(&prefix.key)).close();
            }
            Ok(xml)
        };
        let mut xml = if is_small { write() } else { blocking(write).await }?;
        self.long_document(&mut xml).await
    }
}
