//! [`ObjectUpload`]: writes the files of a tree in the cluster as objects. Each object has a label that names the version
//! of its file, which a later run compares.
//!
//! The rules: an object has the bytes of one version, and nothing is deleted before both sides are listed completely.
//! The cluster is only read, except that a lazy file is filled before its object is replaced or deleted.

use super::cluster_entry::{ClusterEntry, PrefixDirectory};
use super::comparison::{ComparedName, ListingComparison, check_options};
use super::etag::{is_copy_of, time_label};
use super::export_guard::{ExportGuard, KeptExports, refuse_export_above};
use super::file_bytes::{has_same_bytes, read_part};
use super::new_keys::NewKeys;
use super::origin_guard::OriginGuard;
use super::report::{ObjectReport, SkipReason};
use super::window::{FILE_BYTES_MIN, FailureStreak, GROUP_BYTES, QUERIES_MAX, TaskWindow};
use crate::links::{leads_nowhere, leads_out};
use crate::options::Progress;
use crate::sync::options::SyncOptions;
use crate::sync::report::PlannedAction;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::Semaphore;
use torchfs_core::content::FileContent;
use torchfs_core::{Client, Error, ErrorKind, RemotePath, Result, Version};
use torchfs_objects::{ObjectInfo, ObjectTarget};
use torchfs_protocol::meta::{Attr, FileKind};
use torchfs_protocol::settings::PACK_BYTES_MAX;

/// The version of a file whose content has not changed since its creation.
const FIRST_VERSION: Version = Version(1);

/// Writes the files below the directory `source` as objects.
pub fn upload_tree<'a>(
    client: &'a Client,
    source: &'a [u8],
    target: &'a ObjectTarget,
    options: &'a SyncOptions,
) -> BoxFuture<'a, Result<ObjectReport>> {
    Box::pin(async move {
        check_options(options)?;
        let attr = client.stat(source).await?;
        if attr.kind != FileKind::Directory {
            return Err(Error::new(
                ErrorKind::NotDirectory,
                format!("{}: is not a directory", String::from_utf8_lossy(source)),
            ));
        }
        refuse_export_above(target, target.source().url()).await?;
        let guard = ExportGuard::new(client, source, target, options);
        let (kept_exports, listing) = (guard.kept.clone(), guard.listing());
        let comparison = ListingComparison::new(client.namespace(), Some(attr.ino), listing, &options.exclusions);
        let writer = ObjectWriter {
            is_dry_run: options.is_dry_run,
            kept_exports,
            ..ObjectWriter::new(client, source, target, &options.copy.progress)
        };
        let upload = ObjectUpload {
            options,
            is_frozen: attr.is_frozen(),
            writer: Arc::new(writer),
            tasks: TaskWindow::new(),
            group: Vec::new(),
            group_bytes: 0,
            failures: FailureStreak::default(),
            new_keys: NewKeys::default(),
            report: ObjectReport::default(),
        };
        upload.run(comparison).await
    })
}

/// Writes the file `source` as the object `key`.
pub fn upload_file<'a>(
    client: &'a Client,
    source: &'a [u8],
    target: &'a ObjectTarget,
    key: &'a str,
    progress: &'a Arc<Progress>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let attr = client.stat(source).await?;
        if attr.kind != FileKind::File {
            let kind = if attr.kind == FileKind::Directory { ErrorKind::IsDirectory } else { ErrorKind::InvalidInput };
            return Err(Error::new(kind, format!("{}: is not a regular file", String::from_utf8_lossy(source))));
        }
        refuse_export_above(target, &target.source().url().join(key)).await?;
        let writer = ObjectWriter::new(client, source, target, progress);
        if writer.origins.has_lazy_files().await?
            && !target.source().head(key).await.is_err_and(|error| error.kind() == ErrorKind::NotFound)
        {
            writer.origins.fill_files_of(key).await?;
        }
        let content = client.content().open(attr.ino).await?;
        writer.count_found(&content);
        writer.write_in_parts(key, &content).await
    })
}

