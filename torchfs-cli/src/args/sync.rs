//! Arguments of `torchfs sync`: [`SyncArgs`], and [`SyncPaths`], which says what is on which side.

use super::{BucketArgs, RemotePath};
use crate::output::shell_quoted;
use clap::Args;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use torchfs_objects::ObjectUrl;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs sync images /data/images               into TorchFS
  torchfs sync /data/images images               out of TorchFS
  torchfs sync /srv/images torchfs:///images     from an absolute local path
  torchfs sync torchfs:///data torchfs:///copy   inside TorchFS: moves no data
  torchfs sync --delete --dry-run images /data/images
  torchfs sync --exclude '*.tmp' --exclude /build . /projects/a
  torchfs sync s3://datasets/train /train        from a bucket
  torchfs sync /runs/7 gs://results/runs/7       into a bucket
  torchfs sync /data@v2 s3://vault/v2            export a snapshot
  torchfs sync s3://vault/v2 /data@v2            restore it as a snapshot
  torchfs sync /data@v2 /data@v2 --to-meta far:7100

URLs:
  s3://BUCKET/PREFIX          Amazon S3; other providers with --endpoint
  gs://BUCKET/PREFIX          Google Cloud Storage
  az://CONTAINER/PREFIX       Azure Blob Storage
  hf://datasets/OWNER/NAME    the Hugging Face Hub; only as SRC
  hf://OWNER/NAME@REV/PATH    a directory of a model, at a revision
  urls://FILE                 a local file with a URL per line; only as SRC

The content of SRC is copied into DST, with or without a / at the end. DST is created if it does not exist.

At least one of the two directories is in TorchFS. A relative path is on this machine. If both paths begin with /, \
write each that is in TorchFS as torchfs:///PATH. A path below a mountpoint is in TorchFS. Inside TorchFS, copies \
share the stored data, as with cp.

Files with the same size and modification time are skipped, as with rsync. Use --checksum where other content may have both, as in archives with fixed times. \
Copies from and to buckets compare ETags and versions too. So after an interruption, the same command copies the rest. \
Files that only DST has stay there, unless --delete is given; the summary says how many.

A snapshot is exported with a manifest of its hashes, links and attributes. A DST of the form DIR@LABEL receives it from \
such an export, or from another cluster. DIR becomes equal to the snapshot, which appears when all files are verified. \
Only content that the latest snapshot of DIR lacks is transferred. Exports and receives always preserve permissions and times.

Permissions of other copies follow the umask, as with put and get. Credentials for URLs come from the usual environment variables and profiles.")]
pub struct SyncArgs {
    /// Delete what DST has and SRC does not have
    #[arg(long)]
    pub delete: bool,
    /// List the changes without making them
    #[arg(short = 'n', long)]
    pub dry_run: bool,
    /// Leave out matching files and directories, with the rules of .gitignore. DST keeps its own. Can be repeated
    #[arg(long, value_name = "PATTERN")]
    pub exclude: Vec<String>,
    /// Read files with the same size on both sides and compare their content, instead of their modification time. For a DST of the form DIR@LABEL: read the latest snapshot of DIR instead of trusting its hashes, and fetch its damaged files again. If DIR@LABEL exists, verify it
    #[arg(short, long)]
    pub checksum: bool,
    /// Copy permissions exactly, including setuid and setgid bits
    #[arg(short, long)]
    pub preserve_permissions: bool,
    /// Copy what the symbolic links of a SRC on this machine lead to, instead of the links
    #[arg(short = 'L', long)]
    pub dereference: bool,
    /// Copy device nodes out of TorchFS; requires root
    #[arg(long)]
    pub devices: bool,
    /// Metadata nodes of another cluster, which receives the snapshot SRC as DST. `torchfs connect` stores the credentials of each cluster
    #[arg(long, value_name = "ADDR,...", value_delimiter = ',')]
    pub to_meta: Vec<String>,
    /// Receive DIR@LABEL even if DIR has changes that are in no snapshot, or newer work; they are overwritten or deleted
    #[arg(long)]
    pub force: bool,
    /// Print a JSON object
    #[arg(long)]
    pub json: bool,
    /// The directory or URL to copy from
    #[arg(value_name = "SRC")]
    pub source: OsString,
    /// The directory or URL to change
    #[arg(value_name = "DST")]
    pub target: OsString,
    #[command(flatten)]
    pub bucket: BucketArgs,
}

