//! `torchfs snapshot diff`: prints the differences between two directories while it finds them.

use crate::args::GlobalArgs;
use crate::cmd::paths::RemotePaths;
use crate::cmd::program;
use crate::cmd::summary::Summary;
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{self, NameStyle, counted, json, shell_quoted};
use crate::progress::ProgressDisplay;
use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_protocol::meta::FileKind;
use torchfs_transfer::snapshot_paths::{live_path, split_label};
use torchfs_transfer::{Progress, TreeChange, TreeChangeKind, diff_trees};

pub async fn run(global: &GlobalArgs, old: OsString, new: Option<OsString>, is_json: bool) -> CommandResult {
    let summary = Summary::start(global).unless_json(is_json);
    let given: Vec<OsString> = std::iter::once(old).chain(new).collect();
    let RemotePaths { client, paths, .. } =
        RemotePaths::find(global, &given).await.map_err(|failure| with_label_hint(failure, &given))?;
    let old = &paths[0];
    let new = match paths.get(1) {
        Some(new) => new.clone(),
        None => live_path(&client, old).await?.ok_or_else(|| {
            CommandError::usage("is in no snapshot").hint("give a second directory to compare it with").context(old)
        })?,
    };
    let progress = Arc::<Progress>::default();
    if let Some(snapshot) = client.snapshot_info(old.bytes()).await?.filter(|snapshot| snapshot.path == old.bytes()) {
        progress.files_total.store(snapshot.files, Relaxed);
    }
    let mut diff = diff_trees(&client, old.bytes(), new.bytes(), progress.clone()).await?;
    let mut bar = Some(ProgressDisplay::start("diff", progress, global));
    let (mut out, is_terminal, mut changes) = (output::stdout(), io::stdout().is_terminal(), 0);
    let style = NameStyle::for_stdout();
    while let Some(change) = diff.next_change().await? {
        changes += 1;
        write_change(&mut out, &change, style, is_json).map_err(output_failure)?;
        if is_terminal {
            // The bar would overwrite the lines.
            drop(bar.take());
            out.flush()?;
        }
    }
    drop(bar);
    out.flush().map_err(output_failure)?;
    let count = counted(changes, "difference", "differences");
    summary.show(format_args!("{count} between {old} and {new} in {}", summary.time()));
    if changes == 0 { Ok(()) } else { Err(CommandError::silent(Exit::Failed)) }
}

/// Explains that a snapshot is written with `@`, if the second argument looks like a label.
fn with_label_hint(failure: CommandError, given: &[OsString]) -> CommandError {
    let [old, label] = given else { return failure };
    let (old, label) = (old.as_bytes(), label.as_bytes());
    let is_label = !matches!(label, b"" | b"." | b"..") && !label.contains(&b'/') && !label.contains(&b'@');
    if failure.exit != Exit::Usage || !is_label || !old.contains(&b'/') {
        return failure;
    }
    let old = old.strip_suffix(b"/").filter(|rest| !rest.is_empty()).unwrap_or(old);
    let words = match split_label(old) {
        Some((_, old_label)) => {
            let new = [&old[..old.len() - old_label.len()], label].concat();
            format!("{} {}", shell_quoted(old), shell_quoted(&new))
        }
        None => shell_quoted(&[old, b"@", label].concat()),
    };
    failure.hint(format!("a snapshot is written DIR@LABEL: `{} snapshot diff {words}`", program()))
}

/// A closed pipe must not make the trees look equal.
fn output_failure(error: io::Error) -> CommandError {
    let failure = CommandError::from(error);
    if failure.exit == Exit::Ok { CommandError::silent(Exit::Failed) } else { failure }
}

fn write_change(out: &mut impl Write, change: &TreeChange, style: NameStyle, is_json: bool) -> io::Result<()> {
    let word = match change.kind {
        TreeChangeKind::Added => "added",
        TreeChangeKind::Removed => "removed",
        TreeChangeKind::Type => "type",
        TreeChangeKind::Attributes => "attributes",
        _ => "content",
    };
    let path = change.path.as_os_str().as_bytes();
    let path: &[u8] = if path.is_empty() { b"." } else { path };
    if is_json {
        return json::write_line(out, &json::tree_change(word, path, change));
    }
    let is_directory = change.new.as_ref().or(change.old.as_ref()).is_some_and(|attr| attr.kind == FileKind::Directory);
    write!(out, "{word} ")?;
    out.write_all(&style.bytes(path))?;
    writeln!(out, "{}", if is_directory { "/" } else { "" })
}
