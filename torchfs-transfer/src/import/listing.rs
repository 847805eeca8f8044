//! [`import_listing`]: makes a whole namespace show the objects at a URL, and nothing else. It needs no storage node.

use super::LazyFileMaker;
use crate::exclusions::Exclusions;
use crate::objects::download::{ObstaclePolicy, download_object, download_tree};
use crate::objects::report::ObjectReport;
use crate::options::{Progress, TreeOptions};
use crate::sync::options::SyncOptions;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::content::ORIGIN_PART_BYTES;
use torchfs_core::{Client, Error, ErrorKind, Result};
use torchfs_objects::{LazySource, ObjectInfo, ObjectSource};
use torchfs_protocol::meta::{DirEntry, FileKind, Name};

/// An entry with this name in the root would hide the control files of a mount.
pub const CONTROL_DIRECTORY: &str = ".torchfs";

/// Imports the objects of `source` lazily into the root, or only `object`, and removes all other files. Each object that
/// is not excluded becomes a file. `progress.files` counts them. Returns the name and the error of those whose reads fail.
/// Fails for an object that cannot be a file, or if none can be read.
pub fn import_listing<'a>(
    client: &'a Client,
    source: &'a ObjectSource,
    object: Option<ObjectInfo>,
    exclusions: Exclusions,
    progress: Arc<Progress>,
) -> BoxFuture<'a, Result<Vec<(String, Error)>>> {
    Box::pin(async move {
        let state = Arc::new(ListingState { exclusions, progress, unreadable: Mutex::default() });
        let import = ListingImport { client, objects: LazySource::new(source, ORIGIN_PART_BYTES), state };
        let mut report = match object {
            Some(object) => import.one(object).await?,
            None => import.all().await?,
        };
        if let Some((path, error)) = report.sync.not_deleted.pop() {
            return Err(error.context(format!("remove {}", path.display())));
        }

        let named =
            |(key, error): &(PathBuf, Error)| error.clone().context(listed_name(source, &key.to_string_lossy()));
        let failed = &report.sync.copied.failed;
        let shown = report.sync.copied.files + report.sync.unchanged;
        if let Some(temporary) = failed.iter().find(|(_, error)| error.kind().is_transient()) {
            return Err(named(temporary));
        }
        match failed.first().map(named) {
            Some(first) if shown == 0 => return Err(first.context("all objects are refused")),
            Some(first) => {
                let count = failed.len();
                let choice = "to do without them, give the option exclude=PATTERN";
                return Err(first.context(format!("{count} of the objects cannot be files ({choice}). The first is")));
            }
            None => {}
        }

        // A second pass counts objects again.
        import.state.progress.files.store(shown, Relaxed);
        let unreadable = std::mem::take(&mut *import.state.unreadable.lock());
        if let Some((_, first)) = unreadable.first_key_value().filter(|_| unreadable.len() as u64 == shown) {
            return Err(first.clone().context(format!("all objects of {} are refused", source.url())));
        }
        Ok(unreadable.into_iter().map(|(key, error)| (listed_name(source, &key), error)).collect())
    })
}

/// What a listing shares with its [`LazyFileMaker`].
#[derive(Debug)]
pub struct ListingState {
    pub exclusions: Exclusions,
    pub progress: Arc<Progress>,
    /// The files whose check has failed, by their key.
    unreadable: Mutex<BTreeMap<String, Error>>,
}

impl ListingState {
    pub fn note_unreadable(&self, object: &ObjectInfo, error: Error) {
        self.unreadable.lock().insert(object.key.clone(), error);
    }
}

/// Whether the object of a failed check can be shown, because it is archived, denied or gone. Others could give wrong bytes.
pub fn fails_each_read(error: &Error) -> bool {
    use ErrorKind::{NotFound, PermissionDenied, Stale, Unsupported};
    matches!(error.kind(), Unsupported | PermissionDenied | Stale | NotFound)
}

/// The URL of an object, for messages. The keys of a list are not below its URL.
fn listed_name(source: &ObjectSource, key: &str) -> String {
    if source.url().list_path().is_some() { key.to_owned() } else { source.url().join(key).to_string() }
}

struct ListingImport<'a> {
    client: &'a Client,
    objects: LazySource,
    state: Arc<ListingState>,
}

impl ListingImport<'_> {
    async fn maker(&self) -> Result<LazyFileMaker> {
        let mut maker = LazyFileMaker::new(self.client, &self.objects, &TreeOptions::default()).await?;
        maker.check.remedy = "only a cluster can hold a copy of it";
        Ok(LazyFileMaker { listing: Some(self.state.clone()), ..maker })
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
}
