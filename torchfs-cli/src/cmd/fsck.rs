//! `torchfs fsck`: lists files whose shards are missing, damaged or misplaced, and what repairs them.

use super::blocking;
use super::paths::find_path;
use super::repair::node_name;
use crate::args::{FsckArgs, GlobalArgs};
use crate::exit::{CommandError, CommandResult, Exit, verdict_result};
use crate::output::{self, NameStyle, condition_word, counted, json, printable, size_text};
use crate::progress::ProgressDisplay;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use torchfs_core::Progress;
use torchfs_core::admin::{self, CheckDepth, FileFinding, FsckReport};
use torchfs_meta::check_records;
use torchfs_protocol::meta::{NodeRecord, StripeCondition};

pub async fn run(global: &GlobalArgs, args: FsckArgs) -> CommandResult {
    if let Some(directory) = args.metadata_dir {
        return blocking(move || check_metadata(&directory)).await;
    }
    let (client, path) = find_path(global, &args.path.unwrap_or_else(|| "/".into())).await?;
    let (depth, progress) =
        (if args.read_data { CheckDepth::Data } else { CheckDepth::Lists }, Arc::<Progress>::default());
    let display = ProgressDisplay::start("checking", progress.clone(), global);
    let check = admin::fsck(&client, &path, depth, progress).await;
    let mut check = check.map_err(|error| CommandError::from(error).context(&path))?;
    let (nodes, mut out) = (check.nodes().to_vec(), output::stdout());
    while let Some(finding) = check.next_finding().await? {
        match args.json {
            true => json::write_line(&mut out, &json::finding(finding))?,
            false => write_finding(&mut out, &nodes, &finding)?,
        }
    }
    let report = check.finish().await?;
    drop(display);
    match args.json {
        true => json::write_line(&mut out, &json::fsck_totals(&report))?,
        false => write_totals(&mut out, &nodes, &report, depth)?,
    }
    out.flush()?;
    verdict_result(report.verdict)
}

fn check_metadata(directory: &Path) -> CommandResult {
    let violated = check_records(directory)?;
    let mut out = output::stdout();
    violated.iter().try_for_each(|rule| writeln!(out, "{}", printable(rule.as_bytes())))?;
    if violated.is_empty() {
        writeln!(out, "all records are consistent")?;
        return Ok(out.flush()?);
    }
    out.flush()?;
    let message = format!("{} in {}", counted(violated.len() as u64, "fault", "faults"), directory.display());
    let hint = "if other metadata nodes have none, start this one with an empty directory: it copies their metadata";
    Err(CommandError::new(Exit::DataLoss, message).hint(hint))
}

fn write_finding(out: &mut impl Write, nodes: &[NodeRecord], finding: &FileFinding) -> io::Result<()> {
    write!(out, "{:<13}", condition_word(finding.condition))?;
    out.write_all(&NameStyle::for_stdout().bytes(finding.path.bytes()))?;
    if finding.condition == StripeCondition::Degraded {
        let failures =
            counted(finding.failures_tolerated.into(), "more storage node failure", "more storage node failures");
        write!(out, ": tolerates {failures}")?;
    }
    writeln!(out)?;
    for (&(node, fault), &shards) in &finding.faults {
        writeln!(out, "  {}: {} {fault}", node_name(nodes, node), counted(shards, "shard", "shards"))?;
    }
    if let Some(fault) = &finding.origin_fault {
        writeln!(out, "  {}", printable(fault.as_bytes()))?;
    }
    writeln!(out, "  repair: {}", finding.remedy)
}

fn write_totals(out: &mut impl Write, nodes: &[NodeRecord], report: &FsckReport, depth: CheckDepth) -> io::Result<()> {
    for &node in &report.silent_nodes {
        writeln!(out, "{} does not respond", node_name(nodes, node))?;
    }
    for (&node, found) in report.unneeded_shards.iter().flatten() {
        let (node, shards, size) =
            (node_name(nodes, node), counted(found.shards, "shard", "shards"), size_text(found.bytes));
        writeln!(
            out,
            "{node}: {shards} unused ({size}); it deletes moved shards within an hour, and others within a day unless a \
             backup keeps them"
        )?;
    }
    if let Some(line) = output::origin_text(report.origin_files, report.origin_bytes) {
        writeln!(out, "{line}")?;
    }
    let affected = match report.affected_files {
        0 if depth == CheckDepth::Data && report.origin_files > 0 => {
            "the stored bytes are intact, and the origins deliver the imported objects".to_owned()
        }
        0 if report.origin_files > 0 => {
            "no shard is missing; --read-data also verifies the content and checks the origins".to_owned()
        }
        0 if depth == CheckDepth::Data => "all of them intact".to_owned(),
        0 => "no shard is missing; --read-data also verifies the content".to_owned(),
        affected => format!("{} not intact", counted(affected, "is", "are")),
    };
    writeln!(out, "{} checked, {affected}", counted(report.checked_files, "file", "files"))
}
