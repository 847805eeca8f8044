//! The arguments of `torchfs sim`.

use super::{ByteSize, CacheSize, values};
use clap::builder::ArgPredicate;
use clap::{Args, ValueEnum};
use std::path::PathBuf;
use torchfs_core::policy::eviction::EvictionKind;
use torchfs_core::policy::prefetch::Prefetch;
use torchfs_trace::simulation::AnnouncementPolicy;
use torchfs_trace::simulation::machines::MACHINES_MAX;

/// The arguments that apply only to the simulation of one machine.
const ONE_MACHINE_ARGS: [&str; 6] = ["trace", "jobs", "ranks", "workers", "batch", "plot"];

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs sim                               the effect of announcing an order
  torchfs sim --order sequential --policy fifo,lru --prefetch none,history
  torchfs sim --files 1281167 --size 110KB --cache 100G,200G --epochs 3
  torchfs sim --cache 25% --workers 4 --fetch-opens 8        epoch by epoch
  torchfs sim --jobs 2 --ranks 4            eight orders on one mount
  torchfs sim --policy fifo,lru,schedule --prefetch none --plot hits.svg
  torchfs sim train.trace --cache 10%,50%   replays a recorded order
  torchfs sim --machines 8 --group-size 20%       the effect of a cache group
  torchfs sim --machines 64 --same-data --files 4 --size 5G --epochs 1

Columns of the result:
  hits        files that were completely cached when opened
  late        files that were still being fetched when opened
  wasted      files that were prefetched, but evicted before being opened
  least       bytes that Belady's rule fetches, which knows all future opens;
              for files of equal size no policy fetches less

Rates do not include the first epoch, which starts with an empty cache.

Orders are announced for --prefetch schedule, and for --policy schedule with --prefetch none. Other policies get no \
hints.

With --machines, the result has the bytes from the local caches, the group and storage, without and with a cache group. \
The files are stored as by `torchfs put -r` with the default erasure code. All machines start together and read at the same \
pace. The default of --cache is then twice --group-size, or else 10GiB.

TRACE is a recording of `torchfs trace record` or a text file with one path per line. A tab and the size in bytes may \
follow the path; --size is the default. An empty line ends an epoch. Directory order is the order of the paths.")]
pub struct SimArgs {
    /// Recorded order of opens; - for stdin [default: a generated dataset]
    #[arg(value_name = "TRACE", conflicts_with_all = ["files", "epochs", "order", "seed", "jobs"])]
    pub trace: Option<PathBuf>,
    /// Number of files
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=16 << 20))]
    pub files: u32,
    /// Size of each file
    #[arg(long, value_name = "SIZE", default_value = "64KiB")]
    pub size: ByteSize,
    /// Number of epochs
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub epochs: u32,
    /// Order in which files are read
    #[arg(long, value_enum, default_value_t = ReadOrder::Shuffled)]
    #[arg(default_value_if("same_data", "true", "sequential"))]
    pub order: ReadOrder,
    /// Random seed
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
    /// Number of training jobs that read the files at the same time, each with its own seed
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=16))]
    pub jobs: u32,
    /// Number of ranks of each job; each reads and announces its share of an epoch
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub ranks: u32,
    /// Number of machines, at most 1000, each with a cache; they divide each epoch like the ranks of one job
    #[arg(long, value_name = "N", value_parser = machine_count, conflicts_with_all = ONE_MACHINE_ARGS)]
    pub machines: Option<usize>,
    /// Capacity that each machine takes from its cache for the group, in bytes or as a percentage of the dataset
    /// [default: half of the cache]
    #[arg(long, value_name = "SIZE", value_parser = group_size)]
    #[arg(requires = "machines", conflicts_with_all = ONE_MACHINE_ARGS)]
    pub group_size: Option<CacheSize>,
    /// Each machine reads all files, like the weights of a model. The defaults become --order sequential and
    /// --prefetch auto
    #[arg(long, requires = "machines", conflicts_with_all = ONE_MACHINE_ARGS)]
    pub same_data: bool,
    /// Number of data loader workers of each rank, which read whole batches in turn
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub workers: u32,
    /// Files per batch
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    pub batch: u32,
    /// Cache sizes, in bytes or as a percentage of the dataset
    #[arg(long, value_name = "SIZE,...", value_delimiter = ',', default_value = "5%,25%,50%,75%")]
    #[arg(value_parser = CacheSize::of_files, default_value_if("machines", ArgPredicate::IsPresent, None))]
    pub cache: Vec<CacheSize>,
    /// Eviction policies: fifo, filo, lru, lfu, schedule (see `torchfs mount --help`)
    #[arg(long, value_name = "POLICY,...", value_delimiter = ',', default_value = "schedule")]
    pub policy: Vec<EvictionKind>,
    /// Prefetch policies: none, sequential, history, auto, schedule (see `torchfs mount --help`)
    #[arg(long, value_name = "POLICY,...", value_delimiter = ',', default_value = "schedule")]
    #[arg(default_value_if("same_data", "true", "auto"))]
    pub prefetch: Vec<Prefetch>,
    /// When orders are announced
    #[arg(long, value_enum, default_value_t = AnnounceTime::Start)]
    pub announce: AnnounceTime,
    /// Duration of a fetch, as the number of files that the reader processes meanwhile
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=1_000_000))]
    pub fetch_opens: u64,
    /// Maximum number of concurrent fetches
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub fetches: u32,
    /// Print a JSON object with all epochs
    #[arg(long)]
    pub json: bool,
    /// Also draw the hit rates as an SVG file
    #[arg(long, value_name = "FILE.svg", value_parser = values::svg_file())]
    pub plot: Option<PathBuf>,
}

fn group_size(text: &str) -> Result<CacheSize, String> {
    match CacheSize::of_files(text)? {
        // This refuses a number whose unit was forgotten.
        CacheSize::Bytes(_) => CacheSize::of_cache(text),
        part => Ok(part),
    }
}

fn machine_count(text: &str) -> Result<usize, String> {
    let count = text.parse::<usize>().ok().filter(|count| (1..=MACHINES_MAX).contains(count));
    count.ok_or_else(|| format!("1 to {MACHINES_MAX} machines can be simulated"))
}

/// The order in which files are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReadOrder {
    /// Directory order, the same in each epoch
    Sequential,
    /// A new random order in each epoch
    Shuffled,
}

/// When orders are announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum AnnounceTime {
    /// At the start of their epoch
    Start,
    /// At the start of the previous epoch
    Ahead,
}

impl From<AnnounceTime> for AnnouncementPolicy {
    fn from(when: AnnounceTime) -> AnnouncementPolicy {
        match when {
            AnnounceTime::Start => AnnouncementPolicy::AtStart,
            AnnounceTime::Ahead => AnnouncementPolicy::OneAhead,
        }
    }
}
