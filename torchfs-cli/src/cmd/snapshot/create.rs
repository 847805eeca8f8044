//! `torchfs snapshot create`: makes a snapshot, and the index of a large one. A signal cancels its build.

use super::{index, state_word};
use crate::args::{GlobalArgs, RemotePath, SnapshotCreateArgs};
use crate::cmd::paths::find_path;
use crate::cmd::program;
use crate::cmd::summary::{Summary, warn_of_links};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{self, NameStyle, json, printable};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use std::ffi::OsStr;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_core::{Client, ErrorKind, SnapshotOptions};
use torchfs_protocol::meta::SnapshotInfo;
use torchfs_transfer::snapshot_paths::split_label;
use torchfs_transfer::{IndexReport, Progress, index_large_snapshot, index_snapshot, links_out_of};

/// How long the command tries to cancel its build after a signal. Another signal ends that.
const CANCEL_DEADLINE: Duration = Duration::from_secs(5);

pub async fn run(
    global: &GlobalArgs,
    (given, label): (&OsStr, Option<String>),
    args: SnapshotCreateArgs,
    is_json: bool,
    stop: &mut StopSignals,
) -> CommandResult {
    let summary = Summary::start(global).unless_json(is_json);
    let located = stop.before(Box::pin(locate(global, given, label))).await;
    let (client, source, label) = located.ok_or_else(|| CommandError::silent(Exit::Interrupted))??;
    let mut options = SnapshotOptions::default();
    (options.message, options.is_protected) = (args.message.unwrap_or_default(), args.protect);
    let failed = |error| CommandError::from(error).context(&source);

    let progress = Arc::<Progress>::default();
    let bar = ProgressDisplay::start("snapshot", progress.clone(), global);
    let update = |snapshot: &SnapshotInfo| {
        progress.files_total.store(snapshot.expected_files.max(snapshot.files), Relaxed);
        progress.files.store(snapshot.files, Relaxed);
    };
    let mut request = Box::pin(client.begin_snapshot(source.bytes(), &label, &options));
    let Some(number) = stop.before(&mut request).await.transpose().map_err(failed)? else {
        drop(bar);
        // The request may have reached the cluster.
        return Err(cancel(global, &client, async { request.await.ok() }, stop).await);
    };
    let Some(snapshot) = stop.before(Box::pin(client.wait_for_snapshot(number, update))).await else {
        drop(bar);
        return Err(cancel(global, &client, async { Some(number) }, stop).await);
    };
    let snapshot = snapshot.map_err(failed)?;
    drop(bar);
    let later = format!("`{} snapshot index {}` builds its index", program(), printable(&snapshot.path));
    let finish = async {
        if !is_json {
            report(&client, &snapshot, (&summary, None), is_json).await?;
        }
        let indexed = if args.no_index { Ok(None) } else { build_index(global, &client, &snapshot, args.index).await };
        if is_json {
            report(&client, &snapshot, (&summary, indexed.as_ref().ok().and_then(Option::as_ref)), is_json).await?;
        }
        match indexed.map_err(|error| error.context("the snapshot is made, but its index is not")) {
            Ok(built) => built.iter().for_each(|built| index::show(global, built, is_json)),
            Err(error) if args.index => return Err(CommandError::from(error).hint(later.clone())),
            Err(error) => note!("warning: {error}\n  hint: {later}"),
        }
        Ok(())
    };
    let finished = stop.before(Box::pin(finish)).await;
    finished.unwrap_or_else(|| {
        remark!(global, "interrupted, but the snapshot is made\n  hint: {later}");
        Err(CommandError::silent(Exit::Interrupted))
    })
}

/// `None` if the snapshot is too small to need one.
async fn build_index(
    global: &GlobalArgs,
    client: &Client,
    snapshot: &SnapshotInfo,
    is_demanded: bool,
) -> torchfs_core::Result<Option<IndexReport>> {
    let (progress, _bar) = index::start_bar(global, Some(snapshot));
    match is_demanded {
        true => index_snapshot(client, &snapshot.path, progress).await.map(Some),
        false => index_large_snapshot(client, snapshot, progress).await,
    }
}

/// Cancels a build, and says what became of it. `number` gives none if the request has failed.
async fn cancel(
    global: &GlobalArgs,
    client: &Client,
    number: impl Future<Output = Option<u64>>,
    stop: &mut StopSignals,
) -> CommandError {
    let cancelling = async { Some(client.cancel_snapshot(number.await?).await) };
    match stop.before(Box::pin(timeout(CANCEL_DEADLINE, cancelling))).await.and_then(|answer| answer.ok()?) {
        Some(Ok(())) => remark!(global, "interrupted; the build is cancelled"),
        Some(Err(error)) if error.kind() == ErrorKind::InvalidInput => {
            remark!(global, "interrupted, but the snapshot is made");
        }
        _ => {
            let hint = format!("`{} snapshot ls` shows its state", program());
            remark!(global, "interrupted; a build that has begun continues in the cluster\n  hint: {hint}");
        }
    }
    CommandError::silent(Exit::Interrupted)
}

/// The cluster, the source and the label that the arguments mean.
async fn locate(
    global: &GlobalArgs,
    given: &OsStr,
    label: Option<String>,
) -> CommandResult<(Client, RemotePath, String)> {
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
    Ok((client, source, label))
}

async fn report(
    client: &Client,
    snapshot: &SnapshotInfo,
    (summary, index): (&Summary, Option<&IndexReport>),
    is_json: bool,
) -> CommandResult {
    let links = links_out_of(client, &snapshot.path).await.map_err(|error| {
        let error = error.context("the snapshot is made, but its symbolic links could not be listed");
        CommandError::from(error).context(printable(&snapshot.path))
    })?;
    if is_json {
        return Ok(json::print(&json::object! {
            #[serde(flatten)]
            snapshot: json::snapshot(snapshot, state_word(snapshot.state)),
            /// Symbolic links that are absolute, or pass above the root of the snapshot.
            outside_links: links.count,
            first_outside_link: links.example.as_ref().map(|(path, _)| String::from_utf8_lossy(path.bytes())),
            /// The size of its index, or null if none was built.
            index_bytes: index.and_then(|index| index.index_bytes),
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
