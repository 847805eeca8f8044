//! [`Client::dataset`]: finds the samples of a [`Source`]. They are the same with an index and with a listing.

use super::files::{ListedRows, ListedScope};
use super::invalid;
use super::left_out::{COMPRESSIONS, decompressed_name, is_hidden, report_left_out};
use super::lines::LineRows;
use super::links::LinkedTree;
use super::ranges::RangeFiles;
use super::rows::{IndexedRows, SampleRows};
use super::sample_set::{SampleSet, SampleTable};
use super::source::{ScanProgress, Source, SourceRows};
use crate::blocking::blocking;
use crate::client::{Client, FrozenDirectory, PathList};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::meta::publish::is_staging_name;
use crate::meta::{FROZEN_VERSION, FileKind};
use crate::namespace::glob::{PatternUse, SourceMatches};
use crate::namespace::{TreeRoot, plain, shown};
use crate::policy::DataFile;
use crate::remote_path::RemotePath;
use crate::snapshot_index::{LINE_SUFFIXES, RowGroup, Selection, SelectionKind, is_of_macos};
use crate::text::{printable, shell_quoted};
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A dataset with fewer files gets their names at once. Its cache then knows whole epochs.
const INDEXED_FILES_MIN: u32 = if cfg!(test) { 100 } else { 100_000 };

/// So does one of larger files, up to a number: they are prefetched to the disk, which needs a whole listing.
const INDEXED_MEAN_BYTES_MAX: u64 = 1 << 20;
const LISTED_FILES_MAX: u32 = 1 << 22;

/// The ends of the names of compressed tar archives.
const COMPRESSED_SUFFIXES: [&str; 6] = [".tgz", ".tar.gz", ".tar.zst", ".tar.xz", ".tar.bz2", ".tar.lz4"];

const ARCHIVE_RULE: &str = "an archive is an uncompressed file whose name ends with .tar";

const ALL_FILES: Selection = Selection { of: SelectionKind::Files, suffixes: None };

/// The id of a snapshot stands for its names, so a fingerprint has only about so many of them.
const PROBED_ROWS: usize = 64;

/// Rows that are examined between two turns of other tasks.
const ROWS_AT_A_TIME: usize = 1024;

impl Client {
    /// Finds the samples of a dataset: see [`data`](crate::data). It lists a directory once, or uses the index of its
    /// snapshot. For live data, the client [caches metadata](crate::namespace::Namespace::cache_metadata) from now on.
    ///
    /// # Errors
    /// - `NotFound` for a missing path, or a directory without samples
    /// - `Unsupported` for archives without an index
    /// - `InvalidInput` for a range that is not inside its file, a sample without parts, suffixes that do not apply, or
    ///   lines of a file that is compressed or no text
    /// - other errors of metadata
    pub fn dataset(&self, source: Source) -> BoxFuture<'_, Result<SampleSet>> {
        Box::pin(async move {
            use SelectionKind::{Classes, Files, Lines, Members, Samples};
            let Source { rows, suffixes, ends, progress } = source;
            if suffixes.is_some() && !matches!(rows, SourceRows::Below(_, Files | Classes | Members | Lines)) {
                return Err(invalid("suffixes apply only to files, classes, lines and tar members"));
            }
            let all = ends.as_deref().unwrap_or_default();
            if let Some(index) = [0].iter().chain(all).zip(all).position(|(start, end)| start == end) {
                return Err(invalid(format!("sample {index} has no parts")));
            }
            let table = match rows {
                SourceRows::Below(path, of) => {
                    let (path, selection) = (RemotePath::new(&plain(path.bytes())), Selection { of, suffixes });
                    match of {
                        Files | Classes => open_tree(self, path, selection).await?,
                        Members | Samples => open_archives(self, path, selection).await?,
                        Lines => open_lines(self, path, selection.suffixes, progress).await?,
                    }
                }
                SourceRows::Paths(paths) => open_paths(self, paths).await?,
                SourceRows::Ranges(paths, ranges) => {
                    let files = RangeFiles::find(self, &paths).await?;
                    let check = move || {
                        ranges.iter().try_for_each(|range| files.check(range))?;
                        Ok(SampleTable::new(ranges.len(), SampleRows::Ranges(files, ranges)))
                    };
                    blocking(check).await?
                }
            };
            if u32::try_from(table.used.end).is_err() {
                return Err(Error::new(
                    ErrorKind::TooLarge,
                    format!("a dataset has at most {} files or ranges", u32::MAX),
                ));
            }
            let mut data = SampleSet::new(self, SampleTable { ends, ..table });
            data.fingerprint = fingerprint(&data).await?;
            Ok(data)
        })
    }
}

