//! [`RangeFiles`]: the files of a dataset of byte ranges, each in the version that its ranges belong to.

use super::invalid;
use crate::client::{BatchEntry, BatchReader, Client, PathList, RecordRange};
use crate::error::Result;
use crate::ids::FileKey;
use crate::meta::FileKind;
use crate::policy::DataFile;
use crate::remote_path::RemotePath;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use rustc_hash::FxHashMap;

/// Concurrent metadata requests.
const LOOKUPS_AT_A_TIME: usize = 32;

#[derive(Debug)]
pub(super) struct RangeFiles(pub Vec<(RemotePath, DataFile)>);

impl RangeFiles {
    /// Takes the present versions.
    pub async fn find(client: &Client, paths: &PathList) -> Result<RangeFiles> {
        let find = |at| {
            let path = RemotePath::new(paths.get(at).unwrap_or_default());
            async move {
                let attr = client.stat(&path).await?;
                if attr.kind != FileKind::File {
                    return Err(invalid(format!("{path}: not a regular file")));
                }
                Ok((path, DataFile { key: FileKey { ino: attr.ino, version: attr.version }, bytes: attr.size }))
            }
            .boxed()
        };
        stream::iter(0..paths.len()).map(find).buffered(LOOKUPS_AT_A_TIME).try_collect().boxed().await.map(RangeFiles)
    }

    /// Refuses a range that a read would cut.
    pub fn check(&self, &RecordRange { file, offset, len }: &RecordRange) -> Result<()> {
        match self.0.get(file as usize) {
            None => Err(invalid(format!("a range is in file {file}, but there are {}, counted from 0", self.0.len()))),
            Some((path, DataFile { bytes, .. })) if offset.saturating_add(len.into()) > *bytes => {
                Err(invalid(format!("{path}: {len} bytes at offset {offset} pass its end, which is at {bytes}")))
            }
            Some(_) => Ok(()),
        }
    }

    pub async fn open(&self, client: &Client, ranges: &[RecordRange]) -> BatchReader {
        let entry = |range: &RecordRange| {
            let (path, file) = &self.0[range.file as usize];
            BatchEntry::range(path, range.offset.cast_signed(), range.len.into()).of_version(file.key, file.bytes)
        };
        let entries: Vec<_> = ranges.iter().map(entry).collect();
        client.open_batch(&entries).await
    }

    /// Adds the paths that these ranges use. The ranges then refer to those.
    pub fn renumber(&self, ranges: &mut [RecordRange], paths: &mut PathList) {
        let mut numbers = FxHashMap::default();
        for range in ranges {
            range.file = *numbers.entry(range.file).or_insert_with(|| {
                paths.push(&self.0[range.file as usize].0);
                paths.len() as u32 - 1
            });
        }
    }
}
