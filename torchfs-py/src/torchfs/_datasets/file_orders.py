"""`FileLines`: the line of each sample of a listed dataset, for orders. A line exists only while it is sent."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

from torchfs._client.listing import spans
from torchfs._client.urls import is_url
from torchfs._datasets.listed_files import ListedFiles, concatenated
from torchfs.files import _below, _is_concatenated, _is_subset, _line, _listed_files
from torchfs.mount import Mount


@dataclass(repr=False)
class FileLines(Sequence[str]):
    """Stands for the result of `name_files`. A line is `prefix` + a name of `files`."""

    files: ListedFiles
    prefix: str
    # That of the listing, as long as the agent takes indices into it.
    digest: str | None = field(compare=False)

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: Any) -> Any:
        return self._lines(range(len(self))[index]) if isinstance(index, slice) else self._lines([index])[0]

    def lines(self, indices: Sequence[int]) -> Iterator[str]:
        return chain.from_iterable(self._lines(indices[span]) for span in spans(len(indices)))

    def extremes(self) -> list[str]:
        """The lines that come first and last in the listing. All others are below their common directory."""
        numbers = self.files.numbers
        ends = [numbers[0], numbers[-1]] if isinstance(numbers, range) else [min(numbers), max(numbers)]
        return [_line(self.prefix + name) for name in self.files.listing.names(ends)]

    def _lines(self, indices: Sequence[int]) -> list[str]:
        paths = [self.prefix + name for name in self.files.names(indices)]
        text = "".join(paths)
        return paths if text.isprintable() and "{" not in text and '"' not in text else list(map(_line, paths))


def file_lines(dataset: Any, mount: Mount) -> FileLines | None:
    """None unless all samples are listed, and are below `mount` without a link in between."""
    files = _files_of(dataset)
    if not files or is_url(files.prefix) != is_url(mount.point):
        return None
    if is_url(files.prefix):
        return FileLines(files, files.prefix[len(mount.point) :], files.listing.digest)
    root = os.path.realpath(files.prefix)
    below = _below(root, mount.point)
    if below is None:
        return None
    directories = {path[len(files.prefix) :].rpartition("/")[0] for path in files}
    if any(os.path.realpath(f"{root}/{each}") != f"{root}/{each}" for each in directories if each):
        return None
    return FileLines(files, os.path.join(below, ""), None)


def _files_of(dataset: Any) -> ListedFiles | None:
    if _is_subset(dataset):
        whole = _files_of(dataset.dataset)
        return None if whole is None else whole.subset(dataset.indices)
    if _is_concatenated(dataset):
        parts = [files for files in map(_files_of, dataset.datasets) if files is not None]
        return concatenated(parts) if parts and len(parts) == len(dataset.datasets) else None
    return _listed_files(dataset)
