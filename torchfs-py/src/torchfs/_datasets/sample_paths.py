"""`row_reader`: the files of each sample, from the shapes in which programs have them."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from numbers import Integral
from typing import Any

from torchfs._client.urls import is_url
from torchfs._datasets.range_source import RangeSource
from torchfs._datasets.tree import Row, RowReader, entry_path
from torchfs.records import RECORD_BYTES_MAX, Record

Paths = Iterable[Any] | Callable[[int], Any] | RangeSource

_PATH = (str, bytes, os.PathLike)
_READ = (*_PATH, Record)

_PATH_LENGTH_MAX = 4096


def as_range(entry: Any) -> Any:
    """A `Record` for `(path, offset, length)` as `read_many` takes it. Anything else stays."""
    if isinstance(entry, (list, tuple)) and len(entry) == 3 and isinstance(entry[0], _PATH):
        path, offset, length = entry[0], entry[1], RECORD_BYTES_MAX if entry[2] is None else entry[2]
        if all(isinstance(each, Integral) and int(each) >= 0 for each in (offset, length)):
            return Record(os.fsdecode(path), int(offset), min(int(length), RECORD_BYTES_MAX))
    return entry


def begins_with_path(entries: Sequence[Any]) -> bool:
    """False if the first entry that is not empty is a number, or the content of a sample."""
    try:
        first = next((entry_path(items[0]) for items in map(_items, entries) if items), "")
    except TypeError:
        return False
    return len(first) <= _PATH_LENGTH_MAX and "\0" not in first


def is_plain(entries: Sequence[Any], root: Any) -> bool:
    """Whether samples have one whole path, and at most numbers beside it. The first one decides."""
    if not entries:
        return True
    entry = entries[0]
    items = entry if isinstance(entry, tuple) and entry else (entry,)
    has_more = any(each is None or isinstance(each, _READ) for each in map(as_range, items[1:]))
    return isinstance(items[0], _PATH) and not has_more and not _root_of(entry_path(entry), root) and not _are_ranges(entries)


def _are_ranges(entries: Sequence[Any]) -> bool:
    """Two numbers beside a path are labels, unless samples share their files."""
    if not entries or not isinstance(as_range(entries[0]), Record):
        return False
    return isinstance(entries[0], Record) or len({each[0] for each in entries if each}) < len(set(map(tuple, entries)))


class EntryRows:
    """A `row_reader` that can be pickled."""

    def __init__(self, entries: Sequence[Any], dataset_root: Any) -> None:
        self._arguments = entries, dataset_root
        self._read = row_reader(entries, dataset_root)

    def __call__(self, indices: Sequence[int]) -> list[Row]:
        return self._read(indices)

    def __reduce__(self) -> tuple[Any, ...]:
        return EntryRows, self._arguments


def row_reader(entries: Sequence[Any], dataset_root: Any) -> RowReader:
    """The first sample with a file shows whether names are below a root, and which of its texts are labels."""
    are_ranges = _are_ranges(entries)

    def items_at(index: int) -> Row:
        return _items(as_range(entries[index]) if are_ranges else entries[index])

    first = next(filter(None, map(items_at, range(len(entries)))), ())
    root = _root_of(entry_path(first[0]), dataset_root) if first else ""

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
    return lambda indices: [
        tuple(resolved(each) for place, each in enumerate(items) if isinstance(each, _READ) and place not in labels)
        for items in map(items_at, indices)
    ]


def _items(entry: Any) -> tuple[Any, ...]:
    is_group = isinstance(entry, (list, tuple)) and not isinstance(entry, Record)
    items = tuple(map(as_range, entry)) if is_group else (entry,)
    return items if not items or isinstance(items[0], Record) else (entry_path(items[0]), *items[1:])


def _root_of(name: str, root: Any) -> str:
    """The `root` of the dataset if `name` is below it, or else an empty text."""
    if not isinstance(root, _PATH) or is_url(name) or os.path.isabs(name) or os.path.exists(name):
        return ""
    directory = os.fsdecode(root)
    return directory if is_url(directory) or os.path.exists(os.path.join(directory, name)) else ""


def is_column(values: Any) -> bool:
    return hasattr(type(values), "__array__") and isinstance(values, Iterable)


def as_list(values: Any) -> list[Any]:
    """The rows of a column or table of NumPy, pandas, Arrow or Polars, or the items of any other iterable."""
    rows: list[Any] = values.__array__().tolist() if is_column(values) else list(values)
    return [row.tolist() if getattr(row, "ndim", 0) else row for row in rows]
