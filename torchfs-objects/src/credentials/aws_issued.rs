//! [`IssuedCredentials`]: AWS credentials from a program, or from the service of a container. They are renewed before
//! they expire.

use super::aws_profile::checked_keys;
use super::checked_secret;
use crate::access::{Access, Environment, read_settings};
use crate::transport::{HttpTransport, new_request};
use async_trait::async_trait;
use chrono::{DateTime, NaiveDateTime};
use http::{HeaderValue, Method};
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use serde::Deserialize;
use std::fmt;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::Mutex;
use torchfs_protocol::text::printable;
use torchfs_protocol::text_file::decode_text;
use torchfs_protocol::{Error, ErrorKind, Result};
use url::{Host, Url};

/// A program may wait for a sign-in.
const PROGRAM_TIME_MAX: Duration = Duration::from_secs(120);
/// Credentials are renewed so long before they expire.
const RENEWAL_MARGIN: Duration = Duration::from_secs(300);
/// For so long, the requests that waited for the issuer share its failure.
const FAILURE_MEMORY: Duration = Duration::from_secs(2);

pub(super) enum CredentialIssuer {
    /// The `credential_process` of a profile.
    Shell(String),
    /// The program `aws`. Its version 1 cannot export a profile, but it can assume a role with these arguments.
    AwsProgram {
        profile: String,
        assume_role: Option<Vec<String>>,
    },
    Container(Url),
}

pub(super) struct IssuedCredentials {
    issuer: CredentialIssuer,
    environment: Environment,
    may_ask_instance: bool,
    latest: Mutex<Option<IssueOutcome>>,
}

struct IssueOutcome {
    credential: Result<Arc<AwsCredential>>,
    renewal: Option<SystemTime>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PrintedCredential {
    access_key_id: String,
    secret_access_key: String,
    #[serde(alias = "Token")]
    session_token: Option<String>,
    expiration: Option<String>,
}

impl IssuedCredentials {
    pub(super) fn new(issuer: CredentialIssuer, access: &Access) -> Self {
        let (environment, may_ask_instance) = (access.environment.clone(), access.instance_credentials);
        IssuedCredentials { issuer, environment, may_ask_instance, latest: Mutex::new(None) }
    }

    async fn issue(&self) -> Result<IssueOutcome> {
        let (document, subject) = match &self.issuer {
            CredentialIssuer::Shell(line) => (printed(self.run("/bin/sh", &["-c", line]).await?)?, "program printed"),
            CredentialIssuer::AwsProgram { profile, assume_role } => {
                (self.ask_aws(profile, assume_role.as_deref()).await?, "program printed")
            }
            CredentialIssuer::Container(url) => (self.ask_container(url).await?, "service sent"),
        };
        // The error of the parser may quote the document.
        let printed: PrintedCredential = serde_json::from_slice(&decode_text(document))
            .map_err(|_| denied(format!("the {subject} no JSON with AccessKeyId and SecretAccessKey")))?;
        let expiration = printed.expiration.as_deref().filter(|text| !text.is_empty()).map(parse_time).transpose();
        let renewal = expiration
            .map_err(|error| denied(format!("the {subject} a bad Expiration: {error}")))?
            .map(|end| end - RENEWAL_MARGIN.min(end.duration_since(SystemTime::now()).unwrap_or_default() / 2));
        let credential = checked_keys(&printed.access_key_id, &printed.secret_access_key, printed.session_token)?;
        Ok(IssueOutcome { credential: Ok(Arc::new(credential)), renewal })
    }

    async fn ask_aws(&self, profile: &str, assume_role: Option<&[String]>) -> Result<Vec<u8>> {
        let export = ["configure", "export-credentials", "--format=process", &format!("--profile={profile}")];
        let output = self.run("aws", &export).await?;
        if output.status.success() || !String::from_utf8_lossy(&output.stderr).contains("nvalid choice") {
            return printed(output);
        }
        match assume_role {
            Some(arguments) => printed(self.run("aws", arguments).await?),
            None => Err(denied(
                "this `aws` has no `configure export-credentials`; install the AWS CLI 2.9 or later".to_owned(),
            )),
        }
    }

    async fn run(&self, program: &str, arguments: &[impl AsRef<str> + Sync]) -> Result<Output> {
        let mut command = self.environment.command(program);
        command.args(arguments.iter().map(AsRef::as_ref)).stdin(Stdio::null()).kill_on_drop(true);
        if !self.may_ask_instance {
            command.env("AWS_EC2_METADATA_DISABLED", "true");
        }
        tokio::time::timeout(PROGRAM_TIME_MAX, command.output())
            .await
            .map_err(|_| denied(format!("the program did not end in {} s", PROGRAM_TIME_MAX.as_secs())))?
            .map_err(|error| denied(format!("cannot run {program}: {error}")))
    }

