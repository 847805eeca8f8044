"""Datasets of files: `file_dataset`, and the paths of the samples of other datasets."""

import errno
import os
from functools import cached_property
from io import FileIO
from typing import Any, Callable, Iterable, List, Optional, Sequence, Tuple, Union

from torchfs._client.agent import Agent, agent_for, contents
from torchfs._client.frozen import reading
from torchfs._client.tree_walk import TreeWalk
from torchfs._client.urls import is_url, refuse_other_url, url_of
from torchfs._datasets.batches import read
from torchfs._datasets.column_views import is_arrow_dataset
from torchfs._datasets.file_formats import is_of_macos
from torchfs._datasets.inspection import Inspection, inspect_dataset
from torchfs._datasets.listed_files import ListedFiles, ListsFiles
from torchfs._datasets.order_lines import path_lines
from torchfs._datasets.split_directories import refuse_split_directories
from torchfs.mount import Mount, PathLike, find_mount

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
            indexed = walk.frozen.select_large("files", wanted) if walk.frozen else None
            found = indexed[0] if indexed else walk.listing()
        self._snapshot_roots = walk.snapshot_roots()

        def is_sample(path: str) -> bool:
            return path.lower().endswith(wanted) and not is_of_macos(path)

        walk.refuse_dangling(is_sample)
        walk.report(is_sample)
        files = ListedFiles(os.path.join(self.root, ""), found, range(len(found)))
        files = files if indexed else files.with_suffixes(wanted)
        if not files:
            raise FileNotFoundError(errno.ENOENT, f"the dataset has no samples: {walk.why_empty(wanted)}", self.root)
        refuse_split_directories(files)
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
    return path_lines(inspect_dataset(dataset, Inspection.EVALUATED).paths(), mount)


def first_path(dataset: Any) -> Optional[str]:
    """A path on the mount of a dataset; None if the dataset is empty."""
    return inspect_dataset(dataset, Inspection.EVALUATED).first_path()


def agent_of(dataset: Any) -> Optional[Agent]:
    """The agent through which a dataset of this package reads."""
    return inspect_dataset(dataset, Inspection.EVALUATED).first_agent()


def paths_of(dataset: Any) -> Iterable[str]:
    """The path of each sample.

    Supports lists of paths, datasets with `paths`, torchvision datasets (`samples` or `imgs`), folders of media files from
    the library `datasets`, and Subset and ConcatDataset of these. Raises TypeError for other datasets.
    """
    paths = inspect_dataset(dataset, Inspection.EVALUATED).paths()
    return list(paths) if is_arrow_dataset(dataset) else paths
