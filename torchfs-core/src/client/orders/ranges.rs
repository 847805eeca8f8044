//! Announces a [`RecordOrder`]: byte ranges of large files, such as tar members or lines, with their files given by
//! path.
//!
//! Such an order has few files and many entries. So its paths are resolved one by one into a small [`FileTable`],
//! instead of listing their directories.

use super::Orders;
use crate::client::records::entries::{AnnouncedOrder, PathList};
use crate::client::records::{EntryList, RecordOrder, too_many};
use crate::client::tables::file::{BatchFile, LOOKUPS_AT_A_TIME};
use crate::client::tables::file_listing::DatasetListing;
use crate::client::tables::file_table::FileTable;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::policy::DataFile;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use std::future::ready;
use torchfs_protocol::blocking::blocking;

/// Stands for a path without a regular file. No range lies in it.
const NO_FILE: DataFile = DataFile { key: FileKey::new(u64::MAX, 0), bytes: 0 };

impl Orders {
    /// See [`Client::announce_records`](crate::Client::announce_records).
    pub(in crate::client) async fn announce_records(&self, order: RecordOrder) -> Result<AnnouncedOrder> {
        if order.paths.len() as u64 > RecordOrder::FILES_MAX {
            return Err(too_many(RecordOrder::FILES_MAX, "files"));
        }
        let place = order.place.clone();
        let files = self.find_files(&order.paths).await?;
        let entries = blocking(move || resolve(&order, &files)).await?;
        self.announce_entries(place, entries, None).await
    }

    /// See [`Client::find_files`](crate::Client::find_files).
    pub(in crate::client) fn find_files<'a>(&'a self, list: &'a PathList) -> BoxFuture<'a, Result<DatasetListing>> {
        Box::pin(async move {
            let paths: Vec<&[u8]> = (0..list.len()).filter_map(|at| list.get(at)).collect();
            let archives = self.frozen.archives(&paths).await;
            if self.sources.caches_metadata && archives.iter().any(Option::is_none) {
                self.sources.namespace().cache_metadata().await;
            }
            if archives.iter().filter(|it| it.is_none()).count() > LOOKUPS_AT_A_TIME {
                Box::pin(self.use_index_for(list)).await?;
            }
            let finding = stream::iter(archives.into_iter().enumerate()).map(|(at, archive)| match archive {
                Some(archive) => ready(Ok(archive)).boxed(),
                None => BatchFile::find(self.sources.namespace(), paths[at]).boxed(),
            });
            let mut finding = finding.buffered(LOOKUPS_AT_A_TIME).boxed();
            let mut files = Vec::with_capacity(paths.len());
            while let Some(found) = finding.next().await {
                files.push(match found {
                    Ok(file) => file,
                    Err(error) if error.kind().is_transient() => return Err(error),
                    Err(_) => BatchFile::listed(paths[files.len()].into(), NO_FILE, None),
                });
            }
            blocking(move || FileTable::of_files(files).map(DatasetListing::of_frozen)).await
        })
    }
}

fn resolve(order: &RecordOrder, files: &DatasetListing) -> Result<EntryList> {
    order.check()?;
    let mut entries = EntryList::default();
    let table = entries.add_table(&files.table, true);
    for record in &order.records {
        entries.push(table, record.file, Some(record.offsets()));
    }
    match &entries.announced.first_unknown {
        Some(first) if entries.count() == 0 => {
            let message =
                format!("epoch {}: none of its records lies in a file, the first is {first}", order.place.epoch);
            Err(Error::new(ErrorKind::NotFound, message))
        }
        _ => Ok(entries),
    }
}
