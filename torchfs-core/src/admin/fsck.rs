//! [`fsck`]: a read-only check that finds files with missing, damaged or misplaced shards, or with unreadable origins.
//!
//! It walks the tree in batches, and compares the stripes of each batch with the storage nodes. A file gets the
//! condition of its worst stripe, and a remedy. The caller pulls the findings one by one, so they do not accumulate in
//! memory.

use super::assessment::Verdict;
use super::comparison::{CheckDepth, StorageComparison, StripeFinding, UnneededShards};
use super::faults::{ShardFault, WRONG_PARITY_REMEDY};
use super::files::{StoredBatch, StoredFile, StoredFiles};
use super::repair_status::of_node;
use crate::AsPath;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeId;
use crate::messages::{duration_text, split_hint};
use crate::progress::Progress;
use crate::remote_path::RemotePath;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use torchfs_protocol::meta::{NodeRecord, OriginObjectId, RepairStatus, StripeCondition};
use torchfs_protocol::text::shell_quoted_bytes;

/// Objects of lazy files that are checked at a time.
const OBJECTS_MAX: usize = 256;

/// Begins to compare a file, or all files below a directory, with what the storage nodes have. `progress` counts the files
/// and the bytes that are read. With [`CheckDepth::Data`], the origins of lazy files are asked for their objects.
///
/// # Errors
/// `NotFound`; `InvalidInput` for a special file.
pub async fn fsck<F>(
    client: &Client,
    path: impl AsPath<F>,
    depth: CheckDepth,
    progress: Arc<Progress>,
) -> Result<FileSystemCheck> {
    Ok(FileSystemCheck {
        comparison: StorageComparison::connect(client, progress.clone(), depth).await?,
        repair: client.meta().repair_status().await?,
        files: StoredFiles::below(client, path.path_bytes()).await?,
        has_all_files: RemotePath::new(path.path_bytes()).bytes() == b"/" && !client.is_scoped(),
        origins: (depth == CheckDepth::Data).then(|| client.clone()),
        progress,
        found: VecDeque::new(),
        report: FsckReport::default(),
    })
}

/// A running [`fsck`]. It keeps no findings that it has returned, so it can check any number of files.
#[derive(Debug)]
pub struct FileSystemCheck {
    comparison: StorageComparison,
    repair: RepairStatus,
    files: StoredFiles,
    has_all_files: bool,
    /// The client that asks origins, if they are checked.
    origins: Option<Client>,
    progress: Arc<Progress>,
    found: VecDeque<FileFinding>,
    report: FsckReport,
}

/// The totals of an [`fsck`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct FsckReport {
    /// The verdict of the worst file.
    pub verdict: Verdict,
    /// The number of files.
    pub checked_files: u64,
    /// The number of files that are not whole.
    pub affected_files: u64,
    /// The number of files of which some or all bytes exist only at the origin of a lazy import. Only
    /// [`CheckDepth::Data`] checks them.
    pub origin_files: u64,
    /// These bytes.
    pub origin_bytes: u64,
    /// Storage nodes that do not answer.
    pub silent_nodes: Vec<NodeId>,
    /// Shards that no file needs, by storage node. `None` if only some files were checked.
    pub unneeded_shards: Option<BTreeMap<NodeId, UnneededShards>>,
}

/// A file that is not whole.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FileFinding {
    /// The path.
    pub path: RemotePath,
    /// The worst condition of its stripes and its object: `Degraded`, `Unavailable` or `Lost`.
    pub condition: StripeCondition,
    /// Further storage nodes that may fail with the file still readable.
    pub failures_tolerated: u32,
    /// The number of faulty shards of each node.
    pub faults: BTreeMap<(NodeId, ShardFault), u64>,
    /// What repairs the file, in one sentence.
    pub remedy: String,
    /// Why the bytes that are only at its origin cannot be read.
    pub origin_fault: Option<String>,
}

impl FileSystemCheck {
    /// Checks files up to the next one that is not whole. `None` after the last file.
    pub async fn next_finding(&mut self) -> Result<Option<FileFinding>> {
        while self.found.is_empty()
            && let Some(StoredBatch { files, stripes }) = self.files.next_batch().await?
        {
            let count = files.iter().filter(|file| !file.is_index).count() as u64;
            self.progress.files_total.fetch_add(count, Relaxed);
            let home = self.comparison.client.home().clone();
            let findings = home.run(self.comparison.check(&stripes)).await?;
            let origin_errors = home.run(self.check_objects(&files)).await?;
            self.progress.files.fetch_add(count, Relaxed);
            self.report.checked_files += count;
            for (file, origin_error) in files.into_iter().zip(origin_errors) {
                let StoredFile { path, is_index, stripes, origin_bytes, .. } = file;
                self.report.origin_files += u64::from(origin_bytes > 0);
                self.report.origin_bytes += origin_bytes;
                let stripes: Vec<_> = stripes.iter().filter_map(|stripe| findings.get(stripe)).collect();
                let of_stripes = FileFinding::of(&path, &stripes, &self.repair);
                let finding = match origin_error {
                    Some(error) => Some(FileFinding::of_origin(path, &error, of_stripes)),
                    None => of_stripes,
                };
                let Some(mut finding) = finding else { continue };
                if is_index && finding.condition == StripeCondition::Lost {
                    let path = shell_quoted_bytes(finding.path.bytes());
                    finding.remedy = format!(
                        "only its index is lost: `torchfs snapshot index --remove {path}`, then build it again"
                    );
                }
                self.report.affected_files += 1;
                self.report.verdict = self.report.verdict.max(match finding.condition {
                    StripeCondition::Lost => Verdict::DataLoss,
                    StripeCondition::Unavailable => Verdict::Unavailable,
                    _ => Verdict::AtRisk,
                });
                self.found.push_back(finding);
            }
        }
        Ok(self.found.pop_front())
    }

