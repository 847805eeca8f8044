//! `torchfs df`: used and free space, what snapshots keep, and the remaining quota.

use super::connect;
use super::paths::find_path;
use super::status::write_deleted;
use crate::args::{DfArgs, GlobalArgs, RemotePath};
use crate::exit::CommandResult;
use crate::output::{self, json, size_text, table};
use std::cmp::Reverse;
use std::io::Write;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_core::{Client, InodeId, admin};
use torchfs_protocol::meta::{FileKind, FsStat, QuotaRoom, QuotaUsage, SnapshotUsage};

/// How long the size of deleted data is awaited.
const DELETED_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn run(global: &GlobalArgs, args: DfArgs) -> CommandResult {
    let (client, directory) = match &args.path {
        Some(path) => {
            let (client, path) = find_path(global, path).await?;
            let directory = directory_of(&client, &path).await.map_err(|failure| failure.context(&path))?;
            (client, directory)
        }
        None => (connect(global).await?, InodeId::ROOT),
    };
    let room = client.namespace().quota_room(directory).await?;
    let (profile, _) = client.namespace().profile(directory).await?;
    let mut space = json::SpaceJson::from(FsStat { profile: Some(profile), ..client.fs_stat().await? });
    let writable = client.writable_bytes(profile).await?;
    let overview = timeout(DELETED_TIMEOUT, client.meta().overview()).await.ok().and_then(Result::ok);
    space.content_bytes = writable.unwrap_or(space.content_bytes);
    space.compactable_bytes = overview.as_ref().filter(|found| !found.is_counting).map(|found| found.compactable_bytes);
    let snapshots = client.snapshot_totals().await?;
    let quotas = quotas_with_snapshots(&client).await?;
    let mut out = output::stdout();
    if args.json {
        json::write(&mut out, &json::space(&space, room, snapshots.kept_bytes, &quotas))?;
    } else {
        write_table(&mut out, &space)?;
        if writable.is_none() && overview.is_some() {
            writeln!(out, "nothing fits with full redundancy until {} storage nodes run", profile.shards())?;
        }
        write_room(&mut out, &space, room)?;
        if let Some(found) = overview.as_ref().filter(|found| found.is_worth_compacting(space.used_bytes)) {
            writeln!(out, "`torchfs compact /` can free up to {}", size_text(found.compactable_bytes))?;
        }
        if snapshots.snapshots > 0 {
            writeln!(out, "{}", output::kept_by_snapshots_text(snapshots.kept_bytes))?;
        }
        write_snapshots(&mut out, &quotas)?;
        let (status, retained) =
            tokio::join!(timeout(DELETED_TIMEOUT, client.status()), admin::retained_totals(&client));
        if let Ok(Ok(status)) = status {
            let users = if snapshots.snapshots > 0 { "files and snapshots" } else { "files" };
            writeln!(out, "{users} use {}, with parity", size_text(status.stored_bytes))?;
            write_deleted(&mut out, status.deleted_bytes, retained?, overview.as_ref())?;
            let other_bytes = space.used_bytes.saturating_sub(status.stored_bytes + status.deleted_bytes);
            if other_bytes > space.used_bytes / 100 {
                let other = size_text(other_bytes);
                writeln!(out, "{other} are old copies of moved shards, unfinished writes and headers of shards")?;
            }
        }
    }
    Ok(out.flush()?)
}

/// The directory at a path, or that of the file there.
async fn directory_of(client: &Client, path: &RemotePath) -> CommandResult<InodeId> {
    let attr = client.stat(path.bytes()).await?;
    if attr.kind == FileKind::Directory {
        return Ok(attr.ino);
    }
    Ok(client.namespace().resolve(path.bytes()).await?.parent)
}

/// The quotas whose snapshots have data or a limit, the largest first.
async fn quotas_with_snapshots(client: &Client) -> CommandResult<Vec<QuotaUsage>> {
    let mut quotas = client.quotas().await?;
    quotas.retain(|quota| quota.snapshots.unwrap_or_default() != SnapshotUsage::default());
    quotas.sort_by_key(|quota| Reverse(quota.snapshots.map(|snapshots| snapshots.bytes)));
    Ok(quotas)
}

fn write_snapshots(out: &mut impl Write, quotas: &[QuotaUsage]) -> std::io::Result<()> {
    for quota in quotas {
        let SnapshotUsage { bytes, limit, .. } = quota.snapshots.unwrap_or_default();
        let limit = limit.map_or_else(|| ", without a limit".to_owned(), |limit| format!(" of {}", size_text(limit)));
        writeln!(out, "snapshots of {} have {}{limit}", output::printable(&quota.path), size_text(bytes))?;
    }
    Ok(())
}

fn write_room(out: &mut impl Write, space: &json::SpaceJson, room: QuotaRoom) -> std::io::Result<()> {
    if let Some(bytes) = room.bytes {
        write!(out, "quota: {} of {} are free", size_text(bytes.free), size_text(bytes.limit))?;
        if space.content_bytes < bytes.free {
            write!(out, ", but the cluster has space for only {}", size_text(space.content_bytes))?;
        }
        writeln!(out)?;
    }
    if let Some(files) = room.files {
        let (free, limit) = (output::count_text(files.free), output::count_text(files.limit));
        writeln!(out, "quota: {free} of {limit} files are free")?;
    }
    if room != QuotaRoom::default() {
        writeln!(out, "  parity and deleted files count in no quota; the table is of the whole cluster")?;
    }
    Ok(())
}

fn write_table(out: &mut impl Write, space: &json::SpaceJson) -> std::io::Result<()> {
    let mut table = table(&["capacity", "used", "free", "use", "for content", "erasure code", "inodes"], ">>>>><>");
    let percent = (space.used_bytes as f64 * 100.0 / space.capacity_bytes.max(1) as f64).ceil();
    table.add_row([
        size_text(space.capacity_bytes),
        size_text(space.used_bytes),
        size_text(space.free_bytes),
        format!("{percent:.0} %"),
        size_text(space.content_bytes),
        space.profile.clone().unwrap_or_default(),
        output::count_text(space.inodes),
    ]);
    output::write_table(out, &table)
}
