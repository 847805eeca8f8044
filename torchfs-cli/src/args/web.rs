//! The arguments of `torchfs web`.

use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs web                     prints the address of the page, with its key
  torchfs web /mnt/torchfs        also plots the epochs of this mount
  torchfs web torchfs://          also plots those of the agent
  torchfs web --listen 0.0.0.0:7080 --key-file web.key
                                  for other machines, with a fixed key

The page shows what `torchfs status`, `du`, `quota ls` and `stats --epochs` print, and changes nothing. Whoever has the \
key sees the names of all directories that your credentials may read. To show less, run it with a token that has a scope.

The page is not encrypted. From another machine, use `ssh -L 7080:localhost:7080 HOST`, or a proxy with TLS. See \
docs/operations/status-page.md.")]
pub struct WebArgs {
    /// A mount, or torchfs:// for the agent, whose cache hits and waiting are plotted by epoch
    #[arg(value_name = "MOUNTPOINT|torchfs://")]
    pub cache: Option<PathBuf>,
    /// Address to listen on, HOST:PORT; port 0 is any free one
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7080")]
    pub listen: String,
    /// File with the key of the page, at least 16 characters. This key is not printed [default: a random key]
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}
