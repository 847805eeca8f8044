//! Parses pages of listings. `object_store` alters or rejects unusual keys, so its parser is not used. A page that does
//! not prove to be the last one has a cursor, or is an error. A cursor is a part of a query.

use super::{ObjectPage, bare_etag, relative_key};
use crate::object_info::ObjectInfo;
use crate::object_url::encode_component;
use crate::transport::http_time;
use crate::xml::{self, XmlElement};
use percent_encoding::percent_decode_str;
use torchfs_protocol::{Error, ErrorKind, Result};

/// Intelligent-Tiering archives no smaller object.
const TIERED_BYTES_MIN: u64 = 128_000;

/// The fields of an object while they are read.
#[derive(Default)]
struct ListedFields {
    key: Option<String>,
    size: Option<u64>,
    modified: Option<std::time::SystemTime>,
    etag: String,
    version: Option<String>,
    is_archived: bool,
    is_tiered: bool,
    is_directory: bool,
    /// A newer version or a delete marker hides it.
    is_outdated: bool,
}

impl ListedFields {
    fn finish(&mut self) -> Result<ObjectInfo> {
        let ListedFields { key, size, modified, etag, version, is_archived, is_tiered, is_directory, .. } =
            std::mem::take(self);
        let (Some(mut key), Some(size)) = (key, size) else {
            return Err(incomplete("an object has no key or no size"));
        };
        if is_directory && !key.ends_with('/') {
            key.push('/');
        }
        let may_be_archived = is_tiered && size >= TIERED_BYTES_MIN;
        Ok(ObjectInfo { modified, version, is_archived, may_be_archived, ..ObjectInfo::new(key, size, etag) })
    }
}

/// Parses the answer to ListObjectsV2 of S3 or Google.
pub(super) fn parse_s3(document: &[u8], prefix: &str) -> Result<ObjectPage> {
    parse_s3_listing(document, prefix, "ListBucketResult")
}

/// Parses the answer to ListObjectVersions, and keeps the present versions.
pub(super) fn parse_s3_versions(document: &[u8], prefix: &str) -> Result<ObjectPage> {
    parse_s3_listing(document, prefix, "ListVersionsResult")
}

fn parse_s3_listing(document: &[u8], prefix: &str, root: &str) -> Result<ObjectPage> {
    let (mut page, mut fields) = (ObjectPage::default(), ListedFields::default());
    let (mut is_truncated, mut is_encoded) = (None, false);
    let (mut key_marker, mut version_marker) = (String::new(), String::new());
    xml::walk(document, |element| {
        match below_root(element, root)? {
            ["Contents" | "Version", field] => match *field {
                "Key" => fields.key = Some(element.text()?),
                "Size" => fields.size = element.text()?.parse().ok(),
                "ETag" => fields.etag = bare_etag(&element.text()?),
                "LastModified" => {
                    fields.modified = chrono::DateTime::parse_from_rfc3339(&element.text()?).ok().map(Into::into);
                }
                "StorageClass" => {
                    let class = element.text()?;
                    fields.is_archived = matches!(class.as_str(), "GLACIER" | "DEEP_ARCHIVE");
                    fields.is_tiered = class == "INTELLIGENT_TIERING";
                }
                "VersionId" | "Generation" => fields.version = Some(element.text()?).filter(|id| !id.is_empty()),
                "IsLatest" => fields.is_outdated = element.text()? == "false",
                _ => (),
            },
            ["Version"] if fields.is_outdated => fields = ListedFields::default(),
            ["Contents" | "Version"] => page.objects.push(fields.finish()?),
            ["IsTruncated"] => is_truncated = element.text()?.parse::<bool>().ok(),
            ["NextContinuationToken"] => page.next = parameter("continuation-token", &element.text()?),
            ["NextKeyMarker"] => key_marker = element.text()?,
            ["NextVersionIdMarker"] => version_marker = element.text()?,
            ["EncodingType"] => is_encoded = element.text()? == "url",
            _ => (),
        }
        Ok(())
    })?;
    let plain = |key: &str| if is_encoded { decode(&key.replace('+', " ")) } else { Ok(key.to_owned()) };
    if let Some(query) = parameter("key-marker", &plain(&key_marker)?) {
        page.next = Some(query + &parameter("version-id-marker", &version_marker).unwrap_or_default());
    }
    match is_truncated {
        Some(false) => page.next = None,
        _ if page.next.is_some() => (),
        _ => return Err(incomplete("the server neither ends it nor says where it continues")),
    }
    for object in &mut page.objects {
        object.key = relative_key(&plain(&object.key)?, prefix)?;
    }
    Ok(page)
}

