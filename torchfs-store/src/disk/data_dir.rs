//! The data directory: its lock, and the path of every shard.
//!
//! ```text
//! torchfs-store.id      identity of the node
//! lock                  held by the one process that uses the directory
//! tmp/                  shards being written; emptied at start, except for `usage`
//! data/<13 hex>/        the shards of 4096 successive stripes; the name is the first 13 of the 16 digits of their ids
//!   <16 hex>-<2 dec>    one shard
//! journal/segment-<n>   small shards that may not be durable in data/ yet
//! ```
//! Successive stripes share a directory, so one fsync of a directory serves many puts, and sorted names are sorted ids.

use super::identity::{IDENTITY_FILE, IDENTITY_TEMP};
use super::saved_usage::SavedUsage;
use crate::engine::{Registration, StoreIdentity};
use parking_lot::Mutex;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use torchfs_core::{Error, ErrorKind, IoContext, Result, ShardId, StripeId};
use torchfs_protocol::lock_file::{LOCK_FILE, lock_directory};
use torchfs_protocol::private_dir::{foreign_entry, make_private, replace_file, restrict, sync};
use torchfs_protocol::{IfFound, private_dir};
use tracing::warn;

const GROUP_BITS: u32 = 12;

/// The file with the time of the last scrub.
const SCRUB_FILE: &str = "last-scrub";

/// The directory of the page tables, and the end of their names.
const PAGE_TABLES: &str = "pages";
const PAGE_TABLE_SUFFIX: &str = ".pages";

/// Files that an interrupted start may leave in a directory that is not a data directory yet.
const HARMLESS: [&str; 2] = [LOCK_FILE, IDENTITY_TEMP];

/// A group of 4096 successive stripes, whose shards share a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StripeGroup(u64);

impl StripeGroup {
    /// The group of a stripe.
    pub fn of(stripe: StripeId) -> Self {
        StripeGroup(stripe.0 >> GROUP_BITS)
    }

    fn name(self) -> String {
        format!("{:013x}", self.0)
    }

    fn parse(name: &str) -> Option<Self> {
        let group = StripeGroup(u64::from_str_radix(name, 16).ok()?);
        (group.name() == name).then_some(group)
    }

    fn parse_shard(self, name: &str) -> Option<ShardId> {
        name.parse().ok().filter(|shard: &ShardId| StripeGroup::of(shard.stripe) == self)
    }
}

/// An open data directory, locked against other processes until [`DataDir::unlock`] or drop.
#[derive(Debug)]
pub struct DataDir {
    root: PathBuf,
    lock: Mutex<Option<File>>,
}

impl DataDir {
    /// Opens or creates a data directory, locks it and empties `tmp/`.
    /// Fails with `InvalidInput` for a directory that holds something else, `Exists` if another process uses it, and
    /// `NotFound` if the directory of a node's shards is missing.
    pub fn open(root: &Path) -> Result<(Self, StoreIdentity)> {
        make_durable(root)?;
        let root = root.canonicalize().io(|| format!("open {}", root.display()))?;
        let found = StoreIdentity::load(&root)?;
        if found.is_none() {
            check_unused(&root)?;
        }
        let data_dir = DataDir { lock: Mutex::new(Some(lock_directory(&root)?)), root };
        restrict(&data_dir.root)?;
        // Read again: another process may have written it before the lock was taken.
        let identity = match StoreIdentity::load(&data_dir.root)? {
            Some(identity) => identity,
            None => {
                let identity = StoreIdentity::new();
                identity.save(&data_dir.root)?;
                identity
            }
        };
        match identity.registration {
            Some(registration) if !data_dir.data().is_dir() => return Err(no_shards(&data_dir, registration)),
            _ => create_dir(&data_dir.data())?,
        }
        create_dir(&data_dir.temp())?;
        data_dir.empty_temp()?;
        Ok((data_dir, identity))
    }

    /// Unlocks the directory for other processes.
    pub fn unlock(&self) {
        // Closing the file releases its lock.
        drop(self.lock.lock().take());
    }

    /// The path of the data directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The directory of all groups.
    pub fn data(&self) -> PathBuf {
        self.root.join("data")
    }

