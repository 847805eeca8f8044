//! [`RecordRows`]: lines or tar members. Those of each file come from the index of its snapshot, or from one scan.

use super::invalid;
use super::ranges::{HashedRange, RangeFiles};
use super::record_files::{IndexedRun, RecordFiles, RecordView};
use super::record_scan::ScannedFile;
use super::source::ScanProgress;
use crate::Progress;
use crate::client::{Client, RecordRange, ViewRow};
use crate::error::{Error, ErrorKind, Result};
use crate::policy::DataFile;
use crate::remote_path::RemotePath;
use crate::snapshot_index::{HashedRecord, Selection, SelectionKind, TextLine};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The scan of an archive waits for round trips. That of a large text fills the client's window by itself.
const ARCHIVES_AT_A_TIME: usize = 4;

/// Small files cost a round trip each, so more of them are scanned at a time, up to these limits.
const SMALL_FILES_AT_A_TIME: u64 = 32;
const SMALL_FILES_BYTES_MAX: u64 = 32 << 20;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The records of some files, numbered through all of them.
#[derive(Debug)]
pub struct RecordRows {
    pub(super) files: RangeFiles,
    /// The row behind the last one of each file.
    ends: Vec<usize>,
    records: Vec<FileRecords>,
    selection: Selection,
    views: Vec<RecordView>,
}

#[derive(Debug)]
enum FileRecords {
    Indexed(IndexedRun),
    Scanned(ScannedFile),
}

/// For each view: the places of its rows in a request, and their positions in the view.
type ViewLookups = BTreeMap<usize, (Vec<usize>, Vec<u32>)>;

impl RecordRows {
    pub(super) async fn find(client: &Client, found: RecordFiles, report: Option<ScanProgress>) -> Result<RecordRows> {
        let records = find_records(client, &found, report).await?;
        let files = RangeFiles::new(found.files.into_iter().map(|file| (file.path, file.version)).collect());
        let mut rows = RecordRows { files, ends: Vec::new(), records, selection: found.selection, views: found.views };
        let mut end = 0;
        let add = |count: usize| {
            end += count;
            end
        };
        rows.ends = rows.counts().map(add).collect();
        if u32::try_from(end).is_err() {
            return Err(Error::new(ErrorKind::TooLarge, format!("a dataset has at most {} records", u32::MAX)));
        }
        Ok(rows)
    }

    /// The records of each file.
    pub fn counts(&self) -> impl Iterator<Item = usize> {
        self.records.iter().map(|records| match records {
            FileRecords::Indexed(run) => run.count as usize,
            FileRecords::Scanned(file) => file.rows.len(),
        })
    }

    fn scanned(&self) -> impl Iterator<Item = &ScannedFile> {
        self.records
            .iter()
            .filter_map(|records| if let FileRecords::Scanned(file) = records { Some(file) } else { None })
    }

    /// A text for each archive in which later members replace earlier ones.
    pub fn replacements(&self) -> impl Iterator<Item = &str> {
        self.scanned().filter_map(|file| file.replacement.as_deref())
    }

    /// Its files, each in the version that has these records.
    pub fn versions(&self) -> &[(RemotePath, DataFile)] {
        &self.files.versions
    }

    /// An estimate of the memory that it takes.
    pub fn memory_bytes(&self) -> usize {
        let files = &self.files.versions;
        let paths: usize = files.iter().map(|(path, _)| path.bytes().len()).sum();
        let scans: usize = self.scanned().map(|file| size_of_val(&file.rows[..]) + file.name_bytes).sum();
        size_of_val(&files[..]) + size_of_val(&self.records[..]) + paths + scans
    }

    pub(super) fn has_fields(&self) -> bool {
        self.selection.of == SelectionKind::Samples
    }

    pub(super) fn has_lines(&self) -> bool {
        self.selection.of == SelectionKind::Lines
    }

    pub(super) fn file_of(&self, row: u32) -> usize {
        self.ends.partition_point(|&end| end <= row as usize)
    }

    /// Converts the rows of scanned files. The others get `None`, and a lookup.
    fn split<T>(
        &self,
        rows: &[u32],
        convert: impl Fn(&ScannedFile, usize) -> T,
    ) -> Result<(Vec<Option<T>>, ViewLookups)> {
        let mut found = Vec::with_capacity(rows.len());
        let mut lookups = ViewLookups::new();
        for (place, &row) in rows.iter().enumerate() {
            let file = self.file_of(row);
            let start = file.checked_sub(1).map_or(0, |before| self.ends[before] as u32);
            found.push(match self.records.get(file) {
                None => return Err(invalid(format!("there is no sample {row}: the dataset has {start}"))),
                Some(FileRecords::Scanned(scanned)) => Some(convert(scanned, (row - start) as usize)),
                Some(FileRecords::Indexed(run)) => {
                    let (places, positions) = lookups.entry(run.view).or_default();
                    places.push(place);
                    positions.push(run.first + (row - start));
                    None
                }
            });
        }
        Ok((found, lookups))
    }