/// The two directories of a sync.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SyncPaths {
    /// From this machine to TorchFS.
    Up { source: PathBuf, target: RemotePath },
    /// From TorchFS to this machine.
    Down { source: RemotePath, target: PathBuf },
    /// Between two directories in TorchFS.
    Within { source: RemotePath, target: RemotePath },
    /// From a URL to TorchFS.
    FromObjects { source: ObjectUrl, target: RemotePath },
    /// From TorchFS to a bucket.
    ToObjects { source: RemotePath, target: ObjectUrl },
}

impl SyncPaths {
    /// The target, if it is in TorchFS.
    pub fn remote_target(&self) -> Option<&RemotePath> {
        match self {
            SyncPaths::Up { target, .. } | SyncPaths::Within { target, .. } | SyncPaths::FromObjects { target, .. } => {
                Some(target)
            }
            SyncPaths::Down { .. } | SyncPaths::ToObjects { .. } => None,
        }
    }

    /// Finds out which path is in TorchFS. Guesses nothing, because a wrong direction could delete files.
    pub fn parse(source: &OsStr, target: &OsStr) -> Result<SyncPaths, (String, String)> {
        let is_marked = |path: &OsStr| path.as_bytes().starts_with(b"//");
        let is_absolute = |path: &OsStr| path.as_bytes().starts_with(b"/");
        let (from, to) = (shell_quoted(source.as_bytes()), shell_quoted(target.as_bytes()));
        let is_remote = match (is_marked(source), is_marked(target)) {
            (false, false) => (is_absolute(source), is_absolute(target)),
            marked => marked,
        };
        let remote = |path| RemotePath::parse(path).map_err(|error| (error.to_string(), String::new()));
        match is_remote {
            (true, false) => Ok(SyncPaths::Down { source: remote(source)?, target: target.into() }),
            (false, true) => Ok(SyncPaths::Up { source: source.into(), target: remote(target)? }),
            (false, false) => Err((
                "both directories are on this machine".to_owned(),
                format!("a path in TorchFS begins with '/': `torchfs sync {from} /{to}` copies into TorchFS"),
            )),
            (true, true) if is_marked(source) => {
                Ok(SyncPaths::Within { source: remote(source)?, target: remote(target)? })
            }
            (true, true) => Err((
                "it is unclear which of the two directories is in TorchFS".to_owned(),
                format!(
                    "write it as a URL: `torchfs sync {from} torchfs://{to}` copies into TorchFS, \
                     `torchfs sync torchfs://{from} {to}` out of it, `torchfs sync torchfs://{from} torchfs://{to}` inside it"
                ),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(source: &str, target: &str) -> Result<SyncPaths, (String, String)> {
        SyncPaths::parse(OsStr::new(source), OsStr::new(target))
    }

    #[test]
    fn the_direction_is_never_a_guess() {
        let remote = |path: &str| RemotePath::parse(OsStr::new(path)).expect("absolute");
        let up = |source: &str, target| Ok(SyncPaths::Up { source: source.into(), target: remote(target) });
        let down = |source, target: &str| Ok(SyncPaths::Down { source: remote(source), target: target.into() });
        assert_eq!(parse("images", "/data/images"), up("images", "/data/images"));
        assert_eq!(parse("/data/images", "."), down("/data/images", "."));
        assert_eq!(parse("/srv/images", "//data/images"), up("/srv/images", "/data/images"));
        assert_eq!(parse("//data/images", "/srv/images"), down("/data/images", "/srv/images"));
        assert_eq!(parse("//a", "//b"), Ok(SyncPaths::Within { source: remote("/a"), target: remote("/b") }));
        for (source, target) in [("/srv/images", "/data/images"), ("a", "b"), ("a", "torchfs:/b")] {
            parse(source, target).expect_err("ambiguous");
        }
        let (_, hint) = parse("/a", "/b").expect_err("ambiguous");
        assert!(hint.contains("`torchfs sync /a torchfs:///b`") && hint.contains("sync torchfs:///a /b`"), "{hint}");
    }
}
