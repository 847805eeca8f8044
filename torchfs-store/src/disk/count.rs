//! [`ShardCount`]: counts the shards once after each start, in short steps, while puts and deletions continue. Blocking.
//!
//! It also records shards of impossible length as damaged, and deletes the page tables whose shards are gone.

use super::Inner;
use super::data_dir::{DataDir, StripeGroup};
use super::format::data_bytes;
use super::page_table_file;
use std::collections::BTreeSet;
use std::fs;
use std::ops::Bound;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use torchfs_core::{Error, ErrorKind, IoContext, Result, ShardId};
use torchfs_protocol::{IfFound, private_dir};
use tracing::{info, warn};

/// Files in one step, which finishes well within its deadline on the slowest disk.
const FILES_AT_ONCE: usize = 64;

const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// The position of the count. A step that has failed can be repeated.
#[derive(Debug)]
pub struct ShardCount {
    /// The groups that had a directory of page tables at the start.
    table_groups: BTreeSet<StripeGroup>,
    group: Option<StripeGroup>,
    /// The shards and page tables of that group that are not examined yet. `None` until it is listed.
    unread: Option<Vec<ShardId>>,
    shards: u64,
    logged: Instant,
}

impl ShardCount {
    pub fn new(data_dir: &DataDir) -> Result<Self> {
        let table_groups = data_dir.page_table_groups()?.into_iter().collect();
        Ok(ShardCount { table_groups, group: None, unread: Some(Vec::new()), shards: 0, logged: Instant::now() })
    }

    /// Examines some files of one group. Returns whether the count is complete.
    pub fn step(&mut self, inner: &Inner) -> Result<bool> {
        if self.unread.as_ref().is_some_and(Vec::is_empty) {
            self.enter_next_group(inner);
        }
        let Some(group) = self.group else {
            inner.space.save_or_warn();
            return Ok(true);
        };
        let unread = match &mut self.unread {
            Some(unread) => unread,
            None => self.unread.insert(list(&inner.data_dir, group)?),
        };
        for _ in 0..FILES_AT_ONCE {
            let Some(&shard) = unread.last() else { break };
            self.shards += u64::from(examine(inner, shard)?);
            unread.pop();
        }

        if self.logged.elapsed() > PROGRESS_EVERY {
            info!(shards = self.shards, "counting the shards in {}", inner.data_dir.root().display());
            self.logged = Instant::now();
        }
        Ok(false)
    }

    fn enter_next_group(&mut self, inner: &Inner) {
        // A deletion that the last listing has seen may not be noted yet. It holds the lock of its name until then.
        inner.names.iter().for_each(|name| drop(name.lock()));

        // While this is locked, no put can create a group that the count would pass over.
        let groups = inner.groups.lock();
        if let Some(counted) = self.group.filter(|group| self.table_groups.contains(group)) {
            // The operating system refuses to remove a directory with tables.
            let _ = fs::remove_dir(inner.data_dir.page_table_group(counted));
        }
        let later = (self.group.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.group =
            [&*groups, &self.table_groups].into_iter().filter_map(|set| set.range(later).next()).min().copied();
        self.unread = None;
        inner.space.count_group(self.group);
    }
}

/// The shards of a group that have a file or a page table, the first one last.
fn list(data_dir: &DataDir, group: StripeGroup) -> Result<Vec<ShardId>> {
    let listed = data_dir.shards(group)?;
    log_foreign(&listed.foreign);
    let tables = data_dir.page_tables(group).if_found()?.unwrap_or_default();
    let all: BTreeSet<ShardId> = listed.entries.into_iter().chain(tables).collect();
    Ok(all.into_iter().rev().collect())
}

/// Counts a shard and returns true, or deletes its page table if it has no file.
fn examine(inner: &Inner, shard: ShardId) -> Result<bool> {
    let _name = inner.lock_name(shard);
    let path = inner.data_dir.shard(shard);
    let Some(found) = fs::symlink_metadata(&path).io(|| format!("stat {}", path.display())).if_found()? else {
        return page_table_file::delete(&inner.data_dir.page_table(shard)).map(|()| false);
    };
    inner.space.count_file(shard, found.len());
    if data_bytes(found.len()).is_none() {
        inner.damage.add(shard, &Error::new(ErrorKind::Corrupt, format!("its file has {} bytes", found.len())));
    }
    Ok(true)
}

/// Lists the groups at a start, and makes their names durable. Foreign files are logged and not touched.
pub fn durable_groups(data_dir: &DataDir) -> Result<BTreeSet<StripeGroup>> {
    // A process that was killed between mkdir and fsync may have left names that are not durable.
    private_dir::sync(&data_dir.data())?;
    let listed = data_dir.groups()?;
    log_foreign(&listed.foreign);
    Ok(listed.entries.into_iter().collect())
}

/// Whether any of these groups has a shard.
pub fn has_shards(data_dir: &DataDir, groups: &BTreeSet<StripeGroup>) -> Result<bool> {
    for &group in groups {
        if !data_dir.shards(group)?.entries.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn log_foreign(foreign: &[PathBuf]) {
    if let Some(first) = foreign.first() {
        let others = foreign.len() - 1;
        warn!(path = %first.display(), others, "the data directory holds files of other programs; they are ignored");
    }
}
