"""The files from which an index of records is made: which ones an argument names, their sizes, and reading their headers."""

from __future__ import annotations

import errno
import os
import re
import stat
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Union

from torchfs._agent import Agent, contents
from torchfs._urls import is_url, path_of
from torchfs.batches import read
from torchfs.mount import PathLike
from torchfs.records import absolute

Files = Union[PathLike, Iterable[PathLike]]

_WILDCARD = re.compile(r"[*?[]")

# Reading over a gap of this size costs as much as another request.
_GAP_BYTES_MAX = 32 << 10
_WINDOW_BYTES_MIN, _WINDOW_BYTES_MAX = 2 << 10, 4 << 20


def sized_files(agent: Agent, files: Files, suffixes: tuple[str, ...]) -> list[tuple[str, int]]:
    """The path and size of each file. A directory stands for the files below it with `suffixes`, a pattern for its matches."""
    found = []
    for given in map(absolute, [files] if isinstance(files, (str, bytes, os.PathLike)) else files):
        if _WILDCARD.search(given) and not _exists(agent, given):
            paths, absent = _matches(agent, given), "no file matches"
        elif (size := _size(agent, given)) is None:
            paths = [path for path in _below(agent, given) if path.lower().endswith(suffixes)]
            absent = f"no file in the directory ends with {' or '.join(suffixes)}"
        else:
            found.append((given, size))
            continue
        sized = [(path, size) for path in sorted(paths, key=os.fsencode) if (size := _size(agent, path)) is not None]
        if not sized:
            raise FileNotFoundError(errno.ENOENT, absent, given)
        found += sized
    return found


class HeaderReader:
    """A file for tarfile, which reads headers and seeks over contents. It reads ahead only while the gaps are small."""

    def __init__(self, agent: Agent, path: str) -> None:
        self._agent, self._path = agent, path
        self._position = self._last_end = self._window_start = 0
        self._window = b""

    def tell(self) -> int:
        return self._position

    def seek(self, position: int) -> None:
        self._position = position

    def read(self, length: int) -> bytes:
        start = self._position - self._window_start
        if start < 0 or start + length > len(self._window):
            is_near = self._position - self._last_end <= _GAP_BYTES_MAX
            ahead = min(2 * len(self._window), _WINDOW_BYTES_MAX) if is_near else 0
            wanted = max(length, ahead, _WINDOW_BYTES_MIN)
            (self._window,) = contents(read(self._agent, [self._path], [self._position], [wanted]))
            self._window_start, start = self._position, 0
        data = self._window[start : start + length]
        self._last_end = self._position = self._position + len(data)
        return data


def _size(agent: Agent, path: str) -> int | None:
    """None for a directory."""
    if is_url(path):
        attributes = agent.stat(path_of(path))
        return None if attributes["type"] == "directory" else attributes["size"]
    found = os.stat(path)
    return None if stat.S_ISDIR(found.st_mode) else found.st_size


def _exists(agent: Agent, path: str) -> bool:
    try:
        _size(agent, path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def _below(agent: Agent, directory: str) -> list[str]:
    if is_url(directory):
        return [os.path.join(directory, entry.path) for entry in agent.entries(path_of(directory), None)]
    return [os.path.join(parent, name) for parent, _, names in os.walk(directory, onerror=_raise) for name in names]


def _raise(error: OSError) -> None:
    raise error


def _matches(agent: Agent, pattern: str) -> list[str]:
    """The existing paths that match, as in a shell."""
    parent, name = pattern.rsplit("/", 1)
    found = []
    for directory in _matches(agent, parent) if _WILDCARD.search(parent) else [parent]:
        try:
            names = [each.path for each in agent.entries(path_of(directory))] if is_url(pattern) else os.listdir(directory or "/")
        except (FileNotFoundError, NotADirectoryError):
            continue
        found += [f"{directory}/{each}" for each in names if fnmatchcase(each, name) and (each[0] != "." or name[0] == ".")]
    return found
