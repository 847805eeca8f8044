//! The source of `torchfs mount URL MOUNTPOINT`: a [`LocalBucket`] in the server of the mount.
//!
//! Only the command that the user has started lists the objects. All later processes of the mount reopen that listing.

use crate::args::{GlobalArgs, MountArgs};
use crate::cmd::objects::{check_flags, copy_failure, parse_url};
use crate::exit::{CommandError, CommandResult};
use crate::output::{counted, printable};
use crate::progress::ProgressDisplay;
use parking_lot::Mutex;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::{ClientBuilder, Error, ErrorKind};
use torchfs_local::{BucketOptions, LocalBucket};

/// Tells the server of a mount in the background which listing its command has made.
pub const LISTING_VARIABLE: &str = "TORCHFS_MOUNT_LISTING";

/// Refuses the arguments that do not fit the kind of the mount.
pub fn check_args(global: &GlobalArgs, args: &MountArgs) -> CommandResult {
    match (parse_url(&args.first)?, args.url()) {
        (None, None) if !args.excluded().is_empty() => {
            return Err(CommandError::usage("exclude= needs the URL of a bucket"));
        }
        (None, None) => return check_flags(false, &args.bucket(), &[]),
        (Some(_), Some(_)) => {}
        (Some(_), None) => return Err(CommandError::usage("a mountpoint is needed after the URL")),
        (None, Some(first)) => {
            let failure = CommandError::usage(format!("'{}' is no URL", printable(first.as_bytes())));
            return Err(
                failure.hint("a URL looks like s3://bucket/prefix; the mount of a cluster takes only a mountpoint")
            );
        }
    }
    if !global.meta.is_empty() {
        let failure = CommandError::usage("the mount of a URL uses no cluster, so it takes no --meta");
        return Err(failure.hint("`torchfs import --lazy URL DIR` shows the objects in a cluster"));
    }
    if args.group().name().is_some() {
        let failure = CommandError::usage("a cache group needs a cluster, and the mount of a URL has none");
        return Err(failure.hint("leave out --cache-group, and unset TORCHFS_CACHE_GROUP"));
    }
    Ok(())
}

/// Lists the objects into `directory`.
pub async fn list(global: &GlobalArgs, args: &MountArgs, directory: &Path) -> CommandResult<LocalBucket> {
    let mut options = BucketOptions::default();
    options.access = args.origin_access();
    options.exclude = args.excluded();
    let progress = options.progress.clone();
    let display = ProgressDisplay::of_listing(progress.clone(), global);
    let bucket = LocalBucket::open(&args.first.to_string_lossy(), directory, options).await.map_err(open_failure)?;
    drop(display);
    // Another mount may have taken the place meanwhile.
    super::mountpoint(global, args).await?;

    let listed = counted(progress.files.load(Relaxed), "object", "objects");
    remark!(global, "listed {listed}; the names and the cache are in {}", directory.display());
    if let Some((url, error)) = bucket.refused().first() {
        let (files, url) = (counted(bucket.refused().len() as u64, "file", "files"), printable(url.as_bytes()));
        remark!(global, "reads of {files} will fail, such as {url}: {error}");
    }
    Ok(bucket)
}

/// Continues with the listing of the command that has started this mount in the background.
pub async fn reopen(args: &MountArgs, directory: &Path) -> CommandResult<LocalBucket> {
    let listing_id = std::env::var(LISTING_VARIABLE).unwrap_or_default();
    Ok(LocalBucket::reopen(directory, &listing_id, args.origin_access()).await?)
}

fn open_failure(error: Error) -> CommandError {
    let is_in_use = error.kind() == ErrorKind::Exists;
    let failure = copy_failure(error);
    if !is_in_use {
        return failure;
    }
    failure.hint(
        "after `umount --lazy`, a mount serves its open files until they are closed: wait, or use another --cache-dir",
    )
}

/// Owns the bucket of a mount. It is empty for the mount of a cluster, and while a restarted server reopens the bucket.
#[derive(Clone, Debug, Default)]
pub struct BucketSlot(Arc<Mutex<Option<Arc<LocalBucket>>>>);

impl BucketSlot {
    /// Keeps the bucket, and makes `client` one of its clients.
    pub fn fill(&self, bucket: LocalBucket, client: ClientBuilder) -> ClientBuilder {
        let client = bucket.connecting(client);
        *self.0.lock() = Some(Arc::new(bucket));
        client
    }

    /// Waits forever if the slot is empty.
    pub async fn wait_for_failure(&self) -> Error {
        let bucket = self.0.lock().clone();
        match bucket {
            Some(bucket) => bucket.wait_for_failure().await,
            None => std::future::pending().await,
        }
    }

    pub async fn shutdown(&self) -> CommandResult {
        let bucket = self.0.lock().take().and_then(Arc::into_inner);
        let Some(bucket) = bucket else { return Ok(()) };
        Ok(bucket.shutdown().await?)
    }
}
