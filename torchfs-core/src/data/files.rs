//! [`ListedRows`]: whole files, as positions in a listing. The names stay as they were listed, and the content is current.

use crate::client::{BatchEntry, BatchReader, Client, DatasetListing, ViewRow};
use crate::error::Result;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::FROZEN_VERSION;

#[derive(Debug)]
pub(super) struct ListedRows {
    pub listing: DatasetListing,
    /// The position of each row in the listing. `None` takes all.
    pub positions: Option<Vec<u32>>,
    /// The bytes at the start of a whole path that a name leaves out.
    pub name_start: usize,
    scope: ListedScope,
    /// What orders refer to. It has the versions that the files had when the last epoch was announced.
    latest: Mutex<DatasetListing>,
}

#[derive(Debug)]
pub(super) enum ListedScope {
    /// A directory of a snapshot.
    Frozen,
    Tree,
    /// A tree that was listed for one request.
    Current,
    Directories(BTreeSet<Vec<u8>>),
}

impl ListedRows {
    pub fn new(listing: DatasetListing, scope: ListedScope) -> Self {
        let (name_start, latest) = (listing.root().len() + 1, listing.clone().into());
        ListedRows { listing, positions: None, name_start, scope, latest }
    }

    pub fn len(&self) -> usize {
        self.positions.as_ref().map_or(self.listing.count(), Vec::len)
    }

    pub fn position(&self, row: u32) -> u32 {
        self.positions.as_ref().map_or(row, |positions| positions[row as usize])
    }

    /// The whole path of a file, in pieces.
    pub fn path(&self, position: u32) -> [&[u8]; 4] {
        let [directory, name] = self.listing.get(position as usize).1;
        [b"/", self.listing.root(), directory, name]
    }

    pub fn describe(&self, row: u32) -> ViewRow {
        let position = self.position(row);
        let mut name = self.path(position).concat();
        name.drain(..self.name_start);
        ViewRow { name, offset: 0, size: self.listing.file(position).bytes, hash: None }
    }

    pub async fn open(&self, client: &Client, rows: &[u32]) -> BatchReader {
        let positions: Vec<u32> = rows.iter().map(|&row| self.position(row)).collect();
        if matches!(self.scope, ListedScope::Frozen) {
            return client.open_listed(&self.listing, &positions);
        }
        let mut joined = Vec::new();
        let mut append = |&position: &u32| {
            let start = joined.len();
            self.path(position).iter().for_each(|piece| joined.extend_from_slice(piece));
            start..joined.len()
        };
        let bounds: Vec<_> = positions.iter().map(&mut append).collect();
        let paths = bounds.into_iter().map(|bounds| &joined[bounds]);
        let entry = |(path, position): (_, u32)| match self.listing.file(position) {
            // Another snapshot may get the path.
            file if file.key.version == FROZEN_VERSION => BatchEntry::file(path).of_version(file.key, file.bytes),
            _ => BatchEntry::file(path),
        };
        let entries: Vec<_> = paths.zip(positions).map(entry).collect();
        client.open_batch(&entries).await
    }

    /// Lists again if files have changed, so that orders fetch their new versions.
    pub async fn refresh(&self, client: &Client) -> Result<()> {
        let latest = match &self.scope {
            ListedScope::Frozen | ListedScope::Current => return Ok(()),
            ListedScope::Tree => client.list_files(self.listing.root()).await?,
            ListedScope::Directories(paths) => client.list_directories(paths.clone()).await?,
        };
        *self.latest.lock() = latest;
        Ok(())
    }

    /// The latest listing, and the positions of the rows. That of a deleted file is past its end.
    pub async fn order(&self, mut rows: Vec<u32>) -> Result<(DatasetListing, Vec<u32>)> {
        if let Some(positions) = &self.positions {
            rows.iter_mut().for_each(|row| *row = positions[*row as usize]);
        }
        let (first, latest) = (self.listing.clone(), self.latest.lock().clone());
        if first.digest() == latest.digest() {
            return Ok((latest, rows));
        }
        blocking(move || {
            let moved = rows
                .into_iter()
                .map(|at| latest.position_of(&first.get(at as usize).1.concat()).unwrap_or(u32::MAX))
                .collect();
            Ok((latest, moved))
        })
        .await
    }
}
