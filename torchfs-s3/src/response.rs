//! Builds answers, and writes times as S3 does.

use crate::error::{S3Error, S3Result};
use crate::xml::XmlWriter;
use bytes::Bytes;
use chrono::{DateTime, SecondsFormat, Utc};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use torchfs_protocol::meta::Timestamp;

/// The last second of the year 9999.
const SECONDS_MAX: i64 = 253_402_300_799;

/// An error in its body breaks the connection, so that no client takes a part for the whole.
pub type S3Response = Response<UnsyncBoxBody<Bytes, torchfs_core::Error>>;

pub fn empty(status: StatusCode) -> S3Response {
    let mut response = S3Response::default();
    *response.status_mut() = status;
    response
}

pub fn document(xml: &mut XmlWriter) -> S3Response {
    with_xml(xml.finish().into())
}

pub fn with_xml(text: Bytes) -> S3Response {
    let mut response = Response::new(Full::from(text).map_err(|never| match never {}).boxed_unsync());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    response
}

pub fn refusal(error: &S3Error, request_id: &str) -> S3Response {
    // Messages quote requests, and XML parsers refuse control characters.
    let message = error.message.replace(char::is_control, "\u{fffd}");
    let mut xml = XmlWriter::new("Error");
    let mut response = document(xml.field("Code", error.code).field("Message", message).field("RequestId", request_id));
    *response.status_mut() = error.status;
    response
}

pub fn set_header(response: &mut S3Response, name: &str, value: impl ToString) -> S3Result<()> {
    let header = HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value.to_string()).ok());
    let (name, value) = header.ok_or_else(|| S3Error::invalid(format!("the header {name} cannot have this value")))?;
    response.headers_mut().insert(name, value);
    Ok(())
}

/// A time in XML. Without the milliseconds, `aws s3 sync` takes an object for older than the file that it was made of.
pub fn xml_time(time: Timestamp) -> String {
    date_time(time).to_rfc3339_opts(SecondsFormat::Millis, true)
}

pub fn header_time(time: Timestamp) -> String {
    date_time(time).format("%a, %d %b %Y %H:%M:%S GMT").to_string()
}

/// A file may have any time, and one that a client cannot parse would fail a whole listing.
fn date_time(time: Timestamp) -> DateTime<Utc> {
    DateTime::from_timestamp(time.seconds.clamp(0, SECONDS_MAX), time.nanos).unwrap_or_default()
}
