//! [`S3Error`]: a refusal as S3 reports it. SDKs repeat requests after 5xx, so only what may pass later has such a status.

use hyper::StatusCode;
pub use torchfs_core::keys::if_present;
use torchfs_core::{Error, ErrorKind};

pub type S3Result<T> = Result<T, S3Error>;

/// The status, the code and the message of an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct S3Error {
    pub status: StatusCode,
    pub code: &'static str,
    pub message: String,
}

impl S3Error {
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        S3Error { status, code, message: message.into() }
    }

    pub fn bad_request(code: &'static str, message: impl Into<String>) -> Self {
        S3Error::new(StatusCode::BAD_REQUEST, code, message)
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        S3Error::bad_request("InvalidArgument", message)
    }

    pub fn forbidden(code: &'static str, message: impl Into<String>) -> Self {
        S3Error::new(StatusCode::FORBIDDEN, code, message)
    }

    pub fn not_found(code: &'static str, message: impl Into<String>) -> Self {
        S3Error::new(StatusCode::NOT_FOUND, code, message)
    }

    pub fn unsupported(feature: impl std::fmt::Display) -> Self {
        S3Error::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", format!("TorchFS does not support {feature}"))
    }

    pub fn precondition_failed(header: &str) -> Self {
        let message = format!("the condition in {header} does not hold");
        S3Error::new(StatusCode::PRECONDITION_FAILED, "PreconditionFailed", message)
    }
}

impl From<Error> for S3Error {
    fn from(error: Error) -> Self {
        use ErrorKind::*;
        let (status, code) = match error.kind() {
            NotFound => (StatusCode::NOT_FOUND, "NoSuchKey"),
            NotDirectory | IsDirectory | Exists | SymlinkLoop => (StatusCode::CONFLICT, "KeyConflict"),
            PermissionDenied | NotPermitted | ReadOnly => (StatusCode::FORBIDDEN, "AccessDenied"),
            NoSpace if error.is_over_quota() => (StatusCode::FORBIDDEN, "QuotaExceeded"),
            NoSpace => (StatusCode::INSUFFICIENT_STORAGE, "InsufficientStorage"),
            NameTooLong => (StatusCode::BAD_REQUEST, "KeyTooLongError"),
            FileTooLarge | TooLarge => (StatusCode::BAD_REQUEST, "EntityTooLarge"),
            InvalidInput => (StatusCode::BAD_REQUEST, "InvalidArgument"),
            Unsupported => (StatusCode::NOT_IMPLEMENTED, "NotImplemented"),
            Unavailable | Timeout | Conflict | Stale | Cancelled => {
                (StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable")
            }
            _ => (StatusCode::INTERNAL_SERVER_ERROR, "InternalError"),
        };
        S3Error::new(status, code, error.to_string())
    }
}
