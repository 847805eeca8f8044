//! `torchfs get` with a URL as its target: copies files and directories into a bucket.

use super::get::below;
use super::objects::{copy_failure, note_failed, note_skipped};
use super::paths::{RemotePaths, check_distinct_names};
use super::snapshot_paths::note_snapshots_left_out;
use super::summary::{REPEAT_HINT, Summary};
use super::{needs_recursive, sources_and_target};
use crate::args::{GetArgs, GlobalArgs, RemotePath};
use crate::exit::{BatchResult, CommandError, CommandResult};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use parking_lot::Mutex;
use torchfs_core::Client;
use torchfs_objects::{ObjectTarget, ObjectUrl};
use torchfs_protocol::meta::FileKind;
use torchfs_transfer::{SyncOptions, TreeOptions, get_object, sync_to_objects};

/// Copies until done or interrupted, then aborts incomplete uploads.
pub async fn run(global: &GlobalArgs, args: &GetArgs, url: &ObjectUrl, stop: &mut StopSignals) -> CommandResult {
    let summary = Summary::start(global);
    let export = BucketExport { global, args, url, options: TreeOptions::default(), opened: Mutex::default() };
    let outcome = stop.before(Box::pin(export.all(summary))).await;
    for target in export.opened.into_inner() {
        target.finish_aborts().await;
    }
    outcome.unwrap_or_else(|| summary.interrupted(&export.options.progress, url, REPEAT_HINT))
}

/// Settings for all sources.
struct BucketExport<'a> {
    global: &'a GlobalArgs,
    args: &'a GetArgs,
    url: &'a ObjectUrl,
    options: TreeOptions,
    opened: Mutex<Vec<ObjectTarget>>,
}

impl BucketExport<'_> {
    async fn all(&self, summary: Summary) -> CommandResult {
        let (sources, _) = sources_and_target(&self.args.paths)?;
        // Refuses a URL that cannot be written.
        let into = self.open(self.url)?;
        let mut results = BatchResult::new("get");
        let RemotePaths { client, paths: sources, .. } =
            RemotePaths::expand(self.global, sources, &mut results).await?;
        check_distinct_names(sources.iter().filter_map(RemotePath::file_name))?;
        // A bucket has no directories, so only the form of the URL tells whether it receives the copies.
        let renamed =
            self.url.parent().zip(self.url.name()).filter(|_| sources.len() == 1 && !self.url.ends_with_slash());
        let bar = ProgressDisplay::start("get", self.options.progress.clone(), self.global);
        for source in &sources {
            let copied = match (&renamed, source.file_name().map(|name| name.to_str())) {
                (Some((parent, name)), _) => self.one(&client, source, &self.open(parent)?, name).await,
                (None, Some(Some(name))) => self.one(&client, source, &into, name).await,
                (None, Some(None)) => Err(CommandError::usage("a key must be UTF-8: give the complete URL")),
                (None, None) => self.one(&client, source, &into, "").await,
            };
            results.note(copied.map_err(|failure| failure.context(source)))?;
        }
        drop(bar);
        summary.show_copied(&self.options.progress, self.url, &results);
        results.finish()
    }

    fn open(&self, url: &ObjectUrl) -> CommandResult<ObjectTarget> {
        let target = ObjectTarget::open(url, &self.args.bucket.access())?;
        self.opened.lock().push(target.clone());
        Ok(target)
    }

    /// Copies a file or directory to the key `name` below `into`.
    async fn one(&self, client: &Client, source: &RemotePath, into: &ObjectTarget, name: &str) -> CommandResult {
        if client.named_version(source.bytes()).await?.is_some() {
            let failure = CommandError::usage("an earlier version cannot be copied to a URL");
            return Err(failure.hint("restore it with `torchfs undelete` first"));
        }
        if client.stat(source.bytes()).await?.kind != FileKind::Directory {
            return get_object(client, source.bytes(), into, name, self.options.clone()).await.map_err(copy_failure);
        }
        if !self.args.recursive {
            return Err(needs_recursive());
        }
        let target = self.open(&into.source().url().join(name))?;
        let options = SyncOptions { copy: self.options.clone(), ..SyncOptions::default() };
        let report = sync_to_objects(client, source.bytes(), &target, options).await.map_err(copy_failure)?;
        if !self.global.quiet {
            note_skipped(&report.skipped, |path| below(source, path));
            note_snapshots_left_out(client, std::slice::from_ref(source)).await;
        }
        let mut results = BatchResult::new("get");
        note_failed(&mut results, report.sync.copied.failed, |path| below(source, path))?;
        results.finish()
    }
}
