//! `torchfs trace replay`: repeats the recorded opens and reads, and measures them.

mod player;

use super::{blocking, parse};
use crate::args::{GlobalArgs, ReadMode, TraceReplayArgs};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{self, count_text, counted, json, printable, size_text};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use player::TracePlayer;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use torchfs_core::IoContext;
use torchfs_trace::{ReplayPlan, SkippedOperations};
use torchfs_transfer::Progress;

/// Maximum number of failed files that are listed.
const NAMED_MAX: usize = 5;

pub async fn run(global: &GlobalArgs, args: TraceReplayArgs, stop: &mut StopSignals) -> CommandResult {
    let progress = Arc::new(Progress::default());
    let (bar, json) = (ProgressDisplay::start("replay", progress.clone(), global), args.json);
    let trace = args.trace.clone();
    let reading = blocking(move || {
        let found = std::fs::metadata(&args.dir).io(|| args.dir.display().to_string())?;
        if !found.is_dir() {
            return Err(CommandError::new(Exit::WrongType, "is not a directory").context(args.dir.display()));
        }
        let plan = parse(&args.trace, ReplayPlan::read)?;
        Ok(Arc::new(TracePlayer::new(plan, args, progress)))
    });
    let Some(player) = stop.before(reading).await else { return Err(CommandError::silent(Exit::Interrupted)) };
    let player = player?;
    if player.plan.opens == 0 {
        let failure = CommandError::usage("nothing to replay: no file was opened for reading");
        return Err(failure.context(trace.display()));
    }
    let playing = blocking({
        let player = player.clone();
        move || player.play()
    });
    let Some(replayed) = stop.before(playing).await else {
        player.stop();
        return Err(CommandError::silent(Exit::Interrupted));
    };
    drop(bar);
    let replayed = replayed?;
    let mut out = output::stdout();
    if json {
        json::write(&mut out, &replayed)?
    } else {
        write_text(&mut out, &replayed)?
    }
    out.flush()?;
    if !global.quiet {
        say_what_is_missing(&player, &replayed);
    }
    failed_files(&player)
}

fn write_text(out: &mut impl Write, replayed: &json::ReplayedJson) -> io::Result<()> {
    let (opens, reads) = (replayed.opens, replayed.reads);
    writeln!(
        out,
        "{} and {} in {:.1} s by {}: {} opens/s, {}/s",
        counted(opens.requests - opens.failures, "open", "opens"),
        size_text(replayed.read_bytes),
        replayed.seconds,
        counted(replayed.threads, "thread", "threads"),
        count_text(replayed.files_per_second.round() as u64),
        size_text(replayed.bytes_per_second as u64),
    )?;
    writeln!(out)?;
    output::write_latencies(out, "", &[("opens", opens), ("reads", reads)])
}

/// Reports the recorded operations that the replay left out.
fn say_what_is_missing(player: &TracePlayer, replayed: &json::ReplayedJson) {
    let ReplayPlan { left_out: SkippedOperations { reads, failed_opens, writers }, opens, opens_read, .. } =
        player.plan;
    if replayed.made_files > 0 {
        note!("{} created", counted(replayed.made_files, "file was", "files were"));
    }
    for (count, one, which) in [
        (replayed.nameless_opens, "open", "of files whose names were looked up before the recording began"),
        (reads, "read", "of files that were open when the recording began, or were written"),
        (failed_opens, "open", "that failed in the recording"),
        (writers, "open", "for writing"),
    ] {
        match count {
            0 => {}
            1 => note!("1 {one} {which} was skipped"),
            _ => note!("{} {one}s {which} were skipped", count_text(count)),
        }
    }
    if player.args.reads == ReadMode::Recorded && opens_read * 2 < opens {
        note!("most files have no recorded reads, because the kernel read them from its page cache:");
        note!("  use --reads whole to read every file completely");
    }
}

/// Lists some of the files that could not be opened or read.
fn failed_files(player: &TracePlayer) -> CommandResult {
    let failed = player.failed();
    if failed.is_empty() {
        return Ok(());
    }
    for (path, reason) in failed.iter().take(NAMED_MAX) {
        note!("torchfs: trace {}: {reason}", printable(path.as_os_str().as_bytes()));
    }
    let message = format!("{} could not be replayed", counted(failed.len() as u64, "file", "files"));
    let failure = CommandError::new(Exit::Failed, message);
    let hint = "use a directory with the same paths as the root of the recorded mount, or create files of the same size \
                with --make-files";
    Err(failure.hint(hint))
}
