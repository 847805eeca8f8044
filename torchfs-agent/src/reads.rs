//! The requests `read` and `open`.

use crate::answer::{EntryErrors, RequestError, RequestResult, attributes};
use crate::frame::{FrameStream, header_pieces};
use crate::handles::AgentHandle;
use crate::indexes::{bound_dataset, bound_directory, positions};
use crate::read_details::ReadDetails;
use crate::request::{AgentRequest, check_entries, required, required_path, split_paths, take_column};
use crate::state::{AgentPeer, AgentState, OWN_BYTES};
use bytes::Bytes;
use rustix::io::Errno;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use torchfs_core::{BatchEntry, BatchReader, FileKey};
use torchfs_protocol::meta::FROZEN_VERSION;
use torchfs_protocol::settings::{PATH_BYTES_MAX, SHARD_BYTES_MAX};

/// Memory for one entry of a batch besides its path: its file, extents and stripe, or its error.
pub const ENTRY_BYTES: usize = 1024;

/// The sockets over which a peer should spread a large read. Filling one takes longer than emptying it.
const STREAMS_MAX: u64 = 3;

/// Fewer cores cannot receive and verify more than one socket carries.
const STREAMS_CORES_MIN: usize = 8;

/// Sent in place of bytes that could not be read.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Resolves the entries of a `read`.
pub async fn open_batch(peer: &AgentPeer, request: AgentRequest, mut payload: &[u8]) -> RequestResult<BatchReader> {
    let count = required(request.count, "count")?;
    check_entries(count)?;
    if let Some(id) = &request.dataset {
        peer.agent.counters.opens.fetch_add(count as u64, Relaxed);
        return Ok(peer.agent.datasets.get(id)?.open_rows(&positions(payload, request.count)?).await?);
    }
    if request.bound.is_some() || request.select.is_some() {
        return open_bound(peer, request, payload).await;
    }
    let ranges = if request.ranges { take_ranges(&mut payload, count)? } else { vec![(0, u64::MAX); count] };
    let versions: &[[u8; 24]] = if request.versions { take_column(&mut payload, count)? } else { &[] };
    let is_frozen = |version: &[u8; 24]| version[8..16] == FROZEN_VERSION.0.to_le_bytes();
    if versions.is_empty() || !versions.iter().all(is_frozen) {
        peer.agent.use_live_data().await;
    }
    if let Some(handle) = request.handle {
        if request.versions {
            return Err(RequestError::invalid("a handle has its version: leave out `versions`"));
        }
        drop(split_paths(payload, 0)?);
        let file = peer.agent.handles.file(handle)?;
        file.check_access().await?;
        return Ok(file.open_batch(&ranges));
    }
    let is_single = count > 0 && !payload.is_empty() && !payload.contains(&0);
    let paths = split_paths(payload, if is_single { 1 } else { count })?;
    let mut joined = Vec::new();
    let paths: Vec<&[u8]> = match request.directory {
        Some(directory) if directory.0.len() > PATH_BYTES_MAX => {
            return Err(RequestError::new(Errno::NAMETOOLONG, format!("a path has at most {PATH_BYTES_MAX} bytes")));
        }
        Some(directory) => {
            let mut append = |path: &[u8]| {
                let start = joined.len();
                [&directory.0, &b"/"[..], path].iter().for_each(|piece| joined.extend_from_slice(piece));
                start..joined.len()
            };
            let bounds: Vec<_> = paths.map(&mut append).collect();
            bounds.into_iter().map(|bounds| &joined[bounds]).collect()
        }
        None => paths.collect(),
    };
    // What is cut is too long in any case, and would be copied into each error.
    let paths = paths.iter().map(|path| &path[..path.len().min(PATH_BYTES_MAX + 1)]);
    let entry = |(path, (offset, len))| BatchEntry::range(path, offset, len);
    let mut entries: Vec<BatchEntry<'_>> = paths.cycle().zip(ranges).map(entry).collect();
    for (entry, version) in entries.iter_mut().zip(versions) {
        let number = |at: usize| u64::from_le_bytes(version.as_chunks().0[at]);
        *entry = entry.of_version(FileKey::new(number(0), number(1)), number(2));
    }
    peer.agent.counters.opens.fetch_add(if is_single { 1 } else { count as u64 }, Relaxed);
    Ok(peer.client.open_batch(&entries).await)
}

/// Resolves whole files of a dataset in a snapshot, by their paths or by their indices.
async fn open_bound(peer: &AgentPeer, request: AgentRequest, payload: &[u8]) -> RequestResult<BatchReader> {
    if request.ranges || request.versions || request.handle.is_some() {
        return Err(RequestError::invalid("a `read` with `bound` has no `ranges`, `versions` or `handle`"));
    }
    let (client, path, count) =
        (&peer.client, required_path(request.directory, "directory")?, required(request.count, "count")?);
    peer.agent.counters.opens.fetch_add(count as u64, Relaxed);
    if let Some(select) = request.select {
        let data = bound_dataset(client, &path, request.bound, select).await?;
        return Ok(data.open_rows(&positions(payload, request.count)?).await?);
    }
    let paths = split_paths(payload, count)?.map(|path| &path[..path.len().min(PATH_BYTES_MAX + 1)]).collect();
    Ok(bound_directory(client, &path, required(request.bound, "bound")?).await?.open_batch(client, paths).await?)
}

