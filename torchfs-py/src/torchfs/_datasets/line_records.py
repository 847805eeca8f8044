"""Indexes of the lines of text files. Those of each file come from the index of its snapshot, or from one scan."""

from __future__ import annotations

import errno
import json
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from functools import partial
from heapq import nlargest
from itertools import accumulate
from operator import sub
from typing import Any

from torchfs._client.agent import Agent, agent_for
from torchfs._datasets.agent_dataset import AgentDataset, Versions, open_records
from torchfs._datasets.common_prefix import common_prefix
from torchfs._datasets.concatenation import by_parts
from torchfs._datasets.indexed_files import IndexedFile
from torchfs._datasets.left_out import COMPRESSIONS, FileChoice, unpack_advice
from torchfs._datasets.line_scan import ScannedLines, ScanProgress, scan_lines
from torchfs._datasets.opened_index import OpenedIndex
from torchfs._datasets.record_files import FileRunsIndex, Files, indexed_files, named_paths, pieces_of
from torchfs.files import Suffixes, lower_suffixes
from torchfs.records import Range

_JSON_SUFFIXES = (".jsonl", ".ndjson")
# Spelled out, because the API reference shows this default as it is written.
_TEXT_SUFFIXES = (".txt", ".jsonl", ".ndjson")

# The largest files of one line are examined for an array: so many, each with so many bytes.
_ARRAY_PROBES = 64
_ARRAY_PROBE_BYTES = 64


class _LineIndex(OpenedIndex, FileRunsIndex):
    _parse: Callable[[str], Any] = str

    def __init__(self, agent: Agent, files: Versions, dataset: AgentDataset | None = None) -> None:
        self._agent = agent
        if dataset:
            FileRunsIndex.__init__(self, agent, files, dataset.counts())
            self._attach(dataset, range(len(files)))
        else:
            self._scan_rows(files)
            FileRunsIndex.__init__(self, agent, files, (len(each.offsets) for each in self._lines))

    def _copy_rows(self, dataset: AgentDataset) -> None:
        self._lines: list[ScannedLines] = list(map(dataset.rows, map(range, self._starts, self._starts[1:])))

    def _scan_rows(self, files: Versions) -> None:
        versions = dict(files)
        known = {}
        with closing(ScanProgress(sum(version.size for version in versions.values()))) as progress:
            for file, version in versions.items():
                known[file] = scan_lines(file, map(progress.add, pieces_of(self._agent, file, version)))
        self._lines = [known[file] for file, _ in files]

    def _own_ranges(self, positions: Sequence[int]) -> list[Range]:
        lines = self._lines
        return [(number, lines[number].offsets[row], lines[number].lengths[row]) for number, row in self._locate(positions)]

    def _samples(self, positions: Sequence[int]) -> list[Any]:
        samples = []
        for position, content in zip(positions, self._contents(positions)[0]):
            try:
                samples.append(self._parse(content.decode()))
            except UnicodeDecodeError as error:
                raise ValueError(f"{self._name(position)} is no UTF-8: {error.reason} at byte {error.start + 1}") from None
            except (ValueError, RecursionError) as error:
                reason = f"{error.msg} (column {error.colno})" if isinstance(error, json.JSONDecodeError) else error
                advice = ". Each line must have a whole value, as from `jq -c '.[]'`" if content in (b"[", b"{") else ""
                raise ValueError(f"{self._name(position)} is no JSON: {reason}{advice}") from None
        return samples

    def _name(self, position: int) -> str:
        ((number, row),) = self._locate([position])
        asked = self._ask(lambda dataset: dataset.rows([position])) if self._is_indexed else None
        return f"line {asked.numbers[0] if asked else self._lines[number].numbers[row]} of {self.files[number]}"


class _JsonIndex(_LineIndex):
    _parse = staticmethod(json.loads)

    def __init__(self, agent: Agent, files: Versions, dataset: AgentDataset | None = None) -> None:
        super().__init__(agent, files, dataset)
        counts = list(map(sub, self._starts[1:], self._starts))
        lone = (number for number, count in enumerate(counts) if count == 1)
        arrays = self._with_arrays(nlargest(_ARRAY_PROBES, lone, key=lambda number: self._versions[number].size))
        # If each sample is a list, a file may have only one.
        if arrays and not self._with_arrays([number for number, count in enumerate(counts) if count > 1][:1]):
            advice = "`jq -c '.[]'` gives each element a line. If the array is one sample, decode it from line_records"
            raise ValueError(f"{arrays[0]} is one JSON array: {advice}")

    def _with_arrays(self, numbers: list[int]) -> list[str]:
        """Those of these files whose first line begins an array."""
        firsts = self._ranges(self._starts[number] for number in numbers)
        starts = self._read([(number, offset, min(length, _ARRAY_PROBE_BYTES)) for number, offset, length in firsts])
        return [self.files[number] for number, start in zip(numbers, starts) if start.lstrip().startswith(b"[")]


