"""Views of the columns of arrays and tables. A table may be larger than memory, so a view converts one entry at a time."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from torchfs.notices import package_of


@dataclass(eq=False, repr=False)
class LazySequence(Sequence[Any]):
    length: int
    entry_at: Callable[[int], Any]

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: Any) -> Any:
        return self.entry_at(range(self.length)[index])

    def __iter__(self) -> Iterator[Any]:
        return map(self.entry_at, range(self.length))


def is_table(value: Any) -> bool:
    return package_of(type(value).__module__) in ("numpy", "pandas", "polars", "pyarrow") or type(value).__name__ == "Tensor"


def columns_of(table: Any, *, by_label: bool = False) -> Iterator[Sequence[Any]]:
    """The columns of texts and of whole numbers. With `by_label`, rows of pandas are in the order of their labels."""
    kind = type(table)
    library = package_of(kind.__module__)
    if not hasattr(kind, "__len__"):
        return
    if hasattr(kind, "columns"):
        for name in dict.fromkeys(table.column_names if library == "pyarrow" else table.columns):
            # Several columns of pandas may share a name.
            if type(column := table[name]) is not kind:
                yield from columns_of(column, by_label=by_label)
    elif library == "pyarrow":
        described = str(getattr(table, "type", ""))
        if described.startswith(("int", "uint")) or ("string" in described and "binary" not in described):
            yield LazySequence(len(table), partial(_converted, table, "as_py"))
    elif library == "polars":
        yield LazySequence(len(table), table.__getitem__)
    elif library == "torch":
        if table.ndim == 1 and not table.is_floating_point():
            yield LazySequence(len(table), partial(_converted, table, "item"))
    elif library == "pandas":
        if hasattr(kind, "dtype") and table.dtype.kind in "OSUiu":
            values = getattr(table, "values", table)
            is_unsorted = by_label and hasattr(kind, "sort_index") and not table.index.is_monotonic_increasing
            yield _reordered(values, table.index.argsort()) if is_unsorted else values
    elif hasattr(kind, "dtype") and kind.__name__ != "memmap" and table.dtype.kind in {1: "OSUiu", 2: "OSU"}.get(table.ndim, ""):
        yield from [table] if table.ndim == 1 else table.T


def is_arrow_dataset(dataset: Any) -> bool:
    """Whether it is a map-style dataset of the library `datasets`."""
    return any(kind.__module__ == "datasets.arrow_dataset" for kind in type(dataset).__mro__)


def arrow_dataset_columns(dataset: Any) -> list[Sequence[Any]]:
    return [_as_selected(column, dataset) for column in columns_of(dataset.data.table)]


def media_paths(dataset: Any) -> Sequence[str] | None:
    """The paths in the first column of images, audio or other media files of a `datasets.Dataset`. Nothing is decoded."""
    shown = dataset.format
    for name, feature in dataset.features.items():
        is_media = hasattr(feature, "decode_example") and hasattr(feature, "embed_storage")
        if is_media and (name in shown["columns"] or shown["output_all_columns"]):
            content, path = dataset.data.column(name).flatten()
            paths = LazySequence(len(path), partial(_media_path, content.is_null(), path))
            if not paths or (content.null_count and any(each != os.devnull for each in paths)):
                return _as_selected(paths, dataset)
    return None


def _media_path(lacks_content: Any, paths: Any, row: int) -> str:
    """A row with content, or without a value, opens no file. /dev/null is outside of every mount."""
    return (lacks_content[row].as_py() and paths[row].as_py()) or os.devnull


def _as_selected(column: Sequence[Any], dataset: Any) -> Sequence[Any]:
    """`shuffle`, `select` and `filter` keep the table, and note its rows in `_indices`."""
    return column if dataset._indices is None else _reordered(column, next(columns_of(dataset._indices.column(0))))


def _reordered(column: Sequence[Any], rows: Sequence[int]) -> Sequence[Any]:
    return LazySequence(len(rows), partial(_entry_of_row, column, rows))


def _entry_of_row(column: Sequence[Any], rows: Sequence[int], index: int) -> Any:
    return column[rows[index]]


def _converted(column: Any, method: str, index: int) -> Any:
    return getattr(column[index], method)()
