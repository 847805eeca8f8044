//! Arguments of `torchfs meta`: the flags of a metadata node, and the commands that administer all of them.

use super::TimeSpan;
use super::values;
use super::values::Peers;
use clap::builder::TypedValueParser;
use clap::{Args, Subcommand};
use std::path::PathBuf;
use torchfs_core::MetaId;
use torchfs_core::layout::Profile;
use torchfs_meta::MetaSettings;
use torchfs_protocol::meta::FORMAT_LEVEL;
use torchfs_protocol::security::JoinToken;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_help = "\
Example, on host a. It prints the lines for b and c, with a token:
  torchfs meta --id 1 --listen 0.0.0.0:7100 --data /var/lib/torchfs-meta \\
      --peers 1=a:7100,2=b:7100,3=c:7100

With secrets instead of tokens, the same line on hosts a, b and c:
  torchfs meta --id auto --listen 0.0.0.0:7100 --data /var/lib/torchfs-meta \\
      --peers 1=a:7100,2=b:7100,3=c:7100 \\
      --admin-secret admin.secret --store-secret store.secret

A new cluster forms once all its metadata nodes are up at the same time. After that, a quorum (more than half) is enough.

Examples for a running cluster:
  torchfs meta ls
  torchfs meta add d:7100                    prints the line to run on host d
  torchfs meta remove 2
  torchfs meta backup /backup/torchfs-meta

If DIR is lost, start the node with the same --id and an empty DIR or a backup of it. The node catches up before it \
votes. So does a node whose DIR was copied from elsewhere. Two copies of one DIR cannot run at the same time.")]
pub struct MetaArgs {
    #[command(subcommand)]
    pub action: Option<MetaAction>,
    #[command(flatten)]
    pub node: Option<MetaNodeArgs>,
}

