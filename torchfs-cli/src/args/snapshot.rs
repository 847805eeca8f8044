//! The arguments of `torchfs snapshot`.

use clap::{Args, Subcommand};
use std::ffi::OsString;

#[derive(Debug, Args)]
#[command(arg_required_else_help = true)]
#[command(after_help = "\
Examples:
  torchfs snapshot /data v3                    makes /data@v3
  torchfs snapshot /data v4 -m 'new labels'    with a message
  torchfs snapshot protect /data@v4            until an administrator lifts it
  torchfs snapshot ls
  torchfs snapshot diff /data@v3               what has changed in /data since
  torchfs snapshot restore /data@v3            makes /data equal to it again
  torchfs snapshot restore /data@v3 --to /exp  a writable clone
  torchfs snapshot digest /data@v3             a hash to log with a run
  torchfs snapshot index /data@v3              jobs start without a listing
  torchfs snapshot rm /data@v3

A snapshot is a read-only directory beside its source, with the files of one moment. Read it like any other: on a mount, \
with `torchfs get`, or as torchfs:///data@v3 in Python. It shares the stored data of its source, and no writer waits for it.

A snapshot keeps the space of its files until it is removed; `torchfs quota set --snapshot-bytes` limits that. Small files \
that were written one by one cannot be compacted while they are shared, so run `torchfs compact` first. docs/data/snapshots.md \
has all rules.")]
pub struct SnapshotArgs {
    #[command(subcommand)]
    pub action: Option<SnapshotAction>,
    /// The directory, or the whole path of its new snapshot, like /data@v3
    #[arg(value_name = "PATH")]
    pub path: Option<OsString>,
    /// The part of the name after '@', like v3
    #[arg(value_name = "LABEL")]
    pub label: Option<String>,
    #[command(flatten)]
    pub options: SnapshotCreateArgs,
    /// Print a JSON object; diff prints one per line
    #[arg(long, global = true)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
pub enum SnapshotAction {
    /// Make a snapshot, and wait until it can be read. The same as `torchfs snapshot PATH LABEL`
    Create {
        /// The directory, or the whole path of its new snapshot, like /data@v3
        #[arg(value_name = "PATH")]
        path: OsString,
        /// The part of the name after '@', like v3
        #[arg(value_name = "LABEL")]
        label: Option<String>,
        #[command(flatten)]
        options: SnapshotCreateArgs,
    },
    /// List snapshots, and the space that only they keep
    #[command(alias = "list")]
    #[command(after_help = "\
Some columns:
  size    the bytes of all files, as in `torchfs du`
  added   the part of the size that no other snapshot had when it was built
  id      no other snapshot ever has it, also not a later one with the same path
  token   its creator's token; empty for the first administrator")]
    Ls {
        /// Only the snapshots of this directory, and those below it [default: all]
        #[arg(value_name = "PATH")]
        path: Option<OsString>,
    },
    /// Remove snapshots permanently, or cancel their builds. Their space is freed in the background
    #[command(aliases = ["remove", "delete"])]
    Rm {
        #[arg(value_name = "SNAPSHOT", required = true)]
        paths: Vec<OsString>,
    },
    /// Protect snapshots: nobody can remove them until an administrator lifts that
    Protect {
        #[arg(value_name = "SNAPSHOT", required = true)]
        paths: Vec<OsString>,
    },
    /// Lift the protection of snapshots. Only administrators can
    Unprotect {
        #[arg(value_name = "SNAPSHOT", required = true)]
        paths: Vec<OsString>,
    },
    /// List what differs between two directories. Exits with 1 if anything does
    #[command(after_help = "\
Examples:
  torchfs snapshot diff /data@v3               compares with /data
  torchfs snapshot diff /data@v3 /data@v4
  torchfs snapshot diff /data@v3/train         compares with /data/train

Each line has one of these words, and a path:
  added       only NEW has it
  removed     only OLD has it
  type        such as a directory in place of a file
  content     other bytes, or another target of a link
  attributes  the same content with another mode, owner, time or user.* value

Files are read only if they have the same size and do not share their stored data.")]
    Diff {
        /// A snapshot, a directory in one, or any other directory
        #[arg(value_name = "OLD")]
        old: OsString,
        /// Any directory [default: the source of OLD]
        #[arg(value_name = "NEW")]
        new: Option<OsString>,
    },
    /// Make a directory equal to a snapshot, whose stored data it shares. With --to, that makes a writable clone
    #[command(after_help = "\
Examples:
  torchfs snapshot restore --dry-run /data@v3  lists what would change in /data
  torchfs snapshot restore /data@v3
  torchfs snapshot restore /data@v3/train      only /data/train
  torchfs snapshot restore /data@v3 --to /exp

Files that are not in the snapshot are deleted, and changed ones are replaced. `torchfs undelete` brings them back \
for as long as `torchfs policy` says, by default an hour. Other snapshots in the directory stay.

Without --force, the target is the directory that the snapshot was made of, an empty one or a new one.

Readers see the files change one by one. The command resumes after an interruption.")]
    Restore(SnapshotRestoreArgs),
    /// Print a BLAKE3 hash of all names and bytes. Equal trees have the same digest in every cluster
    #[command(after_help = "\
The first digest reads all files. The cluster keeps their hashes, so the next snapshot reads only what has changed. Modes, \
owners and times are not part of the digest. docs/data/snapshots.md shows how b3sum reproduces it.")]
    Digest(SnapshotDigestArgs),
    /// Build the index of a snapshot, so that datasets by URL start at once and take load off the metadata leader
    #[command(after_help = "The index has the names and locations of all files, of the members of .tar files, and of \
the lines of .jsonl files. It takes 13 to 30 bytes for each. `torchfs snapshot` builds it automatically for 10,000 \
files or more, and for 1 GiB of .tar and text files. Programs need no change.

The index of a token with a scope serves only that token. docs/data/snapshot-index.md has all rules.")]
    Index(SnapshotIndexArgs),
}

#[derive(Debug, Args)]
pub struct SnapshotCreateArgs {
    /// A message of up to 1,024 bytes that `snapshot ls` shows
    #[arg(long, short, value_name = "MESSAGE", allow_hyphen_values = true)]
    pub message: Option<String>,
    /// Protect it: nobody can remove it until an administrator runs `snapshot unprotect`
    #[arg(long)]
    pub protect: bool,
    /// Build its index, also if it is small [default: from 10,000 files on, or 1 GiB of .tar and text files]
    #[arg(long, conflicts_with = "no_index")]
    pub index: bool,
    /// Build no index. `snapshot index` can do that later
    #[arg(long)]
    pub no_index: bool,
}

#[derive(Debug, Args)]
pub struct SnapshotIndexArgs {
    #[arg(value_name = "SNAPSHOT")]
    pub path: OsString,
    /// Remove the index instead. Jobs that use it fail some minutes later
    #[arg(long)]
    pub remove: bool,
}

#[derive(Debug, Args)]
pub struct SnapshotRestoreArgs {
    /// A snapshot, or a directory in one
    #[arg(value_name = "SNAPSHOT")]
    pub path: OsString,
    /// The directory to make equal to it, which is created if necessary [default: the source of the snapshot]
    #[arg(long, value_name = "DIR")]
    pub to: Option<OsString>,
    /// Change nothing, and list the changes
    #[arg(long, short = 'n')]
    pub dry_run: bool,
    /// Accept a target that is not the directory that the snapshot was made of. Its entries are deleted or replaced
    #[arg(long, short)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct SnapshotDigestArgs {
    /// A snapshot, or a directory in one
    #[arg(value_name = "SNAPSHOT")]
    pub path: OsString,
    /// Read all files instead of trusting their stored hashes. Exits with 7 if one differs
    #[arg(long)]
    pub verify: bool,
    /// Print what is hashed instead of the digest: a record `KIND HASH PATH` for each entry, with a NUL at its end
    #[arg(long)]
    pub manifest: bool,
}
