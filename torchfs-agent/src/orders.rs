//! The requests that a mount takes through `.torchfs`: orders, statistics, warming and pins.

use crate::answer::{RequestError, RequestResult, done};
use crate::frame::FrameStream;
use crate::indexes::{bound_dataset, positions};
use crate::names::listing_at;
use crate::request::{AgentRequest, FilesField, SourceField, required, required_path, split_paths, take_column};
use crate::state::{AgentPeer, AgentState};
use bytes::Bytes;
use rustix::io::Errno;
use serde_json::{Value, json};
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::control::{ControlAnswer, MountReport, OrderTerms};
use torchfs_core::data::{OrderPlace, SampleSet, Source};
use torchfs_core::snapshot_index::Selection;
use torchfs_core::{AnnouncedOrder, Error, ErrorKind, PathList, RecordOrder, RecordRange, UserCredentials};

/// All peers are the agent's own user. Like the commands, they may read all that their credentials allow.
pub const USER: UserCredentials = UserCredentials::ROOT;

pub async fn announce(peer: &AgentPeer, text: Bytes) -> RequestResult {
    peer.agent.schedule.announce_whole(&peer.client, &peer.orders, text).await?;
    Ok(done())
}

pub async fn announce_records(peer: &AgentPeer, request: AgentRequest, payload: Bytes) -> RequestResult {
    let terms = terms_of(&request);
    let parsed = tokio::task::spawn_blocking(move || parse_records(request, &payload)).await;
    let order = parsed.map_err(|error| Error::caused(ErrorKind::Cancelled, "read the order", error))??;
    Ok(announced_header(peer.agent.schedule.announce_records(&peer.client, &peer.orders, order, terms).await?))
}

pub async fn announce_indices(peer: &AgentPeer, request: AgentRequest, payload: Bytes) -> RequestResult {
    let terms = terms_of(&request);
    let AgentRequest { workers, batch_size, continues, .. } = request;
    let name = required(request.name, "name")?;
    let epoch = required(request.epoch, "epoch")?;
    if request.world_size.is_some() {
        return Err(RequestError::invalid("expected `count` indices as the payload, all of one rank"));
    }
    let place = OrderPlace { name: name.clone(), epoch, workers, batch_size, continues };
    let data;
    let announce = if let Some(sources) = request.sources {
        let mut rest = &payload[..];
        let column = take_column(&mut rest, required(request.count, "count")?)?;
        let indices: Vec<usize> = column.iter().map(|index| u32::from_le_bytes(*index) as usize).collect();
        data = concatenated(peer, sources, rest).await?;
        if let Some(index) = indices.iter().find(|&&index| index >= data.len()) {
            return Err(RequestError::invalid(format!("there is no sample {index}: the sources have {}", data.len())));
        }
        data.announce_samples(place, indices)
    } else {
        let indices = positions(&payload, request.count)?;
        data = files_at(peer, &required_path(request.path, "path")?, request.bound, request.select, request.digest)
            .await?;
        data.announce_rows(place, indices)
    };
    let announce =
        peer.agent.schedule.announce_without_text(&peer.client, &peer.orders, (name, continues), terms, announce);
    Ok(announced_header(announce.await?))
}

/// At most one source takes the `ranges`.
async fn concatenated(peer: &AgentPeer, sources: Vec<SourceField>, mut ranges: &[u8]) -> RequestResult<SampleSet> {
    let mut all = Vec::new();
    for SourceField { count, dataset, path, digest, bound, select, files } in sources {
        let data = if let Some(id) = dataset {
            peer.agent.datasets.get(&id)?
        } else if let Some(files) = files {
            let (paths, ranges) = parse_ranges(std::mem::take(&mut ranges), FilesField::Counted(files), count)?;
            peer.client.dataset(Source::ranges(paths, ranges).without_identity()).await?
        } else {
            files_at(peer, &required_path(path, "path")?, bound, select, digest).await?
        };
        if data.len() != count {
            return Err(RequestError::new(
                Errno::STALE,
                format!("source {} has {} samples, and not {count}", all.len(), data.len()),
            ));
        }
        all.push(data);
    }
    if !ranges.is_empty() {
        return Err(RequestError::invalid("expected `count` indices as the payload, and nothing else"));
    }
    Ok(if all.len() == 1 { all.remove(0) } else { SampleSet::concat(&all)? })
}

