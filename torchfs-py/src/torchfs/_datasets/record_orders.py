"""`RecordLines`: the ranges and whole files that the samples of a dataset read, as one order."""

from __future__ import annotations

import json
import os
from array import array
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from torchfs._client.agent import Agent
from torchfs._client.connection import Header
from torchfs._client.urls import PREFIX, is_url
from torchfs._datasets.grouped_rows import GroupedRows
from torchfs._datasets.inspection import inspect_dataset
from torchfs._datasets.order_lines import relative_paths
from torchfs._datasets.page_advice import PageSpan, page_spans
from torchfs._datasets.recent_pages import RecentPages
from torchfs._datasets.tree import Concatenation, Leaf, Node, Selection
from torchfs.records import RECORD_BYTES_MAX, Range, Record, RecordIndex

_RECORDS_AT_ONCE = 4096
_INDICES_MAX = 2**32 - 1
_URL_ROOT = PREFIX + "/"

_SampleRanges = Range | list[Range] | None


class SourceOrder(NamedTuple):
    """`indices` count through the `sources` of `announce_indices`, and then through `ranges`."""

    sources: list[Header]
    indices: Sequence[int]
    ranges: list[Range]


class RecordLines(Sequence[str | None]):
    """Stands for the lines of a dataset of files. A sample that the agent or the mount at `point` does not have has None."""

    _point = _URL_ROOT
    # Whether another library reads ranges through a mount, so that their pages need advice.
    has_pages = False

    def __init__(self, dataset: Any, agent: Agent | None, point: str = _URL_ROOT) -> None:
        # From `point`, and empty for a file outside of it. The files of listings are not among them.
        self.files: list[str] = []
        # Whether some samples are not announced.
        self.is_partial = False
        self._point = point
        self._length = len(dataset)
        # The position in `files` of the first file of each leaf.
        self._first_files: dict[Leaf, int] = {}
        # For leaves that have neither records nor a listing.
        self._rows: dict[Leaf, RowLines] = {}
        tree = dataset if isinstance(dataset, Node) else inspect_dataset(dataset)
        self._tree: Node = tree.fold(lambda leaf: self._add_leaf(leaf, agent), Selection, Concatenation)

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, position: Any) -> Any:
        if isinstance(position, slice):
            return [self[each] for each in range(len(self))[position]]
        files = self.files[:]
        found = next(iter(self._ranges([range(len(self))[position]], files)), None)
        return found and f"{files[found[0]]} {found[1]} {found[2]}"

    def outline(self) -> list[str | None]:
        """Paths whose common directory is that of all samples."""
        prefixes = (f"{leaf.listed.prefix}*" for leaf in self._leaves() if leaf.listed)
        return [*self.files, *relative_paths(prefixes, self._point)]

    def restart(self) -> None:
        """The samples that were announced so far may never be read, so their row groups must be announced again."""
        for leaf in self._leaves():
            if isinstance(leaf.records, GroupedRows):
                leaf.records._restart_order()

    def ranges(self, indices: Sequence[int], files: list[str] | None = None) -> Iterator[list[Range]]:
        """The records of samples that have bytes, some at a time. Their numbers refer to `self.files`.

        files: a copy of those. The files of listings are then added to it, and are records too.
        """
        known = self.files if files is None else files
        for start in range(0, len(indices), _RECORDS_AT_ONCE):
            some = self._ranges(indices[start : start + _RECORDS_AT_ONCE], files)
            if found := [each for each in some if each and each[2] and known[each[0]]]:
                yield found

    def take_pages(self, indices: Iterable[int]) -> list[PageSpan]:
        """The pages to advise for samples that are loaded next."""
        return []

    def source_order(self, indices: Sequence[int]) -> SourceOrder | None:
        """None unless the agent has some of the sources, and all others consist of records."""
        sources: list[Header] = []
        # The first index of each distinct source, and of each leaf.
        starts: dict[str, int] = {}
        firsts: dict[Leaf, int] = {}
        end = 0
        for leaf in self._leaves():
            if source := _source_of(leaf):
                if (key := json.dumps(source)) not in starts:
                    sources.append(source)
                    starts[key] = end
                    end += source["count"]
                firsts[leaf] = starts[key]
            elif leaf.listed or leaf in self._rows:
                return None
        ranges: list[Range] = []

        def added(own: _SampleRanges) -> range:
            first = end + len(ranges)
            ranges.extend(each for each in _flat([own]) if each and each[2] and self.files[each[0]])
            return range(first, end + len(ranges))

        def numbered(leaf: Leaf, own: Sequence[int]) -> Sequence[Any]:
            if leaf not in firsts:
                return list(map(added, self._leaf_ranges(leaf, own, None)))
            numbers = leaf.listed.numbers if leaf.listed else range(len(leaf.records or ()))
            return list(map(firsts[leaf].__add__, map(numbers.__getitem__, own)))

        found = self._tree.gather(indices, numbered) if sources and end <= _INDICES_MAX else []
        if len(firsts) < len(self._leaves()):
            found = [number for own in found for number in (own if isinstance(own, range) else (own,))]
        return SourceOrder(sources, found, ranges) if found and end + len(ranges) <= _INDICES_MAX else None

    def _leaves(self) -> list[Leaf]:
        return self._tree.leaves()

    def _ranges(self, indices: Sequence[int], files: list[str] | None) -> Sequence[Range | None]:
        return _flat(self._tree.gather(indices, partial(self._leaf_ranges, files=files)))

    def _add_leaf(self, leaf: Leaf, agent: Agent | None) -> Node:
        """Returns a leaf without the lists of its dataset, because orders are pickled with their loader."""
        kept = Leaf(leaf.class_name, len(leaf))
        own = leaf.agent if leaf.records is None else leaf.records._agent
        self._first_files[kept] = len(self.files)
        if leaf.obstacle or (agent and own and own.meta != agent.meta):
            self.is_partial = True
        elif leaf.records is not None:
            files = [file or "" for file in relative_paths(leaf.records.files, self._point)]
            kept.records = leaf.records if any(files) else None
            self.is_partial |= not all(files)
            self.files += files
        elif leaf.listed is not None:
            kept.listed = leaf.listed if any(relative_paths([f"{leaf.listed.prefix}*"], self._point)) else None
            self.is_partial |= kept.listed is None
        else:
            self._rows[kept] = rows = RowLines(leaf.rows(range(len(leaf))), self._point)
            self.is_partial |= not all(rows.files)
            self.files += rows.files
        return kept

    def _leaf_ranges(self, leaf: Leaf, indices: Sequence[int], files: list[str] | None) -> Sequence[_SampleRanges]:
        if leaf.listed and files is not None:
            files += (path or "" for path in relative_paths(leaf.paths_at(indices), self._point))
            return [(number, 0, RECORD_BYTES_MAX) for number in range(len(files) - len(indices), len(files))]
        if leaf.records is not None:
            found = leaf.records._all_ranges(indices)
        elif leaf in self._rows:
            found = [self._rows[leaf]._ranges([index], None) for index in indices]
        else:
            return [None] * len(indices)
        if not (first_file := self._first_files[leaf]):
            return found

        def renumbered(own: Range) -> Range:
            return first_file + own[0], own[1], own[2]

        return [list(map(renumbered, each)) if isinstance(each, list) else renumbered(each) for each in found]


