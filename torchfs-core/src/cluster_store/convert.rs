//! Converts locations, attributes and errors between `object_store` and this crate.

use super::StoreResult;
use crate::error::{Error, ErrorKind, Result};
use crate::keys::digests::{StoredDigests, etag};
use crate::keys::headers::{METADATA_PREFIX, ObjectHeaders};
use crate::keys::{below_staged, is_key_name};
use http::{HeaderMap, HeaderName, HeaderValue};
use object_store::path::Path;
use object_store::{Attribute, Attributes, ObjectMeta, PutResult};
use std::time::SystemTime;
use torchfs_protocol::meta::{Attr, Timestamp};

/// The end of the year 9999. A file can have any time, and `ObjectMeta` cannot.
const SECONDS_MAX: i64 = 253_402_300_799;

const STANDARD_HEADERS: [(Attribute, &str); 5] = [
    (Attribute::CacheControl, "cache-control"),
    (Attribute::ContentDisposition, "content-disposition"),
    (Attribute::ContentEncoding, "content-encoding"),
    (Attribute::ContentLanguage, "content-language"),
    (Attribute::ContentType, "content-type"),
];

pub(super) trait AtLocation<T> {
    /// The error of `object_store`, with ours as its source.
    fn at(self, location: &Path) -> StoreResult<T>;
}

impl<T> AtLocation<T> for Result<T> {
    fn at(self, location: &Path) -> StoreResult<T> {
        use object_store::Error::{AlreadyExists, Generic, NotFound, NotSupported, PermissionDenied};
        self.map_err(|error| {
            let (kind, path, source) = (error.kind(), location.to_string(), error.into());
            match kind {
                ErrorKind::NotFound => NotFound { path, source },
                ErrorKind::Exists => AlreadyExists { path, source },
                ErrorKind::PermissionDenied | ErrorKind::NotPermitted | ErrorKind::ReadOnly => {
                    PermissionDenied { path, source }
                }
                ErrorKind::Unsupported => NotSupported { source },
                _ => Generic { store: "TorchFS", source },
            }
        })
    }
}

pub(super) fn path_of(location: &Path) -> StoreResult<String> {
    let Some(name) = below_staged(location.as_ref()).split_terminator('/').find(|name| !is_key_name(name)) else {
        return Ok(format!("/{location}"));
    };
    let message =
        format!("'{name}' cannot be a name in a location: it has more than 255 bytes, or is reserved for uploads");
    Err(Error::new(ErrorKind::InvalidInput, message)).at(location)
}

pub(super) fn meta_of(location: Path, attr: &Attr, digests: Option<&StoredDigests>) -> ObjectMeta {
    let time =
        SystemTime::from(Timestamp { seconds: attr.mtime.seconds.clamp(-SECONDS_MAX, SECONDS_MAX), ..attr.mtime });
    let e_tag = Some(etag(attr, digests.map(|digests| &digests.tag[..])));
    ObjectMeta { location, last_modified: time.into(), size: attr.size, e_tag, version: None }
}

pub(super) fn put_result(attr: &Attr) -> PutResult {
    PutResult { e_tag: Some(etag(attr, None)), version: None, extensions: Default::default() }
}

pub(super) fn headers_of(attributes: &Attributes, key: &str) -> Result<ObjectHeaders> {
    let mut headers = HeaderMap::new();
    for (attribute, value) in attributes {
        let name = match (attribute, STANDARD_HEADERS.iter().find(|(known, _)| known == attribute)) {
            (_, Some((_, name))) => (*name).to_owned(),
            (Attribute::Metadata(name), _) => format!("{METADATA_PREFIX}{name}"),
            _ => return Err(Error::new(ErrorKind::Unsupported, format!("objects have no {attribute:?}"))),
        };
        let header = HeaderName::try_from(name).ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
        let added = header.and_then(|(name, value)| headers.try_insert(name, value).ok());
        added
            .ok_or_else(|| Error::new(ErrorKind::InvalidInput, format!("{attribute:?} does not fit an HTTP header")))?;
    }
    ObjectHeaders::of_request(&headers, key)
}

pub(super) fn attributes_of(headers: &ObjectHeaders) -> Attributes {
    let convert = |(name, value): (&HeaderName, &HeaderValue)| {
        let attribute = match name.as_str().strip_prefix(METADATA_PREFIX) {
            Some(own) => Attribute::Metadata(own.to_owned().into()),
            None => STANDARD_HEADERS.into_iter().find(|(_, known)| name == known)?.0,
        };
        Some((attribute, String::from_utf8_lossy(value.as_bytes()).into_owned()))
    };
    headers.0.iter().filter_map(convert).collect()
}
