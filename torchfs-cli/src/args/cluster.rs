//! Arguments of the commands about the state of a cluster: `status`, `node`, `fsck`, `repair`, `scrub`,
//! `rebalance` and `compact`.

use super::units::{ByteSize, TimeSpan};
use clap::{Args, Subcommand};
use std::ffi::OsString;
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs status
  torchfs status --files              also list the affected files
  torchfs status --watch              repeat it every two seconds
  torchfs status --json | jq .verdict

The first line shows whether all files are safe:
  HEALTHY     exit code 0: every file is readable and fully redundant
  AT RISK     exit code 11: redundancy is missing, or damage is being repaired
  UNREADABLE  exit code 6: too few nodes are up; no data is lost
              exit code 7: data loss; some content cannot be restored
It also shows how many nodes, machines or racks may fail, judged by where the shards are. Nodes that share an \
address, a host name or a host= label are one machine.

Columns for machines, if there are several:
  machine   its name, for `torchfs node check` and `torchfs node hold`
  rack      its labels above the host
  nodes up  its storage nodes that run
  used      bytes of their shards
  capacity  bytes that their shards may use

Columns for metadata nodes:
  meta      number of the node, as in `torchfs meta ls`
  address   where clients and other nodes reach it
  state     leader, follower  in service
            joining           its directory was lost or copied; it catches up,
                              then votes
            outdated          runs an older release and takes no part
            down              does not respond
  version   release of its program; ? if it is down or does not report it
  disk      used part of the disk with its data directory
  clock     clock skew against most metadata nodes, if above one second

Columns for storage nodes; of more than 32, only those that are not up:
  store     number of the node, as in `torchfs node ls`
  address   where clients and other nodes reach it
  state     up, DOWN, or draining: its shards move to other nodes
  version   release of its program; ? if it is down or does not report it
  machine   nodes on one machine fail together; ? if unknown
  domain    failure domain of the machine (`torchfs store --domain`)
  used      bytes of its shards
  capacity  bytes that its shards may use
  shards    number of its shards
  busy      requests in flight

Columns for clients that are connected now, at most 20 of them:
  client                 name of the machine
  token                  name or id of the token with which it has connected
  user                   name or number of its user, as the client reports it
  mountpoint or program  directory of a mount, or name of another program
  since                  when it was started, in UTC
  version                release of its program
  unfinished writes      files and queued changes that are not committed yet

The ten busiest clients follow, with their requests to the leader and their bytes from and to storage nodes, each per second.

The last lines show the latest backup, the first expiry of a certificate, \
the number and size of all files, the bytes that they use on storage nodes with redundancy, deleted \
data that still uses space, and the number of stripes. A stripe is a part of a file, or many small files together.")]
pub struct StatusArgs {
    /// List files that are lost, unavailable or degraded. Reads the whole directory tree
    #[arg(long)]
    pub files: bool,
    /// Repeat the output every SECONDS until Ctrl-C
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, default_missing_value = "2")]
    #[arg(value_parser = super::units::watch_seconds, conflicts_with = "files")]
    pub watch: Option<u64>,
    /// Print a JSON object; with --watch, one per line
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs node ls              list the storage nodes
  torchfs node check gpu7      may this machine stop now?
  torchfs node hold gpu7 2h    delay the repair of its shards for two hours
  torchfs node drain 3         move all shards of node 3 to other nodes
  torchfs node drain 3 --wait  the same, and wait until node 3 has none
  torchfs node rm 3            remove node 3, which no longer runs

To take a node out of service: drain it, stop its process, remove it. The nodes of `torchfs up` share one process; \
`torchfs up --help` says how to try a failure there.

If a node fails, do nothing: after ten minutes its shards are restored on other nodes. Remove it if it will not return.

States of a storage node:
  up        in service
  draining  its shards move to other nodes, and it gets no new ones
  down      does not respond")]
pub struct NodeArgs {
    #[command(subcommand)]
    pub action: NodeAction,
}

