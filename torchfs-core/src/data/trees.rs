//! Finds the samples that are whole files. They are the same with an index and with a listing.

use super::files::{ListedRows, ListedScope};
use super::invalid;
use super::links::LinkedTree;
use super::rows::{IndexedRows, SampleRows};
use super::sample_set::SampleTable;
use crate::client::{Client, FrozenDirectory, PathList};
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::{TreeRoot, plain, shown};
use crate::remote_path::RemotePath;
use crate::snapshot_index::{RowGroup, Selection, SelectionKind, is_of_macos};
use std::collections::BTreeSet;
use std::sync::Arc;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::FileKind;
use torchfs_protocol::meta::publish::is_staging_name;
use torchfs_protocol::text::printable;

/// A dataset with fewer files gets their names at once. Its cache then knows whole epochs.
pub(super) const INDEXED_FILES_MIN: u32 = if cfg!(test) { 100 } else { 100_000 };

/// So does one of larger files, up to a number: they are prefetched to the disk, which needs a whole listing.
const INDEXED_MEAN_BYTES_MAX: u64 = 1 << 20;
const LISTED_FILES_MAX: u32 = 1 << 22;

pub(super) const ALL_FILES: Selection = Selection { of: SelectionKind::Files, suffixes: None };

pub(super) const ROWS_AT_A_TIME: usize = 1024;

/// Other names without a dot may be those of directories.
const DOCUMENTS: [&str; 9] =
    ["authors", "changelog", "citation", "copying", "licence", "license", "makefile", "notice", "readme"];

/// A link without a target is refused if it has the name of a sample, and `is_needed` accepts its relative path.
pub(super) async fn open_tree(
    client: &Client,
    root: RemotePath,
    selection: Selection,
    is_needed: fn(&[u8]) -> bool,
) -> Result<SampleTable> {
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
        for path in &tree.dangling {
            let name = &path.bytes()[root.join(b"").bytes().len()..];
            if would_be_sample(name, &selection, is_needed) {
                let reason =
                    "this link leads to no file, so samples would be missing: restore its target, or remove it";
                return Err(Error::new(ErrorKind::NotFound, reason).context(path));
            }
        }
        let names = tree.directories.iter().filter_map(|path| path.get(name_start - 1..));
        classes = names.filter(|name| !name.is_empty() && !name.contains(&b'/')).map(<[u8]>::to_vec).collect();
        rows = list_directories(client, tree.directories).await?;
        (rows.name_start, skipped) = (name_start, tree.skipped);
    } else if selection.of == SelectionKind::Classes {
        let (top, mut entries) = (TreeRoot::from(&client.stat(&root).await?), client.list(&root).await?);
        entries.retain(|entry| entry.attr.kind == FileKind::Directory && top.includes(entry));
        classes = entries.into_iter().map(|entry| entry.name.into()).collect();
    }
    // Nothing in a snapshot is unfinished.
    let is_unfinished: fn(&[u8]) -> bool = if frozen.is_some() { |_| false } else { is_staging_name };
    let table =
        blocking(move || select(rows, &selection, classes, is_unfinished).map_err(|error| error.context(root))).await?;
    Ok(SampleTable { skipped, frozen, ..table })
}

/// A name without a dot may have been a directory. But as in torchvision, a class is a directory that exists.
fn would_be_sample(path: &[u8], selection: &Selection, is_needed: fn(&[u8]) -> bool) -> bool {
    let is_chosen = has_chosen_suffix(path, selection) && is_needed(path);
    if selection.of == SelectionKind::Classes {
        return is_chosen && path.contains(&b'/');
    }
    let name = path.rsplit(|&byte| byte == b'/').next().unwrap_or_default();
    let is_document = DOCUMENTS.iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()));
    is_chosen || (!name.contains(&b'.') && !is_document && !is_hidden(path))
}

/// Jupyter keeps copies in `.ipynb_checkpoints`.
pub(super) fn is_hidden(path: &[u8]) -> bool {
    path.split(|&byte| byte == b'/').any(|name| name.starts_with(b"."))
}

fn has_chosen_suffix(path: &[u8], selection: &Selection) -> bool {
    selection.suffixes.as_ref().is_none_or(|suffixes| {
        let text = String::from_utf8_lossy(path).to_lowercase();
        suffixes.iter().any(|suffix| text.ends_with(suffix)) && !is_of_macos(path)
    })
}

/// `None` unless the files are so many that they should stay in the index.
async fn open_indexed(directory: &Arc<FrozenDirectory>, selection: &Selection) -> Result<Option<SampleTable>> {
    let Some(view) = directory.view(selection.clone()).await?.filter(|_| has_plain_index(directory)) else {
        return Ok(None);
    };
    let (count, bytes) = view.totals();
    if !stays_in_index(count, bytes) {
        return Ok(None);
    }
    let mut groups = view.groups().to_vec();
    groups.retain(|group| is_class(&group.name, selection));
    let classes = groups.iter().map(|group| String::from_utf8_lossy(&group.name).into()).collect();
    let rows = SampleRows::Indexed(IndexedRows { directory: directory.clone(), selection: selection.clone() });
    Ok(Some(SampleTable { classes, class_ends: ends_of(&groups), ..SampleTable::new(count as usize, rows) }))
}

/// Whether it has an index, and no link that may lead to further files.
pub(super) fn has_plain_index(directory: &FrozenDirectory) -> bool {
    matches!(directory.summary(), Some(Ok(summary)) if summary.links + summary.special_files == 0)
}

/// Whether a dataset of so many files and bytes is read by its index, without a listing.
pub fn stays_in_index(count: u32, bytes: u64) -> bool {
    count >= INDEXED_FILES_MIN && (bytes <= u64::from(count) * INDEXED_MEAN_BYTES_MAX || count > LISTED_FILES_MAX)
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
    let is_chosen =
        |path: &[u8]| !path.split(|&byte| byte == b'/').any(is_unfinished) && has_chosen_suffix(path, selection);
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

pub(super) fn no_samples(reason: &str) -> Error {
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

pub(super) async fn open_paths(client: &Client, paths: PathList) -> Result<SampleTable> {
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
