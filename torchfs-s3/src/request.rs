//! [`S3Request`]: the head of a request, with its path and query decoded once.

use crate::checksum::{ALGORITHM_HEADER, ChecksumAlgorithm, ObjectChecksum, algorithm_of_header, parse_algorithm};
use crate::error::{S3Error, S3Result};
use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str};
use std::collections::BTreeMap;
use torchfs_core::keys::headers::ObjectHeaders;

/// What SigV4 encodes in a query.
pub const QUERY_ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// What SigV4 encodes in a path, and listings in keys.
pub const PATH_ENCODED: &AsciiSet = &QUERY_ENCODED.remove(b'/');

/// The parameters of a presigned URL.
const SIGNATURE_PARAMETERS: [&str; 6] =
    ["X-Amz-Algorithm", "X-Amz-Credential", "X-Amz-Date", "X-Amz-Expires", "X-Amz-SignedHeaders", "X-Amz-Signature"];

#[derive(Debug)]
pub struct S3Request {
    pub method: Method,
    /// As it was sent.
    pub raw_path: String,
    pub path: String,
    pub query: BTreeMap<String, String>,
    pub headers: HeaderMap,
}

impl S3Request {
    pub fn parse(method: Method, uri: &Uri, headers: HeaderMap) -> S3Result<S3Request> {
        let mut query = BTreeMap::new();
        for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let pair = pair.replace('+', " ");
            let (name, value) = pair.split_once('=').unwrap_or((&pair, ""));
            if query.insert(percent_decoded(name)?, percent_decoded(value)?).is_some() {
                return Err(S3Error::invalid(format!("the parameter {name} is given twice")));
            }
        }
        Ok(S3Request { method, raw_path: uri.path().to_owned(), path: percent_decoded(uri.path())?, query, headers })
    }

    /// Removes the signature from the query. Presigned URLs also have `x-amz-` headers there, which become headers again.
    pub fn move_query_to_headers(&mut self) -> S3Result<()> {
        // The SDK for JavaScript signs each URL for a put with the checksum of no bytes, because it has no content yet.
        if self.query.contains_key("x-amz-sdk-checksum-algorithm") {
            self.query.retain(|name, value| match algorithm_of_header(name) {
                Some(Ok(algorithm)) => ObjectChecksum::new(algorithm, &algorithm.digest(&[])).value != *value,
                _ => true,
            });
        }
        for (name, value) in std::mem::take(&mut self.query) {
            if !name.to_ascii_lowercase().starts_with("x-amz-") {
                self.query.insert(name, value);
            } else if !SIGNATURE_PARAMETERS.contains(&name.as_str()) {
                let header = HeaderName::try_from(&name).ok().zip(HeaderValue::try_from(value).ok());
                let (name, value) = header.ok_or_else(|| S3Error::invalid(format!("{name} cannot be a header")))?;
                self.headers.insert(name, value);
            }
        }
        Ok(())
    }

    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str)
    }

    /// A parameter that must be a whole number.
    pub fn number(&self, name: &str) -> S3Result<Option<u64>> {
        self.parameter(name).map(|text| number(name, text)).transpose()
    }

    /// The checksum that a copy or a multipart upload asks for.
    pub fn checksum_algorithm(&self) -> S3Result<Option<ChecksumAlgorithm>> {
        self.header(ALGORITHM_HEADER)?.filter(|name| !name.is_empty()).map(parse_algorithm).transpose()
    }

    /// What it stores with the object of a key.
    pub fn object_headers(&self, key: &str) -> S3Result<ObjectHeaders> {
        ObjectHeaders::of_request(&self.headers, key)
            .map_err(|error| S3Error::bad_request("MetadataTooLarge", error.to_string()))
    }

    /// A header as text. One that is not UTF-8 is an error, because ignoring a condition would change the call.
    pub fn header(&self, name: &str) -> S3Result<Option<&str>> {
        let text = self.headers.get(name).map(|value| std::str::from_utf8(value.as_bytes()));
        text.transpose().map_err(|_| S3Error::invalid(format!("the header {name} is not UTF-8")))
    }
}

/// Parses the value of a header or parameter.
pub fn number(name: &str, text: &str) -> S3Result<u64> {
    text.parse().map_err(|_| S3Error::invalid(format!("{name} must be a whole number, and is '{text}'")))
}

pub fn percent_decoded(text: &str) -> S3Result<String> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(Into::into).map_err(|_| S3Error::bad_request("InvalidURI", "a key or parameter is not UTF-8"))
}
