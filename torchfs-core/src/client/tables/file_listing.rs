//! [`DatasetListing`]: the files of a dataset, listed once and shared by all readers of a client.
//!
//! It also serves as a path cache, so that a batch needs no lookup for each file. To stay consistent, it subscribes to
//! the invalidations of the metadata cache. A changed file, and all files below a changed directory, are looked up in
//! metadata until the next listing. If invalidations were missed, a batch lists the dataset again, at a limited rate.

use super::file_table::{FileTable, FileTableBuilder};
use super::kept::{LastRead, TableUse, trim};
use crate::client::tables::found::FoundFile;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::namespace::{Namespace, TreePages, plain, shown};
use crate::policy::DataFile;
use crate::remote_path::RemotePath;
use parking_lot::Mutex;
use rustc_hash::FxHashSet;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{ChangeObserver, ChangedObject, FileKind};
use torchfs_protocol::settings::LEASE;

/// With more changed inodes, everything counts as changed.
const CHANGED_INODES_MAX: usize = 1 << 18;

/// Time between two looks at a write-back queue that is being committed.
const QUEUE_INTERVAL: Duration = Duration::from_millis(10);

/// After a batch has listed again, no other does for this many times as long as that took.
const RELISTING_PAUSE_FACTOR: u32 = 4;

/// The regular files below a directory, without snapshots below it, sorted by the bytes of their paths. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DatasetListing {
    pub(in crate::client) table: Arc<FileTable>,
    changes: Arc<ListingChanges>,
    began: Instant,
}

/// What has changed since a listing began.
#[derive(Debug)]
struct ListingChanges {
    /// Until it is there, the changes of all inodes are kept.
    table: OnceLock<Arc<FileTable>>,
    /// `None` if anything may have changed.
    inodes: Mutex<Option<FxHashSet<InodeId>>>,
    read: LastRead,
}

impl ListingChanges {
    fn none() -> Arc<Self> {
        let (table, read) = (OnceLock::new(), LastRead::default());
        read.note();
        Arc::new(ListingChanges { table, inodes: Mutex::new(Some(Default::default())), read })
    }
}

impl ChangeObserver for ListingChanges {
    fn changed(&self, object: &ChangedObject) {
        let (ChangedObject::Inode(ino) | ChangedObject::Name(ino, _)) = object;
        let mut inodes = self.inodes.lock();
        if let Some(changed) = inodes.as_mut().filter(|_| self.table.get().is_none_or(|table| table.has_inode(*ino))) {
            changed.insert(*ino);
        }
        inodes.take_if(|changed| changed.len() > CHANGED_INODES_MAX);
    }

    fn all_changed(&self) {
        *self.inodes.lock() = None;
    }
}

impl DatasetListing {
    pub(in crate::client) async fn list(namespace: &Namespace, root: &[u8]) -> Result<DatasetListing> {
        // Earlier changes must not count as changes of this listing.
        namespace.resolve_observed(root).await?;
        let changes = ListingChanges::none();
        namespace.observe(Arc::<ListingChanges>::downgrade(&changes));
        let (path, began) = (RemotePath::new(root), Instant::now());
        let top = match namespace.resolve(path.bytes()).await.context(|| shown(path.bytes()))?.attr {
            Some(attr) if attr.kind == FileKind::Directory => attr,
            Some(_) => return Err(Error::new(ErrorKind::NotDirectory, format!("{path}: this is not a directory"))),
            None => return Err(Error::new(ErrorKind::NotFound, format!("{path}: no such directory"))),
        };
        let mut builder = FileTableBuilder::new(top.ino, root.to_vec());
        let mut pages = TreePages::with_extents(namespace, &top, path.clone()).unremembered();
        while let Some(page) = builder.next_page(&mut pages).await? {
            builder.add(page).context(|| &path)?;
        }
        builder.find_hashes(namespace).await.context(|| &path)?;
        let finish = move || {
            let table = Arc::new(builder.finish());
            changes.table.get_or_init(|| table.clone());
            changes.inodes.lock().iter_mut().for_each(|changed| changed.retain(|&ino| table.has_inode(ino)));
            Ok(DatasetListing { table, changes, began })
        };
        blocking(finish).await
    }

