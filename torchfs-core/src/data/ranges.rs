//! [`RangeFiles`]: the files of a dataset of byte ranges, each in the version that its ranges belong to.

use super::invalid;
use crate::client::{BatchEntry, BatchReader, Client, DatasetListing, PathList, RecordRange};
use crate::error::Result;
use crate::ids::FileKey;
use crate::policy::DataFile;
use crate::remote_path::RemotePath;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use tokio::sync::OnceCell;
use torchfs_protocol::integrity::FileHash;
use torchfs_protocol::meta::FileKind;

/// Concurrent metadata requests.
pub(super) const LOOKUPS_AT_A_TIME: usize = 32;

#[derive(Debug)]
pub(super) struct RangeFiles {
    pub versions: Vec<(RemotePath, DataFile)>,
    listing: OnceCell<DatasetListing>,
}

/// A range of one of these files, with its hash if an index has one.
#[derive(Clone, Copy, Debug)]
pub(super) struct HashedRange {
    pub range: RecordRange,
    pub hash: Option<FileHash>,
}

impl RangeFiles {
    pub fn new(versions: Vec<(RemotePath, DataFile)>) -> RangeFiles {
        RangeFiles { versions, listing: OnceCell::new() }
    }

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
        stream::iter(0..paths.len())
            .map(find)
            .buffered(LOOKUPS_AT_A_TIME)
            .try_collect()
            .boxed()
            .await
            .map(RangeFiles::new)
    }

    /// Refuses a range that a read would cut.
    pub fn check(&self, &RecordRange { file, offset, len }: &RecordRange) -> Result<()> {
        match self.versions.get(file as usize) {
            None => Err(invalid(format!(
                "a range is in file {file}, but there are {}, counted from 0",
                self.versions.len()
            ))),
            Some((path, DataFile { bytes, .. })) if offset.saturating_add(len.into()) > *bytes => {
                Err(invalid(format!("{path}: {len} bytes at offset {offset} pass its end, which is at {bytes}")))
            }
            Some(_) => Ok(()),
        }
    }

    pub async fn open(&self, client: &Client, ranges: &[HashedRange]) -> BatchReader {
        let entry = |&HashedRange { range, hash }: &HashedRange| {
            let (path, file) = &self.versions[range.file as usize];
            BatchEntry::range(path, range.offset.cast_signed(), range.len.into())
                .of_version(file.key, file.bytes)
                .with_hash(hash)
        };
        let entries: Vec<_> = ranges.iter().map(entry).collect();
        client.open_batch(&entries).await
    }

    /// All its files, as orders name them.
    pub async fn listing(&self, client: &Client) -> Result<DatasetListing> {
        let find = || async {
            let paths: PathList = self.versions.iter().map(|(path, _)| path).collect();
            client.find_files(&paths).await
        };
        self.listing.get_or_try_init(find).await.cloned()
    }
}
