//! `torchfs snapshot`: lists, protects and removes snapshots. Its submodules make, compare, restore, hash and index them.

mod create;
mod diff;
mod digest;
mod index;
mod restore;

use super::connect;
use super::paths::{RemotePaths, find_path};
use crate::args::{GlobalArgs, RemotePath, SnapshotAction, SnapshotArgs};
use crate::exit::{BatchResult, CommandError, CommandResult};
use crate::output::{self, count_text, json, printable, short_time_text, size_text, table};
use crate::signal::StopSignals;
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use torchfs_protocol::meta::{SnapshotInfo, SnapshotState};
use torchfs_transfer::snapshot_paths::{part_below, split_label};

pub async fn run(global: &GlobalArgs, args: SnapshotArgs, stop: &mut StopSignals) -> CommandResult {
    let SnapshotArgs { action, path, label, options, json: is_json } = args;
    let action = match (action, path) {
        (Some(_), None) if options.message.is_some() || options.protect => {
            return Err(CommandError::usage("--message and --protect are for a new snapshot, and come after `create`"));
        }
        (Some(_), None) if options.index || options.no_index => {
            return Err(CommandError::usage("--index and --no-index are for a new snapshot, and come after `create`"));
        }
        (Some(action), None) => action,
        (None, Some(path)) => SnapshotAction::Create { path, label, options },
        (Some(_), Some(_)) => {
            let failure = CommandError::usage("a subcommand comes before all paths");
            return Err(failure.hint("for a label with the name of a subcommand, write PATH@LABEL"));
        }
        (None, None) => return Err(CommandError::usage("a directory and a label are needed, or a subcommand")),
    };
    match action {
        SnapshotAction::Create { path, label, options } => {
            Box::pin(create::run(global, (&path, label), options, is_json, stop)).await
        }
        SnapshotAction::Ls { path } => stop.or_interrupted(list(global, path.as_deref(), is_json)).await,
        SnapshotAction::Rm { paths } => stop.or_interrupted(remove(global, &paths, is_json)).await,
        SnapshotAction::Protect { paths } => {
            stop.or_interrupted(set_protection(global, &paths, ProtectionChange::Protect, is_json)).await
        }
        SnapshotAction::Unprotect { paths } => {
            stop.or_interrupted(set_protection(global, &paths, ProtectionChange::Unprotect, is_json)).await
        }
        SnapshotAction::Diff { old, new } => stop.or_interrupted(diff::run(global, old, new, is_json)).await,
        SnapshotAction::Restore(args) => Box::pin(restore::run(global, &args, is_json, stop)).await,
        SnapshotAction::Index(args) => stop.or_interrupted(index::run(global, &args, is_json)).await,
        SnapshotAction::Digest(args) => stop.or_interrupted(digest::run(global, &args, is_json)).await,
    }
}

async fn list(global: &GlobalArgs, given: Option<&OsStr>, is_json: bool) -> CommandResult {
    let (client, path) = match given {
        Some(given) => find_path(global, given).await?,
        None => (connect(global).await?, RemotePath::new(b"/")),
    };
    let mut snapshots = client.snapshots().await?;
    let real = client.real_path(&path).await?;
    snapshots.retain(|snapshot| {
        part_below(real.bytes(), &snapshot.path).is_some()
            || part_below(&snapshot.path, real.bytes()).is_some()
            || split_label(&snapshot.path).is_some_and(|(source, _)| source.bytes() == real.bytes())
    });
    if snapshots.is_empty() {
        // A source may be gone, but a mistyped path must not look like one without snapshots.
        client.stat(path.bytes()).await?;
    }
    let kept_bytes = client.snapshot_totals().await?.kept_bytes;
    if is_json {
        let all: Vec<_> = snapshots.iter().map(|one| json::snapshot(one, state_word(one.state))).collect();
        json::print(&json::object! {
            snapshots: all,
            /// In the whole cluster: the space, with parity, that nothing but snapshots uses.
            snapshot_bytes: kept_bytes,
        })?;
    } else {
        print_table(&snapshots, kept_bytes)?;
    }
    Ok(())
}

