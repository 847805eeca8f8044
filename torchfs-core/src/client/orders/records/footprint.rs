//! [`Footprints`]: what the readers have announced so far. It decides which of their data the disk cache keeps.

use super::part::ListedOrder;
use crate::client::batch::file::BatchFile;
use crate::ids::FileKey;
use crate::policy::OrderName;
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A file counts with at least a page, which bounds the tables.
const FILE_BYTES_MIN: u64 = 4096;

#[derive(Debug, Default)]
pub(super) struct Footprints(BTreeMap<OrderName, Footprint>);

#[derive(Debug, Default)]
struct Footprint {
    /// The latest epoch of whole files, and the tick of its first part.
    latest: Option<(u64, u64)>,
    /// The tick of the epoch before that one.
    previous: Option<u64>,
    /// The length of the files in the latest epoch.
    bytes: u64,
    /// The files whose records the cache keeps, with their lengths.
    kept: FxHashMap<FileKey, u64>,
}

impl Footprints {
    /// Notes a part of whole files at the tick `now`. Returns [`ListedOrder::used_since`] for all parts of the name.
    ///
    /// A file is useless if a whole epoch has left it out. A first epoch cannot know that. If it fits, it may still replace all
    /// that it has not used: no file is fetched twice then.
    pub fn add_files(&mut self, name: &OrderName, (epoch, now): (u64, u64), part: &ListedOrder, room: u64) -> u64 {
        let own = self.0.entry(name.clone()).or_default();
        let began = match own.latest {
            Some((latest, began)) if latest == epoch => began,
            other => {
                (own.previous, own.bytes) = (other.filter(|&(latest, _)| latest < epoch).map(|(_, began)| began), 0);
                now
            }
        };
        (own.latest, own.bytes) = (Some((epoch, began)), own.bytes.saturating_add(part.bytes));
        own.previous.unwrap_or(if part.table.whole_bytes().unwrap_or(own.bytes) <= room { began } else { 0 })
    }

    /// Keeps the files of a part of records, if all of them fit beside those that are kept.
    pub fn add_records(&mut self, name: &OrderName, files: &[Arc<BatchFile>], room: u64) {
        let added = files.iter().map(|it| (it.file.key, it.file.bytes.max(FILE_BYTES_MIN)));
        let kept = self.0.values().flat_map(|other| &other.kept).map(|(key, bytes)| (*key, *bytes));
        let all: FxHashMap<FileKey, u64> = kept.chain(added.clone()).collect();
        if all.into_values().fold(0, u64::saturating_add) <= room {
            self.0.entry(name.clone()).or_default().kept.extend(added);
        }
    }

    pub fn keeps(&self, name: &OrderName, file: FileKey) -> bool {
        self.0.get(name).is_some_and(|own| own.kept.contains_key(&file))
    }

    pub fn retain(&mut self, is_reading: impl Fn(&OrderName) -> bool) {
        self.0.retain(|name, _| is_reading(name));
    }
}
