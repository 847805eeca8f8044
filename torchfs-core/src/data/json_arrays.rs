//! Refuses a file that is one JSON array, which would be a single line. Python has the same rule in `line_records.py`.

use super::invalid;
use super::records::RecordRows;
use crate::client::{BatchEntry, Client};
use crate::error::Result;
use crate::remote_path::RemotePath;
use std::cmp::Reverse;

/// The largest files of one line are examined: so many, each with so many bytes.
const PROBES: usize = 64;
const PROBE_BYTES: u32 = 64;

pub(super) async fn refuse_json_array(client: &Client, records: &RecordRows) -> Result<()> {
    let version_of = |row: &u32| &records.versions()[records.file_of(*row)];
    // The first rows of the files with one line, and that of a file with more.
    let mut lone = Vec::new();
    let mut longer = None;
    let mut row = 0;
    for count in records.counts() {
        match count {
            0 => {}
            1 => lone.push(row),
            _ => longer = longer.or(Some(row)),
        }
        row += count as u32;
    }
    // Any other text may begin with a bracket.
    lone.retain(|row| {
        let (path, _) = version_of(row);
        let name = path.bytes().to_ascii_lowercase();
        [".json", ".jsonl", ".ndjson"].iter().any(|suffix| name.ends_with(suffix.as_bytes()))
    });
    lone.sort_by_key(|row| {
        let (_, file) = version_of(row);
        Reverse(file.bytes)
    });
    lone.truncate(PROBES);

    let Some(path) = first_array(client, records, &lone).await? else { return Ok(()) };
    // If each sample is a list, a file may have only one.
    if first_array(client, records, longer.as_slice()).await?.is_some() {
        return Ok(());
    }
    let advice = "`jq -c '.[]'` gives each element a line. If the array is one sample, use Source::paths";
    Err(invalid(format!("{path} is one JSON array: {advice}")))
}

/// The file of the first of these rows that begins an array.
async fn first_array<'a>(client: &Client, records: &'a RecordRows, rows: &[u32]) -> Result<Option<&'a RemotePath>> {
    if rows.is_empty() {
        return Ok(None);
    }
    let mut paths = Vec::new();
    let mut entries = Vec::new();
    for line in records.ranges(client, rows).await? {
        let (path, file) = &records.versions()[line.range.file as usize];
        let start = BatchEntry::range(path, line.range.offset.cast_signed(), line.range.len.min(PROBE_BYTES).into());
        entries.push(start.of_version(file.key, file.bytes));
        paths.push(path);
    }
    for (path, start) in paths.into_iter().zip(client.read_batch(&entries).await) {
        if start?.trim_ascii_start().starts_with(b"[") {
            return Ok(Some(path));
        }
    }
    Ok(None)
}
