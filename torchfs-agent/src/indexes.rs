//! The requests for datasets in snapshots: `open_frozen`, `index_rows`, and what `bound` and `select` mean in others.

use crate::answer::{RequestError, RequestResult, quoted};
use crate::frame::{FrameStream, header_pieces};
use crate::request::{AgentRequest, check_entries, required, required_path, take_column};
use crate::state_ids::state_ids;
use rustix::io::Errno;
use serde_json::json;
use std::io;
use std::sync::Arc;
use torchfs_core::client::{DatasetView, FrozenDirectory};
use torchfs_core::data::{SampleSet, stays_in_index};
use torchfs_core::snapshot_index::{RowGroup, Selection};
use torchfs_core::{Client, InodeId};

/// The directory that a request is bound to.
pub async fn bound_directory(client: &Client, path: &[u8], bound: u64) -> RequestResult<Arc<FrozenDirectory>> {
    let found = client.open_frozen(path, Some(InodeId(bound))).await?;
    found.ok_or_else(|| RequestError::new(Errno::STALE, "the snapshot was removed"))
}

/// The dataset that `bound` and `select` name.
pub async fn bound_dataset(
    client: &Client,
    path: &[u8],
    bound: Option<u64>,
    select: Selection,
) -> RequestResult<SampleSet> {
    Ok(SampleSet::of_index(client, bound_directory(client, path, required(bound, "bound")?).await?, select).await?)
}

/// A payload of `count` positions.
pub fn positions(mut payload: &[u8], count: Option<usize>) -> RequestResult<Vec<u32>> {
    let column = take_column(&mut payload, required(count, "count")?)?;
    if !payload.is_empty() {
        return Err(RequestError::invalid("expected `count` indices as the payload, and nothing else"));
    }
    Ok(column.iter().copied().map(u32::from_le_bytes).collect())
}

/// The fields of the last answer to `open_frozen`, and the view whose groups belong to it.
pub async fn open(client: &Client, request: AgentRequest) -> RequestResult<(String, Option<Arc<DatasetView>>)> {
    let path = required_path(request.path, "path")?;
    let Some(directory) = client.open_frozen(&path, request.bound.map(InodeId)).await? else {
        return Ok((r#""inode":null"#.to_owned(), None));
    };
    let view = match request.select {
        Some(select) => directory.view(select).await?,
        None => None,
    };
    let id = directory.snapshot_id();
    // A bound request needs no metadata, and its sender has these ids.
    let state_ids = match request.bound {
        Some(_) => None,
        None => Some(state_ids(&id, &client.snapshot_originals(&path).await?)),
    };

    let summary = directory.summary();
    let totals = view.as_ref().map(|view| view.totals());
    let fields = json!({
        "inode": directory.ino().0,
        "snapshot": id,
        "state_ids": state_ids,
        "index": summary.clone().and_then(Result::ok).map(|it| {
            json!({"links": it.links, "special_files": it.special_files, "has_uploads": false})
        }),
        "index_error": summary.and_then(Result::err).map(|error| error.to_string()),
        "count": totals.map(|it| it.0),
        "large": totals.map(|(count, bytes)| stays_in_index(count, bytes)),
        "bytes": totals.map(|it| it.1),
    })
    .to_string();
    Ok((fields[1..fields.len() - 1].to_owned(), view))
}

pub fn described(RowGroup { name, ino, size, rows, bytes }: &RowGroup) -> String {
    format!("[{},{},{size},{},{bytes}]", quoted(name), ino.0, json!(rows))
}

/// Answers `index_rows`.
pub async fn send_rows(
    client: &Client,
    request: AgentRequest,
    payload: &[u8],
    stream: &mut FrameStream,
) -> io::Result<()> {
    let find = async {
        let (path, positions) = (required_path(request.path, "path")?, positions(payload, request.count)?);
        check_entries(positions.len())?;
        let data = bound_dataset(client, &path, request.bound, required(request.select, "select")?).await?;
        RequestResult::Ok(data.describe_rows(&positions).await?)
    };
    let rows = match find.await {
        Ok(rows) => rows,
        Err(error) => return stream.answer(error.header()).await,
    };
    let mut columns: Vec<u8> = rows.iter().flat_map(|row| row.offset.to_le_bytes()).collect();
    columns.extend(rows.iter().flat_map(|row| row.size.to_le_bytes()));
    for row in &rows {
        columns.extend_from_slice(&row.name);
        columns.push(0);
    }
    let mut pieces = vec![(columns.len() as u64).to_le_bytes().to_vec().into(), columns.into()];
    pieces.extend(header_pieces(json!({"count": rows.len()}).to_string()));
    stream.send(&pieces).await
}