    /// When the shards were last verified, in seconds of Unix time.
    pub fn last_scrub(&self) -> Result<Option<u64>> {
        let path = self.root.join(SCRUB_FILE);
        let seconds = private_dir::read_text(&path)?.map(|text| text.trim().parse()).transpose();
        seconds.map_err(|_| Error::new(ErrorKind::Corrupt, format!("{} holds no number", path.display())))
    }

    /// Saves when the shards were last verified.
    pub fn save_scrub(&self, unix_seconds: u64) -> Result<()> {
        let text = format!("{unix_seconds}\n");
        replace_file(&self.root.join(SCRUB_FILE), &self.temp().join(SCRUB_FILE), text.as_bytes())
    }

    /// The directory of shards that are being written.
    pub fn temp(&self) -> PathBuf {
        self.root.join("tmp")
    }

    /// The directory of the journal's segments.
    pub fn journal(&self) -> PathBuf {
        self.root.join("journal")
    }

    /// The file of a journal segment.
    pub fn segment(&self, number: u64) -> PathBuf {
        self.root.join(format!("journal/segment-{number}"))
    }

    /// The directory of a group.
    pub fn group(&self, group: StripeGroup) -> PathBuf {
        self.root.join("data").join(group.name())
    }

    /// The file of a shard.
    pub fn shard(&self, shard: ShardId) -> PathBuf {
        self.root.join(format!("data/{}/{shard}", StripeGroup::of(shard.stripe).name()))
    }

    /// The directory of the page tables of a group.
    pub fn page_table_group(&self, group: StripeGroup) -> PathBuf {
        self.root.join(PAGE_TABLES).join(group.name())
    }

    /// The page table of a shard.
    pub fn page_table(&self, shard: ShardId) -> PathBuf {
        self.page_table_group(StripeGroup::of(shard.stripe)).join(format!("{shard}{PAGE_TABLE_SUFFIX}"))
    }

    /// Lists the groups that have a directory of page tables.
    pub fn page_table_groups(&self) -> Result<Vec<StripeGroup>> {
        let listed = list(&self.root.join(PAGE_TABLES), StripeGroup::parse).if_found()?;
        Ok(listed.map_or_else(Vec::new, |listed| listed.entries))
    }

    /// Lists the shards of a group that have a page table.
    pub fn page_tables(&self, group: StripeGroup) -> Result<Vec<ShardId>> {
        let parse = |name: &str| group.parse_shard(name.strip_suffix(PAGE_TABLE_SUFFIX)?);
        Ok(list(&self.page_table_group(group), parse)?.entries)
    }

    /// Lists the groups in order.
    pub fn groups(&self) -> Result<DirListing<StripeGroup>> {
        list(&self.data(), StripeGroup::parse)
    }

    /// Lists the shards of a group in order; empty if the group does not exist.
    pub fn shards(&self, group: StripeGroup) -> Result<DirListing<ShardId>> {
        let listed = list(&self.group(group), |name| group.parse_shard(name)).if_found()?;
        Ok(listed.unwrap_or(DirListing { entries: Vec::new(), foreign: Vec::new() }))
    }

    fn empty_temp(&self) -> Result<()> {
        let usage = SavedUsage::path(&self.root);
        for path in private_dir::list(&self.temp())?.into_iter().filter(|path| *path != usage) {
            if let Err(error) = fs::remove_file(&path) {
                warn!(path = %path.display(), %error, "cannot remove a temporary file");
            }
        }
        Ok(())
    }
}

/// The contents of a directory.
#[derive(Debug)]
pub struct DirListing<T> {
    /// Entries of this store, in order.
    pub entries: Vec<T>,
    /// Names that do not belong to this store. They are never touched.
    pub foreign: Vec<PathBuf>,
}

fn list<T: Ord>(path: &Path, parse: impl Fn(&str) -> Option<T>) -> Result<DirListing<T>> {
    let mut listed = DirListing { entries: Vec::new(), foreign: Vec::new() };
    for entry in fs::read_dir(path).io(|| format!("list {}", path.display()))? {
        let name = entry.io(|| format!("list {}", path.display()))?.file_name();
        match name.to_str().and_then(&parse) {
            Some(known) => listed.entries.push(known),
            None => listed.foreign.push(path.join(name)),
        }
    }
    listed.entries.sort_unstable();
    Ok(listed)
}

