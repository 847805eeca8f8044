//! `torchfs snapshot`: makes, lists and removes snapshots. Its submodules compare, restore and hash them.

mod diff;
mod digest;
mod restore;

use super::paths::{RemotePaths, find_path};
use super::summary::{Summary, warn_of_links};
use super::{connect, program};
use crate::args::{GlobalArgs, RemotePath, SnapshotAction, SnapshotArgs};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, NameStyle, count_text, json, printable, short_time_text, size_text, table};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::meta::{SnapshotInfo, SnapshotState};
use torchfs_transfer::snapshot_paths::{part_below, real_path, split_label};
use torchfs_transfer::{Progress, links_out_of};

pub async fn run(global: &GlobalArgs, args: SnapshotArgs, stop: &mut StopSignals) -> CommandResult {
    let SnapshotArgs { action, path, label, json: is_json } = args;
    let action = match (action, path) {
        (Some(action), None) => action,
        (None, Some(path)) => SnapshotAction::Create { path, label },
        (Some(_), Some(_)) => {
            let failure = CommandError::usage("a subcommand comes before all paths");
            return Err(failure.hint("for a label with the name of a subcommand, write PATH@LABEL"));
        }
        (None, None) => return Err(CommandError::usage("a directory and a label are needed, or a subcommand")),
    };
    match action {
        SnapshotAction::Create { path, label } => {
            let summary = Summary::start(global).unless_json(is_json);
            let outcome = stop.before(Box::pin(create(global, &path, label, summary, is_json))).await;
            outcome.unwrap_or_else(|| {
                let hint = format!("`{} snapshot ls` shows its state", program());
                remark!(global, "interrupted; a build that has begun goes on in the cluster\n  hint: {hint}");
                Err(CommandError::silent(Exit::Interrupted))
            })
        }
        SnapshotAction::Ls { path } => stop.or_interrupted(list(global, path.as_deref(), is_json)).await,
        SnapshotAction::Rm { paths } => stop.or_interrupted(remove(global, &paths, is_json)).await,
        SnapshotAction::Diff { old, new } => stop.or_interrupted(diff::run(global, old, new, is_json)).await,
        SnapshotAction::Restore(args) => Box::pin(restore::run(global, &args, is_json, stop)).await,
        SnapshotAction::Digest(args) => stop.or_interrupted(digest::run(global, &args, is_json)).await,
    }
}

async fn create(
    global: &GlobalArgs,
    given: &OsStr,
    label: Option<String>,
    summary: Summary,
    is_json: bool,
) -> CommandResult {
    // Before the connection, because the word may be a mistyped subcommand.
    if label.is_none() && !given.as_bytes().contains(&b'@') {
        return Err(needs_label().context(printable(given.as_bytes())));
    }
    let (given, label) = match split_given(given).filter(|_| label.is_none()) {
        Some((source, label)) => (source, Some(label.to_owned())),
        None => (given, label),
    };
    let (client, path) = find_path(global, given).await?;
    let (source, label) = match label {
        Some(label) => (path, label),
        None => source_and_label(&path).map_err(|failure| failure.context(&path))?,
    };
    let progress = Arc::<Progress>::default();
    let bar = ProgressDisplay::start("snapshot", progress.clone(), global);
    let update = |snapshot: &SnapshotInfo| {
        progress.files_total.store(snapshot.expected_files.max(snapshot.files), Relaxed);
        progress.files.store(snapshot.files, Relaxed);
    };
    let created = client.create_snapshot_with(source.bytes(), &label, update).await;
    let snapshot = created.map_err(|error| CommandError::from(error).context(&source))?;
    let links = links_out_of(&client, &snapshot.path).await.map_err(|error| {
        let error = error.context("the snapshot is made, but its symbolic links could not be listed");
        CommandError::from(error).context(printable(&snapshot.path))
    })?;
    drop(bar);
    if is_json {
        return Ok(json::print(&json::object! {
            #[serde(flatten)]
            snapshot: json::snapshot(&snapshot, state_word(snapshot.state)),
            /// Symbolic links that are absolute, or pass above the root of the snapshot.
            outside_links: links.count,
            first_outside_link: links.example.as_ref().map(|(path, _)| String::from_utf8_lossy(path.bytes())),
        })?);
    }
    summary.show(format_args!("{}; id {}", summary.text(snapshot.files, snapshot.bytes), snapshot.id()));
    summary.show("  hint: programs that walk the directory above see it, unless the mount has `-o hide_snapshots`");
    let hint = "what is outside can still change; relative links that stay inside are frozen with it";
    warn_of_links(&links, ["leads out of the snapshot", "lead out of the snapshot"], hint);
    let mut out = output::stdout();
    out.write_all(&NameStyle::for_stdout().bytes(&snapshot.path))?;
    writeln!(out)?;
    Ok(out.flush()?)
}

/// Splits `DIR@LABEL` before the directory is located, because `MOUNTPOINT@LABEL` is outside the mount. Other forms are
/// left to [`source_and_label`].
fn split_given(given: &OsStr) -> Option<(&OsStr, &str)> {
    let at = given.as_bytes().iter().rposition(|&byte| byte == b'@')?;
    let (source, label) = (&given.as_bytes()[..at], std::str::from_utf8(&given.as_bytes()[at + 1..]).ok()?);
    (!source.is_empty() && !source.ends_with(b"/") && !label.contains('/')).then(|| (OsStr::from_bytes(source), label))
}

/// What a snapshot with this path is made of.
fn source_and_label(path: &RemotePath) -> CommandResult<(RemotePath, String)> {
    let (source, label) = split_label(path.bytes()).ok_or_else(needs_label)?;
    if source.has_trailing_slash() && source.bytes() != b"/" {
        return Err(CommandError::usage("a snapshot is beside its source: write DIR@LABEL without a '/' before '@'"));
    }
    let label = String::from_utf8(label.to_vec()).map_err(|_| CommandError::usage("a label must be UTF-8"))?;
    Ok((source, label))
}

fn needs_label() -> CommandError {
    let hint =
        format!("`{0} snapshot /data v3` makes /data@v3; `{0} snapshot --help` lists the subcommands", program());
    CommandError::usage("a label is needed").hint(hint)
}

async fn list(global: &GlobalArgs, given: Option<&OsStr>, is_json: bool) -> CommandResult {
    let (client, path) = match given {
        Some(given) => find_path(global, given).await?,
        None => (connect(global).await?, RemotePath::new(b"/")),
    };
    let (mut snapshots, real) = (client.snapshots().await?, real_path(&client, &path).await?);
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
    let is_ready = |snapshot: &SnapshotInfo| snapshot.state == SnapshotState::Ready;
    let state_title = if snapshots.iter().all(is_ready) { "" } else { "state" };
    let mut rows = table(&["snapshot", "time (UTC)", "files", "size", "added", "id", state_title], "<<>>><<");
    for snapshot in snapshots {
        rows.add_row([
            printable(&snapshot.path),
            short_time_text(snapshot.created),
            count_text(snapshot.files),
            size_text(snapshot.bytes),
            size_text(snapshot.added_bytes),
            snapshot.id(),
            if is_ready(snapshot) { "" } else { state_word(snapshot.state) }.to_owned(),
        ]);
    }
    let mut out = output::stdout();
    output::write_table(&mut out, &rows)?;
    writeln!(out, "{}", output::kept_by_snapshots_text(kept_bytes))?;
    out.flush()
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
    let RemotePaths { client, paths, .. } = RemotePaths::expand(global, given, &mut results).await?;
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
