//! The conditions of reads and writes, and ranges.

use crate::error::{S3Error, S3Result};
use crate::object::ObjectVersion;
use crate::request::S3Request;
use chrono::DateTime;
use hyper::StatusCode;
use std::ops::Range;

/// Whether a list of ETags has that of an object.
pub fn has_etag(list: &str, object: &ObjectVersion) -> bool {
    let own = object.etag();
    list.split(',').map(str::trim).any(|tag| tag == "*" || tag.trim_matches('"') == own.trim_matches('"'))
}

/// Checks the conditions of a read, whose headers begin with `prefix`. Fails with 304 or 412.
pub fn check_read(request: &S3Request, prefix: &str, object: &ObjectVersion) -> S3Result<()> {
    let header = |name: &str| request.header(&format!("{prefix}{name}"));
    let is_newer = |date: Option<&str>| seconds(date?).map(|seconds| object.attr.mtime.seconds > seconds);
    match header("if-match")? {
        Some(list) if !has_etag(list, object) => return Err(S3Error::precondition_failed("If-Match")),
        None if is_newer(header("if-unmodified-since")?) == Some(true) => {
            return Err(S3Error::precondition_failed("If-Unmodified-Since"));
        }
        _ => {}
    }
    let is_known = match header("if-none-match")? {
        Some(list) => has_etag(list, object),
        None => is_newer(header("if-modified-since")?) == Some(false),
    };
    match (is_known, prefix) {
        (false, _) => Ok(()),
        (true, "") => Err(S3Error::new(StatusCode::NOT_MODIFIED, "NotModified", "the object has not changed")),
        (true, _) => Err(S3Error::precondition_failed("If-None-Match or If-Modified-Since")),
    }
}

/// What a write demands of the object that it replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteCondition<'a> {
    Always,
    Absent,
    /// It has one of these ETags.
    Matches(&'a str),
    /// It is absent, or has none of these ETags.
    Differs(&'a str),
}

impl<'a> WriteCondition<'a> {
    pub fn of(request: &'a S3Request) -> S3Result<Self> {
        if request.headers.contains_key("if-unmodified-since") {
            return Err(S3Error::unsupported("If-Unmodified-Since on writes"));
        }
        match (request.header("if-match")?, request.header("if-none-match")?) {
            (None, None) => Ok(WriteCondition::Always),
            (None, Some("*")) => Ok(WriteCondition::Absent),
            (Some(list), None) => Ok(WriteCondition::Matches(list)),
            (None, Some(list)) => Ok(WriteCondition::Differs(list)),
            _ => Err(S3Error::unsupported("If-None-Match on writes together with If-Match")),
        }
    }
}

/// The range that a read asks for. HTTP lets a server ignore one that it cannot parse, and S3 also ignores several.
pub fn requested_range(request: &S3Request, object: &ObjectVersion) -> S3Result<Option<Range<u64>>> {
    let is_same =
        |validator: &str| has_etag(validator, object) || seconds(validator) == Some(object.attr.mtime.seconds);
    if !request.header("if-range")?.is_none_or(is_same) {
        return Ok(None);
    }
    let range = match request.header("range")?.and_then(range_bounds) {
        Some((None, Some(suffix))) => object.attr.size.saturating_sub(suffix)..object.attr.size,
        Some((Some(first), None)) => first..object.attr.size,
        Some((Some(first), Some(last))) if first <= last => first..last.saturating_add(1).min(object.attr.size),
        _ => return Ok(None),
    };
    if range.is_empty() {
        let message = format!("the range is outside of the object's {} bytes", object.attr.size);
        return Err(S3Error::new(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange", message));
    }
    Ok(Some(range))
}

/// The range that UploadPartCopy takes of a source with `size` bytes.
pub fn copied_range(request: &S3Request, size: u64) -> S3Result<Range<u64>> {
    match request.header("x-amz-copy-source-range")?.map(range_bounds) {
        None => Ok(0..size),
        Some(Some((Some(first), Some(last)))) if first <= last && last < size => Ok(first..last + 1),
        Some(Some((Some(first), Some(last)))) if first <= last => {
            Err(S3Error::bad_request("InvalidRange", format!("the range is outside of the source's {size} bytes")))
        }
        _ => Err(S3Error::invalid("x-amz-copy-source-range must be bytes=FIRST-LAST")),
    }
}

fn range_bounds(header: &str) -> Option<(Option<u64>, Option<u64>)> {
    let (first, last) = header.strip_prefix("bytes=")?.split_once('-')?;
    let bound = |text: &str| if text.is_empty() { Some(None) } else { text.parse().ok().map(Some) };
    bound(first).zip(bound(last))
}

fn seconds(date: &str) -> Option<i64> {
    DateTime::parse_from_rfc2822(date).ok().map(|time| time.timestamp())
}
