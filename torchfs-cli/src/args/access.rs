//! Arguments of `torchfs token`, `torchfs connect` and `torchfs tls`.

use super::{address, units};
use clap::{Args, Subcommand};
use std::ffi::OsString;
use std::io::{BufRead, Read};
use std::path::PathBuf;
use std::str::FromStr;
use torchfs_core::admin::{TOKEN_NAME_CHARS_MAX, token_id_in};
use torchfs_protocol::security::JoinToken;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs token create store              for one new storage node:
                                          torchfs store --join TOKEN ...
  torchfs token create client --days 7    for any number of machines:
                                          torchfs connect TOKEN
  torchfs token create client --read-only
  torchfs token create client --name vision --write /vision --read /datasets
                                          for these two directories only
  torchfs token revoke 1a2b3c4d
  torchfs token revoke vision

A token is a secret: it gives access to the cluster.

With --write or --read, a token has a scope: its clients can use only these directories, with everything below them. The \
nearest one above a file counts. docs/operations/security.md has all rules.")]
pub struct TokenArgs {
    #[command(subcommand)]
    pub action: TokenAction,
}

#[derive(Debug, Subcommand)]
pub enum TokenAction {
    /// Print a new token, with which another machine joins the cluster
    Create(TokenCreateArgs),
    /// List tokens with their names and scopes, and how often they were used. Storage nodes that joined without one have a
    /// token of their own
    Ls {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Revoke the access of all machines that used a token. They lose it within a minute
    Revoke {
        /// The first part of the token, as `torchfs token ls` shows it; the whole token; or a name that one token has
        #[arg(value_name = "ID|NAME", value_parser = id_or_name)]
        token: String,
    },
}

/// Accepts the id or the name of a token. The error does not repeat the text, which may be a secret.
fn id_or_name(text: &str) -> Result<String, &'static str> {
    let is_possible = token_id_in(text).is_some() || (1..=TOKEN_NAME_CHARS_MAX).contains(&text.chars().count());
    is_possible.then(|| text.to_owned()).ok_or("this is neither a token id, like 1a2b3c4d, nor a name")
}

