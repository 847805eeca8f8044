//! The forms of `torchfs sync` that export or receive a snapshot.

use crate::args::{GlobalArgs, RemotePath, SyncArgs, SyncPaths};
use crate::cmd::objects::{check_flags, copy_failure, parse_url};
use crate::cmd::paths::find_path;
use crate::exit::{CommandError, CommandResult};
use crate::output::json;
use serde::Serialize;
use torchfs_core::{Client, ErrorKind};
use torchfs_objects::ObjectSource;
use torchfs_protocol::IfFound;
use torchfs_transfer::snapshot_paths::split_label;
use torchfs_transfer::{
    EXPORT_MARKER_KEY, MANIFEST_KEY, ReceiveOptions, SnapshotSender, SnapshotSyncReport, SyncOptions, receive_snapshot,
};

/// A client that holds a lock watches for changes, and then caches the metadata of each file that it creates.
const METADATA_CACHE_BYTES: usize = 4 << 20;

/// The source for `--to-meta`, and the flags that lead to the receiving cluster.
pub async fn between_clusters(
    global: &GlobalArgs,
    args: &SyncArgs,
) -> CommandResult<(GlobalArgs, SyncPaths, SnapshotSender)> {
    if parse_url(&args.source)?.is_some() || parse_url(&args.target)?.is_some() {
        return Err(
            CommandError::usage("--to-meta copies between two clusters").hint("with a URL, --meta names the cluster")
        );
    }
    check_flags(false, &args.bucket, &[])?;

    let (client, source) = find_path(global, &args.source).await?;
    let receiving = GlobalArgs { meta: args.to_meta.clone(), ..global.clone() };
    let (_, target) = find_path(&receiving, &args.target).await.map_err(|mut failure| {
        failure.message = failure.message.replace("--meta", "--to-meta");
        failure.hint = failure
            .hint
            .map(|hint| hint.replace(" that --meta", " that --to-meta").replace(" with --meta", " with --to-meta"));
        failure
    })?;
    Ok((receiving, SyncPaths::Within { source: source.clone(), target }, SnapshotSender::Cluster(client, source)))
}

/// Corrects the hint for paths in two clusters, where no `--meta` would help.
pub fn suggest_to_meta(failure: CommandError) -> CommandError {
    if !failure.message.starts_with("is in the cluster of") {
        return failure;
    }
    failure.hint("--meta names the cluster of both paths; with --to-meta, a snapshot is copied to another cluster")
}

/// The export to receive, if the target is `DIR@LABEL`. A live directory with such a name gets a plain copy.
pub async fn find_export(client: &Client, args: &SyncArgs, paths: &SyncPaths) -> CommandResult<Option<SnapshotSender>> {
    let Some(target) = paths.remote_target() else { return Ok(None) };
    let has_label = split_label(target.bytes()).is_some_and(|(directory, label)| {
        !label.is_empty() && (directory.bytes() == b"/" || !directory.has_trailing_slash())
    });
    if !has_label {
        return Ok(None);
    }

    let existing = client.stat(target.bytes()).await.if_found()?;
    let export = open_export(args, paths).await?;
    if export.is_some() && existing.as_ref().is_some_and(|attr| !attr.is_frozen()) {
        note!(
            "warning: {target} exists and is not a snapshot, so it gets a plain copy without links and attributes; to \
             restore the snapshot, remove it or choose another label"
        );
        return Ok(None);
    }
    if export.is_none() && existing.is_none() {
        note!("warning: {target} will be a plain directory, not a snapshot: SRC is not an export");
    }
    Ok(export)
}

/// The source, if it is an export. That may be incomplete.
async fn open_export(args: &SyncArgs, paths: &SyncPaths) -> CommandResult<Option<SnapshotSender>> {
    let keys = [MANIFEST_KEY, EXPORT_MARKER_KEY];
    match paths {
        SyncPaths::FromObjects { source, .. } if source.is_writable() => {
            let objects = ObjectSource::open(source, &args.bucket.access())?;
            for key in keys {
                let found = objects.head(key).await.if_found().map_err(copy_failure)?;
                if found.is_some() {
                    return Ok(Some(SnapshotSender::Export(objects)));
                }
            }
        }
        SyncPaths::Up { source, .. } if keys.iter().any(|key| source.join(key).exists()) => {
            return Ok(Some(SnapshotSender::LocalExport(source.clone())));
        }
        _ => {}
    }
    Ok(None)
}

pub async fn receive(
    client: &Client,
    sender: &SnapshotSender,
    target: &RemotePath,
    args: &SyncArgs,
    sync: &SyncOptions,
) -> CommandResult<SnapshotSyncReport> {
    if !args.exclude.is_empty() || args.dereference {
        let failure = CommandError::usage("a snapshot is received whole, so --exclude and -L do not apply");
        return Err(failure.hint("to copy some files of an export, name a DST without '@'"));
    }
    if let SnapshotSender::Cluster(source, _) = sender
        && source.cluster_id() == client.cluster_id()
    {
        note!("warning: --meta and --to-meta lead to the same cluster, so this makes no off-site copy");
    }
    client.namespace().limit_cache(METADATA_CACHE_BYTES);

    let mut options = ReceiveOptions::default();
    options.progress = sync.copy.progress.clone();
    options.is_dry_run = args.dry_run;
    options.is_forced = args.force;
    options.is_checksum = args.checksum;
    receive_snapshot(client, sender, target.bytes(), options).await.map_err(|error| match error.kind() {
        ErrorKind::NotEmpty if !args.force => CommandError::from(error)
            .hint("--force replaces its content, and a snapshot keeps it; or receive into another directory"),
        _ => copy_failure(error),
    })
}

/// Whether a copy to a bucket gets a manifest. Says so if a part of a snapshot does not.
pub async fn is_export(
    global: &GlobalArgs,
    client: &Client,
    args: &SyncArgs,
    source: &RemotePath,
) -> CommandResult<bool> {
    let attr = client.stat(source.bytes()).await?;
    let is_whole = args.exclude.is_empty() && client.whole_snapshot(&attr).await?.is_some();
    if attr.is_frozen() && !is_whole && !args.json {
        remark!(global, "a part of a snapshot gets no manifest, so the copy cannot be restored as a snapshot");
    }
    Ok(is_whole)
}

/// The further fields of `sync --json`.
pub fn snapshot_json(report: &SnapshotSyncReport) -> impl Serialize {
    json::object! {
        /// Null after a failure or a dry run.
        digest: report.digest.clone(),
        /// That of the received snapshot.
        snapshot_id: report.snapshot.as_ref().map(|snapshot| snapshot.id()),
        shared_files: report.shared_files,
        shared_bytes: report.shared_bytes,
    }
}
