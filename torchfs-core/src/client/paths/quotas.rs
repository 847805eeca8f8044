//! Quotas of directories.

use crate::AsPath;
use crate::client::Client;
use crate::error::{Context, Result};
use crate::namespace::shown;
use torchfs_protocol::meta::{FeatureOp, Quota, QuotaUsage};

impl Client {
    /// Limits what a directory may hold, with everything below it. The default [`Quota`] removes the limits. A change
    /// that would exceed a limit fails with an error that [is over quota](crate::Error::is_over_quota).
    ///
    /// ```
    /// use torchfs_core::Client;
    /// use torchfs_core::meta::Quota;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> torchfs_core::Result<()> {
    /// # let client = Client::in_memory().await?;
    /// client.set_quota("/", Quota::new(Some(5), None)).await?;
    /// assert!(client.write_file("/labels", "cat dog").await.is_err_and(|error| error.is_over_quota()));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`. `PermissionDenied` unless the client is an administrator. `Conflict` while an
    /// upgraded cluster counts its files.
    pub async fn set_quota<F>(&self, path: impl AsPath<F>, quota: Quota) -> Result<()> {
        let path = path.path_bytes();
        let ino = self.stat(path).await?.ino;
        let op = FeatureOp::SetQuota { ino, quota, path: String::from_utf8_lossy(path).into_owned() };
        self.namespace().apply_for_done(op.into()).await.context(|| shown(path))
    }

    /// Limits the [bytes in the snapshots](crate::meta::SnapshotUsage) of a directory and of the directories below it.
    /// `None` lifts the limit. A snapshot that would exceed it fails with an error that
    /// [is over quota](crate::Error::is_over_quota). [`Client::set_quota`] leaves this limit as it is.
    ///
    /// # Errors
    /// Those of [`Client::set_quota`].
    pub async fn set_snapshot_quota<F>(&self, path: impl AsPath<F>, bytes: Option<u64>) -> Result<()> {
        let path = path.path_bytes();
        let ino = self.stat(path).await?.ino;
        let op = FeatureOp::SetSnapshotQuota { ino, bytes, path: String::from_utf8_lossy(path).into_owned() };
        self.namespace().apply_for_done(op.into()).await.context(|| shown(path))
    }

    /// All directories that have a quota, sorted by path. Changes that wait in a queue of write-back are not included.
    ///
    /// # Errors
    /// `Unsupported` for the client of a subdirectory.
    pub async fn quotas(&self) -> Result<Vec<QuotaUsage>> {
        let mut quotas = self.meta().quotas().await?;
        let directories: Vec<_> = quotas.iter().map(|quota| quota.ino).collect();
        let snapshots = self.meta().snapshot_usage(&directories).await?;
        quotas.iter_mut().zip(snapshots).for_each(|(quota, snapshots)| quota.snapshots = snapshots);
        quotas.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(quotas)
    }
}
