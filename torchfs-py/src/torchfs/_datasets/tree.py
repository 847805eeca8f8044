"""The structure of a map-style dataset: leaves, selections and concatenations. `inspection.py` builds it.

Orders, fingerprints, snapshot ids, sizes and windows query this tree, and never the dataset.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, islice
from typing import Any, TypeVar

from torchfs._client.agent import Agent
from torchfs._client.frozen import SnapshotRoot
from torchfs._datasets.concatenation import by_parts
from torchfs._datasets.listed_files import ListedFiles, concatenated
from torchfs._datasets.range_source import RangeSource
from torchfs.records import RecordIndex

_Result = TypeVar("_Result")

# The paths and `Record`s that one sample reads.
Row = tuple[Any, ...]
RowReader = Callable[[Sequence[int]], list[Row]]

# A guessed row takes microseconds, so a sampler looks at no more. Saved states depend on this number.
_SAMPLED_ROWS = 4096


class Node:
    def __len__(self) -> int:
        raise NotImplementedError

    def children(self) -> Sequence[Node]:
        raise NotImplementedError

    def gather(self, indices: Sequence[int], query: Callable[[Leaf, Sequence[int]], Sequence[_Result]]) -> Sequence[_Result]:
        """A result for each index. `query` gets each leaf once, with its own indices."""
        raise NotImplementedError

    def fold(
        self,
        of_leaf: Callable[[Leaf], _Result],
        select: Callable[[_Result, Sequence[int]], _Result],
        join: Callable[[list[_Result], Sequence[int]], _Result],
        resize: Callable[[_Result, int], _Result] | None = None,
    ) -> _Result:
        """Combines the results of the leaves. `select` gets the indices of a selection, and `join` the ends of the parts.

        `resize` gets the length of a `Resized` node. Without it, the result is that of all entries which the dataset lists.
        """
        raise NotImplementedError

    def walk(self) -> Iterator[Node]:
        """All nodes in pre-order, including those that leaves hold."""
        yield self
        for child in self.children():
            yield from child.walk()

    def leaves(self) -> list[Leaf]:
        """The leaves to which indices lead."""
        return [leaf for child in self.children() for leaf in child.leaves()]

    def record_indexes(self) -> list[RecordIndex]:
        return [leaf.records for leaf in self.leaves() if leaf.records is not None]

    def range_sources(self) -> list[RangeSource]:
        return [node.source for node in self.walk() if isinstance(node, Leaf) and node.source is not None]

    def first_agent(self) -> Agent | None:
        return next((leaf.agent for leaf in self.leaves() if leaf.agent), None)

    def is_indexed(self) -> bool:
        """Whether any part reads by the index of a snapshot. Its names and sizes are then in the agent."""
        return any(child.is_indexed() for child in self.children())

    def rows(self, indices: Sequence[int]) -> Sequence[Row]:
        return self.gather(indices, Leaf.rows)

    def paths(self) -> Iterable[str]:
        """The path that the dataset declares for each sample. Raises TypeError if there is none."""
        return self.fold(Leaf.paths, _selected_paths, lambda parts, _: chain.from_iterable(parts), islice)

    def first_path(self) -> str | None:
        """A declared path that identifies the mount; None without samples."""
        return next((path for path in self.paths() if path != os.devnull), None)

    def listed_files(self) -> ListedFiles | None:
        """The paths of all samples in one listing, if each leaf has one."""
        if any(leaf.listed is None for leaf in self.leaves()):
            return None
        found = self.fold(_leaf_listing, _selected_listing, _joined_listing, _resized_listing)
        return found


@dataclass(eq=False, repr=False)
class Leaf(Node):
    """A dataset that reads its samples itself. It has at most one of `records`, `listed` and `entries`."""

    class_name: str
    length: int
    records: RecordIndex | None = None
    listed: ListedFiles | None = None
    # The list that it declares, or that it is. An entry should be a path, or a tuple that begins with one.
    entries: Sequence[Any] | None = None
    is_sequence: bool = False
    # For samples that read more than one declared path, or whose files are guessed.
    read_rows: RowReader | None = None
    # The datasets from which it also reads.
    held: Sequence[Node] = ()
    # Why it cannot be announced, with advice.
    obstacle: str | None = None
    # The ranges that its samples read, beside any files of `entries` or `read_rows`.
    source: RangeSource | None = None

    # Only the datasets of this package have these.
    agent: Agent | None = None
    root: str | None = None
    sizes: Sequence[int] | None = None
    unchecked_roots: Sequence[SnapshotRoot] | None = None

    def __len__(self) -> int:
        return self.length

    def children(self) -> Sequence[Node]:
        return self.held

    def gather(self, indices: Sequence[int], query: Callable[[Leaf, Sequence[int]], Sequence[_Result]]) -> Sequence[_Result]:
        return query(self, indices)

    def fold(self, of_leaf: Callable[[Leaf], _Result], select: Any, join: Any, resize: Any = None) -> _Result:
        return of_leaf(self)

    def leaves(self) -> list[Leaf]:
        return [self]

    def is_indexed(self) -> bool:
        if self.listed is not None:
            return getattr(self.listed.listing, "is_indexed", False)
        return getattr(self.records, "_is_indexed", False) or super().is_indexed()

    def rows(self, indices: Sequence[int]) -> Sequence[Row]:
        if self.source is None:
            return self._file_rows(indices)
        ranges = self.source.rows(indices)
        if self.entries is None and not self.read_rows:
            return list(map(tuple, ranges))
        return [(*own, *files) for own, files in zip(ranges, self._file_rows(indices))]

    def _file_rows(self, indices: Sequence[int]) -> Sequence[Row]:
        if self.read_rows:
            return self.read_rows(indices)
        if self.records is not None:
            return [(self.records[index],) for index in indices]
        return list(zip(self.paths_at(indices)))

    @cached_property
    def sampled_rows(self) -> Sequence[Row]:
        return self._file_rows(spread(self.length, _SAMPLED_ROWS))

    def paths(self) -> Iterable[str]:
        return map(entry_path, self._declared()) if self.listed is None else self.listed

    def paths_at(self, indices: Sequence[int]) -> list[str]:
        if self.listed is not None:
            return self.listed.subset(indices)[:]
        entries = self._declared()
        return [entry_path(entries[index]) for index in indices]

    def first_path(self) -> str | None:
        return self.root or (self.listed[0] if self.listed else super().first_path())

    def _declared(self) -> Sequence[Any]:
        if self.entries is None:
            raise TypeError(self.obstacle or f"{self.class_name} declares no paths: pass them as paths=")
        return self.entries


@dataclass(eq=False, repr=False)
class Selection(Node):
    whole: Node
    indices: Sequence[int]

    def __len__(self) -> int:
        return len(self.indices)

    def children(self) -> Sequence[Node]:
        return [self.whole]

    def gather(self, indices: Sequence[int], query: Callable[[Leaf, Sequence[int]], Sequence[_Result]]) -> Sequence[_Result]:
        chosen = (int(self.indices[index]) for index in indices)
        return self.whole.gather([index if index >= 0 else index + len(self.whole) for index in chosen], query)

    def fold(self, of_leaf: Callable[[Leaf], _Result], select: Any, join: Any, resize: Any = None) -> _Result:
        return select(self.whole.fold(of_leaf, select, join, resize), self.indices)

    def first_path(self) -> str | None:
        return self.whole.first_path()


@dataclass(eq=False, repr=False)
class Concatenation(Node):
    parts: list[Node]
    ends: Sequence[int]
    # Whether `concat_dataset` made it.
    is_mix: bool = False

    def __len__(self) -> int:
        return self.ends[-1]

    def children(self) -> Sequence[Node]:
        return self.parts

    def gather(self, indices: Sequence[int], query: Callable[[Leaf, Sequence[int]], Sequence[_Result]]) -> Sequence[_Result]:
        return by_parts(self.ends, indices, lambda part, share: self.parts[part].gather(share, query))

    def fold(self, of_leaf: Callable[[Leaf], _Result], select: Any, join: Any, resize: Any = None) -> _Result:
        return join([part.fold(of_leaf, select, join, resize) for part in self.parts], self.ends)


@dataclass(eq=False, repr=False)
class Resized(Node):
    """A dataset that lists more or fewer entries than it has samples, as with a limit in its `__len__`. Its samples are
    taken for the first entries.
    """

    whole: Node
    length: int

    def __len__(self) -> int:
        return self.length

    def children(self) -> Sequence[Node]:
        return [self.whole]

    def gather(self, indices: Sequence[int], query: Callable[[Leaf, Sequence[int]], Sequence[_Result]]) -> Sequence[_Result]:
        return self.whole.gather(indices, query)

    def fold(self, of_leaf: Callable[[Leaf], _Result], select: Any, join: Any, resize: Any = None) -> _Result:
        result = self.whole.fold(of_leaf, select, join, resize)
        return resize(result, self.length) if resize else result

    def paths(self) -> Iterable[str]:
        return self.whole.paths()

    def first_path(self) -> str | None:
        return self.whole.first_path()


def as_listed(tree: Node) -> Node:
    """The tree with all entries that its dataset lists, whatever its `__len__` says."""
    return tree.whole if isinstance(tree, Resized) else tree


def entry_path(entry: Any) -> str:
    """The path of a sample: its entry, or the first element of that."""
    path = entry[0] if isinstance(entry, tuple) and entry else entry
    if not isinstance(path, (str, bytes, os.PathLike)):
        raise TypeError(f"a sample is identified by {type(path).__name__}, not by a path: pass the paths as paths=")
    return os.fsdecode(path)


def spread(length: int, count: int) -> list[int]:
    """Up to `count` evenly spread positions, from the first to the last. Saved states depend on them."""
    return sorted({step * (length - 1) // (count - 1) for step in range(count)}) if length else []


def _selected_paths(paths: Iterable[str], indices: Sequence[int]) -> Iterable[str]:
    return paths.subset(indices) if isinstance(paths, ListedFiles) else map(list(paths).__getitem__, indices)


def _leaf_listing(leaf: Leaf) -> ListedFiles | None:
    return leaf.listed


def _selected_listing(files: ListedFiles | None, indices: Sequence[int]) -> ListedFiles | None:
    return None if files is None else files.subset(indices)


def _resized_listing(files: ListedFiles | None, length: int) -> ListedFiles | None:
    return None if files is None else files.subset(range(min(length, len(files))))


def _joined_listing(parts: list[ListedFiles | None], _: Sequence[int]) -> ListedFiles | None:
    known = [part for part in parts if part is not None]
    return concatenated(known) if len(known) == len(parts) else None
