//! Builds the index of a snapshot, with the members of its archives and the lines of its text files.

use super::tar_rows::archive_rows;
use crate::{Client, Context, Error, InodeId, Progress, RemotePath, Result};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_protocol::blocking::blocking;

/// Archives that are read at a time.
const ARCHIVES_AT_A_TIME: usize = 4;

/// What the build of an index has done.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct IndexReport {
    /// The size of the new index. `None` if the snapshot had one.
    pub index_bytes: Option<u64>,
    /// The files in its tar archives.
    pub members: u64,
    /// The lines in its text files.
    pub lines: u64,
    /// The archives whose members the index lacks, each with the reason. A dataset with one of them reads all its archives.
    pub skipped: Vec<(RemotePath, String)>,
}

impl Client {
    /// Builds the index of a snapshot, or replaces the index `outdated`. `is_wanted` gets the bytes of all archives and text
    /// files; `None` if it declines.
    pub fn build_index<'a>(
        &'a self,
        path: &'a RemotePath,
        outdated: Option<InodeId>,
        progress: Arc<Progress>,
        is_wanted: fn(u64) -> bool,
    ) -> BoxFuture<'a, Result<Option<IndexReport>>> {
        Box::pin(async move {
            let mut report = IndexReport::default();
            let Some(mut index) = self.begin_index_replacing(path, outdated).await? else { return Ok(Some(report)) };
            let count_file = || _ = progress.files_total.fetch_max(progress.files.fetch_add(1, Relaxed) + 1, Relaxed);
            let archives = index.add_tree(&count_file).await?;
            let archive_bytes = archives.iter().map(|(_, _, size)| *size).fold(index.text_bytes(), u64::saturating_add);
            if !is_wanted(archive_bytes) {
                return Ok(None);
            }
            progress.bytes_total.store(archive_bytes, Relaxed);
            let scan = |(name, ino, _): (Vec<u8>, _, _)| {
                let (client, progress, path) = (self.clone(), progress.clone(), path.join(&name));
                async move {
                    let content = client.content().open(ino).await.context(|| &path)?;
                    let rows = blocking(move || archive_rows(client, content, progress)).await.context(|| &path)?;
                    Ok::<_, Error>((path, rows))
                }
                .boxed()
            };
            let mut scanned = stream::iter(archives).map(scan).buffered(ARCHIVES_AT_A_TIME).enumerate().boxed();
            while let Some((number, scanned)) = scanned.next().await {
                let (path, (rows, problem)) = scanned?;
                report.members += rows.members.as_ref().map_or(0, |members| members.len() as u64);
                report.skipped.extend(problem.map(|problem| (path, problem)));
                index.add_archive(number as u32, rows).await?;
            }
            report.lines = index.add_texts(&|bytes| _ = progress.bytes.fetch_add(bytes, Relaxed)).await?;
            report.index_bytes = index.commit().await?;
            Ok(Some(report))
        })
    }
}
