//! The arguments of `torchfs trace`.

use super::{TimeSpan, values};
use clap::{Args, Subcommand, ValueEnum};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs trace record /mnt/torchfs train.trace        records until Ctrl-C
  torchfs trace summary train.trace --plot train.svg   shows what was opened
  torchfs trace replay train.trace /mnt/other          replays it elsewhere
  torchfs sim train.trace --cache 10%,50%              simulates caches")]
pub struct TraceArgs {
    #[command(subcommand)]
    pub action: TraceAction,
}

#[derive(Debug, Subcommand)]
pub enum TraceAction {
    /// Record all operations of a mount on this machine
    Record(TraceRecordArgs),
    /// Summarize a recording: operations, epochs and files
    Summary(TraceSummaryArgs),
    /// Replay the recorded opens and reads on a mount or in any directory
    Replay(TraceReplayArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs trace record /mnt/torchfs train.trace            until Ctrl-C
  torchfs trace record /mnt/torchfs train.trace --for 10m

A record has about 20 bytes: operation, file, handle, offset, length, thread, time, duration and result. File names \
are recorded when they are looked up, so start recording before the program that reads.

The kernel serves some operations without the mount. They are not recorded: reads from its page cache and, on \
read-only mounts, opens.

Without a recorder, tracing costs nothing. If the recorder is too slow, records are dropped, and the recording \
contains their number.")]
pub struct TraceRecordArgs {
    /// Directory of the mount
    pub mountpoint: PathBuf,
    /// File to create, outside the mount
    pub file: PathBuf,
    /// Stop after this time, like 30s, 10m or 2h [default: at Ctrl-C]
    #[arg(long = "for", value_name = "TIME")]
    pub length: Option<TimeSpan>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs trace summary train.trace
  torchfs trace summary train.trace --files 100 --plot train.svg
  torchfs trace summary train.trace --json | jq '.epochs[].opens'

A new epoch starts when files are opened for reading again. A single file that every worker opens, like a list of \
labels, does not start one. Several programs that read the same files at once look like additional epochs.

\"read\" counts only bytes that the mount delivered, not reads from the page cache of the kernel.

The plot shows each open for reading as a dot: time to the right, files upwards in the order of their first open.")]
pub struct TraceSummaryArgs {
    /// A recording of `torchfs trace record`
    pub trace: PathBuf,
    /// Number of files to show, the most frequently opened first
    #[arg(long, value_name = "N", default_value_t = 10)]
    pub files: usize,
    /// Print a JSON object
    #[arg(long)]
    pub json: bool,
    /// Also draw the opens over time as an SVG file
    #[arg(long, value_name = "FILE.svg", value_parser = values::svg_file())]
    pub plot: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs trace replay train.trace /mnt/torchfs       with the original pauses
  torchfs trace replay train.trace /mnt/torchfs --speed max --reads whole
  torchfs trace replay train.trace /nvme --make-files on a local disk

The replay repeats opens for reading, reads and closes. Operations that change files are skipped. Each recorded \
thread is replayed by one thread, with the same order and the same pauses between steps. Threads that never existed \
at the same time share one.

Files that cannot be opened are counted, and the exit code is then 1.")]
pub struct TraceReplayArgs {
    /// A recording of `torchfs trace record`
    pub trace: PathBuf,
    /// A mountpoint or any directory that contains the recorded paths
    pub dir: PathBuf,
    /// Speed of the replay, like 2x or 0.5x; max for no pauses
    #[arg(long, value_name = "N", default_value = "1x")]
    pub speed: Speed,
    /// Which bytes of each file are read
    #[arg(long, value_enum, default_value_t = ReadMode::Recorded)]
    pub reads: ReadMode,
    /// Create missing files with random content of the recorded size
    #[arg(long)]
    pub make_files: bool,
    /// Print a JSON object
    #[arg(long)]
    pub json: bool,
}

/// The bytes that a replay reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReadMode {
    /// Only recorded reads, which do not include reads from the page cache
    Recorded,
    /// Every opened file completely
    Whole,
}

/// The speed of a replay.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Speed {
    /// Recorded pauses are divided by this factor.
    Times(f64),
    /// No pauses.
    Max,
}

impl Speed {
    /// The length of a recorded pause at this speed.
    pub fn pause(self, recorded: Duration) -> Duration {
        match self {
            Speed::Times(times) => Duration::try_from_secs_f64(recorded.as_secs_f64() / times).unwrap_or(Duration::MAX),
            Speed::Max => Duration::ZERO,
        }
    }
}

impl FromStr for Speed {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "max" {
            return Ok(Speed::Max);
        }
        match text.strip_suffix('x').unwrap_or(text).parse() {
            Ok(times) if (0.001..=1e6).contains(&times) => Ok(Speed::Times(times)),
            _ => Err(format!("'{text}' is no speed: write a number and x, like 2x, or max")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_spans_and_speeds_are_parsed() {
        assert_eq!("90s".parse(), Ok(TimeSpan(Duration::from_secs(90))));
        assert_eq!("2h".parse(), Ok(TimeSpan(Duration::from_secs(7200))));
        for bad in ["", "s", "0s", "10", "1.5", "10ß"] {
            assert!(bad.parse::<TimeSpan>().is_err(), "{bad}");
        }
        assert_eq!(
            ("2x".parse(), "0.5".parse(), "max".parse()),
            (Ok(Speed::Times(2.0)), Ok(Speed::Times(0.5)), Ok(Speed::Max))
        );
        for bad in ["", "x", "0x", "-1x", "NaNx", "fast"] {
            assert!(bad.parse::<Speed>().is_err(), "{bad}");
        }
        assert_eq!(Speed::Times(4.0).pause(Duration::from_secs(2)), Duration::from_millis(500));
        assert_eq!(Speed::Max.pause(Duration::from_secs(2)), Duration::ZERO);
    }
}