/// Saved states have it, so it must not change. A file may get other content, but a range may not move.
async fn fingerprint(data: &SampleSet) -> Result<[u8; 32]> {
    let (table, mut hasher) = (&*data.table, blake3::Hasher::new());
    let step = if table.frozen.is_some() { table.used.len().div_ceil(PROBED_ROWS).max(1) } else { 1 };
    let mut rows = (table.used.start as u32..table.used.end as u32).step_by(step);
    while rows.len() > 0 {
        let (some, mut text) = (Vec::from_iter(rows.by_ref().take(ROWS_AT_A_TIME)), Vec::new());
        for row in data.describe_rows(&some).await? {
            [&row.name[..], b"\0", &row.offset.to_le_bytes()].iter().for_each(|part| text.extend_from_slice(part));
        }
        hasher.update(&text);
        tokio::task::yield_now().await;
    }
    Ok(hasher.finalize().into())
}

async fn open_tree(client: &Client, root: RemotePath, selection: Selection) -> Result<SampleTable> {
    let frozen = client.open_frozen(root.bytes(), None).await?;
    if let Some(directory) = &frozen
        && let Some(table) = open_indexed(directory, &selection).await?
    {
        return Ok(SampleTable { frozen, ..table });
    }
    let mut rows = match &frozen {
        Some(directory) => ListedRows::new(directory.listing(client).await?, ListedScope::Frozen),
        None => ListedRows::new(client.list_files(root.bytes()).await?, ListedScope::Tree),
    };
    let (mut classes, mut skipped) = (Vec::new(), Vec::new());
    if rows.listing.links() + rows.listing.special_files() > 0 {
        let (tree, name_start) = (LinkedTree::walk(client, &root).await?, rows.name_start);
        let names = tree.directories.iter().filter_map(|path| path.get(name_start - 1..));
        classes = names.filter(|name| !name.is_empty() && !name.contains(&b'/')).map(<[u8]>::to_vec).collect();
        rows = list_directories(client, tree.directories).await?;
        (rows.name_start, skipped) = (name_start, tree.skipped);
    } else if selection.of == SelectionKind::Classes {
        let (top, mut entries) = (TreeRoot::from(&client.stat(&root).await?), client.list(&root).await?);
        entries.retain(|entry| entry.attr.kind == FileKind::Directory && top.includes(entry));
        classes = entries.into_iter().map(|entry| entry.name.into()).collect();
    }
    if let Some(first) = skipped.first() {
        tracing::warn!("special files and links that dangle or loop are left out ({}, such as {first})", skipped.len());
    }
    // Nothing in a snapshot is unfinished.
    let is_unfinished: fn(&[u8]) -> bool = if frozen.is_some() { |_| false } else { is_staging_name };
    let table =
        blocking(move || select(rows, &selection, classes, is_unfinished).map_err(|error| error.context(root))).await?;
    Ok(SampleTable { skipped, frozen, ..table })
}

/// `None` unless the files are so many that they should stay in the index.
async fn open_indexed(directory: &Arc<FrozenDirectory>, selection: &Selection) -> Result<Option<SampleTable>> {
    let is_plain = matches!(directory.summary(), Some(Ok(summary)) if summary.links + summary.special_files == 0);
    let Some(view) = directory.view(selection.clone()).await?.filter(|_| is_plain) else { return Ok(None) };
    let ((count, bytes), mut groups) = (view.totals(), view.groups().to_vec());
    if count < INDEXED_FILES_MIN || (bytes > u64::from(count) * INDEXED_MEAN_BYTES_MAX && count <= LISTED_FILES_MAX) {
        return Ok(None);
    }
    groups.retain(|group| is_class(&group.name, selection));
    let classes = groups.iter().map(|group| String::from_utf8_lossy(&group.name).into()).collect();
    let rows = SampleRows::Indexed(IndexedRows { directory: directory.clone(), selection: selection.clone() });
    Ok(Some(SampleTable { classes, class_ends: ends_of(&groups), ..SampleTable::new(count as usize, rows) }))
}

fn is_class(name: &[u8], selection: &Selection) -> bool {
    selection.of == SelectionKind::Classes && (selection.suffixes.is_none() || !is_of_macos(&[name, b"/"].concat()))
}

fn ends_of(groups: &[RowGroup]) -> Vec<usize> {
    let add = |end: &mut usize, group: &RowGroup| {
        *end += group.rows.unwrap_or(0) as usize;
        Some(*end)
    };
    groups.iter().scan(0, add).collect()
}

