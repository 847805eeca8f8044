//! `torchfs policy`: the erasure coding of new files in a directory, how long deleted ones are kept, and write-back.

use super::paths::find_path;
use crate::args::{GlobalArgs, KeepTime, PolicyAction, PolicySwitch, ProfileArgs, RemotePath};
use crate::exit::CommandResult;
use crate::output::{self, duration_text};
use std::io::Write;
use std::time::Duration;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, admin};
use torchfs_protocol::meta::FileKind;

const DAY_SECONDS: u64 = 24 * 3600;

const NEAR_QUOTA: &str =
    "nothing is queued here now, because too little is left of a quota: see docs/operations/quotas.md";

pub async fn run(global: &GlobalArgs, args: ProfileArgs) -> CommandResult {
    match args.action {
        PolicyAction::Get { path } => {
            let (client, path) = find_path(global, &path).await?;
            get(&client, &path).await.map_err(|failure| failure.context(&path))
        }
        PolicyAction::Set { path, ec, keep_deleted, write_back, separate_switch } => {
            let write_back = separate_switch.or(write_back);
            let (client, path) = find_path(global, &path).await?;
            set(&client, &path, ec, keep_deleted, write_back).await.map_err(|failure| failure.context(&path))?;
            if matches!(write_back, Some(PolicySwitch::On)) && !global.quiet && is_near_quota(&client, &path).await? {
                note!("torchfs: warning: {NEAR_QUOTA}");
            }
            match ec {
                Some(ec) => warn_if_too_few_nodes(global, &client, ec).await,
                None => Ok(()),
            }
        }
    }
}

async fn get(client: &Client, path: &RemotePath) -> CommandResult {
    let attr = client.stat(path.bytes()).await?;
    let (profile, own) = client.namespace().profile(attr.ino).await?;
    // The record of a file has the code of its creation.
    let profile =
        if attr.kind == FileKind::Directory { profile } else { client.namespace().content_profile(attr.ino).await? };
    let source = |own| if own { "set here" } else { "inherited" };
    let mut out = output::stdout();
    writeln!(out, "{profile} ({})", source(own))?;
    if attr.kind == FileKind::Directory {
        let (retention, own) = client.namespace().retention(attr.ino).await?;
        writeln!(out, "deleted files are kept for {} ({})", retention_text(retention), source(own))?;
    }
    let write_back = client.write_back(path.bytes()).await?;
    if write_back.is_on || write_back.is_own {
        writeln!(out, "write-back is {} ({})", if write_back.is_on { "on" } else { "off" }, source(write_back.is_own))?;
    }
    if write_back.is_on && attr.kind == FileKind::Directory && is_near_quota(client, path).await? {
        writeln!(out, "{NEAR_QUOTA}")?;
    }
    Ok(out.flush()?)
}

async fn is_near_quota(client: &Client, directory: &RemotePath) -> CommandResult<bool> {
    let ino = client.stat(directory.bytes()).await?.ino;
    Ok(!client.namespace().quota_room(ino).await?.permits_queues())
}

/// `7 d`, `12 h`, `0 s`.
fn retention_text(retention: Duration) -> String {
    match retention.as_secs() {
        seconds @ 1.. if seconds % DAY_SECONDS == 0 => format!("{} d", seconds / DAY_SECONDS),
        seconds @ 1.. if seconds % 3600 == 0 => format!("{} h", seconds / 3600),
        _ => duration_text(retention),
    }
}

async fn set(
    client: &Client,
    path: &RemotePath,
    ec: Option<Profile>,
    keep: Option<KeepTime>,
    write_back: Option<PolicySwitch>,
) -> CommandResult {
    if let Some(profile) = ec {
        client.set_profile(path.bytes(), profile).await?;
    }
    if let Some(KeepTime(retention)) = keep {
        client.set_retention(path.bytes(), retention).await?;
    }
    if let Some(switch) = write_back {
        let own = match switch {
            PolicySwitch::On => Some(true),
            PolicySwitch::Off => Some(false),
            PolicySwitch::Inherit => None,
        };
        client.set_write_back(path.bytes(), own).await?;
    }
    Ok(())
}

/// Warns if an erasure code needs more storage nodes than are up.
pub async fn warn_if_too_few_nodes(global: &GlobalArgs, client: &Client, profile: Profile) -> CommandResult {
    if let Some(warning) = admin::profile_warning(client, profile).await?.filter(|_| !global.quiet) {
        note!("torchfs: warning: {warning}");
    }
    Ok(())
}
