//! [`Source`]: what the samples of a dataset are.

use super::record_files::RecordFiles;
use super::token_layout::TokenLayout;
use crate::AsPath;
use crate::client::{PathList, RecordRange};
use crate::remote_path::RemotePath;
use crate::snapshot_index::SelectionKind;
use std::fmt;
use std::sync::Arc;

/// What the samples of a dataset are, for [`Client::dataset`](crate::Client::dataset). A path may be in a snapshot, like
/// `/photos@v3/train`.
#[derive(Clone, Debug)]
#[must_use]
pub struct Source {
    pub(super) rows: SourceRows,
    pub(super) suffixes: Option<Vec<String>>,
    /// The row behind the last one of each sample. `None` if each has one.
    pub(super) ends: Option<Vec<usize>>,
    pub(super) progress: Option<ScanProgress>,
    pub(super) needs_identity: bool,
    pub(super) keeps_last: bool,
}

#[derive(Clone)]
pub(super) struct ScanProgress(pub Arc<dyn Fn(u64, u64) + Send + Sync>);

impl fmt::Debug for ScanProgress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("ScanProgress").finish_non_exhaustive()
    }
}

#[derive(Clone, Debug)]
pub(super) enum SourceRows {
    Below(RemotePath, SelectionKind),
    Records(RecordFiles),
    /// Without a layout: rows of `.npy` files.
    Arrays(RemotePath, Option<TokenLayout>),
    Paths(PathList),
    Ranges(PathList, Vec<RecordRange>),
}

impl Source {
    /// The files below a directory, sorted by the bytes of their paths. Symbolic links are followed. Snapshots below a live
    /// directory and unfinished uploads are left out, and so are the entries in [`SampleSet::skipped`](super::SampleSet::skipped).
    pub fn files<Form>(directory: impl AsPath<Form>) -> Source {
        Source::below(directory.path_bytes(), SelectionKind::Files)
    }

    /// As [`Source::files`], where each subdirectory is a [class](super::Sample::class). Samples and classes have the order
    /// of torchvision's `ImageFolder`. Files beside the subdirectories are no samples.
    pub fn classes<Form>(directory: impl AsPath<Form>) -> Source {
        Source::below(directory.path_bytes(), SelectionKind::Classes)
    }

    /// The files in an uncompressed `.tar` archive, or in all below a directory.
    /// A [pattern](crate::Client::glob) such as `train-{000..099}.tar` names archives with any suffix.
    ///
    /// The headers of each archive are read once, and its members stay in memory. An archive in the index of its snapshot
    /// needs neither. Equal names in an archive need [`Source::keep_last`]. After an archive has changed, its reads fail with `Stale`.
    pub fn tar_members<Form>(path: impl AsPath<Form>) -> Source {
        Source::below(path.path_bytes(), SelectionKind::Members)
    }

    /// As [`Source::tar_members`], but neighbours like `7.jpg` and `7.cls` are the [fields](super::Sample::field) of one sample.
    pub fn webdataset<Form>(path: impl AsPath<Form>) -> Source {
        Source::below(path.path_bytes(), SelectionKind::Samples)
    }

    /// The lines of a text file, or of the `.jsonl` and `.ndjson` files below a directory, without their line ends. Blank lines
    /// and byte order marks are left out, and so are hidden files. [`Sample::json`](super::Sample::json) decodes one.
    /// A [pattern](crate::Client::glob) names files with any suffix.
    ///
    /// Each file is read once to find them, which keeps 16 bytes for each. A file in the index of its snapshot needs neither.
    /// After a file has changed, its reads fail with `Stale`.
    pub fn lines<Form>(path: impl AsPath<Form>) -> Source {
        Source::below(path.path_bytes(), SelectionKind::Lines)
    }

    /// Sequences of tokens in a file, in the matches of a [pattern](crate::Client::glob), or in the `.bin` and `.npy` files
    /// below a directory. No sequence spans two files, so a shorter rest is left out.
    /// [`Sample::tokens`](super::Sample::tokens) decodes one. After a file has changed, its reads fail with `Stale`.
    pub fn tokens<Form>(path: impl AsPath<Form>, layout: TokenLayout) -> Source {
        Source::of(SourceRows::Arrays(RemotePath::new(path.path_bytes()), Some(layout)))
    }

