//! [`import_listing`]: makes a whole namespace show the objects at a URL, and nothing else. It needs no storage node.

use super::LazyFileMaker;
use crate::objects::download::{ObstaclePolicy, download_object, download_tree};
use crate::objects::report::ObjectReport;
use crate::options::{Progress, TreeOptions};
use crate::sync::options::SyncOptions;
use futures::future::BoxFuture;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::content::ORIGIN_PART_BYTES;
use torchfs_core::meta::{DirEntry, FileKind, Name};
use torchfs_core::{Client, Error, ErrorKind, IfFound, Result};
use torchfs_objects::{LazySource, ObjectInfo, ObjectSource};

/// An entry with this name in the root would hide the control files of a mount.
pub const CONTROL_DIRECTORY: &str = ".torchfs";

/// Imports the objects of `source` lazily into the root, or only `object`. It removes all other files, also the earlier
/// versions of objects that are refused now. `listed.files` counts the objects.
///
/// # Errors
/// As [`import_lazy`](super::import_lazy). The failure of an object if all have failed, or if it may be temporary.
#[doc(hidden)]
pub fn import_listing<'a>(
    client: &'a Client,
    source: &'a ObjectSource,
    object: Option<ObjectInfo>,
    listed: Arc<Progress>,
) -> BoxFuture<'a, Result<ObjectReport>> {
    Box::pin(async move {
        let import = ListingImport { client, objects: LazySource::new(source, ORIGIN_PART_BYTES), listed };
        let mut report = match object {
            Some(object) => import.one(object).await?,
            None => import.all().await?,
        };
        let named = |(key, error): &(PathBuf, Error)| error.clone().context(listed_name(source, key));
        if let Some((path, error)) = report.sync.not_deleted.pop() {
            return Err(error.context(format!("remove {}", path.display())));
        }
        let failed = &report.sync.copied.failed;
        if let Some(temporary) = failed.iter().find(|(_, error)| error.kind().is_transient()) {
            return Err(named(temporary));
        }
        let shown = report.sync.copied.files + report.sync.unchanged;
        // A second pass counts objects again.
        import.listed.files.store(shown + failed.len() as u64, Relaxed);
        if let (Some(first), 0) = (failed.first(), shown) {
            return Err(named(first).context("all objects are refused"));
        }
        for (key, _) in failed {
            import.remove_refused(&key.to_string_lossy()).await?;
        }
        client.remove_all(format!("/{CONTROL_DIRECTORY}")).await.if_found()?;
        Ok(report)
    })
}

/// The URL of an object, for messages. The keys of a list are not below its URL.
#[doc(hidden)]
#[must_use]
pub fn listed_name(source: &ObjectSource, key: &Path) -> String {
    let key = key.to_string_lossy();
    if source.url().list_path().is_some() { key.into_owned() } else { source.url().join(&key).to_string() }
}

struct ListingImport<'a> {
    client: &'a Client,
    objects: LazySource,
    listed: Arc<Progress>,
}

impl ListingImport<'_> {
    async fn maker(&self) -> Result<LazyFileMaker> {
        let mut maker = LazyFileMaker::new(self.client, &self.objects, &TreeOptions::default()).await?;
        maker.check.remedy = "only a cluster can hold a copy of it";
        Ok(LazyFileMaker { listed: Some(self.listed.clone()), ..maker })
    }

    async fn one(&self, object: ObjectInfo) -> Result<ObjectReport> {
        let name = Name::new(object.key.as_str())?;
        self.remove_unless(|entry| entry.name == name && entry.attr.kind == FileKind::File).await?;
        let target = [b"/", name.as_bytes()].concat();
        download_object(self.client, object, &target, TreeOptions::default(), self.maker().await?).await
    }

    async fn all(&self) -> Result<ObjectReport> {
        let options = SyncOptions { is_delete: true, ..SyncOptions::default() };
        let source = self.objects.source();
        let is_list = source.url().list_path().is_some();
        let may_keep_files = is_list && !self.client.list("/").await?.is_empty();
        let report = download_tree(self.client, source, b"/", &options, ObstaclePolicy::Remove, self.maker().await?);
        let report = Box::pin(report).await?;
        // With failed URLs in a list, an import keeps files that the list does not name.
        if may_keep_files && (report.is_deletion_skipped || report.sync.only_in_target > 0) {
            self.remove_unless(|_| false).await?;
            let maker = self.maker().await?;
            return Box::pin(download_tree(self.client, source, b"/", &options, ObstaclePolicy::Remove, maker)).await;
        }
        Ok(report)
    }

    async fn remove_unless(&self, stays: impl Fn(&DirEntry) -> bool) -> Result<()> {
        for entry in self.client.list("/").await?.iter().filter(|entry| !stays(entry)) {
            self.client.remove_all([b"/", entry.name.as_bytes()].concat()).await?;
        }
        Ok(())
    }

    async fn remove_refused(&self, key: &str) -> Result<()> {
        // As a path, a key like `a//b` would name the file of another object.
        if key.split('/').any(|part| matches!(part, "." | "..") || Name::new(part).is_err()) {
            return Ok(());
        }
        match self.client.unlink(format!("/{key}")).await.if_found() {
            Err(error) if matches!(error.kind(), ErrorKind::IsDirectory | ErrorKind::NotDirectory) => Ok(()),
            removed => removed.map(drop),
        }
    }
}
