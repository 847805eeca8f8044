//! Refuses the files that a directory of lines or archives does not stand for, although they look like a part of the data.
//! Python has the same rule in `left_out.py`.

use super::invalid;
use super::pattern_advice::choice_advice;
use super::record_files::RecordFile;
use super::rows::{IndexedRows, SampleRows};
use super::sample_set::SampleTable;
use super::splits::{extension, words};
use super::trees::{ALL_FILES, INDEXED_FILES_MIN, ROWS_AT_A_TIME, is_hidden};
use crate::client::{BatchEntry, Client, FrozenDirectory};
use crate::error::Result;
use crate::remote_path::RemotePath;
use crate::snapshot_index::{Selection, is_of_macos};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The ends of the names of compressed files, after their own suffix.
pub(super) const COMPRESSIONS: [&str; 6] = [".gz", ".zst", ".zstd", ".xz", ".bz2", ".lz4"];
const SHORT_TAR_SUFFIXES: [&str; 4] = [".tgz", ".tbz2", ".txz", ".tzst"];

/// Less than this is taken for settings, and for documentation.
const SIMILAR_BYTES_MIN: u64 = 64 << 10;
const OTHER_BYTES_MIN: u64 = 1 << 20;

/// A `.json` file with such a word in its name describes the data, whatever its size.
const DESCRIPTION_WORDS: [&str; 12] = [
    "info",
    "infos",
    "config",
    "tokenizer",
    "vocab",
    "stats",
    "state",
    "meta",
    "metadata",
    "index",
    "manifest",
    "schema",
];

/// These hold no records, but records often refer to them.
const MEDIA_SUFFIXES: [&str; 20] = [
    ".jpg", ".jpeg", ".png", ".webp", ".gif", ".bmp", ".tif", ".tiff", ".pdf", ".wav", ".flac", ".mp3", ".ogg",
    ".opus", ".m4a", ".mp4", ".mkv", ".webm", ".avi", ".mov",
];

/// So many smaller files are examined for JSON lines, each with up to so many bytes.
const LINE_PROBES: usize = 64;
const LINE_PROBE_BYTES_MAX: u64 = 16 << 20;

/// `tree` has all files below `root`, or its [`suspect_files`]. Those that end with `similar` may have
/// the format of the chosen ones.
pub(super) async fn refuse_left_out(
    client: &Client,
    root: &RemotePath,
    tree: &SampleTable,
    files: &[RecordFile],
    similar: &str,
) -> Result<()> {
    let chosen_bytes: u64 = files.iter().map(|file| file.version.bytes).sum();
    let chosen: BTreeSet<&[u8]> = files.iter().map(|file| file.path.bytes()).collect();
    let stems: BTreeSet<&[u8]> = chosen.iter().map(|path| stem(path)).collect();
    let mut similar_bytes = 0;
    let mut similar_files = 0;
    let mut other_bytes = 0;
    let mut rows = 0..tree.used.end as u32;
    while !rows.is_empty() {
        for row in tree.rows.describe(client, &Vec::from_iter(rows.by_ref().take(ROWS_AT_A_TIME))).await? {
            let plain = decompressed_name(&row.name);
            if chosen.contains(root.join(&plain).bytes()) || is_hidden(&row.name) || is_of_macos(&row.name) {
                continue;
            }
            let is_similar = plain.to_ascii_lowercase().ends_with(similar.as_bytes());
            let path = root.join(&row.name);
            let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
            let is_description =
                name.ends_with(".json") && words(&name).any(|word| DESCRIPTION_WORDS.contains(&&name[word]));
            // A file with the stem of a chosen one is its source or its companion, like `0.tar` beside `0.parquet`.
            let is_companion = MEDIA_SUFFIXES.contains(&extension(&name)) || stems.contains(stem(path.bytes()));
            similar_bytes += if is_similar && !is_description { row.size } else { 0 };
            other_bytes += if is_description || is_companion { 0 } else { row.size };
            similar_files += usize::from(is_similar);

            let reason = if is_similar && plain != row.name {
                "it is compressed, so store it decompressed with `torchfs unpack DIR NEWDIR`"
            } else if is_similar
                && ((!is_description && similar_bytes >= chosen_bytes.min(SIMILAR_BYTES_MIN))
                    || (similar_files <= LINE_PROBES && has_json_lines(client, &path, row.size).await))
            {
                "to read them too, add their suffix to Source::suffixes"
            } else if other_bytes > chosen_bytes.max(OTHER_BYTES_MIN) {
                "they have most of its bytes"
            } else {
                continue;
            };
            let advice = Box::pin(choice_advice(client, root, files)).await?;
            return Err(invalid(format!(
                "the dataset of {root} would leave out files such as {path}: {reason}. \
                 If they are not samples, name your files with {advice}"
            )));
        }
    }
    Ok(())
}

/// Of very many files in an index, only compressed and `similar` ones can matter, unless others than media have many bytes.
pub(super) async fn suspect_files(
    directory: Arc<FrozenDirectory>,
    chosen_bytes: u64,
    similar: Option<&str>,
) -> Result<SampleTable> {
    let ending_with =
        |all: Vec<&str>| Selection { suffixes: Some(all.into_iter().map(str::to_owned).collect()), ..ALL_FILES };
    let media = ending_with(MEDIA_SUFFIXES.to_vec());
    let suspects = ending_with(COMPRESSIONS.into_iter().chain(SHORT_TAR_SUFFIXES).chain(similar).collect());
    let mut rows = IndexedRows { directory, selection: ALL_FILES };
    let (mut count, bytes) = rows.view().await?.totals();
    if count >= INDEXED_FILES_MIN {
        let (_, media_bytes) = rows.directory.view(media).await?.map_or((0, 0), |view| view.totals());
        if bytes.saturating_sub(media_bytes + chosen_bytes) <= chosen_bytes.max(OTHER_BYTES_MIN)
            && let Some(view) = rows.directory.view(suspects.clone()).await?
        {
            (count, _) = view.totals();
            rows.selection = suspects;
        }
    }
    Ok(SampleTable::new(count as usize, SampleRows::Indexed(rows)))
}

fn stem(path: &[u8]) -> &[u8] {
    let last = path.iter().rposition(|byte| b"./".contains(byte));
    last.filter(|&at| path[at] == b'.').map_or(path, |at| &path[..at])
}

/// Settings are one value. Here, the first line is a whole value, and more follows.
async fn has_json_lines(client: &Client, path: &RemotePath, size: u64) -> bool {
    let start = BatchEntry::range(path, 0, size.min(LINE_PROBE_BYTES_MAX));
    // The dataset does not need this file, which may be private.
    let Some(Ok(content)) = client.read_batch(&[start]).await.pop() else { return false };
    let text = String::from_utf8_lossy(&content);
    let lines = text.trim_start_matches('\u{feff}').trim().split_once('\n');
    lines.is_some_and(|(first, _)| serde_json::from_str::<serde::de::IgnoredAny>(first).is_ok())
}

/// That of a file without compression is its own.
pub(super) fn decompressed_name(name: &[u8]) -> Vec<u8> {
    let (stem, suffix) = name.split_at(name.iter().rposition(|&byte| byte == b'.').unwrap_or(0));
    let is_among = |suffixes: &[&str]| suffixes.iter().any(|known| suffix.eq_ignore_ascii_case(known.as_bytes()));
    if is_among(&SHORT_TAR_SUFFIXES) {
        return [stem, b".tar"].concat();
    }
    if is_among(&COMPRESSIONS) { stem.to_vec() } else { name.to_vec() }
}