/// Chooses and sorts the files of a listing. `classes` are the sorted names of its subdirectories.
fn select(
    mut rows: ListedRows,
    selection: &Selection,
    mut classes: Vec<Vec<u8>>,
    is_unfinished: fn(&[u8]) -> bool,
) -> Result<SampleTable> {
    classes.retain(|name| is_class(name, selection));
    let (has_classes, skipped) =
        (selection.of == SelectionKind::Classes, rows.name_start - 1 - rows.listing.root().len());
    let is_chosen = |path: &[u8]| {
        let has_suffix = |suffixes: &Vec<String>| {
            let text = String::from_utf8_lossy(path).to_lowercase();
            suffixes.iter().any(|suffix| text.ends_with(suffix)) && !is_of_macos(path)
        };
        !path.split(|&byte| byte == b'/').any(is_unfinished) && selection.suffixes.as_ref().is_none_or(has_suffix)
    };
    let mut positions: Vec<u32> = (0..rows.len() as u32)
        .filter(|&row| is_chosen(&rows.describe(row).name))
        .map(|row| rows.position(row))
        .collect();
    // The class of a file, and its directory.
    let key = |at: &u32| {
        let directory = rows.listing.get(*at as usize).1[0][skipped..].strip_suffix(b"/")?;
        let top = directory.split(|&byte| byte == b'/').next()?;
        Some((classes.binary_search_by(|class| class[..].cmp(top)).ok()?, directory))
    };
    let chosen = positions.len();
    if has_classes {
        positions.retain(|at| key(at).is_some());
        positions.sort_by_key(key);
    }
    if positions.is_empty() {
        return Err(no_samples(&match &selection.suffixes {
            _ if chosen > 0 => "a class is a subdirectory, and the files are in none".to_owned(),
            Some(suffixes) if rows.len() > 0 => {
                format!("no name ends with one of {suffixes:?}; the first is '{}'", printable(&rows.describe(0).name))
            }
            _ => "it has no files, and snapshots below it do not count".to_owned(),
        }));
    }
    let end_of = |class| positions.partition_point(|at| key(at).is_some_and(|(own, _)| own <= class));
    let class_ends = (0..classes.len()).map(end_of).collect();
    let classes = classes.iter().map(|name| String::from_utf8_lossy(name).into()).collect();
    rows.positions = Some(positions);
    Ok(SampleTable { classes, class_ends, ..SampleTable::new(rows.len(), SampleRows::Listed(rows)) })
}

fn no_samples(reason: &str) -> Error {
    Error::new(ErrorKind::NotFound, format!("there are no samples: {reason}"))
}

async fn list_directories(client: &Client, paths: BTreeSet<Vec<u8>>) -> Result<ListedRows> {
    let listing = client.list_directories(paths.clone()).await?;
    blocking(move || {
        // An earlier listing of more directories may have served.
        let is_inside = |&at: &u32| paths.contains(&*plain(listing.get(at as usize).1[0]));
        let positions = Some((0..listing.count() as u32).filter(is_inside).collect());
        let mut rows = ListedRows::new(listing, ListedScope::Directories(paths));
        rows.positions = positions;
        Ok(rows)
    })
    .await
}

async fn open_paths(client: &Client, paths: PathList) -> Result<SampleTable> {
    let (directories, paths) = blocking(move || Ok((paths.directories(0..paths.len()), paths))).await?;
    let mut rows = list_directories(client, directories).await?;
    let listing = rows.listing.clone();
    let find = move || {
        let position = |path: &[u8]| listing.position_of(&plain(path)).ok_or_else(|| path.to_vec());
        Ok((0..paths.len()).filter_map(|at| paths.get(at)).map(position).collect::<Result<Vec<u32>, _>>())
    };
    match blocking(find).await? {
        Ok(positions) => (rows.positions, rows.name_start) = (Some(positions), 0),
        Err(path) => {
            client.stat(&path).await?;
            return Err(invalid(format!("{}: not a regular file", shown(&path))));
        }
    }
    Ok(SampleTable::new(rows.len(), SampleRows::Listed(rows)))
}

/// The files of a pattern, with the lowest directory that has them all. `None` if the path is no pattern.
async fn matching_files(client: &Client, path: &RemotePath) -> Result<Option<(RemotePath, Vec<RemotePath>)>> {
    let matches = client.namespace().match_sources(path, PatternUse::Samples).await?;
    let Some(paths) = matches.map(SourceMatches::complete).transpose().map_err(|error| error.context(path))? else {
        return Ok(None);
    };
    let mut root = paths[0].parent();
    while !paths.iter().all(|path| path.bytes().starts_with(root.join(b"").bytes())) {
        root = root.parent();
    }
    Ok(Some((root, paths)))
}

