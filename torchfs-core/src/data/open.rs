//! [`Client::dataset`]: finds the samples of a [`Source`]. They are the same with an index and with a listing.

use super::invalid;
use super::ranges::RangeFiles;
use super::record_files::RecordFiles;
use super::record_search::OtherFiles;
use super::records::RecordRows;
use super::rows::SampleRows;
use super::sample_set::{SampleSet, SampleTable};
use super::source::{ScanProgress, Source, SourceRows};
use super::trees::{no_samples, open_paths, open_tree};
use crate::blocking::blocking;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::plain;
use crate::remote_path::RemotePath;
use crate::snapshot_index::{Selection, SelectionKind};
use futures::future::BoxFuture;

/// The id of a snapshot stands for its names, so a fingerprint has only about so many of them.
const PROBED_ROWS: usize = 64;

/// Rows that are examined between two turns of other tasks.
const ROWS_AT_A_TIME: usize = 1024;

impl Client {
    /// Finds the samples of a dataset: see [`data`](crate::data). It lists a directory once, or uses the index of its
    /// snapshot. For live data, the client [caches metadata](crate::namespace::Namespace::cache_metadata) from now on.
    ///
    /// # Errors
    /// - `NotFound` for a missing path, or a directory without samples
    /// - `Unsupported` for a compressed archive among others
    /// - `InvalidInput` for a range that is not inside its file, a sample without parts, suffixes that do not apply,
    ///   lines of a file that is compressed or no text, or a damaged archive
    /// - other errors of metadata
    pub fn dataset(&self, source: Source) -> BoxFuture<'_, Result<SampleSet>> {
        Box::pin(async move {
            use SelectionKind::{Classes, Files, Lines, Members, Samples};
            let Source { rows, suffixes, ends, progress } = source;
            if suffixes.is_some() && !matches!(rows, SourceRows::Below(_, Files | Classes | Members | Lines)) {
                return Err(invalid("suffixes apply only to files, classes, lines and tar members"));
            }
            let all = ends.as_deref().unwrap_or_default();
            if let Some(index) = [0].iter().chain(all).zip(all).position(|(start, end)| start == end) {
                return Err(invalid(format!("sample {index} has no parts")));
            }
            let table = match rows {
                SourceRows::Below(path, of) => {
                    let (path, selection) = (RemotePath::new(&plain(path.bytes())), Selection { of, suffixes });
                    match of {
                        Files | Classes => open_tree(self, path, selection).await?,
                        Members | Samples | Lines => open_records(self, path, selection, progress).await?,
                    }
                }
                // The peers of the agent have their own fingerprints.
                SourceRows::Records(files) => {
                    return Ok(SampleSet::new(self, record_table(self, files, progress).await?));
                }
                SourceRows::Paths(paths) => open_paths(self, paths).await?,
                SourceRows::Ranges(paths, ranges) => {
                    let files = RangeFiles::find(self, &paths).await?;
                    let check = move || {
                        ranges.iter().try_for_each(|range| files.check(range))?;
                        Ok(SampleTable::new(ranges.len(), SampleRows::Ranges(files, ranges)))
                    };
                    blocking(check).await?
                }
            };
            if u32::try_from(table.used.end).is_err() {
                return Err(Error::new(
                    ErrorKind::TooLarge,
                    format!("a dataset has at most {} files or ranges", u32::MAX),
                ));
            }
            let mut data = SampleSet::new(self, SampleTable { ends, ..table });
            data.fingerprint = fingerprint(&data).await?;
            Ok(data)
        })
    }
}

/// Saved states have it, so it must not change. A file may get other content, but a range may not move.
async fn fingerprint(data: &SampleSet) -> Result<[u8; 32]> {
    let (table, mut hasher) = (&*data.table, blake3::Hasher::new());
    let step = if table.frozen.is_some() { table.used.len().div_ceil(PROBED_ROWS).max(1) } else { 1 };
    let mut rows = (table.used.start as u32..table.used.end as u32).step_by(step);
    while rows.len() > 0 {
        let (some, mut text) = (Vec::from_iter(rows.by_ref().take(ROWS_AT_A_TIME)), Vec::new());
        for row in data.describe_rows(&some).await? {
            [&row.name[..], b"\0", &row.offset.to_le_bytes()].iter().for_each(|part| text.extend_from_slice(part));
        }
        hasher.update(&text);
        tokio::task::yield_now().await;
    }
    Ok(hasher.finalize().into())
}

async fn open_records(
    client: &Client,
    path: RemotePath,
    mut selection: Selection,
    progress: Option<ScanProgress>,
) -> Result<SampleTable> {
    let has_lines = selection.of == SelectionKind::Lines;
    // An index knows only the extensions of members.
    for suffix in selection.suffixes.iter_mut().flatten() {
        if !has_lines && !suffix.is_empty() && !suffix.contains('.') {
            suffix.insert(0, '.');
        }
    }
    let others = if has_lines && selection.suffixes.is_some() { OtherFiles::Ignored } else { OtherFiles::Reported };
    let (files, frozen) = RecordFiles::search(client, vec![path.clone()], selection, others).await?;
    let table = record_table(client, files, progress).await?;
    if table.used.is_empty() {
        let reason =
            if has_lines { "it has no line with text" } else { "no member of its archives has a fitting name" };
        return Err(no_samples(reason).context(path));
    }
    Ok(SampleTable { frozen, ..table })
}

async fn record_table(client: &Client, files: RecordFiles, progress: Option<ScanProgress>) -> Result<SampleTable> {
    let skipped = files.skipped.clone();
    let rows = RecordRows::find(client, files, progress).await?;
    Ok(SampleTable { skipped, ..SampleTable::new(rows.counts().sum(), SampleRows::Records(rows)) })
}
