"""The files from which an index of records is made: which ones an argument names, their versions, and reading their headers."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Union

from torchfs._client.agent import Agent
from torchfs._client.urls import is_url, path_of
from torchfs._datasets.file_formats import is_of_macos
from torchfs._datasets.indexed_files import (
    IndexedFile,
    add_checksums,
    current_version,
    file_version,
    listed_versions,
    note_mounts,
    read_indexed,
)
from torchfs.mount import PathLike
from torchfs.records import absolute

Files = Union[PathLike, Iterable[PathLike]]

_WILDCARD = re.compile(r"[*?[]")

# Reading over a gap of this size costs as much as another request.
_GAP_BYTES_MAX = 32 << 10
_WINDOW_BYTES_MIN, _WINDOW_BYTES_MAX = 2 << 10, 4 << 20


def indexed_files(agent: Agent, files: Files, suffixes: tuple[str, ...]) -> list[tuple[str, IndexedFile]]:
    """The path and version of each file. A directory stands for the files below it with `suffixes`, a pattern for its matches."""
    found = []
    for given in map(absolute, [files] if isinstance(files, (str, bytes, os.PathLike)) else files):
        if _WILDCARD.search(given) and not _exists(agent, given):
            paths, absent = _matches(agent, given), "no file matches"
        elif (version := current_version(agent, given)) is None:
            below = (path for path in _below(agent, given) if not is_of_macos(path[len(given) :]))
            paths = [path for path in below if path.lower().endswith(suffixes)]
            absent = f"no file in the directory ends with {' or '.join(suffixes)}"
        else:
            found.append((given, version))
            continue
        listed = listed_versions(agent, paths)
        paths.sort(key=os.fsencode)
        regular = [(path, version) for path in paths if (version := listed.get(path) or current_version(agent, path))]
        if not regular:
            raise FileNotFoundError(errno.ENOENT, absent, given)
        found += regular
    # A file that is named twice has one version.
    versions = dict(found)
    add_checksums(list(versions.items()))
    note_mounts(versions)
    return [(path, versions[path]) for path, _ in found]


def sized_files(agent: Agent, files: Files, suffixes: tuple[str, ...]) -> list[tuple[str, int]]:
    """Deprecated: the paths and sizes of `indexed_files`."""
    return [(path, version.size) for path, version in indexed_files(agent, files, suffixes)]


class HeaderReader:
    """Reads the headers of one version of a file. It reads ahead only while the gaps between them are small."""

    def __init__(self, agent: Agent, path: str, version: IndexedFile | None = None) -> None:
        self._agent, self._path, self._version = agent, path, version or file_version(agent, path)
        self._position = self._last_end = self._window_start = 0
        self._window = b""

    def tell(self) -> int:
        return self._position

    def seek(self, position: int) -> None:
        self._position = position

    def read(self, length: int) -> bytes:
        data = self.read_at(self._position, length)
        self._position += len(data)
        return data

    def read_at(self, offset: int, length: int) -> bytes:
        start = offset - self._window_start
        if start < 0 or start + length > len(self._window):
            is_near = offset - self._last_end <= _GAP_BYTES_MAX
            ahead = min(2 * len(self._window), _WINDOW_BYTES_MAX) if is_near else 0
            wanted = max(length, ahead, _WINDOW_BYTES_MIN)
            (self._window,) = read_indexed(self._agent, [self._path], [self._version], [offset], [wanted])
            self._window_start, start = offset, 0
        self._last_end = offset + length
        return self._window[start : start + length]


def _exists(agent: Agent, path: str) -> bool:
    try:
        current_version(agent, path)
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
