"""`sample_paths`: the files of each sample, from the shapes in which programs have them."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from numbers import Integral
from typing import Any, Callable, Union

from torchfs._client.urls import is_url
from torchfs._datasets.record_orders import _records_of
from torchfs.files import _is_concatenated, _is_subset, _listed_files, _path, paths_of
from torchfs.records import RECORD_BYTES_MAX, Record

Paths = Union[Iterable[Any], Callable[[int], Any]]

_PATH = (str, bytes, os.PathLike)
_READ = (*_PATH, Record)


class Rows(list[tuple[Any, ...]]):
    """The paths and the `Record`s of each sample."""


def sample_paths(dataset: Any, paths: Paths | None) -> Rows | None:
    """None if `paths_of` tells all that is known. Raises TypeError if a sample does not start with a path."""
    if paths is None:
        return told_rows(dataset)
    whole = dataset
    while _is_subset(whole):
        whole = whole.dataset
    if isinstance(paths, Iterable) or not callable(paths):
        entries = _as_list(paths)
        chosen = _indices_among(dataset, len(entries))
        return _rows(entries if chosen is None else [entries[index] for index in chosen], whole)
    if not hasattr(whole, "__len__"):
        raise TypeError("a function as paths= needs a dataset with a length")
    return _rows([as_range(paths(index)) for index in _indices_in_whole(dataset)], whole)


def all_rows(dataset: Any) -> Rows:
    if _is_subset(dataset):
        return Rows(map(all_rows(dataset.dataset).__getitem__, dataset.indices))
    if _is_concatenated(dataset):
        return Rows(row for part in dataset.datasets for row in all_rows(part))
    return told_rows(dataset) or Rows(zip(_records_of(dataset) or paths_of(dataset)))


def as_range(entry: Any) -> Any:
    """A `Record` for `(path, offset, length)` as `read_many` takes it. Anything else stays."""
    if isinstance(entry, (list, tuple)) and len(entry) == 3 and isinstance(entry[0], _PATH):
        path, offset, length = entry[0], entry[1], RECORD_BYTES_MAX if entry[2] is None else entry[2]
        if all(isinstance(each, Integral) and int(each) >= 0 for each in (offset, length)):
            return Record(os.fsdecode(path), int(offset), min(int(length), RECORD_BYTES_MAX))
    return entry


def told_rows(dataset: Any) -> Rows | None:
    if isinstance(dataset, Rows):
        return dataset
    if _records_of(dataset) is not None or _listed_files(dataset) is not None:
        return None
    if _is_subset(dataset):
        whole = told_rows(dataset.dataset)
        return None if whole is None else Rows(whole[index] for index in dataset.indices)
    if _is_concatenated(dataset):
        parts = [told_rows(each) for each in dataset.datasets]
        if all(part is None for part in parts):
            return None
        return Rows(row for each, part in zip(dataset.datasets, parts) for row in part or all_rows(each))
    attributes = [getattr(dataset, name, None) for name in ("paths", "samples", "imgs")]
    entries = next((each for each in (dataset, *attributes) if isinstance(each, (list, tuple))), None)
    if entries is None:
        # An array called `samples` or `imgs` holds data.
        return _rows(_as_list(attributes[0]), dataset) if _is_column(attributes[0]) else None
    return None if not entries or (_is_plain(entries[0], dataset) and not _are_ranges(entries)) else _rows(entries, dataset)


def _is_plain(entry: Any, dataset: Any) -> bool:
    """Whether samples like this one have one whole path, and at most numbers beside it."""
    items = entry if isinstance(entry, tuple) and entry else (entry,)
    has_more = any(each is None or isinstance(each, _READ) for each in map(as_range, items[1:]))
    return isinstance(items[0], _PATH) and not has_more and not _root_of(_path(entry), dataset)


def _are_ranges(entries: Sequence[Any]) -> bool:
    """Two numbers beside a path are labels, unless samples share their files."""
    if not entries or not isinstance(as_range(entries[0]), Record):
        return False
    return isinstance(entries[0], Record) or len({each[0] for each in entries if each}) < len(set(map(tuple, entries)))


def _rows(entries: Sequence[Any], dataset: Any) -> Rows:
    """The first sample with a file shows whether names are below a root, and which of its texts are labels."""
    samples = Rows(map(_items, map(as_range, entries) if _are_ranges(entries) else entries))
    first = next(filter(None, samples), None)
    if first is None:
        return samples
    root = _root_of(_path(first[0]), dataset)

    def resolved(name: Any) -> Any:
        if isinstance(name, Record):
            return name._replace(file=resolved(name.file))
        path = os.fsdecode(name)
        return os.path.join(root, path) if root and not is_url(path) else path

    def is_file(name: Any) -> bool:
        # Below a URL, a suffix tells a name from a label without a request.
        path = resolved(name)
        return (is_url(name) or os.path.splitext(path)[1][1:].isalnum()) if is_url(path) else os.path.isfile(path)

    labels = {place for place, each in enumerate(first) if place and isinstance(each, _PATH) and not is_file(each)}
    return Rows(
        tuple(resolved(each) for place, each in enumerate(items) if isinstance(each, _READ) and place not in labels)
        for items in samples
    )


def _items(entry: Any) -> tuple[Any, ...]:
    is_group = isinstance(entry, (list, tuple)) and not isinstance(entry, Record)
    items = tuple(map(as_range, entry)) if is_group else (entry,)
    return items if not items or isinstance(items[0], Record) else (_path(items[0]), *items[1:])


def _root_of(name: str, dataset: Any) -> str:
    """The `root` of the dataset if `name` is below it, or else an empty text."""
    root = getattr(dataset, "root", None)
    if not isinstance(root, _PATH) or is_url(name) or os.path.isabs(name) or os.path.exists(name):
        return ""
    directory = os.fsdecode(root)
    return directory if is_url(directory) or os.path.exists(os.path.join(directory, name)) else ""


def _indices_among(dataset: Any, count: int) -> list[int] | None:
    """The indices of a split in the nearest dataset below it that has `count` samples. None if it has that many itself."""
    indices = None
    while _is_subset(dataset) and len(dataset.indices) != count:
        indices = list(dataset.indices) if indices is None else [dataset.indices[index] for index in indices]
        dataset = dataset.dataset
    return indices if hasattr(dataset, "__len__") and len(dataset) == count else None


def _indices_in_whole(dataset: Any) -> list[int] | range:
    if not _is_subset(dataset):
        return range(len(dataset))
    below = _indices_in_whole(dataset.dataset)
    return [below[index] for index in dataset.indices]


def _is_column(values: Any) -> bool:
    return hasattr(values, "__array__") and isinstance(values, Iterable)


def _as_list(values: Any) -> list[Any]:
    """The rows of a column or table of NumPy, pandas, Arrow or Polars, or the items of any other iterable."""
    rows: list[Any] = values.__array__().tolist() if _is_column(values) else list(values)
    return [row.tolist() if getattr(row, "ndim", 0) else row for row in rows]
