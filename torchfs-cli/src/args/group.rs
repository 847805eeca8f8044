//! The flags that make a mount or an agent a node of a cache group (docs/operations/cache-groups.md).

use super::units::CacheSize;
use crate::exit::{CommandError, CommandResult};
use clap::Args;
use torchfs_core::CacheGroupOptions;
use torchfs_core::config::job::JobGroup;
pub use torchfs_core::config::job::{
    GROUP_LISTEN_VARIABLE, GROUP_SIZE_VARIABLE, GROUP_VARIABLE, group_name, listen_address,
};

#[derive(Clone, Debug, Default, Args)]
pub struct GroupArgs {
    /// Join a cache group: a peer-to-peer cache of all mounts and agents of this cluster that give the same name. Storage
    /// sends data once for all of them. Opens a port (docs/operations/cache-groups.md)
    #[arg(long, value_name = "NAME", env = GROUP_VARIABLE, value_parser = group_name)]
    pub cache_group: Option<String>,
    /// The part of --cache-size that holds data for the group, like 100G or 90% of the cache [default: 50%]
    #[arg(long, value_name = "SIZE", env = GROUP_SIZE_VARIABLE, value_parser = CacheSize::of_cache)]
    pub group_size: Option<CacheSize>,
    /// Where the other machines of the group connect, HOST:PORT [default: any free port, at the address from which this
    /// machine reaches the metadata nodes]
    #[arg(long, value_name = "ADDR", env = GROUP_LISTEN_VARIABLE, value_parser = listen_address)]
    pub group_listen: Option<String>,
}

impl GroupArgs {
    /// The name of the group, if there is one.
    pub fn name(&self) -> Option<&str> {
        self.cache_group.as_deref().filter(|name| !name.is_empty())
    }

    /// Refuses flags that would have no effect. Variables are no error: templates of jobs set them for all runs.
    /// Fails with `Usage` for a size or an address without a group.
    pub fn check(&self) -> CommandResult {
        let flags = [
            ("--group-size", self.group_size.is_some(), GROUP_SIZE_VARIABLE),
            ("--group-listen", self.group_listen.is_some(), GROUP_LISTEN_VARIABLE),
        ];
        match flags.into_iter().find(|(_, is_given, variable)| *is_given && variable_value(variable).is_none()) {
            Some((flag, ..)) if self.cache_group.is_none() => {
                let hint = format!("add --cache-group NAME, or set {GROUP_VARIABLE}");
                Err(CommandError::usage(format!("{flag} needs a cache group")).hint(hint))
            }
            _ => Ok(()),
        }
    }

    /// The options of a client with a cache of this size, if it is in a group.
    pub fn options(&self, cache_bytes: u64) -> Option<CacheGroupOptions> {
        Some(self.job_group()?.options(cache_bytes))
    }

    pub fn job_group(&self) -> Option<JobGroup> {
        Some(JobGroup { name: self.name()?.to_owned(), size: self.group_size, listen: self.group_listen.clone() })
    }

    /// The flags for another process of this program. They name the group in any case, to override its variable.
    pub fn flags(&self) -> Vec<String> {
        let mut flags = vec![format!("--cache-group={}", self.name().unwrap_or_default())];
        flags.extend(self.group_size.map(|size| format!("--group-size={size}")));
        flags.extend(self.group_listen.as_ref().map(|addr| format!("--group-listen={addr}")));
        flags
    }
}

/// The group of the job that runs this command.
pub fn group_of_job() -> Option<String> {
    variable_value(GROUP_VARIABLE)
}

fn variable_value(name: &str) -> Option<String> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}
