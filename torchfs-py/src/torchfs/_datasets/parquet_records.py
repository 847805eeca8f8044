"""The index of the row groups of Parquet files. pyarrow reads the footers, and decodes the chunks that were fetched for it."""

from __future__ import annotations

import io
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import cache, cached_property, partial
from itertools import chain
from typing import Any, NamedTuple

from torchfs._client.agent import Agent, agent_for
from torchfs._datasets.derived_index import DerivedIndex, IndexWriter, derived_index, index_name
from torchfs._datasets.file_formats import START_BYTES, foreign_format
from torchfs._datasets.grouped_rows import GroupedRows
from torchfs._datasets.hive_partitions import partition_type, partitions_of
from torchfs._datasets.indexed_files import IndexedFile, read_indexed
from torchfs._datasets.left_out import FileChoice
from torchfs._datasets.line_scan import ScanProgress
from torchfs._datasets.parquet_footer import MAGIC, TRAILER_BYTES, parsed, split, with_one_group
from torchfs._datasets.parquet_statistics import GroupStatistics, statistics_of
from torchfs._datasets.record_files import FileRunsIndex, Files, indexed_files
from torchfs.records import RECORD_BYTES_MAX, Range, RecordIndex

_FOOTER_BYTES_AT_ONCE = 16 << 20


class _FileSummary(NamedTuple):
    """From `position` on, the index has the head and the tail of the footer, and then `width` ranges for each group."""

    position: int
    head_bytes: int
    tail_bytes: int
    groups: int
    width: int
    uncompressed_bytes: int


class _RowGroupIndex(FileRunsIndex):
    """A record has a range for each run of chosen columns, and one for its part of the footer. A `Record` shows the first."""

    def __init__(self, agent: Agent, files: list[tuple[str, IndexedFile]], columns: list[str] | None, index: DerivedIndex):
        self._columns = columns
        self._use(index)
        super().__init__(agent, files, (each.groups for each in self._summaries))

    def _use(self, index: DerivedIndex) -> None:
        summary = index.summary()
        self._index = index
        self._summaries = [_FileSummary(*each) for each in summary["files"]]
        self._row_starts_position = summary["row_starts"]
        self._ranges_per_record = max([1, *(each.width for each in self._summaries)])

    def _rows(self, window_groups: int | None) -> GroupedRows:
        return GroupedRows(self, self._index.numbers(self._row_starts_position, len(self) + 1), window_groups)

    def _uncompressed_bytes(self) -> int:
        return sum(each.uncompressed_bytes for each in self._summaries)

    def _statistics(self, positions: Sequence[int]) -> list[GroupStatistics]:
        found = []
        parts = self._read([ranges[-1] for ranges in self._all_ranges(positions)])
        for (number, group), part in zip(self._locate(positions), parts):
            file = self.files[number]
            with _naming(f"row group {group} of {file}"):
                metadata = self._metadata(number, part)
            leaves = _chosen_leaves(metadata.schema, self._columns)
            found.append(statistics_of(metadata, leaves, partitions_of(file)))
        return found

    def _all_ranges(self, positions: Iterable[int]) -> list[list[Range]]:
        found = []
        for number, group in self._locate(positions):
            its = self._summaries[number]
            position = its.position + its.head_bytes + its.tail_bytes + 16 * its.width * group
            values = iter(self._index.numbers(position, 2 * its.width))
            found.append([(number, offset, length) for offset, length in zip(values, values) if offset >= 0])
        return found

    def _ranges(self, positions: Iterable[int]) -> list[Range]:
        return [ranges[0] for ranges in self._all_ranges(positions)]

    def _samples(self, positions: Sequence[int]) -> list[Any]:
        from pyarrow.parquet import ParquetFile

        wanted = self._all_ranges(positions)
        contents = iter(self._read(list(chain.from_iterable(wanted))))
        tables = []
        for (number, group), ranges in zip(self._locate(positions), wanted):
            fetched = {offset: next(contents) for _, offset, _ in ranges[:-1]}
            source = _FetchedFile(self._versions[number].size, fetched, partial(self._read_one, number))
            with _naming(f"row group {group} of {self.files[number]}"):
                file = ParquetFile(source, metadata=self._metadata(number, next(contents)), pre_buffer=False)
                table = file.read_row_group(0, self._columns, use_threads=False)
            tables.append(self._with_partitions(table, self.files[number], file.metadata))
        return tables

    def _metadata(self, number: int, group: bytes) -> Any:
        """That of a file with only this part of its footer."""
        its = self._summaries[number]
        frame = bytes(self._index.read(its.position, its.head_bytes + its.tail_bytes))
        return parsed(with_one_group(frame[: its.head_bytes], group, frame[its.head_bytes :]))

    def _with_partitions(self, table: Any, file: str, metadata: Any) -> Any:
        import pyarrow

        for name, value in _chosen_partitions(file, metadata, self._columns).items():
            if name not in self._partition_types:
                self._partition_types[name] = partition_type(name, self.files)
            scalar = pyarrow.scalar(value, pyarrow.string()).cast(self._partition_types[name])
            table = table.append_column(name, pyarrow.repeat(scalar, metadata.row_group(0).num_rows))
        return table

    @cached_property
    def _partition_types(self) -> dict[str, Any]:
        return {}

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