    /// The range of each row, and its number if it is a line.
    pub fn numbered_ranges<'a>(&'a self, client: &'a Client, rows: &'a [u32]) -> BoxFuture<'a, Result<Vec<TextLine>>> {
        Box::pin(async move { Ok(self.look_up(client, rows).await?.into_iter().map(|it| it.line).collect()) })
    }

    /// Rows of a recent order need no index.
    fn look_up<'a>(&'a self, client: &'a Client, rows: &'a [u32]) -> BoxFuture<'a, Result<Vec<HashedRecord>>> {
        Box::pin(async move {
            let (mut found, lookups) = self.split(rows, |file, at| HashedRecord::new(file.rows[at], None))?;
            for (view, (places, positions)) in lookups {
                let view = self.views[view].open(client, &self.selection).await?;
                for (place, row) in places.into_iter().zip(view.ranges(client, &positions).await?) {
                    found[place] = Some(row);
                }
            }
            Ok(found.into_iter().flatten().collect())
        })
    }

    pub(super) async fn ranges(&self, client: &Client, rows: &[u32]) -> Result<Vec<HashedRange>> {
        let found = self.look_up(client, rows).await?;
        Ok(rows.iter().zip(found).map(|(&row, record)| self.range_of(row, record)).collect())
    }

    pub(super) fn range_of(&self, row: u32, record: HashedRecord) -> HashedRange {
        let range = RecordRange::new(self.file_of(row) as u32, record.line.offset, record.line.len);
        HashedRange { range, hash: record.hash() }
    }

    /// The name of a line is `PATH:NUMBER`.
    pub(super) async fn describe(&self, client: &Client, rows: &[u32]) -> Result<Vec<ViewRow>> {
        if self.selection.of == SelectionKind::Lines {
            let ranges = self.look_up(client, rows).await?;
            let files = &self.files.versions;
            let describe = |(record, row): (HashedRecord, &u32)| {
                let (path, _) = &files[self.file_of(*row)];
                ViewRow::of_record([path.bytes(), format!(":{}", record.line.number).as_bytes()].concat(), record)
            };
            return Ok(ranges.into_iter().zip(rows).map(describe).collect());
        }
        let (mut found, lookups) = self.split(rows, |file, at| {
            let TextLine { offset, len, .. } = file.rows[at];
            ViewRow { name: file.names.get(at).unwrap_or_default().to_vec(), offset, size: len.into(), hash: None }
        })?;
        for (view, (places, positions)) in lookups {
            let view = self.views[view].open(client, &self.selection).await?;
            for (place, row) in places.into_iter().zip(view.rows(client, &positions).await?) {
                found[place] = Some(row);
            }
        }
        Ok(found.into_iter().flatten().collect())
    }
}

async fn find_records(client: &Client, found: &RecordFiles, report: Option<ScanProgress>) -> Result<Vec<FileRecords>> {
    let total: u64 = found.files.iter().filter(|file| file.indexed.is_none()).map(|file| file.version.bytes).sum();
    let progress = Arc::<Progress>::default();
    let find = |at: usize| {
        let file = &found.files[at];
        let progress = progress.clone();
        async move {
            match file.indexed {
                Some(run) => Ok(FileRecords::Indexed(run)),
                None => ScannedFile::scan(client, file, &found.selection, progress).await.map(FileRecords::Scanned),
            }
        }
        .boxed()
    };
    let largest_bytes = found.files.iter().map(|file| file.version.bytes).fold(1, u64::max);
    let small_files = (SMALL_FILES_BYTES_MAX / largest_bytes).min(SMALL_FILES_AT_A_TIME) as usize;
    let at_a_time = small_files.max(if found.selection.of == SelectionKind::Lines { 1 } else { ARCHIVES_AT_A_TIME });
    let mut work = stream::iter(0..found.files.len()).map(find).buffered(at_a_time).try_collect().boxed();
    let Some(ScanProgress(report)) = report.filter(|_| total > 0) else { return work.await };
    loop {
        let result = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await;
        report(progress.bytes.load(Relaxed), total);
        if let Ok(records) = result {
            return records;
        }
    }
}
