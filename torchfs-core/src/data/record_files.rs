//! [`RecordFiles`]: the archives or text files of a dataset, each in one version, and the indexes that have their rows.

use crate::client::{Client, DatasetView};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::policy::DataFile;
use crate::remote_path::RemotePath;
use crate::snapshot_index::Selection;
use std::sync::Arc;
use torchfs_protocol::meta::Timestamp;

/// Finding them reads no content. So the agent does it for each rank, and shares the scan among those with equal files.
#[derive(Clone, Debug)]
pub struct RecordFiles {
    /// The files that have the records.
    pub files: Vec<RecordFile>,
    /// As [`SampleSet::skipped`](super::SampleSet::skipped).
    pub skipped: Vec<RemotePath>,
    /// Chooses among the records of a file.
    pub(super) selection: Selection,
    pub(super) views: Vec<RecordView>,
}

/// A file that has records.
#[derive(Clone, Debug)]
pub struct RecordFile {
    /// Its path.
    pub path: RemotePath,
    /// The version that is read.
    pub version: DataFile,
    /// An index does not have it.
    pub mtime: Option<Timestamp>,
    pub(super) indexed: Option<IndexedRun>,
}

/// The rows of one file in a [`RecordView`].
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexedRun {
    pub view: usize,
    pub first: u32,
    pub count: u32,
}

/// Names the rows below a directory of an indexed snapshot, and does not keep the index in memory.
#[derive(Clone, Debug)]
pub(super) struct RecordView {
    pub root: RemotePath,
    pub ino: InodeId,
    pub snapshot_id: String,
    pub totals: (u32, u64),
}

impl RecordView {
    pub async fn open(&self, client: &Client, selection: &Selection) -> Result<Arc<DatasetView>> {
        let gone =
            || Error::new(ErrorKind::Stale, "the snapshot has lost or changed its index, so make the dataset again");
        let directory = client.open_frozen(self.root.bytes(), Some(self.ino)).await?.ok_or_else(gone)?;
        directory.view(selection.clone()).await?.filter(|view| view.totals() == self.totals).ok_or_else(gone)
    }
}

impl RecordFiles {
    /// Equal digests mean the same samples, from the same indexes.
    pub fn digest(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        hasher.update(format!("{:?} {:?}", self.selection, self.views).as_bytes());
        for RecordFile { path, version, indexed, .. } in &self.files {
            hasher.update(path.bytes()).update(format!("\0{version:?} {indexed:?}\0").as_bytes());
        }
        hasher.finalize().to_hex()[..32].to_owned()
    }

    /// Whether an index has any of them.
    pub fn is_indexed(&self) -> bool {
        self.files.iter().any(|file| file.indexed.is_some())
    }

    /// Known if the index of one snapshot has them all.
    pub fn snapshot_id(&self) -> Option<&str> {
        let mut ids = self.files.iter().map(|file| Some(self.views[file.indexed?.view].snapshot_id.as_str()));
        let first = ids.next()?;
        first.filter(|_| ids.all(|id| id == first))
    }
}
