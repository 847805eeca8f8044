//! Arguments of `torchfs import`.

use super::BucketArgs;
use clap::Args;
use std::ffi::OsString;

#[derive(Debug, Args)]
#[command(
    override_usage = "torchfs import [--lazy] [--fill] [OPTIONS] <URL> <DIR>\n       torchfs import --fill [OPTIONS] <DIR>",
    after_help = "\
Examples:
  torchfs import --lazy s3://datasets/train /train   names now, bytes when read
  torchfs import --fill /train                       store what was not read
  torchfs import --lazy --fill hf://datasets/OWNER/NAME /data
  torchfs import s3://datasets/train /train          copy all first, like sync

With --lazy, the bytes stay at their origin. Mounts, Python and commands fetch them with the credentials of their own \
machine, in the announced order if there is one, and store them in the cluster. TorchFS never changes the origin.

Run the same command again to import new and changed objects. The first lazy import of a URL needs an administrator."
)]
pub struct ImportArgs {
    /// Create only the names, and fetch the bytes of a file when it is read
    #[arg(long)]
    pub lazy: bool,
    /// Store all bytes below DIR that are only at their origin, also of earlier versions. With a URL, it implies --lazy
    #[arg(long, conflicts_with = "dry_run")]
    pub fill: bool,
    /// Delete what DIR has and URL does not have
    #[arg(long, requires = "second")]
    pub delete: bool,
    /// List the changes without making them
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// Exclude matching objects, with the rules of .gitignore. Can be repeated
    #[arg(long, value_name = "PATTERN", requires = "second")]
    pub exclude: Vec<String>,
    /// Print a JSON object
    #[arg(long)]
    pub json: bool,
    /// The objects: s3://, gs://, az://, hf://, https:// or urls://FILE
    #[arg(value_name = "URL")]
    pub first: OsString,
    /// The directory in TorchFS. It is created if it does not exist
    #[arg(value_name = "DIR")]
    pub second: Option<OsString>,
    #[command(flatten)]
    pub bucket: BucketArgs,
}
