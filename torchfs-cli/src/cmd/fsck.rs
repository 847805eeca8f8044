//! `torchfs fsck`: lists files whose shards are missing, damaged or misplaced, and what repairs them.

mod comparison;

use super::paths::RemotePaths;
use super::repair::check::ShardFault;
use super::repair::node_name;
use super::status::{condition_word, repair};
use super::{blocking, endpoint, tree};
use crate::args::{FsckArgs, GlobalArgs, RemotePath};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::json::{
    self, AffectedFileJson, FileFindingJson, FsckTotalsJson, ShardFaultJson, UnneededShardsJson,
};
use crate::output::{self, NameStyle, counted, duration_text, printable, shell_quoted, size_text};
use crate::progress::ProgressDisplay;
use comparison::{StorageComparison, StripeFinding, UnneededShards};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use torchfs_core::layout::{Extent, Stripe};
use torchfs_core::meta::{FileKind, NodeRecord, RepairStatus, StripeCondition};
use torchfs_core::{Client, NodeId, StripeId};
use torchfs_meta::check_records;
use torchfs_transfer::Progress;

pub async fn run(global: &GlobalArgs, args: FsckArgs) -> CommandResult {
    if let Some(directory) = args.metadata_dir {
        return blocking(move || check_metadata(&directory)).await;
    }
    let given = args.path.unwrap_or_else(|| "/".into());
    let RemotePaths { client, global, paths } = RemotePaths::find(global, &[given]).await?;
    let (path, endpoint, progress) = (&paths[0], endpoint(&global).await?, Arc::<Progress>::default());
    let comparison = StorageComparison::connect(&client, &endpoint, progress.clone(), args.read_data).await?;
    let repair = repair::find(&client).await.unwrap_or_default();
    let (out, is_json) = (output::stdout(), args.json);
    let mut check = FileSystemCheck { out, is_json, comparison, repair, progress, affected: 0, worst: Exit::Ok };
    let display = ProgressDisplay::start("checking", check.progress.clone(), &global);
    check.check_path(&client, path).await?;
    let unneeded = match path.bytes() {
        b"/" => Some(check.comparison.unneeded_shards().await?),
        _ => None,
    };
    drop(display);
    check.write_totals(unneeded)?;
    match check.worst {
        Exit::Ok => Ok(()),
        exit => Err(CommandError::silent(exit)),
    }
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

/// Writes each finding as soon as it is known, so that any number of files can be checked.
struct FileSystemCheck<'a, W> {
    out: W,
    is_json: bool,
    comparison: StorageComparison<'a>,
    repair: RepairStatus,
    progress: Arc<Progress>,
    /// Number of files with findings.
    affected: u64,
    worst: Exit,
}

/// The faulty stripes of one file together.
struct FileFinding {
    condition: StripeCondition,
    failures_tolerated: u32,
    /// The number of faulty shards of each node.
    faults: BTreeMap<(NodeId, ShardFault), u64>,
}

impl FileFinding {
    fn of(extents: &[Extent], findings: &BTreeMap<StripeId, StripeFinding>) -> Option<Self> {
        let stripes: BTreeMap<StripeId, &StripeFinding> =
            extents.iter().filter_map(|extent| Some((extent.stripe, findings.get(&extent.stripe)?))).collect();
        let severity =
            |found: &&StripeFinding| (found.redundancy.condition, Reverse(found.redundancy.failures_tolerated));
        let worst = stripes.values().copied().max_by_key(severity)?.redundancy;
        let mut faults = BTreeMap::new();
        for found in stripes.values().flat_map(|found| &found.faulty) {
            *faults.entry((found.node, found.fault)).or_default() += 1;
        }
        Some(FileFinding { condition: worst.condition, failures_tolerated: worst.failures_tolerated, faults })
    }

    fn has(&self, fault: ShardFault) -> bool {
        self.faults.keys().any(|(_, found)| *found == fault)
    }

    /// What repairs the file.
    fn remedy(&self, path: &RemotePath, repair: &RepairStatus) -> String {
        let command = format!("`torchfs repair {}`", shell_quoted(path.bytes()));
        match self.condition {
            StripeCondition::Lost => "too few shards are left to restore it: replace it by a copy".to_owned(),
            StripeCondition::Unavailable => "start the storage nodes that do not answer".to_owned(),
            _ if self.has(ShardFault::Damaged) => format!("{command} restores it"),
            _ if self.has(ShardFault::Missing) => format!("restored within an hour, or now by {command}"),
            _ if self.has(ShardFault::Reported) => "the cluster is restoring it".to_owned(),
            _ if self.has(ShardFault::Unreachable) => self.remedy_for_silence(repair),
            _ => "two shards are on one node, or one is on none: moved once enough storage nodes are up".to_owned(),
        }
    }

    fn remedy_for_silence(&self, repair: &RepairStatus) -> String {
        let silent = |node: NodeId| repair.silent_nodes.iter().find(|(silent, _)| *silent == node);
        let seconds = self.faults.keys().filter_map(|(node, _)| silent(*node)).map(|(_, seconds)| *seconds).max();
        match seconds {
            Some(0) => "the cluster is restoring it on other nodes".to_owned(),
            Some(seconds) => {
                let left = duration_text(Duration::from_secs(seconds));
                format!("restored on other nodes in {left} if the storage node does not return")
            }
            None => "only this machine does not reach the storage node: check the network between them".to_owned(),
        }
    }
}

