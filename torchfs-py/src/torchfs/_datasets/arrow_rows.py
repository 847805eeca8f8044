"""`ArrowRows`: the ranges of the rows of a memory-mapped dataset of the library `datasets`.

The address of a buffer gives its place in a file, and Arrow's offsets give the part of a row. No content is copied.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from torchfs._datasets.mapped_files import MappedFiles, load_pages
from torchfs._datasets.page_advice import PAGE_BYTES
from torchfs._datasets.range_source import RangeSource, SharedPages
from torchfs.records import Record

# Over a hundred such values share a page, as labels and offsets do. So their pages tend to stay in the page cache.
_NARROW_BYTES_MAX = 32

# The ranges of a sample so far, and the start and the end of its elements in an array.
_Elements = tuple[list[Record], int, int]


class ArrowRows(RangeSource):
    """It covers the columns that the format of `dataset` shows. `path` is one of its files."""

    def __init__(self, dataset: Any, path: str) -> None:
        # These tables are pickled as the names of their files.
        self._table = dataset.data
        self._selection = dataset._indices
        self._path = path
        shown = dataset.format
        names = self._table.column_names
        self._columns = [at for at, name in enumerate(names) if shown["output_all_columns"] or name in shown["columns"]]

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ArrowRows):
            return NotImplemented
        return self._table is other._table and self._selection is other._selection and self._columns == other._columns

    def __len__(self) -> int:
        return len(self._table if self._selection is None else self._selection)

    def first_path(self) -> str:
        return self._path

    def describes(self, dataset: Any) -> bool:
        fields = getattr(dataset, "__dict__", {})
        return fields.get("_data") is self._table and fields.get("_indices") is self._selection

    def rows(self, indices: Sequence[int]) -> list[list[Record]]:
        rows: list[list[Record]] = [[] for _ in indices]
        search = _BufferSearch()
        if self._selection is not None:
            batches = _by_batch(self._selection, indices, rows)
            search.run([(batch.column(0), elements) for batch, elements in batches])
            chosen = {}
            for batch, elements in batches:
                numbers = batch.column(0).to_numpy()
                chosen.update({id(row): numbers[start] for row, start, _ in elements})
            indices = [chosen[id(row)] for row in rows]

        batches = _by_batch(self._table, indices, rows)
        search.run([(batch.column(number), elements) for batch, elements in batches for number in self._columns])
        return rows


def _by_batch(table: Any, indices: Sequence[int], rows: list[list[Record]]) -> list[tuple[Any, list[_Elements]]]:
    """The record batches with these rows of a table, and the rows in each."""
    import numpy

    positions = numpy.array(indices, dtype=numpy.int64)
    numbers = table._offsets.searchsorted(positions, side="right") - 1
    found: dict[int, list[_Elements]] = {}
    for row, number, start in zip(rows, numbers.tolist(), (positions - table._offsets[numbers]).tolist()):
        found.setdefault(number, []).append((row, start, start + 1))
    return [(table._batches[number], elements) for number, elements in found.items()]


class _OffsetLookup(NamedTuple):
    """Elements of variable length. Their `values` are the child array of lists, or the buffer of texts."""

    offsets: Sequence[int]
    values: Any
    elements: list[_Elements]


class _BufferSearch:
    """Descends through arrays one level of offsets at a time. The pages of a level load together, before any is touched."""

    def __init__(self) -> None:
        self._files = MappedFiles()
        self._lookups: list[_OffsetLookup] = []
        # The addresses of the pages to load.
        self._pages: dict[int, None] = {}

    def run(self, arrays: list[tuple[Any, list[_Elements]]]) -> None:
        """Adds the ranges of these elements to their samples."""
        import pyarrow

        for array, elements in arrays:
            self._add_array(array, elements)
        while self._pages or self._lookups:
            load_pages(self._pages)
            lookups = self._lookups
            self._pages = {}
            self._lookups = []
            for offsets, values, elements in lookups:
                inner = [(row, offsets[start], offsets[end]) for row, start, end in elements if offsets[start] < offsets[end]]
                if isinstance(values, pyarrow.Array):
                    self._add_array(values, inner)
                else:
                    self._add_buffer(values, 8, inner)

    def _add_array(self, array: Any, elements: list[_Elements]) -> None:
        """The values of unions, views and dictionaries are left to page faults."""
        import pyarrow

        if not elements:
            return
        if isinstance(array, pyarrow.ExtensionArray):
            array = array.storage
        buffers = array.buffers()
        first = array.offset
        shifted = [(row, first + start, first + end) for row, start, end in elements] if first else elements
        self._add_buffer(buffers[0], 1, shifted)

        is_list = isinstance(array, (pyarrow.ListArray, pyarrow.LargeListArray))
        is_large = isinstance(array, (pyarrow.LargeListArray, pyarrow.LargeStringArray, pyarrow.LargeBinaryArray))
        if is_list or is_large or isinstance(array, (pyarrow.StringArray, pyarrow.BinaryArray)):
            width = 8 if is_large else 4
            self._add_buffer(buffers[1], 8 * width, [(row, start, end + 1) for row, start, end in shifted], loads_ends=True)
            offsets = memoryview(buffers[1])[: (first + len(array) + 1) * width].cast("q" if is_large else "i")
            self._lookups.append(_OffsetLookup(offsets, array.values if is_list else buffers[2], shifted))
        elif isinstance(array, pyarrow.StructArray):
            # A field has the offset of its parent already.
            for number in range(array.type.num_fields):
                self._add_array(array.field(number), elements)
        elif isinstance(array, pyarrow.FixedSizeListArray):
            if size := array.type.list_size:
                self._add_array(array.values, [(row, start * size, end * size) for row, start, end in shifted])
        elif bits := _bit_width(array.type):
            self._add_buffer(buffers[1], bits, shifted)

    def _add_buffer(self, buffer: Any, bits: int, elements: list[_Elements], *, loads_ends: bool = False) -> None:
        """An element has so many `bits`. With `loads_ends`, the first and last element of each sample are read next."""
        place = self._files.locate(buffer.address) if buffer is not None and buffer.size else None
        if place is None:
            return
        file, base = place
        origin = buffer.address - base
        loaded: dict[tuple[int, int], Record] = {}
        for row, first, end in elements:
            start = base + first * bits // 8
            stop = base + (end * bits + 7) // 8
            is_narrow = stop - start <= _NARROW_BYTES_MAX
            if is_narrow or loads_ends:
                pages = low, high = start & -PAGE_BYTES, (stop - 1) & -PAGE_BYTES
                if pages not in loaded:
                    loaded[pages] = SharedPages(file, low, high + PAGE_BYTES - low)
                    if loads_ends:
                        self._pages[origin + low] = self._pages[origin + high] = None
            row.append(loaded[pages] if is_narrow else Record(file, start, stop - start))


def _bit_width(kind: Any) -> int:
    """0 for a type without a fixed width."""
    try:
        return kind.bit_width
    except ValueError:
        return 0
