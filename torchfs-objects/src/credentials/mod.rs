//! Finds endpoints and credentials as the tools of each cloud do, and signs requests.
//!
//! A builder of `object_store` that has no credentials asks the instance metadata service. So these modules call a
//! builder only with settings that select another kind of credentials, or if `Access::instance_credentials` is set.
//! Even then, incomplete settings of another kind are an error.

pub(crate) mod aws;
mod aws_issued;
mod aws_profile;
pub(crate) mod azure;
pub(crate) mod google;
pub(crate) mod renewable;

use crate::transport::store_error;
use http::HeaderValue;
use object_store::RetryConfig;
use renewable::RenewableCredentials;
use std::path::Path;
use torchfs_protocol::text_file::is_marked_or_wide;
use torchfs_protocol::{Error, ErrorKind, Result};
use url::Url;

pub(crate) const ANONYMOUS_HINT: &str = "--anonymous sends no credentials, so the data must be public";

/// Mounts, agents and `cat` have no flags for buckets.
const INSTANCE_HINT: &str =
    "TORCHFS_INSTANCE_CREDENTIALS=1 permits the role of this machine, as does --instance-credentials of a copy";

/// Checks an endpoint and returns it without a slash at its end. Errors do not repeat it: it may have a password.
pub(crate) fn checked_endpoint(text: &str) -> Result<String> {
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let reason = match url {
        None => "the endpoint must be a URL that begins with https:// or http://",
        Some(url) if !url.username().is_empty() || url.password().or(url.query()).or(url.fragment()).is_some() => {
            "the endpoint must have no user, password or query; credentials come from the environment"
        }
        Some(url) => return Ok(url.as_str().trim_end_matches('/').to_owned()),
    };
    Err(Error::new(ErrorKind::InvalidInput, reason))
}

/// Returns a key or token without spaces around it, if it fits into a header.
pub(crate) fn checked_secret(secret: &str, name: &str) -> Result<String> {
    if secret.trim().bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(secret.trim().to_owned());
    }
    Err(Error::new(ErrorKind::InvalidInput, format!("{name} has spaces or other characters that no credential has")))
}

pub(crate) fn bearer_header(token: &str) -> Result<HeaderValue> {
    let mut value = HeaderValue::try_from(format!("Bearer {}", checked_secret(token, "the token")?))
        .map_err(|error| Error::caused(ErrorKind::InvalidInput, "invalid token", error))?;
    value.set_sensitive(true);
    Ok(value)
}

/// The hint for a refused request. `ways` says how to give credentials.
fn refusal_hint<T>(credentials: &RenewableCredentials<T>, is_anonymous: bool, ways: &str) -> String {
    match credentials.get().as_ref().map(|found| &found.origin) {
        Some(origin) => {
            format!("the credentials came from {origin}; public data may need a copy or import with --anonymous")
        }
        None if is_anonymous => ANONYMOUS_HINT.to_owned(),
        None => format!("the request had no credentials: {ways}; {INSTANCE_HINT}"),
    }
}

/// Refuses to ask the metadata service if `setting` shows that other credentials were meant.
fn check_no_other_kind(setting: Option<&str>) -> Result<()> {
    let Some(setting) = setting else { return Ok(()) };
    let message = format!(
        "{setting} is set, but its credentials are incomplete or not supported; complete them, or remove it to use \
         the role of this machine"
    );
    Err(Error::new(ErrorKind::PermissionDenied, message))
}

fn credentials_error(origin: &str, error: &object_store::Error) -> Error {
    store_error(error, ErrorKind::PermissionDenied).context(format!("get credentials from {origin}"))
}

/// How often a request for a token is repeated.
fn token_retries() -> RetryConfig {
    RetryConfig { max_retries: 3, ..RetryConfig::default() }
}

const INSTANCE_ORIGIN: &str = "the instance metadata service";

/// Refuses a file that `object_store` would read with its byte order mark. That crate reports other faults of the file.
fn check_unmarked(path: &Path) -> Result<()> {
    if path.is_file() && std::fs::read(path).is_ok_and(|bytes| is_marked_or_wide(&bytes)) {
        let message = format!("{} has a byte order mark or is not UTF-8: save it as plain UTF-8", path.display());
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    Ok(())
}
