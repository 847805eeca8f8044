//! `torchfs compact`: stores small files together, as mounts and metadata nodes do once a day, or changes their code.

use super::paths::RemotePaths;
use crate::args::{CompactArgs, GlobalArgs};
use crate::exit::{BatchResult, CommandResult};
use crate::output::{counted, size_text};
use crate::progress::ProgressDisplay;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use torchfs_core::{Client, RemotePath};
use torchfs_protocol::text::shell_quoted_bytes;
use torchfs_transfer::{
    CompactOptions, CompactReport, Progress, RecodeReport, compact_if_due, compact_tree, recode_tree,
};
use tracing::{info, warn};

/// Time between two checks whether a compaction is due. A process that ends earlier has compacted nothing.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

pub async fn run(global: &GlobalArgs, args: CompactArgs) -> CommandResult {
    let (mut results, progress) = (BatchResult::new("compact"), Arc::<Progress>::default());
    let RemotePaths { client, paths, .. } = RemotePaths::expand(global, &args.paths, &mut results).await?;
    let mut total = CompactReport::default();
    let mut remarks = Vec::new();
    let mut has_report = false;
    let display = ProgressDisplay::start(if args.recode { "recoding" } else { "compacting" }, progress.clone(), global);
    let options = CompactOptions { is_dry_run: args.dry_run, ..CompactOptions::default() };
    for path in &paths {
        let report = match args.recode {
            true => recode_tree(&client, path.bytes(), options, &progress).await.map(|report| {
                remarks.extend(recode_remarks(path, &report, options));
                report.moves
            }),
            false => compact_tree(&client, path.bytes(), options, &progress).await,
        };
        let report = match report {
            Ok(report) => report,
            Err(error) => {
                let has_path = error.to_string().starts_with(&path.to_string());
                results.note(Err(if has_path { error } else { error.context(path) }.into()))?;
                continue;
            }
        };
        has_report = true;
        total.add(report);
        for (path, error) in std::mem::take(&mut total.failed) {
            results.note(Err(error.context(path).into()))?;
        }
    }
    drop(display);
    if !has_report {
        return results.finish();
    }
    // Files that change meanwhile keep the stripes that others have left.
    let freed = total.stored_before_bytes.saturating_sub(total.stored_bytes);
    let files = counted(total.moved, "file", "files");
    let (before, after) = (size_text(total.stored_before_bytes), size_text(total.stored_bytes));
    let (could, became, are) =
        if args.dry_run { ("could be ", "would become", "would be") } else { ("", "became", "are being") };
    let (done, freed) = if args.recode {
        ("recoded, with those of snapshots", String::new())
    } else {
        ("compacted", format!(", {} {are} freed", size_text(freed)))
    };
    let printed =
        print_result!("{files} of {} {could}{done}: {before} on storage nodes {became} {after}{freed}", total.examined);
    if args.dry_run && !args.recode && total.moved > 0 {
        announce!("it takes up to {after} of extra space, for ten minutes or until the next backup of the metadata");
    }
    let printed = printed.and_then(|()| remarks.iter().try_for_each(|remark| print_result!("{remark}")));
    if !args.recode && total.moved == 0 && total.examined > 0 {
        announce!("deleted files keep their space while a snapshot or a copy has them, and until ten minutes after");
        announce!("their retention, unless they were removed with `rm --now`");
    }
    if total.changed > 0 {
        announce!("{} changed meanwhile and left as they are", counted(total.changed, "file was", "files were"));
    }
    results.finish()?;
    Ok(printed?)
}

/// The lines on the space and the indexes of a recode.
fn recode_remarks(path: &RemotePath, report: &RecodeReport, options: CompactOptions) -> Vec<String> {
    let mut lines = Vec::new();
    if options.is_dry_run && report.peak_bytes > 0 {
        lines.push(format!("{path} needs {} of extra space at the peak", size_text(report.peak_bytes)));
    }
    if report.shared_bytes > 0 {
        let size = size_text(report.shared_bytes);
        lines.push(format!(
            "{size} of old stripes stay for deleted files, or for other files that are not recoded with {path}"
        ));
    }
    if report.backup_bytes > 0 {
        let size = size_text(report.backup_bytes);
        lines.push(format!("{size} of old stripes stay for the latest backup, until the next `torchfs meta backup`"));
    }
    lines.extend(report.renewed_indexes.iter().map(|path| format!("the index of {path} was renewed")));
    for path in report.outdated_indexes.iter().map(|path| shell_quoted_bytes(path.bytes())) {
        if options.is_dry_run {
            lines.push(format!("the index of {path} would be renewed"));
        } else {
            lines.push(format!(
                "the index of {path} has stale data locations, which slows its readers. When no job uses it, run:"
            ));
            lines.push(format!("  torchfs snapshot index --remove {path} && torchfs snapshot index {path}"));
        }
    }
    lines
}

/// Compacts all files once a day, unless another process of the cluster has done so. `client` returns `None` while there is
/// no connection, or nothing to gain.
pub async fn run_daily(client: impl AsyncFn() -> Option<Client>) -> ! {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(client) = client().await else { continue };
        match compact_if_due(&client, SystemTime::now().into()).await {
            Ok(Some(CompactReport { moved, stored_before_bytes, stored_bytes, failed, .. })) => {
                let (freed_bytes, failed) = (stored_before_bytes.saturating_sub(stored_bytes), failed.len());
                info!(moved, freed_bytes, failed, "compacted files");
            }
            Ok(None) => {}
            Err(error) => warn!(%error, "cannot compact files; retrying in an hour"),
        }
    }
}