def parquet_records(
    files: Files,
    columns: str | Iterable[str] | None = None,
    *,
    rows: bool = False,
    window_groups: int | None = None,
    index_dir: str | None = None,
    meta: str | None = None,
) -> RecordIndex:
    """The rows or row groups of Parquet files. It needs pyarrow. The first use on a machine builds an index of the footers.

    files: a file, a directory of `.parquet` files, a pattern such as `train-*.parquet`, or a list of these.
    columns: only these are fetched. `"meta.url"` names a field of a struct, and `"lang"` the value of a directory `lang=en`.
        By default, all that the files store.
    rows: a sample is a dict, as from `Table.to_pylist`. Shuffle these with `ResumableSampler`, which decodes a group once.
        By default, a sample is a `pyarrow.Table`, as from `ParquetFile.read_row_group`.
    window_groups: the row groups whose rows are shuffled together. A rank keeps twice as many. By default, the
        sampler chooses: the windows of all its sources have up to 256 MiB of rows, and at least 4 groups each.
    index_dir: the URL of a directory through which machines share the index.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    chosen = None if columns is None else [columns] if isinstance(columns, str) else list(columns)
    if chosen == []:
        raise ValueError("columns= is empty: name at least one, or pass None for all")
    if window_groups is not None and not (rows and hasattr(window_groups, "__index__") and window_groups > 0):
        raise ValueError(f"window_groups={window_groups!r} must be a whole number above 0, and needs rows=True")
    agent = agent_for(meta)
    found = indexed_files(agent, files, FileChoice((".parquet",), hidden="._"))
    lengths = cache(partial(_footer_lengths, agent, found))

    def build(writer: IndexWriter) -> Any:
        with closing(ScanProgress(sum(lengths()), "indexing footers")) as progress:
            return _write_index(found, map(progress.add, _read_footers(agent, found, lengths())), chosen, writer)

    index = derived_index(agent, index_name(agent, ["parquet", chosen], found), index_dir, lambda: sum(lengths()), build)
    groups = _RowGroupIndex(agent, found, chosen, index)
    records = groups._rows(window_groups and int(window_groups)) if rows else groups
    if not len(records):
        raise ValueError(f"the index has no records: its files have no rows, such as {groups.files[0]}")
    return records


def _read_ends(agent: Agent, files: list[tuple[str, IndexedFile]], lengths: list[int], skipped: int) -> list[bytes]:
    versions = [version for _, version in files]
    offsets = [max(version.size - skipped - length, 0) for version, length in zip(versions, lengths)]
    return read_indexed(agent, [file for file, _ in files], versions, offsets, lengths) if files else []


def _footer_lengths(agent: Agent, files: list[tuple[str, IndexedFile]]) -> list[int]:
    trailers = _read_ends(agent, files, [TRAILER_BYTES] * len(files), 0)
    lengths = [int.from_bytes(trailer[:4], "little") for trailer in trailers]
    for (file, version), trailer, length in zip(files, trailers, lengths):
        if not trailer.endswith(MAGIC) or not 0 < length <= version.size - TRAILER_BYTES:
            (start,) = read_indexed(agent, [file], [version], [0], [START_BYTES])
            kind = "truncated, damaged or encrypted" if start.startswith(b"PAR") else foreign_format(start)
            raise ValueError(f"{file} has no footer of Parquet" + (f": it is {kind}" if kind else ""))
    return lengths


def _read_footers(agent: Agent, files: list[tuple[str, IndexedFile]], lengths: list[int]) -> Iterator[bytes]:
    step = max(_FOOTER_BYTES_AT_ONCE // max(lengths, default=1), 1)
    for first in range(0, len(files), step):
        yield from _read_ends(agent, files[first : first + step], lengths[first : first + step], TRAILER_BYTES)


def _write_index(
    files: list[tuple[str, IndexedFile]], footers: Iterable[bytes], columns: list[str] | None, writer: IndexWriter
) -> dict[str, Any]:
    summaries = []
    row_starts = array("q", [0])
    for (file, version), footer in zip(files, footers):
        with _naming(f"the footer of {file}"):
            metadata = parsed(footer)
            head, tail, bounds = split(footer)
        _chosen_partitions(file, metadata, columns)
        leaves = _chosen_leaves(metadata.schema, columns)
        footer_offset = version.size - TRAILER_BYTES - len(footer)

        groups = []
        uncompressed_bytes = 0
        for group, start, end in zip(map(metadata.row_group, range(metadata.num_row_groups)), bounds, bounds[1:]):
            chunks = list(map(group.column, leaves))
            spans = _spans_of(chunks)
            is_inside = all(at >= 0 and 0 <= size <= min(version.size - at, RECORD_BYTES_MAX) for at, size in spans)
            if not is_inside or group.num_rows < 0:
                raise ValueError(f"{file} is damaged, or the columns of one of its row groups have 4 GiB or more")
            groups.append([*chain.from_iterable(spans), footer_offset + start, end - start])
            row_starts.append(row_starts[-1] + group.num_rows)
            uncompressed_bytes += sum(chunk.total_uncompressed_size for chunk in chunks)

        width = max(map(len, groups), default=0) // 2
        padded = array("q", chain.from_iterable(each + [-1] * (2 * width - len(each)) for each in groups))
        position = writer.append(head + tail + padded.tobytes())
        summaries.append(_FileSummary(position, len(head), len(tail), len(groups), width, uncompressed_bytes))
    return {"files": summaries, "row_starts": writer.append(row_starts.tobytes())}


def _chosen_leaves(schema: Any, columns: list[str] | None) -> list[int]:
    """The numbers of the columns of the file that make up the chosen ones."""
    prefixes = ("",) if columns is None else tuple(f"{name}." for name in columns)
    return [number for number in range(len(schema)) if f"{schema.column(number).path}.".startswith(prefixes)]


def _chosen_partitions(file: str, metadata: Any, columns: list[str] | None) -> dict[str, str | None]:
    """The chosen columns that only the path of the file has. Raises ValueError for any other, which pyarrow would ignore."""
    if columns is None:
        return {}
    from pyarrow.parquet import ParquetFile

    # A dot may also be a part of a name.
    paths = ParquetFile(io.BytesIO(), metadata=metadata).reader.column_paths
    stored = {".".join(path[: end + 1]) for path in paths for end in range(len(path))}
    partitions = partitions_of(file)
    for name in columns:
        if name not in stored and name not in partitions:
            present = dict.fromkeys([*(path[0] for path in paths), *partitions])
            raise ValueError(f"{file} has no column {name!r}, only {', '.join(present)}")
    return {name: partitions[name] for name in columns if name not in stored}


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
