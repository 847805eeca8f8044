//! `torchfs unpack`: makes the members of tar and zip archives into files, or decompresses trees.

mod archives;

use super::CLEANUP_DEADLINE;
use super::objects::copy_failure;
use super::summary::Summary;
use crate::args::{GlobalArgs, RemotePath, UnpackArgs};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, NameStyle, counted, json, printable, size_text};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use archives::{UnpackPaths, UnpackSources};
use serde::Serialize;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use torchfs_transfer::{Exclusions, UnpackOptions, UnpackProblem, UnpackReport, decompress_tree, unpack};

/// Skipped members that are named. A root file system has hundreds of devices.
const SKIPPED_SHOWN_MAX: usize = 10;

/// Unpacks until done or interrupted, then deletes uncommitted data in the cluster.
pub async fn run(global: &GlobalArgs, args: UnpackArgs, stop: &mut StopSignals) -> CommandResult {
    let mut options = UnpackOptions::default();
    options.exclusions = Exclusions::new(&args.exclude)?;
    options.is_separate = args.separate;
    options.is_dry_run = args.dry_run;
    options.preserve_permissions = args.preserve_permissions;
    options.keep_macos_files = args.keep_macos_files;
    options.zip_encoding = args.zip_encoding;
    let (summary, progress) = (Summary::start(global).unless_json(args.json), options.progress.clone());
    let found = stop.before(Box::pin(UnpackPaths::find(global, &args))).await;
    let UnpackPaths { client, sources, target } = found.ok_or(CommandError::silent(Exit::Interrupted))??;
    let bar = ProgressDisplay::start("unpack", progress.clone(), global);
    let outcome = match &sources {
        UnpackSources::Archives(archives) => stop.before(Box::pin(unpack(&client, archives, &target, options))).await,
        UnpackSources::Trees(trees) => stop.before(Box::pin(decompress_tree(&client, trees, &target, options))).await,
    };
    drop(bar);
    client.release_uncommitted(CLEANUP_DEADLINE).await;
    let Some(report) = outcome.transpose().map_err(copy_failure)? else {
        return summary.interrupted(&progress, target, "the same command continues; it keeps what is complete");
    };
    let archives = sources.names();
    print(&args, &archives, &report)?;
    let mut results = BatchResult::new("unpack");
    for problem in &report.failed {
        results.note(Err(CommandError::from(problem.error.clone()).context(subject(&archives, problem))))?;
    }
    for problem in report.skipped.iter().take(SKIPPED_SHOWN_MAX) {
        summary.show(format_args!("skipped {}: {}", subject(&archives, problem), problem.error));
    }
    if report.files + report.links + report.unchanged > 0 || !results.has_failed() {
        summary.show(summary_line(&args, summary, &target, &report));
    }
    note_collisions(&archives, &report);
    results.finish()
}

fn print(args: &UnpackArgs, archives: &[String], report: &UnpackReport) -> CommandResult {
    let mut out = output::stdout();
    if args.json {
        json::write(&mut out, &UnpackJson::new(args, archives, report))?;
    } else {
        let style = NameStyle::for_stdout();
        for path in &report.planned {
            out.write_all(&style.bytes(path.as_os_str().as_bytes()))?;
            writeln!(out)?;
        }
    }
    Ok(out.flush()?)
}

/// `a.tar`, or `a.tar: its/member`.
fn subject(archives: &[String], problem: &UnpackProblem) -> String {
    let member = problem.member.as_ref().map(|member| format!(": {}", printable(member.as_os_str().as_bytes())));
    format!("{}{}", archives[problem.archive], member.unwrap_or_default())
}

/// `5,000 files, 2.40 MiB in 0.8 s to /train; no data written, 2 replaced`.
fn summary_line(args: &UnpackArgs, summary: Summary, target: &RemotePath, report: &UnpackReport) -> String {
    let counts = [
        (report.links, "link", "links"),
        (report.unchanged, "unchanged", "unchanged"),
        (report.replaced, "existing file replaced", "existing files replaced"),
        (report.repeated, "repeated name (the last stays)", "repeated names (the last stays)"),
        (report.excluded, "excluded", "excluded"),
        (report.macos_files, "macOS file skipped", "macOS files skipped"),
        (report.skipped.len() as u64, "device or pipe skipped", "devices or pipes skipped"),
        (report.setuid_removed, "setuid or setgid bit removed", "setuid or setgid bits removed"),
    ];
    let written = match report.written_bytes {
        0 => "no data written".to_owned(),
        bytes => format!("{} written", size_text(bytes)),
    };
    let counts =
        counts.into_iter().filter(|(count, ..)| *count > 0).map(|(count, one, many)| counted(count, one, many));
    let texts: Vec<String> = [written].into_iter().chain(counts).collect();
    let prefix = if args.dry_run { "would unpack " } else { "" };
    format!("{prefix}{} to {target}; {}", summary.text(report.files, report.bytes), texts.join(", "))
}

/// The report has a failure only for the first of them.
fn note_collisions(archives: &[String], report: &UnpackReport) {
    let Some(first) = &report.first_collision else { return };
    let (earlier, later) = (&archives[first.earlier_archive], &archives[first.later_archive]);
    let members = counted(report.collisions, "member fails", "members fail");
    let path = printable(first.path.as_os_str().as_bytes());
    note!("torchfs: unpack: {members} for a name that is taken: '{path}' is in {earlier} and in {later}");
}

/// The output of `unpack --json`.
#[derive(Debug, Serialize)]
struct UnpackJson {
    dry_run: bool,
    archives: usize,
    files: u64,
    directories: u64,
    links: u64,
    bytes: u64,
    written_bytes: u64,
    unchanged: u64,
    replaced: u64,
    repeated: u64,
    collisions: u64,
    excluded: u64,
    macos_files: u64,
    setuid_removed: u64,
    guessed_names: u64,
    skipped: Vec<UnpackProblemJson>,
    failed: Vec<UnpackProblemJson>,
    /// Only for a dry run.
    planned: Vec<String>,
}

#[derive(Debug, Serialize)]
struct UnpackProblemJson {
    archive: String,
    member: Option<String>,
    reason: String,
}

impl UnpackJson {
    fn new(args: &UnpackArgs, archives: &[String], report: &UnpackReport) -> Self {
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let problem = |problem: &UnpackProblem| UnpackProblemJson {
            archive: archives[problem.archive].clone(),
            member: problem.member.as_deref().map(text),
            reason: problem.error.to_string(),
        };
        UnpackJson {
            dry_run: args.dry_run,
            archives: archives.len(),
            files: report.files,
            directories: report.directories,
            links: report.links,
            bytes: report.bytes,
            written_bytes: report.written_bytes,
            unchanged: report.unchanged,
            replaced: report.replaced,
            repeated: report.repeated,
            collisions: report.collisions,
            excluded: report.excluded,
            macos_files: report.macos_files,
            setuid_removed: report.setuid_removed,
            guessed_names: report.guessed_names,
            skipped: report.skipped.iter().map(problem).collect(),
            failed: report.failed.iter().map(problem).collect(),
            planned: report.planned.iter().map(|path| text(path)).collect(),
        }
    }
}
