//! The replay at start: the last change of every shard in the journal is made durable in `data/` before any other code
//! reads the shards.

use super::JournalSettings;
use super::record::{PAGE_BYTES, RecordPosition, SegmentEpoch, ShardChange};
use super::segment::Segment;
use crate::disk::data_dir::{DataDir, StripeGroup, create_dir};
use crate::disk::file::{self, ShardIdentity};
use crate::disk::format::{HEADER_BYTES, ShardHeader};
use crate::engine::StoreIdentity;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::Path;
use torchfs_core::{Context, Error, ErrorKind, IoContext, Result, ShardId};
use torchfs_protocol::{IfFound, private_dir};
use tracing::{info, warn};

/// A segment found at start.
struct FoundSegment {
    segment: Segment,
    /// Epoch of its records.
    epoch: SegmentEpoch,
    is_damaged: bool,
}

/// The last record of a shard.
#[derive(Clone, Copy)]
struct LastRecord {
    change: ShardChange,
    segment: usize,
    at: u64,
    place: RecordPosition,
}

/// Replays the journal and empties it. Returns its segments; none if they must be created again.
/// Fails with `Protocol` for another format version, and `Corrupt` for a journal of another node or cluster. The
/// journal is then unchanged.
pub fn replay(
    data_dir: &DataDir,
    identity: StoreIdentity,
    settings: &JournalSettings,
) -> Result<Vec<(Segment, SegmentEpoch)>> {
    let old = find(data_dir)?;
    let last = read(&old)?;
    if !last.is_empty() {
        apply(data_dir, identity, &old, &last).context(|| format!("journal in {}", data_dir.root().display()))?;
    }
    let is_whole = |old: &FoundSegment| !old.is_damaged && old.segment.bytes() == settings.segment_bytes;
    let fits = old.len() as u64 == settings.segments && old.iter().all(is_whole);
    if fits && last.is_empty() {
        return Ok(old.into_iter().map(|old| (old.segment, old.epoch)).collect());
    }
    let segments = reset(old)?;
    if fits {
        return Ok(segments);
    }
    for (segment, _) in segments {
        fs::remove_file(segment.path()).io(|| format!("delete {}", segment.path().display()))?;
    }
    Ok(Vec::new())
}

/// Returns the existing segments in the order of their use.
fn find(data_dir: &DataDir) -> Result<Vec<FoundSegment>> {
    let mut found = Vec::new();
    for number in 0.. {
        let Some(segment) = Segment::open(&data_dir.segment(number))? else { break };
        let epoch = segment.epoch()?;
        if epoch.is_none() {
            warn!("the first page of {} is damaged; its records are replayed", segment.path().display());
        }
        let records = match epoch {
            Some(epoch) => epoch,
            // The page was torn while the segment was freed, before the first record of its next use.
            None => segment.first_record()?.unwrap_or(SegmentEpoch(0)),
        };
        found.push(FoundSegment { segment, epoch: records, is_damaged: epoch.is_none() });
    }
    found.sort_by_key(|old| old.epoch);
    Ok(found)
}

/// Returns the last record of every shard. A torn record or one of an earlier use ends its segment.
///
/// If the first page of a segment is damaged, its records may be of an earlier use. The deleted shards may have been
/// put again since, so deletions in such a segment are ignored. Shards that come back are garbage and are collected.
fn read(old: &[FoundSegment]) -> Result<BTreeMap<ShardId, LastRecord>> {
    let mut last = BTreeMap::new();
    for (number, FoundSegment { segment, epoch, is_damaged }) in old.iter().enumerate() {
        let mut at = PAGE_BYTES as u64;
        for index in 0.. {
            let place = RecordPosition { epoch: *epoch, index };
            let Some((found, _)) = segment.record(at, place)? else { break };
            if !is_damaged || found.change == ShardChange::Put {
                last.insert(found.shard, LastRecord { change: found.change, segment: number, at, place });
            }
            at += found.padded_bytes() as u64;
        }
    }
    Ok(last)
}

