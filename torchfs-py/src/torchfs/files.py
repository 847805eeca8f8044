"""Datasets of files: `file_dataset`, and the paths of the samples of other datasets."""

import json
import os
from functools import cached_property
from io import FileIO
from itertools import chain
from typing import Any, Callable, Dict, Iterable, Iterator, List, Optional, Sequence, Tuple, Union

from torchfs._client.agent import Agent, agent_for, contents
from torchfs._client.frozen import reading
from torchfs._client.tree_walk import TreeWalk
from torchfs._client.urls import is_url, path_of, refuse_other_url, url_of
from torchfs._datasets.batches import ReadsBatches, read
from torchfs._datasets.listed_files import ListedFiles, ListsFiles
from torchfs.mount import Mount, PathLike, find_mount
from torchfs.notices import warn

Transform = Callable[[bytes, str], Any]
Suffixes = Union[str, Iterable[str]]


def listing(root: PathLike) -> List[str]:
    """The regular files below `root`, relative to it, in the order of the bytes of their paths.

    Symbolic links are neither listed nor followed, and snapshots below `root` are left out. If an order consists of indices,
    they refer to this listing.
    """
    found = TreeWalk(agent_for(), url_of(root) if is_url(root) else os.fsdecode(root), follows_links=False).listing()
    return found.names(range(len(found)))


def lower_suffixes(suffixes: Suffixes) -> Tuple[str, ...]:
    return tuple(suffix.lower() for suffix in ((suffixes,) if isinstance(suffixes, str) else suffixes))


class FileDataset(ListsFiles):
    """A map-style dataset whose samples are whole files. Created by `file_dataset`."""

    _LISTS = ("paths",)
    # Only for a URL.
    _agent: Optional[Agent] = None

    def __init__(self, root: PathLike, transform: Optional[Transform], suffixes: Suffixes, *, meta: Optional[str] = None) -> None:
        self.transform = transform
        if is_url(root):
            self.root, self._agent = url_of(root), agent_for(meta)
        else:
            refuse_other_url(root)
            self.root = os.path.abspath(root)
            # Raises if the process of the mount was killed. A directory outside of a mount is fine.
            find_mount(self.root)
        walk = TreeWalk(agent_for(meta), self.root, binds=True)
        self._snapshot_roots, wanted = walk.snapshot_roots(), lower_suffixes(suffixes)
        with reading(self._snapshot_roots, walk.is_bound):
            indexed = walk.indexed("files", wanted)
            found = indexed[0] if indexed else walk.listing()
        self._snapshot_roots = walk.snapshot_roots()
        walk.report()
        files = ListedFiles(os.path.join(self.root, ""), found, range(len(found)))
        files = files if indexed else files.with_suffixes(wanted)
        if not files:
            warn(f"the dataset of {self.root} has no samples: {walk.why_empty(wanted)}")
        if type(self).paths is FileDataset.paths:
            self._listed = files
        else:
            self.paths = files.all_paths()

    @cached_property
    def paths(self) -> List[str]:
        """The path of each sample. The list is made at its first use, and changing it changes the dataset."""
        return self._listed.all_paths()

    def __len__(self) -> int:
        files = self._files
        return len(self.paths if files is None else files)

    def __getitem__(self, index: int) -> Any:
        if self._agent is not None:
            return self._samples_at_once([index])[0]
        files = self._files
        path = (self.paths if files is None else files)[index]
        with self._reading(), open(path, "rb", buffering=0) as file:
            content = _read(file, path)
        return content if self.transform is None else self.transform(content, path)

    def _samples_at_once(self, indices: Sequence[int]) -> List[Any]:
        if self._agent is None:
            return [FileDataset.__getitem__(self, index) for index in indices]
        files, transform = self._files, self.transform
        if files is None:
            paths: Iterable[str] = [self.paths[index] for index in indices]
            with self._reading():
                found = contents(read(self._agent, paths))
        else:
            with self._reading_listed(files):
                found, paths = files.read(self._agent, indices, with_paths=transform is not None)
        return found if transform is None else [transform(content, path) for content, path in zip(found, paths)]


def _read(file: FileIO, path: str) -> bytes:
    try:
        return file.readall()
    except OSError as error:
        raise OSError(error.errno, error.strerror, path) from error


def file_dataset(
    path: PathLike, transform: Optional[Transform] = None, *, suffixes: Optional[Suffixes] = None, meta: Optional[str] = None
) -> FileDataset:
    """The files below `path` as a map-style dataset, in the order of the bytes of their paths.

    A sample is the content of a file, or `transform(content, path)`. `suffixes` (one or several) selects files by the end of
    their names, in upper or lower case. Raises OSError (ENOTCONN) if the process of the mount was killed.
    What macOS has added is left out: `._*`, `.DS_Store` and `__MACOSX`. So are snapshots below `path`.
    Symbolic links are followed. If `path` is in a snapshot, reading raises OSError (ESTALE) once it leads to another one.

    With a URL such as `torchfs:///images`, no mount is needed, and a batch is read in one request. `meta` then names the
    metadata nodes of the cluster, as for `--meta`.
    """
    return FileDataset(path, transform, "" if suffixes is None else suffixes, meta=meta)


def name_files(dataset: Any, mount: Mount) -> List[Optional[str]]:
    """The line of an order for each sample, or None for samples outside of `mount`. `paths_of` lists the supported datasets.

    The lines are paths, not indices: indices would refer to the listing of the mount, which may contain new files.
    """
    if is_url(mount.point):
        return [_line(path_of(path)[1:]) if is_url(path) else None for path in paths_of(dataset)]
    return list(_relative(paths_of(dataset), mount.point))


