//! [`ScannedFile`]: the records of a file that no index has.

use super::record_files::RecordFile;
use crate::Progress;
use crate::archive::archive_file::{ArchiveCursor, ArchiveFile};
use crate::archive::tar_rows::{ChosenMembers, headers, members, samples};
use crate::client::{Client, PathList};
use crate::content::FileContent;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::snapshot_index::{Selection, SelectionKind, TextLine, is_of_macos};
use futures::TryStreamExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio_util::sync::CancellationToken;
use torchfs_protocol::text::printable;

/// Each machine of a job scans, so it fetches only the headers of larger members.
const SKIPPED_BYTES_MIN: u64 = 32 << 10;

#[derive(Debug, Default)]
pub(super) struct ScannedFile {
    /// Those of an archive have the number 0.
    pub rows: Vec<TextLine>,
    /// Empty for lines.
    pub names: PathList,
    pub name_bytes: usize,
    /// Says that later members have replaced earlier ones.
    pub replacement: Option<String>,
}

impl ScannedFile {
    /// Counts the bytes that it passes in `progress`.
    pub async fn scan(
        client: &Client,
        file: &RecordFile,
        selection: &Selection,
        progress: Arc<Progress>,
    ) -> Result<ScannedFile> {
        let path = &file.path;
        let content = client.content().open(file.version.key.ino).await.context(|| path)?;
        if content.key() != file.version.key {
            return Err(Error::new(ErrorKind::Stale, "it has changed while the dataset was opened").context(path));
        }

        let mut found = ScannedFile::default();
        if selection.of == SelectionKind::Lines {
            let mut scan = client.scan_lines(path.bytes(), Arc::new(content));
            while let Some((lines, bytes)) = scan.try_next().await? {
                found.rows.extend(lines);
                progress.bytes.fetch_add(bytes, Relaxed);
            }
        } else {
            let ChosenMembers { rows, replaced } =
                scan_archive(client, content, selection.clone(), progress).await.context(|| path)?;
            for row in rows {
                found.rows.push(TextLine { offset: row.offset, len: row.size, number: 0 });
                found.name_bytes += size_of::<usize>() + row.name.len();
                found.names.push(row.name);
            }
            if let Some(first) = replaced.first() {
                let count = replaced.len();
                let replacement = format!(
                    "later members of {path} replace {count} with the same names, first '{}'",
                    printable(first)
                );
                found.replacement = Some(replacement);
            }
        }
        found.rows.shrink_to_fit();
        Ok(found)
    }
}

async fn scan_archive(
    client: &Client,
    content: FileContent,
    selection: Selection,
    progress: Arc<Progress>,
) -> Result<ChosenMembers> {
    let mut cursor = ArchiveCursor::new(Arc::new(ArchiveFile::Stored(client.clone(), Box::new(content))), progress);
    cursor.jump_from(SKIPPED_BYTES_MIN);
    let cancellation = CancellationToken::new();
    let _guard = cancellation.clone().drop_guard();
    let scan = move || {
        let all = headers(cursor, &|| cancellation.is_cancelled())?;
        if selection.of == SelectionKind::Samples {
            return Ok(ChosenMembers { rows: samples(&all)?, replaced: Vec::new() });
        }
        members(&all, &|name| {
            let Some(suffixes) = &selection.suffixes else { return true };
            let text = String::from_utf8_lossy(name).to_lowercase();
            suffixes.iter().any(|suffix| text.ends_with(suffix)) && !is_of_macos(name)
        })
    };
    // The cursor waits for the runtime, so it needs a real thread.
    tokio::task::spawn_blocking(scan).await.map_err(|error| Error::caused(ErrorKind::Cancelled, "scan it", error))?
}