fn print_table(snapshots: &[SnapshotInfo], kept_bytes: u64) -> io::Result<()> {
    let optional: Vec<[String; 3]> = snapshots.iter().map(optional_cells).collect();
    let used: Vec<usize> = (0..3).filter(|&column| optional.iter().any(|cells| !cells[column].is_empty())).collect();
    let mut header = vec!["snapshot", "time (UTC)", "files", "size", "added", "id"];
    header.extend(used.iter().map(|&column| ["state", "token", "message"][column]));
    let mut rows = table(&header, &"<<>>><<<<"[..header.len()]);
    for (snapshot, optional) in snapshots.iter().zip(optional) {
        let cells = [
            printable(&snapshot.path),
            short_time_text(snapshot.created),
            count_text(snapshot.files),
            size_text(snapshot.bytes),
            size_text(snapshot.added_bytes),
            snapshot.id(),
        ];
        rows.add_row(cells.into_iter().chain(used.iter().map(|&column| optional[column].clone())));
    }
    let mut out = output::stdout();
    output::write_table(&mut out, &rows)?;
    writeln!(out, "{}", output::kept_by_snapshots_text(kept_bytes))?;
    out.flush()
}

/// The state, the token and the message. A column that would be empty is left out.
fn optional_cells(snapshot: &SnapshotInfo) -> [String; 3] {
    let state = match snapshot.state {
        SnapshotState::Ready if snapshot.is_protected => "protected",
        SnapshotState::Ready => "",
        other => state_word(other),
    };
    let token = snapshot.token_name.clone().or_else(|| snapshot.token.map(|id| id.to_string())).unwrap_or_default();
    [state, &token, &snapshot.message].map(|text| printable(text.as_bytes()))
}

fn state_word(state: SnapshotState) -> &'static str {
    match state {
        SnapshotState::Queued => "queued",
        SnapshotState::Building => "building",
        SnapshotState::Ready => "ready",
        SnapshotState::Removing => "removing",
        _ => "unknown",
    }
}

async fn remove(global: &GlobalArgs, given: &[OsString], is_json: bool) -> CommandResult {
    let (mut results, mut removed) = (BatchResult::new("snapshot"), Vec::new());
    let RemotePaths { client, paths: patterns, .. } = RemotePaths::find(global, given).await?;
    let mut paths = Vec::new();
    for pattern in &patterns {
        super::paths::check_narrow_pattern(&client, pattern, super::paths::PatternScope::Existing).await?;
        paths.extend(results.check(pattern, client.expand_snapshot_pattern(pattern).await)?.unwrap_or_default());
    }
    for path in &paths {
        if results.check(path, client.remove_snapshot(path.bytes()).await)?.is_some() {
            removed.push(String::from_utf8_lossy(path.bytes()));
        }
    }
    if is_json {
        json::print(&json::object! { removed: removed })?;
    }
    results.finish()
}

#[derive(Clone, Copy)]
enum ProtectionChange {
    Protect,
    Unprotect,
}

async fn set_protection(
    global: &GlobalArgs,
    given: &[OsString],
    change: ProtectionChange,
    is_json: bool,
) -> CommandResult {
    let (mut results, mut changed) = (BatchResult::new("snapshot"), Vec::new());
    let RemotePaths { client, paths, .. } = RemotePaths::expand_to_change(global, given, &mut results).await?;
    for path in &paths {
        let outcome = match change {
            ProtectionChange::Protect => client.protect_snapshot(path.bytes()).await,
            ProtectionChange::Unprotect => client.unprotect_snapshot(path.bytes()).await,
        };
        changed.extend(results.check(path, outcome)?.map(|()| String::from_utf8_lossy(path.bytes())));
    }
    match change {
        _ if !is_json => {}
        ProtectionChange::Protect => json::print(&json::object! { protected: changed })?,
        ProtectionChange::Unprotect => json::print(&json::object! { unprotected: changed })?,
    }
    results.finish()
}
