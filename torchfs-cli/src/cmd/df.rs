//! `torchfs df`: used and free space.

use super::connect;
use super::status::write_deleted;
use crate::args::{DfArgs, GlobalArgs};
use crate::exit::CommandResult;
use crate::output::{self, json, size_text, table};
use std::io::Write;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_core::admin;

/// How long the size of deleted data is awaited.
const DELETED_PATIENCE: Duration = Duration::from_secs(3);

pub async fn run(global: &GlobalArgs, args: DfArgs) -> CommandResult {
    let client = connect(global).await?;
    let space = json::SpaceJson::from(client.fs_stat().await?);
    let mut out = output::stdout();
    if args.json {
        json::write(&mut out, &space)?;
    } else {
        write_table(&mut out, &space)?;
        let (status, retained) =
            tokio::join!(timeout(DELETED_PATIENCE, client.status()), admin::retained_totals(&client));
        if let Ok(Ok(status)) = status {
            writeln!(out, "files use {}, with parity", size_text(status.stored_bytes))?;
            write_deleted(&mut out, status.deleted_bytes, retained.unwrap_or_default())?;
            let other_bytes = space.used_bytes.saturating_sub(status.stored_bytes + status.deleted_bytes);
            if other_bytes > space.used_bytes / 100 {
                let other = size_text(other_bytes);
                writeln!(out, "{other} are old copies of moved shards, unfinished writes and headers of shards")?;
            }
        }
    }
    Ok(out.flush()?)
}

fn write_table(out: &mut impl Write, space: &json::SpaceJson) -> std::io::Result<()> {
    let mut table = table(&["capacity", "used", "free", "use", "for content", "profile", "inodes"], ">>>>><>");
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
