"""The files from which an index of records is made: which ones an argument names, their versions, and reading their headers."""

from __future__ import annotations

import errno
import os
import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import nullcontext, suppress
from functools import cache, partial
from itertools import accumulate, chain

from torchfs._client.agent import Agent
from torchfs._client.pattern_walk import matching_entries
from torchfs._client.patterns import WILDCARD, expand_braces, has_braces, is_match, split_existing
from torchfs._client.tree_walk import TreeEntry, TreeWalk
from torchfs._datasets.indexed_files import (
    IndexedFile,
    add_checksums,
    current_version,
    file_version,
    listed_version,
    listed_versions,
    note_mounts,
    read_indexed,
    refuse_live_files,
)
from torchfs._datasets.left_out import FileChoice, decompressed_name, is_hidden, is_media
from torchfs._datasets.pattern_advice import choice_advice
from torchfs._datasets.splits import mixed_splits
from torchfs._datasets.table_logs import refuse_table
from torchfs.mount import PathLike
from torchfs.records import RecordIndex, absolute

Files = PathLike | Iterable[PathLike]

# Reading over a gap of this size costs as much as another request.
_GAP_BYTES_MAX = 32 << 10
_WINDOW_BYTES_MIN, _WINDOW_BYTES_MAX = 2 << 10, 4 << 20
_PIECES_AT_ONCE = 8


class FileRunsIndex(RecordIndex):
    """An index in which the records of each file follow each other."""

    def __init__(self, agent: Agent, files: list[tuple[str, IndexedFile]], counts: Iterable[int]) -> None:
        self._agent, self.files = agent, [file for file, _ in files]
        self._versions = {number: version for number, (_, version) in enumerate(files)}
        self._starts = [0, *accumulate(counts)]
        if files and not len(self):
            raise ValueError(f"the index has no records: its files have none, such as {self.files[0]}")

    def __len__(self) -> int:
        return self._starts[-1]

    def _locate(self, positions: Iterable[int]) -> list[tuple[int, int]]:
        """The file of each record, and the records before it there."""
        starts, places = self._starts, map(range(len(self)).__getitem__, positions)
        return [(number := bisect_right(starts, place) - 1, place - starts[number]) for place in places]

    def _layout(self) -> list[bytes]:
        return [repr(self._starts).encode()]


def pieces_of(agent: Agent, file: str, version: IndexedFile) -> Iterator[bytes]:
    """All its bytes. Several pieces are fetched at a time."""
    starts = range(0, version.size, _WINDOW_BYTES_MAX)
    for some in (starts[at : at + _PIECES_AT_ONCE] for at in range(0, len(starts), _PIECES_AT_ONCE)):
        yield from read_indexed(agent, [file] * len(some), [version] * len(some), some, [starts.step] * len(some))


def named_paths(agent: Agent, files: Files) -> list[str]:
    """The absolute paths and patterns of an argument. Braces stay if each alternative is a pattern.

    The agent then lists each directory once for all of them.
    """
    found = []
    for given in map(absolute, [files] if isinstance(files, (str, bytes, os.PathLike)) else files):
        found += [given] if has_braces(given) and _has_only_patterns(agent, given) else _alternatives(agent, given)
    return found


def _has_only_patterns(agent: Agent, pattern: str) -> bool:
    if exists(agent, pattern):
        return False
    directory, rest = split_existing(pattern, partial(exists, agent))
    alternatives = expand_braces(rest)
    are_plain = all(WILDCARD.search(each) and {"", ".", ".."}.isdisjoint(each.split("/")) for each in alternatives)
    return are_plain and not exists(agent, directory + alternatives[0])


def _alternatives(agent: Agent, pattern: str) -> list[str]:
    """Braces stand for a list, unless files have them in their names."""
    if not has_braces(pattern) or _names_files(agent, pattern):
        return [pattern]
    directory, rest = split_existing(pattern, partial(exists, agent))
    return [absolute(directory + each) for each in expand_braces(rest)]


def _names_files(agent: Agent, pattern: str) -> bool:
    try:
        return exists(agent, pattern) or bool(WILDCARD.search(pattern) and _matches(agent, [pattern]))
    except FileNotFoundError:
        return False


def indexed_files(agent: Agent, files: Files, choice: FileChoice) -> list[tuple[str, IndexedFile]]:
    """The path and version of each file. A directory stands for a choice of the files below it, a pattern for its matches."""
    return [file for _, its in indexed_groups(agent, files, choice) for file in its]


def indexed_groups(agent: Agent, files: Files, choice: FileChoice) -> list[tuple[str, list[tuple[str, IndexedFile]]]]:
    """Each path and each alternative of braces, with its part of `indexed_files`."""
    groups: list[list[tuple[str, IndexedFile]]] = []
    named: list[tuple[str, IndexedFile]] = []
    paths = [each for given in named_paths(agent, files) for each in _alternatives(agent, given)]
    matches = _matches(agent, (given for given in paths if WILDCARD.search(given) and not exists(agent, given)))
    listed = listed_versions(agent, [given for given in paths if given not in matches])
    for given in paths:
        if given in matches:
            groups.append(matches[given])
        elif (version := listed.get(given) or current_version(agent, given)) is None:
            groups.append(_below(agent, given, choice))
        else:
            groups.append([(given, version)])
            named.append((given, version))

    # A file that is named twice has one version.
    versions = dict(file for its in groups for file in its)
    refuse_live_files(agent, named)
    if not versions:
        raise ValueError("the index has no records, because its list of files is empty")
    add_checksums(list(versions.items()))
    note_mounts(versions)
    return [(given, [(path, versions[path]) for path, _ in its]) for given, its in zip(paths, groups)]


