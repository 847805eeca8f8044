//! Finds the [`RecordFiles`] that paths, directories and patterns stand for. An index spares a request for each file.

use super::invalid;
use super::left_out::{COMPRESSIONS, decompressed_name, refuse_left_out, suspect_files};
use super::live_links::LiveFiles;
use super::pattern_advice::choice_advice;
use super::ranges::LOOKUPS_AT_A_TIME;
use super::record_files::{IndexedRun, RecordFile, RecordFiles, RecordView};
use super::sample_set::SampleTable;
use super::splits::{mixed_splits, relative_names};
use super::trees::{ALL_FILES, ROWS_AT_A_TIME, has_plain_index, is_hidden, no_samples, open_tree};
use crate::client::{Client, FrozenDirectory};
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::{FileKey, InodeId};
use crate::namespace::glob::{PatternUse, unless_missing};
use crate::namespace::{NamePattern, has_source_syntax, plain};
use crate::policy::DataFile;
use crate::remote_path::RemotePath;
use crate::snapshot_index::{LINE_SUFFIXES, Selection, SelectionKind, is_of_macos};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use rustc_hash::FxHashMap;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use torchfs_protocol::meta::{FROZEN_VERSION, FileKind};

/// The ends of the names of compressed tar archives.
const COMPRESSED_SUFFIXES: [&str; 6] = [".tgz", ".tar.gz", ".tar.zst", ".tar.xz", ".tar.bz2", ".tar.lz4"];

/// What happens to the other files of a directory, if they look like a part of the data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OtherFiles {
    Refused,
    Ignored,
}

/// The directory of some files, if it is in a snapshot.
type FrozenRoot = Option<Arc<FrozenDirectory>>;

struct FileSearch<'a> {
    client: &'a Client,
    /// Those of the text files in a directory. `None` for archives.
    text_suffixes: Option<Vec<String>>,
    others: OtherFiles,
    found: RecordFiles,
    roots: BTreeMap<RemotePath, FrozenRoot>,
    /// What the indexes of these roots have.
    versions: BTreeMap<RemotePath, DataFile>,
    runs: FxHashMap<InodeId, IndexedRun>,
}

impl RecordFiles {
    /// The files of several paths, one after the other.
    pub async fn find(client: &Client, paths: Vec<&[u8]>, selection: Selection) -> Result<RecordFiles> {
        if matches!(selection.of, SelectionKind::Files | SelectionKind::Classes) {
            return Err(invalid("records are `members`, `samples` or `lines`"));
        }
        let paths = paths.into_iter().map(|path| RemotePath::new(&plain(path))).collect();
        let (files, _) = RecordFiles::search(client, paths, selection, OtherFiles::Refused).await?;
        Ok(files)
    }

    /// Also returns the root of a single path.
    pub(super) fn search(
        client: &Client,
        paths: Vec<RemotePath>,
        mut selection: Selection,
        others: OtherFiles,
    ) -> BoxFuture<'_, Result<(RecordFiles, FrozenRoot)>> {
        for suffix in selection.suffixes.iter_mut().flatten() {
            *suffix = suffix.to_lowercase();
        }
        let text_suffixes = (selection.of == SelectionKind::Lines)
            .then(|| selection.suffixes.take().unwrap_or_else(|| LINE_SUFFIXES.map(str::to_owned).into()));
        let found = RecordFiles { files: Vec::new(), skipped: Vec::new(), selection, views: Vec::new() };
        let search = FileSearch {
            client,
            text_suffixes,
            others,
            found,
            roots: BTreeMap::new(),
            versions: BTreeMap::new(),
            runs: FxHashMap::default(),
        };
        Box::pin(search.run(paths))
    }
}

