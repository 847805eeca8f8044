//! The arguments of `torchfs warm`, `pin` and `unpin`.

use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs warm /mnt/torchfs/imagenet              all files of a directory
  torchfs warm '/imagenet/train-*'                TorchFS path, with a pattern
  torchfs warm torchfs:///imagenet                for Python without a mount
  torchfs warm /mnt/torchfs --schedule order.txt  in the order of an epoch
  torchfs warm --check /mnt/torchfs/imagenet && ./train.py /mnt/torchfs/imagenet

Cached files are not fetched again, so an interrupted run can be repeated.

If the cache is too small, the first files of the order are fetched, and the exit code is 8. `torchfs mount \
--cache-size` sets the limit. Warming never evicts files that an announced order still needs.

Warmed files stay cached until other files need the space (see `torchfs mount --eviction`). `torchfs pin` keeps them \
longer.

A mount or agent in a cache group also brings all files into the group, for the other machines. If the group has \
them all, the exit code is 0 (docs/operations/cache-groups.md).")]
pub struct WarmArgs {
    /// Files and directories in a mount on this machine, or torchfs:// URLs for the agent. If there is only one mount or
    /// agent, also paths in TorchFS
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<PathBuf>,
    /// Fetch only the files listed in FILE, in that order: one path per line from the root of the mount, or any other
    /// format of .torchfs/schedule (docs/mount/schedule.md); - for stdin
    #[arg(long, value_name = "FILE")]
    pub schedule: Option<PathBuf>,
    /// Fetch nothing; show how many files are cached. The exit code is 0 if all are, else 1
    #[arg(long)]
    pub check: bool,
    /// Print the result of each path as a JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs pin /mnt/torchfs/imagenet/val     all files below it, also new ones
  torchfs pin --list
  torchfs unpin /mnt/torchfs/imagenet/val

The mount fetches pinned files and does not evict them. Pins survive a remount with the same cache directory. Ctrl-C \
stops only the waiting: the mount continues to fetch.

A pin belongs to a path. New and replaced files below it are fetched within seconds, whichever machine wrote them. \
Reads never return stale content.

Pins that exceed the size of the cache are refused. If a pinned directory grows beyond it, the last files in the \
order of the pins are not kept. Every user of the mount may pin files.")]
pub struct PinArgs {
    /// Files and directories in a mount on this machine, or torchfs:// URLs for the agent. If there is only one mount or
    /// agent, also paths in TorchFS
    #[arg(value_name = "PATH", required_unless_present = "list")]
    pub paths: Vec<PathBuf>,
    /// List pins and how much of each is cached. PATH selects the mount or agent [default: the only one]
    #[arg(long)]
    pub list: bool,
    /// Print the result as a JSON array
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  torchfs unpin /mnt/torchfs/imagenet/val

Give the path as it was pinned, even if the files no longer exist. Unpinned files stay cached until other files need \
the space.")]
pub struct UnpinArgs {
    /// Pinned paths
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<PathBuf>,
}