/// Creates a directory and its parents durably.
pub fn create_dir(path: &Path) -> Result<()> {
    if path.is_dir() { Ok(()) } else { make_durable(path) }
}

fn make_durable(path: &Path) -> Result<()> {
    if !make_private(path)? {
        return Ok(());
    }
    let parent = path.canonicalize().ok().and_then(|path| path.parent().map(Path::to_owned));
    parent.map_or(Ok(()), |parent| sync(&parent))
}

/// A registered node has had this directory, so the directory is lost or on a disk that is not mounted.
fn no_shards(data_dir: &DataDir, registration: Registration) -> Error {
    let data = data_dir.data();
    let message = format!(
        "storage node {} has lost its shards: there is no directory {}. Mount its disk if that is missing; if the shards are gone for \
         good, make an empty directory there and start with --new",
        registration.node,
        data.display()
    );
    Error::new(ErrorKind::NotFound, message)
}

fn check_unused(root: &Path) -> Result<()> {
    match foreign_entry(root, |name| HARMLESS.iter().any(|harmless| name == *harmless))? {
        None => Ok(()),
        Some(name) => {
            let message = format!(
                "{} is not the data directory of a storage node: it holds '{name}' and no {IDENTITY_FILE}; use an empty or new directory",
                root.display()
            );
            Err(Error::new(ErrorKind::InvalidInput, message))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_in_order_are_ids_in_order() {
        let ids = [0, 1, 0xfff, 0x1000, 0xffff, 0x0123_4567_89ab_cdef, u64::MAX];
        let paths = ids.map(|id| format!("{}/{}", StripeGroup::of(StripeId(id)).name(), StripeId(id)));
        assert!(paths.is_sorted());
        assert_eq!(paths[3], "0000000000001/0000000000001000");
    }

    #[test]
    fn a_directory_with_something_else_in_it_is_refused_untouched() {
        let root = tempfile::tempdir().expect("temp directory");
        fs::write(root.path().join("thesis.txt"), "x").expect("writes");
        let error = DataDir::open(root.path()).expect_err("refused");
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(error.to_string().contains("thesis.txt"), "{error}");
        assert_eq!(fs::read_dir(root.path()).expect("lists").count(), 1);
    }

    #[test]
    fn one_user_at_a_time_and_the_other_is_named() {
        let root = tempfile::tempdir().expect("temp directory");
        let (first, identity) = DataDir::open(root.path()).expect("opens");
        let error = DataDir::open(root.path()).expect_err("in use");
        assert!(error.to_string().contains(&format!("pid {}", std::process::id())), "{error}");
        first.unlock();
        assert_eq!(DataDir::open(root.path()).expect("opens again").1, identity);
    }

    /// Regression: the node started with an empty directory, and the cluster counted its shards as present.
    #[test]
    fn a_node_without_its_directory_of_shards_says_to_mount_the_disk() {
        let root = tempfile::tempdir().expect("temp directory");
        let (data_dir, identity) = DataDir::open(root.path()).expect("opens");
        drop(data_dir);
        fs::remove_dir(root.path().join("data")).expect("removes");
        drop(DataDir::open(root.path()).expect("a node that never registered has no shards"));
        let registration = Registration { cluster: torchfs_core::ClusterId(1), node: torchfs_core::NodeId(7) };
        StoreIdentity { registration: Some(registration), ..identity }.save(root.path()).expect("saves");
        fs::remove_dir(root.path().join("data")).expect("removes");
        for _ in 0..2 {
            let error = DataDir::open(root.path()).expect_err("refused").to_string();
            assert!(["node 7", "Mount its disk", "--new"].iter().all(|part| error.contains(part)), "{error}");
        }
        fs::create_dir(root.path().join("data")).expect("makes");
        drop(DataDir::open(root.path()).expect("opens again"));
    }

    #[test]
    fn leftovers_in_tmp_are_removed() {
        let root = tempfile::tempdir().expect("temp directory");
        drop(DataDir::open(root.path()).expect("opens"));
        fs::write(root.path().join("tmp/0000000000000001-00.7"), "half a shard").expect("writes");
        drop(DataDir::open(root.path()).expect("opens again"));
        assert_eq!(fs::read_dir(root.path().join("tmp")).expect("lists").count(), 0);
    }
}