#[derive(Debug, Args)]
pub struct TokenCreateArgs {
    /// Role of the other machine
    #[arg(value_enum, value_name = "ROLE")]
    pub role: TokenRole,
    /// A name that `torchfs status` and `torchfs token ls` show, with up to 64 characters
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Let clients read files only
    #[arg(long)]
    pub read_only: bool,
    /// Limit clients to some directories, and let them read and change this one. Can be repeated
    #[arg(long, value_name = "PATH", conflicts_with = "read_only")]
    pub write: Vec<OsString>,
    /// Limit clients to some directories, and let them read this one. Can be repeated
    #[arg(long, value_name = "PATH")]
    pub read: Vec<OsString>,
    /// Days until the token expires. Machines that used it keep their access
    #[arg(long, value_name = "DAYS", default_value_t = 30, value_parser = units::token_days)]
    pub days: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum TokenRole {
    /// A storage node. The token works once
    Store,
    /// A metadata node that replaces a lost one. The token works once
    Meta,
    /// A client: commands, mounts and programs. The token works until it expires
    Client,
    /// Another administrator. The token works once
    Admin,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs connect TOKEN                 get access to the cluster of the token
  torchfs connect - < FILE              the same, with the token in a file
  torchfs connect 10.0.0.1:7100,10.0.0.2:7100
                                        use this cluster, which the user can
                                        access or which has no TLS
  torchfs connect --meta 10.0.0.1:7100 --admin-secret FILE
                                        become an administrator of this cluster
  torchfs connect --list                list the known clusters
  torchfs connect --default 10.0.0.1:7100
                                        switch to another known cluster

The chosen cluster is the default of all commands of this user, also in new shells. TORCHFS_META and --meta choose \
another one for a shell or a command. `torchfs up` makes its cluster the default if there is none.

The known clusters and credentials are stored in ~/.config/torchfs, or in $TORCHFS_CREDENTIALS.")]
pub struct ConnectArgs {
    /// Output of `torchfs token create client` on a machine of an administrator, or the metadata nodes of a cluster as
    /// HOST:PORT,... With -, it is read from stdin, where other users of this machine cannot see it with ps(1)
    #[arg(value_name = "TOKEN|ADDR,...")]
    pub target: Option<ConnectTarget>,
    /// Become an administrator of the cluster at --meta: FILE has the same secret as that of `torchfs meta --admin-secret`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["target", "list", "json", "default", "forget"])]
    pub admin_secret: Option<PathBuf>,
    /// List the known clusters, and whether they are reachable (default)
    #[arg(long, conflicts_with = "target")]
    pub list: bool,
    /// Print the list as a JSON array
    #[arg(long, conflicts_with_all = ["target", "default", "forget"])]
    pub json: bool,
    /// Make a known cluster the default. ADDR is one of its metadata nodes
    #[arg(long, value_name = "ADDR", conflicts_with_all = ["target", "list"])]
    pub default: Option<String>,
    /// Delete the address and the credentials of a cluster that no longer exists. ADDR is one of its metadata nodes
    #[arg(long, value_name = "ADDR", conflicts_with_all = ["target", "list", "default"])]
    pub forget: Option<String>,
}

/// Far more than a token with the addresses of all metadata nodes.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// What `torchfs connect` connects to.
#[derive(Clone, Debug)]
pub enum ConnectTarget {
    /// The cluster that issued a token.
    Token(Box<JoinToken>),
    /// The cluster with these metadata nodes.
    Addresses(Vec<String>),
}

impl ConnectTarget {
    /// Parses the first line of stdin.
    fn from_stdin() -> Result<Self, String> {
        let mut line = String::new();
        let read = std::io::stdin().lock().take(LINE_BYTES_MAX).read_line(&mut line);
        read.map_err(|error| format!("cannot read a token from stdin: {error}"))?;
        match units::trimmed(&line) {
            "" | "-" => Err("the first line of stdin has no token".to_owned()),
            text => text.parse(),
        }
    }
}

impl FromStr for ConnectTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "-" {
            return ConnectTarget::from_stdin();
        }
        let addrs: Vec<String> = text.split(',').map(|addr| addr.trim().to_owned()).collect();
        if !text.contains('@') && addrs.iter().all(|addr| address(addr).is_ok()) {
            return Ok(ConnectTarget::Addresses(addrs));
        }
        let or_address = if text.contains('@') { "" } else { ", and no address like HOST:PORT" };
        let token = text.parse().map_err(|error: torchfs_core::Error| format!("{error}{or_address}"))?;
        Ok(ConnectTarget::Token(Box::new(token)))
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  torchfs tls --require

  torchfs tls --rotate-authority      after its key has leaked; the steps are in
                                      docs/operations/security.md

A cluster that got TLS after its creation still accepts connections without it. \
End that when `torchfs status` lists no machine without TLS.")]
#[command(group = clap::ArgGroup::new("change").args(["require", "allow_plain", "rotate_authority", "finish_rotation"]))]
pub struct TlsArgs {
    /// Refuse connections without TLS from now on
    #[arg(long)]
    pub require: bool,
    /// Accept connections without TLS: every machine that reaches a port can read and delete all files
    #[arg(long)]
    pub allow_plain: bool,
    /// Create a new certificate authority. Until --finish-rotation, certificates of the previous one are valid too
    #[arg(long)]
    pub rotate_authority: bool,
    /// Stop trusting the previous certificate authority. Refused while a node or a connected client has a certificate
    /// of it
    #[arg(long)]
    pub finish_rotation: bool,
    /// With --finish-rotation: do not wait for clients, and list those that may need a new token
    #[arg(long, requires = "finish_rotation", conflicts_with_all = ["require", "allow_plain", "rotate_authority"])]
    pub force: bool,
}
