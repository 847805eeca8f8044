"""`described`: the files of a dataset that does not tell them.

The rule: sample n reads what entry n leads to, in each column and each inner dataset of the same length that its `__getitem__`
uses. It is a guess, which the reads then confirm (`_orders/read_check.py`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, repeat
from numbers import Integral
from operator import is_
from typing import Any

from torchfs._datasets.file_columns import FileSearch
from torchfs._datasets.holdings import Holdings
from torchfs._datasets.record_orders import _records_of, record_indexes
from torchfs._datasets.sample_paths import Rows, all_rows, told_rows
from torchfs.files import _is_concatenated, _is_subset, _listed_files, first_path

# Samples that share a larger file read small parts of it, and prefetching would fetch all of it for each.
_SHARED_BYTES_MAX = 16 << 20

_WRAPPERS_MAX = 8


@dataclass(eq=False)
class _Subset:
    dataset: Any
    indices: Sequence[int]

    def __len__(self) -> int:
        return len(self.indices)


@dataclass(eq=False)
class _Concatenation:
    datasets: list[Any]
    cumulative_sizes: Sequence[int]

    def __len__(self) -> int:
        return self.cumulative_sizes[-1]


def described(dataset: Any, depth: int = 0) -> Any:
    """A dataset with the same files that tells them. It is `dataset` itself if that does, or if the rule finds none."""
    if _records_of(dataset) is not None or _listed_files(dataset) is not None:
        return dataset
    if _is_subset(dataset):
        whole = described(dataset.dataset, depth)
        return dataset if whole is dataset.dataset else _Subset(whole, dataset.indices)
    if _is_concatenated(dataset):
        parts = [described(each, depth) for each in dataset.datasets]
        return dataset if all(map(is_, parts, dataset.datasets)) else _Concatenation(parts, dataset.cumulative_sizes)
    if depth < _WRAPPERS_MAX and hasattr(dataset, "__dict__") and _length(dataset):
        # The attributes may hold anything. The caller reports a dataset without files.
        with suppress(AttributeError, LookupError, NotImplementedError, TypeError, ValueError):
            return _guess(dataset, depth) or dataset
    return dataset


def _guess(dataset: Any, depth: int) -> Any:
    holdings, count = Holdings(dataset), len(dataset)
    search, told = FileSearch(holdings), _first_told(dataset)
    is_told = told is not None and search.look_up(told)[0] == "file"
    if is_told and (hasattr(dataset, "paths") or all(each(0) == [told] for each in search.columns(count))):
        return None
    inner = [each for each in (described(other, depth + 1) for other in holdings.datasets) if _tells(each)]
    for length, indices in chain([(count, None)], _selections(holdings, count)):
        parts, columns = [each for each in inner if len(each) == length], search.columns(length)
        if len(parts) == 1 and not columns:
            indices = indices or next((list(each) for each in holdings.columns if _is_permutation(each, count)), None)
            return parts[0] if indices is None else _Subset(parts[0], indices)
        getters: list[Any] = [*(all_rows(part).__getitem__ for part in parts), *columns]
        if getters:
            chosen = range(count) if indices is None else indices
            rows = Rows(tuple(dict.fromkeys(path for files in getters for path in files(index))) for index in chosen)
            return None if _share_large_files(rows, search) else rows
    return None


def _first_told(dataset: Any) -> str | None:
    lists = (getattr(dataset, name, None) for name in ("paths", "samples", "imgs"))
    if len(next((each for each in lists if isinstance(each, (list, tuple))), dataset)) != len(dataset):
        return None
    try:
        rows = told_rows(dataset)
        first = first_path(dataset) if rows is None else next(chain.from_iterable(rows), None)
    except TypeError:
        return None
    return first[0] if isinstance(first, tuple) else first


def _tells(dataset: Any) -> bool:
    return bool(_length(dataset)) and bool(_listed_files(dataset) or record_indexes(dataset) or _first_told(dataset))


def _length(dataset: Any) -> int:
    try:
        return len(dataset)
    except (NotImplementedError, OverflowError, TypeError):
        return 0


def _is_permutation(column: Sequence[Any], count: int) -> bool:
    return len(column) == count and isinstance(column[0], Integral) and set(column) == set(range(count))


def _selections(holdings: Holdings, count: int) -> Iterator[tuple[int, list[int]]]:
    """The ways to choose among entries of another number: by the ends of clips, by a column of indices, or in rounds."""
    lengths = sorted({*map(len, holdings.columns), *map(_length, holdings.datasets)} - {count})
    for column in (each for each in holdings.columns if len(each) and isinstance(each[0], Integral)):
        if column[-1] == count and len(column) < count:
            sizes = (end - start for start, end in zip([0, *column], column))
            yield len(column), list(chain.from_iterable(map(repeat, range(len(column)), sizes)))
        elif len(column) == count == len(set(column)):
            yield from ((length, list(map(int, column))) for length in lengths if 0 <= min(column) <= max(column) < length)
    if holdings.has_modulo:
        yield from ((length, [at % length for at in range(count)]) for length in reversed(lengths) if 1 < length < count)


def _share_large_files(rows: Rows, search: FileSearch) -> bool:
    large = {at for at, path in enumerate(rows[0]) if isinstance(path, str) and search.look_up(path)[1] > _SHARED_BYTES_MAX}
    return any(2 * len({row[at : at + 1] for row in rows}) < len(rows) for at in large)
