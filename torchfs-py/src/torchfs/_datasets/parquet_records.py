"""The index of the row groups of Parquet files. pyarrow reads the footers, and decodes the chunks that were fetched for it."""

from __future__ import annotations

import io
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache, partial
from itertools import chain
from typing import Any

from torchfs._client.agent import Agent, agent_for
from torchfs._datasets.file_formats import START_BYTES, foreign_format
from torchfs._datasets.indexed_files import IndexedFile, read_indexed
from torchfs._datasets.left_out import FileChoice
from torchfs._datasets.record_files import FileRunsIndex, Files, indexed_files
from torchfs.records import RECORD_BYTES_MAX, Range

# A file ends with the length of its footer, and this.
_MAGIC, _TRAILER_BYTES = b"PAR1", 8


class _RowGroupIndex(FileRunsIndex):
    """A record has a range for each run of chosen columns. As a `Record`, it shows the first."""

    def __init__(self, agent: Agent, files: list[tuple[str, IndexedFile]], columns: list[str] | None) -> None:
        self._columns, self._footers, counts = columns, _read_footers(agent, files), []
        # The offset and length of each range, and where those of each record begin.
        self._spans, self._firsts = array("q"), array("q", [0])
        for (file, version), footer in zip(files, self._footers):
            with _naming(f"the footer of {file}"):
                metadata = _parsed(footer)
            leaves = _chosen_leaves(file, metadata.schema, columns)
            counts.append(metadata.num_row_groups)
            for group in map(metadata.row_group, range(metadata.num_row_groups)):
                spans = _spans_of(map(group.column, leaves))
                if not all(at >= 0 and 0 <= size <= min(version.size - at, RECORD_BYTES_MAX) for at, size in spans):
                    raise ValueError(f"{file} is damaged, or the columns of one of its row groups have 4 GiB or more")
                self._spans.extend(chain.from_iterable(spans))
                self._firsts.append(len(self._spans))
                self._ranges_per_record = max(self._ranges_per_record, len(spans))
        super().__init__(agent, files, counts)

    def _all_ranges(self, positions: Iterable[int]) -> list[list[Range]]:
        found = []
        for number, group in self._locate(positions):
            place = self._starts[number] + group
            values = iter(self._spans[self._firsts[place] : self._firsts[place + 1]])
            found.append([(number, offset, length) for offset, length in zip(values, values)])
        return found

    def _ranges(self, positions: Iterable[int]) -> list[Range]:
        return [ranges[0] for ranges in self._all_ranges(positions)]

    def _samples(self, positions: Sequence[int]) -> list[Any]:
        from pyarrow.parquet import ParquetFile

        wanted, tables = self._all_ranges(positions), []
        contents = iter(self._read(list(chain.from_iterable(wanted))))
        for (number, group), ranges in zip(self._locate(positions), wanted):
            fetched = {offset: next(contents) for _, offset, _ in ranges}
            source = _FetchedFile(self._versions[number].size, fetched, partial(self._read_one, number))
            with _naming(f"row group {group} of {self.files[number]}"):
                file = ParquetFile(source, metadata=_parsed(self._footers[number]), pre_buffer=False)
                tables.append(file.read_row_group(group, self._columns, use_threads=False))
        return tables

    def _read_one(self, number: int, offset: int, length: int) -> bytes:
        return self._read([(number, offset, length)])[0]


class _FetchedFile(io.IOBase):
    """A file of which some ranges are in memory. pyarrow reads a little more of files from old writers."""

    def __init__(self, size: int, fetched: dict[int, bytes], read_other: Callable[[int, int], bytes]) -> None:
        self._size, self._fetched, self._read_other, self._position = size, fetched, read_other, 0

    def readable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = 0) -> int:
        self._position = (0, self._position, self._size)[whence] + offset
        return self._position

    def read(self, length: int = -1) -> bytes:
        start, end = self._position, self.seek(self._size if length < 0 else min(self._position + length, self._size))
        for offset, content in self._fetched.items():
            if offset <= start and end <= offset + len(content):
                return content[start - offset : end - offset]
        return self._read_other(start, end - start)


def parquet_records(files: Files, columns: str | Iterable[str] | None = None, *, meta: str | None = None) -> FileRunsIndex:
    """The row groups of Parquet files. A sample is a `pyarrow.Table`, as from `ParquetFile.read_row_group`. It needs pyarrow.

    files: a file, a directory of `.parquet` files, a pattern such as `train-*.parquet`, or a list of these.
    columns: only these are fetched. `"meta.url"` names a field of a struct. By default, all.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    chosen = None if columns is None else [columns] if isinstance(columns, str) else list(columns)
    if chosen == []:
        raise ValueError("columns= is empty: name at least one, or pass None for all")
    agent = agent_for(meta)
    return _RowGroupIndex(agent, indexed_files(agent, files, FileChoice((".parquet",), hidden="._")), chosen)


def _read_footers(agent: Agent, files: list[tuple[str, IndexedFile]]) -> list[bytes]:
    paths, versions = [file for file, _ in files], [version for _, version in files]

    def read_ends(lengths: list[int]) -> list[bytes]:
        return read_indexed(agent, paths, versions, [max(it.size - each, 0) for it, each in zip(versions, lengths)], lengths)

    trailers = read_ends([_TRAILER_BYTES] * len(files))
    lengths = [int.from_bytes(trailer[:4], "little") + _TRAILER_BYTES for trailer in trailers]
    for (file, version), trailer, length in zip(files, trailers, lengths):
        if not trailer.endswith(_MAGIC) or length > version.size:
            (start,) = read_indexed(agent, [file], [version], [0], [START_BYTES])
            kind = "truncated, damaged or encrypted" if start.startswith(b"PAR") else foreign_format(start)
            raise ValueError(f"{file} has no footer of Parquet" + (f": it is {kind}" if kind else ""))
    return read_ends(lengths)


@lru_cache(maxsize=32)
def _parsed(footer: bytes) -> Any:
    """It takes several times the memory of its bytes."""
    from pyarrow.parquet import read_metadata

    return read_metadata(io.BytesIO(_MAGIC + footer))


def _chosen_leaves(file: str, schema: Any, columns: list[str] | None) -> list[int]:
    """The numbers of the columns of the file that make up the chosen ones."""
    paths = [f"{schema.column(number).path}." for number in range(len(schema))]
    prefixes = ("",) if columns is None else tuple(f"{name}." for name in columns)
    for name, prefix in zip(columns or (), prefixes):
        if not any(path.startswith(prefix) for path in paths):
            raise ValueError(f"{file} has no column {name!r}, only {', '.join(schema.to_arrow_schema().names)}")
    return [number for number, path in enumerate(paths) if path.startswith(prefixes)]


def _spans_of(chunks: Iterable[Any]) -> list[list[int]]:
    """The offset and length of each run of neighbouring chunks, and at least one."""
    spans: list[list[int]] = []
    for chunk in chunks:
        # Writers give 0 for a page that does not exist.
        start = min(filter(None, (chunk.dictionary_page_offset, chunk.data_page_offset)), default=0)
        if not spans or sum(spans[-1]) != start:
            spans.append([start, 0])
        spans[-1][1] += chunk.total_compressed_size
    return spans or [[0, 0]]


@contextmanager
def _naming(part: str) -> Iterator[None]:
    """pyarrow reports damage without the file, often as an OSError without a number."""
    try:
        yield
    except (OSError, ValueError) as error:
        if getattr(error, "errno", None):
            raise
        raise ValueError(f"{part} cannot be decoded: {error}") from None
