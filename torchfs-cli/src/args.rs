//! The command line as clap parses it: commands, flags and help texts. `cmd` runs the commands.

mod access;
mod agent;
mod bucket;
mod cluster;
mod command_groups;
mod files;
mod group;
mod import;
mod meta;
mod mount_options;
mod permissions;
mod quota;
mod refusal;
mod s3;
mod sim;
mod snapshot;
mod sync;
mod trace;
mod unpack;
mod values;
mod warm;
mod web;

pub use access::{ConnectArgs, ConnectTarget, TlsArgs, TokenAction, TokenArgs, TokenCreateArgs, TokenRole};
pub use agent::{AgentAction, AgentArgs, AgentOptions, METRICS_VARIABLE};
pub use bucket::BucketArgs;
pub use cluster::{CompactArgs, FsckArgs, NodeAction, NodeArgs, RebalanceArgs, RepairArgs, ScrubArgs, StatusArgs};
pub use files::{
    CatArgs, CpArgs, DfArgs, DuArgs, GetArgs, LnArgs, LsArgs, MkdirArgs, MvArgs, PutArgs, RmArgs, StatArgs,
    UndeleteArgs, VersionsArgs,
};
pub use group::{GROUP_LISTEN_VARIABLE, GROUP_SIZE_VARIABLE, GROUP_VARIABLE, GroupArgs, group_of_job};
pub use import::ImportArgs;
pub use meta::{MetaAction, MetaArgs, MetaNodeArgs};
pub use mount_options::{MountOption, translate_mount_helper};
pub use permissions::{ChmodArgs, ChownArgs, ModeChange};
pub use quota::{QuotaAction, QuotaArgs, QuotaLimit};
pub use refusal::report_refusal;
pub use s3::S3Args;
pub use sim::{ReadOrder, SimArgs};
pub use snapshot::{
    SnapshotAction, SnapshotArgs, SnapshotCreateArgs, SnapshotDigestArgs, SnapshotIndexArgs, SnapshotRestoreArgs,
};
pub use sync::{SyncArgs, SyncPaths};
pub use torchfs_core::RemotePath;
use torchfs_core::config::units;
pub use trace::{ReadMode, TraceAction, TraceArgs, TraceRecordArgs, TraceReplayArgs, TraceSummaryArgs};
pub use units::{ByteSize, CacheSize, KeepTime, MemorySize, TimeSpan, address};
pub use unpack::UnpackArgs;
pub use values::Peers;
pub use warm::{PinArgs, UnpinArgs, WarmArgs};
pub use web::WebArgs;

use crate::exit::EXIT_CODES;
use clap::{Arg, Args, Command, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use parking_lot::Mutex;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use torchfs_core::Client;
use torchfs_core::layout::Profile;
use torchfs_core::placement::FailureDomain;
use torchfs_core::policy::eviction::EvictionKind;
use torchfs_core::policy::prefetch::Prefetch;
use torchfs_objects::Access;
use torchfs_protocol::security::{Encryption, JoinToken};
use values::PATH_RULES;

/// A distributed file system for machine-learning training data.
///
/// `torchfs demo` demonstrates it. `torchfs up --data DIR` starts a cluster on this machine.
///
/// First steps: docs/guide/try.md
#[derive(Debug, Parser)]
#[command(name = "torchfs", version, after_help = format!("{PATH_RULES}\n\n{EXIT_CODES}"), disable_help_subcommand = true)]
pub struct Cli {
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub command: CliCommand,
}

impl Cli {
    /// Parses a command line, and notes the name of its command.
    pub fn from_words(words: Vec<OsString>) -> Result<Cli, clap::Error> {
        let matches = without_empty_variables(command_groups::grouped(Cli::command())).try_get_matches_from(words)?;
        let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut Cli::command()))?;
        cli.global.command = matches.subcommand_name().unwrap_or_default().to_owned();
        Ok(cli)
    }
}

