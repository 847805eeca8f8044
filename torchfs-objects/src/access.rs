//! [`Access`]: how to reach a provider. Its serialized form and its `Debug` output have no secrets.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use torchfs_protocol::text_file::decode_lossy;
use torchfs_protocol::{Error, Result};

/// How to reach a provider. Options that are not set come from the environment and from profiles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Access {
    /// The URL of the server, if it is not the usual one of the provider.
    pub endpoint: Option<String>,
    /// The region of an S3 bucket.
    pub region: Option<String>,
    /// The AWS profile.
    pub profile: Option<String>,
    /// The Azure storage account.
    pub account: Option<String>,
    /// Sends no credentials, even if there are some.
    pub anonymous: bool,
    /// Asks the instance metadata service of the cloud, if there are no other credentials.
    pub instance_credentials: bool,
    /// The most requests in flight of a source or target and its clones. The default is 256.
    #[serde(skip)]
    pub requests_max: Option<usize>,
    /// A copy from a list of URLs puts each URL that fails into its report, and into a file beside the list. Otherwise it
    /// copies the others, deletes nothing, and returns an error.
    #[serde(skip)]
    pub reports_failed_urls: bool,
    /// The variables with settings and credentials.
    #[serde(skip)]
    pub environment: Environment,
}

/// Environment variables. The default is those of this process. Collect pairs of names and values for others.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Environment(Option<Arc<BTreeMap<String, String>>>);

impl Environment {
    /// Returns the first of the variables that is set and not empty.
    pub(crate) fn first(&self, names: &[&str]) -> Option<String> {
        names.iter().find_map(|name| self.get(name))
    }

    /// Returns a variable, unless it is empty. A value from a file loses its byte order mark.
    pub(crate) fn get(&self, name: &str) -> Option<String> {
        Some(self.raw(name)?.to_str()?.trim_start_matches('\u{feff}').to_owned())
    }

    /// Returns the path in a variable. `~` at its start means the home directory.
    pub(crate) fn path(&self, name: &str) -> Option<PathBuf> {
        let path = PathBuf::from(self.raw(name)?);
        path.strip_prefix("~").ok().and_then(|rest| self.in_home(rest)).or(Some(path))
    }

    pub(crate) fn in_home(&self, path: impl AsRef<Path>) -> Option<PathBuf> {
        Some(PathBuf::from(self.raw("HOME")?).join(path))
    }

    /// Prepares a program that gets these variables.
    pub(crate) fn command(&self, program: &str) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(program);
        if let Some(variables) = &self.0 {
            command.env_clear().envs(variables.iter());
        }
        command
    }

    fn raw(&self, name: &str) -> Option<OsString> {
        let value = match &self.0 {
            Some(variables) => variables.get(name).map(OsString::from),
            None => std::env::var_os(name),
        };
        value.filter(|value| !value.is_empty())
    }
}

impl<N: Into<String>, V: Into<String>> FromIterator<(N, V)> for Environment {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(variables: I) -> Self {
        Environment(Some(Arc::new(variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect())))
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Environment(..)")
    }
}

/// Reads a file of settings or credentials. One that does not exist, or is in a closed directory, is empty.
pub(crate) fn read_settings(path: Option<PathBuf>) -> Result<String> {
    let Some(path) = path.filter(|path| path.exists()) else { return Ok(String::new()) };
    std::fs::read(&path).map(decode_lossy).map_err(|error| Error::io(format!("read {}", path.display()), error))
}
