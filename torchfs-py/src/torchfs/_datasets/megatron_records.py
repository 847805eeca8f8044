"""The index of the documents in Megatron's `.bin` files, from the `.idx` file beside each."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from torchfs._client.agent import Agent, agent_for
from torchfs._datasets.derived_index import DerivedIndex, IndexWriter, derived_index, index_name
from torchfs._datasets.file_formats import START_BYTES, foreign_format
from torchfs._datasets.file_starts import starts_of
from torchfs._datasets.indexed_files import IndexedFile, file_version, read_indexed
from torchfs._datasets.left_out import FileChoice
from torchfs._datasets.record_files import FileRunsIndex, Files, exists, indexed_files, indexed_groups, named_paths
from torchfs.records import RECORD_BYTES_MAX, Range

# The magic, the version, the type of a token, and the numbers of sequences and of bounds of documents.
_HEADER = struct.Struct("<9sQBQQ")
_MAGIC = b"MMIDIDX\0\0"
# fairseq has added the last two.
_TOKEN_TYPES = dict(enumerate(("u1", "i1", "<i2", "<i4", "<i8", "<f8", "<f4", "<u2", "<u4", "<u8"), 1))
_SUFFIXES = (".idx", ".bin")
_ENTRIES_AT_ONCE = 1 << 18


class _DocumentIndex(FileRunsIndex):
    """For each file, the derived index has the offsets at which its documents begin and the last one ends."""

    def __init__(self, agent: Agent, files: list[tuple[str, IndexedFile]], index: DerivedIndex) -> None:
        self._index = index
        self._summaries = index.summary()
        super().__init__(agent, files, (each["documents"] for each in self._summaries))

    def _ranges(self, positions: Iterable[int]) -> list[Range]:
        found = []
        for number, row in self._locate(positions):
            start, end = self._index.numbers(self._summaries[number]["position"] + 8 * row, 2)
            found.append((number, start, end - start))
        return found

    def _decode(self, number: int, content: bytes) -> Any:
        import numpy

        # PyTorch wants arrays that can be written.
        return numpy.frombuffer(bytearray(content), self._summaries[number]["dtype"])


def megatron_records(files: Files, *, index_dir: str | None = None, meta: str | None = None) -> FileRunsIndex:
    """The documents of Megatron's indexed datasets. A sample is a numpy array with the tokens of all sequences of one.

    files: the prefix of a `.bin` and an `.idx` file, one of the two, a directory, a pattern, or a list of these.
    index_dir: the URL of a directory through which machines share the index that the first use derives from the `.idx` files.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    agent, prefixes = agent_for(meta), []
    for given in named_paths(agent, files):
        if not given.endswith(_SUFFIXES) and any(exists(agent, given + suffix) for suffix in _SUFFIXES):
            prefixes.append(given)
            continue
        for alternative, its in indexed_groups(agent, given, FileChoice(_SUFFIXES)):
            if not (found := [file[:-4] for file, _ in its if file.endswith(_SUFFIXES)]):
                raise ValueError(f"{alternative} names no file that ends with .idx or .bin")
            prefixes.extend(dict.fromkeys(found))
    tokens = indexed_files(agent, [f"{prefix}.bin" for prefix in prefixes], FileChoice(()))
    indexes = [(path := f"{file[:-4]}.idx", file_version(agent, path)) for file, _ in tokens]

    def build(writer: IndexWriter) -> list[dict[str, Any]]:
        readers = (_IndexReader(agent, file, version) for file, version in indexes)
        return [_write_bounds(writer, its.dtype, its.bounds(file, version.size)) for its, (file, version) in zip(readers, tokens)]

    input_bytes = partial(sum, [version.size for _, version in indexes])
    index = derived_index(agent, index_name(agent, "megatron", tokens + indexes), index_dir, input_bytes, build)
    return _DocumentIndex(agent, tokens, index)


def token_types(agent: Agent, files: Iterable[str]) -> dict[str, Any]:
    """The types of the tokens in those `.bin` files that have an index of Megatron beside them."""
    indexes = {f"{file[:-4]}.idx": file for file in files if file.endswith(".bin")}
    types = {}
    for index, start in starts_of(agent, list(indexes), _HEADER.size).items():
        if start.startswith(_MAGIC):
            # If it states no known type, the program must pass one.
            with suppress(ValueError):
                types[indexes[index]] = _token_type(index, start)
    return types


