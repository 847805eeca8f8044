//! The requests that a mount takes through `.torchfs`: orders, statistics, warming and pins.

use crate::answer::{RequestError, RequestResult, done};
use crate::frame::FrameStream;
use crate::indexes::{bound_dataset, positions};
use crate::names::listing_at;
use crate::request::{AgentRequest, FilesField, required, required_path, split_paths, take_column};
use crate::state::{AgentPeer, AgentState};
use bytes::Bytes;
use rustix::io::Errno;
use serde_json::{Value, json};
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::control::{ControlAnswer, MountReport, OrderTerms};
use torchfs_core::data::{OrderPlace, SampleSet};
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
    let (name, epoch) = (required(request.name, "name")?, required(request.epoch, "epoch")?);
    let (path, indices) = (required_path(request.path, "path")?, positions(&payload, request.count)?);
    if request.world_size.is_some() {
        return Err(RequestError::invalid("expected `count` indices as the payload, all of one rank"));
    }
    let data = if let Some(select) = request.select {
        bound_dataset(&peer.client, &path, request.bound, select).await?
    } else {
        let digest = required(request.digest, "digest")?;
        let listing = listing_at(&peer.client, &path, request.bound).await?;
        if listing.digest() != digest {
            let message = format!("{}: it has other files since it was listed", String::from_utf8_lossy(&path));
            return Err(RequestError::new(Errno::STALE, message));
        }
        SampleSet::of_listing(&peer.client, listing)
    };
    let announce =
        data.announce_rows(OrderPlace { name: name.clone(), epoch, workers, batch_size, continues }, indices);
    let announce =
        peer.agent.schedule.announce_without_text(&peer.client, &peer.orders, (name, continues), terms, announce);
    Ok(announced_header(announce.await?))
}

fn terms_of(request: &AgentRequest) -> OrderTerms {
    let mut terms = OrderTerms::default();
    (terms.begins, terms.ends_with_input) = (request.begins, request.until.is_some());
    terms
}

fn announced_header(AnnouncedOrder { entries, bytes, unknown, first_unknown, .. }: AnnouncedOrder) -> String {
    json!({"entries": entries, "bytes": bytes, "unknown": unknown, "unknown_first": first_unknown}).to_string()
}

fn parse_records(request: AgentRequest, mut payload: &[u8]) -> RequestResult<RecordOrder> {
    let (name, epoch) = (required(request.name, "name")?, required(request.epoch, "epoch")?);
    let count = required(request.count, "count")?;
    let FilesField::Counted(files @ ..=RecordOrder::FILES_MAX) = required(request.files, "files")? else {
        return Err(RequestError::invalid(format!("`files` must be a number of at most {}", RecordOrder::FILES_MAX)));
    };
    let offsets = take_column(&mut payload, count)?;
    let (lengths, indices) = (take_column(&mut payload, count)?, take_column(&mut payload, count)?);
    let paths: PathList = split_paths(payload, files as usize)?.collect();
    let record = |at: usize| {
        RecordRange::new(
            u32::from_le_bytes(indices[at]),
            u64::from_le_bytes(offsets[at]),
            u32::from_le_bytes(lengths[at]),
        )
    };
    let order = RecordOrder::new(name, epoch, paths, (0..count).map(record).collect());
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
