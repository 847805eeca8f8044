"""`guess`: the files of a dataset that does not declare them.

The rule: sample n reads what entry n leads to, in each column and each inner dataset of the same length that its `__getitem__`
uses. It is a guess, which the reads then confirm (`_orders/read_check.py`).
"""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, islice
from numbers import Integral
from typing import Any

from torchfs._datasets.column_views import LazySequence
from torchfs._datasets.file_columns import FileColumn, FileSearch
from torchfs._datasets.holdings import Holdings
from torchfs._datasets.tree import Leaf, Node, Row, Selection, entry_path

RECORDING_ADVICE = "`torchfs.announce(loader, record=PATH)`"

# Samples that share a larger file read small parts of it, and prefetching would fetch all of it for each.
_SHARED_BYTES_MAX = 16 << 20

# So many entries tell labels from indices, before a whole column is read.
_HEAD_ENTRIES = 1000


def guess(declared: Leaf, count: int, holdings: Holdings, inner: Iterable[Node], *, has_paths: bool) -> Node:
    """The tree of a dataset with `count` samples. `inner` has the trees of the datasets that it holds."""
    search = FileSearch(holdings)
    first = _first_file(declared) if len(declared) == count and not declared.obstacle else None
    is_declared = first is not None and search.look_up(first)[0] == "file"
    if is_declared and (has_paths or all(each(0) == [first] for each in search.columns(count))):
        return declared

    held = [tree for tree in inner if len(tree) and any(map(_has_files, tree.walk()))]
    other_lengths = {*map(len, holdings.columns), *map(len, held)} - {0, count}
    for length in (count, *sorted(other_lengths, reverse=True)):
        if length != count and not _may_select(holdings, count, length):
            continue
        parts = [tree for tree in held if len(tree) == length]
        columns = search.columns(length)
        if not parts and not columns:
            continue
        is_wrapper = len(parts) == 1 and not columns
        indices = _selection(holdings, count, length) if is_wrapper or length != count else None
        if indices is None and length != count:
            continue

        whole = parts[0] if is_wrapper else _combined(declared, length, parts, columns)
        if not is_wrapper and isinstance(whole, Leaf) and not whole.obstacle and _shares_large_files(whole, count, search):
            if is_declared:
                return declared
            whole.obstacle = (
                f"the samples of {declared.class_name} share large files, and prefetching would fetch a whole file for each. "
                f"To prefetch only their parts, use {RECORDING_ADVICE}"
            )
        return whole if indices is None else Selection(whole, indices)
    return replace(declared, held=held)


def _first_file(leaf: Leaf) -> str | None:
    files = (entry_path(file) for index in range(len(leaf)) for file in leaf.rows([index])[0])
    return next((file for file in files if file != os.devnull), None)


def _has_files(node: Node) -> bool:
    return isinstance(node, Leaf) and (not node.obstacle or node.read_rows is not None)


def _combined(declared: Leaf, length: int, parts: list[Node], columns: list[FileColumn]) -> Leaf:
    known = [part for part in parts if all(map(_has_files, part.leaves()))]
    if not known and not columns:
        return replace(declared, held=parts)

    read_rows = partial(_combined_rows, known, columns)
    entries = declared.entries if len(declared) == length else None
    return replace(declared, length=length, entries=entries, read_rows=read_rows, held=parts, obstacle=None)


def _combined_rows(parts: list[Node], columns: list[FileColumn], indices: Sequence[int]) -> list[Row]:
    sources: list[Iterable[Any]] = [*(part.rows(indices) for part in parts), *(map(each, indices) for each in columns)]
    return [tuple(dict.fromkeys(chain.from_iterable(files))) for files in zip(*sources)]


def _number_columns(holdings: Holdings) -> list[Sequence[int]]:
    return [column for column in holdings.columns if len(column) and isinstance(column[0], Integral)]


def _may_select(holdings: Holdings, count: int, length: int) -> bool:
    """A quick test for `_selection`, which saves looking for files."""
    return (holdings.has_modulo and 1 < length < count) or any(count in (len(it), it[-1]) for it in _number_columns(holdings))


def _selection(holdings: Holdings, count: int, length: int) -> Sequence[int] | None:
    """How `count` samples choose among `length` entries: by the ends of clips, by a column of indices, or in rounds."""
    for column in _number_columns(holdings):
        if len(column) == length < count and column[-1] == count:
            return LazySequence(count, partial(bisect_right, list(column)))
        if len(column) == count and _are_indices(list(islice(column, _HEAD_ENTRIES)), length) and _are_indices(column, length):
            return column if isinstance(column, range) else list(map(int, column))
    return LazySequence(count, length.__rmod__) if holdings.has_modulo and 1 < length < count else None


def _are_indices(column: Sequence[int], length: int) -> bool:
    if isinstance(column, range):
        return column[0] in range(length) and column[-1] in range(length)
    return len(set(column)) == len(column) and 0 <= min(column) <= max(column) < length


def _shares_large_files(leaf: Leaf, count: int, search: FileSearch) -> bool:
    (first,) = leaf.rows([0])
    large = [at for at, path in enumerate(first) if isinstance(path, str) and search.look_up(path)[1] > _SHARED_BYTES_MAX]
    return any(2 * len({row[at : at + 1] for row in leaf.rows(range(len(leaf)))}) < count for at in large)
