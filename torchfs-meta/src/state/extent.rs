//! The extents of a file, in chunks of limited size. A change touches only the chunks around it.
//!
//! The key of a chunk contains the end of its last extent. Therefore a forward scan from the start of a range finds all
//! chunks that the range touches.

use super::keys;
use super::levels::{FORMAT_LEVEL_LIMITS, FORMAT_LEVEL_VERSIONS};
use super::tx::{Tx, TxResult, decode, fail, successor};
use std::collections::BTreeMap;
use std::ops::Range;
use torchfs_protocol::layout::Extent;
use torchfs_protocol::meta::{ContentChange, OriginObjectId};
use torchfs_protocol::{ErrorKind, InodeId, StripeId};

/// Maximum number of extents in one chunk, which is about 16 KiB.
pub(super) const CHUNK_EXTENTS: usize = 1024;

/// Number of chunks that one scan reads.
const SCAN_CHUNKS: usize = 16;

/// If a change removes at least this many extents, their chunks are detached. Updating all their stripes at once would
/// take too long.
const DETACHED_EXTENTS_MIN: usize = 2048;

/// After the changes of one command have read this many chunks, further changes are refused. A single change is never
/// refused.
const CHUNKS_READ_MAX: usize = 8192;

/// So many extents that a command creates count as one chunk that it reads.
const NEW_EXTENTS_PER_CHUNK_READ: usize = 32;

/// The change in the total length of the extents that name each stripe.
pub(super) type LiveChange = BTreeMap<StripeId, i64>;

/// The effect of a change on a file's extents.
#[derive(Debug, Default)]
pub(super) struct ExtentRewrite {
    /// Covers all stripes except those of `detached`.
    pub live: LiveChange,
    /// Whole chunks that the file has lost, if they are many. Their bytes still count as live.
    pub detached: Vec<Vec<Extent>>,
}

/// Applies a change to a file's extents.
pub(super) fn rewrite(tx: &mut Tx<'_>, ino: InodeId, change: &ContentChange) -> TxResult<ExtentRewrite> {
    rewrite_with(tx, ino, change, load)
}

/// Like [`rewrite`], for a file without extents. It saves the scan, which costs more than the rest of a new file.
pub(super) fn write_first(tx: &mut Tx<'_>, ino: InodeId, change: &ContentChange) -> TxResult<ExtentRewrite> {
    rewrite_with(tx, ino, change, |_, _, _| Ok(Vec::new()))
}

/// The extents that a change replaces and some of their neighbours, in file order.
pub(super) fn around(tx: &Tx<'_>, ino: InodeId, change: &ContentChange) -> TxResult<Vec<Extent>> {
    let runs = read_runs(tx, ino, &removed_ranges(change), load)?;
    Ok(runs.into_iter().flat_map(|run| run.chunks).flat_map(|(_, chunk)| chunk).collect())
}