/// Leaves out compressed files that have a decompressed copy among these, and refuses the others.
fn without_compressed(paths: &[RemotePath]) -> Result<PathList> {
    let all: BTreeSet<&[u8]> = paths.iter().map(RemotePath::bytes).collect();
    if let Some(path) = paths.iter().find(|path| !all.contains(&decompressed_name(path.bytes())[..])) {
        let advice = "it is compressed, so store it decompressed with `torchfs unpack DIR NEWDIR`";
        return Err(invalid(advice).context(path));
    }
    Ok(paths.iter().filter(|path| decompressed_name(path.bytes()) == path.bytes()).collect())
}

async fn open_lines(
    client: &Client,
    path: RemotePath,
    suffixes: Option<Vec<String>>,
    progress: Option<ScanProgress>,
) -> Result<SampleTable> {
    let mut has_default_choice = false;
    let (paths, frozen, mut skipped) = if let Some((root, paths)) = matching_files(client, &path).await? {
        (without_compressed(&paths)?, client.open_frozen(root.bytes(), None).await?, Vec::new())
    } else if client.stat(&path).await?.kind == FileKind::Directory {
        has_default_choice = suffixes.is_none();
        let mut suffixes = suffixes.unwrap_or_else(|| LINE_SUFFIXES.map(str::to_owned).into());
        let compressed = suffixes.iter().flat_map(|own| COMPRESSIONS.map(|end| format!("{own}{end}")));
        suffixes.extend(compressed.collect::<Vec<_>>());
        let tree =
            open_tree(client, path.clone(), Selection { of: SelectionKind::Files, suffixes: Some(suffixes) }).await?;
        let found = tree.rows.describe(client, &Vec::from_iter(0..tree.used.end as u32)).await?;
        let mut paths: Vec<_> =
            found.iter().filter(|row| !is_hidden(&row.name)).map(|row| path.join(&row.name)).collect();
        paths.sort();
        (without_compressed(&paths)?, tree.frozen, tree.skipped)
    } else {
        (PathList::from_iter([&path]), client.open_frozen(path.parent().bytes(), None).await?, Vec::new())
    };
    let files = RangeFiles::find(client, &paths).await?;
    if has_default_choice {
        let tree = open_tree(client, path.clone(), ALL_FILES).await?;
        skipped.extend(report_left_out(client, &path, &tree, &files, ".json").await?);
    }
    let rows = LineRows::find(client, files, frozen.clone(), progress).await?;
    match rows.ends.last().copied() {
        Some(count @ 1..) => Ok(SampleTable { skipped, frozen, ..SampleTable::new(count, SampleRows::Lines(rows)) }),
        _ => Err(no_samples("it has no line with text").context(&path)),
    }
}