/// The command line of this process, as one of `torchfs`.
pub fn own_words() -> Vec<OsString> {
    let words: Vec<_> = std::env::args_os().collect();
    translate_mount_helper(&words).unwrap_or(words)
}

/// Makes an empty environment variable count as unset, as templates of jobs often leave them.
fn without_empty_variables(command: Command) -> Command {
    let is_empty = |arg: &Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    command.mut_args(|arg| if is_empty(&arg) { arg.env(None) } else { arg }).mut_subcommands(without_empty_variables)
}

/// Flags of every command.
#[derive(Clone, Debug, Args)]
pub struct GlobalArgs {
    /// Metadata nodes of the cluster as HOST:PORT; one reachable node is enough [default: $TORCHFS_META, or
    /// the default cluster of `torchfs connect`]
    // Not clap's `env`: with it, the usage line of an error shows a flag that was not given.
    #[arg(long, value_name = "ADDR,...", value_delimiter = ',', global = true)]
    pub meta: Vec<String>,
    /// Show no progress bars, and only errors on stderr
    #[arg(long, short, global = true)]
    pub quiet: bool,
    /// Which connections are encrypted: remote (those between machines), always or never. Nodes decide; clients can only
    /// insist on `always`
    #[arg(long, value_name = "WHEN", default_value = "remote", hide_default_value = true, global = true)]
    pub encryption: Encryption,
    /// Log level for stderr: error, warn, info, debug, trace, or a filter as in RUST_LOG
    #[arg(long, value_name = "LEVEL", global = true)]
    pub log: Option<String>,
    /// The name of the command, for messages and for `torchfs status`
    #[arg(skip)]
    pub command: String,
    /// The credentials for the origins of lazy files
    #[arg(skip = BucketArgs::default().access())]
    pub origin_access: Access,
    /// The cache group from which the command reads, without serving it
    #[arg(skip)]
    pub read_group: Option<String>,
    /// The latest connection of the command, which stores what it has read from origins before the process ends
    #[arg(skip)]
    pub connected: Arc<Mutex<Option<Client>>>,
}

impl GlobalArgs {
    /// The value of `--encryption` for another process of this program.
    pub fn encryption_arg(&self) -> &'static str {
        match self.encryption {
            Encryption::Remote => "remote",
            Encryption::Always => "always",
            Encryption::Never => "never",
        }
    }
}