/// A regular file, and the object with its key.
#[derive(Debug)]
pub struct UploadedFile {
    pub key: String,
    pub content: FileContent,
    pub object: Option<ObjectInfo>,
}

/// What became of a key.
#[derive(Debug)]
enum KeyOutcome {
    Unchanged,
    /// The object has this many bytes, or would have them after a dry run.
    Written(String, u64),
    Failed(String, Error),
    Deleted,
    NotDeleted(String, Error),
}

/// Starts the work on each file, and counts the results.
struct ObjectUpload<'a> {
    options: &'a SyncOptions,
    /// Whether the source is in a snapshot.
    is_frozen: bool,
    writer: Arc<ObjectWriter>,
    tasks: TaskWindow<Vec<KeyOutcome>>,
    /// Small files without a task, and the room that they need in the window.
    group: Vec<UploadedFile>,
    group_bytes: u64,
    failures: FailureStreak,
    new_keys: NewKeys,
    report: ObjectReport,
}

impl ObjectUpload<'_> {
    async fn run(mut self, mut comparison: ListingComparison<'_>) -> Result<ObjectReport> {
        let (mut extra, mut depth_in_snapshot) = (Vec::new(), 0_usize);
        while let Some(compared) = comparison.next().await? {
            // Objects below the name of a snapshot stay as they are.
            match &compared {
                ComparedName::Enter { there, .. }
                    if depth_in_snapshot > 0 || there.as_ref().is_some_and(|there| self.is_snapshot(there)) =>
                {
                    depth_in_snapshot += 1;
                }
                ComparedName::Leave => depth_in_snapshot = depth_in_snapshot.saturating_sub(1),
                _ => {}
            }
            if depth_in_snapshot > 0 {
                continue;
            }
            let (there, object) = match compared {
                ComparedName::Enter { there, .. } => (there.filter(|there| !there.is_directory()), None),
                ComparedName::Object { object, there: Some(there), .. } if there.entry.attr.kind == FileKind::File => {
                    self.add_file(there, Some(object)).await?;
                    continue;
                }
                ComparedName::Object { object, there, .. } => (there, Some(object)),
                ComparedName::OnlyInCluster(there) => (Some(there), None),
                // It stays, because a file may have its key.
                ComparedName::Refused(..) | ComparedName::Marker(_) | ComparedName::Leave => (None, None),
            };
            match object {
                Some(object) if self.options.is_delete => extra.push(object.key),
                object => self.report.sync.only_in_target += u64::from(object.is_some()),
            }
            if let Some(there) = there {
                self.add_tree(there).await?;
            }
        }
        self.start_group().await?;
        self.finish_tasks().await?;
        if !self.options.is_dry_run {
            let failed = &mut self.report.sync.copied.failed;
            if !self.new_keys.check(self.writer.target.source(), &extra, failed).boxed().await? {
                self.report.sync.only_in_target += std::mem::take(&mut extra).len() as u64;
            }
        }
        for key in extra {
            if let Err(error) = self.writer.kept_exports.check(&key) {
                self.report.sync.not_deleted.push((key.into(), error));
            } else if self.options.is_dry_run {
                self.report.sync.deleted += 1;
                self.report.sync.planned.push((PlannedAction::Delete, key.into()));
            } else {
                self.make_room().await?;
                self.tasks.spawn(0, Arc::clone(&self.writer).delete(key));
            }
        }
        self.finish_tasks().await?;
        Ok(self.report)
    }

    fn is_snapshot(&self, there: &ClusterEntry) -> bool {
        !self.is_frozen && there.entry.attr.is_frozen()
    }

    /// Adds an entry that has no objects yet, with everything below it.
    async fn add_tree(&mut self, top: ClusterEntry) -> Result<()> {
        let (mut next, mut directories) = (Some(top), Vec::new());
        loop {
            match next {
                Some(there) if self.is_snapshot(&there) => {}
                Some(there) if there.is_directory() && !there.is_empty_directory() => {
                    let namespace = self.writer.client.namespace();
                    directories.push(PrefixDirectory::new(namespace, Some(there.entry.attr.ino), there.path));
                }
                Some(there) => self.add(there).await?,
                None => drop(directories.pop()),
            }
            let Some(directory) = directories.last_mut() else { return Ok(()) };
            next = directory.next_through(None, &self.options.exclusions).await?;
        }
    }

    /// Adds an entry with nothing below it.
    async fn add(&mut self, there: ClusterEntry) -> Result<()> {
        let reason = match there.entry.attr.kind {
            FileKind::File => return self.add_file(there, None).await,
            FileKind::Directory => SkipReason::EmptyDirectory,
            FileKind::Symlink if self.has_content_outside(&there).await? => {
                let message = "is a symbolic link to content outside of the source, which the bucket would lack: \
                               replace it by a copy, or leave it out with `sync --exclude`";
                self.report.sync.copied.failed.push((there.path, Error::new(ErrorKind::Unsupported, message)));
                return Ok(());
            }
            FileKind::Symlink => SkipReason::SymbolicLink,
            _ => SkipReason::SpecialFile,
        };
        self.report.skipped.push((there.path, reason));
        Ok(())
    }

    /// Whether a symbolic link leads out of the source, to something that exists.
    async fn has_content_outside(&self, link: &ClusterEntry) -> Result<bool> {
        if !link.entry.target.as_ref().is_some_and(|text| leads_out(link.path.iter().count(), text)) {
            return Ok(false);
        }
        let path = RemotePath::new(&self.writer.source).join(link.path.as_os_str().as_bytes());
        match self.writer.client.stat(path.bytes()).await {
            Err(error) if leads_nowhere(error.kind()) => Ok(false),
            found => found.map(|_| true),
        }
    }

    async fn add_file(&mut self, there: ClusterEntry, object: Option<ObjectInfo>) -> Result<()> {
        let Some(key) = there.path.to_str().filter(|key| !key.contains(|c: char| c.is_ascii_control())) else {
            let error = Error::new(ErrorKind::Unsupported, "a key must be UTF-8 without control characters");
            self.report.sync.copied.failed.push((there.path, error));
            return Ok(());
        };
        if object.is_none() {
            self.new_keys.push(key)?;
        }
        let size = there.entry.attr.size;
        let file = UploadedFile { key: key.to_owned(), content: there.content(), object };
        if size > PACK_BYTES_MAX && !self.options.is_dry_run {
            self.make_room().await?;
            self.tasks.spawn(size, Arc::clone(&self.writer).write_large(file));
            return Ok(());
        }
        self.group.push(file);
        self.group_bytes += size.clamp(FILE_BYTES_MIN, PACK_BYTES_MAX);
        if self.group_bytes >= GROUP_BYTES { self.start_group().await } else { Ok(()) }
    }

    async fn start_group(&mut self) -> Result<()> {
        self.make_room().await?;
        let bytes = std::mem::take(&mut self.group_bytes);
        let task = Arc::clone(&self.writer).write_group(std::mem::take(&mut self.group));
        if self.options.is_dry_run {
            self.tasks.spawn_ordered(bytes, task);
        } else {
            self.tasks.spawn(bytes, task);
        }
        Ok(())
    }

    async fn make_room(&mut self) -> Result<()> {
        while let Some(outcomes) = self.tasks.next_due().await? {
            outcomes.into_iter().try_for_each(|outcome| self.settle(outcome))?;
        }
        Ok(())
    }

    async fn finish_tasks(&mut self) -> Result<()> {
        while let Some(outcomes) = self.tasks.next().await? {
            outcomes.into_iter().try_for_each(|outcome| self.settle(outcome))?;
        }
        Ok(())
    }

    fn settle(&mut self, outcome: KeyOutcome) -> Result<()> {
        match &outcome {
            KeyOutcome::Failed(_, error) | KeyOutcome::NotDeleted(_, error) => {
                if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::PermissionDenied) {
                    self.failures.count(error)?;
                }
            }
            KeyOutcome::Written(..) | KeyOutcome::Deleted => self.failures.reset(),
            KeyOutcome::Unchanged => {}
        }
        let report = &mut self.report.sync;
        match outcome {
            KeyOutcome::Unchanged => report.unchanged += 1,
            KeyOutcome::Written(key, bytes) => {
                report.copied.files += 1;
                report.copied.bytes += bytes;
                report.planned.extend(self.options.is_dry_run.then(|| (PlannedAction::Copy, key.into())));
            }
            KeyOutcome::Failed(key, error) => report.copied.failed.push((key.into(), error)),
            KeyOutcome::Deleted => report.deleted += 1,
            KeyOutcome::NotDeleted(key, error) => report.not_deleted.push((key.into(), error)),
        }
        Ok(())
    }
}

