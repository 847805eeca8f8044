"""The index of the documents in Megatron's `.bin` files, from the `.idx` file beside each."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Any

from torchfs._client.agent import Agent, agent_for
from torchfs._datasets.file_formats import START_BYTES, foreign_format
from torchfs._datasets.file_starts import starts_of
from torchfs._datasets.indexed_files import IndexedFile, file_version
from torchfs._datasets.left_out import FileChoice
from torchfs._datasets.record_files import FileRunsIndex, Files, exists, indexed_files, named_paths, pieces_of
from torchfs.notices import warn
from torchfs.records import RECORD_BYTES_MAX, Range

# The magic, the version, the type of a token, and the numbers of sequences and of bounds of documents.
_HEADER = struct.Struct("<9sQBQQ")
_MAGIC = b"MMIDIDX\0\0"
_TOKEN_TYPES = dict(enumerate(("u1", "i1", "<i2", "<i4", "<i8", "<f8", "<f4", "<u2"), 1))
_SUFFIXES = (".idx", ".bin")


class _DocumentIndex(FileRunsIndex):
    def __init__(self, agent: Agent, files: list[tuple[str, IndexedFile]]) -> None:
        self._documents = [_read_index(agent, file, version.size) for file, version in files]
        super().__init__(agent, files, (len(bounds) - 1 for _, bounds in self._documents))

    def _ranges(self, positions: Iterable[int]) -> list[Range]:
        found = ((number, self._documents[number][1][row : row + 2].tolist()) for number, row in self._locate(positions))
        return [(number, start, end - start) for number, (start, end) in found]

    def _decode(self, number: int, content: bytes) -> Any:
        import numpy

        # PyTorch wants arrays that can be written.
        return numpy.frombuffer(bytearray(content), self._documents[number][0])


def megatron_records(files: Files, *, meta: str | None = None) -> FileRunsIndex:
    """The documents of Megatron's indexed datasets. A sample is a numpy array with the tokens of all sequences of one.

    files: the prefix of a `.bin` and an `.idx` file, one of the two, a directory, a pattern, or a list of these.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    agent, prefixes = agent_for(meta), []
    for given in named_paths(agent, files):
        if not given.endswith(_SUFFIXES) and any(exists(agent, given + suffix) for suffix in _SUFFIXES):
            prefixes.append(given)
        elif found := [file[:-4] for file, _ in indexed_files(agent, given, FileChoice(_SUFFIXES)) if file.endswith(_SUFFIXES)]:
            prefixes.extend(dict.fromkeys(found))
        else:
            raise ValueError(f"{given} names no file that ends with .idx or .bin")
    return _DocumentIndex(agent, indexed_files(agent, [f"{prefix}.bin" for prefix in prefixes], FileChoice(())))


def token_types(agent: Agent, files: Iterable[str]) -> dict[str, Any]:
    """The types of the tokens in those `.bin` files that have an index of Megatron beside them."""
    indexes = {f"{file[:-4]}.idx": file for file in files if file.endswith(".bin")}
    types = {}
    unknown = None
    for index, start in starts_of(agent, list(indexes), _HEADER.size).items():
        if start.startswith(_MAGIC):
            try:
                types[indexes[index]] = _token_type(index, start)
            except ValueError as error:
                # Other libraries, such as fairseq, use the same magic with further types.
                unknown = unknown or error
    if unknown:
        warn(f"the type of the tokens is not checked, because {unknown}")
    return types


def _token_type(file: str, header: bytes) -> Any:
    import numpy

    if len(header) < _HEADER.size:
        raise ValueError(f"{file} is truncated: it has {len(header)} bytes, and its header needs {_HEADER.size}")
    _, version, code, _, _ = _HEADER.unpack(header)
    if version != 1 or code not in _TOKEN_TYPES:
        raise ValueError(f"{file} has version {version} and the type {code}, but only version 1 and the types 1 to 8 are known")
    return numpy.dtype(_TOKEN_TYPES[code])


def _read_index(agent: Agent, tokens_file: str, tokens_bytes: int) -> tuple[Any, Any]:
    """The type of the tokens, and the offsets at which documents begin and the last one ends."""
    import numpy

    file = f"{tokens_file[:-4]}.idx"
    pieces = pieces_of(agent, file, file_version(agent, file))
    content = bytearray(next(pieces, b""))
    if not content.startswith(_MAGIC):
        other = foreign_format(bytes(content[:START_BYTES])) or "damaged, or was not written with `--dataset-impl mmap`"
        raise ValueError(f"{file} is no index of Megatron: it is {other}")
    for piece in pieces:
        content += piece
    *_, sequences, documents = _HEADER.unpack(content[: _HEADER.size].ljust(_HEADER.size, b"\0"))
    if len(content) < (needed := _HEADER.size + 12 * sequences + 8 * documents):
        raise ValueError(f"{file} is truncated: it has {len(content)} bytes, and needs {needed}")
    dtype = _token_type(file, bytes(content[: _HEADER.size]))
    lengths = numpy.frombuffer(content, "<i4", sequences, _HEADER.size)
    offsets = numpy.frombuffer(content, "<i8", sequences, _HEADER.size + 4 * sequences)
    firsts = numpy.frombuffer(content, "<i8", documents, _HEADER.size + 12 * sequences)
    bounds = numpy.append(0, lengths.cumsum(dtype=numpy.int64) * dtype.itemsize)
    if (lengths < 0).any() or (bounds[:-1] != offsets).any():
        raise ValueError(f"{file} is damaged: the offsets of its sequences do not follow from their lengths")
    if not documents or firsts[0] or firsts[-1] > sequences or (firsts[1:] < firsts[:-1]).any():
        raise ValueError(f"{file} is damaged: its documents do not follow each other")
    if bounds[-1] != tokens_bytes:
        raise ValueError(f"{tokens_file} has {tokens_bytes} bytes, and its .idx file describes {bounds[-1]}")
    # A writer may end no documents. Then each sequence is one.
    bounds = numpy.append(bounds[firsts], bounds[firsts[-1] + 1 :])
    if numpy.diff(bounds).max(initial=0) > RECORD_BYTES_MAX:
        raise ValueError(f"a document of {tokens_file} has 4 GiB or more: read it with token_records")
    return dtype, bounds