#[derive(Debug, Subcommand)]
pub enum MetaAction {
    /// List the metadata nodes
    Ls {
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
    /// Add a metadata node, and print the command that starts it. It votes when it has caught up
    #[command(after_help = "\
Example:
  torchfs meta add 10.0.0.4:7100")]
    Add {
        /// Address at which the other nodes will reach it, HOST:PORT
        #[arg(value_name = "ADDR")]
        addr: String,
    },
    /// Remove a metadata node, running or not. Refused if too few nodes would be left to form a quorum
    #[command(alias = "rm")]
    Remove {
        /// Its number, as `torchfs meta ls` shows it
        #[arg(value_name = "N")]
        node: u64,
    },
    /// Save all metadata of the running cluster to a file. FILE is a secret: it contains the cluster's keys
    #[command(after_help = "\
FILE appears when it is complete. It replaces any existing file. It does not contain the content of files, which the \
storage nodes keep.")]
    Backup {
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Create the data directory of a new metadata cluster from a backup, after all metadata nodes were lost
    #[command(after_help = "\
Example:
  torchfs meta restore /backup/torchfs-meta /var/lib/torchfs/meta

It prints the command that starts the node. Then `torchfs meta add` adds more nodes. Storage nodes delete nothing \
until `torchfs meta confirm-restore`. Earlier tokens work once all of the storage nodes run, which know the \
revoked ones.")]
    Restore {
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// An empty directory
        #[arg(value_name = "DATA_DIR")]
        data: PathBuf,
    },
    /// Let storage nodes delete shards again after a restore. Files that were stored after the backup are then lost,
    /// and tokens that `torchfs token ls` does not show give no access any more
    ConfirmRestore,
}

/// The flags of a metadata node.
#[derive(Clone, Debug, Args)]
pub struct MetaNodeArgs {
    /// Number of this node, as in --peers. `auto` takes the entry whose host has this machine's name before its first dot
    #[arg(long, value_name = "N|auto", value_parser = id_choice)]
    pub id: MetaIdChoice,
    /// Address to listen on, HOST:PORT
    #[arg(long, value_name = "ADDR")]
    pub listen: String,
    /// All metadata nodes of a new cluster, this one included, with the addresses they use among each other. Later,
    /// only the addresses matter, and they can be omitted
    #[arg(long, value_name = "1=ADDR,2=ADDR,...", value_parser = values::peers)]
    pub peers: Option<Peers>,
    /// Data directory
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Data and parity shards of new files; used only when the cluster is created
    #[arg(long, value_name = "K+M", default_value_t = Profile::DEFAULT)]
    pub ec: Profile,
    /// Get the cluster's keys from another metadata node. The first node prints the token, or `torchfs token create meta`
    ///
    /// Other users of this machine see arguments with ps(1), but not the environment variable.
    #[arg(long, value_name = "TOKEN", env = "TORCHFS_JOIN", hide_env_values = true)]
    pub join: Option<JoinToken>,
    /// Admit metadata nodes and administrators that know the secret in FILE, which has at least 32 characters. A new
    /// node joins with it. Its owner can do anything in the cluster
    #[arg(long, value_name = "FILE", conflicts_with = "insecure")]
    pub admin_secret: Option<PathBuf>,
    /// Admit storage nodes that know the secret in FILE, which has at least 32 characters
    #[arg(long, value_name = "FILE", conflicts_with = "insecure")]
    pub store_secret: Option<PathBuf>,
    /// Create the cluster without TLS: every machine that reaches a port can read and delete all files
    #[arg(long, conflicts_with = "join")]
    pub insecure: bool,
    /// Continue from the longest log if too few metadata nodes have an intact DIR; changes that only lost data held are
    /// gone
    #[arg(long)]
    pub accept_damage: bool,
    /// Restore the shards of a storage node on other nodes after it was unresponsive for this long, like 10m or 2h. Set
    /// it to the same time on all metadata nodes
    #[arg(long, value_name = "TIME", default_value = "10m")]
    pub repair_after: TimeSpan,
    /// Use no later format than this one, 13 or more; 13 allows a rollback to 0.7 (docs/operations/upgrading.md)
    #[arg(long, value_name = "N", default_value_t = FORMAT_LEVEL)]
    #[arg(value_parser = clap::value_parser!(u32).try_map(MetaSettings::checked_format_level))]
    pub format_level: u32,
    /// Serve metrics for Prometheus at http://ADDR/metrics, and the probes /live and /ready
    /// (docs/operations/metrics.md)
    #[arg(long, value_name = "ADDR")]
    pub metrics: Option<String>,
}

/// The value of `--id`.
#[derive(Clone, Copy, Debug)]
pub enum MetaIdChoice {
    Given(MetaId),
    /// That of this machine in `--peers`.
    Auto,
}

fn id_choice(text: &str) -> Result<MetaIdChoice, &'static str> {
    match text.parse::<u64>() {
        Ok(id @ 1..) => Ok(MetaIdChoice::Given(MetaId(id))),
        _ if text == "auto" => Ok(MetaIdChoice::Auto),
        _ => Err("write a number from 1 on, or auto"),
    }
}

impl MetaNodeArgs {
    /// The id of this node.
    pub fn own_id(&self) -> Result<MetaId, String> {
        match (self.id, &self.peers) {
            (MetaIdChoice::Given(id), _) => Ok(id),
            (MetaIdChoice::Auto, None) => Err("--id auto needs --peers".to_owned()),
            (MetaIdChoice::Auto, Some(peers)) => match std::fs::read_to_string("/proc/sys/kernel/hostname") {
                Ok(host) => id_of_host(peers, host.trim()),
                Err(error) => Err(format!("--id auto: cannot read the name of this machine: {error}")),
            },
        }
    }
}

/// Finds the entry whose host has the same first label.
fn id_of_host(peers: &Peers, host: &str) -> Result<MetaId, String> {
    let label = |name: &str| name.split(['.', ':']).next().unwrap_or_default().to_ascii_lowercase();
    let own = label(host);
    let found: Vec<MetaId> = peers.iter().filter(|(_, addr)| label(addr) == own).map(|(id, _)| *id).collect();
    let entries = match found[..] {
        [id] => return Ok(id),
        [] => "no entry",
        _ => "more than one entry",
    };
    let own = crate::output::printable(own.as_bytes());
    Err(format!("--id auto: {entries} of --peers has the name of this machine, '{own}'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_is_that_of_the_one_entry_with_the_name_of_the_machine() {
        let peers =
            values::peers("1=m-1.fs.svc:7100,2=m-10.fs.svc:7100,3=Plain:7100,4=two.a:1,5=two.b:1").expect("valid");
        for (host, id) in [("m-1", 1), ("m-10", 2), ("m-10.other", 2), ("plain", 3)] {
            assert_eq!(id_of_host(&peers, host), Ok(MetaId(id)), "{host}");
        }
        for (host, cause) in [("m", "no entry"), ("fs", "no entry"), ("two", "more than one")] {
            let error = id_of_host(&peers, host).expect_err(host);
            assert!(error.contains(cause) && error.contains(&format!("'{host}'")), "{error}");
        }
    }
}
