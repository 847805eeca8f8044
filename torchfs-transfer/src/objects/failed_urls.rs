//! [`FailedUrls`]: the URLs of a list that have no object. Their copies are never deleted, and a file lists them for the
//! next run.

use super::cluster_entry::ClusterEntry;
use super::comparison::is_excluded;
use super::report::ObjectReport;
use crate::sync::options::SyncOptions;
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_objects::{ObjectInfo, ObjectSource, PARTIAL_LIST_MARK};

const SUFFIX: &str = "failed";

pub struct FailedUrls {
    /// Sorted by name.
    failures: Vec<(String, Error)>,
    /// The last parts of their names.
    file_names: HashSet<Vec<u8>>,
    /// Whether the target may have files of the list whose names are unknown.
    is_partial: bool,
    is_reported: bool,
}

impl FailedUrls {
    /// Asks for all URLs that are wanted and not excluded. Returns the objects of the others in the order of their keys, or `None`
    /// if the source is no list. Fails if the list is empty.
    pub async fn list(
        source: &ObjectSource,
        options: &SyncOptions,
        wants: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<Option<(Vec<ObjectInfo>, Self)>> {
        let has_lines = AtomicBool::new(false);
        let is_wanted = |key: &str| {
            has_lines.store(true, Relaxed);
            !is_excluded(&options.exclusions, key) && wants(key)
        };
        let Some(listing) = source.list_urls(&is_wanted).await? else { return Ok(None) };
        if !has_lines.load(Relaxed) {
            return Err(Error::new(ErrorKind::NotFound, format!("{}: the list has no URLs", source.url())));
        }
        let (is_partial, is_reported) = (listing.is_partial, listing.reports_failed_urls);
        let file_names =
            listing.failures.iter().filter_map(|(name, _)| name.rsplit('/').next()).map(Vec::from).collect();
        Ok(Some((listing.objects, FailedUrls { failures: listing.failures, file_names, is_partial, is_reported })))
    }

    pub fn is_empty(&self) -> bool {
        self.failures.is_empty()
    }

    /// Whether entries of the target that the list does not name may be deleted.
    pub fn allows_deletion(&self) -> bool {
        !self.is_partial && (self.is_reported || self.is_empty())
    }

    /// Whether a path is that of a failed URL, or of one of its directories.
    pub fn protects(&self, path: &Path) -> bool {
        let Some(path) = path.to_str() else { return false };
        let first_from = |name: &str| {
            let index = self.failures.partition_point(|(failed, _)| failed.as_str() < name);
            self.failures.get(index).map_or("", |(failed, _)| failed.as_str())
        };
        let directory = format!("{path}/");
        first_from(path) == path || first_from(&directory).starts_with(&directory)
    }

    /// Whether an entry that the list does not name may hold the copy of a failed URL. All names change with the servers and
    /// the common directory of a list.
    pub fn may_have_copy_in(&self, there: &ClusterEntry) -> bool {
        (there.is_directory() && !self.is_empty()) || self.file_names.contains(there.entry.name.as_bytes())
    }

    /// Adds the failures to the report of the copy, and saves all that have failed.
    /// Fails with the first failure, unless the caller has requested a report of them.
    pub async fn finish(
        self,
        mut report: ObjectReport,
        source: &ObjectSource,
        options: &SyncOptions,
    ) -> Result<ObjectReport> {
        if !self.allows_deletion() {
            (report.sync.only_in_target, report.is_deletion_skipped) = (0, options.is_delete);
        }
        if !self.is_reported {
            let summary = format!("list {}: {} of the URLs failed, such as", source.url(), self.failures.len());
            return self.failures.into_iter().next().map_or(Ok(report), |(_, first)| Err(first.context(summary)));
        }
        let failed = &mut report.sync.copied.failed;
        failed.splice(..0, self.failures.into_iter().map(|(name, error)| (name.into(), error)));
        let named: Vec<_> = failed.iter().filter_map(|(path, error)| Some((path.to_str()?, error))).collect();
        let text = source.partial_list(&named).filter(|_| !named.is_empty());
        let Some(list) = source.url().list_path().filter(|_| !options.is_dry_run).map(Path::to_owned) else {
            return Ok(report);
        };
        let has_tried_all = options.exclusions.is_empty();
        let saved = tokio::task::spawn_blocking(move || save(&list, text, has_tried_all)).await;
        match saved.unwrap_or_else(|error| Err(error.into())) {
            Ok(file) => report.failed_urls_file = file,
            Err(error) => report.sync.copied.failed.push((SUFFIX.into(), Error::io("save the failed URLs", error))),
        }
        Ok(report)
    }
}

/// Writes `LIST.failed`, or removes that of an earlier run if nothing has failed. Returns the file that it has written.
fn save(list: &Path, text: Option<String>, has_tried_all: bool) -> io::Result<Option<PathBuf>> {
    let is_retry = has_tried_all && list.extension().is_some_and(|suffix| suffix == SUFFIX) && is_saved_list(list);
    let mut beside = list.as_os_str().to_owned();
    beside.push(if is_retry { String::new() } else { format!(".{SUFFIX}") });
    let beside = PathBuf::from(beside);
    let Some(text) = text else {
        if has_tried_all && !is_retry && is_saved_list(&beside) {
            // If that fails, a retry of the old file finds its URLs unchanged.
            let _ = std::fs::remove_file(&beside);
        }
        return Ok(None);
    };
    let name = format!("torchfs-{:016x}.{SUFFIX}", rand::random::<u64>());
    let is_stream = !list.is_file() || list.parent().is_some_and(|parent| parent == Path::new("/dev"));
    if !is_stream && (beside.symlink_metadata().is_err() || is_saved_list(&beside)) {
        let temporary = beside.with_file_name(&name);
        match write_private(&temporary, &text).and_then(|()| std::fs::rename(&temporary, &beside)) {
            Ok(()) => return Ok(Some(beside)),
            Err(_) => drop(std::fs::remove_file(&temporary)),
        }
    }
    let elsewhere = std::env::temp_dir().join(name);
    write_private(&elsewhere, &text).map(|()| Some(elsewhere))
}

/// Whether an earlier run has written a file. No other is replaced.
fn is_saved_list(path: &Path) -> bool {
    let mut start = [0; PARTIAL_LIST_MARK.len()];
    path.is_file()
        && File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && start == PARTIAL_LIST_MARK.as_bytes()
}

/// URLs may contain passwords and signatures.
fn write_private(path: &Path, text: &str) -> io::Result<()> {
    File::options().write(true).create_new(true).mode(0o600).open(path)?.write_all(text.as_bytes())
}
