//! Examines a new dataset for its [`DataSummary`]. Saved states have the fingerprint, so what it covers must not change.
//!
//! Whole files count by their names. Ranges also count by their offsets and lengths, and by some of their content: the same
//! ranges of another file are other samples.

use super::identity::{DataIdentity, DataSummary, ancestor, joined};
use super::ranges::{LOOKUPS_AT_A_TIME, RangeFiles};
use super::rows::SampleRows;
use super::sample_set::SampleTable;
use crate::client::{Client, RecordRange};
use crate::error::{Context, Result};
use crate::remote_path::RemotePath;
use bytes::Bytes;
use futures::future::try_join_all;
use std::collections::BTreeMap;
use torchfs_protocol::meta::FROZEN_VERSION;

/// The id of a snapshot stands for its names, so a fingerprint has only about so many of them.
const PROBED_ROWS: usize = 64;

/// The beginnings of so many live ranges count.
const CONTENT_PROBES: usize = 16;
const CONTENT_PROBE_LEN: u32 = 4096;

/// Rows that are examined between two turns of other tasks.
const ROWS_AT_A_TIME: usize = 1024;

/// The ids of the snapshots of a dataset, each with those of its originals.
type Lineages = BTreeMap<String, Vec<String>>;

impl DataSummary {
    pub async fn of(client: &Client, table: &SampleTable) -> Result<DataSummary> {
        let arrays = table.rows.arrays();
        let files = table.rows.range_files();
        let named = NamedFiles::of(table);
        let mut hasher = blake3::Hasher::new();
        let mut earlier_hasher = blake3::Hasher::new();
        let mut bytes = 0;

        let is_probed = table.frozen.is_some() || arrays.is_some();
        let mut rows = spread(table, if is_probed { PROBED_ROWS } else { usize::MAX });
        let examined = rows.len();
        while rows.len() > 0 {
            let mut text = Vec::new();
            let mut earlier_text = Vec::new();
            for row in table.rows.describe(client, &Vec::from_iter(rows.by_ref().take(ROWS_AT_A_TIME))).await? {
                let start = earlier_text.len();
                earlier_text.extend_from_slice(&row.name);
                earlier_text.push(0);
                earlier_text.extend_from_slice(&row.offset.to_le_bytes());
                text.extend_from_slice(&earlier_text[start + named.name_start..]);
                if files.is_some() {
                    text.extend_from_slice(&row.size.to_le_bytes());
                }
                bytes += u128::from(row.size);
            }
            hasher.update(&text);
            earlier_hasher.update(&earlier_text);
            torchfs_protocol::blocking::yield_now().await;
        }
        for &end in table.ends.iter().flatten() {
            hasher.update(&(end as u64).to_le_bytes());
        }

        let of_directory = table.frozen.as_ref().map(|directory| directory.snapshot_id());
        let earlier_identity = DataIdentity::new(earlier_hasher.finalize().into(), of_directory);
        let lineages = match &table.frozen {
            Some(directory) => [(directory.snapshot_id(), client.originals_around(directory.ino()).await?)].into(),
            None => find_lineages(client, named.frozen.into_values().collect()).await?,
        };
        let snapshot = joined(lineages.keys().cloned().collect());
        let contents = match files {
            Some(files) if files.versions.iter().any(|(_, file)| file.key.version != FROZEN_VERSION) => {
                probe_contents(client, table, files).await
            }
            _ => Ok(Vec::new()),
        };
        let identity = match contents {
            Ok(contents) => DataIdentity::new(hasher.update(&contents.concat()).finalize().into(), snapshot),
            Err(error) => {
                tracing::warn!(
                    "saved states identify this dataset by its paths, because a sample is unreadable: {error}"
                );
                earlier_identity.clone()
            }
        };

        let samples = table.len();
        let mean_bytes = bytes * table.used.len() as u128 / (examined as u128 * samples as u128).max(1);
        let window_obstacle = arrays.filter(|arrays| arrays.overlap()).map(|_| {
            "neighbouring samples overlap by more than half, so a window would repeat the same tokens: use a longer stride"
        });
        let mean_bytes = mean_bytes as u64;
        let own =
            DataSummary { samples, identity, earlier_identity, mean_bytes, window_obstacle, originals: Vec::new() };
        let generations = lineages.values().map(Vec::len).max().unwrap_or(0);
        let originals = (0..generations).map(|generation| own.original(&lineages, generation)).collect();
        Ok(DataSummary { originals, ..own })
    }