class RowLines(RecordLines):
    """For samples with any number of records. A whole file is a record too, which the agent cuts at its end."""

    def __init__(self, rows: Sequence[Sequence[str | Record]], point: str = _URL_ROOT) -> None:
        numbers: dict[str, int] = {}
        self._length = len(rows)
        self._starts = array("q", [0])
        self._values = array("q")
        for row in rows:
            for file, offset, length in ((each, 0, RECORD_BYTES_MAX) if isinstance(each, str) else each for each in row):
                if length:
                    self._values.extend((numbers.setdefault(file, len(numbers)), offset, length))
            self._starts.append(len(self._values))
        self.files = [file or "" for file in relative_paths(numbers, point)]
        self._point = point
        self.has_pages = not is_url(point)

    def ranges(self, indices: Sequence[int], files: list[str] | None = None) -> Iterator[list[Range]]:
        parts = super().ranges(indices, files)
        if not self.has_pages:
            return parts
        recent = RecentPages()
        return filter(None, ([rest for each in part for rest in self._unseen(each, recent)] for part in parts))

    def _unseen(self, record: Range, recent: RecentPages) -> Iterator[Range]:
        number, offset, length = record
        if length == RECORD_BYTES_MAX:
            yield record
            return
        for _, start, end in recent.unseen(page_spans([(self.files[number], offset, length)])):
            first = max(start, offset)
            yield number, first, min(end, offset + length) - first

    def take_pages(self, indices: Iterable[int]) -> list[PageSpan]:
        pages = []
        for index in indices:
            pages += page_spans(
                (os.path.join(self._point, self.files[number]), offset, length)
                for number, offset, length in self._ranges([index], None)
                if self.files[number] and (offset, length) != (0, RECORD_BYTES_MAX)
            )
        return pages

    def _leaves(self) -> list[Leaf]:
        return []

    def _ranges(self, indices: Sequence[int], files: list[str] | None) -> list[Range]:
        values = chain.from_iterable(self._values[self._starts[index] : self._starts[index + 1]] for index in indices)
        return list(zip(values, values, values))


def has_several_listings(tree: Node) -> bool:
    """Whether all samples are files of listings that the agent has, and not all of the same."""
    sources = [_source_of(leaf) for leaf in tree.leaves() if len(leaf)]
    return all(sources) and any(source != sources[0] for source in sources)


def _source_of(leaf: Leaf) -> Header | None:
    if leaf.records is not None:
        name = leaf.records._dataset_id()
        return None if name is None else {"dataset": name, "count": len(leaf.records)}
    if (files := leaf.listed) and is_url(files.prefix) and files.listing.digest:
        return {"path": files.directory, "digest": files.listing.digest, "count": len(files.listing), **files.binding}
    return None


def _flat(samples: Sequence[_SampleRanges]) -> list[Range | None]:
    return [each for own in samples for each in (own if isinstance(own, list) else (own,))]


def record_indexes(dataset: Any) -> list[RecordIndex]:
    """The indexes of a dataset, also below subsets, concatenations and wrappers."""
    return inspect_dataset(dataset).record_indexes()
