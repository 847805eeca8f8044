//! What a job's environment says about its credentials. Jobs that differ in it get different agents.
//!
//! The identity has the places of files, not their content: an agent reads renewed tokens and keys again.

use crate::exit::CommandResult;
use std::ffi::OsString;
use std::fmt::Write;
use std::path::{Path, PathBuf, absolute};
use torchfs_protocol::security::Keyring;

/// Variables with these beginnings choose keys or servers of providers, also for programs such as `aws`. The Python
/// package has the same list in `_client/program.py`.
const ACCESS_PREFIXES: [&str; 12] = [
    "AWS_",
    "AZURE_",
    "CLOUDSDK_",
    "GOOGLE_",
    "HF_ENDPOINT",
    "HF_HOME",
    "HF_TOKEN",
    "HUGGING_FACE_HUB_TOKEN",
    "STORAGE_EMULATOR_HOST",
    "TORCHFS_INSTANCE_CREDENTIALS",
    "TORCHFS_FILL",
    "TORCHFS_SKIP_IMPORT_CHECKSUMS",
];

/// These are about batch jobs and networks, and may differ between the ranks of a job.
const UNRELATED_PREFIXES: [&str; 2] = ["AWS_BATCH_", "AWS_OFI_"];

/// Variables that decide where files with keys are by default, and how providers are reached. Case does not matter.
const GENERAL_VARIABLES: [&str; 8] =
    ["HOME", "XDG_CACHE_HOME", "ALL_PROXY", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "SSL_CERT_DIR", "SSL_CERT_FILE"];

/// Variables with a path, besides those of providers that end with `_FILE`.
const PATH_VARIABLES: [&str; 10] = [
    "AWS_CA_BUNDLE",
    "AZURE_CONFIG_DIR",
    "CLOUDSDK_CONFIG",
    "GOOGLE_APPLICATION_CREDENTIALS",
    "HF_HOME",
    "HF_TOKEN_PATH",
    "TORCHFS_AGENT_DIR",
    "TORCHFS_CACHE_DIR",
    "TORCHFS_CREDENTIALS",
    "XDG_CONFIG_HOME",
];

/// A text that is equal for jobs with the same credentials. It has secrets, so only its hash may be shown.
pub fn of_job() -> CommandResult<String> {
    let keyring = Keyring::of_user()?;
    let directory = keyring.directory().canonicalize().unwrap_or_else(|_| keyring.directory().to_owned());
    Ok(format!("{}\0{}", directory.display(), of_variables(variables())))
}

/// The variables with relative paths, made absolute. An agent has another working directory.
pub fn absolute_paths() -> impl Iterator<Item = (String, PathBuf)> {
    variables().filter_map(|(name, value)| absolute_path(&name, &value).map(|path| (name, path)))
}

fn variables() -> impl Iterator<Item = (String, OsString)> {
    std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value)))
}

fn of_variables(variables: impl Iterator<Item = (String, OsString)>) -> String {
    let mut chosen: Vec<_> = variables.filter(|(name, value)| is_about_access(name) && !value.is_empty()).collect();
    chosen.sort();
    chosen.into_iter().fold(String::new(), |mut text, (name, value)| {
        let value = absolute_path(&name, &value).map_or(value, PathBuf::into_os_string);
        _ = write!(text, "{name}={}\0", value.display());
        text
    })
}

fn is_about_access(name: &str) -> bool {
    let has = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    (has(&ACCESS_PREFIXES) && !has(&UNRELATED_PREFIXES))
        || GENERAL_VARIABLES.iter().any(|general| general.eq_ignore_ascii_case(name))
}

fn absolute_path(name: &str, value: &OsString) -> Option<PathBuf> {
    let is_path = PATH_VARIABLES.contains(&name) || (name.ends_with("_FILE") && is_about_access(name));
    let path = Path::new(value);
    // For providers, `~` is the home directory.
    let is_in_home = path.starts_with("~") && is_about_access(name);
    (is_path && path.is_relative() && !is_in_home).then(|| absolute(path).ok()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(variables: &[(&str, &str)]) -> String {
        of_variables(variables.iter().map(|(name, value)| ((*name).to_owned(), value.into())))
    }

    #[test]
    fn keys_and_servers_count_and_ranks_do_not() {
        let names = ["AWS_SESSION_TOKEN", "AWS_PROFILE", "AZURE_STORAGE_KEY", "HF_TOKEN", "HF_ENDPOINT", "https_proxy"];
        for name in names {
            assert_ne!(identity(&[(name, "a")]), identity(&[(name, "b")]), "{name}");
        }
        let of_rank = [("RANK", "1"), ("AWS_BATCH_JOB_ID", "7#1"), ("HF_DATASETS_CACHE", "/1"), ("HF_TOKEN", "")];
        assert_eq!(identity(&of_rank), identity(&[]));
    }

    #[test]
    fn a_relative_path_names_the_same_file_in_the_agent() {
        let whole = absolute("keys").expect("has a working directory");
        for name in ["GOOGLE_APPLICATION_CREDENTIALS", "AWS_CONFIG_FILE"] {
            assert_eq!(identity(&[(name, "keys")]), identity(&[(name, whole.to_str().expect("text"))]));
            assert!(identity(&[(name, "~/keys")]).contains("=~/keys"));
        }
    }
}