#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Run a whole cluster in this process until Ctrl-C
    #[command(arg(without_cluster()))]
    Up(UpArgs),
    /// Run a metadata node; or list, add, remove and back up metadata nodes
    Meta(MetaArgs),
    /// Run a storage node
    Store(StoreArgs),
    /// Mount the file system, or a bucket without a cluster
    Mount(MountArgs),
    /// Hold the descriptors of a mount for `torchfs mount --keeper` in another container
    #[command(hide = true, after_help = "Examples:\n  torchfs mount-keeper /run/shared/keeper")]
    MountKeeper { socket: PathBuf },
    /// Encode or decode a table of recorded reads for the Python package
    #[command(hide = true, after_help = "Examples:\n  torchfs read-table < request.json")]
    ReadTable,
    /// Unmount after all writes are committed; also cleans up after a killed mount
    #[command(arg(without_cluster()))]
    Umount(UmountArgs),
    /// Start, list and stop the agents that serve Python without a mount
    Agent(AgentArgs),
    /// Serve the subdirectories of a directory as buckets to S3 clients, such as aws, boto3 and polars
    S3(S3Args),
    /// List, store or delete writes that a mount or agent could not store
    Recover(RecoverArgs),
    /// Show statistics of a mount or agent: opens, cache hits and misses, requests and latencies
    #[command(arg(without_cluster()))]
    Stats(StatsArgs),
    /// Load files into the cache of a mount or agent before they are read, or check how many are there
    #[command(arg(without_cluster()))]
    Warm(WarmArgs),
    /// Keep files in the cache of a mount or agent until they are unpinned, or list pins
    #[command(arg(without_cluster()))]
    Pin(PinArgs),
    /// Remove pins
    #[command(arg(without_cluster()))]
    Unpin(UnpinArgs),
    /// Copy files and directories into TorchFS, from this machine or a URL
    Put(PutArgs),
    /// Copy files and directories out of TorchFS, to this machine or a bucket
    Get(GetArgs),
    /// Copy what has changed in a directory or bucket, into, out of or inside TorchFS. --delete makes both equal
    Sync(SyncArgs),
    /// Extract tar and zip archives, or decompress a tree of files
    Unpack(UnpackArgs),
    /// Import the objects of a bucket as files. With --lazy, names appear at once, and data is fetched on first read
    Import(ImportArgs),
    /// List directories
    Ls(LsArgs),
    /// Write files to stdout
    Cat(CatArgs),
    /// Show attributes of a path and where its content is stored
    Stat(StatArgs),
    /// Create directories
    Mkdir(MkdirArgs),
    /// Copy files and directories inside TorchFS, without moving or storing their data again
    Cp(CpArgs),
    /// Move or rename files and directories
    Mv(MvArgs),
    /// Remove files, or directories with -r
    Rm(RmArgs),
    /// List earlier versions of files, and what was deleted
    Versions(VersionsArgs),
    /// Restore deleted files and directories, or the version before a file was replaced
    Undelete(UndeleteArgs),
    /// Take a read-only snapshot of a directory without copying data; or list, compare, restore and remove snapshots
    Snapshot(SnapshotArgs),
    /// Show the total size of the files below a path
    Du(DuArgs),
    /// Show used and free space
    Df(DfArgs),
    /// Create links
    Ln(LnArgs),
    /// Change the mode of files and directories
    Chmod(ChmodArgs),
    /// Change the owner or group of files and directories
    Chown(ChownArgs),
    /// Show whether all files are readable and fully redundant, and the state of all nodes
    Status(StatusArgs),
    /// Serve a read-only web dashboard: health, nodes, space, clients, and the epochs of a mount or agent
    Web(WebArgs),
    /// List storage nodes, plan maintenance, and take nodes out of service
    Node(NodeArgs),
    /// Compare files with what storage nodes have, and explain what repairs them. Changes nothing
    Fsck(FsckArgs),
    /// Check files, restore their damaged and missing shards, and wait until they are fully redundant
    Repair(RepairArgs),
    /// Verify the checksums of all shards now, or show the progress
    Scrub(ScrubArgs),
    /// Spread shards over machines and storage nodes, or set how many may fail
    Rebalance(RebalanceArgs),
    /// Reclaim fragmented space, or move old files to a new erasure code
    Compact(CompactArgs),
    /// Create, list and revoke tokens, with which other machines join the cluster
    Token(TokenArgs),
    /// Get access to a cluster, choose the default cluster, or list the known ones
    #[command(arg(without_cluster()))]
    Connect(ConnectArgs),
    /// Show or change whether connections without TLS are accepted, or replace the certificate authority
    Tls(TlsArgs),
    /// Show or set the erasure coding of new files in a directory, how long deleted ones are kept, and write-back
    Policy(ProfileArgs),
    /// Limit the bytes and files of a directory, or list quotas and their usage
    Quota(QuotaArgs),
    /// Simulate cache policies without a cluster: hit rates and bytes read from storage
    #[command(arg(without_cluster()))]
    Sim(Box<SimArgs>),
    /// Record, summarize and replay the operations of a mount
    #[command(arg(without_cluster()))]
    Trace(TraceArgs),
    /// Demonstrate a cluster: read a dataset while nodes fail
    #[command(arg(without_cluster()))]
    Demo(DemoArgs),
    /// Print a shell completion script
    #[command(arg(without_cluster()))]
    Completions(CompletionsArgs),
}

/// A hidden `--meta` for commands that contact no cluster: accepted, as everywhere, but not in their help.
fn without_cluster() -> Arg {
    let global = GlobalArgs::augment_args(Command::default());
    let meta = global.get_arguments().find(|arg| arg.get_id() == "meta");
    meta.cloned().unwrap_or_default().hide(true)
}

