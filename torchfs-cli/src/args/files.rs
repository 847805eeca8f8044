//! Arguments of the commands for files and directories.

use super::BucketArgs;
use super::group::{GROUP_VARIABLE, group_name};
use clap::{Arg, ArgAction, Args};
use std::ffi::OsString;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs put model.ckpt /checkpoints/          into an existing directory
  torchfs put -r ./imagenet /imagenet           a directory
  torchfs put -r ./extra/. /imagenet            only its content
  torchfs put -rL snapshots/2290 /model         the files behind links
  tar c . | torchfs put - /backup.tar           from stdin
  torchfs put <(zcat labels.gz) /labels         the output of a pipe
  torchfs put s3://models/base.ckpt /models/    an object
  torchfs put -r hf://OWNER/MODEL /models/      a repository of the Hub

With -r, pipes and devices are copied as pipes and devices. Permissions of new files follow the umask, as with cp. `torchfs sync --help` lists the kinds of URLs.")]
pub struct PutArgs {
    /// Copy directories with all their content
    #[arg(short, long)]
    pub recursive: bool,
    /// Copy permissions exactly, including setuid and setgid bits
    #[arg(short, long)]
    pub preserve_permissions: bool,
    /// Follow symbolic links, and copy their targets
    #[arg(short = 'L', long)]
    pub dereference: bool,
    /// Local files, directories or URLs, then the path in TorchFS. An existing directory receives the copies
    #[arg(required = true, num_args = 2.., value_names = ["SRC", "DST"])]
    pub paths: Vec<OsString>,
    #[command(flatten)]
    pub bucket: BucketArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs get /checkpoints/model.ckpt .
  torchfs get -r /datasets/imagenet ./imagenet
  torchfs get /backup.tar - | tar x         to stdout
  torchfs get /model.ckpt@1207 old.ckpt     an earlier version
  torchfs get -rp --devices /root /mnt/new  with setuid programs and devices
  torchfs get /model.ckpt s3://models/v2/   into a bucket
  torchfs get --cache-group job7 /weights . from the caches of other machines

Permissions of new files follow the umask, as with cp. Copies made by root keep their owners.")]
pub struct GetArgs {
    /// Copy directories with all their content
    #[arg(short, long)]
    pub recursive: bool,
    /// Copy permissions exactly, including setuid and setgid bits
    #[arg(short, long)]
    pub preserve_permissions: bool,
    /// Copy device nodes; requires root
    #[arg(long)]
    pub devices: bool,
    /// Read through the mounts and agents of this cache group, which fetch from storage once for all readers. Opens no
    /// port (docs/operations/cache-groups.md)
    #[arg(long, value_name = "NAME", env = GROUP_VARIABLE, value_parser = group_name)]
    pub cache_group: Option<String>,
    /// Paths in TorchFS, then the local path or URL. An existing directory, or a URL that ends with /, receives the copies
    #[arg(required = true, num_args = 2.., value_names = ["SRC", "DST"])]
    pub paths: Vec<OsString>,
    #[command(flatten)]
    pub bucket: BucketArgs,
}

/// The flag `--help` alone, for commands whose `-h` means sizes like 1.2G.
fn long_help_flag() -> Arg {
    Arg::new("help").long("help").action(ArgAction::Help).help("Print help")
}

#[derive(Debug, Args)]
#[command(
    disable_help_flag = true,
    arg(long_help_flag()),
    after_help = "\
Examples:
  torchfs ls /datasets
  torchfs ls -lh /mnt/torchfs/datasets       a path in a mount
  torchfs ls -lR /datasets/imagenet
  torchfs ls -ltr '/runs/*/*.ckpt'           a pattern; the latest file last
  torchfs ls --json / | jq -r '.[].name'

On a terminal, names with special characters are quoted for the shell. In a pipe they are printed unchanged. Times \
are UTC. `torchfs --help` explains paths and patterns."
)]
pub struct LsArgs {
    /// Show mode, links, owner, group, size, time and name
    #[arg(short)]
    pub long: bool,
    /// With -l, show sizes like 1.2G
    #[arg(short = 'h', long)]
    pub human_readable: bool,
    /// List directories themselves, not their entries
    #[arg(short, long)]
    pub directory: bool,
    /// Sort by time, the latest first
    #[arg(short = 't', conflicts_with = "by_size")]
    pub by_time: bool,
    /// Sort by size, the largest first
    #[arg(short = 'S')]
    pub by_size: bool,
    /// Reverse the order
    #[arg(short, long)]
    pub reverse: bool,
    /// Accepted for compatibility with ls: names that begin with `.` are always listed
    #[arg(short, long, short_alias = 'A')]
    pub all: bool,
    /// Accepted for compatibility with ls: there is always one name per line
    #[arg(short = '1')]
    pub one_per_line: bool,
    /// List subdirectories recursively
    #[arg(short = 'R', long)]
    pub recursive: bool,
    /// Print a JSON array
    #[arg(long)]
    pub json: bool,
    /// [default: the current directory if it is in a mount, else /]
    #[arg(value_name = "PATH")]
    pub paths: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs cat /datasets/labels.csv
  echo header | torchfs cat - /datasets/labels.csv")]
pub struct CatArgs {
    /// Paths in TorchFS; - for stdin
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs stat /datasets/labels.csv
  torchfs stat --json /datasets/labels.csv     with extents, stripes and nodes")]
pub struct StatArgs {
    /// Print a JSON array
    #[arg(long)]
    pub json: bool,
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs mkdir -p /datasets/imagenet/train
  torchfs mkdir -p -m 777 /teams/vision    all users of a mount may write there")]
pub struct MkdirArgs {
    /// Create missing parent directories; an existing directory is not an error
    #[arg(short, long)]
    pub parents: bool,
    /// The mode of a new PATH, as for `torchfs chmod`, without the umask
    #[arg(short, long, value_parser = super::ModeChange::parse)]
    pub mode: Option<super::ModeChange>,
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs cp /runs/7/last.ckpt /models/best.ckpt
  torchfs cp '/runs/7/*.json' /notes /archive    into an existing directory
  torchfs cp -r /datasets/v1 /datasets/v2        a directory
  torchfs cp -r /datasets/extra/. /datasets/v2   only its content
  torchfs cp /model.ckpt@1207 /old.ckpt          one of `torchfs versions`

A copy shares the stored data of its source, so it moves no data and takes no space on storage nodes, unless its \
directory has an erasure code with more parity, or a token can read the copy and not the source. It is a file of its \
own: changing or removing one does not affect the other. Lazily imported files are fetched from their origin first.

Each file appears atomically, and is one version of its source. Existing files are replaced, and directories \
merged. With -r, symbolic links are copied as links. Copies keep modification times; permissions of new files follow \
the umask.

All paths are in one cluster. `torchfs put` and `torchfs get` copy from and to this machine and buckets. \
`torchfs sync torchfs:///SRC torchfs:///DST` copies only what has changed.")]
pub struct CpArgs {
    /// Copy directories with all their content
    #[arg(short, long, short_alias = 'R')]
    pub recursive: bool,
    /// Copy permissions exactly, including setuid and setgid bits
    #[arg(short, long)]
    pub preserve_permissions: bool,
    /// Print a JSON object
    #[arg(long)]
    pub json: bool,
    /// Paths in TorchFS, then the target. An existing directory receives the copies
    #[arg(required = true, num_args = 2.., value_names = ["SRC", "DST"])]
    pub paths: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs mv /model.tmp /model.ckpt     replaces model.ckpt atomically
  torchfs mv /a /b /archive             into an existing directory")]
pub struct MvArgs {
    /// Source paths, then the target
    #[arg(required = true, num_args = 2.., value_names = ["SRC", "DST"])]
    pub paths: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs rm /old.ckpt
  torchfs rm '/runs/*.tmp'
  torchfs rm -r /datasets/old
  torchfs rm -r --now /scratch/run7     frees the space within seconds
  torchfs rm --now /model.ckpt@1207     deletes one of `torchfs versions`

`torchfs undelete` restores what was removed. It is kept for an hour, or as long as `torchfs policy` says.")]
pub struct RmArgs {
    /// Remove directories with all their content
    #[arg(short, long)]
    pub recursive: bool,
    /// Ignore paths that do not exist
    #[arg(short, long)]
    pub force: bool,
    /// Keep nothing for `torchfs undelete`, and delete earlier versions too. PATH may already be removed
    #[arg(long)]
    pub now: bool,
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(
    disable_help_flag = true,
    arg(long_help_flag()),
    after_help = "\
Examples:
  torchfs du -sh /datasets                      the total
  torchfs du -sh '/datasets/*'                  each entry
  torchfs du -h --max-depth=1 /runs | sort -h   each directory in /runs
  torchfs du --json -s /datasets                and how many files it has

Prints a line for every directory, as du(1) does. Sizes are in KiB without -h or -b. They do not include redundancy, \
and holes do not count. A file with several hard links counts once. With -s, the size of a tree does not affect the \
time, unless it has such files."
)]
pub struct DuArgs {
    /// Also print files
    #[arg(short, long, conflicts_with = "summarize")]
    pub all: bool,
    /// Print only the total of each PATH
    #[arg(short, long, conflicts_with = "max_depth")]
    pub summarize: bool,
    /// Print only directories up to N levels below PATH
    #[arg(short = 'd', long, value_name = "N")]
    pub max_depth: Option<usize>,
    /// Print sizes like 1.2G
    #[arg(short = 'h', long)]
    pub human_readable: bool,
    /// Print the size of the content in bytes, with holes
    #[arg(short, long, conflicts_with = "human_readable")]
    pub bytes: bool,
    /// Print the number of files and directories instead of sizes
    #[arg(long, conflicts_with = "bytes")]
    pub inodes: bool,
    /// Also print the total of all PATHs
    #[arg(short = 'c', long, conflicts_with = "json")]
    pub total: bool,
    /// Print a JSON array
    #[arg(long)]
    pub json: bool,
    /// [default: the current directory if it is in a mount, else /]
    #[arg(value_name = "PATH")]
    pub paths: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(
    disable_help_flag = true,
    arg(long_help_flag()),
    after_help = "\
Examples:
  torchfs df
  torchfs df /team    also what the quotas on and above /team leave

\"for content\" is what can still be written with the full redundancy of the root directory's erasure code. Used \
space includes parity, snapshots, and deleted files that can be restored. df(1) on a mount excludes parity, and \
`torchfs du` counts only the content of existing files. After a rebalance or a drain, the old copies of moved shards \
count as used for about a minute. What the latest metadata backup needs stays until the next one, or until space runs \
out.

Nodes take some more space on their disks: a metadata node reserves 32 MiB, and a storage node has a journal for small \
shards. Storage nodes that share a disk need --capacity, or its free space is counted several times."
)]
pub struct DfArgs {
    /// Accepted for compatibility with df: sizes always have a unit
    #[arg(short = 'h', long)]
    pub human_readable: bool,
    /// Print a JSON object
    #[arg(long)]
    pub json: bool,
    /// The directory whose quota is shown [default: /]
    #[arg(value_name = "PATH")]
    pub path: Option<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs ln -s imagenet-v2 /datasets/latest
  torchfs ln /model.ckpt /best.ckpt")]
pub struct LnArgs {
    /// Create a symbolic link; TARGET is stored as written
    #[arg(short, long)]
    pub symbolic: bool,
    /// Target of the link
    pub target: OsString,
    /// Path of the link; an existing directory receives it
    pub path: OsString,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs versions /checkpoints/model.ckpt   earlier versions of a file
  torchfs versions /checkpoints              deleted and replaced files in it
  torchfs versions -r /                      and below it

Each file's latest version comes last. The last column names a version for `torchfs undelete` and `torchfs get`. Files \
that are appended to or changed in place have no versions. `torchfs policy` shows how long versions are kept.

Column `by`:
  deleted       the name was removed
  replaced      another file got the name, by a rename or by `torchfs undelete`
  overwritten   the file was truncated and written again

TorchFS cannot tell whether a program had finished writing a version. A short one may be that of a killed program.")]
pub struct VersionsArgs {
    /// Include all subdirectories, also deleted ones
    #[arg(short, long)]
    pub recursive: bool,
    /// Print a JSON array
    #[arg(long)]
    pub json: bool,
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs undelete /checkpoints/model.ckpt         the version before
  torchfs undelete /checkpoints/model.ckpt@1207    one of `torchfs versions`
  torchfs undelete /datasets/images                a directory with its content
  torchfs undelete '/runs/*.log'                   the deleted files that match
  torchfs undelete -r /datasets                    all that was deleted in it
  torchfs undelete --to /old.ckpt /model.ckpt      without replacing the file

If PATH exists, it is replaced, and becomes an earlier version itself. So a second undelete undoes the first one. \
In a directory with `--keep-deleted 0`, the command refuses instead. The version is moved to its name; `torchfs get \
PATH@VERSION` copies it.

Entries that cannot be restored are reported, and the exit code is then not 0: their name is taken, they would \
exceed a quota, or they are no longer kept.")]
pub struct UndeleteArgs {
    /// Restore everything that was deleted in an existing directory and is still kept
    #[arg(short, long, conflicts_with = "to")]
    pub recursive: bool,
    /// Restore under this path; an existing directory receives the files
    #[arg(long, value_name = "NEWPATH")]
    pub to: Option<OsString>,
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}
