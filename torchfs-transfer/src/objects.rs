//! Copies between the cluster and objects in a bucket, on the Hugging Face Hub or on a web server. Both directions
//! merge a listing of the objects with the directories of the cluster, and copy only what has changed.

pub mod cluster_entry;
pub mod comparison;
pub mod download;
pub mod etag;
pub mod export_guard;
pub mod failed_urls;
pub mod fetch;
pub mod file_bytes;
pub mod key_tree;
pub mod keys;
mod new_keys;
pub mod origin_guard;
pub mod report;
pub mod upload;
pub mod window;

use crate::options::TreeOptions;
use crate::sync::options::SyncOptions;
use download::{ObstaclePolicy, download_object, download_tree};
use fetch::ObjectFetcher;
use report::ObjectReport;
use torchfs_core::{Client, Result};
use torchfs_objects::{ObjectInfo, ObjectSource, ObjectTarget};
use upload::{upload_file, upload_tree};

/// Makes the directory `target` in the cluster equal to the objects of `source`. Creates it with its parents if
/// necessary.
///
/// A file is skipped if it has the size, time and ETag of its object, so a repeated call continues one that was
/// interrupted. A file gets its name when it is complete. Nothing is deleted before the listing is complete.
///
/// ```no_run
/// use torchfs_objects::{Access, ObjectSource, ObjectUrl};
/// use torchfs_transfer::{SyncOptions, sync_from_objects};
///
/// # async fn run(client: torchfs_core::Client) -> torchfs_core::Result<()> {
/// let source = ObjectSource::open(&ObjectUrl::parse("s3://datasets/train")?, &Access::default())?;
/// let report = sync_from_objects(&client, &source, "/train", SyncOptions::default()).await?;
/// println!("{} copied, {} unchanged", report.sync.copied.files, report.sync.unchanged);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// `NotFound` if the source has no objects, and `InvalidInput` for [`SyncOptions::is_checksum`]. Errors of the listing
/// and of the cluster. Objects that cannot be copied are listed in the report.
pub async fn sync_from_objects(
    client: &Client,
    source: &ObjectSource,
    target: impl AsRef<[u8]>,
    options: SyncOptions,
) -> Result<ObjectReport> {
    let client = &client.for_upload();
    let fetcher = ObjectFetcher::new(client, source, &options.copy);
    download_tree(client, source, target.as_ref(), &options, ObstaclePolicy::Remove, fetcher).await
}

/// Copies the objects of `source` into the directory `target`, like [`sync_from_objects`]. It never deletes an entry,
/// not even a file in the place of a directory.
///
/// # Errors
/// See [`sync_from_objects`].
pub async fn put_objects(
    client: &Client,
    source: &ObjectSource,
    target: impl AsRef<[u8]>,
    options: TreeOptions,
) -> Result<ObjectReport> {
    let client = &client.for_upload();
    let fetcher = ObjectFetcher::new(client, source, &options);
    let options = SyncOptions { copy: options, ..SyncOptions::default() };
    download_tree(client, source, target.as_ref(), &options, ObstaclePolicy::Keep, fetcher).await
}

/// Copies one object of `source` to the file `target`, unless that is a copy of it already.
///
/// # Errors
/// If the target is a directory, or the cluster fails. A failure of the object is listed in the report.
pub async fn put_object(
    client: &Client,
    source: &ObjectSource,
    object: ObjectInfo,
    target: impl AsRef<[u8]>,
    options: TreeOptions,
) -> Result<ObjectReport> {
    let client = &client.for_upload();
    let fetcher = ObjectFetcher::new(client, source, &options);
    download_object(client, object, target.as_ref(), options, fetcher).await
}

/// Makes the objects of `target` equal to the regular files below the directory `source` in the cluster.
///
/// An object is skipped if it was written from a file with the same size and modification time, or if the file is a
/// copy of it. Nothing is deleted before the listing is complete. Snapshots below the source are left out. A lazy
/// file is filled before its object is replaced or deleted. Call [`ObjectTarget::finish_aborts`] before the process ends.
///
/// # Errors
/// `NotDirectory` if the source is none, `Exists` if an exported snapshot would change, and `InvalidInput` for
/// [`SyncOptions::is_checksum`]. Errors of the listing and of the cluster. Files that cannot be copied are listed in the
/// report, and so are symbolic links to content outside of the source.
pub async fn sync_to_objects(
    client: &Client,
    source: impl AsRef<[u8]>,
    target: &ObjectTarget,
    options: SyncOptions,
) -> Result<ObjectReport> {
    upload_tree(client, source.as_ref(), target, &options).await
}

/// Copies the regular file `source` to the object `key` of `target`. The object appears when it is complete.
///
/// # Errors
/// `Exists` if the key is inside an exported snapshot. The source is no regular file, or the cluster or the bucket fails.
pub async fn get_object(
    client: &Client,
    source: impl AsRef<[u8]>,
    target: &ObjectTarget,
    key: &str,
    options: TreeOptions,
) -> Result<()> {
    upload_file(client, source.as_ref(), target, key, &options.progress).await
}

#[cfg(test)]
#[path = "objects/servers_test.rs"]
mod servers_test;
#[cfg(test)]
#[path = "objects/objects_test.rs"]
mod tests;