    /// A listing that learns of no changes, as for files of a snapshot.
    pub(in crate::client) fn of_frozen(table: impl Into<Arc<FileTable>>) -> DatasetListing {
        let changes = ListingChanges::none();
        DatasetListing { table: table.into(), changes, began: Instant::now() }
    }

    /// The number of files.
    pub fn count(&self) -> usize {
        self.table.sorted().len()
    }

    /// The size of the file at a position, and its relative path in two pieces.
    pub fn get(&self, position: usize) -> (u64, [&[u8]; 2]) {
        let number = self.table.sorted()[position];
        (self.table.file(number).bytes, self.table.path(number))
    }

    /// The path of its directory as a prefix.
    pub(crate) fn root(&self) -> &[u8] {
        self.table.root()
    }

    pub(crate) fn file(&self, position: u32) -> DataFile {
        self.table.file(self.table.sorted()[position as usize])
    }

    /// The position of a relative path.
    pub(crate) fn position_of(&self, path: &[u8]) -> Option<u32> {
        let compare = |&number: &u32| {
            let [directory, name] = self.table.path(number);
            path.strip_prefix(directory).map_or_else(|| directory.cmp(path), |rest| name.cmp(rest))
        };
        self.table.sorted().binary_search_by(compare).ok().map(|at| at as u32)
    }

    /// A text that is equal for listings with equal paths.
    pub fn digest(&self) -> String {
        format!("{:016x}", self.table.digest())
    }

    /// The number of symbolic links, which are not listed.
    pub fn links(&self) -> u64 {
        self.table.links()
    }

    /// The number of pipes, sockets and devices, which are not listed.
    pub fn special_files(&self) -> u64 {
        self.table.special_files()
    }

    fn is_unchanged(&self) -> bool {
        self.changes.inodes.lock().as_ref().is_some_and(FxHashSet::is_empty)
    }

    /// Whether its path still leads to its directory, and it knows of all acknowledged changes.
    async fn is_in_place(&self, namespace: &Namespace) -> Result<bool> {
        self.changes.read.note();
        Ok(namespace.resolve_observed(self.table.root()).await? == Some(self.table.root_inode()))
    }

    async fn is_current(&self, namespace: &Namespace) -> Result<bool> {
        // A commit takes less time than a large listing.
        let until = Instant::now() + LEASE;
        while self.is_unchanged() && namespace.has_queued_changes() && Instant::now() < until {
            sleep(QUEUE_INTERVAL).await;
        }
        Ok(self.is_unchanged() && self.is_in_place(namespace).await? && self.is_unchanged())
    }

    /// Fills in the files of this listing that have not changed. Returns `false` if it has some of them, and does not
    /// know what has changed.
    async fn resolve(&self, namespace: &Namespace, paths: &[&[u8]], found: &mut [Option<FoundFile>]) -> Result<bool> {
        let find = |(at, path): (usize, &&[u8])| {
            let from_root = &path[path.iter().take_while(|&&byte| byte == b'/').count()..];
            let file = self.table.find_path(from_root.strip_prefix(self.table.root())?)?;
            // Other files need their extents, which must be requested together with their version.
            (self.table.has_place(file) || self.table.file(file).bytes == 0).then_some((at, file))
        };
        let mut listed = Vec::with_capacity(paths.len());
        listed.extend(paths.iter().enumerate().filter(|(at, _)| found[*at].is_none()).filter_map(find));
        if listed.is_empty() || !self.is_in_place(namespace).await? {
            return Ok(true);
        }
        match &*self.changes.inodes.lock() {
            None => return Ok(false),
            Some(changed) if changed.is_empty() => {}
            Some(changed) => {
                listed.retain(|&(_, file)| !self.table.inodes_on_path(file).any(|it| changed.contains(&it)))
            }
        }
        listed.into_iter().for_each(|(at, file)| found[at] = Some(FoundFile::Row(self.table.clone(), file)));
        Ok(true)
    }
}

