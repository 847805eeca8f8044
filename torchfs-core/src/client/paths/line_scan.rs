//! [`Client::scan_lines`]: reads a text file once, without filling the cache, and finds its records.

use crate::client::Client;
use crate::client::tables::file::BatchFile;
use crate::content::FileContent;
use crate::error::{Context, Result};
use crate::snapshot_index::{LineSplitter, TextLine};
use futures::stream::{self, BoxStream, StreamExt};
use std::sync::Arc;
use torchfs_protocol::blocking::blocking;

impl Client {
    /// Each item has the next lines, and the bytes that were read for them. `path` names the file in errors.
    pub(crate) fn scan_lines(
        &self,
        path: &[u8],
        content: Arc<FileContent>,
    ) -> BoxStream<'static, Result<(Vec<TextLine>, u64)>> {
        let file = Arc::new(BatchFile::with_content(path.into(), content));
        let reader = self.inner.orders.sources.open_ranges(&file, std::iter::once(0..file.file.bytes));
        let next = async |state: Option<(crate::BatchReader, LineSplitter, String)>| {
            let Some((mut reader, mut splitter, path)) = state else { return Ok(None) };
            let Some(parts) = reader.next_parts().await else {
                return Ok(Some(((splitter.split(b"\n").context(|| &path)?, 0), None)));
            };
            blocking(move || {
                let (mut lines, bytes) = (Vec::new(), parts.iter().map(|part| part.len).sum());
                for part in parts {
                    lines.extend(splitter.split(&part.bytes?).context(|| &path)?);
                }
                Ok(Some(((lines, bytes), Some((reader, splitter, path)))))
            })
            .await
        };
        stream::try_unfold(Some((reader, LineSplitter::default(), file.shown())), next).boxed()
    }
}
