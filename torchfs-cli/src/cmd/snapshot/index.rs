//! `torchfs snapshot index`: builds or removes the index of a snapshot.

use crate::args::{GlobalArgs, SnapshotIndexArgs};
use crate::cmd::paths::find_path;
use crate::exit::CommandResult;
use crate::output::{counted, json, size_text};
use crate::progress::ProgressDisplay;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_protocol::meta::SnapshotInfo;
use torchfs_transfer::{IndexReport, Progress, index_snapshot, remove_snapshot_index};

pub async fn run(global: &GlobalArgs, args: &SnapshotIndexArgs, is_json: bool) -> CommandResult {
    let (client, path) = find_path(global, &args.path).await?;
    let report = if args.remove {
        remove_snapshot_index(&client, path.bytes()).await?;
        if !is_json {
            remark!(global, "the snapshot has no index now");
        }
        IndexReport::default()
    } else {
        let (progress, bar) = start_bar(global, client.snapshot_info(path.bytes()).await?.as_ref());
        let report = index_snapshot(&client, path.bytes(), progress).await?;
        drop(bar);
        show(global, &report, is_json);
        report
    };
    if is_json {
        json::print(&json::object! {
            path: String::from_utf8_lossy(path.bytes()),
            /// The size of the new index, or null if none was built.
            index_bytes: report.index_bytes,
            /// The files in its tar archives.
            members: report.members,
            /// The lines in its text files.
            lines: report.lines,
            /// The archives whose members it lacks.
            skipped_archives: report.skipped.len(),
        })?;
    }
    Ok(())
}

pub fn start_bar(global: &GlobalArgs, snapshot: Option<&SnapshotInfo>) -> (Arc<Progress>, ProgressDisplay) {
    let progress = Arc::<Progress>::default();
    progress.files_total.store(snapshot.map_or(0, |snapshot| snapshot.files), Relaxed);
    (progress.clone(), ProgressDisplay::start("index", progress, global))
}

pub fn show(global: &GlobalArgs, report: &IndexReport, is_json: bool) {
    if !report.skipped.is_empty() {
        let archives = counted(report.skipped.len() as u64, "archive", "archives");
        note!(
            "warning: the index is missing the members of {archives}, so Python reads the headers itself, and Rust \
             refuses them"
        );
        report.skipped.iter().for_each(|(path, reason)| note!("  {path}: {reason}"));
    }
    match report.index_bytes {
        _ if is_json => {}
        Some(bytes) => {
            let members =
                (report.members > 0).then(|| counted(report.members, "member", "members") + " of tar archives");
            let lines = (report.lines > 0).then(|| counted(report.lines, "line", "lines") + " of text");
            let rows = members.into_iter().chain(lines).collect::<Vec<_>>().join(" and ");
            remark!(global, "the index has {}{}{rows}", size_text(bytes), if rows.is_empty() { "" } else { ", with " });
        }
        None => remark!(global, "the snapshot has an index already"),
    }
}
