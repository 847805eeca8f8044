//! What `put`, `get`, `sync` and `import` share for URLs: parsing, flags that do not apply, and reports.

use crate::args::BucketArgs;
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{count_text, printable, shell_quoted};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use torchfs_core::Error;
use torchfs_objects::ObjectUrl;
use torchfs_transfer::{ObjectReport, SkipReason};

/// Skipped entries that are listed. Further ones are counted.
const SKIPPED_SHOWN_MAX: usize = 10;

/// Failures that are printed if a file has them all.
const FAILURES_SHOWN_MAX: usize = 20;

const SCHEMES: [&str; 7] = ["s3", "gs", "az", "hf", "http", "https", "urls"];

/// The URL in an argument; `None` if it is a path. Fails with `Usage` for a URL that is not valid.
pub fn parse_url(argument: &OsStr) -> CommandResult<Option<ObjectUrl>> {
    if !ObjectUrl::is_url(argument) {
        return check_slashes(argument).map(|()| None);
    }
    let text = argument.to_str().ok_or_else(|| CommandError::usage("a URL must be UTF-8"))?;
    Ok(Some(ObjectUrl::parse(text)?))
}

/// Refuses a URL with one slash, which Python's `Path` makes of one with two. The message leaves out the rest, which may
/// contain a secret.
fn check_slashes(argument: &OsStr) -> CommandResult {
    let text = argument.to_string_lossy();
    let Some((scheme, _)) = text.split_once(":/") else { return Ok(()) };
    if !SCHEMES.contains(&scheme) || Path::new(&format!("{scheme}:")).exists() {
        return Ok(());
    }
    let hint = format!("write {scheme}://; a directory on this machine with that name is ./{scheme}:");
    Err(CommandError::usage(format!("a URL has two slashes after '{scheme}:'")).hint(hint))
}

/// Refuses flags that would have no effect. `attribute_flags` has those for attributes of files, and whether each is
/// given.
pub fn check_flags(has_url: bool, bucket: &BucketArgs, attribute_flags: &[(&str, bool)]) -> CommandResult {
    if !has_url && *bucket != BucketArgs::default() {
        let failure = CommandError::usage("the flags for access to buckets need a URL");
        return Err(failure.hint("a URL looks like s3://bucket/prefix"));
    }
    match attribute_flags.iter().find(|(_, is_given)| has_url && *is_given) {
        Some((flag, _)) => {
            Err(CommandError::usage(format!("{flag} does not apply to a URL: objects have only content and a time")))
        }
        None => Ok(()),
    }
}

/// The failure for a URL on the side of a copy that must be in TorchFS.
pub fn not_in_torchfs(hint: &str) -> CommandError {
    CommandError::usage("one side of a copy must be in TorchFS").hint(hint)
}

/// A failure of a copy with a URL. If its message names the URL, the cluster is not at fault.
pub fn copy_failure(error: Error) -> CommandError {
    let is_full = error.kind() == torchfs_core::ErrorKind::NoSpace;
    let failure = CommandError::from(error);
    if failure.exit == Exit::Unavailable && failure.message.contains("://") {
        return failure.hint("check the endpoint and the network; it is safe to try again");
    }
    let names_bucket =
        |action| ["s3", "gs", "az"].iter().any(|scheme| failure.message.contains(&format!("{action} {scheme}://")));
    if is_full && ["write", "copy"].iter().any(names_bucket) {
        return failure.hint("the bucket is full; an export needs room for both versions of the changed files");
    }
    failure
}

/// The URL of a key below a prefix, for messages.
pub fn key_url(prefix: &ObjectUrl, key: &Path) -> PathBuf {
    prefix.join(&key.to_string_lossy()).to_string().into()
}

/// Reports entries that failed. `name` returns the whole path or URL of one.
pub fn note_failed(
    results: &mut BatchResult,
    failed: Vec<(PathBuf, Error)>,
    name: impl Fn(&Path) -> PathBuf,
) -> CommandResult {
    let failure =
        |(path, error): (PathBuf, Error)| copy_failure(error).context(printable(name(&path).as_os_str().as_bytes()));
    failed.into_iter().map(failure).try_for_each(|failure| results.note(Err(failure)))
}

/// If a file has the failed URLs of a list, leaves only the first in the report. Returns the line that names the file.
pub fn abridge_failed_urls(report: &mut ObjectReport) -> Option<String> {
    let file = report.failed_urls_file.as_ref()?.as_os_str().as_bytes();
    let count = count_text(report.sync.copied.failed.len() as u64);
    report.sync.copied.failed.truncate(FAILURES_SHOWN_MAX);
    let hint = format!("to try them again, repeat the command with {}", shell_quoted(&[b"urls://", file].concat()));
    Some(format!("{count} of the URLs failed; {} has them with their reasons\n  hint: {hint}", printable(file)))
}

/// Prints entries that have no copy, with the reason.
pub fn note_skipped(skipped: &[(PathBuf, SkipReason)], name: impl Fn(&Path) -> PathBuf) {
    for (path, reason) in skipped.iter().take(SKIPPED_SHOWN_MAX) {
        note!("{}: skipped: {reason}", printable(name(path).as_os_str().as_bytes()));
    }
    if skipped.len() > SKIPPED_SHOWN_MAX {
        let more = count_text((skipped.len() - SKIPPED_SHOWN_MAX) as u64);
        note!("{more} more skipped; `{} sync --dry-run --json` lists all", super::program());
    }
}
