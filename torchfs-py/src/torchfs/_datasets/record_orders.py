"""`RecordLines`: the record of each sample of a dataset, for orders. Nothing is stored for each sample."""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Optional, Union

from torchfs._client.agent import Agent
from torchfs._client.urls import is_url, path_of
from torchfs._datasets.concatenation import by_parts
from torchfs.files import _is_concatenated, _is_subset
from torchfs.records import RECORD_BYTES_MAX, Range, Record, RecordDataset, RecordIndex

_RECORDS_AT_ONCE = 4096

_SampleRanges = Union[Range, list[Range], None]


class RecordLines(Sequence[Optional[str]]):
    """Stands for the lines of a dataset of files. A sample that is no record in the cluster of `agent` has None."""

    def __init__(self, dataset: Any, agent: Agent) -> None:
        self.files: list[str] = []
        # Whether some samples are not announced.
        self.is_partial = False
        self._length = len(dataset)
        self._root = self._node(dataset, agent)

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, position: Any) -> Any:
        if isinstance(position, slice):
            return [self[each] for each in range(len(self))[position]]
        found = self._ranges([range(len(self))[position]])[0]
        return found and f"{self.files[found[0]]} {found[1]} {found[2]}"

    def ranges(self, indices: Sequence[int]) -> Iterator[list[Range]]:
        """The records of samples that have bytes, some at a time. Their numbers refer to `files`."""
        for start in range(0, len(indices), _RECORDS_AT_ONCE):
            if found := [each for each in self._ranges(indices[start : start + _RECORDS_AT_ONCE]) if each and each[2]]:
                yield found

    def _ranges(self, indices: Sequence[int]) -> Sequence[Range | None]:
        return [each for own in self._root.ranges(indices) for each in (own if isinstance(own, list) else (own,))]

    def _node(self, dataset: Any, agent: Agent) -> _Node:
        if _is_subset(dataset):
            return _Selection(self._node(dataset.dataset, agent), dataset.indices)
        if _is_concatenated(dataset):
            return _Concatenation([self._node(each, agent) for each in dataset.datasets], dataset.cumulative_sizes)
        records = _records_of(dataset)
        if records is None or records._agent.meta != agent.meta or not all(map(is_url, records.files)):
            self.is_partial = True
            return _Leaf(None, 0)
        leaf = _Leaf(records, len(self.files))
        self.files += (path_of(file)[1:] for file in records.files)
        return leaf


class RowLines(RecordLines):
    """For samples with any number of records. A whole file is a record too, which the agent cuts at its end."""

    def __init__(self, rows: Sequence[Sequence[str | Record]]) -> None:
        numbers: dict[str, int] = {}
        self._length, self._starts, self._values = len(rows), array("q", [0]), array("q")
        for row in rows:
            for file, offset, length in ((each, 0, RECORD_BYTES_MAX) if isinstance(each, str) else each for each in row):
                if length and is_url(file):
                    self._values.extend((numbers.setdefault(file, len(numbers)), offset, length))
            self._starts.append(len(self._values))
        self.files = [path_of(file)[1:] for file in numbers]

    def _ranges(self, indices: Sequence[int]) -> Sequence[Range | None]:
        values = chain.from_iterable(self._values[self._starts[index] : self._starts[index + 1]] for index in indices)
        return list(zip(values, values, values)) or [None]


def record_indexes(dataset: Any) -> list[RecordIndex]:
    """The indexes of a dataset, also below Subset and ConcatDataset."""
    if _is_subset(dataset):
        return record_indexes(dataset.dataset)
    if _is_concatenated(dataset):
        return [each for part in dataset.datasets for each in record_indexes(part)]
    records = _records_of(dataset)
    return [] if records is None else [records]


def _records_of(dataset: Any) -> RecordIndex | None:
    """The index of a RecordDataset, or of a dataset that has it under the same name."""
    records = dataset.records if isinstance(dataset, RecordDataset) else getattr(dataset, "__dict__", {}).get("records")
    return records if isinstance(records, RecordIndex) else None


class _Leaf:
    def __init__(self, records: RecordIndex | None, first_file: int) -> None:
        self._records, self._first_file = records, first_file

    def ranges(self, indices: Sequence[int]) -> Sequence[_SampleRanges]:
        if self._records is None:
            return [None] * len(indices)
        found = self._records._all_ranges(indices)
        if not self._first_file:
            return found
        return [list(map(self._renumbered, each)) if isinstance(each, list) else self._renumbered(each) for each in found]

    def _renumbered(self, own: Range) -> Range:
        return self._first_file + own[0], own[1], own[2]


class _Selection:
    def __init__(self, whole: _Node, chosen: Sequence[int]) -> None:
        self._whole, self._chosen = whole, chosen

    def ranges(self, indices: Sequence[int]) -> Sequence[_SampleRanges]:
        return self._whole.ranges([int(self._chosen[index]) for index in indices])


class _Concatenation:
    def __init__(self, parts: list[_Node], ends: Sequence[int]) -> None:
        self._parts, self._ends = parts, ends

    def ranges(self, indices: Sequence[int]) -> Sequence[_SampleRanges]:
        return by_parts(self._ends, indices, lambda part, share: self._parts[part].ranges(share))


_Node = Union[_Leaf, _Selection, _Concatenation]
