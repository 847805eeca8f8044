//! [`HttpRefusal`]: an answer that is no success, and the error for it. Throttling never becomes `NotFound`.

use crate::xml;
use http::{HeaderMap, StatusCode};
use std::time::{Duration, SystemTime};
use torchfs_protocol::text::printable;
use torchfs_protocol::{Error, ErrorKind};

const MESSAGE_CHARS_MAX: usize = 300;

pub(crate) struct HttpRefusal {
    pub(crate) status: StatusCode,
    /// The provider's name of the error, such as `NoSuchBucket`.
    pub(crate) code: String,
    message: String,
    /// The region of the bucket, if the server names it.
    pub(crate) region: Option<String>,
    pub(crate) retry_after: Option<Duration>,
}

impl HttpRefusal {
    /// Takes only code and message from the body. Its other parts may repeat signatures and tokens.
    pub(crate) fn new(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Self {
        let text = |name| header(headers, name).map(str::to_owned);
        let mut refusal = HttpRefusal {
            status,
            code: text("x-error-code").or_else(|| text("x-ms-error-code")).unwrap_or_default(),
            message: text("x-error-message").unwrap_or_default(),
            region: text("x-amz-bucket-region"),
            retry_after: retry_after(headers),
        };
        // Other bodies, such as pages for browsers, add nothing to the status.
        let _ = xml::walk(body, |element| {
            match element.path {
                ["Error", "Code"] => refusal.code = element.text()?,
                ["Error", "Message"] => refusal.message = element.text()?,
                ["Error", "Region"] => refusal.region = Some(element.text()?),
                _ => (),
            }
            Ok(())
        });
        refusal.region.take_if(|region| region.is_empty());
        refusal
    }

    pub(crate) fn is_throttling(&self) -> bool {
        matches!(self.status.as_u16(), 429 | 503) || self.code == "SlowDown"
    }

    /// Whether the server asks this client to slow down, rather than being busy.
    pub(crate) fn is_rate_limit(&self) -> bool {
        self.retry_after.is_some() || self.status == StatusCode::TOO_MANY_REQUESTS
    }

    /// The error. `credentials_hint` says which credentials were sent, or how to give some.
    pub(crate) fn to_error(&self, credentials_hint: &str) -> Error {
        let is_archived = matches!(self.code.as_str(), "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated");
        let kind = match (self.status.as_u16(), self.code.as_str()) {
            _ if self.is_throttling() => ErrorKind::Unavailable,
            _ if is_archived => ErrorKind::Unsupported,
            (408 | 500 | 502 | 504 | 520..=524, _) | (_, "RequestTimeout" | "InternalError") => ErrorKind::Unavailable,
            // MinIO sends this with 400, and Ceph with 403.
            (_, code) if code.ends_with("QuotaExceeded") => ErrorKind::NoSpace,
            (401 | 403, _) | (_, "ExpiredToken" | "InvalidToken" | "PublicAccessNotPermitted") => {
                ErrorKind::PermissionDenied
            }
            (404 | 410, _) => ErrorKind::NotFound,
            (412 | 416, _) => ErrorKind::Stale,
            (507, _) => ErrorKind::NoSpace,
            (405 | 501, _) => ErrorKind::Unsupported,
            (400..500, _) => ErrorKind::InvalidInput,
            _ => ErrorKind::Protocol,
        };
        let mut text = format!("the server responded with {}", self.status);
        for detail in [&self.code, &self.message] {
            let line: String = detail.lines().next().unwrap_or_default().chars().take(MESSAGE_CHARS_MAX).collect();
            if !line.is_empty() {
                text = format!("{text}: {}", printable(line.trim_end_matches('.').as_bytes()));
            }
        }
        // Azure says ResourceNotFound to anonymous requests for a private container.
        if (kind == ErrorKind::PermissionDenied || self.code == "ResourceNotFound") && !credentials_hint.is_empty() {
            text = format!("{text}; {credentials_hint}");
        }
        if is_archived {
            text = format!("the object is archived, so restore it at its provider first: {text}");
        }
        Error::new(kind, text)
    }
}

pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Parses a time in the format of HTTP headers.
pub(crate) fn http_time(text: &str) -> Option<SystemTime> {
    chrono::DateTime::parse_from_rfc2822(text).ok().map(SystemTime::from)
}

fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let Some(text) = header(headers, "retry-after") else {
        // The Hub: `RateLimit: "api";r=0;t=55` means that no requests remain for 55 seconds.
        let mut fields = header(headers, "ratelimit")?.split(';').map(str::trim);
        fields.find(|field| *field == "r=0")?;
        return fields.find_map(|field| field.strip_prefix("t=")?.parse().ok()).map(Duration::from_secs);
    };
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let now = header(headers, "date").and_then(http_time).unwrap_or_else(SystemTime::now);
    http_time(text)?.duration_since(now).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_are_read_in_all_three_forms() {
        let seconds = |pairs: &[(&'static str, &str)]| {
            let headers = pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            retry_after(&headers).map(|pause| pause.as_secs())
        };
        assert_eq!(seconds(&[("retry-after", "7")]), Some(7));
        let dates = [("retry-after", "Wed, 21 Oct 2015 07:28:30 GMT"), ("date", "Wed, 21 Oct 2015 07:28:00 GMT")];
        assert_eq!(seconds(&dates), Some(30));
        assert_eq!(seconds(&[("ratelimit", "\"api\";r=0;t=55")]), Some(55));
        assert_eq!(seconds(&[("ratelimit", "\"api\";r=9;t=55")]), None);
        assert_eq!(seconds(&[("retry-after", "soon")]), None);
    }

    #[test]
    fn only_code_and_message_are_shown() {
        let body = b"<Error><Code>ExpiredToken</Code><Message>Expired.</Message><Token-0>SECRET</Token-0></Error>";
        let error = HttpRefusal::new(StatusCode::BAD_REQUEST, &HeaderMap::new(), body).to_error("hint");
        assert_eq!(error.kind(), ErrorKind::PermissionDenied);
        assert_eq!(error.to_string(), "the server responded with 400 Bad Request: ExpiredToken: Expired; hint");
    }
}