/// A function like [`load`].
type ChunkLoader = fn(&Tx<'_>, InodeId, Range<u64>) -> TxResult<Vec<(Vec<u8>, Vec<Extent>)>>;

fn rewrite_with(tx: &mut Tx<'_>, ino: InodeId, change: &ContentChange, load: ChunkLoader) -> TxResult<ExtentRewrite> {
    let removed = removed_ranges(change);
    let (Some(first), Some(last)) = (removed.first(), removed.last()) else { return Ok(ExtentRewrite::default()) };
    let is_first_level = tx.format_level()? < FORMAT_LEVEL_LIMITS;
    // Level 1 rewrites everything between the first and the last change.
    let all = first.start..last.end;
    let runs = read_runs(tx, ino, if is_first_level { std::slice::from_ref(&all) } else { &removed }, load)?;
    count_chunks(tx, runs.iter().map(|run| run.chunks.len()).sum())?;
    let (mut removed, mut added) = (&removed[..], &change.extents[..]);
    let (mut live, mut detached) = (LiveChange::new(), Vec::new());
    for run in runs {
        let (removed_here, added_here);
        (removed_here, removed) = removed.split_at(removed.partition_point(|range| range.start < run.end));
        (added_here, added) = added.split_at(added.partition_point(|extent| extent.offset < run.end));
        let mut old = Vec::new();
        for (key, chunk) in run.chunks {
            tx.delete(key);
            if is_removed(&chunk, removed_here) { detached.push(chunk) } else { old.extend(chunk) }
        }
        let mut new = subtract(&old, removed_here);
        new.extend_from_slice(added_here);
        new.sort_by_key(|extent| extent.offset);
        let new = merged(new);
        put(tx, ino, new.chunks(CHUNK_EXTENTS))?;
        subtract_live(&mut live, &old);
        new.iter().for_each(|extent| *live.entry(extent.stripe).or_default() += i64::from(extent.len));
    }
    if is_first_level || detached.iter().map(Vec::len).sum::<usize>() < DETACHED_EXTENTS_MIN {
        detached.drain(..).for_each(|chunk| subtract_live(&mut live, &chunk));
    }
    live.retain(|_, bytes| *bytes != 0);
    Ok(ExtentRewrite { live, detached })
}

fn subtract_live(live: &mut LiveChange, extents: &[Extent]) {
    extents.iter().for_each(|extent| *live.entry(extent.stripe).or_default() -= i64::from(extent.len));
}

/// Neighbouring chunks that are rewritten together.
struct ChunkRun {
    /// The end of the last changed range.
    end: u64,
    /// All chunks that the changed ranges touch, with their keys.
    chunks: Vec<(Vec<u8>, Vec<Extent>)>,
}

/// Reads the chunks that sorted ranges touch. Ranges that touch the same chunk are in one run.
fn read_runs(tx: &Tx<'_>, ino: InodeId, ranges: &[Range<u64>], load: ChunkLoader) -> TxResult<Vec<ChunkRun>> {
    let mut runs: Vec<ChunkRun> = Vec::new();
    // The end of the last chunk that was read.
    let mut read_to = None;
    for range in ranges {
        let chunks = match read_to {
            Some(read_to) if range.end <= read_to => Vec::new(),
            Some(read_to) if range.start <= read_to => load(tx, ino, read_to + 1..range.end)?,
            _ => load(tx, ino, range.clone())?,
        };
        let is_same_run = read_to.is_some_and(|read_to| range.start <= read_to);
        read_to = chunks.last().and_then(|(_, chunk)| chunk.last()).map(Extent::end).or(read_to);
        match runs.last_mut().filter(|_| is_same_run) {
            Some(run) => {
                run.end = range.end;
                run.chunks.extend(chunks);
            }
            None => runs.push(ChunkRun { end: range.end, chunks }),
        }
    }
    Ok(runs)
}

/// Refuses a change if earlier changes of the same command have read too many chunks. All clients wait while a command
/// is applied.
fn count_chunks(tx: &mut Tx<'_>, count: usize) -> TxResult<()> {
    // From this level on, the chunks may have been moved to an earlier version before.
    let is_free = count == 0 && tx.format_level()? >= FORMAT_LEVEL_VERSIONS;
    if tx.extent_chunks_read > CHUNKS_READ_MAX && !is_free && tx.format_level()? >= FORMAT_LEVEL_LIMITS {
        let message = "the files of this request have too many extents; send fewer operations at a time";
        return fail(ErrorKind::TooLarge, message);
    }
    tx.extent_chunks_read += count;
    Ok(())
}

/// Counts extents that the command creates without containing them, so that a short command cannot take long.
pub(super) fn count_new(tx: &mut Tx<'_>, extents: usize) -> TxResult<()> {
    count_chunks(tx, extents / NEW_EXTENTS_PER_CHUNK_READ)
}

/// Stores chunks. They must be in file order.
pub(super) fn put<'a>(tx: &mut Tx<'_>, ino: InodeId, chunks: impl Iterator<Item = &'a [Extent]>) -> TxResult<()> {
    for chunk in chunks {
        let end = chunk.last().map_or(0, Extent::end);
        tx.put(keys::extents(ino, end), &chunk)?;
    }
    Ok(())
}

/// Moves all extents of a file to another one, which has none.
pub(super) fn move_all(tx: &mut Tx<'_>, from: InodeId, to: InodeId) -> TxResult<()> {
    let chunks = load(tx, from, 0..u64::MAX)?;
    count_chunks(tx, chunks.len())?;
    for (key, chunk) in chunks {
        tx.delete(key);
        put(tx, to, [chunk.as_slice()].into_iter())?;
    }
    Ok(())
}

/// Whether sorted ranges cover a chunk completely.
fn is_removed(chunk: &[Extent], removed: &[Range<u64>]) -> bool {
    let (Some(first), Some(last)) = (chunk.first(), chunk.last()) else { return false };
    let at = removed.partition_point(|range| range.end < last.end());
    removed.get(at).is_some_and(|range| range.start <= first.offset)
}

/// Removes the first extents of a file, about `extents_max` of them. Returns the changes of stripes and the number of
/// removed extents.
pub(super) fn clear(tx: &mut Tx<'_>, ino: InodeId, extents_max: usize) -> TxResult<(LiveChange, usize)> {
    let (mut live, mut count) = (LiveChange::new(), 0);
    let (mut from, to) = (keys::extents_of(ino).to_vec(), keys::end_of(&keys::extents_of(ino)));
    loop {
        let page = tx.scan(&from, &to, SCAN_CHUNKS)?;
        let is_last = page.len() < SCAN_CHUNKS;
        for (key, bytes) in page {
            if count >= extents_max {
                return Ok((live, count));
            }
            let chunk: Vec<Extent> = decode(&key, &bytes)?;
            count += chunk.len();
            chunk.iter().for_each(|extent| *live.entry(extent.stripe).or_default() -= i64::from(extent.len));
            from = successor(&key);
            tx.delete(key);
        }
        if is_last {
            return Ok((live, count));
        }
    }
}