def sized_files(agent: Agent, files: Files, suffixes: tuple[str, ...]) -> list[tuple[str, int]]:
    """Deprecated: the paths and sizes of `indexed_files`."""
    return [(path, version.size) for path, version in indexed_files(agent, files, FileChoice(suffixes, is_explicit=True))]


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


def exists(agent: Agent, path: str) -> bool:
    try:
        current_version(agent, path)
    except OSError as error:
        # A pattern may be longer than a name.
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG):
            raise
        return False
    return True


def _below(agent: Agent, directory: str, choice: FileChoice) -> list[tuple[str, IndexedFile]]:
    walk = TreeWalk(agent, directory)
    chosen: list[TreeEntry] = []
    others: list[TreeEntry] = []
    for entry in walk.files():
        (chosen if choice.has_suffix(entry.path) else others).append(entry)
    if not chosen and (substitutes := choice.substitutes(agent, directory, (entry.path for entry in others))):
        chosen = [entry for entry in others if entry.path in substitutes]
        others = [entry for entry in others if entry.path not in substitutes]
    walk.refuse_dangling(choice.takes)
    shown = [entry for entry in chosen if not is_hidden(entry.path, choice.hidden)]
    if chosen and not shown:
        raise FileNotFoundError(errno.ENOENT, f"the directory has only hidden files, such as {chosen[0].path}", directory)
    if not chosen:
        reason = walk.why_empty(choice.suffixes)
        raise FileNotFoundError(errno.ENOENT, f"no file in the directory can be indexed: {reason}", directory)

    found = _with_versions(agent, walk, shown)
    sizes = {entry.path: version.size for entry, (_, version) in zip(shown, found)}
    if ".parquet" in choice.suffixes:
        refuse_table(directory, (entry.path for entry in others), partial(_readable_matches, agent))

    names = sorted(name for name in sizes if (plain := decompressed_name(name)) == name or plain not in sizes)
    advice = partial(choice_advice, directory, names, (entry.path for entry in chain(chosen, others)))
    if loss := choice.first_loss(agent, directory, sizes, _sizes(walk, (each for each in others if not is_media(each.path)))):
        name, reason = loss
        raise ValueError(
            f"the index of {directory} would leave out files such as {os.path.join(directory, name)}. {reason}. "
            f"If they are not samples, name your files with {advice()}"
        )
    if pair := mixed_splits(directory, names):
        raise ValueError(f"{directory} has several splits, such as {' beside '.join(pair)}. Choose your files with {advice()}")
    return found


def _readable_matches(agent: Agent, pattern: str) -> list[str]:
    directory, name = os.path.split(pattern)
    try:
        walk = TreeWalk(agent, directory)
        return [walk.path(entry.path) for entry in matching_entries(walk, [name])[0]]
    except PermissionError:
        return []


def _sizes(walk: TreeWalk, entries: Iterable[TreeEntry]) -> Iterator[tuple[str, int]]:
    for entry in entries:
        # A temporary file may be gone.
        with suppress(FileNotFoundError):
            yield entry.path, entry.attributes.size if entry.attributes else os.path.getsize(walk.path(entry.path))


def _matches(agent: Agent, patterns: Iterable[str]) -> dict[str, list[tuple[str, IndexedFile]]]:
    """The files that each pattern matches. Patterns with the same directory share one walk."""
    is_existing = cache(partial(exists, agent))
    by_directory: dict[str, dict[str, str]] = {}
    for pattern in patterns:
        directory, rest = split_existing(re.sub(r"/\*\*$", "/**/*", pattern), is_existing)
        by_directory.setdefault(directory, {})[pattern] = rest

    found = {}
    for directory, rests in by_directory.items():
        walk = TreeWalk(agent, absolute(directory))
        matches = dict(zip(rests, matching_entries(walk, list(rests.values()))))
        _refuse_unusable_matches(walk, rests.values())
        if missing := next((pattern for pattern, entries in matches.items() if not entries), None):
            reason = ", and only a name with @ matches a snapshot" if walk.snapshots else ""
            raise FileNotFoundError(errno.ENOENT, f"no file matches{reason}", missing)
        files = iter(_with_versions(agent, walk, [entry for entries in matches.values() for entry in entries]))
        found.update({pattern: [next(files) for _ in entries] for pattern, entries in matches.items()})
    return found


def _refuse_unusable_matches(walk: TreeWalk, patterns: Iterable[str]) -> None:
    last_names = {os.path.basename(pattern) for pattern in patterns}
    for path in walk.left_out:
        if not path.endswith("/") and any(is_match(each, os.path.basename(path)) for each in last_names):
            reason = "the pattern matches a special file or a link that leads to no file: repair it, or narrow the pattern"
            raise FileNotFoundError(errno.ENOENT, reason, walk.path(path))


def _with_versions(agent: Agent, walk: TreeWalk, entries: list[TreeEntry]) -> list[tuple[str, IndexedFile]]:
    paths = [walk.path(entry.path) for entry in entries]
    # The files must not be of two snapshots.
    with walk.snapshot.reading() if walk.snapshot else nullcontext():
        attributes = (entry.attributes for entry in entries)
        versions = [listed_version(its) if its else file_version(agent, path) for path, its in zip(paths, attributes)]
    walk.report({entry.path for entry in entries}.__contains__)
    return list(zip(paths, versions))
