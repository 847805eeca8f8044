//! [`JobSettings`]: what the environment of a training job says to its clients, whether they are agents or Rust programs.

use super::cache_dir::job_cache_dir;
use super::units::{CacheSize, MemorySize, TimeSpan, address};
use crate::cache::{CACHE_BYTES_DEFAULT, Cache, CacheBuilder, disk_bytes};
use crate::cache_group::CacheGroupOptions;
use crate::error::{Error, ErrorKind, Result};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;
use torchfs_protocol::group::check_group_name;

/// Sets [`JobSettings::cache_dir`].
pub const CACHE_DIR_VARIABLE: &str = "TORCHFS_CACHE_DIR";
/// Sets [`JobSettings::cache_size`].
pub const CACHE_SIZE_VARIABLE: &str = "TORCHFS_CACHE_SIZE";
/// Sets [`JobSettings::memory`].
pub const MEMORY_VARIABLE: &str = "TORCHFS_MEMORY";
/// Sets [`JobSettings::retry_timeout`].
pub const TIMEOUT_VARIABLE: &str = "TORCHFS_AGENT_TIMEOUT";
/// Sets [`JobGroup::name`].
pub const GROUP_VARIABLE: &str = "TORCHFS_CACHE_GROUP";
/// Sets [`JobGroup::size`].
pub const GROUP_SIZE_VARIABLE: &str = "TORCHFS_GROUP_SIZE";
/// Sets [`JobGroup::listen`].
pub const GROUP_LISTEN_VARIABLE: &str = "TORCHFS_GROUP_LISTEN";

const RETRY_TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

/// The size of a new cache.
pub const CACHE_SIZE_DEFAULT: CacheSize = CacheSize::Bytes(CACHE_BYTES_DEFAULT);

/// The settings of a job. [`ClientBuilder::for_job`](crate::ClientBuilder::for_job) applies them.
#[derive(Clone, Debug, PartialEq)]
pub struct JobSettings {
    /// The parent of the cache's directory.
    pub cache_dir: Option<PathBuf>,
    /// A percentage refers to the disk. Without a size, a shared cache keeps its own.
    pub cache_size: Option<CacheSize>,
    /// The budget of each process.
    pub memory: Option<MemorySize>,
    /// How long operations wait in an outage.
    pub retry_timeout: Duration,
    /// The cache group.
    pub group: Option<JobGroup>,
}

/// The cache group of a job.
#[derive(Clone, Debug, PartialEq)]
pub struct JobGroup {
    /// Its name.
    pub name: String,
    /// The part of the cache that it gets.
    pub size: Option<CacheSize>,
    /// Where other machines connect.
    pub listen: Option<String>,
}

impl Default for JobSettings {
    fn default() -> Self {
        JobSettings {
            cache_dir: None,
            cache_size: None,
            memory: None,
            retry_timeout: RETRY_TIMEOUT_DEFAULT,
            group: None,
        }
    }
}

impl JobSettings {
    /// Reads the variables of this process. An empty one counts as unset. The error names the variable.
    pub fn from_env() -> Result<JobSettings> {
        JobSettings::from_variables(&|name| std::env::var_os(name))
    }

    /// Ignores the other variables.
    pub(crate) fn timeout_from_env() -> Result<Duration> {
        let job = JobSettings::from_variables(&|name| std::env::var_os(name).filter(|_| name == TIMEOUT_VARIABLE))?;
        Ok(job.retry_timeout)
    }

    fn from_variables(variables: &dyn Fn(&str) -> Option<OsString>) -> Result<JobSettings> {
        let defaults = JobSettings::default();
        let size = parsed(variables, GROUP_SIZE_VARIABLE, CacheSize::of_cache)?;
        let listen = parsed(variables, GROUP_LISTEN_VARIABLE, listen_address)?;
        let timeout = parsed(variables, TIMEOUT_VARIABLE, str::parse)?;
        Ok(JobSettings {
            cache_dir: variables(CACHE_DIR_VARIABLE).filter(|dir| !dir.is_empty()).map(PathBuf::from),
            cache_size: parsed(variables, CACHE_SIZE_VARIABLE, str::parse)?,
            memory: parsed(variables, MEMORY_VARIABLE, str::parse)?,
            retry_timeout: timeout.map_or(defaults.retry_timeout, |TimeSpan(time)| time),
            group: parsed(variables, GROUP_VARIABLE, group_name)?.map(|name| JobGroup { name, size, listen }),
        })
    }

