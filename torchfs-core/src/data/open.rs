//! [`Client::dataset`]: finds the samples of a [`Source`]. They are the same with an index and with a listing.

use super::arrays::ArrayRanges;
use super::identity::DataSummary;
use super::invalid;
use super::json_arrays::refuse_json_array;
use super::live_links::LiveFiles;
use super::ranges::RangeFiles;
use super::record_files::RecordFiles;
use super::record_search::OtherFiles;
use super::records::RecordRows;
use super::rows::{RangeList, SampleRows};
use super::sample_set::{SampleSet, SampleTable};
use super::source::{ScanProgress, Source, SourceRows};
use super::split_directories::refuse_split_directories;
use super::token_layout::TokenLayout;
use super::trees::{no_samples, open_paths, open_tree};
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::plain;
use crate::remote_path::RemotePath;
use crate::snapshot_index::{Selection, SelectionKind};
use futures::future::BoxFuture;
use torchfs_protocol::blocking::blocking;

impl Client {
    /// Finds the samples of a dataset: see [`data`](crate::data). It lists a directory once, or uses the index of its
    /// snapshot. For live data, the client [caches metadata](crate::namespace::Namespace::cache_metadata) from now on.
    ///
    /// # Errors
    /// - `NotFound` for a missing path, a source without samples, or a link without a target in place of one
    /// - `Unsupported` for a compressed archive among others
    /// - `InvalidInput` for a range that is not inside its file, a sample without parts, suffixes that do not apply,
    ///   lines of a file that is compressed or no text, a damaged archive, or tokens of another format or type
    /// - `InvalidInput` for a directory with several splits or with files that it would leave out, a link out of a
    ///   snapshot, equal names in an archive, or a JSON array in place of lines
    /// - other errors of metadata
    pub fn dataset(&self, source: Source) -> BoxFuture<'_, Result<SampleSet>> {
        self.home().boxed(async move {
            use SelectionKind::{Classes, Files, Lines, Members, Samples};
            self.wait_as_job()?;
            let Source { rows, suffixes, ends, progress, needs_identity, keeps_last } = source;
            if suffixes.is_some()
                && !matches!(rows, SourceRows::Below(_, Files | Classes | Members | Lines) | SourceRows::Arrays(..))
            {
                return Err(invalid("suffixes apply only to files, classes, lines, tar members and arrays"));
            }
            let all = ends.as_deref().unwrap_or_default();
            if let Some(index) = [0].iter().chain(all).zip(all).position(|(start, end)| start == end) {
                return Err(invalid(format!("sample {index} has no parts")));
            }
            let table = match rows {
                SourceRows::Below(path, of) => {
                    let (path, selection) = (RemotePath::new(&plain(path.bytes())), Selection { of, suffixes });
                    let table = match of {
                        Files | Classes => open_tree(self, path.clone(), selection, |_| true).await?,
                        Members | Samples | Lines => open_records(self, path.clone(), selection, progress).await?,
                    };
                    if of == Files {
                        Box::pin(refuse_split_directories(self, &path, &table)).await?;
                    }
                    table
                }
                SourceRows::Records(files) => record_table(self, files, progress).await?,
                SourceRows::Arrays(path, layout) => Box::pin(open_arrays(self, path, suffixes, layout)).await?,
                SourceRows::Paths(paths) => open_paths(self, paths).await?,
                SourceRows::Ranges(paths, ranges) => {
                    let files = RangeFiles::find(self, &paths).await?;
                    let check = move || {
                        ranges.iter().try_for_each(|range| files.check(range))?;
                        Ok(SampleTable::new(ranges.len(), SampleRows::Ranges(files, RangeList::Listed(ranges))))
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
            // The peers of the agent check their own datasets.
            if needs_identity {
                Box::pin(check_samples(self, &table)).await?;
                if !keeps_last {
                    refuse_replaced_members(&table)?;
                }
            }
            let mut data = SampleSet::new(self, SampleTable { ends, ..table });
            if needs_identity {
                data.summary = Box::pin(DataSummary::of(self, &data.table)).await?;
            }
            Ok(data)
        })
    }
}

async fn check_samples(client: &Client, table: &SampleTable) -> Result<()> {
    if table.used.is_empty() {
        return Err(no_samples("the list is empty"));
    }
    if let SampleRows::Records(records) = &table.rows
        && records.has_lines()
    {
        refuse_json_array(client, records).await?;
    }
    let live = LiveFiles::of(&table.rows);
    if table.frozen.is_some() { live.refuse_all() } else { live.refuse_linked(client).await }
}

fn refuse_replaced_members(table: &SampleTable) -> Result<()> {
    let SampleRows::Records(records) = &table.rows else { return Ok(()) };
    let Some(replacement) = records.replacements().next() else { return Ok(()) };
    Err(invalid(format!("{replacement}: if only the last ones are samples, call Source::keep_last")))
}

async fn open_arrays(
    client: &Client,
    path: RemotePath,
    suffixes: Option<Vec<String>>,
    layout: Option<TokenLayout>,
) -> Result<SampleTable> {
    let path = RemotePath::new(&plain(path.bytes()));
    let usual = [".npy"].into_iter().chain(layout.is_some().then_some(".bin"));
    let others = if suffixes.is_some() { OtherFiles::Ignored } else { OtherFiles::Refused };
    // The files of a directory are chosen as those of lines are.
    let selection =
        Selection { of: SelectionKind::Lines, suffixes: suffixes.or(Some(usual.map(str::to_owned).collect())) };
    let (found, frozen) = RecordFiles::search(client, vec![path.clone()], selection, others).await?;
    let files = RangeFiles::new(found.files.into_iter().map(|file| (file.path, file.version)).collect());
    let arrays = ArrayRanges::find(client, &files.versions, layout.as_ref()).await?;
    let count = arrays.len();
    if count == 0 {
        let reason =
            if layout.is_some() { "each file is shorter than one sequence" } else { "its arrays have no rows" };
        return Err(no_samples(reason).context(path));
    }
    let rows = SampleRows::Ranges(files, RangeList::Arrays(arrays));
    Ok(SampleTable { frozen, skipped: found.skipped, ..SampleTable::new(count, rows) })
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
    let others = if has_lines && selection.suffixes.is_some() { OtherFiles::Ignored } else { OtherFiles::Refused };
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