impl FileSearch<'_> {
    async fn run(mut self, paths: Vec<RemotePath>) -> Result<(RecordFiles, FrozenRoot)> {
        let mut root = common_directory(&paths);
        if paths.len() > 1 {
            self.open_root(&root).await?;
        }
        for (path, file) in paths.iter().zip(self.look_up(&paths).await?) {
            let files = match file {
                Ok(Some(file)) => vec![file],
                Ok(None) => {
                    root = path.clone();
                    let files = match self.text_suffixes.clone() {
                        Some(suffixes) => Box::pin(self.texts_below(path, suffixes)).await?,
                        None => Box::pin(self.archives_below(path)).await?,
                    };
                    Box::pin(refuse_splits(self.client, path, &files)).await?;
                    if self.open_root(path).await?.is_some() {
                        live_files(&files).refuse_all()?;
                    }
                    files
                }
                Err(missing) => {
                    let matches = self.matches(path).await?.ok_or(missing)?;
                    root = common_directory(&matches);
                    let is_frozen = self.open_root(&root).await?.is_some();
                    let files = self.regular_files(&matches).await?;
                    if is_frozen {
                        live_files(&files).refuse_all()?;
                    }
                    files
                }
            };
            self.found.files.extend(files);
        }
        // The content decides about a file that is named alone.
        let is_named_alone = matches!(&self.found.files[..], [only] if paths.contains(&only.path));
        if self.text_suffixes.is_some() && !is_named_alone {
            remove_compressed(&mut self.found.files)?;
        }

        live_files(&self.found.files).refuse_linked(self.client).await?;

        let frozen = self.open_root(&root).await?;
        self.find_runs().await?;
        Ok((self.found, frozen))
    }

    /// Notes what the index of a directory has.
    async fn open_root(&mut self, root: &RemotePath) -> Result<FrozenRoot> {
        if let Some(known) = self.roots.get(root) {
            return Ok(known.clone());
        }
        let frozen = match self.client.open_frozen(root.bytes(), None).await {
            // A scope may have the files, and not their common directory.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => None,
            frozen => unless_missing(frozen)?.flatten(),
        };
        if let Some(directory) = &frozen
            && let Some(view) = directory.view(self.found.selection.clone()).await?
        {
            let mut first = 0;
            for group in view.groups() {
                let key = FileKey { ino: group.ino, version: FROZEN_VERSION };
                self.versions.insert(root.join(&group.name), DataFile { key, bytes: group.size });
                if let Some(count) = group.rows {
                    self.runs.entry(group.ino).or_insert(IndexedRun { view: self.found.views.len(), first, count });
                    first += count;
                }
            }
            self.found.views.push(RecordView {
                root: root.clone(),
                ino: directory.ino(),
                snapshot_id: directory.snapshot_id(),
                totals: view.totals(),
            });
        }
        self.roots.insert(root.clone(), frozen.clone());
        Ok(frozen)
    }

    fn has_view(&self, root: &RemotePath) -> bool {
        self.found.views.iter().any(|view| view.root == *root)
    }

    /// Gives each file its rows in an index. They may be in several snapshots, or have too many lines for one view.
    async fn find_runs(&mut self) -> Result<()> {
        let is_open = |file: &&RecordFile| {
            file.version.key.version == FROZEN_VERSION && !self.runs.contains_key(&file.version.key.ino)
        };
        let mut paths: Vec<RemotePath> =
            self.found.files.iter().filter(is_open).map(|file| file.path.clone()).collect();
        paths.sort();
        paths.dedup_by_key(|path| path.parent());
        let mut waiting = Vec::from_iter((!paths.is_empty()).then_some(&paths[..]));
        while let Some(some) = waiting.pop() {
            let root = common_directory(some);
            let may_have_index = self
                .open_root(&root)
                .await?
                .is_none_or(|it| self.text_suffixes.is_some() && matches!(it.summary(), Some(Ok(_))));
            if some.len() > 1 && may_have_index && !self.has_view(&root) {
                waiting.extend(some.chunks(some.len().div_ceil(2)));
            }
        }
        for file in &mut self.found.files {
            file.indexed = self.runs.get(&file.version.key.ino).copied();
        }
        Ok(())
    }

    /// `None` for a directory. An outage fails them all at once.
    async fn look_up(&self, paths: &[RemotePath]) -> Result<Vec<Result<Option<RecordFile>>>> {
        let find = |at: usize| {
            let path = paths[at].clone();
            async move {
                if let Some(&version) = self.versions.get(&path) {
                    return Ok(Ok(Some(RecordFile { path, version, mtime: None, indexed: None })));
                }
                Ok(match self.client.stat(&path).await {
                    Err(error) if error.kind().is_transient() => return Err(error),
                    Err(error) => Err(error),
                    Ok(attr) if attr.kind == FileKind::Directory => Ok(None),
                    Ok(attr) if attr.kind == FileKind::File => {
                        let version =
                            DataFile { key: FileKey { ino: attr.ino, version: attr.version }, bytes: attr.size };
                        Ok(Some(RecordFile { path, version, mtime: Some(attr.mtime), indexed: None }))
                    }
                    Ok(_) => Err(not_regular(&path)),
                })
            }
            .boxed()
        };
        stream::iter(0..paths.len()).map(find).buffered(LOOKUPS_AT_A_TIME).try_collect().boxed().await
    }

    async fn regular_files(&self, paths: &[RemotePath]) -> Result<Vec<RecordFile>> {
        let found = self.look_up(paths).await?;
        found.into_iter().zip(paths).map(|(file, path)| file?.ok_or_else(|| not_regular(path))).collect()
    }

    /// The archives below a directory, if its index has no link that may lead to others.
    async fn indexed_archives(&mut self, root: &RemotePath) -> Result<Option<(Arc<FrozenDirectory>, Vec<RemotePath>)>> {
        let Some(directory) = self.open_root(root).await? else { return Ok(None) };
        let view = directory.view(self.found.selection.clone()).await?.filter(|_| has_plain_index(&directory));
        Ok(view.map(|view| (directory, view.groups().iter().map(|group| root.join(&group.name)).collect())))
    }

    /// `None` if the path is no pattern.
    async fn matches(&mut self, pattern: &RemotePath) -> Result<Option<Vec<RemotePath>>> {
        let parent = pattern.parent();
        let name_start = parent.join(b"").bytes().len();
        let name = &pattern.bytes()[name_start..];
        // An index lacks the hidden files that macOS adds.
        if self.text_suffixes.is_none()
            && has_suffix(name, &[".tar"])
            && !name.starts_with(b".")
            && !has_source_syntax(name)
            && let Some((_, mut paths)) = self.indexed_archives(&parent).await?
        {
            let name = NamePattern::parse(name);
            paths.retain(|path| path.parent() == parent && name.matches(&path.bytes()[name_start..]));
            if !paths.is_empty() {
                return Ok(Some(paths));
            }
        }
        let matches = self.client.namespace().match_sources(pattern, PatternUse::Samples).await?;
        matches.map(|matches| matches.complete().context(|| pattern)).transpose()
    }

    async fn texts_below(&mut self, root: &RemotePath, mut suffixes: Vec<String>) -> Result<Vec<RecordFile>> {
        let similar = if suffixes.iter().any(|suffix| suffix == ".npy") { ".npy" } else { ".json" };
        let compressed = suffixes.iter().flat_map(|own| COMPRESSIONS.map(|end| format!("{own}{end}")));
        suffixes.extend(compressed.collect::<Vec<_>>());
        let selection = Selection { suffixes: Some(suffixes), ..ALL_FILES };
        let tree = open_tree(self.client, root.clone(), selection, |name| !is_hidden(name)).await?;
        let paths = self.paths_in(root, &tree, |name| !is_hidden(name)).await?;
        if paths.is_empty() {
            return Err(no_samples("its text files are hidden").context(root));
        }
        self.found.skipped.extend(tree.skipped);
        let frozen = self.open_root(root).await?;
        let mut files = self.regular_files(&paths).await?;
        remove_compressed(&mut files)?;
        if self.others == OtherFiles::Refused {
            let bytes = files.iter().map(|file| file.version.bytes).sum();
            let others = match frozen.filter(|directory| has_plain_index(directory)) {
                Some(directory) => suspect_files(directory, bytes, Some(similar)).await?,
                None => open_tree(self.client, root.clone(), ALL_FILES, |_| false).await?,
            };
            refuse_left_out(self.client, root, &others, &files, similar).await?;
        }
        Ok(files)
    }

    async fn archives_below(&mut self, root: &RemotePath) -> Result<Vec<RecordFile>> {
        let (tree, paths) = match self.indexed_archives(root).await? {
            Some((directory, paths)) => {
                let bytes: u64 = paths.iter().filter_map(|path| self.versions.get(path)).map(|file| file.bytes).sum();
                (suspect_files(directory, bytes, None).await?, paths)
            }
            None => {
                let is_archive = |name: &[u8]| has_suffix(name, &[".tar"]);
                let tree = open_tree(self.client, root.clone(), ALL_FILES, is_archive).await?;
                let paths = self.paths_in(root, &tree, is_archive).await?;
                (tree, paths)
            }
        };
        for path in self.paths_in(root, &tree, |name| has_suffix(name, &COMPRESSED_SUFFIXES)).await? {
            if paths.binary_search(&RemotePath::new(&decompressed_name(path.bytes()))).is_err() {
                let message = format!("{path} is compressed: store it decompressed with `torchfs unpack DIR NEWDIR`");
                return Err(Error::new(ErrorKind::Unsupported, message));
            }
        }
        if paths.is_empty() {
            return Err(no_samples("an archive is an uncompressed file whose name ends with .tar").context(root));
        }
        let files = self.regular_files(&paths).await?;
        refuse_left_out(self.client, root, &tree, &files, ".tar").await?;
        self.found.skipped.extend(tree.skipped);
        Ok(files)
    }

    /// The sorted paths of some files of a tree.
    async fn paths_in(
        &self,
        root: &RemotePath,
        tree: &SampleTable,
        is_chosen: fn(&[u8]) -> bool,
    ) -> Result<Vec<RemotePath>> {
        let mut paths = Vec::new();
        let mut rows = 0..tree.used.end as u32;
        while !rows.is_empty() {
            let some = tree.rows.describe(self.client, &Vec::from_iter(rows.by_ref().take(ROWS_AT_A_TIME))).await?;
            paths.extend(some.iter().filter(|row| is_chosen(&row.name)).map(|row| root.join(&row.name)));
            torchfs_protocol::blocking::yield_now().await;
        }
        paths.sort();
        Ok(paths)
    }
}