def first_path(dataset: Any) -> Optional[str]:
    """A path on the mount of a dataset; None if the dataset is empty."""
    if isinstance(dataset, FileDataset):
        return dataset.root
    if _is_subset(dataset):
        return first_path(dataset.dataset)
    if listed := _listed_files(dataset):
        return listed[0]
    return next((path for path in paths_of(dataset) if path != os.devnull), None)


def agent_of(dataset: Any) -> Optional[Agent]:
    """The agent through which a dataset of this package reads."""
    if _is_subset(dataset):
        return agent_of(dataset.dataset)
    if _is_concatenated(dataset):
        return next(filter(None, map(agent_of, dataset.datasets)), None)
    return getattr(dataset, "_agent", None) if isinstance(dataset, ReadsBatches) else None


def paths_of(dataset: Any) -> Iterable[str]:
    """The path of each sample.

    Supports lists of paths, datasets with `paths`, torchvision datasets (`samples` or `imgs`), folders of media files from
    the library `datasets`, and Subset and ConcatDataset of these. Raises TypeError for other datasets.
    """
    if _is_subset(dataset):
        whole = paths_of(dataset.dataset)
        if isinstance(whole, ListedFiles):
            return whole.subset(dataset.indices)
        whole = list(whole)
        return (whole[index] for index in dataset.indices)
    if _is_concatenated(dataset):
        return chain.from_iterable(map(paths_of, dataset.datasets))
    if any(kind.__module__ == "datasets.arrow_dataset" for kind in type(dataset).__mro__):
        return _media_paths(dataset)
    if (listed := _listed_files(dataset)) is not None:
        return listed
    attributes = (getattr(dataset, name, None) for name in ("paths", "samples", "imgs"))
    found: Any = next((each for each in (dataset, *attributes) if isinstance(each, (list, tuple))), None)
    if found is None:
        remedy = "pass them as paths=, such as `torchfs.announce(loader, paths=lambda index: ...)`"
        raise TypeError(f"{type(dataset).__name__} does not tell the paths of its samples: {remedy}")
    return map(_path, found)


def _listed_files(dataset: Any) -> Optional[ListedFiles]:
    """The paths of a dataset of this package, unless a list has them. A subclass of ImageFolder may have added `paths`."""
    if not isinstance(dataset, ListsFiles) or (not isinstance(dataset, FileDataset) and hasattr(dataset, "paths")):
        return None
    return dataset._files


def _media_paths(dataset: Any) -> List[str]:
    """The paths in the first column of images, audio or other media of a `datasets.Dataset`. Nothing is decoded."""
    shown = dataset.format
    for name, feature in dataset.features.items():
        is_media = hasattr(feature, "decode_example") and hasattr(feature, "embed_storage")
        if not is_media or not (name in shown["columns"] or shown["output_all_columns"]):
            continue
        content, path = dataset.data.column(name).flatten()
        # A row with content, or without a value, opens no file. /dev/null is outside of every mount.
        paths = [each if each and absent else os.devnull for each, absent in zip(path.to_pylist(), content.is_null().to_pylist())]
        if not paths or any(each != os.devnull for each in paths):
            # shuffle, select and filter keep the table, and note its rows here.
            rows = dataset._indices
            return paths if rows is None else [paths[row] for row in rows.column(0).to_pylist()]
    raise TypeError("the dataset has no column of media files: pass the paths as paths=, or read shards with streaming=True")


def _path(sample: Any) -> str:
    """The path of a sample: the sample itself or its first element."""
    path = sample[0] if isinstance(sample, tuple) and sample else sample
    if not isinstance(path, (str, bytes, os.PathLike)):
        raise TypeError(f"a sample is identified by {type(path).__name__}, not by a path: pass the paths as paths=")
    return os.fsdecode(path)


def _is_subset(dataset: Any) -> bool:
    """Whether `dataset` is a torch.utils.data.Subset or has the same attributes."""
    return hasattr(dataset, "dataset") and hasattr(dataset, "indices")


def _is_concatenated(dataset: Any) -> bool:
    """Whether `dataset` is a torch.utils.data.ConcatDataset or has the same attributes."""
    return hasattr(dataset, "datasets") and hasattr(dataset, "cumulative_sizes")


def _relative(paths: Iterable[str], point: str) -> Iterator[Optional[str]]:
    """Converts paths to lines of an order. Each directory is resolved only once, since there are far fewer than files."""
    folders: Dict[str, Optional[str]] = {}
    for path in paths:
        folder, name = os.path.split(path)
        if folder not in folders:
            folders[folder] = None if is_url(path) else _below(os.path.realpath(folder), point)
        below = folders[folder]
        yield None if below is None else _line(os.path.join(below, name))


def _below(path: str, point: str) -> Optional[str]:
    """`path` relative to the directory `point`: "" for `point` itself, None if it is not below."""
    if path == point:
        return ""
    prefix = os.path.join(point, "")
    return path[len(prefix) :] if path.startswith(prefix) else None


def _line(path: str) -> str:
    """A path as an entry of an order. Names that are not UTF-8 cannot be announced: the mount counts them as unknown."""
    if not _is_utf8(path):
        path = os.fsencode(path).decode("utf-8", "replace")
    return json.dumps(path) if "\n" in path or path[:1] in ("{", '"') or path[-1:] == "\r" else path


def _is_utf8(path: str) -> bool:
    try:
        path.encode()
    except UnicodeEncodeError:
        return False
    return True