async fn open_archives(client: &Client, path: RemotePath, mut selection: Selection) -> Result<SampleTable> {
    let (root, named) = match matching_files(client, &path).await? {
        Some(found) => found,
        None if client.stat(&path).await?.kind == FileKind::Directory => (path.clone(), Vec::new()),
        None => (path.parent(), vec![path.clone()]),
    };
    let unsupported = |reason: String| Err(Error::new(ErrorKind::Unsupported, format!("{path}: {reason}")));
    let Some(directory) = client.open_frozen(root.bytes(), None).await? else {
        let command = format!("torchfs snapshot {} LABEL --index", shell_quoted(root.to_string()));
        let below = path.bytes().strip_prefix(root.bytes()).unwrap_or_default();
        let frozen = format!("{root}@LABEL{}", printable(below));
        return unsupported(format!(
            "archives are read by the index of a snapshot: run `{command}`, and read {frozen}"
        ));
    };
    let Some(summary) = directory.summary().transpose()? else {
        let snapshot = client.snapshot_info(&root).await?.map_or_else(|| root.to_string(), |info| shown(&info.path));
        return unsupported(format!(
            "its snapshot has no index: run `torchfs snapshot index {}`",
            shell_quoted(snapshot)
        ));
    };
    if summary.links > 0 && root == path {
        return unsupported("it has symbolic links, which an index does not follow: replace them by copies".to_owned());
    }
    // An index knows only extensions.
    selection
        .suffixes
        .iter_mut()
        .flatten()
        .filter(|it| !it.is_empty() && !it.contains('.'))
        .for_each(|it| it.insert(0, '.'));
    let Some(view) = directory.view(selection.clone()).await? else {
        return unsupported("the index cannot tell its members: a suffix must be one extension, like .jpg".to_owned());
    };
    let (groups, ends) = (view.groups(), ends_of(view.groups()));
    let archive = |it: &RowGroup| {
        (root.join(&it.name), DataFile { key: FileKey { ino: it.ino, version: FROZEN_VERSION }, bytes: it.size })
    };
    let files = RangeFiles::new(groups.iter().map(archive).collect());
    let chosen = archive_numbers(&files, &named).map_err(|error| error.context(&path))?;
    if let Some(&at) = chosen.iter().find(|&&at| groups[at].rows.is_none()) {
        let reason = "which is damaged, is no plain tar file, or has sparse or repeated members; \
                      write it again, or make files of its members with `torchfs unpack`";
        return unsupported(format!("the index lacks the members of {}, {reason}", files.versions[at].0));
    }
    if root == path
        && let Some(name) = compressed_archive(client, &directory, groups).await?
    {
        let reason = "is compressed, so its samples would be missing; decompress it, and make a new snapshot";
        return unsupported(format!("{} {reason}", printable(&name)));
    }
    let (Some(&first), Some(&last)) = (chosen.first(), chosen.last()) else {
        return Err(no_samples(ARCHIVE_RULE).context(&path));
    };
    let used = first.checked_sub(1).map_or(0, |before| ends[before])..ends[last];
    if used.is_empty() {
        return Err(no_samples("no member of its archives has a fitting name").context(&path));
    }
    let mut skipped = Vec::new();
    if root == path {
        let all = IndexedRows { directory: directory.clone(), selection: ALL_FILES };
        let (count, bytes) = all.view().await?.totals();
        // Of very many files, only their bytes can matter.
        if count < INDEXED_FILES_MIN || bytes > 2 * groups.iter().map(|group| group.size).sum::<u64>() {
            let tree = SampleTable::new(count as usize, SampleRows::Indexed(all));
            skipped.extend(report_left_out(client, &root, &tree, &files, ".tar").await?);
        }
    }
    let rows = SampleRows::Archived(IndexedRows { directory: directory.clone(), selection }, files, ends);
    Ok(SampleTable { used, skipped, frozen: Some(directory), ..SampleTable::new(0, rows) })
}

/// The numbers of the named archives, or of all if none is named. Their rows must be one range of the index.
fn archive_numbers(RangeFiles { versions: archives, .. }: &RangeFiles, named: &[RemotePath]) -> Result<Vec<usize>> {
    if named.is_empty() {
        return Ok((0..archives.len()).collect());
    }
    let number = |path: &RemotePath| {
        let found = archives.binary_search_by(|(archive, _)| archive.bytes().cmp(path.bytes()));
        found.map_err(|_| no_samples(&format!("{ARCHIVE_RULE}, unlike {path}")))
    };
    let numbers: Vec<usize> = named.iter().map(number).collect::<Result<_>>()?;
    if numbers.windows(2).any(|pair| pair[0] + 1 != pair[1]) {
        let reason =
            "these archives do not follow each other by their paths: join several datasets with SampleSet::concat";
        return Err(Error::new(ErrorKind::Unsupported, reason));
    }
    Ok(numbers)
}

/// The first one below a directory that has no decompressed copy beside it. `archives` are sorted by name.
async fn compressed_archive(
    client: &Client,
    directory: &Arc<FrozenDirectory>,
    archives: &[RowGroup],
) -> Result<Option<Vec<u8>>> {
    let suffixes = Some(COMPRESSED_SUFFIXES.map(|suffix| suffix.trim_start_matches(".tar").to_owned()).into());
    let view = match directory.view(Selection { of: SelectionKind::Files, suffixes }).await? {
        Some(view) => view,
        None => IndexedRows { directory: directory.clone(), selection: ALL_FILES }.view().await?,
    };
    let lacks_copy = |name: &Vec<u8>| {
        let suffix = COMPRESSED_SUFFIXES.iter().find(|suffix| name.to_ascii_lowercase().ends_with(suffix.as_bytes()));
        let copy = suffix.map(|suffix| [&name[..name.len() - suffix.len()], b".tar"].concat());
        copy.is_some_and(|copy| archives.binary_search_by(|archive| archive.name.cmp(&copy)).is_err())
    };
    let mut positions = 0..view.totals().0;
    while !positions.is_empty() {
        let rows = view.rows(client, &Vec::from_iter(positions.by_ref().take(ROWS_AT_A_TIME))).await?;
        if let Some(name) = rows.into_iter().map(|row| row.name).find(lacks_copy) {
            return Ok(Some(name));
        }
    }
    Ok(None)
}
