//! The remark that a copy has left out the snapshots below its source.

use crate::args::RemotePath;
use crate::output::{counted, printable};
use torchfs_core::{Client, Result};
use torchfs_protocol::meta::{SnapshotInfo, SnapshotState};
use torchfs_transfer::snapshot_paths::part_below;

/// Says once that a copy of these directories has left out snapshots, if it has. The copy is complete, so a failure of
/// this remark is only logged.
pub async fn note_snapshots_left_out(client: &Client, sources: &[RemotePath]) {
    match snapshots_below(client, sources).await.as_deref() {
        Ok([]) => {}
        Ok(all @ [first, ..]) => {
            let (count, first) = (counted(all.len() as u64, "snapshot", "snapshots"), printable(&first.path));
            let more = if all.len() > 1 { ", ..." } else { "" };
            note!("{count} skipped ({first}{more}); a snapshot is copied only if it is given as a source");
        }
        Err(error) => tracing::warn!(%error, "cannot determine whether the copy skipped snapshots"),
    }
}

async fn snapshots_below(client: &Client, directories: &[RemotePath]) -> Result<Vec<SnapshotInfo>> {
    let mut snapshots = if directories.is_empty() { Vec::new() } else { client.snapshots().await? };
    snapshots.retain(|snapshot| snapshot.state == SnapshotState::Ready);
    if snapshots.is_empty() {
        return Ok(snapshots);
    }
    let mut real = Vec::with_capacity(directories.len());
    for directory in directories {
        real.push(client.real_path(directory).await?);
    }
    snapshots.retain(|snapshot| {
        real.iter().any(|directory| part_below(directory.bytes(), &snapshot.path).is_some_and(|rest| !rest.is_empty()))
    });
    Ok(snapshots)
}