def _token_type(file: str, header: bytes) -> Any:
    import numpy

    if len(header) < _HEADER.size:
        raise ValueError(f"{file} is truncated: it has {len(header)} bytes, and its header needs {_HEADER.size}")
    _, version, code, _, _ = _HEADER.unpack(header)
    if version != 1 or code not in _TOKEN_TYPES:
        raise ValueError(f"{file} has version {version} and the type {code}, but only version 1 and the types 1 to 10 are known")
    return numpy.dtype(_TOKEN_TYPES[code])


def _write_bounds(writer: IndexWriter, dtype: Any, bounds: Iterable[Any]) -> dict[str, Any]:
    position = writer.position
    for some in bounds:
        writer.append(some.tobytes())
    return {"position": position, "documents": (writer.position - position) // 8 - 1, "dtype": dtype.str}


class _IndexReader:
    """Reads and checks an `.idx` file in pieces: the length and the offset of each sequence, and the first of each document."""

    def __init__(self, agent: Agent, file: str, version: IndexedFile) -> None:
        self._file = file
        self._read = partial(read_indexed, agent, [file], [version])
        (start,) = self._read([0], [max(START_BYTES, _HEADER.size)])
        if not start.startswith(_MAGIC):
            other = foreign_format(start) or "damaged, or was not written with `--dataset-impl mmap`"
            raise ValueError(f"{file} is no index of Megatron: it is {other}")
        *_, self._sequences, self._documents = _HEADER.unpack(start[: _HEADER.size].ljust(_HEADER.size, b"\0"))
        if version.size < (needed := _HEADER.size + 12 * self._sequences + 8 * self._documents):
            raise ValueError(f"{file} is truncated: it has {version.size} bytes, and needs {needed}")
        self.dtype = _token_type(file, start[: _HEADER.size])

    def bounds(self, tokens_file: str, tokens_bytes: int) -> Iterator[Any]:
        """The offsets at which documents begin and the last one ends."""
        import numpy

        firsts = self._first_sequences()
        waiting = next(firsts, None)
        passed = previous = 0
        for offsets in self._sequence_bounds():
            while waiting is not None and (count := waiting.searchsorted(passed + len(offsets))):
                bounds = offsets[waiting[:count] - passed]
                if numpy.diff(bounds, prepend=previous).max() > RECORD_BYTES_MAX:
                    raise ValueError(f"a document of {tokens_file} has 4 GiB or more: read it with token_records")
                yield bounds
                previous = bounds[-1]
                waiting = waiting[count:] if count < len(waiting) else next(firsts, None)
            passed += len(offsets)
        if previous != tokens_bytes:
            raise ValueError(f"{tokens_file} has {tokens_bytes} bytes, and its .idx file describes {previous}")

    def _sequence_bounds(self) -> Iterator[Any]:
        import numpy

        end = 0
        all_offsets = self._column(4 * self._sequences, 8, self._sequences)
        for lengths, offsets in zip(self._column(0, 4, self._sequences), all_offsets):
            bounds = end + numpy.append(0, lengths.cumsum(dtype=numpy.int64) * self.dtype.itemsize)
            if (lengths < 0).any() or (bounds[:-1] != offsets).any():
                raise ValueError(f"{self._file} is damaged: the offsets of its sequences do not follow from their lengths")
            yield offsets
            end = bounds[-1]
        yield numpy.array([end], numpy.int64)

    def _first_sequences(self) -> Iterator[Any]:
        import numpy

        damaged = ValueError(f"{self._file} is damaged: its documents do not follow each other")
        last = None
        for firsts in self._column(12 * self._sequences, 8, self._documents):
            follows = firsts[0] == 0 if last is None else firsts[0] >= last
            last = int(firsts[-1])
            if not follows or last > self._sequences or (firsts[1:] < firsts[:-1]).any():
                raise damaged
            yield firsts
        if last is None:
            raise damaged
        # A writer may end no documents. Then each sequence is one.
        for first in range(last + 1, self._sequences + 1, _ENTRIES_AT_ONCE):
            yield numpy.arange(first, min(first + _ENTRIES_AT_ONCE, self._sequences + 1))

    def _column(self, offset: int, entry_bytes: int, count: int) -> Iterator[Any]:
        import numpy

        for first in range(0, count, _ENTRIES_AT_ONCE):
            length = entry_bytes * min(count - first, _ENTRIES_AT_ONCE)
            (content,) = self._read([_HEADER.size + offset + entry_bytes * first], [length])
            yield numpy.frombuffer(content, f"<i{entry_bytes}")