/// The work on objects, which runs as tasks.
pub struct ObjectWriter {
    pub client: Client,
    pub target: ObjectTarget,
    pub progress: Arc<Progress>,
    pub origins: OriginGuard,
    is_dry_run: bool,
    kept_exports: KeptExports,
    queries: Semaphore,
    source: Vec<u8>,
}

impl ObjectWriter {
    pub fn new(client: &Client, source: &[u8], target: &ObjectTarget, progress: &Arc<Progress>) -> Self {
        ObjectWriter {
            client: client.clone(),
            target: target.clone(),
            progress: Arc::clone(progress),
            origins: OriginGuard::new(client, target.source()),
            is_dry_run: false,
            kept_exports: KeptExports::default(),
            queries: Semaphore::new(QUERIES_MAX),
            source: source.to_vec(),
        }
    }

    /// Writes small files. Those of a packed stripe are read with few requests.
    async fn write_group(self: Arc<Self>, files: Vec<UploadedFile>) -> Vec<KeyOutcome> {
        let settled = join_all(files.iter().map(|file| self.settle_without_writing(file))).await;
        let (mut outcomes, mut changed, mut ranges) = (Vec::new(), Vec::new(), Vec::new());
        for (file, settled) in files.into_iter().zip(settled) {
            match settled.map_or_else(|| Ok(file.content.range(0..file.content.attr().size)), Err) {
                Err(outcome) => outcomes.push(outcome),
                Ok(Err(error)) => outcomes.push(KeyOutcome::Failed(file.key, error)),
                Ok(Ok(range)) => {
                    ranges.push(range);
                    changed.push(file);
                }
            }
        }
        let contents = self.client.content().read_many(ranges).await;
        let writes = changed.into_iter().zip(contents).map(|(file, bytes)| self.write_small(file, bytes));
        outcomes.extend(join_all(writes).await);
        outcomes
    }