impl<W: Write> FileSystemCheck<'_, W> {
    /// Checks a file, or all files below a directory.
    async fn check_path(&mut self, client: &Client, path: &RemotePath) -> CommandResult {
        let attr = client.stat(path.bytes()).await.map_err(|error| CommandError::from(error).context(path))?;
        match attr.kind {
            FileKind::Directory => {
                tree::walk_with_extents(client, (attr.ino, path.clone()), async |directory, page| {
                    let files = page.entries.iter().filter(|entry| entry.attr.kind == FileKind::File);
                    let files = files.map(|entry| (directory.join(entry.name.as_bytes()), &entry.extents[..]));
                    self.check_files(files.collect(), &page.stripes).await
                })
                .await
            }
            FileKind::File => {
                let (_, content) = client.meta().open(attr.ino).await?;
                self.check_files(vec![(path.clone(), &content.extents)], &content.stripes).await
            }
            _ => Err(CommandError::usage("is neither a file nor a directory").context(path)),
        }
    }

    async fn check_files(&mut self, files: Vec<(RemotePath, &[Extent])>, stripes: &[Stripe]) -> CommandResult {
        self.progress.files_total.fetch_add(files.len() as u64, Relaxed);
        let findings = self.comparison.check(stripes).await?;
        self.progress.files.fetch_add(files.len() as u64, Relaxed);
        for (path, extents) in files {
            if let Some(finding) = FileFinding::of(extents, &findings) {
                self.write_finding(&path, &finding)?;
            }
        }
        Ok(())
    }

    fn write_finding(&mut self, path: &RemotePath, finding: &FileFinding) -> io::Result<()> {
        self.affected += 1;
        self.worst = match (self.worst, finding.condition) {
            (Exit::DataLoss, _) | (_, StripeCondition::Lost) => Exit::DataLoss,
            (Exit::Unavailable, _) | (_, StripeCondition::Unavailable) => Exit::Unavailable,
            _ => Exit::AtRisk,
        };
        let (word, remedy) = (condition_word(finding.condition), finding.remedy(path, &self.repair));
        let faults = finding.faults.iter();
        if self.is_json {
            let fault = |(&(node, fault), &shards): (&(NodeId, ShardFault), &u64)| ShardFaultJson {
                node: node.0,
                fault: fault.word(),
                shards,
            };
            let (failures_tolerated, shards) = (finding.failures_tolerated, faults.map(fault).collect());
            let file = AffectedFileJson::new(path.bytes(), word);
            return json::write_line(
                &mut self.out,
                &FileFindingJson { file, failures_tolerated, shards, repair: remedy },
            );
        }
        write!(self.out, "{word:<13}")?;
        self.out.write_all(&NameStyle::for_stdout().bytes(path.bytes()))?;
        if finding.condition == StripeCondition::Degraded {
            let failures =
                counted(finding.failures_tolerated.into(), "more storage node failure", "more storage node failures");
            write!(self.out, ": tolerates {failures}")?;
        }
        writeln!(self.out)?;
        for ((node, fault), shards) in faults {
            let shards = counted(*shards, "shard", "shards");
            writeln!(self.out, "  {}: {shards} {}", node_name(&self.comparison.nodes, *node), fault.word())?;
        }
        writeln!(self.out, "  repair: {remedy}")
    }

    fn write_totals(&mut self, unneeded: Option<BTreeMap<NodeId, UnneededShards>>) -> io::Result<()> {
        let (checked, silent) = (self.progress.files.load(Relaxed), self.comparison.silent_nodes());
        if self.is_json {
            let json = |(node, found): (NodeId, UnneededShards)| UnneededShardsJson {
                node: node.0,
                shards: found.shards,
                bytes: found.bytes,
            };
            let totals = FsckTotalsJson {
                checked_files: checked,
                affected_files: self.affected,
                silent_nodes: silent.into_iter().map(|node| node.0).collect(),
                unneeded_shards: unneeded.map(|found| found.into_iter().map(json).collect()),
            };
            json::write_line(&mut self.out, &totals)?;
            return self.out.flush();
        }
        let nodes: &[NodeRecord] = &self.comparison.nodes;
        for node in silent {
            writeln!(self.out, "{} does not answer", node_name(nodes, node))?;
        }
        for (node, found) in unneeded.into_iter().flatten() {
            let (node, shards) = (node_name(nodes, node), counted(found.shards, "shard", "shards"));
            let size = size_text(found.bytes);
            writeln!(
                self.out,
                "{node}: {shards} unused ({size}); it deletes moved shards within an hour, and others within a day"
            )?;
        }
        let affected = match self.affected {
            0 => "all of them whole".to_owned(),
            affected => format!("{} not whole", counted(affected, "is", "are")),
        };
        writeln!(self.out, "{} checked, {affected}", counted(checked, "file", "files"))?;
        self.out.flush()
    }
}