fn take_ranges(payload: &mut &[u8], count: usize) -> RequestResult<Vec<(i64, u64)>> {
    let (offsets, lengths) = (take_column(payload, count)?, take_column(payload, count)?);
    let range = |(offset, len): (&[u8; 8], &[u8; 8])| match i64::from_le_bytes(*len) {
        len @ -1.. => Ok((i64::from_le_bytes(*offset), len.cast_unsigned())),
        len => Err(RequestError::invalid(format!("a length is {len}: expected -1 or more"))),
    };
    offsets.iter().zip(lengths).map(range).collect()
}

/// Sends the answer to a `read`, each part as soon as it is there. The peer has split its plan into `streams` such reads.
pub async fn send_batch(
    agent: &AgentState,
    batch: BatchReader,
    mut details: ReadDetails,
    streams: u64,
    stream: &mut FrameStream,
) -> io::Result<()> {
    details.begin(&batch);
    let lengths = batch.lengths();
    let table_bytes = 8 * lengths.len() as u64;
    let Some(total) = lengths.iter().flatten().try_fold(table_bytes, |sum, len| sum.checked_add(*len)) else {
        return stream
            .answer(RequestError::new(Errno::TOOBIG, "the files are too large for one response").header())
            .await;
    };
    let mut errors: EntryErrors = lengths.iter().cloned().collect();
    let mut table = Vec::with_capacity(8 + table_bytes as usize);
    table.extend(total.to_le_bytes());
    for len in lengths {
        let len = len.as_ref().map_or_else(|error| -i64::from(error.errno()), |len| len.cast_signed());
        table.extend(len.to_le_bytes());
    }
    agent.counters.entries_read.fetch_add(lengths.len() as u64, Relaxed);
    let mut left = total - table_bytes;
    let (mut batch, _memory) = with_window(agent, batch, left, streams);
    // A small answer takes one system call.
    let mut pieces = Vec::with_capacity(batch.lengths().len() + 3);
    pieces.push(Bytes::from(table));
    while let Some(parts) = batch.next_parts().await {
        for part in parts {
            left -= part.len;
            match part.bytes {
                Ok(bytes) => {
                    agent.counters.bytes_read.fetch_add(part.len, Relaxed);
                    details.add_part(part.index, &bytes);
                    pieces.push(bytes);
                }
                Err(error) => {
                    errors.add(part.index, error);
                    pieces.extend(zeros(part.len as usize));
                }
            }
        }
        if left > 0 {
            stream.send(&std::mem::take(&mut pieces)).await?;
        }
    }
    pieces.extend(header_pieces(details.complete(errors.header())));
    stream.send(&pieces).await
}

fn zeros(len: usize) -> impl Iterator<Item = Bytes> {
    (0..len).step_by(ZEROS.len()).map(move |at| Bytes::from_static(&ZEROS[..ZEROS.len().min(len - at)]))
}

/// Gives a batch of so many bytes its share of the memory for answers. It never waits: with less, it reads less ahead.
fn with_window(
    agent: &AgentState,
    batch: BatchReader,
    bytes: u64,
    streams: u64,
) -> (BatchReader, Option<OwnedSemaphorePermit>) {
    let share = window_share(agent.answer_pool.free_bytes() as u64, streams);
    let wanted = Some(bytes.min(share) as usize).filter(|&wanted| wanted > OWN_BYTES);
    let memory = wanted.and_then(|wanted| agent.answer_pool.try_reserve(wanted));
    let granted = memory.as_ref().map_or(OWN_BYTES, OwnedSemaphorePermit::num_permits) as u64;
    // If all of it fits, all of it may be requested at once.
    (if granted >= bytes { batch } else { batch.with_window_bytes(granted) }, memory)
}

/// The streams of one read divide a quarter of the free memory. Replicas share no fetch with less than a full shard.
fn window_share(free_bytes: u64, streams: u64) -> u64 {
    let quarter = free_bytes / 4;
    (quarter / streams).max(quarter.min(SHARD_BYTES_MAX as u64))
}

pub async fn open(peer: &AgentPeer, request: AgentRequest) -> RequestResult {
    let path = required_path(request.path, "path")?;
    let file = peer.client.open_snapshot(&path).await?;
    let attr = file.attr();
    if request.inode.is_some_and(|ino| ino != attr.ino.0) || request.version.is_some_and(|it| it != attr.version.0) {
        let message = format!("{}: the file has changed since it was opened", String::from_utf8_lossy(&path));
        return Err(RequestError::new(Errno::STALE, message));
    }
    let attributes = attributes(attr);
    let handle = peer.agent.handles.insert(peer.connection, AgentHandle::File(Arc::new(file)))?;
    peer.agent.counters.opens.fetch_add(1, Relaxed);
    let has_room = Handle::current().metrics().num_workers() >= STREAMS_CORES_MIN && !peer.client.memory().is_tight();
    let streams = if has_room { STREAMS_MAX } else { 1 };
    Ok(format!(r#"{{"handle":{handle},"attributes":{attributes},"streams":{streams}}}"#))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stream_of_eight_replicas_has_room_for_a_shared_piece() {
        // The smallest pool of an agent that offers several streams.
        let mut free_bytes = 256 << 20;
        for stream in 0..8 * STREAMS_MAX {
            let share = window_share(free_bytes, STREAMS_MAX);
            assert!(share >= SHARD_BYTES_MAX as u64, "stream {stream} gets {share} bytes");
            free_bytes -= share;
        }
    }
}