/// How many bytes of each stripe belong to a file.
pub(super) fn live(tx: &Tx<'_>, ino: InodeId) -> TxResult<BTreeMap<StripeId, u64>> {
    let mut live = BTreeMap::new();
    for (_, chunk) in load(tx, ino, 0..u64::MAX)? {
        let stored = chunk.iter().filter(|extent| OriginObjectId::of(extent.stripe).is_none());
        stored.for_each(|extent| *live.entry(extent.stripe).or_default() += u64::from(extent.len));
    }
    Ok(live)
}

/// All extents of a file in order. Contiguous extents are merged.
pub(super) fn all(tx: &Tx<'_>, ino: InodeId) -> TxResult<Vec<Extent>> {
    Ok(merged(load(tx, ino, 0..u64::MAX)?.into_iter().flat_map(|(_, chunk)| chunk).collect()))
}

/// As [`all`], from the keys and values of all chunks of a file.
pub(super) fn of_chunks<'a>(mut chunks: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> TxResult<Vec<Extent>> {
    let mut extents: Vec<Extent> = chunks.next().map_or(Ok(Vec::new()), |(key, bytes)| decode(key, bytes))?;
    for (key, bytes) in chunks {
        extents.extend(decode::<Vec<Extent>>(key, bytes)?);
    }
    Ok(merged(extents))
}

/// Reads the chunks that touch a range or end exactly at its start. An append continues the last chunk.
fn load(tx: &Tx<'_>, ino: InodeId, range: Range<u64>) -> TxResult<Vec<(Vec<u8>, Vec<Extent>)>> {
    let mut chunks = Vec::new();
    let mut from = keys::extents(ino, range.start).to_vec();
    let to = keys::end_of(&keys::extents_of(ino));
    // Most changes touch one chunk.
    let mut limit = 2;
    loop {
        let found = tx.scan(&from, &to, limit)?;
        let full = found.len() == limit;
        limit = SCAN_CHUNKS;
        for (key, bytes) in found {
            let chunk: Vec<Extent> = decode(&key, &bytes)?;
            if chunk.first().is_none_or(|first| first.offset >= range.end) {
                return Ok(chunks);
            }
            let is_last = chunk.last().is_some_and(|last| last.end() >= range.end);
            from = successor(&key);
            chunks.push((key, chunk));
            if is_last {
                return Ok(chunks);
            }
        }
        if !full {
            return Ok(chunks);
        }
    }
}

/// The ranges of the file that a change replaces or removes, sorted and not touching.
fn removed_ranges(change: &ContentChange) -> Vec<Range<u64>> {
    let cut = change.keep_bytes.map(|keep| keep..u64::MAX);
    let holes = change.holes.iter().map(|&(offset, len)| offset..offset.saturating_add(len));
    let covered = change.extents.iter().map(|extent| extent.offset..extent.end());
    let mut ranges: Vec<_> = cut.into_iter().chain(holes).chain(covered).filter(|range| !range.is_empty()).collect();
    ranges.sort_by_key(|range| range.start);
    let mut joined: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match joined.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => joined.push(range),
        }
    }
    joined
}

/// Subtracts sorted ranges from sorted extents.
fn subtract(extents: &[Extent], removed: &[Range<u64>]) -> Vec<Extent> {
    let mut left = Vec::with_capacity(extents.len());
    let mut at = 0;
    for extent in extents {
        while removed.get(at).is_some_and(|range| range.end <= extent.offset) {
            at += 1;
        }
        let mut start = extent.offset;
        for range in removed[at..].iter().take_while(|range| range.start < extent.end()) {
            left.extend(extent.slice(&(start..range.start.max(start))));
            start = range.end;
        }
        if start < extent.end() {
            left.extend(extent.slice(&(start..extent.end())));
        }
    }
    left
}

/// Merges neighbours that are contiguous in both file and stripe.
fn merged(mut extents: Vec<Extent>) -> Vec<Extent> {
    extents.dedup_by(|extent, last| {
        let is_contiguous = continues(last, extent);
        if is_contiguous {
            last.len += extent.len;
        }
        is_contiguous
    });
    extents
}

fn continues(first: &Extent, next: &Extent) -> bool {
    first.stripe == next.stripe
        && first.end() == next.offset
        && first.stripe_offset.checked_add(first.len) == Some(next.stripe_offset)
        && first.len.checked_add(next.len).is_some()
}

#[cfg(test)]
#[path = "extent_test.rs"]
mod tests;