/// The files below a directory: rows of its index, or its listing with this digest.
async fn files_at(
    peer: &AgentPeer,
    path: &[u8],
    bound: Option<u64>,
    select: Option<Selection>,
    digest: Option<String>,
) -> RequestResult<SampleSet> {
    if let Some(select) = select {
        return bound_dataset(&peer.client, path, bound, select).await;
    }
    let digest = required(digest, "digest")?;
    if bound.is_none() {
        peer.agent.use_live_data().await;
    }
    let listing = listing_at(&peer.client, path, bound).await?;
    if listing.digest() != digest {
        let message = format!("{}: it has other files since it was listed", String::from_utf8_lossy(path));
        return Err(RequestError::new(Errno::STALE, message));
    }
    Ok(SampleSet::of_listing(&peer.client, listing))
}

fn terms_of(request: &AgentRequest) -> OrderTerms {
    let mut terms = OrderTerms::default();
    (terms.begins, terms.ends_with_input) = (request.begins, request.until.is_some());
    terms
}

fn announced_header(AnnouncedOrder { entries, bytes, unknown, first_unknown, .. }: AnnouncedOrder) -> String {
    json!({"entries": entries, "bytes": bytes, "unknown": unknown, "unknown_first": first_unknown}).to_string()
}

/// The paths and ranges that fill a payload.
fn parse_ranges(mut payload: &[u8], files: FilesField, count: usize) -> RequestResult<(Vec<&[u8]>, Vec<RecordRange>)> {
    let FilesField::Counted(files @ ..=RecordOrder::FILES_MAX) = files else {
        return Err(RequestError::invalid(format!("`files` must be a number of at most {}", RecordOrder::FILES_MAX)));
    };
    let offsets = take_column(&mut payload, count)?;
    let lengths = take_column(&mut payload, count)?;
    let indices = take_column(&mut payload, count)?;
    let record = |at: usize| {
        RecordRange::new(
            u32::from_le_bytes(indices[at]),
            u64::from_le_bytes(offsets[at]),
            u32::from_le_bytes(lengths[at]),
        )
    };
    Ok((split_paths(payload, files as usize)?.collect(), (0..count).map(record).collect()))
}

fn parse_records(request: AgentRequest, payload: &[u8]) -> RequestResult<RecordOrder> {
    let name = required(request.name, "name")?;
    let epoch = required(request.epoch, "epoch")?;
    let (paths, ranges) = parse_ranges(payload, required(request.files, "files")?, required(request.count, "count")?)?;
    let order = RecordOrder::new(name, epoch, PathList::from_iter(paths), ranges);
    Ok(order
        .with_rank(request.rank, request.world_size.unwrap_or(1))?
        .with_workers(request.workers, request.batch_size)
        .continuing(request.continues))
}

pub fn orders(agent: &AgentState) -> String {
    agent.schedule.text(&agent.client, &USER)
}

pub fn stats(agent: &AgentState) -> String {
    let counters = &agent.counters;
    let mut report = MountReport::of(&agent.client);
    report.stats.uptime_seconds = agent.began.elapsed().as_secs();
    (report.stats.opens, report.stats.operations_in_flight) =
        (counters.opens.load(Relaxed), counters.in_flight.load(Relaxed));
    report.stats.small_files_written = counters.small_files_written.stats();
    let mut fields = json!(report);
    fields["agent"] = json!({
        "pid": agent.info.pid,
        "connections": counters.connections.load(Relaxed),
        "requests": counters.requests.load(Relaxed),
        "entries_read": counters.entries_read.load(Relaxed),
        "bytes_read": counters.bytes_read.load(Relaxed),
        "bytes_written": counters.bytes_written.load(Relaxed),
    });
    fields.to_string()
}

/// Sends all answers to a request of `.torchfs/control` but the last, which it returns.
pub async fn control(agent: &AgentState, text: Bytes, stream: &mut FrameStream) -> io::Result<RequestResult> {
    let session = agent.control.open(USER);
    if let Err(error) = session.write(None, &text).await {
        return Ok(Err(error.into()));
    }
    drop(text);
    loop {
        let line = session.read(&agent.client, usize::MAX).await;
        let more = serde_json::from_slice::<ControlAnswer>(&line).is_ok_and(|answer| !answer.is_last());
        let header = json!({"answer": serde_json::from_slice::<Value>(&line).unwrap_or_default(), "more": more});
        if !more {
            return Ok(Ok(header.to_string()));
        }
        stream.answer(header.to_string()).await?;
    }
}
