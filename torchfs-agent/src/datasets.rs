//! The requests `open_dataset` and `dataset_rows`.

use crate::answer::{RequestError, RequestResult, quoted};
use crate::dataset_table::DatasetHolder;
use crate::frame::{FrameStream, header_pieces};
use crate::indexes::positions;
use crate::request::{AgentRequest, check_entries, required, split_paths};
use crate::state::AgentPeer;
use crate::state_ids::state_ids;
use futures::FutureExt;
use rustix::io::Errno;
use serde_json::json;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use torchfs_core::data::{RecordFile, RecordFiles, RecordRows, SampleSet, Source};
use torchfs_core::{Progress, RecordOrder};
use torchfs_protocol::meta::FROZEN_VERSION;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Sends all answers to `open_dataset` but the last, which it returns. The work ends if the peer has gone.
pub async fn open(
    peer: &AgentPeer,
    request: AgentRequest,
    payload: &[u8],
    stream: &mut FrameStream,
) -> io::Result<RequestResult> {
    let progress = OnceLock::new();
    let mut work = open_shared(peer, request, payload, &progress).boxed();
    loop {
        if let Ok(last) = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
            return Ok(last);
        }
        let scanned = progress.get().map_or(0, |progress| progress.bytes.load(Relaxed));
        let total = progress.get().map_or(0, |progress| progress.bytes_total.load(Relaxed));
        stream.answer(json!({"more": true, "scanned_bytes": scanned, "total_bytes": total}).to_string()).await?;
    }
}

async fn open_shared(
    peer: &AgentPeer,
    request: AgentRequest,
    payload: &[u8],
    progress: &OnceLock<Arc<Progress>>,
) -> RequestResult {
    let AgentPeer { agent, client, .. } = peer;
    let count = required(request.count, "count")?;
    if count as u64 > RecordOrder::FILES_MAX {
        return Err(RequestError::new(Errno::TOOBIG, format!("a dataset may name {} paths", RecordOrder::FILES_MAX)));
    }
    let paths = split_paths(payload, count)?.collect();
    // After a failure, it shows what is stored, as `list` does.
    agent.appends.commit().await.ok();
    let found = RecordFiles::find(client, paths, required(request.select, "select")?).await?;
    if found.files.iter().any(|file| file.version.key.version != FROZEN_VERSION) {
        agent.use_live_data().await;
    }

    let id = found.digest();
    let holder = DatasetHolder { process: peer.process, reports_drops: request.dropped.is_some() };
    agent.datasets.release(&request.dropped.unwrap_or_default(), holder);
    let shared = agent.datasets.share(&id, &found, holder);
    let progress = progress.get_or_init(|| shared.progress.clone()).clone();
    let report = move |done, total| {
        progress.bytes_total.store(total, Relaxed);
        progress.bytes.store(done, Relaxed);
    };
    shared.data.get_or_try_init(|| client.dataset(Source::records(found.clone()).on_progress(report))).await?;
    // This counts as a use, however long the scan was.
    let data = agent.datasets.get(&id)?;
    agent.datasets.trim();

    let state_ids = match found.snapshot_id().zip(found.files.first()) {
        Some((snapshot, file)) => Some(state_ids(snapshot, &client.snapshot_originals(file.path.bytes()).await?)),
        None => None,
    };

    let rows = rows_of(&data)?;
    let files: Vec<String> =
        found.files.iter().zip(rows.counts()).map(|(file, count)| described(file, count)).collect();
    let fields = json!({
        "dataset": id,
        "indexed": found.is_indexed(),
        "snapshot": found.snapshot_id(),
        "state_ids": state_ids,
        "skipped": found.skipped.len(),
        "warnings": Vec::from_iter(rows.replacements()),
    });
    Ok(format!(r#"{{"files":[{}],{}"#, files.join(","), &fields.to_string()[1..]))
}

fn described(RecordFile { path, version, mtime, .. }: &RecordFile, count: usize) -> String {
    let mtime = mtime.map_or(0, |time| time.as_nanos());
    format!(
        "[{},{},{},{},{mtime},{count}]",
        quoted(path.bytes()),
        version.key.ino.0,
        version.key.version.0,
        version.bytes
    )
}

fn rows_of(data: &SampleSet) -> RequestResult<&RecordRows> {
    data.record_rows().ok_or_else(|| RequestError::invalid("the dataset has no records"))
}

/// Answers `dataset_rows`.
pub async fn send_rows(
    peer: &AgentPeer,
    request: AgentRequest,
    payload: &[u8],
    stream: &mut FrameStream,
) -> io::Result<()> {
    match columns(peer, request, payload).await {
        Ok(columns) => {
            let mut pieces = vec![(columns.len() as u64).to_le_bytes().to_vec().into(), columns.into()];
            pieces.extend(header_pieces("{}".to_owned()));
            stream.send(&pieces).await
        }
        Err(error) => stream.answer(error.header()).await,
    }
}

async fn columns(peer: &AgentPeer, request: AgentRequest, payload: &[u8]) -> RequestResult<Vec<u8>> {
    let rows = positions(payload, request.count)?;
    check_entries(rows.len())?;
    let data = peer.agent.datasets.get(&required(request.dataset, "dataset")?)?;
    if request.names {
        return Ok(data
            .describe_rows(&rows)
            .await?
            .into_iter()
            .flat_map(|row| row.name.into_iter().chain([0]))
            .collect());
    }
    let ranges = rows_of(&data)?.numbered_ranges(&peer.client, &rows).await?;
    let mut columns: Vec<u8> = ranges.iter().flat_map(|range| range.offset.to_le_bytes()).collect();
    columns.extend(ranges.iter().flat_map(|range| range.len.to_le_bytes()));
    columns.extend(ranges.iter().flat_map(|range| range.number.to_le_bytes()));
    Ok(columns)
}
