//! The arguments of `torchfs quota`.

use super::units::ByteSize;
use clap::{ArgGroup, Args, Subcommand};
use std::ffi::OsString;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs quota set /team --bytes 10T --files 5000000
  torchfs quota set '/users/*' --bytes 500G    each of these directories
  torchfs quota set /team --files none         the limit on bytes stays
  torchfs quota ls
  torchfs quota rm /team

A quota limits a directory with everything below it. A change that would exceed it fails: programs get EDQUOT, and \
commands exit with 8. Removals are always allowed. Only administrators set quotas.

Bytes count as in `torchfs du`: without holes, parity and earlier versions. Snapshots count only against \
--snapshot-bytes, and a snapshot that would exceed it fails. `torchfs df PATH` shows what is left. \
docs/operations/quotas.md has all rules.")]
pub struct QuotaArgs {
    #[command(subcommand)]
    pub action: QuotaAction,
}

#[derive(Debug, Subcommand)]
pub enum QuotaAction {
    /// Set limits of directories. An omitted limit is unchanged
    #[command(group(ArgGroup::new("limit").required(true).multiple(true)))]
    Set {
        #[arg(value_name = "PATH", required = true)]
        paths: Vec<OsString>,
        /// Maximum bytes of all files, like 500G or 10T; none: no limit; 0: nothing can be added
        #[arg(long, value_name = "SIZE", group = "limit", value_parser = QuotaLimit::of_bytes)]
        bytes: Option<QuotaLimit>,
        /// Maximum number of files, directories and links; none: no limit; 0: nothing can be created
        #[arg(long, value_name = "N", group = "limit", value_parser = QuotaLimit::of_files)]
        files: Option<QuotaLimit>,
        /// Maximum bytes in their snapshots, also of subdirectories. An unchanged file counts once; none: no limit
        #[arg(long, value_name = "SIZE", group = "limit", value_parser = QuotaLimit::of_bytes)]
        snapshot_bytes: Option<QuotaLimit>,
    },
    /// Remove all limits of directories. Their files stay
    Rm {
        #[arg(value_name = "PATH", required = true)]
        paths: Vec<OsString>,
    },
    /// List the directories that have a quota, with their usage
    Ls {
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
}

/// A limit as it is typed. `None` is the word `none`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaLimit(pub Option<u64>);

impl QuotaLimit {
    fn of_bytes(text: &str) -> Result<Self, String> {
        QuotaLimit::parse(text, |size| size.parse().map(|ByteSize(bytes)| bytes))
    }

    fn of_files(text: &str) -> Result<Self, String> {
        QuotaLimit::parse(text, |count| count.parse().map_err(|_| "write a whole number like 5000000".to_owned()))
    }

    fn parse(text: &str, number: fn(&str) -> Result<u64, String>) -> Result<Self, String> {
        if text.trim().eq_ignore_ascii_case("none") {
            return Ok(QuotaLimit(None));
        }
        number(text.trim()).map(|limit| QuotaLimit(Some(limit))).map_err(|error| format!("{error}; none is no limit"))
    }
}
