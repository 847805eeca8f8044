//! Arguments of `torchfs unpack`.

use super::BucketArgs;
use clap::Args;
use std::ffi::OsString;
use torchfs_transfer::ZipEncoding;

#[derive(Debug, Args)]
#[command(
    override_usage = "torchfs unpack [OPTIONS] <ARCHIVE>... <DIR>",
    after_help = "\
Examples:
  torchfs unpack '/shards/*.tar' /train      stored archives: writes no data
  torchfs unpack -s '/shards/*.tar' /train   n014.tar becomes /train/n014/
  torchfs unpack images.zip b.tar.gz /data   archives on this machine
  cat a.tar.part* | torchfs unpack - /data   from stdin
  torchfs unpack dclm /corpus/dclm           a tree: 0.jsonl.zst becomes 0.jsonl
  torchfs unpack hf://datasets/allenai/c4/en /corpus/c4

The members of an uncompressed tar archive in TorchFS share its stored bytes, and stay when the archive is removed. \
All other archives are copied: zip, and tar with gzip, zstd, bzip2 or xz. The format is detected from the content.

A directory, or a prefix in a bucket or on the Hub, is copied into DIR. Its .gz, .zst, .zstd, .bz2 and .xz files are \
decompressed in parallel.

A relative ARCHIVE is on this machine, unless it is in a mount. One that begins with / is in TorchFS or on this machine, \
wherever it exists. If both have it, write torchfs:///PATH or use --local. Quote patterns for archives in TorchFS.

Of members of one archive with the same name, the last one stays, as with tar. A member fails if an earlier archive has \
a different one with its name; --separate keeps both. Existing files are replaced unless they are equal, so after an interruption the same command resumes. No member is written outside of DIR."
)]
pub struct UnpackArgs {
    /// Unpack each archive into a directory of its own, with the archive's name
    #[arg(short, long)]
    pub separate: bool,
    /// Decompress single files as those of a directory, and extract no members
    #[arg(short, long)]
    pub decompress: bool,
    /// All archives are files on this machine
    #[arg(long)]
    pub local: bool,
    /// List the files and links that would be created, and change nothing
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// Exclude matching members, with the rules of .gitignore. Can be repeated
    #[arg(long, value_name = "PATTERN")]
    pub exclude: Vec<String>,
    /// Also unpack what macOS adds to archives: ._*, .DS_Store and __MACOSX
    #[arg(long)]
    pub keep_macos_files: bool,
    /// The code page of the names in zip archives from Windows, such as cp932 (Japanese), cp936 (Chinese), cp949 (Korean),
    /// cp866 (Russian) or cp850
    #[arg(long, value_name = "ENCODING")]
    pub zip_encoding: Option<ZipEncoding>,
    /// Copy permissions exactly, including setuid and setgid bits
    #[arg(short, long)]
    pub preserve_permissions: bool,
    /// Print a JSON object
    #[arg(long)]
    pub json: bool,
    /// Tar or zip archives, - for stdin, or directories and URLs with compressed files; then
    /// the directory in TorchFS, which is created if necessary
    #[arg(required = true, num_args = 2.., value_names = ["ARCHIVE", "DIR"])]
    pub paths: Vec<OsString>,
    #[command(flatten)]
    pub bucket: BucketArgs,
}
