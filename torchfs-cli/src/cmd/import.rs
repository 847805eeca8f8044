//! `torchfs import`: makes files of the objects at a URL, at once or lazily, and fills lazy files.

use super::objects::{copy_failure, parse_url};
use super::summary::Summary;
use super::sync::{ReportStyle, beside_url, report_failures, report_json, show_report};
use super::{CLEANUP_DEADLINE, connect, program};
use crate::args::{GlobalArgs, ImportArgs, RemotePath, SyncPaths};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, counted, json, shell_quoted};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use serde::Serialize;
use std::io::Write;
use std::sync::Arc;
use torchfs_core::messages::split_hint;
use torchfs_core::{Client, ErrorKind, Progress};
use torchfs_objects::{ObjectSource, ObjectUrl};
use torchfs_protocol::meta::Name;
use torchfs_transfer::{Exclusions, ObjectReport, SyncOptions, TreeOptions};
use torchfs_transfer::{import_lazy, import_object_lazy, put_object, sync_from_objects};

/// The output of `import --json`: that of `sync` if there is a URL, and what `--fill` has done.
#[derive(Debug, Default, Serialize)]
struct ImportJson {
    #[serde(flatten)]
    imported: Option<serde_json::Value>,
    filled_files: u64,
    filled_bytes: u64,
    fill_failed: usize,
    /// Earlier versions that were filled, and those that could not be.
    filled_versions: u64,
    unfilled_versions: usize,
    /// Objects of a lazy import that were copied, because their server has no ranges.
    copied_at_once: u64,
}

/// A running `import`.
struct ImportRun<'a> {
    global: &'a GlobalArgs,
    args: &'a ImportArgs,
    client: Client,
    directory: RemotePath,
    /// That of the present step.
    progress: Arc<Progress>,
    json: ImportJson,
}

pub async fn run(global: &GlobalArgs, args: ImportArgs, stop: &mut StopSignals) -> CommandResult {
    let (url, directory) = match (parse_url(&args.first)?, &args.second) {
        (Some(url), Some(directory)) => (Some(url), directory),
        (None, None) if args.fill && !args.lazy => (None, &args.first),
        (None, Some(_)) => {
            let hint = format!("a URL looks like s3://bucket/prefix; `{} sync` copies a local directory", program());
            return Err(CommandError::usage("the source of an import must be a URL").hint(hint));
        }
        _ => return Err(CommandError::usage("a URL and a directory are needed, or --fill and a directory")),
    };
    if url.is_none() && (args.bucket.endpoint.is_some() || args.bucket.region.is_some()) {
        let failure = CommandError::usage("lazy files have the endpoint and the region of their import");
        return Err(failure.hint("to change them, give the URL too"));
    }
    let (mut global, directory) = beside_url(global, directory).await?;
    global.origin_access = args.bucket.access();
    let summary = Summary::start(&global).unless_json(args.json);
    let client =
        stop.before(Box::pin(connect(&global))).await.ok_or_else(|| CommandError::silent(Exit::Interrupted))??;
    let (progress, json) = Default::default();
    let mut import = ImportRun { global: &global, args: &args, client, directory, progress, json };
    let outcome = stop.before(Box::pin(import.run(url, summary))).await;
    import.client.release_uncommitted(CLEANUP_DEADLINE).await;
    let next_step = "the same command continues; it skips what is complete";
    outcome.unwrap_or_else(|| summary.interrupted(&import.progress, &import.directory, next_step))
}