    /// Creates the cache directory with this name. It is below `fallback` if the usual place is not local or not writable.
    /// Fails if it cannot be created, unless its disk is full or has failed.
    pub fn make_cache_dir(&self, name: &str, fallback: impl FnOnce() -> Result<PathBuf>) -> Result<PathBuf> {
        job_cache_dir(self.cache_dir.as_deref(), name, fallback)
    }

    pub(crate) fn cache_in(&self, dir: PathBuf) -> Result<CacheBuilder> {
        let Some(size) = self.cache_size else { return Ok(Cache::builder(dir)) };
        let bytes = size.of(disk_bytes(&dir)?);
        Ok(Cache::builder(dir).max_bytes(bytes))
    }
}

impl JobGroup {
    /// The options of a client with a cache of this size.
    pub fn options(&self, cache_bytes: u64) -> CacheGroupOptions {
        let size_bytes = self.size.map(|size| size.of(cache_bytes));
        CacheGroupOptions { size_bytes, listen: self.listen.clone(), ..CacheGroupOptions::new(&self.name) }
    }
}

/// Accepts the name of a group, or an empty text for none.
pub fn group_name(text: &str) -> Result<String, String> {
    if !text.is_empty() {
        check_group_name(text).map_err(|error| error.to_string())?;
    }
    Ok(text.to_owned())
}

/// Accepts `HOST:PORT`.
pub fn listen_address(text: &str) -> Result<String, String> {
    address(text).map(|()| text.to_owned())
}

fn parsed<T>(
    variables: &dyn Fn(&str) -> Option<OsString>,
    name: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<T>> {
    let value = variables(name).filter(|value| !value.is_empty());
    let parsed = value.map(|value| parse(&value.to_string_lossy())).transpose();
    parsed.map_err(|reason| Error::new(ErrorKind::InvalidInput, format!("{name}: {reason}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each variable with a good and a bad value.
    const VARIABLES: [(&str, &str, &str); 6] = [
        ("TORCHFS_CACHE_SIZE", "4M", "200"),
        ("TORCHFS_MEMORY", "1G", "1M"),
        ("TORCHFS_AGENT_TIMEOUT", "2min", "soon"),
        ("TORCHFS_CACHE_GROUP", "job7", "job 7"),
        ("TORCHFS_GROUP_SIZE", "25%", "101%"),
        ("TORCHFS_GROUP_LISTEN", "host:7", "7"),
    ];

    fn with_bad(spoiled: &str) -> Result<JobSettings> {
        JobSettings::from_variables(&|wanted| {
            let (name, good, bad) = VARIABLES.into_iter().find(|(name, ..)| *name == wanted)?;
            Some(if name == spoiled { bad } else { good }.into())
        })
    }

    #[test]
    fn each_variable_counts_and_a_bad_one_is_named() {
        let job = with_bad("").unwrap();
        assert_eq!((job.cache_size.unwrap().of(0), job.retry_timeout.as_secs()), (4 << 20, 120));
        assert_eq!(MemorySize::budget(job.memory).stats().unwrap().budget_bytes, 1 << 30);
        let group = job.group.unwrap().options(1000);
        assert_eq!((&*group.name, group.size_bytes, group.listen.as_deref()), ("job7", Some(250), Some("host:7")));

        assert_eq!(JobSettings::from_variables(&|_| Some("".into())).unwrap(), JobSettings::default());
        for (name, ..) in VARIABLES {
            let error = with_bad(name).unwrap_err();
            assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains(name), "{error}");
        }
    }
}
