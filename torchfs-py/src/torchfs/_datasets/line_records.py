"""Indexes of the lines of text files. Those of each file come from the index of its snapshot, or from one scan."""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from itertools import accumulate
from typing import Any, NamedTuple

from torchfs._client.agent import Agent, agent_for
from torchfs._client.frozen import StaleFileError
from torchfs._client.indexes import FrozenDirectory, IndexedListing
from torchfs._client.urls import path_of
from torchfs._datasets.indexed_files import IndexedFile
from torchfs._datasets.left_out import COMPRESSIONS, FileChoice, unpack_advice
from torchfs._datasets.line_scan import ScannedLines, ScanProgress, scan_lines
from torchfs._datasets.record_files import FileRunsIndex, Files, indexed_files, pieces_of
from torchfs.files import Suffixes, lower_suffixes
from torchfs.notices import warn
from torchfs.records import Range

_JSON_SUFFIXES = (".jsonl", ".ndjson")
_TEXT_SUFFIXES = (".txt", *_JSON_SUFFIXES)

# So many files of one line are examined for an array, each with so many bytes.
_ARRAY_PROBES = 64
_ARRAY_PROBE_BYTES = 64


class _IndexedLines(NamedTuple):
    listing: IndexedListing
    rows: range


class _LineIndex(FileRunsIndex):
    def __init__(self, agent: Agent, files: list[tuple[str, IndexedFile]]) -> None:
        known: dict[str, _IndexedLines | ScannedLines] = {**_in_indexes(agent, files)}
        self._is_indexed = bool(known)
        others = {file: version for file, version in files if file not in known}
        ids = {each.listing.directory.snapshot_id for each in known.values() if isinstance(each, _IndexedLines)}
        self._snapshot_id = ids.pop() if len(ids) == 1 and not others else None
        with closing(ScanProgress(sum(version.size for version in others.values()))) as progress:
            for file, version in others.items():
                known[file] = scan_lines(file, map(progress.add, pieces_of(agent, file, version)))
        self._lines = [known[file] for file, _ in files]
        counts = (len(each.rows if isinstance(each, _IndexedLines) else each.offsets) for each in self._lines)
        super().__init__(agent, files, counts)

    def _ranges(self, positions: Iterable[int]) -> list[Range]:
        places = self._locate(positions)
        ranges: list[Range] = [(0, 0, 0)] * len(places)
        asked: dict[int, tuple[IndexedListing, list[int], list[int]]] = {}
        for at, (number, row) in enumerate(places):
            if isinstance(lines := self._lines[number], ScannedLines):
                ranges[at] = number, lines.offsets[row], lines.lengths[row]
            else:
                _, targets, rows = asked.setdefault(id(lines.listing), (lines.listing, [], []))
                targets.append(at)
                rows.append(lines.rows[row])
        for listing, targets, rows in asked.values():
            found = listing.rows(rows)
            for at, offset, length, name in zip(targets, found.offsets, found.sizes, found.text.split(b"\0")):
                number = places[at][0]
                if not name.startswith(b"%d:" % self._versions[number].inode):
                    reason = "the snapshot has another index now, so make the dataset again"
                    raise StaleFileError(errno.ESTALE, reason, self.files[number])
                ranges[at] = number, offset, length
        return ranges

    def _samples(self, positions: Sequence[int]) -> list[Any]:
        samples, ranges = [], self._ranges(positions)
        for position, (number, _, _), content in zip(positions, ranges, self._read(ranges)):
            try:
                samples.append(self._decode(number, content))
            except UnicodeDecodeError as error:
                raise ValueError(f"{self._name(position)} is no UTF-8: {error.reason} at byte {error.start + 1}") from None
            except (ValueError, RecursionError) as error:
                reason = f"{error.msg} (column {error.colno})" if isinstance(error, json.JSONDecodeError) else error
                advice = ". Each line must have a whole value, as from `jq -c '.[]'`" if content in (b"[", b"{") else ""
                raise ValueError(f"{self._name(position)} is no JSON: {reason}{advice}") from None
        return samples

    def _decode(self, number: int, content: bytes) -> Any:
        return content.decode()

    def _name(self, position: int) -> str:
        ((number, row),) = self._locate([position])
        if isinstance(lines := self._lines[number], ScannedLines):
            return f"line {lines.numbers[row]} of {self.files[number]}"
        return f"line {lines.listing.names([lines.rows[row]])[0].partition(':')[2]} of {self.files[number]}"