async fn refuse_splits(client: &Client, root: &RemotePath, files: &[RecordFile]) -> Result<()> {
    let names = relative_names(root, files);
    let Some((held_out, other)) = mixed_splits(root, &names) else { return Ok(()) };
    let advice = choice_advice(client, root, files).await?;
    Err(invalid(format!(
        "{root} has several splits, such as {held_out} beside {other}: choose your files with {advice}"
    )))
}

fn live_files(files: &[RecordFile]) -> LiveFiles {
    let mut live = LiveFiles::default();
    for file in files.iter().filter(|file| file.version.key.version != FROZEN_VERSION) {
        live.add(file.path.bytes());
    }
    live
}

/// Leaves out compressed files that have a decompressed copy among these, and refuses the others.
fn remove_compressed(files: &mut Vec<RecordFile>) -> Result<()> {
    let all: BTreeSet<&[u8]> = files.iter().map(|file| file.path.bytes()).collect();
    if let Some(path) =
        files.iter().map(|file| &file.path).find(|path| !all.contains(&decompressed_name(path.bytes())[..]))
    {
        let advice = "it is compressed, so store it decompressed with `torchfs unpack DIR NEWDIR`";
        return Err(invalid(advice).context(path));
    }
    files.retain(|file| decompressed_name(file.path.bytes()) == file.path.bytes());
    Ok(())
}

fn has_suffix(name: &[u8], suffixes: &[&str]) -> bool {
    let lower = name.to_ascii_lowercase();
    suffixes.iter().any(|suffix| lower.ends_with(suffix.as_bytes())) && !is_of_macos(name)
}

/// The lowest directory that has them all.
fn common_directory(paths: &[RemotePath]) -> RemotePath {
    let mut root = paths.first().map_or_else(|| RemotePath::new(b"/"), RemotePath::parent);
    while !paths.iter().all(|path| path.bytes().starts_with(root.join(b"").bytes())) {
        root = root.parent();
    }
    root
}

fn not_regular(path: &RemotePath) -> Error {
    invalid(format!("{path}: not a regular file"))
}
