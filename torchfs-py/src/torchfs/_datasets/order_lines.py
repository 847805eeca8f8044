"""Paths as the lines of an order. With `FileLines`, a line exists only while it is sent."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import chain
from typing import Any

from torchfs._client.listing import spans
from torchfs._client.urls import is_url, path_of
from torchfs._datasets.listed_files import ListedFiles
from torchfs.mount import Mount
from torchfs.records import RECORD_BYTES_MAX, Range

# A line that begins with one of these is JSON.
_MARKS = ("{", "[", '"')


@dataclass(repr=False)
class FileLines(Sequence[str]):
    """Stands for the result of `path_lines`. A line is `prefix` + a name of `files`."""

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
        return paths if text.isprintable() and not any(mark in text for mark in _MARKS) else list(map(_line, paths))


def file_lines(files: ListedFiles | None, mount: Mount) -> FileLines | None:
    """None unless all samples are listed, and are below `mount` without a link in between."""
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


def path_lines(paths: Iterable[str], mount: Mount) -> list[str | None]:
    """The line for each path, or None for those outside of `mount`."""
    return [None if path is None else _line(path) for path in relative_paths(paths, mount.point)]


def relative_paths(paths: Iterable[str], point: str) -> Iterator[str | None]:
    """Each path from the root of a mount or an agent, or None if it is outside."""
    return (path_of(path)[1:] if is_url(path) else None for path in paths) if is_url(point) else _relative(paths, point)


def range_lines(files: Sequence[str], ranges: Iterable[Range]) -> Iterator[str]:
    """The lines of an order with ranges. The longest range stands for a whole file."""
    quoted = cache(lambda number: json.dumps(_as_utf8(files[number])))
    for number, offset, length in ranges:
        yield quoted(number) if (offset, length) == (0, RECORD_BYTES_MAX) else f"[{quoted(number)},{offset},{length}]"


def _relative(paths: Iterable[str], point: str) -> Iterator[str | None]:
    """Each directory is resolved only once, since there are far fewer than files."""
    folders: dict[str, str | None] = {}
    for path in paths:
        folder, name = os.path.split(path)
        if folder not in folders:
            folders[folder] = None if is_url(path) else _below(os.path.realpath(folder), point)
        below = folders[folder]
        yield None if below is None else os.path.join(below, name)


def _below(path: str, point: str) -> str | None:
    """`path` relative to the directory `point`: "" for `point` itself, None if it is not below."""
    if path == point:
        return ""
    prefix = os.path.join(point, "")
    return path[len(prefix) :] if path.startswith(prefix) else None


def _line(path: str) -> str:
    """A path as an entry of an order."""
    path = _as_utf8(path)
    return json.dumps(path) if "\n" in path or path[:1] in _MARKS or path[-1:] == "\r" else path


def _as_utf8(path: str) -> str:
    """Names that are not UTF-8 cannot be announced: the mount counts them as unknown."""
    try:
        path.encode()
    except UnicodeEncodeError:
        return os.fsencode(path).decode("utf-8", "replace")
    return path
