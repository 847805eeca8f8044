//! Scans of the stored shards: checks of headers and content, listing, removal of empty groups. Blocking.

use super::Inner;
use super::data_dir::{DataDir, StripeGroup};
use super::file::{self, ShardIdentity};
use super::format::data_bytes;
use super::page_table::ShardDigests;
use super::page_table_file;
use super::write;
use std::fs;
use std::path::Path;
use std::time::SystemTime;
use torchfs_core::{Error, IoContext, Result, ShardId};
use torchfs_protocol::IfFound;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::shard::ShardStat;

/// Reads the headers of shards and records damaged ones.
pub fn check_headers(inner: &Inner, shards: &[ShardId]) -> Result<()> {
    for &shard in shards {
        let expected = inner.expected(shard)?;
        // A shard may have been deleted meanwhile. A shard that cannot be read is reported when a client reads it.
        let _ = inner.read_shard(shard, || file::read_header(&inner.data_dir.shard(shard), expected));
    }
    Ok(())
}

/// Reads a whole shard, and returns its hash. Writes its page table if that is missing or damaged, unless the disk
/// is full.
pub fn check_content(inner: &Inner, expected: ShardIdentity) -> Result<ShardHash> {
    let shard = expected.shard;
    let (whole, ShardDigests { block_hashes, page_table }) =
        inner.read_shard(shard, || file::read_all(&inner.data_dir.shard(shard), expected))?;
    inner.damage.remove(shard);
    if !page_table.is_empty()
        && !page_table_file::is_stored(&inner.data_dir.page_table(shard), &page_table)
        && inner.space.available()? >= page_table.len() as u64
    {
        write::put_page_table(inner, shard, &page_table);
    }
    Ok(ShardHash::of_block_hashes(&block_hashes).unwrap_or_else(|| ShardHash::of(&whole.data)))
}

/// Returns the shards that have no file.
pub fn missing(data_dir: &DataDir, mut shards: Vec<ShardId>) -> Result<Vec<ShardId>> {
    let mut result = Ok(());
    shards.retain(|&shard| {
        let path = data_dir.shard(shard);
        match path.try_exists() {
            Ok(exists) => !exists,
            Err(error) => {
                result = Err(Error::io(format!("stat {}", path.display()), error));
                false
            }
        }
    });
    result.map(|()| shards)
}

/// Returns length and time of one shard.
pub fn stat(data_dir: &DataDir, expected: ShardIdentity) -> Result<ShardStat> {
    let path = data_dir.shard(expected.shard);
    let header = file::read_header(&path, expected)?;
    let metadata = fs::symlink_metadata(&path).io(|| format!("stat {}", path.display()))?;
    Ok(ShardStat { shard: expected.shard, bytes: header.bytes, age_seconds: age_seconds(&metadata) })
}

/// Returns a page of all shards in ascending order. Only lengths and times are read, not contents.
pub fn page(data_dir: &DataDir, after: Option<ShardId>, limit: usize) -> Result<Vec<ShardStat>> {
    let first = after.map(|shard| StripeGroup::of(shard.stripe));
    let mut page = Vec::new();
    for group in data_dir.groups()?.entries.into_iter().filter(|&group| Some(group) >= first) {
        for shard in data_dir.shards(group)?.entries.into_iter().filter(|&shard| Some(shard) > after) {
            if page.len() == limit {
                return Ok(page);
            }
            page.extend(listed(&data_dir.shard(shard), shard)?);
        }
    }
    Ok(page)
}

fn listed(path: &Path, shard: ShardId) -> Result<Option<ShardStat>> {
    let found = fs::symlink_metadata(path).io(|| format!("stat {}", path.display())).if_found()?;
    Ok(found.map(|found| ShardStat {
        shard,
        bytes: data_bytes(found.len()).unwrap_or(0),
        age_seconds: age_seconds(&found),
    }))
}

/// Removes the directories of groups without shards. The operating system refuses to remove the others.
pub fn remove_empty_groups(inner: &Inner) -> Result<()> {
    for group in inner.data_dir.groups()?.entries {
        let mut groups = inner.groups.lock();
        if fs::remove_dir(inner.data_dir.group(group)).is_ok() {
            groups.remove(&group);
            // A group of small shards has none.
            let _ = fs::remove_dir(inner.data_dir.page_table_group(group));
        }
    }
    Ok(())
}

fn age_seconds(metadata: &fs::Metadata) -> u64 {
    let written = metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH);
    SystemTime::now().duration_since(written).map_or(0, |age| age.as_secs())
}