    async fn ask_container(&self, url: &Url) -> Result<Vec<u8>> {
        let token = match self.environment.path("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
            Some(path) if !path.exists() => return Err(denied(format!("{} does not exist", path.display()))),
            Some(path) => Some(read_settings(Some(path))?),
            None => self.environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN"),
        };
        let mut request = new_request(Method::GET, url.as_str())?;
        if let Some(token) = token {
            // It may have a scheme, such as `Basic `.
            checked_secret(&token.replace(' ', ""), "the token of the container")?;
            let mut value = HeaderValue::try_from(token.trim())
                .map_err(|error| Error::caused(ErrorKind::InvalidInput, "the token of the container", error))?;
            value.set_sensitive(true);
            request.headers_mut().insert(http::header::AUTHORIZATION, value);
        }
        let answer = Box::pin(HttpTransport::new(Arc::default(), None, None).document(&request)).await;
        // Other kinds would blame the object.
        let of_credentials = |error: Error| match error.kind().is_transient() {
            true => error,
            false => error.with_kind(ErrorKind::PermissionDenied),
        };
        Ok(answer.map_err(of_credentials)?.1.into())
    }
}

#[async_trait]
impl CredentialProvider for IssuedCredentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        // The lock makes concurrent requests share one issue.
        let mut latest = self.latest.lock().await;
        let outcome = match latest.take() {
            Some(outcome) if outcome.renewal.is_none_or(|time| time > SystemTime::now()) => outcome,
            _ => self.issue().await.unwrap_or_else(|error| IssueOutcome {
                credential: Err(error),
                renewal: Some(SystemTime::now() + FAILURE_MEMORY),
            }),
        };
        let credential = latest.insert(outcome).credential.clone();
        credential.map_err(|error| object_store::Error::Generic { store: "S3", source: Box::new(error) })
    }
}

impl fmt::Debug for IssuedCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("IssuedCredentials")
    }
}

/// The service that the variables of a container name. Like the SDKs, it allows plain HTTP only on the machine.
pub(super) fn container_url(environment: &Environment) -> Result<Option<Url>> {
    let relative = environment.get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
    let text = relative.map(|path| format!("http://169.254.170.2{path}"));
    let Some(text) = text.or_else(|| environment.get("AWS_CONTAINER_CREDENTIALS_FULL_URI")) else { return Ok(None) };
    let is_local = |host| match host {
        Host::Domain(name) => name == "localhost",
        Host::Ipv4(address) => address.is_loopback() || matches!(address.octets(), [169, 254, 170, 2 | 23]),
        Host::Ipv6(address) => address.is_loopback() || address.segments() == [0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x23],
    };
    let url = Url::parse(&text).ok();
    if url.as_ref().is_some_and(|url| url.scheme() == "https" || url.host().is_some_and(is_local)) {
        return Ok(url);
    }
    let message = "AWS_CONTAINER_CREDENTIALS_FULL_URI must begin with https://, or name this machine or the agent of \
                   ECS or EKS";
    Err(Error::new(ErrorKind::InvalidInput, message))
}

fn printed(output: Output) -> Result<Vec<u8>> {
    if output.status.success() {
        return Ok(output.stdout);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let reason = printable(stderr.trim().lines().last().unwrap_or_default().as_bytes());
    Err(denied(format!("the program failed ({}): {reason}", output.status)))
}

/// Parses ISO 8601 in the forms that programs print. A time without a zone is in UTC.
fn parse_time(text: &str) -> chrono::ParseResult<SystemTime> {
    let zoned = text.parse::<DateTime<chrono::FixedOffset>>().map(SystemTime::from);
    zoned.or_else(|_| text.replacen(' ', "T", 1).parse::<NaiveDateTime>().map(|time| time.and_utc().into()))
}

fn denied(message: String) -> Error {
    Error::new(ErrorKind::PermissionDenied, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_many_forms() {
        for end in
            ["T01:00:00Z", "T01:00:00+0000", "T02:00:00.000+01:00", " 01:00:00+00:00", "T01:00:00UTC", "T01:00:00"]
        {
            let time = parse_time(&format!("1970-01-01{end}"));
            assert_eq!(time, Ok(SystemTime::UNIX_EPOCH + Duration::from_secs(3600)), "{end}");
        }
        assert!(parse_time("tomorrow").is_err());
    }
}