fn apply(
    data_dir: &DataDir,
    identity: StoreIdentity,
    old: &[FoundSegment],
    last: &BTreeMap<ShardId, LastRecord>,
) -> Result<()> {
    let Some(registration) = identity.registration else {
        return Err(Error::new(ErrorKind::Corrupt, "it holds shards, and the directory never joined a cluster"));
    };
    let (mut written, mut deleted) = (0, 0);
    for (&shard, record) in last {
        let expected = ShardIdentity { cluster: registration.cluster, shard };
        match record.change {
            ShardChange::Put => written += u64::from(put(data_dir, expected, old, record)?),
            ShardChange::Delete => deleted += u64::from(delete(&data_dir.shard(shard))?),
        }
    }
    let groups: BTreeSet<StripeGroup> = last.keys().map(|shard| StripeGroup::of(shard.stripe)).collect();
    for path in groups.into_iter().map(|group| data_dir.group(group)).filter(|path| path.is_dir()) {
        private_dir::sync(&path)?;
    }
    private_dir::sync(&data_dir.data())?;
    info!(shards = last.len(), written, deleted, "replayed the journal of {}", data_dir.root().display());
    Ok(())
}

/// Makes a shard durable. Returns whether its file had to be written again.
fn put(data_dir: &DataDir, expected: ShardIdentity, old: &[FoundSegment], record: &LastRecord) -> Result<bool> {
    let path = data_dir.shard(expected.shard);
    match file::read_all(&path, expected) {
        Ok(_) => {
            // The file may be in the page cache only.
            File::open(&path).and_then(|file| file.sync_data()).io(|| format!("fdatasync {}", path.display()))?;
            return Ok(false);
        }
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Corrupt) => {}
        Err(error) => return Err(error),
    }
    let Some((_, body)) = old[record.segment].segment.record(record.at, record.place)? else {
        return Err(Error::new(
            ErrorKind::Corrupt,
            format!("the record of shard {} changed during the replay", expected.shard),
        ));
    };
    check(&body, expected)?;
    let temp = data_dir.temp().join(format!("{}.replay", expected.shard));
    let write = || {
        fs::write(&temp, &body)?;
        File::open(&temp)?.sync_data()?;
        fs::rename(&temp, &path)
    };
    create_dir(&data_dir.group(StripeGroup::of(expected.shard.stripe)))?;
    write().io(|| format!("write {}", path.display()))?;
    Ok(true)
}

fn check(body: &[u8], expected: ShardIdentity) -> Result<()> {
    let mut head = [0; HEADER_BYTES];
    head.copy_from_slice(&body[..HEADER_BYTES]);
    let header = ShardHeader::decode(&head)?;
    if header.cluster != expected.cluster || header.shard != expected.shard {
        let message = format!("it holds shard {} of cluster {} as {}", header.shard, header.cluster, expected.shard);
        return Err(Error::new(ErrorKind::Corrupt, message));
    }
    Ok(())
}

/// Returns whether the file existed.
fn delete(path: &Path) -> Result<bool> {
    Ok(fs::remove_file(path).io(|| format!("delete {}", path.display())).if_found()?.is_some())
}

/// Starts a new epoch in every segment.
fn reset(old: Vec<FoundSegment>) -> Result<Vec<(Segment, SegmentEpoch)>> {
    let mut epoch = old.iter().map(|old| old.epoch).max().unwrap_or(SegmentEpoch(0));
    let mut segments = Vec::new();
    // The oldest first: after a crash, no older change remains without the newer one.
    for FoundSegment { segment, .. } in old {
        epoch = epoch.next();
        segment.reset(epoch).io(|| format!("write and fdatasync {}", segment.path().display()))?;
        segments.push((segment, epoch));
    }
    Ok(segments)
}