/// Parses the answer to List Blobs of Azure.
pub(super) fn parse_azure(document: &[u8], prefix: &str) -> Result<ObjectPage> {
    let (mut page, mut fields) = (ObjectPage::default(), ListedFields::default());
    xml::walk(document, |element| {
        match below_root(element, "EnumerationResults")? {
            ["Blobs", "Blob", "Name"] if element.tag.contains("Encoded=\"true\"") => {
                fields.key = Some(decode(&element.text()?)?);
            }
            ["Blobs", "Blob", "Name"] => fields.key = Some(element.text()?),
            ["Blobs", "Blob", "Properties", "Content-Length"] => fields.size = element.text()?.parse().ok(),
            ["Blobs", "Blob", "Properties", "Etag"] => fields.etag = bare_etag(&element.text()?),
            ["Blobs", "Blob", "Properties", "Last-Modified"] => fields.modified = http_time(&element.text()?),
            ["Blobs", "Blob", "Properties", "ResourceType"] => fields.is_directory = element.text()? == "directory",
            ["Blobs", "Blob", "Properties", "AccessTier"] => fields.is_archived = element.text()? == "Archive",
            ["Blobs", "Blob", "VersionId"] => fields.version = Some(element.text()?).filter(|id| !id.is_empty()),
            ["Blobs", "Blob"] => page.objects.push(fields.finish()?),
            ["NextMarker"] => page.next = parameter("marker", &element.text()?),
            _ => (),
        }
        Ok(())
    })?;
    for object in &mut page.objects {
        object.key = relative_key(&object.key, prefix)?;
    }
    Ok(page)
}

/// A further parameter of a query, unless its value is empty.
pub(super) fn parameter(name: &str, value: &str) -> Option<String> {
    (!value.is_empty()).then(|| format!("&{name}={}", encode_component(value)))
}

fn below_root<'a>(element: &XmlElement<'a>, root: &str) -> Result<&'a [&'a str]> {
    match element.path {
        [first, rest @ ..] if *first == root => Ok(rest),
        _ => Err(Error::new(ErrorKind::Protocol, "the response is not the listing of a bucket")),
    }
}

fn decode(key: &str) -> Result<String> {
    let decoded = percent_decode_str(key).decode_utf8();
    decoded.map(Into::into).map_err(|_| Error::new(ErrorKind::Protocol, format!("the key {key:?} is not UTF-8")))
}

fn incomplete(reason: &str) -> Error {
    Error::new(ErrorKind::Protocol, format!("the listing is incomplete: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn s3_page(keys: &[&str], end: &str) -> String {
        let object = |key| format!("<Contents><Key>{key}</Key><Size>1</Size><ETag>&quot;e&#34;</ETag></Contents>");
        let objects: String = keys.iter().map(object).collect();
        format!("<?xml version=\"1.0\"?>\n<ListBucketResult xmlns=\"x\"><Prefix/>{objects}{end}</ListBucketResult>")
    }

    fn keys(page: Result<ObjectPage>) -> Vec<String> {
        page.unwrap().objects.into_iter().map(|object| object.key).collect()
    }

    #[test]
    fn keys_are_delivered_as_they_are() {
        let last = "<IsTruncated>false</IsTruncated>";
        let plain = s3_page(&["p/", "p//a", "p/../b", "p/ c ", "p/d+%20&amp;&#x1;"], last);
        assert_eq!(keys(parse_s3(plain.as_bytes(), "p/")), ["", "/a", "../b", " c ", "d+%20&\u{1}"]);
        let encoded = s3_page(&["p/a+b%2B%0A"], &format!("{last}<EncodingType>url</EncodingType>"));
        assert_eq!(keys(parse_s3(encoded.as_bytes(), "p/")), ["a b+\n"]);
        let azure = "\u{feff}<EnumerationResults><Blobs><Blob><Name Encoded=\"true\">a%EF%BF%BF</Name><Properties>\
                     <Content-Length>0</Content-Length><ResourceType>directory</ResourceType></Properties></Blob></Blobs>\
                     <NextMarker /></EnumerationResults>";
        assert_eq!(keys(parse_azure(azure.as_bytes(), "")), ["a\u{ffff}/"]);
    }

    #[test]
    fn a_listing_of_versions_has_the_present_ones() {
        let entry = |kind, key, id, is_latest| {
            format!(
                "<{kind}><Key>{key}</Key><VersionId>{id}</VersionId><IsLatest>{is_latest}</IsLatest><Size>1</Size></{kind}>"
            )
        };
        let entries = [
            entry("Version", "a", "2", true),
            entry("Version", "a", "1", false),
            entry("DeleteMarker", "b+c", "4", true),
            entry("Version", "b+c", "3", false),
        ];
        let document = format!(
            "<ListVersionsResult><IsTruncated>true</IsTruncated><NextKeyMarker>b+c</NextKeyMarker><NextVersionIdMarker>3+\
             </NextVersionIdMarker>{}<EncodingType>url</EncodingType></ListVersionsResult>",
            entries.concat()
        );
        let page = parse_s3_versions(document.as_bytes(), "").unwrap();
        assert_eq!(page.objects, [ObjectInfo { version: Some("2".to_owned()), ..ObjectInfo::new("a", 1, "") }]);
        assert_eq!(page.next.unwrap(), "&key-marker=b%20c&version-id-marker=3%2B");
    }

    #[test]
    fn a_page_that_ends_early_is_an_error() {
        let whole = s3_page(&["a", "ü"], "<IsTruncated>false</IsTruncated>");
        for length in 0..whole.len() {
            assert!(parse_s3(&whole.as_bytes()[..length], "").is_err(), "{length}");
        }
        for bad in [s3_page(&["a"], "<IsTruncated>true</IsTruncated>"), s3_page(&["a"], ""), "<html></html>".into()] {
            assert!(parse_s3(bad.as_bytes(), "").is_err() && parse_azure(bad.as_bytes(), "").is_err(), "{bad}");
        }
        assert!(parse_s3(whole.as_bytes(), "other/").is_err());
    }
}
