//! [`AwsProfile`]: one profile of `~/.aws/config` and `~/.aws/credentials`.

use super::checked_secret;
use crate::access::{Access, read_settings};
use object_store::aws::AwsCredential;
use std::collections::BTreeMap;
use std::path::PathBuf;
use torchfs_protocol::{Error, ErrorKind, Result};

pub(super) struct AwsProfile {
    pub(super) name: String,
    /// A nested setting has a name such as `s3.endpoint_url`.
    settings: BTreeMap<String, String>,
}

impl AwsProfile {
    /// The files of settings and of credentials.
    pub(super) fn files(access: &Access) -> [Option<PathBuf>; 2] {
        let environment = &access.environment;
        [("AWS_CONFIG_FILE", ".aws/config"), ("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials")]
            .map(|(variable, default)| environment.path(variable).or_else(|| environment.in_home(default)))
    }

    pub(super) fn load(access: &Access) -> Result<Self> {
        let (environment, [config, credentials]) = (&access.environment, Self::files(access));
        let (config, credentials) = (read_settings(config)?, read_settings(credentials)?);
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

    /// The arguments with which `aws` prints credentials for the role of this profile, if it needs no more than another
    /// profile.
    pub(super) fn assume_role_arguments(&self) -> Option<Vec<String>> {
        let (role, source) = (self.get("role_arn")?, self.get("source_profile")?);
        let session = self.get("role_session_name").unwrap_or_else(|| "torchfs".to_owned());
        let mut arguments = ["sts", "assume-role", "--query=Credentials", "--output=json"].map(String::from).to_vec();
        arguments.extend([format!("--role-arn={role}"), format!("--role-session-name={session}")]);
        arguments.push(format!("--profile={source}"));
        for name in ["external_id", "duration_seconds", "region"] {
            arguments.extend(self.get(name).map(|value| format!("--{}={value}", name.replace('_', "-"))));
        }
        (source != self.name && self.get("mfa_serial").is_none()).then_some(arguments)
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
        } else if let (true, Some(settings), Some((name, value))) =
            (is_inside, &mut settings, line.split_once(['=', ':']))
        {
            let mut name = name.trim().to_ascii_lowercase();
            // The shell reads quotes and comments itself.
            let value = if name == "credential_process" { value.trim() } else { bare_value(value.trim()) };
            match &parent {
                Some((parent, outer)) if indentation > *outer => name = format!("{parent}.{name}"),
                _ => parent = value.is_empty().then(|| (name.clone(), indentation)),
            }
            settings.insert(name, value.to_owned());
        }
    }
    settings
}

/// A value without quotes around it and without a comment after it.
fn bare_value(text: &str) -> &str {
    let quoted = |quote: char| text.strip_prefix(quote)?.split_once(quote);
    let is_comment = |rest: &str| rest.starts_with(char::is_whitespace) && rest.trim_start().starts_with(['#', ';']);
    match quoted('"').or_else(|| quoted('\'')) {
        Some((value, rest)) if rest.is_empty() || is_comment(rest) => value,
        _ => text.char_indices().find(|(at, _)| is_comment(&text[*at..])).map_or(text, |(at, _)| &text[..at]),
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
