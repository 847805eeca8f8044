//! `torchfs quota`: limits on the bytes and files of directories.

use super::connect;
use super::paths::RemotePaths;
use crate::args::{GlobalArgs, QuotaAction, QuotaArgs, QuotaLimit, RemotePath};
use crate::exit::{BatchResult, CommandResult};
use crate::output::{self, count_text, json, printable, size_text, table};
use std::ffi::OsString;
use torchfs_core::{Client, InodeId};
use torchfs_protocol::meta::{Quota, QuotaUsage};

pub async fn run(global: &GlobalArgs, args: QuotaArgs) -> CommandResult {
    match args.action {
        QuotaAction::Set { paths, bytes, files, snapshot_bytes } => {
            set_all(global, &paths, [bytes, files, snapshot_bytes]).await
        }
        QuotaAction::Rm { paths } => set_all(global, &paths, [Some(QuotaLimit(None)); 3]).await,
        QuotaAction::Ls { json: is_json } => {
            let quotas = connect(global).await?.quotas().await?;
            if is_json {
                json::print(&quotas.iter().map(json::quota).collect::<Vec<_>>())?;
            } else {
                print_table(&quotas)?;
            }
            Ok(())
        }
    }
}

/// The limits on bytes, on files, and on the bytes in snapshots. One that is not given stays.
type NewLimits = [Option<QuotaLimit>; 3];

async fn set_all(global: &GlobalArgs, given: &[OsString], limits: NewLimits) -> CommandResult {
    let mut results = BatchResult::new("quota");
    let RemotePaths { client, paths, .. } = RemotePaths::expand_to_change(global, given, &mut results).await?;
    let before = client.quotas().await?;
    let mut changed = Vec::new();
    for path in &paths {
        let outcome = set(&client, path, &before, limits).await;
        changed.extend(results.check(path, outcome)?);
    }
    // A forgotten unit would stop all writers unnoticed.
    for usage in client.quotas().await?.iter().filter(|usage| changed.contains(&usage.ino) && !global.quiet) {
        let exceeds = |used: u64, limit: Option<u64>| limit.is_some_and(|limit| used > limit);
        if exceeds(usage.bytes, usage.quota.bytes) || exceeds(usage.files, usage.quota.files) {
            let (path, bytes, files) = (printable(&usage.path), size_text(usage.bytes), count_text(usage.files));
            note!(
                "torchfs: warning: {path} exceeds this quota already: it has {bytes} in {files} files and directories"
            );
        }
        if let Some(snapshots) = usage.snapshots.filter(|snapshots| exceeds(snapshots.bytes, snapshots.limit)) {
            let (path, bytes) = (printable(&usage.path), size_text(snapshots.bytes));
            note!("torchfs: warning: the snapshots of {path} exceed this quota already: they have {bytes}");
        }
    }
    results.finish()
}

async fn set(
    client: &Client,
    path: &RemotePath,
    before: &[QuotaUsage],
    [bytes, files, snapshot_bytes]: NewLimits,
) -> CommandResult<InodeId> {
    let ino = client.stat(path.bytes()).await?.ino;
    let usage = before.iter().find(|usage| usage.ino == ino);
    if let Some(QuotaLimit(limit)) = snapshot_bytes {
        client.set_snapshot_quota(path.bytes(), limit).await?;
    }
    let old = usage.map(|usage| usage.quota).unwrap_or_default();
    let quota = Quota::new(bytes.map_or(old.bytes, |new| new.0), files.map_or(old.files, |new| new.0));
    client.set_quota(path.bytes(), quota).await?;
    Ok(ino)
}

fn print_table(quotas: &[QuotaUsage]) -> std::io::Result<()> {
    let mut rows = table(&["size", "limit", "files", "limit", "snapshots", "limit", "directory"], ">>>>>><");
    let none = || "none".to_owned();
    for usage in quotas {
        rows.add_row([
            size_text(usage.bytes),
            usage.quota.bytes.map_or_else(none, size_text),
            count_text(usage.files),
            usage.quota.files.map_or_else(none, count_text),
            usage.snapshots.map_or_else(|| "?".to_owned(), |snapshots| size_text(snapshots.bytes)),
            usage.snapshots.map_or_else(|| "?".to_owned(), |snapshots| snapshots.limit.map_or_else(none, size_text)),
            printable(&usage.path),
        ]);
    }
    output::print_table(&rows)
}
