//! Orders of byte ranges that name their files by path: [`Client::announce_records`].

use super::entries::{AnnouncedOrder, PathList};
use super::file_listing::DatasetListing;
use super::file_table::FileTable;
use super::records::{EntryList, RecordOrder, too_many};
use crate::blocking::blocking;
use crate::client::Client;
use crate::client::batch::file::{BatchFile, LOOKUPS_AT_A_TIME};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::policy::DataFile;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use std::future::ready;

/// Stands for a path without a regular file. No range lies in it.
const NO_FILE: DataFile = DataFile { key: FileKey::new(u64::MAX, 0), bytes: 0 };

impl Client {
    /// Announces the byte ranges that a reader will read in an epoch. [`Client::read_batch`] then finds them in memory.
    /// Only these bytes are fetched, shortly before their turn and within the [read
    /// buffers](crate::client::ClientBuilder::read_buffer_bytes) and the surplus of a large [budget](crate::client::ClientBuilder::memory).
    /// It needs no cache. One that is there keeps as many of them as fit, for later epochs.
    ///
    /// Names and epochs follow the rules of [`Client::announce`]. Records that are empty or in no regular file are skipped
    /// and counted in the result.
    ///
    /// ```
    /// use torchfs_core::policy::OrderName;
    /// use torchfs_core::{BatchEntry, Client, RecordOrder, RecordRange};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> torchfs_core::Result<()> {
    /// # let client = Client::in_memory().await?;
    /// client.write_file("/tokens", "aaaabbbbcccc").await?;
    /// let shuffled = [8, 0, 4].map(|offset| RecordRange::new(0, offset, 4)).to_vec();
    /// let order = RecordOrder::new(OrderName::new("train")?, 0, vec!["/tokens".to_owned()], shuffled);
    /// client.announce_records(order).await?;
    /// assert_eq!(client.read_batch(&[BatchEntry::range("/tokens", 8, 4)]).await.remove(0)?, "cccc");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - `InvalidInput` for an empty order, or a record whose file is not in the order
    /// - `NotFound` if no record lies in a file
    /// - `TooLarge` if the client would have more than 67,108,864 records, 1,048,576 files or 4,096 epochs
    /// - other errors of metadata
    pub async fn announce_records(&self, order: RecordOrder) -> Result<AnnouncedOrder> {
        let call = async {
            self.begin_announcement()?;
            if order.paths.len() as u64 > RecordOrder::FILES_MAX {
                return Err(too_many(RecordOrder::FILES_MAX, "files"));
            }
            let place = order.place.clone();
            let files = self.find_files(&order.paths).await?;
            let entries = blocking(move || resolve(&order, &files)).await?;
            self.announce_entries(place, entries, None).await
        };
        self.home().run(call).await
    }

    /// The present versions of files, at the positions of their paths. A path without one gets an empty file.
    pub(crate) fn find_files<'a>(&'a self, list: &'a PathList) -> BoxFuture<'a, Result<DatasetListing>> {
        Box::pin(async move {
            let paths: Vec<&[u8]> = (0..list.len()).filter_map(|at| list.get(at)).collect();
            let archives = self.inner.orders.frozen.archives(self, &paths).await;
            if self.inner.orders.caches_metadata && archives.iter().any(Option::is_none) {
                self.namespace().cache_metadata().await;
            }
            if archives.iter().filter(|it| it.is_none()).count() > LOOKUPS_AT_A_TIME {
                Box::pin(self.use_index_for(list)).await?;
            }
            let finding = stream::iter(archives.into_iter().enumerate()).map(|(at, archive)| match archive {
                Some(archive) => ready(Ok(archive)).boxed(),
                None => BatchFile::find(self.namespace(), paths[at]).boxed(),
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
