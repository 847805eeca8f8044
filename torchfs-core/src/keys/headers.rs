//! [`ObjectHeaders`]: the content type and metadata of an object, in the attribute `user.s3` of its file.
//!
//! It is published with the content, and the next commit drops it. An object that has only the type
//! of its extension needs no attribute. docs/internals/on-disk-format.md has the format.

use crate::{Error, ErrorKind, Result};
use http::HeaderMap;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderName, HeaderValue};
use torchfs_protocol::meta::{Attr, XattrName};

pub const HEADERS_ATTRIBUTE: &str = "user.s3";

pub const METADATA_PREFIX: &str = "x-amz-meta-";

/// Maximum size of all names and values. S3 has the same.
const BYTES_MAX: usize = 8 << 10;

/// Stored beside `x-amz-meta-*`.
pub const STANDARD_NAMES: [&str; 6] =
    ["content-type", "content-encoding", "content-disposition", "content-language", "cache-control", "expires"];

/// They always have a content type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectHeaders(pub HeaderMap);

impl ObjectHeaders {
    /// Takes those of a request that writes `key`.
    pub fn of_request(headers: &HeaderMap, key: &str) -> Result<Self> {
        let mut kept = HeaderMap::new();
        for (name, value) in headers.iter().filter(|(name, _)| is_stored(name)) {
            if name == CONTENT_ENCODING {
                let codings = value.as_bytes().split(|&byte| byte == b',').map(<[u8]>::trim_ascii);
                let rest = codings.filter(|coding| *coding != b"aws-chunked").collect::<Vec<_>>().join(&b", "[..]);
                if let Some(rest) = HeaderValue::from_bytes(&rest).ok().filter(|rest| !rest.is_empty()) {
                    kept.append(name, rest);
                }
            } else {
                kept.append(name, value.clone());
            }
        }
        if kept.iter().map(|(name, value)| name.as_str().len() + value.len()).sum::<usize>() > BYTES_MAX {
            return Err(Error::new(ErrorKind::TooLarge, format!("metadata has at most {BYTES_MAX} bytes")));
        }
        Ok(ObjectHeaders::with_type(kept, key))
    }

    /// Those in an attribute if it describes this version, and otherwise the type of the key's extension.
    pub fn of_version(attribute: &[u8], attr: &Attr, key: &str) -> Self {
        let (first, headers) = ObjectHeaders::decode(attribute, key);
        let size = attr.size.to_string();
        let is_current = match first.split(' ').collect::<Vec<_>>()[..] {
            // It has outlasted the commits of mounts from before format level 11.
            ["2", bytes] => bytes == size,
            // Release 0.4 left outdated ones in place. Copies and files in snapshots have lost their version.
            ["1", version, time, bytes] => {
                bytes == size && (version == attr.version.0.to_string() || time == attr.mtime.as_nanos().to_string())
            }
            _ => false,
        };
        if is_current { headers } else { ObjectHeaders::with_type(HeaderMap::new(), key) }
    }

    /// The attributes of an object with this key and size.
    pub fn attributes(&self, key: &str, size: u64) -> Result<Vec<(XattrName, Vec<u8>)>> {
        if *self == ObjectHeaders::with_type(HeaderMap::new(), key) {
            return Ok(Vec::new());
        }
        Ok(vec![(XattrName::new(HEADERS_ATTRIBUTE)?, self.encode(&format!("2 {size}")))])
    }

    /// A first line, and a line for each header.
    pub fn encode(&self, first_line: &str) -> Vec<u8> {
        let mut text = format!("{first_line}\n").into_bytes();
        for (name, value) in &self.0 {
            text.extend([name.as_str().as_bytes(), b":", value.as_bytes(), b"\n"].concat());
        }
        text
    }

    /// The reverse of [`ObjectHeaders::encode`]. Any user of a mount can write an attribute, so other headers are left out.
    pub fn decode<'a>(text: &'a [u8], key: &str) -> (&'a str, Self) {
        let mut lines = text.split(|&byte| byte == b'\n');
        let first = lines.next().and_then(|line| std::str::from_utf8(line).ok()).unwrap_or_default();
        let header = |line: &[u8]| {
            let colon = line.iter().position(|&byte| byte == b':')?;
            let name = HeaderName::from_bytes(&line[..colon]).ok().filter(is_stored)?;
            Some((name, HeaderValue::from_bytes(&line[colon + 1..]).ok()?))
        };
        (first, ObjectHeaders::with_type(lines.filter_map(header).collect(), key))
    }

    fn with_type(mut headers: HeaderMap, key: &str) -> Self {
        headers.entry(CONTENT_TYPE).or_insert_with(|| HeaderValue::from_static(type_by_extension(key)));
        ObjectHeaders(headers)
    }
}

fn is_stored(name: &HeaderName) -> bool {
    STANDARD_NAMES.contains(&name.as_str()) || name.as_str().starts_with(METADATA_PREFIX)
}

fn type_by_extension(key: &str) -> &'static str {
    match key.rsplit_once('.').unwrap_or_default().1.to_ascii_lowercase().as_str() {
        "jpg" | "jpeg" => "image/jpeg",
        "png" => "image/png",
        "gif" => "image/gif",
        "webp" => "image/webp",
        "svg" => "image/svg+xml",
        "mp3" => "audio/mpeg",
        "wav" => "audio/wav",
        "mp4" => "video/mp4",
        "txt" | "log" => "text/plain",
        "csv" => "text/csv",
        "html" => "text/html",
        "json" => "application/json",
        "pdf" => "application/pdf",
        "zip" => "application/zip",
        "tar" => "application/x-tar",
        _ => "application/octet-stream",
    }
}