class _JsonIndex(_LineIndex):
    def __init__(self, agent: Agent, files: list[tuple[str, IndexedFile]]) -> None:
        super().__init__(agent, files)
        lone = [start for start, end in zip(self._starts, self._starts[1:]) if end - start == 1][:_ARRAY_PROBES]
        ranges = [(number, offset, min(length, _ARRAY_PROBE_BYTES)) for number, offset, length in self._ranges(lone)]
        for (number, _, _), start in zip(ranges, self._read(ranges)):
            if start.lstrip().startswith(b"["):
                warn(f"{self.files[number]} is one JSON array, and so one sample: `jq -c '.[]'` gives each element a line")
                break

    def _decode(self, number: int, content: bytes) -> Any:
        return json.loads(content.decode())


def jsonl_records(files: Files, *, suffixes: Suffixes = _JSON_SUFFIXES, meta: str | None = None) -> FileRunsIndex:
    """The lines of uncompressed JSON Lines files. A sample is the value of one, such as a dict. Blank lines are left out.

    Each file is read once to find them. URLs in a snapshot with an index need no scan, and no memory for each line.
    A line that is no JSON raises ValueError when it is read, with its file and number.

    files: a file, a directory, a pattern such as `train-*.json`, or a list of these.
    suffixes: selects the files of a directory. By default, it warns if others look like a part of the data.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    return _JsonIndex(agent := agent_for(meta), _text_files(agent, files, suffixes))


def line_records(files: Files, *, suffixes: Suffixes = _TEXT_SUFFIXES, meta: str | None = None) -> FileRunsIndex:
    """Like `jsonl_records`, for any text in UTF-8. A sample is a `str` without its line end."""
    return _LineIndex(agent := agent_for(meta), _text_files(agent, files, suffixes))


def _text_files(agent: Agent, files: Files, suffixes: Suffixes) -> list[tuple[str, IndexedFile]]:
    """A compressed file needs a decompressed copy beside it. Otherwise its samples would be missing."""
    own = lower_suffixes(suffixes)
    compressed = tuple(each + end for each in own for end in COMPRESSIONS)
    is_explicit = own not in (_JSON_SUFFIXES, _TEXT_SUFFIXES)
    try:
        found = indexed_files(agent, files, FileChoice(own, compressed, hidden=".", similar=(".json",), is_explicit=is_explicit))
    except FileNotFoundError as error:
        if "some have" in str(error.strerror):
            advice = f"suffixes= chooses others. If the data is compressed, {unpack_advice(error.filename)}"
            error.strerror = f"{error.strerror}. {advice}"
        raise
    plain = [each for each in found if not each[0].lower().endswith(COMPRESSIONS)]
    names = {file for file, _ in plain}
    for file, _ in found:
        if file not in names and file.rpartition(".")[0] not in names:
            top = os.path.commonprefix([path for path, _ in found]).rpartition("/")[0]
            raise ValueError(f"{file} is compressed, so no line can be read by itself: {unpack_advice(f'{top}/')}")
    return plain


def _in_indexes(agent: Agent, files: list[tuple[str, IndexedFile]]) -> dict[str, _IndexedLines]:
    frozen = {file: version for file, version in files if version.is_frozen}
    if not frozen or not agent.can("lines"):
        return {}
    by_inode = dict(_indexed_below(agent, sorted({os.path.dirname(path_of(file)) for file in frozen})))
    return {file: by_inode[version.inode] for file, version in frozen.items() if version.inode in by_inode}


def _indexed_below(agent: Agent, directories: list[str]) -> Iterator[tuple[int, _IndexedLines]]:
    top = FrozenDirectory.open(agent, os.path.commonpath(directories))
    if top and (found := top.select("lines", None)):
        listing, groups = found
        for group, end in zip(groups, accumulate(group.rows or 0 for group in groups)):
            yield group.inode, _IndexedLines(listing, range(end - (group.rows or 0), end))
    elif len(directories) > 1 and (top is None or top.has_index):
        # They are in several snapshots, or have too many lines together.
        for half in directories[: len(directories) // 2], directories[len(directories) // 2 :]:
            yield from _indexed_below(agent, half)