    async fn write_small(&self, file: UploadedFile, bytes: Result<Bytes>) -> KeyOutcome {
        let attr = file.content.attr();
        let written = async { self.target.put(&file.key, bytes?, &self.label(attr)).await };
        match written.await {
            Ok(_) => {
                self.progress.files.fetch_add(1, Relaxed);
                self.progress.bytes.fetch_add(attr.size, Relaxed);
                KeyOutcome::Written(file.key, attr.size)
            }
            Err(error) => KeyOutcome::Failed(file.key, error),
        }
    }

    async fn write_large(self: Arc<Self>, file: UploadedFile) -> Vec<KeyOutcome> {
        if let Some(outcome) = self.settle_without_writing(&file).await {
            return vec![outcome];
        }
        vec![match self.write_in_parts(&file.key, &file.content).await {
            Ok(()) => KeyOutcome::Written(file.key, file.content.attr().size),
            Err(error) => KeyOutcome::Failed(file.key, error),
        }]
    }

    async fn write_in_parts(&self, key: &str, content: &FileContent) -> Result<()> {
        let read = |range: Range<u64>| {
            read_part(self.client.clone(), content.range(range), Arc::clone(&self.progress)).boxed()
        };
        let attr = content.attr();
        self.target.upload(key, attr.size, &self.label(attr), read).await?;
        self.progress.files.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Returns the outcome for a file that is not written. Counts the others as found.
    async fn settle_without_writing(&self, file: &UploadedFile) -> Option<KeyOutcome> {
        match self.keeps_object(file).await {
            Ok(true) => Some(KeyOutcome::Unchanged),
            Ok(false) if self.is_dry_run => Some(KeyOutcome::Written(file.key.clone(), file.content.attr().size)),
            Ok(false) => {
                if file.object.is_some()
                    && let Err(error) = self.origins.fill_files_of(&file.key).await
                {
                    return Some(KeyOutcome::Failed(file.key.clone(), error));
                }
                self.count_found(&file.content);
                None
            }
            Err(error) => Some(KeyOutcome::Failed(file.key.clone(), error)),
        }
    }

    /// Fails if the object differs, and an export needs it.
    async fn keeps_object(&self, file: &UploadedFile) -> Result<bool> {
        if self.is_unchanged(file).await? {
            return Ok(true);
        }
        let Some(object) = &file.object else { return Ok(false) };
        let Err(refusal) = self.kept_exports.check(&file.key) else { return Ok(false) };
        let is_same = Box::pin(has_same_bytes(&self.client, &self.target, &file.content, object)).await?;
        if is_same { Ok(true) } else { Err(refusal) }
    }

    pub fn count_found(&self, content: &FileContent) {
        self.progress.files_total.fetch_add(1, Relaxed);
        self.progress.bytes_total.fetch_add(content.attr().size, Relaxed);
    }

    pub async fn is_unchanged(&self, file: &UploadedFile) -> Result<bool> {
        let attr = file.content.attr();
        let Some(object) = file.object.as_ref().filter(|object| object.size == attr.size) else { return Ok(false) };
        let turn = self.queries.acquire().await;
        let is_imported = is_copy_of(self.client.namespace(), attr, object).await?;
        drop(turn);
        if is_imported {
            // A later version is from a later import, or from a program that has set the time back.
            let is_as_imported = attr.version <= FIRST_VERSION || file.content.origin_bytes() == attr.size;
            return Ok(
                is_as_imported || Box::pin(has_same_bytes(&self.client, &self.target, &file.content, object)).await?
            );
        }
        let label = match self.target.source().label(&file.key).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            label => label?,
        };
        if label != Some(time_label(attr.mtime)) {
            return Ok(label == Some(self.label(attr)));
        }
        // An earlier release wrote only the time. That names the content only if it is the time of the last change.
        let read = |range| read_part(self.client.clone(), file.content.range(range), Arc::default()).boxed();
        Ok(attr.mtime == attr.ctime || self.target.is_etag_of(&object.etag, attr.size, read).boxed().await?)
    }

    /// Names the content of a file. Its time would not do: `unpack` and `cp -p` give different files the same one.
    pub fn label(&self, attr: &Attr) -> String {
        let cluster = self.client.cluster_id().map(|cluster| cluster.to_string()).unwrap_or_default();
        format!("{}/{cluster}/{}/{}", time_label(attr.mtime), attr.ino, attr.version)
    }

    pub async fn delete_object(&self, key: &str) -> Result<()> {
        self.origins.fill_files_of(key).await?;
        self.target.delete(key).await
    }

    async fn delete(self: Arc<Self>, key: String) -> Vec<KeyOutcome> {
        vec![match self.delete_object(&key).await {
            Ok(()) => KeyOutcome::Deleted,
            Err(error) => KeyOutcome::NotDeleted(key, error),
        }]
    }
}
