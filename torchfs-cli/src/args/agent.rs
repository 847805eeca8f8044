//! The arguments of `torchfs agent`.

use super::group::{GroupArgs, group_name};
use super::units::{CacheSize, MemorySize, TimeSpan};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use std::time::Duration;
use torchfs_core::MemoryBudget;
use torchfs_core::config::job::{
    CACHE_DIR_VARIABLE, CACHE_SIZE_DEFAULT, CACHE_SIZE_VARIABLE, JobSettings, MEMORY_VARIABLE, TIMEOUT_VARIABLE,
};

/// The variable of the agent's `--metrics`.
pub const METRICS_VARIABLE: &str = "TORCHFS_AGENT_METRICS";

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs agent                          lists the agents of this user
  torchfs agent start --cache-size 200G  before the first Python program
  torchfs agent start --memory 1G        leaves more memory to the training
  torchfs stats torchfs:// --epochs      cache statistics per epoch
  torchfs agent stop
  TORCHFS_CACHE_GROUP=job7 torchrun ...  the agents of all machines share their
                                         caches; see
                                         docs/operations/cache-groups.md

The agent is a mount without FUSE: one process has the cache for all programs of a user on this machine that use \
torchfs:// URLs with the same credentials and cache group. Python starts it when it is needed, and it exits when it \
is idle.

Sockets and logs are in a private directory below TORCHFS_AGENT_DIR, by default /tmp. See docs/python/agent.md.")]
pub struct AgentArgs {
    #[command(subcommand)]
    pub action: Option<AgentAction>,
}

#[derive(Debug, Subcommand)]
pub enum AgentAction {
    /// Start the agent of the cluster unless it runs, and print its socket
    Start {
        #[command(flatten)]
        options: AgentOptions,
        /// Print a JSON object
        #[arg(long)]
        json: bool,
    },
    /// List all agents of this user on this machine, whatever their directory
    Status {
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
    /// Stop the agent of the cluster. It waits up to 10 minutes for open uploads, commits its write-back queue, and
    /// keeps its cache
    Stop {
        /// Stop all agents of this user on this machine, also those of other jobs and clusters
        #[arg(long)]
        all: bool,
        /// Stop the agent of this cache group; an empty name means none [default: TORCHFS_CACHE_GROUP]
        #[arg(long, value_name = "NAME", value_parser = group_name, conflicts_with = "all")]
        cache_group: Option<String>,
    },
    /// Run the agent in the foreground
    Run {
        #[command(flatten)]
        options: AgentOptions,
        /// `agent start` has started this process, with this file as its stderr.
        #[arg(long, hide = true, value_name = "FILE")]
        background_log: Option<PathBuf>,
    },
}

/// They count only when an agent starts.
#[derive(Debug, Args)]
pub struct AgentOptions {
    /// Directory below which the agent keeps its cache [default: ~/.cache/torchfs, for root /var/cache/torchfs; if that
    /// is not on a local disk, the directory of the socket]
    #[arg(long, value_name = "DIR", env = CACHE_DIR_VARIABLE)]
    pub cache_dir: Option<PathBuf>,
    /// Maximum total size of cached files, like 200G or 25% of the disk
    #[arg(long, value_name = "SIZE", env = CACHE_SIZE_VARIABLE, default_value = "10GiB")]
    pub cache_size: CacheSize,
    /// Memory for all buffers and caches, like 2G; at least 256M. A small budget slows reads and writes. It excludes
    /// announced orders and the cache index (docs/reference/limits.md) [default: a quarter of the cgroup's limit or the
    /// machine's memory]
    #[arg(long, value_name = "SIZE", env = MEMORY_VARIABLE)]
    pub memory: Option<MemorySize>,
    #[command(flatten)]
    pub group: GroupArgs,
    /// Idle timeout: exit after this time without a connection, and without a request of its cache group
    #[arg(long, value_name = "TIME", env = "TORCHFS_AGENT_IDLE", default_value = "5m")]
    pub idle: TimeSpan,
    /// How long a request waits for a cluster that does not respond
    #[arg(long, value_name = "TIME", env = TIMEOUT_VARIABLE, default_value = "60s")]
    pub timeout: TimeSpan,
    /// Serve metrics for Prometheus at http://ADDR/metrics, and the probes /live and /ready
    /// (docs/operations/metrics.md). Each agent needs its own port. If it is taken, `agent run` fails, and `agent
    /// start` warns and serves no metrics
    #[arg(long, value_name = "ADDR", env = METRICS_VARIABLE)]
    pub metrics: Option<String>,
}

impl Default for AgentOptions {
    fn default() -> Self {
        let JobSettings { cache_dir, memory, retry_timeout, .. } = JobSettings::default();
        let cache_size = CACHE_SIZE_DEFAULT;
        let idle = TimeSpan(Duration::from_secs(300));
        let timeout = TimeSpan(retry_timeout);
        AgentOptions { cache_dir, cache_size, memory, group: GroupArgs::default(), idle, timeout, metrics: None }
    }
}

impl AgentOptions {
    pub fn job(&self) -> JobSettings {
        JobSettings {
            cache_dir: self.cache_dir.clone(),
            cache_size: Some(self.cache_size),
            memory: self.memory,
            retry_timeout: self.timeout.0,
            group: self.group.job_group(),
        }
    }

    pub fn memory_budget(&self) -> MemoryBudget {
        MemorySize::budget(self.memory).for_agent()
    }
}

impl AgentArgs {
    /// The log file, if this process is an agent in the background.
    pub fn background_log(&self) -> Option<&PathBuf> {
        match &self.action {
            Some(AgentAction::Run { background_log, .. }) => background_log.as_ref(),
            _ => None,
        }
    }
}