class _JoinedIndex(FileRunsIndex):
    """More lines than one dataset of the agent can number."""

    def __init__(self, agent: Agent, files: Versions, parts: list[FileRunsIndex]) -> None:
        super().__init__(agent, files, (end - start for part in parts for start, end in zip(part._starts, part._starts[1:])))
        self._parts = parts
        self._ends = list(accumulate(map(len, parts)))
        self._is_indexed = any(getattr(part, "_is_indexed", False) for part in parts)

    def _ranges(self, positions: Iterable[int]) -> list[Range]:
        wanted = list(positions)
        found = by_parts(self._ends, wanted, lambda part, share: self._parts[part]._ranges(share))
        return [(number, offset, length) for (number, _), (_, offset, length) in zip(self._locate(wanted), found)]

    def _samples(self, positions: Sequence[int]) -> list[Any]:
        return by_parts(self._ends, positions, lambda part, share: self._parts[part]._samples(share))


def jsonl_records(files: Files, *, suffixes: Suffixes = _JSON_SUFFIXES, meta: str | None = None) -> FileRunsIndex:
    """The lines of uncompressed JSON Lines files. A sample is the value of one, such as a dict. Blank lines are left out.

    Each file is read once to find them, and by URL once for each machine. URLs in a snapshot with an index need no scan,
    and no memory for each line.
    A line that is no JSON raises ValueError when it is read, with its file and number.

    files: a file, a directory, a pattern such as `train-*.json`, or a list of these.
    suffixes: selects the files of a directory. By default, it raises if others look like a part of the data, and a
        directory without these suffixes stands for its `.json` files with one object a line.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    return _open(_JsonIndex, agent_for(meta), files, lower_suffixes(suffixes))


def line_records(files: Files, *, suffixes: Suffixes = _TEXT_SUFFIXES, meta: str | None = None) -> FileRunsIndex:
    """Like `jsonl_records`, for any text in UTF-8. A sample is a `str` without its line end."""
    return _open(_LineIndex, agent_for(meta), files, lower_suffixes(suffixes))


def _open(kind: type[_LineIndex], agent: Agent, files: Files, suffixes: tuple[str, ...]) -> FileRunsIndex:
    paths = named_paths(agent, files)
    walk = partial(_text_files, agent, suffixes=suffixes)
    try:
        return kind(agent, *open_records(agent, paths, {"of": "lines", "suffixes": suffixes}, walk, partial(kind, agent)))
    except OSError as error:
        if error.errno != errno.E2BIG or len(found := walk(paths)) < 2:
            raise
    paths = [file for file, _ in found]
    middle = len(paths) // 2
    return _JoinedIndex(agent, found, [_open(kind, agent, half, suffixes) for half in (paths[:middle], paths[middle:])])


def _text_files(agent: Agent, files: Files, suffixes: Suffixes) -> list[tuple[str, IndexedFile]]:
    """A compressed file needs a decompressed copy beside it. Otherwise its samples would be missing."""
    own = lower_suffixes(suffixes)
    compressed = tuple(each + end for each in own for end in COMPRESSIONS)
    is_explicit = own not in (_JSON_SUFFIXES, _TEXT_SUFFIXES)
    try:
        found = indexed_files(agent, files, FileChoice(own, compressed, hidden=".", similar=(".json",), is_explicit=is_explicit))
    except FileNotFoundError as error:
        if "some have" in str(error.strerror):
            present = str(error.strerror).rpartition("some have ")[2].split(", ")
            advice = "suffixes= chooses others" + (', such as suffixes=".json"' if ".json" in present else "")
            if ".json" in present and not is_explicit:
                advice = f"No .json file has several lines with one object each. {advice}"
            if set(present) != {".json"}:
                advice += f". If the data is compressed, {unpack_advice(error.filename)}"
            error.strerror = f"{error.strerror}. {advice}"
        raise
    plain = [each for each in found if not each[0].lower().endswith(COMPRESSIONS)]
    names = {file for file, _ in plain}
    for file, _ in found:
        if file not in names and file.rpartition(".")[0] not in names:
            top = common_prefix([path for path, _ in found]).rpartition("/")[0]
            raise ValueError(f"{file} is compressed, so no line can be read by itself: {unpack_advice(f'{top}/')}")
    return plain
