"""`SourceLines`: the order of a dataset with a `RangeSource`. It holds only the ranges of samples that are about to be read."""

from __future__ import annotations

import os
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

from torchfs._client.urls import is_url
from torchfs._datasets.order_lines import relative_paths
from torchfs._datasets.page_advice import PageSpan, page_spans
from torchfs._datasets.range_source import SharedPages
from torchfs._datasets.recent_pages import RecentPages
from torchfs._datasets.record_orders import RecordLines
from torchfs._datasets.tree import Leaf, Node, Row, entry_path, spread
from torchfs.records import RECORD_BYTES_MAX, Range, Record

# So many samples of each leaf show where its files are, and how many ranges a sample has.
_PROBES = 16

# The most samples and ranges of a part. The first batch waits for the first part.
_FIRST_PART_SAMPLES, _FIRST_PART_RANGES = 1 << 11, 1 << 13
_PART_SAMPLES, _PART_RANGES = 1 << 16, 1 << 17

# In a dataset of this length, lookups no longer share reads. So its first part is shorter.
_LONG_DATASET_SAMPLES = 1 << 18
_LONG_FIRST_PART_SAMPLES = 1 << 8

# The pages of so many parts wait for their batch. Older ones belong to orders that were abandoned.
_WAITING_PARTS = 4
_WAITING_SAMPLES_MIN = 1 << 14


class SourceLines(RecordLines):
    """`probes` is the result of `probe_rows`. Files that the agent or the mount at `point` does not have are left out."""

    def __init__(self, tree: Node, point: str, probes: Sequence[Row]) -> None:
        self.files = []
        self._tree = tree
        self._point = point
        self.has_pages = not is_url(point)
        self._length = len(tree)
        # The files of all `SharedPages`s so far.
        self.loaded_files: set[str] = set()
        # By sample: how often it is announced and unread, and its pages.
        self._waiting: OrderedDict[int, tuple[int, tuple[PageSpan, ...]]] = OrderedDict()

        names = self._names(probes)
        self._outline = list(names.values())
        self.is_partial = any(leaf.obstacle for leaf in tree.leaves())
        self.is_partial |= any(not any(self._names([(path,)]).values()) for path in source_paths(tree))

        rows = [row for row in probes if row] or [()]
        self.ranges_per_sample = max(-(-sum(len(self._split(row, names)[0]) for row in rows) // len(rows)), 1)
        looked_up = max(sum(map(len, rows)) // len(rows), 1)
        first_samples = _FIRST_PART_SAMPLES if self._length < _LONG_DATASET_SAMPLES else _LONG_FIRST_PART_SAMPLES
        self.first_part_samples = min(_FIRST_PART_RANGES // looked_up + 1, first_samples)
        self.part_samples = min(_PART_RANGES // looked_up + 1, _PART_SAMPLES)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_waiting": OrderedDict()}

    def __getitem__(self, position: Any) -> Any:
        if isinstance(position, slice):
            return [self[each] for each in range(len(self))[position]]
        return repr(self._tree.gather([range(len(self))[position]], _leaf_rows))

    def follow(self, tree: Node) -> None:
        """Takes a later tree of the same dataset, which has the same length."""
        self._tree = tree

    def outline(self) -> list[str | None]:
        return self._outline

    def source_order(self, indices: Sequence[int]) -> None:
        return None

    def ranges(self, indices: Sequence[int], files: list[str] | None = None) -> Iterator[list[Range]]:
        """Looks up all samples before it returns, so that no lock is held meanwhile. Their files are added to `files`."""
        assert files == []
        numbers: dict[str, int] = {}
        found: list[Range] = []
        recent = RecentPages() if self.has_pages else None
        for first in range(0, len(indices), self.part_samples):
            some = indices[first : first + self.part_samples]
            rows = self._tree.gather(some, _leaf_rows)
            names = self._names(rows)
            for index, row in zip(some, rows):
                announced, advised = self._split(row, names)
                if advised:
                    count, _ = self._waiting.pop(index, (0, ()))
                    self._waiting[index] = count + 1, tuple(advised)
                for file, start, end in recent.unseen(announced) if recent else announced:
                    found.append((numbers.setdefault(names[file] or "", len(numbers)), start, min(end - start, RECORD_BYTES_MAX)))
            while len(self._waiting) > max(_WAITING_PARTS * self.part_samples, _WAITING_SAMPLES_MIN):
                self._waiting.popitem(last=False)
        files += numbers
        return iter([found] if found else [])

    def take_pages(self, indices: Iterable[int]) -> list[PageSpan]:
        pages: list[PageSpan] = []
        for index in indices:
            count, spans = self._waiting.pop(index, (0, ()))
            if count > 1:
                self._waiting[index] = count - 1, spans
            pages += spans
        return pages

    def _split(self, row: Row, names: dict[str, str | None]) -> tuple[list[PageSpan], list[PageSpan]]:
        """What the order names of a sample, and what is advised before its batch."""
        whole = []
        ranges = []
        loaded = []
        for entry in row:
            if isinstance(entry, str):
                if names[entry]:
                    whole.append((entry, 0, RECORD_BYTES_MAX))
            elif names[entry[0]]:
                if type(entry) is SharedPages:
                    self.loaded_files.add(entry.file)
                    loaded.append((entry.file, entry.offset, entry.offset + entry.length))
                else:
                    ranges.append(entry)
        if not self.has_pages:
            return [(file, offset, offset + length) for file, offset, length in ranges if length] + whole, []
        spans = page_spans(ranges)
        return spans + whole, spans + loaded

    def _names(self, rows: Sequence[Row]) -> dict[str, str | None]:
        """The name of each file in an order. The mount resolves its own links, which saves a request for each directory."""
        prefix = os.path.join(self._point, "")
        paths = dict.fromkeys(entry if isinstance(entry, str) else entry[0] for entry in chain.from_iterable(rows))
        plain = {path: path[len(prefix) :] for path in paths if path.startswith(prefix) and "./" not in path}
        others = [path for path in paths if path not in plain]
        return {**plain, **dict(zip(others, relative_paths(others, self._point)))}


def probe_rows(tree: Node) -> list[Row]:
    """The rows of a few samples of each leaf whose files are known."""
    return [row for leaf in tree.leaves() if not leaf.obstacle for row in leaf.rows(spread(len(leaf), _PROBES))]


def source_paths(tree: Node) -> list[str]:
    """A file of each range source that has any."""
    return [path for source in tree.range_sources() if (path := source.first_path())]


def other_paths(tree: Node, probes: Sequence[Row]) -> list[str]:
    """Some files that the dataset reads beside those of its range sources."""
    whole = [entry for row in probes for entry in row if isinstance(entry, str)]
    leaves = [leaf for leaf in tree.leaves() if len(leaf) and not leaf.obstacle and not leaf.range_sources()]
    return whole + [entry_path(entry) for leaf in leaves for entry in leaf.rows([0])[0]]


def _leaf_rows(leaf: Leaf, indices: Sequence[int]) -> Sequence[Row]:
    if leaf.obstacle:
        return [()] * len(indices)
    if (records := leaf.records) is None:
        return leaf.rows(indices)
    samples = (each if isinstance(each, list) else [each] for each in records._all_ranges(indices))
    return [tuple(Record(records.files[number], offset, length) for number, offset, length in each) for each in samples]