/// The listings of a client, the one that was asked for last at the end.
#[derive(Debug, Default)]
pub(in crate::client) struct DatasetListings {
    slots: Mutex<VecDeque<Arc<ListingSlot>>>,
}

#[derive(Debug, Default)]
struct ListingSlot {
    root: Vec<u8>,
    /// Held while the directory is listed, so that all ranks share one listing.
    turn: tokio::sync::Mutex<()>,
    /// No batch lists again before this time.
    relisting_due: Mutex<Option<Instant>>,
    latest: Mutex<Option<DatasetListing>>,
}

impl ListingSlot {
    fn latest(&self) -> Option<DatasetListing> {
        self.latest.lock().clone()
    }

    /// Replaces a listing that does not know what has changed. Returns its successor, if there is one.
    async fn relist(&self, namespace: &Namespace, old: &DatasetListing) -> Result<Option<DatasetListing>> {
        let _turn = self.turn.lock().await;
        let latest = self.latest();
        if !latest.as_ref().is_some_and(|latest| Arc::ptr_eq(&latest.table, &old.table)) {
            return Ok(latest);
        }
        let began = Instant::now();
        if self.relisting_due.lock().is_some_and(|due| began < due) {
            return Ok(None);
        }
        let listing = DatasetListing::list(namespace, &self.root).await;
        *self.relisting_due.lock() = Some(Instant::now() + began.elapsed() * RELISTING_PAUSE_FACTOR);
        match listing {
            Err(error) if error.kind().is_transient() => return Err(error),
            // After any other error, metadata answers for each path.
            listing => *self.latest.lock() = listing.ok(),
        }
        Ok(self.latest())
    }
}

impl DatasetListings {
    /// Lists a directory, unless its last listing is current or has begun after this call.
    pub async fn get(&self, namespace: &Namespace, path: &[u8]) -> Result<DatasetListing> {
        let mut root = plain(path).into_owned();
        root.extend((!root.is_empty()).then_some(b'/'));
        let (slot, asked) = (self.slot(root), Instant::now());
        let _turn = slot.turn.lock().await;
        if let Some(latest) = slot.latest()
            && (latest.began > asked || latest.is_current(namespace).await?)
        {
            return Ok(latest);
        }
        let listing = DatasetListing::list(namespace, &slot.root).await;
        *slot.latest.lock() = listing.as_ref().ok().cloned();
        trim(&mut self.slots.lock(), |slot| match &*slot.latest.lock() {
            // The listing and its changes hold the table.
            Some(it) => (it.count(), it.changes.read.table_use(Arc::strong_count(&it.table) > 2)),
            None => (0, if Arc::strong_count(slot) > 1 { TableUse::Held } else { TableUse::Idle }),
        });
        listing
    }

    fn slot(&self, root: Vec<u8>) -> Arc<ListingSlot> {
        let mut slots = self.slots.lock();
        let known = slots.iter().position(|slot| slot.root == root).and_then(|at| slots.remove(at));
        let slot = known.unwrap_or_else(|| Arc::new(ListingSlot { root, ..ListingSlot::default() }));
        slots.push_back(slot.clone());
        slot
    }

    /// The file at each path, as far as the listings know it.
    pub async fn resolve(&self, namespace: &Namespace, paths: &[&[u8]]) -> Result<Vec<Option<FoundFile>>> {
        let mut found: Vec<Option<FoundFile>> = paths.iter().map(|_| None).collect();
        let slots: Vec<Arc<ListingSlot>> = self.slots.lock().iter().rev().cloned().collect();
        for slot in slots {
            if let Some(listing) = slot.latest()
                && !listing.resolve(namespace, paths, &mut found).await?
                && let Some(successor) = Box::pin(slot.relist(namespace, &listing)).await?
            {
                successor.resolve(namespace, paths, &mut found).await?;
            }
        }
        Ok(found)
    }
}
