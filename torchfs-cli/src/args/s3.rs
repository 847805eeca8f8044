//! The arguments of `torchfs s3`.

use super::group::GroupArgs;
use super::units::{CacheSize, MemorySize};
use clap::Args;
use std::ffi::OsString;
use std::path::PathBuf;
use torchfs_core::MemoryBudget;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs s3 /teams/vision --keys s3.keys
                          prints the variables that aws and boto3 need
  torchfs s3 /data --keys s3.keys --listen 0.0.0.0:9000 \\
      --tls-cert cert.pem --tls-key key.pem
                          for other machines

Each subdirectory of DIR is a bucket, and each file in it an object. Whoever has a key can use all of DIR that your \
credentials permit, whatever the permission bits. To allow less, run it with a token that has a scope. See \
docs/data/s3-gateway.md.")]
pub struct S3Args {
    /// The directory in TorchFS whose subdirectories are the buckets
    #[arg(value_name = "DIR")]
    pub directory: OsString,
    /// File with a line `ID SECRET [read-only]` for each access key. A missing file is created with one random key
    #[arg(long, value_name = "FILE")]
    pub keys: PathBuf,
    /// Address to listen on, HOST:PORT; port 0 is any free one. Beyond loopback it needs TLS or --insecure
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:9000")]
    pub listen: String,
    /// Serve HTTPS with the certificate chain in this PEM file
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
    /// Serve plain HTTP beyond loopback. Others on the network can read the objects in transit, and replay requests
    #[arg(long, conflicts_with = "tls_cert")]
    pub insecure: bool,
    /// A host name of the gateway, like s3.example.com. Clients may then also use BUCKET.s3.example.com. Can be repeated
    #[arg(long, value_name = "NAME")]
    pub domain: Vec<String>,
    /// Only print the secret that --keys has for this id
    #[arg(long, value_name = "ID")]
    pub print_secret: Option<String>,
    /// Cache objects that were read in this directory [default: no cache]
    #[arg(long, value_name = "DIR")]
    pub cache_dir: Option<PathBuf>,
    /// Maximum total size of cached files, like 200G or 25% of the disk
    #[arg(long, value_name = "SIZE", default_value = "10GiB", requires = "cache_dir")]
    pub cache_size: CacheSize,
    #[command(flatten)]
    pub group: GroupArgs,
    /// Memory for all buffers and caches, like 2G; at least 256M. Requests beyond it wait, and then get 503 [default: a
    /// quarter of the cgroup's limit or the machine's memory]
    #[arg(long, value_name = "SIZE", env = "TORCHFS_MEMORY")]
    pub memory: Option<MemorySize>,
    /// Serve metrics for Prometheus at http://ADDR/metrics, and the probes /live and /ready
    /// (docs/operations/metrics.md)
    #[arg(long, value_name = "ADDR")]
    pub metrics: Option<String>,
}

impl S3Args {
    pub fn memory_budget(&self) -> MemoryBudget {
        MemorySize::budget(self.memory).for_gateway()
    }
}