    /// For each file, the error that a read of its object has.
    async fn check_objects(&self, files: &[StoredFile]) -> Result<Vec<Option<Error>>> {
        let Some(client) = &self.origins else { return Ok(vec![None; files.len()]) };
        let check = |object: Option<OriginObjectId>| {
            async move {
                let Some(object) = object else { return Ok(None) };
                client.content().origins().check(object).await.map(Result::err)
            }
            .boxed()
        };
        let checks: Vec<_> = files.iter().map(|file| check(file.origin_object)).collect();
        stream::iter(checks).buffered(OBJECTS_MAX).try_collect().await
    }

    /// The storage nodes at the beginning of the check.
    pub fn nodes(&self) -> &[NodeRecord] {
        &self.comparison.nodes
    }

    /// Checks the remaining files, and returns the totals.
    ///
    /// # Errors
    /// If metadata does not answer, or a storage node stops answering while its shards are listed.
    pub async fn finish(mut self) -> Result<FsckReport> {
        while self.next_finding().await?.is_some() {}
        let unneeded_shards = if self.has_all_files { Some(self.comparison.unneeded_shards().await?) } else { None };
        Ok(FsckReport { unneeded_shards, silent_nodes: self.comparison.silent_nodes(), ..self.report })
    }
}

impl FileFinding {
    fn of(path: &RemotePath, stripes: &[&StripeFinding], repair: &RepairStatus) -> Option<Self> {
        let redundancies = stripes.iter().map(|found| found.redundancy);
        let worst = redundancies.max_by_key(|found| (found.condition, Reverse(found.failures_tolerated)))?;
        let mut faults = BTreeMap::new();
        for found in stripes.iter().flat_map(|found| &found.faulty) {
            *faults.entry((found.node, found.fault)).or_default() += 1;
        }
        let has = |fault| faults.keys().any(|(_, found)| *found == fault);
        let command = format!("`torchfs repair {}`", shell_quoted_bytes(path.bytes()));
        let remedy = match worst.condition {
            StripeCondition::Lost => "too few shards are left to restore it: replace it by a copy".to_owned(),
            StripeCondition::Unavailable => "start the storage nodes that do not respond".to_owned(),
            _ if has(ShardFault::WrongParity) => WRONG_PARITY_REMEDY.to_owned(),
            _ if has(ShardFault::Damaged) => format!("{command} restores it"),
            _ if has(ShardFault::Missing) => format!("restored when its node notices, or now by {command}"),
            _ if has(ShardFault::Reported) => "the cluster is restoring it".to_owned(),
            _ if has(ShardFault::Unreachable) => {
                remedy_for_silence(faults.keys().filter_map(|(node, _)| of_node(&repair.silent_nodes, *node)).max())
            }
            _ => "two shards are on one node, or one is on none: moved once enough storage nodes are up".to_owned(),
        };
        Some(FileFinding {
            path: path.clone(),
            condition: worst.condition,
            failures_tolerated: worst.failures_tolerated,
            faults,
            remedy,
            origin_fault: None,
        })
    }

    /// The finding for a file whose object cannot be read. Its stripes may have a worse one.
    fn of_origin(path: RemotePath, error: &Error, of_stripes: Option<Self>) -> Self {
        let is_lost = error.kind() == ErrorKind::DataLoss;
        let condition = if is_lost { StripeCondition::Lost } else { StripeCondition::Unavailable };
        let (fault, hint) = split_hint(error);
        let (origin_fault, remedy) = (Some(fault), hint.unwrap_or("correct this, and check again").to_owned());
        match of_stripes {
            Some(worse) if worse.condition > condition => FileFinding { origin_fault, ..worse },
            other => {
                let faults = other.map(|finding| finding.faults).unwrap_or_default();
                FileFinding { path, condition, failures_tolerated: 0, faults, remedy, origin_fault }
            }
        }
    }
}

fn remedy_for_silence(seconds_until_repair: Option<u64>) -> String {
    match seconds_until_repair {
        Some(0) => "the cluster is restoring it on other nodes".to_owned(),
        Some(seconds) => {
            let left = duration_text(Duration::from_secs(seconds));
            format!("restored on other nodes in {left} if the storage node does not return")
        }
        None => "only this machine does not reach the storage node: check the network between them".to_owned(),
    }
}
