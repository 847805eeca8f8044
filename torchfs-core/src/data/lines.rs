//! [`LineRows`]: the lines of text files. Those of each file come from the index of its snapshot, or from one scan.

use super::ranges::RangeFiles;
use super::source::ScanProgress;
use crate::client::{Client, FrozenDirectory, ViewRow};
use crate::error::{Error, ErrorKind, Result};
use crate::policy::DataFile;
use crate::snapshot_index::{Selection, SelectionKind, TextLine};
use futures::TryStreamExt;
use rustc_hash::FxHashMap;
use std::sync::Arc;

const LINES: Selection = Selection { of: SelectionKind::Lines, suffixes: None };

#[derive(Debug)]
pub(super) struct LineRows {
    pub files: RangeFiles,
    /// The row behind the last one of each file.
    pub ends: Vec<usize>,
    lines: Vec<FileLines>,
    frozen: Option<Arc<FrozenDirectory>>,
}

#[derive(Debug)]
enum FileLines {
    /// The position of the first one in the view of the index.
    Indexed(u32),
    Scanned(Vec<TextLine>),
}

impl LineRows {
    pub async fn find(
        client: &Client,
        mut files: RangeFiles,
        frozen: Option<Arc<FrozenDirectory>>,
        progress: Option<ScanProgress>,
    ) -> Result<LineRows> {
        let (mut indexed, mut first) = (FxHashMap::default(), 0);
        if let Some(directory) = &frozen
            && let Some(view) = directory.view(LINES).await?
        {
            for group in view.groups() {
                indexed.insert(group.ino, (first, group.rows.unwrap_or(0) as usize));
                first += group.rows.unwrap_or(0);
            }
        }
        let total =
            files.versions.iter().filter(|(_, it)| !indexed.contains_key(&it.key.ino)).map(|(_, it)| it.bytes).sum();
        let (mut lines, mut ends, mut done) = (Vec::new(), Vec::new(), 0);
        for (path, file) in &mut files.versions {
            let (count, found) = match indexed.get(&file.key.ino) {
                Some(&(first, count)) => (count, FileLines::Indexed(first)),
                None => {
                    let content = Arc::new(client.content().open(file.key.ino).await.map_err(|it| it.context(&path))?);
                    *file = DataFile { key: content.key(), bytes: content.attr().size };
                    let (mut scan, mut found) = (client.scan_lines(path.bytes(), content), Vec::new());
                    while let Some((some, bytes)) = scan.try_next().await? {
                        found.extend(some);
                        done += bytes;
                        progress.iter().for_each(|progress| progress.0(done, total));
                    }
                    found.shrink_to_fit();
                    (found.len(), FileLines::Scanned(found))
                }
            };
            ends.push(ends.last().unwrap_or(&0) + count);
            lines.push(found);
        }
        Ok(LineRows { files, ends, lines, frozen })
    }

    /// The file of a row, and the rows before it there.
    fn locate(&self, row: u32) -> (usize, u32) {
        let file = self.ends.partition_point(|&end| end <= row as usize);
        (file, row - file.checked_sub(1).map_or(0, |before| self.ends[before] as u32))
    }

    /// The name of a row is `PATH:NUMBER`.
    pub async fn describe(&self, client: &Client, rows: &[u32]) -> Result<Vec<ViewRow>> {
        let gone =
            || Error::new(ErrorKind::Stale, "the snapshot has lost or changed its index, so make the dataset again");
        let places: Vec<_> = rows.iter().map(|&row| self.locate(row)).collect();
        let position = |&(file, at): &(usize, u32)| match self.lines[file] {
            FileLines::Indexed(first) => Some(first + at),
            FileLines::Scanned(_) => None,
        };
        let positions: Vec<u32> = places.iter().filter_map(position).collect();
        let mut indexed = match self.frozen.as_ref().filter(|_| !positions.is_empty()) {
            Some(directory) => {
                directory.view(LINES).await?.ok_or_else(gone)?.rows(client, &positions).await?.into_iter()
            }
            None => Vec::new().into_iter(),
        };
        let describe = |(file, at): (usize, u32)| {
            let (path, DataFile { key, .. }) = &self.files.versions[file];
            let name = |number: &[u8]| [path.bytes(), b":", number].concat();
            match &self.lines[file] {
                FileLines::Scanned(lines) => {
                    let TextLine { offset, len, number } = lines[at as usize];
                    Some(ViewRow { name: name(number.to_string().as_bytes()), offset, size: len.into() })
                }
                FileLines::Indexed(_) => {
                    let row = indexed.next()?;
                    Some(ViewRow { name: name(row.name.strip_prefix(format!("{}:", key.ino.0).as_bytes())?), ..row })
                }
            }
        };
        places.into_iter().map(describe).collect::<Option<_>>().ok_or_else(gone)
    }
}
