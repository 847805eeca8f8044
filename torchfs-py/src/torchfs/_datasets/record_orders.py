"""`RecordLines`: the record of each sample of a dataset, for orders. Nothing is stored for each sample."""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any, Optional, Union

from torchfs._client.agent import Agent
from torchfs._client.urls import is_url, path_of
from torchfs._datasets.inspection import inspect_dataset
from torchfs._datasets.tree import Concatenation, Leaf, Node, Selection
from torchfs.records import RECORD_BYTES_MAX, Range, Record, RecordIndex

_RECORDS_AT_ONCE = 4096

_SampleRanges = Union[Range, list[Range], None]


class RecordLines(Sequence[Optional[str]]):
    """Stands for the lines of a dataset of files. A sample that is no record in the cluster of `agent` has None."""

    def __init__(self, dataset: Any, agent: Agent) -> None:
        self.files: list[str] = []
        # Whether some samples are not announced.
        self.is_partial = False
        self._length = len(dataset)
        # The position in `files` of the first file of each leaf.
        self._first_files: dict[Leaf, int] = {}
        tree = dataset if isinstance(dataset, Node) else inspect_dataset(dataset)
        self._tree: Node = tree.fold(lambda leaf: self._add_leaf(leaf, agent), Selection, Concatenation)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if root := vars(self).pop("_root", None):
            self._first_files = {}
            self._tree = root.converted(self._first_files)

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
        found = self._tree.gather(indices, self._leaf_ranges)
        return [each for own in found for each in (own if isinstance(own, list) else (own,))]

    def _add_leaf(self, leaf: Leaf, agent: Agent) -> Node:
        """Returns a leaf with the records alone, because orders are pickled with their loader."""
        records = leaf.records
        if records is None or records._agent.meta != agent.meta or not all(map(is_url, records.files)):
            self.is_partial = True
            return Leaf(leaf.class_name, len(leaf))
        self._first_files[leaf] = len(self.files)
        self.files += (path_of(file)[1:] for file in records.files)
        return leaf

    def _leaf_ranges(self, leaf: Leaf, indices: Sequence[int]) -> Sequence[_SampleRanges]:
        if leaf.records is None:
            return [None] * len(indices)
        found = leaf.records._all_ranges(indices)
        if not (first_file := self._first_files[leaf]):
            return found

        def renumbered(own: Range) -> Range:
            return first_file + own[0], own[1], own[2]

        return [list(map(renumbered, each)) if isinstance(each, list) else renumbered(each) for each in found]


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
    """The indexes of a dataset, also below subsets, concatenations and wrappers."""
    return inspect_dataset(dataset).record_indexes()


class _PickledNode:
    """A node of `RecordLines` in a pickle of release 0.5 or earlier."""

    def converted(self, first_files: dict[Leaf, int]) -> Node:
        fields = vars(self)
        if "_whole" in fields:
            return Selection(fields["_whole"].converted(first_files), fields["_chosen"])
        if "_parts" in fields:
            return Concatenation([part.converted(first_files) for part in fields["_parts"]], fields["_ends"])
        leaf = Leaf("RecordDataset", len(fields["_records"] or ()), records=fields["_records"])
        first_files[leaf] = fields["_first_file"]
        return leaf


_Leaf = _Selection = _Concatenation = _PickledNode