impl CliCommand {
    /// Whether the command is a server, which logs more by default.
    pub fn is_server(&self) -> bool {
        match self {
            CliCommand::Up(_) | CliCommand::Store(_) | CliCommand::S3(_) => true,
            CliCommand::Meta(args) => args.action.is_none(),
            CliCommand::Agent(args) => matches!(args.action, Some(AgentAction::Run { .. })),
            _ => false,
        }
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs up --data /var/lib/torchfs
  torchfs up --data ./cluster --stores 8 --ec 6+2 --mount /mnt/torchfs
  torchfs up --data ./cluster --listen 10.0.0.1:7100   for several machines

DIR keeps the cluster: the same command starts it again with all files. A larger --stores adds storage nodes to it. They \
use any free ports, unless --port or --listen is given again.

These nodes start and stop together. To try the failure of one node, add a separate one with `torchfs store`, give it \
shards with `torchfs rebalance --wait`, and end its process.")]
pub struct UpArgs {
    /// Directory for all data of the cluster
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Number of metadata nodes [default: 3, or as in DIR]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    pub metas: Option<u16>,
    /// Number of storage nodes [default: 6, or as in DIR]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=200))]
    pub stores: Option<u16>,
    /// Address of this machine, IP:PORT, so that other machines can join. PORT is the first port, as with --port
    /// [default: 127.0.0.1:7100, or as in DIR]
    #[arg(long, value_name = "ADDR", conflicts_with = "port", value_parser = values::machine_address)]
    pub listen: Option<SocketAddr>,
    /// First of the consecutive ports of the nodes [default: 7100, or as in DIR]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// Data and parity shards of new files [default: 4+2, or as in DIR]
    #[arg(long, value_name = "K+M")]
    pub ec: Option<Profile>,
    /// Create the cluster without TLS: every machine that reaches a port can read and delete all files
    #[arg(long)]
    pub insecure: bool,
    /// Restore the shards of a storage node on other nodes after it was unresponsive for this long, like 10m or 2h
    #[arg(long, value_name = "TIME", default_value = "10m")]
    pub repair_after: TimeSpan,
    /// Also mount the file system on this directory
    #[arg(long, value_name = "DIR")]
    pub mount: Option<PathBuf>,
    /// Serve metrics for Prometheus at http://ADDR/metrics, and the probes /live and /ready
    /// (docs/operations/metrics.md)
    #[arg(long, value_name = "ADDR")]
    pub metrics: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs store --listen 0.0.0.0:7200 --advertise s1:7200 --data /srv/torchfs \\
      --join TOKEN --domain host=s1,rack=r1
  torchfs store --listen 127.0.0.1:7201 --data ./store --capacity 10G \\
      --meta 127.0.0.1:7100

Start one node on every machine with disks. Each node registers itself.")]
pub struct StoreArgs {
    /// Address to listen on, HOST:PORT
    #[arg(long, value_name = "ADDR")]
    pub listen: String,
    /// Address at which other machines reach this node, if it differs from --listen [default for 0.0.0.0: the address
    /// from which this machine reaches the metadata nodes]
    #[arg(long, value_name = "ADDR")]
    pub advertise: Option<String>,
    /// Data directory
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Maximum bytes to use, like 500GiB or 25% of the disk. Set it if several nodes share a disk: otherwise each counts
    /// all free space as its own [default: free space of the disk]
    #[arg(long, value_name = "SIZE", value_parser = CacheSize::of_disk)]
    pub capacity: Option<CacheSize>,
    /// Failure domain of the machine; the shards of a stripe are spread over machines and racks. Without
    /// host=, nodes that share a host name are one machine. Nodes that share an address always are
    #[arg(long, value_name = "host=H,rack=R", default_value = "", hide_default_value = true)]
    pub domain: FailureDomain,
    /// Join the cluster that printed this token (`torchfs token create store`). Needed at the first start only, and not
    /// on a machine where the same user administers the cluster
    ///
    /// Other users of this machine see arguments with ps(1), but not the environment variable.
    #[arg(long, value_name = "TOKEN", env = "TORCHFS_JOIN", hide_env_values = true)]
    pub join: Option<JoinToken>,
    /// Join the cluster at --meta without a token: FILE has the same secret as that of `torchfs meta --store-secret`
    #[arg(long, value_name = "FILE")]
    pub store_secret: Option<PathBuf>,
    /// Throughput of repair and verification of shards, in bytes read and written per second, like 100M. They use an eighth
    /// of it while clients are busy on the node
    #[arg(long, value_name = "SIZE", default_value = "100M")]
    pub background_rate: ByteSize,
    /// Start without the shards that the node at this address had. Required after its disk was replaced
    #[arg(long)]
    pub new: bool,
    /// Serve metrics for Prometheus at http://ADDR/metrics, and the probes /live and /ready
    /// (docs/operations/metrics.md)
    #[arg(long, value_name = "ADDR")]
    pub metrics: Option<String>,
}

#[derive(Debug, Args)]
#[command(
    override_usage = "torchfs mount [OPTIONS] <MOUNTPOINT>\n       torchfs mount [OPTIONS] <URL> <MOUNTPOINT>",
    after_help = "\
Examples:
  torchfs mount s3://bucket/train /mnt/train  needs no cluster
  torchfs mount /mnt/torchfs                  runs until Ctrl-C or umount
  torchfs mount --background /mnt/torchfs     returns when the mount is usable
  torchfs mount --cache-dir /nvme/cache --cache-size 200G /mnt/torchfs
  torchfs mount -o ro,noallow_other /mnt/torchfs
  torchfs mount --subdir /images /mnt/images  mounts only this directory
  torchfs mount -o remount,ro /mnt/torchfs    changes an existing mount
  torchfs mount --upgrade /mnt/torchfs        this program takes over the mount
  torchfs mount -o soft,timeo=30 /mnt/torchfs
  torchfs mount --cache-group job7 /mnt/torchfs
                                              on many machines: storage sends
                                              each file once for all of them

The mount of a URL is read-only, and shows the objects as they were listed when it started. Mount it again to see new \
ones; the cache keeps those that are unchanged (docs/mount/bucket-mounts.md).

Eviction policies, by the file that is evicted first:
  fifo        the oldest in the cache
  filo        the newest in the cache
  lru         the least recently opened
  lfu         the least frequently opened
  schedule    the one that announced orders need last; without an order as lru

Prefetch policies, by the files that are fetched before they are opened:
  none        no files
  schedule    files of announced orders (docs/mount/schedule.md)
  sequential  announced files, else the next files in directory order
  history     announced files, else the next files of a repeating order
  auto        announced files, else as history, else as sequential

Mount options for -o, as in fstab(5):
  ro                       read-only, fastest for datasets: the kernel keeps
                           files in memory until another machine changes them
  rw                       writable (default)
  allow_other              other users may use the mount (default for root,
                           except with a URL)
  noallow_other            only the user who mounts may use it
  cache_dir=DIR, cache_size=SIZE, eviction=POLICY, prefetch=POLICY,
  memory=SIZE, metrics=ADDR, cache_group=NAME, group_size=SIZE,
  group_listen=ADDR
                           like the flags of these names
  read_buffers=SIZE        memory for the readahead of all files
                           (default: a share of --memory, at most 256M)
  exec, noexec             allow (default) or forbid running programs
  remount                  change ro, rw, exec and noexec of an existing mount
  commit=SECONDS           how often data appended to open files is committed
                           (default 5; 0: only by close and fsync)
  local_lock=all           locks are local to this machine and cost no requests
  hide_snapshots           hide snapshots from directory listings
  instance_credentials     read lazily imported files with the role of this
                           cloud machine
  endpoint=URL, region=NAME, aws_profile=NAME, azure_account=NAME, anonymous
                           like the flags of these names
  exclude=PATTERN          with a URL: leave out matching objects, with the
                           rules of .gitignore. Can be repeated
  nofill                   do not store lazily imported files in the cluster
                           when they are read; also with TORCHFS_FILL=0
  hard                     wait while the cluster does not respond (default)
  soft                     return errors after timeo instead
  timeo=SECONDS            time limit of soft (default 60)
  umount_timeo=SECONDS     how long an unmount waits for the cluster
                           (default and maximum 60)
  restarts=N               give up after N servers in a row that serve for less
                           than a second (default 5; 0: one process, no
                           restarts)

If the server of the mount crashes or is killed, programs pause and resume when it has restarted.

While the cluster does not respond, programs that use the mount wait. They continue when it is back. Cached files \
remain readable. Ctrl-C and kill end a waiting program. The cluster may also be down when the mount starts.

Through mount(8) and fstab(5), if /sbin/mount.fuse.torchfs links to torchfs:
  mount -t fuse.torchfs -o ro,cache_size=200G a:7100,b:7100,c:7100 /mnt/torchfs
  mount -t fuse.torchfs a:7100,b:7100,c:7100:/images /mnt/images
  mount -t fuse.torchfs -o region=eu-west-1 s3://datasets/train /mnt/train"
)]
pub struct MountArgs {
    /// An existing directory; or before that, the objects to mount without a cluster: s3://, gs://, az://, hf://,
    /// https:// or urls://FILE
    #[arg(value_name = "MOUNTPOINT")]
    pub first: OsString,
    #[arg(value_name = "MOUNTPOINT", hide = true, conflicts_with_all = ["subdir", "upgrade"])]
    pub second: Option<OsString>,
    /// Mount this directory of the file system instead of its root
    #[arg(long, value_name = "PATH", value_parser = values::remote_path())]
    pub subdir: Option<RemotePath>,
    /// Directory for cached files [default: below $TORCHFS_CACHE_DIR, else below /var/cache/torchfs for root and
    /// ~/.cache/torchfs for others]. Mounts that share it copy files from each other; each has its own size limit
    #[arg(long, value_name = "DIR")]
    pub cache_dir: Option<PathBuf>,
    /// Maximum total size of cached files, like 200G or 25% of the disk. On the disk, each file takes up to 4 KiB more.
    /// 5 % of the disk, but at most 1 GiB, always stays free
    #[arg(long, value_name = "SIZE", env = "TORCHFS_CACHE_SIZE", default_value = "10GiB")]
    pub cache_size: CacheSize,
    /// Memory for all buffers and caches, like 2G; at least 256M. A small budget slows reads and writes. It excludes
    /// announced orders and the cache index (docs/reference/limits.md) [default: a quarter of the cgroup's limit or the
    /// machine's memory]
    #[arg(long, value_name = "SIZE", env = "TORCHFS_MEMORY")]
    pub memory: Option<MemorySize>,
    #[command(flatten)]
    pub group: GroupArgs,
    /// Eviction policy: which files a full cache evicts first; see the list below
    #[arg(long, value_name = "POLICY", default_value_t = EvictionKind::Schedule)]
    pub eviction: EvictionKind,
    /// Prefetch policy: which files are fetched before they are opened; see the list below
    #[arg(long, value_name = "POLICY", default_value_t = Prefetch::Auto)]
    pub prefetch: Prefetch,
    /// Serve metrics for Prometheus at http://ADDR/metrics, and the probes /live and /ready
    /// (docs/operations/metrics.md)
    #[arg(long, value_name = "ADDR")]
    pub metrics: Option<String>,
    /// Mount options, separated by commas; see the list below
    #[arg(short, value_name = "OPT,...", value_delimiter = ',')]
    pub options: Vec<MountOption>,
    /// Run in the background. The command returns when the mount is usable, or after 5 s if the cluster does not
    /// respond. A bucket is listed first
    #[arg(long)]
    pub background: bool,
    /// Replace the program that serves an existing mount by this one, under running jobs. Its options stay
    /// (docs/mount/restarts.md)
    #[arg(long, conflicts_with_all = ["background", "options", "subdir", "cache_dir", "metrics", "eviction", "prefetch"])]
    pub upgrade: bool,
    /// The socket of a `torchfs mount-keeper`, whose mount this process continues if it has one.
    #[arg(long, hide = true, value_name = "SOCKET", conflicts_with = "background")]
    pub keeper: Option<PathBuf>,
    /// Check the options without mounting, as `mount -f` asks of its helpers.
    #[arg(long, hide = true)]
    pub fake: bool,
    /// This process serves a background mount and reports the result to its parent on stdout.
    #[arg(long, hide = true, conflicts_with = "background")]
    pub serve_background: bool,
    #[command(flatten)]
    pub bucket: BucketArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs umount /mnt/torchfs            returns when all writes are committed
  torchfs umount --lazy /mnt/torchfs     for a mount that is in use or hangs

If the cluster does not respond for 60 s, uncommitted writes stay on this machine. `torchfs recover` stores them later.

The command also cleans up after a mount whose process was killed (\"Transport endpoint is not connected\"). `torchfs \
mount` on the same directory does that, too.")]
pub struct UmountArgs {
    /// Detach a mount that is in use; it ends when the last program closes its files
    #[arg(short, long)]
    pub lazy: bool,
    /// Directories to unmount
    #[arg(required = true, value_name = "MOUNTPOINT")]
    pub mountpoints: Vec<PathBuf>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs recover                            list all unsaved writes
  torchfs recover put 3f9a0c12               store them at their original path
  torchfs recover put 3f9a0c12 /rescued.ckpt store them at another path
  torchfs recover put --append 3f9a0c12      append to the current file
  torchfs recover drop 3f9a0c12              delete
  torchfs recover --cache-dir /nvme/cache    for a mount with this --cache-dir

When close(2) or fsync(2) fails, for example because too few nodes are up, the file keeps its previous content. The \
unsaved writes stay in the cache directory of the mount. They may take as much space as the cache; beyond that, the \
oldest are deleted. Full stripes of large files that were already sent stay on the storage nodes for a day.

The list shows the current path of each file if the cluster is reachable. Otherwise `find /mnt/torchfs -inum N` \
finds it later.

If the file has changed since, its unsaved writes can only be appended (--append) or stored as a new file. A new file \
has zeros where the previous content is missing.

In a directory with write-back, a mount or agent queues changes. If the cluster refuses them, those of a job are one \
entry here. `put ID` replays its changes in place, up to one that would replace a file that was stored later; the \
next run continues there. `put ID /DIR` stores its files below /DIR, in subdirectories directory-INODE. The queue of \
a killed process is listed as lost, and can only be dropped. Until the entry is gone, that mount or agent refuses \
the changes of the job and in its directories, and so does the next one with its cache directory.")]
pub struct RecoverArgs {
    /// Cache directory of the mount [default: those of all running mounts and agents, and all below /var/cache/torchfs
    /// or ~/.cache/torchfs, and the default ones below $TORCHFS_CACHE_DIR]
    #[arg(long, value_name = "DIR", global = true)]
    pub cache_dir: Option<PathBuf>,
    #[command(subcommand)]
    pub action: Option<RecoverAction>,
}

#[derive(Debug, Subcommand)]
pub enum RecoverAction {
    /// List unsaved writes
    List {
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
    /// Store unsaved writes in TorchFS, then delete them here
    Put {
        /// Append to the file, even if it has a newer version, or to PATH
        #[arg(long)]
        append: bool,
        #[arg(value_name = "ID")]
        id: String,
        /// Target path; a directory for queued changes [default: the original path]
        path: Option<OsString>,
    },
    /// Delete unsaved writes
    Drop {
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs stats                         the only mount on this machine
  torchfs stats /mnt/torchfs --watch    current activity, a line per second
  torchfs stats /mnt/torchfs --json | jq .cache
  torchfs stats --epochs                the bottleneck, and cache hits per epoch
  torchfs stats torchfs://              the agent that Python uses

Programs can read the same JSON from MOUNTPOINT/.torchfs/stats. Counters start at zero when the file system is \
mounted, and when its server is restarted.

A read is a hit if it did not wait for storage. Reads that the kernel serves from its page cache are not counted.

Some columns of --epochs:
  epoch       number of the announced order (docs/mount/schedule.md); in
              brackets: no order was announced, and files were read again
  reads       files and announced byte ranges that were read
  late        reads whose bytes were still being fetched
  unnamed     reads that the job did not announce; not prefetched
  wasted      files that were prefetched, but evicted before being opened
  received    bytes from storage nodes on the network, with protocol overhead
  took        time from the first read to the last
  from group  bytes from a cache group (docs/operations/cache-groups.md)")]
pub struct StatsArgs {
    /// A mountpoint or a path below it, or torchfs:// for the agent [default: the only mount, else the agent]
    #[arg(value_name = "PATH")]
    pub path: Option<PathBuf>,
    /// Print a line of current activity every SECONDS until Ctrl-C
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, default_missing_value = "1")]
    #[arg(value_parser = units::watch_seconds)]
    pub watch: Option<u64>,
    /// Show cache hits and waiting time of the latest epochs, also of an agent that has ended
    #[arg(long, conflicts_with = "watch")]
    pub epochs: bool,
    /// Print a JSON object; with --watch, one per line
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs policy get /datasets
  torchfs policy set /datasets --ec 8+3
  torchfs policy set /checkpoints --keep-deleted 7d
  torchfs policy set /scratch --keep-deleted 0
  torchfs policy set /scratch --write-back
  torchfs policy set /scratch/results --write-back=off

A policy applies to files written or deleted from then on, in the directory and below it.")]
pub struct ProfileArgs {
    #[command(subcommand)]
    pub action: PolicyAction,
}

#[derive(Debug, Subcommand)]
pub enum PolicyAction {
    /// Show the policy of a directory
    Get {
        #[arg(value_name = "PATH")]
        path: OsString,
    },
    /// Set the policy of a directory
    #[command(group(clap::ArgGroup::new("policy").required(true).multiple(true)))]
    Set {
        #[arg(value_name = "PATH")]
        path: OsString,
        /// Data and parity shards of new files
        #[arg(long, value_name = "K+M", group = "policy")]
        ec: Option<Profile>,
        /// How long deleted and replaced files can be restored, like 30m, 12h or 7d; 0: not at all; inherit: as in the
        /// parent directory
        #[arg(long, value_name = "TIME", group = "policy")]
        keep_deleted: Option<KeepTime>,
        /// Makes small writes on mounts much faster: close(2) returns before the cluster has the file. If that machine
        /// crashes, its last second of changes is lost, unless fsync(2) came after them
        #[arg(long, value_name = "SWITCH", group = "policy", num_args = 0..=1, default_missing_value = "on", require_equals = true)]
        write_back: Option<PolicySwitch>,
        /// The value of --write-back after a space. The option cannot take it, because PATH may follow it too
        #[arg(value_name = "SWITCH", hide = true, requires = "write_back")]
        separate_switch: Option<PolicySwitch>,
    },
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum PolicySwitch {
    #[value(aliases = ["true", "yes"])]
    On,
    #[value(aliases = ["false", "no"])]
    Off,
    /// As in the parent directory
    Inherit,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs demo                     generates 2,000 images
  torchfs demo ~/datasets/cifar    reads your own files, without changing them

All data is kept in a temporary directory below TMPDIR and deleted at the end.")]
pub struct DemoArgs {
    /// A dataset [default: a generated tree of labelled images]
    pub dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  torchfs completions bash > /etc/bash_completion.d/torchfs")]
pub struct CompletionsArgs {
    pub shell: Shell,
}

#[cfg(test)]
#[path = "args_test.rs"]
mod tests;
