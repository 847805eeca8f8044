//! [`AwsProfile`]: one profile of `~/.aws/config` and `~/.aws/credentials`, and programs that print credentials.

use super::checked_secret;
use crate::access::{Access, Environment, read_settings};
use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::Mutex;
use torchfs_protocol::text::printable;
use torchfs_protocol::{Error, ErrorKind, Result};

/// A program may wait for a sign-in.
const PROGRAM_TIME_MAX: Duration = Duration::from_secs(120);
/// Credentials are renewed so long before they expire.
const RENEWAL_MARGIN: Duration = Duration::from_secs(300);
/// For so long, the requests that waited for the program share its failure.
const FAILURE_MEMORY: Duration = Duration::from_secs(2);

pub(super) struct AwsProfile {
    pub(super) name: String,
    /// A nested setting has a name such as `s3.endpoint_url`.
    settings: BTreeMap<String, String>,
}

impl AwsProfile {
    pub(super) fn load(access: &Access) -> Result<Self> {
        let environment = &access.environment;
        let read =
            |variable, default| read_settings(environment.path(variable).or_else(|| environment.in_home(default)));
        let config = read("AWS_CONFIG_FILE", ".aws/config")?;
        let credentials = read("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials")?;
        let name = access.profile.clone().or_else(|| environment.first(&["AWS_PROFILE", "AWS_DEFAULT_PROFILE"]));
        let name = name.unwrap_or_else(|| "default".to_owned());
        let sections = [
            section(&config, "default").filter(|_| name == "default"),
            section(&config, &format!("profile {name}")),
            section(&credentials, &name),
        ];
        if name != "default" && sections.iter().all(Option::is_none) {
            let message = format!("the AWS profile {name} is neither in ~/.aws/config nor in ~/.aws/credentials");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let mut settings: BTreeMap<_, _> = sections.into_iter().flatten().flatten().collect();
        let services = settings.get("services").and_then(|name| section(&config, &format!("services {name}")));
        settings.extend(services.into_iter().flatten());
        Ok(AwsProfile { name, settings })
    }

    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.settings.get(name).filter(|value| !value.is_empty()).cloned()
    }
}

/// Returns the settings of a section, if it exists.
fn section(text: &str, wanted: &str) -> Option<BTreeMap<String, String>> {
    let (mut settings, mut is_inside) = (None, false);
    // A setting without a value, with its indentation. Lines that are indented further belong to it.
    let mut parent: Option<(String, usize)> = None;
    for line in text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])) {
        let indentation = line.len() - line.trim_start().len();
        if let Some((title, _)) = line.trim().strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_inside = title.replace(['"', '\''], "").split_whitespace().eq(wanted.split_whitespace());
            parent = None;
            if is_inside {
                settings.get_or_insert_with(BTreeMap::new);
            }
        } else if let (true, Some(settings), Some((name, value))) = (is_inside, &mut settings, line.split_once('=')) {
            let (mut name, value) = (name.trim().to_ascii_lowercase(), value.trim());
            match &parent {
                Some((parent, outer)) if indentation > *outer => name = format!("{parent}.{name}"),
                _ => parent = value.is_empty().then(|| (name.clone(), indentation)),
            }
            settings.insert(name, value.to_owned());
        }
    }
    settings
}

/// Credentials that a program prints, in the format of `credential_process`.
pub(super) struct CredentialProgram {
    arguments: Vec<String>,
    environment: Environment,
    may_ask_instance: bool,
    latest: Mutex<Option<ProgramOutcome>>,
}

struct ProgramOutcome {
    credential: Result<Arc<AwsCredential>>,
    renewal: Option<SystemTime>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PrintedCredential {
    access_key_id: String,
    secret_access_key: String,
    session_token: Option<String>,
    expiration: Option<String>,
}

impl CredentialProgram {
    /// `arguments` begins with the program.
    pub(super) fn new(arguments: &[&str], access: &Access) -> Self {
        CredentialProgram {
            arguments: arguments.iter().map(|argument| (*argument).to_owned()).collect(),
            environment: access.environment.clone(),
            may_ask_instance: access.instance_credentials,
            latest: Mutex::new(None),
        }
    }

    async fn run(&self) -> Result<ProgramOutcome> {
        let denied = |message: String| Error::new(ErrorKind::PermissionDenied, message);
        let mut command = self.environment.command(&self.arguments[0]);
        command.args(&self.arguments[1..]).stdin(Stdio::null()).kill_on_drop(true);
        if !self.may_ask_instance {
            command.env("AWS_EC2_METADATA_DISABLED", "true");
        }
        let output = tokio::time::timeout(PROGRAM_TIME_MAX, command.output())
            .await
            .map_err(|_| denied(format!("the program did not end in {} s", PROGRAM_TIME_MAX.as_secs())))?
            .map_err(|error| denied(format!("cannot run {}: {error}", self.arguments[0])))?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            let reason = printable(stderr.trim().lines().last().unwrap_or_default().as_bytes());
            return Err(denied(format!("the program failed ({}): {reason}", output.status)));
        }
        // The error of the parser may quote the output.
        let printed: PrintedCredential = serde_json::from_slice(&output.stdout)
            .map_err(|_| denied("the program printed no JSON with AccessKeyId and SecretAccessKey".to_owned()))?;
        let expiration = printed.expiration.as_deref().map(chrono::DateTime::parse_from_rfc3339).transpose();
        let expiration =
            expiration.map_err(|error| denied(format!("the program printed a bad Expiration: {error}")))?;
        let renewal = expiration
            .map(SystemTime::from)
            .map(|end| end - RENEWAL_MARGIN.min(end.duration_since(SystemTime::now()).unwrap_or_default() / 2));
        let credential = checked_keys(&printed.access_key_id, &printed.secret_access_key, printed.session_token)?;
        Ok(ProgramOutcome { credential: Ok(Arc::new(credential)), renewal })
    }
}

#[async_trait]
impl CredentialProvider for CredentialProgram {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        // The lock makes concurrent requests share one run of the program.
        let mut latest = self.latest.lock().await;
        let outcome = match latest.take() {
            Some(outcome) if outcome.renewal.is_none_or(|time| time > SystemTime::now()) => outcome,
            _ => self.run().await.unwrap_or_else(|error| ProgramOutcome {
                credential: Err(error),
                renewal: Some(SystemTime::now() + FAILURE_MEMORY),
            }),
        };
        let credential = latest.insert(outcome).credential.clone();
        credential.map_err(|error| object_store::Error::Generic { store: "S3", source: Box::new(error) })
    }
}

impl fmt::Debug for CredentialProgram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CredentialProgram")
    }
}

pub(super) fn checked_keys(key_id: &str, secret_key: &str, token: Option<String>) -> Result<AwsCredential> {
    let token = token.filter(|token| !token.is_empty());
    Ok(AwsCredential {
        key_id: checked_secret(key_id, "the access key id")?,
        secret_key: secret_key.trim().to_owned(),
        token: token.map(|token| checked_secret(&token, "the session token")).transpose()?,
    })
}