#[derive(Debug, Subcommand)]
pub enum NodeAction {
    /// List the storage nodes with their numbers
    Ls {
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
    /// Check whether all files stay readable if a machine stops now. The exit code is 0 if so, and otherwise 11
    Check {
        /// Name or address of a machine, rack=NAME, or the number of a storage node
        #[arg(value_name = "MACHINE")]
        name: String,
        /// Print a JSON object
        #[arg(long)]
        json: bool,
    },
    /// Delay repair while a machine is down for maintenance
    Hold {
        /// Name or address of a machine, rack=NAME, or the number of a storage node
        #[arg(value_name = "MACHINE")]
        name: String,
        /// For how long from now on, like 30m or 2h; at most 30d
        #[arg(value_name = "TIME", required_unless_present = "cancel")]
        time: Option<TimeSpan>,
        /// End the hold
        #[arg(long, conflicts_with = "time")]
        cancel: bool,
    },
    /// Move all shards of a storage node to other nodes, so that it can be removed
    Drain {
        /// Number of the node, as `torchfs node ls` shows it
        #[arg(value_name = "N")]
        node: u32,
        /// Use the node again. Shards that have moved stay where they are
        #[arg(long, conflicts_with = "wait")]
        cancel: bool,
        /// Wait until files need no shard of the node
        #[arg(long)]
        wait: bool,
    },
    /// Remove a storage node that is down and will not return. Its shards are restored on other nodes at once. Refused if
    /// files would be lost
    Rm {
        /// Number of the node, as `torchfs node ls` shows it
        #[arg(value_name = "N")]
        node: u32,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs fsck                     check all files
  torchfs fsck /data               check the files below a directory
  torchfs fsck --read-data /data   also read and verify their content
  torchfs fsck --metadata-dir DIR  check the metadata of a stopped metadata node

Lists the shards on all storage nodes, and compares them with those that the metadata names. Lists each file \
with missing, damaged or misplaced shards, how many more node failures it tolerates, and what repairs it. Without \
PATH, it also counts the shards that no file needs.

The exit code is that of `torchfs status`:
  0   all checked files are readable and fully redundant
  11  all are readable, but redundancy is missing
  6   some cannot be read until more storage nodes respond
  7   some have lost content")]
pub struct FsckArgs {
    /// File, or directory with all files below it [default: all files]
    #[arg(value_name = "PATH")]
    pub path: Option<OsString>,
    /// Read all shards and verify them, and check the objects of lazy files at their origins. Takes as long as reading
    /// the files
    #[arg(long)]
    pub read_data: bool,
    /// Print a line of JSON for each affected file, and one for the totals
    #[arg(long)]
    pub json: bool,
    /// Only check that the records in the data directory of a stopped metadata node are consistent. It sorts them in
    /// temporary files there
    #[arg(long, value_name = "DIR", conflicts_with_all = ["path", "read_data", "json"])]
    pub metadata_dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs repair /data/train.tar
  torchfs repair /                     check and repair all files
  torchfs repair --rate 400M           let the cluster repair faster
  torchfs repair --default-rate

Reads all shards of the files from the storage nodes. Damaged and missing ones are restored at once, also those on \
nodes that are down. The command returns when the files are fully redundant, and lists files that cannot be repaired.

The cluster also repairs automatically: it restores known damage at once, and the shards of an unresponsive node \
after ten minutes.")]
pub struct RepairArgs {
    /// Files, or directories with all files below them
    #[arg(required_unless_present_any = ["rate", "default_rate"], value_name = "PATH")]
    pub paths: Vec<OsString>,
    /// From now on, each storage node restores or moves this much per second, also while clients keep it busy
    #[arg(long, value_name = "SIZE", value_parser = per_second, conflicts_with_all = ["paths", "default_rate"])]
    pub rate: Option<ByteSize>,
    /// Return to the --background-rate of each storage node
    #[arg(long, conflicts_with = "paths")]
    pub default_rate: bool,
}

fn per_second(text: &str) -> Result<ByteSize, String> {
    text.strip_suffix("/s").unwrap_or(text).parse()
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs scrub                  show the progress of all storage nodes
  torchfs scrub --now            start on all storage nodes
  torchfs scrub --now --node 3   start on one node, for example after an error
                                 of its disk

Storage nodes verify each shard every four weeks without this command. --now verifies all shards of a node in one pass, \
at the rate that `torchfs store --background-rate` sets. Damaged shards are restored at once. The pass ends early if the \
node is restarted.

The parity of a stripe is checked only if all its nodes are up. The logs of the nodes count the other stripes, \
and the column `bad` does not.")]
pub struct ScrubArgs {
    /// Start to verify all shards now, and return
    #[arg(long, conflicts_with = "status")]
    pub now: bool,
    /// Show the progress (default)
    #[arg(long)]
    pub status: bool,
    /// Only this storage node, with its number as in `torchfs node ls`
    #[arg(long, value_name = "N")]
    pub node: Option<u32>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs rebalance                        after new storage nodes or machines
  torchfs rebalance --tolerate-machines 1  use more of machines of unequal size
  torchfs rebalance --cancel

It moves shards until all stripes have the tolerance of the cluster, and all nodes are as equally full as that permits. \
Without it, emptier nodes get more of the new files, and only crowded stripes are spread. Repair comes first, and \
`torchfs repair --rate` sets the rate.

The tolerance is the number of machines, or of racks, whose failure files are spread to survive. It rises by itself with \
new hardware if that costs little space. It falls by itself only after a removal, if the next new nodes cannot restore \
it at little cost, and never below what you have set. `torchfs status` shows it, and the free space with another one.")]
pub struct RebalanceArgs {
    /// Stop moving shards
    #[arg(long)]
    pub cancel: bool,
    /// Wait until all shards have moved
    #[arg(long, conflicts_with = "cancel")]
    pub wait: bool,
    /// First set how many machines may fail
    #[arg(long, value_name = "N", conflicts_with = "cancel")]
    pub tolerate_machines: Option<u8>,
    /// First set how many racks may fail
    #[arg(long, value_name = "N", conflicts_with = "cancel")]
    pub tolerate_racks: Option<u8>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs compact /runs
  torchfs compact --dry-run /  show how much space it would free
  torchfs compact --recode /   after `torchfs policy set / --ec 4+2`

A small file that was written by itself takes up to three times its size, and 1.6 times its size together with others. \
They are then also read faster. Files from `torchfs put -r` are stored together already, but their space is only freed \
when all files that are stored together are deleted, or when this command has moved the remaining ones. Contents and \
modification times stay, and files can be used meanwhile. Caches stay valid. The space is free after ten \
minutes. If the metadata was backed up, it is free after the next backup.

Large files are compacted too, when parts of them were overwritten or truncated.

A mount with write access or a metadata node does the same once a day, slowly. A full cluster has a reserve for it.")]
pub struct CompactArgs {
    /// Directories with all files below them
    #[arg(required = true, value_name = "DIR")]
    pub paths: Vec<OsString>,
    /// Only show the space before and after
    #[arg(long)]
    pub dry_run: bool,
    /// Instead, move the files and their snapshots to the erasure code that their directory has now. After an
    /// interruption, the same command resumes
    #[arg(long)]
    pub recode: bool,
}