    /// As [`Source::tokens`], for the rows of `.npy` files. A sample has the bytes of `numpy.load(file)[row]`, with their
    /// [`dtype`](super::Sample::dtype) and [`shape`](super::Sample::shape). Types with fields are not supported.
    pub fn npy_rows<Form>(path: impl AsPath<Form>) -> Source {
        Source::of(SourceRows::Arrays(RemotePath::new(path.path_bytes()), None))
    }

    /// Calls a function while files are scanned for lines or members, with the bytes so far and all bytes.
    pub fn on_progress(self, report: impl Fn(u64, u64) + Send + Sync + 'static) -> Source {
        Source { progress: Some(ScanProgress(Arc::new(report))), ..self }
    }

    /// These files, in this order. Each of their directories is listed.
    pub fn paths<Form>(paths: impl IntoIterator<Item: AsPath<Form>>) -> Source {
        Source::of(SourceRows::Paths(path_list(paths)))
    }

    /// As [`Source::paths`], where a sample has one or more files as its [parts](super::Sample::parts), such as an image and its mask.
    pub fn path_groups<Form>(samples: impl IntoIterator<Item: IntoIterator<Item: AsPath<Form>>>) -> Source {
        let (mut paths, mut ends) = (PathList::default(), Vec::new());
        for sample in samples {
            sample.into_iter().for_each(|path| paths.push(path.path_bytes()));
            ends.push(paths.len());
        }
        Source { ends: Some(ends), ..Source::of(SourceRows::Paths(paths)) }
    }

    /// Byte ranges of these files. They belong to the versions that the files have when the dataset is made: after a change,
    /// reads fail with `Stale`.
    pub fn ranges<Form>(
        paths: impl IntoIterator<Item: AsPath<Form>>,
        ranges: impl IntoIterator<Item = RecordRange>,
    ) -> Source {
        Source::of(SourceRows::Ranges(path_list(paths), ranges.into_iter().collect()))
    }

    /// As [`Source::ranges`], where a sample has one or more ranges as its [parts](super::Sample::parts).
    pub fn range_groups<Form>(
        paths: impl IntoIterator<Item: AsPath<Form>>,
        samples: impl IntoIterator<Item: IntoIterator<Item = RecordRange>>,
    ) -> Source {
        let (mut ranges, mut ends) = (Vec::new(), Vec::new());
        for sample in samples {
            ranges.extend(sample);
            ends.push(ranges.len());
        }
        Source { ends: Some(ends), ..Source::ranges(paths, ranges) }
    }

    /// Keeps the files or members whose names end with one of these, in upper or lower case. It also drops what macOS adds,
    /// such as `._cat.jpg` and the class `__MACOSX`. It does not apply to lists of paths or ranges, or to `webdataset`.
    pub fn suffixes(self, suffixes: impl IntoIterator<Item: AsRef<str>>) -> Source {
        Source { suffixes: Some(suffixes.into_iter().map(|suffix| suffix.as_ref().to_lowercase()).collect()), ..self }
    }

    /// For [`Source::tar_members`]: of equal names in an archive, the last counts, as after `tar --update`.
    pub fn keep_last(self) -> Source {
        Source { keeps_last: true, ..self }
    }

    fn below(path: &[u8], of: SelectionKind) -> Source {
        Source::of(SourceRows::Below(RemotePath::new(path), of))
    }

    fn of(rows: SourceRows) -> Source {
        Source { rows, suffixes: None, ends: None, progress: None, needs_identity: true, keeps_last: false }
    }
}

#[doc(hidden)]
impl Source {
    /// The records of files that are found already.
    pub fn records(files: RecordFiles) -> Source {
        Source::of(SourceRows::Records(files)).without_identity()
    }

    /// For the agent, whose peers have their own samplers.
    pub fn without_identity(self) -> Source {
        Source { needs_identity: false, ..self }
    }
}

fn path_list<Form>(paths: impl IntoIterator<Item: AsPath<Form>>) -> PathList {
    let mut list = PathList::default();
    paths.into_iter().for_each(|path| list.push(path.path_bytes()));
    list
}