    fn original(&self, lineages: &Lineages, generation: usize) -> DataSummary {
        let ids = joined(lineages.iter().map(|(id, originals)| ancestor(id, originals, generation).clone()).collect());
        let mut original = self.clone();
        for identity in [&mut original.identity, &mut original.earlier_identity] {
            if identity.snapshot.is_some() {
                identity.snapshot.clone_from(&ids);
            }
        }
        original
    }
}

/// The files that a source names by whole paths.
#[derive(Default)]
struct NamedFiles {
    /// The bytes of their common directory at the start of each row's name. It ends at the top of a snapshot, where
    /// the path stands for the content.
    name_start: usize,
    /// For each directory, one file that is in a snapshot.
    frozen: BTreeMap<RemotePath, RemotePath>,
}

impl NamedFiles {
    fn of(table: &SampleTable) -> NamedFiles {
        let mut named = NamedFiles::default();
        let mut common: Option<Vec<u8>> = None;
        let mut add = |path: &[u8], is_frozen: bool| {
            let common = common.get_or_insert_with(|| path.to_vec());
            common.truncate(common.iter().zip(path).take_while(|(one, other)| one == other).count());
            if is_frozen {
                let path = RemotePath::new(path);
                named.frozen.insert(path.parent(), path);
            }
        };
        if let Some(files) = table.rows.range_files() {
            for (path, file) in &files.versions {
                add(path.bytes(), file.key.version == FROZEN_VERSION);
            }
        } else if let SampleRows::Listed(listed) = &table.rows
            && listed.name_start == 0
        {
            for row in 0..listed.len() as u32 {
                let file = listed.listing.file(listed.position(row));
                add(&listed.describe(row).name, file.key.version == FROZEN_VERSION);
            }
        }
        if !matches!(&table.rows, SampleRows::Records(records) if !records.has_lines()) {
            let common = common.unwrap_or_default();
            let mut slashes = (0..common.len()).filter(|&at| common[at] == b'/');
            let end = if named.frozen.is_empty() {
                slashes.next_back()
            } else {
                slashes.find(|&at| common[..at].contains(&b'@'))
            };
            named.name_start = end.unwrap_or(0);
        }
        named
    }
}

async fn find_lineages(client: &Client, mut files: Vec<RemotePath>) -> Result<Lineages> {
    let mut lineages = Lineages::new();
    // Usually, the snapshot of one file has all others.
    let mut at_a_time = 1;
    while !files.is_empty() {
        let asked = files.split_off(files.len().saturating_sub(at_a_time));
        let requests = Vec::from_iter(asked.iter().map(|path| client.snapshot_info(path.clone())));
        for (file, snapshot) in asked.iter().zip(try_join_all(requests).await?) {
            if let Some(snapshot) = snapshot.filter(|snapshot| !lineages.contains_key(&snapshot.id())) {
                lineages.insert(snapshot.id(), client.snapshot_originals(file.bytes()).await?);
                let directory = RemotePath::new(&snapshot.path).join(b"");
                files.retain(|path| !path.bytes().starts_with(directory.bytes()));
            }
        }
        at_a_time = LOOKUPS_AT_A_TIME;
    }
    Ok(lineages)
}

/// These reads pass the cache, so they count for no epoch.
async fn probe_contents(client: &Client, table: &SampleTable, files: &RangeFiles) -> Result<Vec<Bytes>> {
    let ranges = table.rows.ranges(client, &Vec::from_iter(spread(table, CONTENT_PROBES))).await?;
    let reader = client.content().without_group();
    let mut reads = Vec::new();
    for found in ranges {
        let RecordRange { file, offset, len } = found.range;
        let (path, version) = &files.versions[file as usize];
        let content = reader.open(version.key.ino).await.context(|| path)?;
        reads.push(content.range(offset..offset + u64::from(len.min(CONTENT_PROBE_LEN))).context(|| path)?);
    }
    reader.read_many(reads).await.into_iter().collect()
}

/// At most so many rows, at equal distances.
fn spread(table: &SampleTable, count: usize) -> impl ExactSizeIterator<Item = u32> + use<> {
    (table.used.start as u32..table.used.end as u32).step_by(table.used.len().div_ceil(count).max(1))
}