impl ImportRun<'_> {
    /// Objects that cannot be imported do not keep the others from being filled.
    async fn run(&mut self, url: Option<ObjectUrl>, summary: Summary) -> CommandResult {
        let (mut outcome, mut needs_fill) = (Ok(()), self.args.fill);
        if let Some(url) = url {
            let is_new =
                self.client.stat(&self.directory).await.is_err_and(|error| error.kind() == ErrorKind::NotFound);
            let imported = self.import(&url).await;
            let is_refused = imported.as_ref().map_or(true, |(_, report)| !report.sync.copied.failed.is_empty());
            // It stays if it has entries.
            needs_fill &= !(is_new && is_refused && self.client.rmdir(&self.directory).await.is_ok());
            let (source, report) = imported?;
            outcome = self.show(source, report, summary);
        }
        if needs_fill {
            let filled = self.fill().await?;
            outcome = outcome.and(filled);
        }
        if self.args.json {
            let mut out = output::stdout();
            json::write(&mut out, &self.json)?;
            out.flush()?;
        }
        outcome
    }

    /// Returns the URL to which the paths of the report are relative.
    async fn import(&self, url: &ObjectUrl) -> CommandResult<(ObjectUrl, ObjectReport)> {
        let (args, client, directory) = (self.args, &self.client, self.directory.bytes());
        let copy = TreeOptions { progress: self.progress.clone(), ..TreeOptions::default() };
        let exclusions = Exclusions::new(&args.exclude)?;
        let options =
            SyncOptions { copy, is_delete: args.delete, is_dry_run: args.dry_run, exclusions, ..Default::default() };
        let _bar = ProgressDisplay::start("import", self.progress.clone(), self.global);
        let (source, object) = ObjectSource::locate(url, &args.bucket.access()).await.map_err(copy_failure)?;
        let is_lazy = args.lazy || args.fill;
        let report = match object {
            None if is_lazy => Box::pin(import_lazy(client, &source, directory, options)).await,
            None => Box::pin(sync_from_objects(client, &source, directory, options)).await,
            Some(_) if args.delete || args.dry_run || !args.exclude.is_empty() => {
                return Err(CommandError::usage("is one object, so --delete, --dry-run and --exclude do not apply")
                    .context(url));
            }
            Some(object) => {
                client.mkdir_all(directory).await?;
                let name = Name::new(object.key.as_str())?;
                let file = self.directory.join(name.as_bytes());
                match is_lazy {
                    true => Box::pin(import_object_lazy(client, &source, object, file.bytes(), options.copy)).await,
                    false => Box::pin(put_object(client, &source, object, file.bytes(), options.copy)).await,
                }
            }
        };
        Ok((source.url().clone(), report.map_err(copy_failure)?))
    }

    fn show(&mut self, source: ObjectUrl, report: ObjectReport, summary: Summary) -> CommandResult {
        let (args, paths) = (self.args, SyncPaths::FromObjects { source, target: self.directory.clone() });
        self.json.copied_at_once = report.copied_at_once;
        if report.copied_at_once > 0 {
            let objects = counted(report.copied_at_once, "large object was", "large objects were");
            summary.show(format_args!("{objects} copied now, because the server ignores requests for ranges"));
        }
        if args.json {
            let fields = serde_json::to_value(report_json(&report, args.dry_run));
            self.json.imported = Some(fields.map_err(std::io::Error::from)?);
            return report_failures("import", report.sync, &paths);
        }
        let has_lazy_files = report.sync.copied.bytes > 0 && report.sync.copied.files > report.copied_at_once;
        let leaves_bytes = args.lazy && !args.fill && !args.dry_run && has_lazy_files;
        let style =
            ReportStyle { command: "import", is_json: false, is_dry_run: args.dry_run, is_quiet: self.global.quiet };
        let shown = show_report(report, &paths, summary, style);
        if leaves_bytes {
            let command = format!("{} import --fill {}", program(), shell_quoted(self.directory.bytes()));
            summary.show(format_args!("the bytes stay at their origin until they are read; `{command}` stores all"));
        }
        shown
    }

    /// The inner result is that of single files.
    async fn fill(&mut self) -> CommandResult<CommandResult> {
        self.progress = Arc::default();
        let summary = Summary::start(self.global).unless_json(self.args.json);
        let bar = ProgressDisplay::start("fill", self.progress.clone(), self.global);
        let report = self.client.fill_tree(&self.directory, self.progress.clone()).await?;
        let versions = self.client.fill_versions(&self.directory, self.progress.clone()).await?;
        drop(bar);
        (self.json.filled_versions, self.json.unfilled_versions) = (versions.files, versions.failed.len());
        (self.json.filled_files, self.json.filled_bytes) = (report.files, report.bytes);
        self.json.fill_failed = report.failed.len();
        let mut results = BatchResult::new("import");
        for (path, error) in report.failed {
            results.note(Err(CommandError::from(error).context(path)))?;
        }
        summary.show(format_args!("filled {} below {}", summary.text(report.files, report.bytes), self.directory));
        let count = |versions| counted(versions, "earlier version", "earlier versions");
        if versions.files > 0 {
            summary.show(format_args!("filled {}, {}", count(versions.files), output::size_text(versions.bytes)));
        }
        // They are no failure: a repeated import leaves versions whose objects or endpoints are gone.
        if let Some((path, error)) = versions.failed.first() {
            let (count, cause) = (count(versions.failed.len() as u64), split_hint(error).0);
            summary.show(format_args!("could not fill {count}, such as one of {path}: {cause}"));
        }
        Ok(results.finish())
    }
}
