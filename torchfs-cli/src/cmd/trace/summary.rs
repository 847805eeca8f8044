//! `torchfs trace summary`: tables, JSON, and a plot of the opens over time.

use super::{blocking, parse};
use crate::args::TraceSummaryArgs;
use crate::exit::CommandResult;
use crate::output::plot::{Axis, Chart, Marks, Series};
use crate::output::{self, count_text, json, micros_text, printable, size_text, table, time_text};
use std::cmp::Reverse;
use std::io::{self, Write};
use torchfs_core::IoContext;
use torchfs_protocol::meta::Timestamp;
use torchfs_trace::{OpenedFile, TraceSummary, TracedOpen};

pub async fn run(args: TraceSummaryArgs) -> CommandResult {
    blocking(move || run_blocking(&args)).await
}

fn run_blocking(args: &TraceSummaryArgs) -> CommandResult {
    let summary = parse(&args.trace, TraceSummary::read)?;
    if let Some(path) = &args.plot {
        std::fs::write(path, draw(&summary)).io(|| path.display().to_string())?;
    }
    let mut out = output::stdout();
    match args.json {
        true => json::write(&mut out, &json::trace_summary(&summary, &most_opened(&summary, args.files)))?,
        false => write_text(&mut out, &summary, args.files)?,
    }
    Ok(out.flush()?)
}

/// The most frequently opened files; with equal counts, the largest first.
fn most_opened(summary: &TraceSummary, count: usize) -> Vec<&OpenedFile> {
    let mut files: Vec<&OpenedFile> = summary.opens.files.iter().collect();
    files.sort_by_key(|file| (Reverse((file.opens, file.bytes)), &file.path));
    files.truncate(count);
    files
}

fn write_text(out: &mut impl Write, summary: &TraceSummary, files: usize) -> io::Result<()> {
    let (count, seconds) = (count_text(summary.records), seconds_text(summary.length.as_secs_f64()));
    writeln!(out, "{count} operations in {seconds} from {}", time_text(Timestamp::from(summary.began)))?;
    if summary.lost > 0 {
        writeln!(out, "{} more were dropped, because the recorder was too slow", count_text(summary.lost))?;
    }
    if summary.is_torn {
        writeln!(out, "the end of the file is missing; this summarizes the rest")?;
    }
    write_ops(out, summary)?;
    let pattern = summary.opens.pattern;
    if pattern.reads > 0 {
        let part = pattern.sequential as f64 * 100.0 / pattern.reads as f64;
        writeln!(
            out,
            "\n{part:.1} % of the reads were sequential: they continued another read or began at the start of the file"
        )?;
    }
    write_epochs(out, summary)?;
    write_files(out, summary, files)
}

fn write_ops(out: &mut impl Write, summary: &TraceSummary) -> io::Result<()> {
    if summary.ops.is_empty() {
        return Ok(());
    }
    writeln!(out)?;
    let mut ops = table(&["operation", "count", "failed", "median", "99 % within", "bytes"], "<>>>>>");
    for op in &summary.ops {
        let latency = op.latency;
        ops.add_row([
            op.op.name().to_owned(),
            count_text(latency.requests),
            count_text(latency.failures),
            micros_text(latency.p50_us),
            micros_text(latency.p99_us),
            if op.bytes == 0 { "-".to_owned() } else { size_text(op.bytes) },
        ]);
    }
    output::write_table(out, &ops)
}

fn write_epochs(out: &mut impl Write, summary: &TraceSummary) -> io::Result<()> {
    if summary.epochs.is_empty() {
        return writeln!(out, "\nno file was opened for reading");
    }
    writeln!(out)?;
    let mut epochs = table(&["epoch", "start", "duration", "opens", "files", "size", "read"], ">>>>>>>");
    for (number, epoch) in summary.epochs.iter().enumerate() {
        epochs.add_row([
            (number + 1).to_string(),
            seconds_text(epoch.began_seconds),
            seconds_text(epoch.seconds),
            count_text(epoch.opens),
            count_text(epoch.files),
            size_text(epoch.bytes),
            size_text(epoch.read_bytes),
        ]);
    }
    output::write_table(out, &epochs)
}

fn write_files(out: &mut impl Write, summary: &TraceSummary, count: usize) -> io::Result<()> {
    let files = most_opened(summary, count);
    if files.is_empty() {
        return Ok(());
    }
    writeln!(out)?;
    let all = count_text(summary.opens.files.len() as u64);
    let head = format!("{} of {all} files", count_text(files.len() as u64));
    let mut table = table(&["opens", "size", "read", &head], ">>><");
    for file in files {
        let path = file.path.as_deref().map_or_else(|| format!("inode {}, name not recorded", file.ino), printable);
        table.add_row([count_text(file.opens), size_text(file.bytes), size_text(file.read_bytes), path]);
    }
    output::write_table(out, &table)
}

fn seconds_text(seconds: f64) -> String {
    match seconds {
        0.0..100.0 => format!("{seconds:.1} s"),
        _ => format!("{} s", count_text(seconds.round() as u64)),
    }
}

/// Draws a dot for each open for reading, with a colour per epoch.
fn draw(summary: &TraceSummary) -> String {
    let (seconds, files) = (summary.length.as_secs_f64().max(1e-9), summary.opens.files.len());
    let epochs = summary.opens.epochs();
    let series = epochs.iter().enumerate().map(|(number, range)| {
        let opens = summary.opens.opens[range.clone()].iter();
        let point =
            |open: &TracedOpen| (open.began.as_secs_f64() / seconds, (f64::from(open.file) + 0.5) / files as f64);
        Series { name: format!("epoch {}", number + 1), marks: Marks::Dots, points: opens.map(point).collect() }
    });
    let opens = count_text(summary.opens.opens.len() as u64);
    let count = |part: f64| count_text((part * files as f64).round() as u64);
    Chart {
        title: format!("{opens} opens of {} files", count_text(files as u64)),
        x: Axis::with_ticks("time", |part| seconds_text(part * seconds)),
        y: Axis::with_ticks("files", count),
        series: series.collect(),
    }
    .svg()
}
