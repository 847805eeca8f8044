"""Indexes of token files and `.npy` files. Their records are computed, so the index of any number of them takes no memory."""

from __future__ import annotations

import ast
import math
import re
import struct
from bisect import bisect_right
from collections.abc import Iterable
from itertools import accumulate
from operator import index
from typing import Any, NamedTuple

from torchfs._client.agent import Agent, agent_for
from torchfs._datasets.file_formats import START_BYTES, foreign_format, foreign_to_tokens, is_text
from torchfs._datasets.indexed_files import IndexedFile, read_indexed
from torchfs._datasets.left_out import FileChoice
from torchfs._datasets.megatron_records import token_types
from torchfs._datasets.record_files import Files, indexed_files
from torchfs.records import RECORD_BYTES_MAX, Range, RecordIndex

_NPY_MAGIC = b"\x93NUMPY"
_NPY_HEADER_BYTES_MAX = 1 << 20

# The header of llm.c has 256 int32. It begins with a magic and a version, which tell the type, and the number of tokens.
_LLMC_HEADER_BYTES = 1024
_LLMC_TYPES = {struct.pack("<2i", 20240520, 1): "<u2", struct.pack("<2i", 20240801, 7): "<u4"}

# A string, or a whole number as Python 2 wrote it: `6L`.
_STRING_OR_LONG = re.compile(r"""('(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*")|(\d)L""")


class _Rows(NamedTuple):
    """The records of one file: `rows` arrays of `shape`, every `stride` bytes from `offset`."""

    file: str
    version: IndexedFile
    offset: int
    stride: int
    rows: int
    dtype: Any
    shape: tuple[int, ...]


class _ArrayIndex(RecordIndex):
    def __init__(self, agent: Agent, files: list[_Rows]) -> None:
        import numpy

        self._agent, self._array = agent, numpy.ndarray
        self.files = [each.file for each in files]
        self._versions = {number: each.version for number, each in enumerate(files)}
        self._layouts = [(each.shape, each.dtype) for each in files]
        self._ends = list(accumulate(each.rows for each in files))
        # Record `position` of the whole index is at `origin + position * stride` in its file.
        self._places = []
        for each, end in zip(files, self._ends):
            length = math.prod(each.shape) * each.dtype.itemsize
            if length > RECORD_BYTES_MAX:
                raise ValueError(f"a record of {each.file} has {length} bytes, and must have less than 4 GiB")
            self._places.append((each.offset - (end - each.rows) * each.stride, each.stride, length))

    def __len__(self) -> int:
        return self._ends[-1] if self._ends else 0

    def _ranges(self, positions: Iterable[int]) -> list[Range]:
        ends, places, ranges = self._ends, self._places, []
        for position in map(range(len(self)).__getitem__, positions):
            number = bisect_right(ends, position)
            origin, stride, length = places[number]
            ranges.append((number, origin + position * stride, length))
        return ranges

    def _decode(self, number: int, content: bytes) -> Any:
        shape, dtype = self._layouts[number]
        # PyTorch wants arrays that can be written.
        row = self._array(shape, dtype, bytearray(content))
        return row if shape else row[()]

    def _layout(self) -> list[bytes]:
        return [repr((self._ends, self._places, [(shape, dtype.str) for shape, dtype in self._layouts])).encode()]


def token_records(
    files: Files, length: int, dtype: Any = None, *, stride: int | None = None, header_bytes: int = 0, meta: str | None = None
) -> RecordIndex:
    """Sequences of `length` tokens. A sample is a numpy array. No sequence spans two files, so a shorter rest is left out.

    files: a file, a directory of `.bin` and `.npy` files, a pattern such as `train-*.bin`, or a list of these.
    dtype: the type of a token, such as "uint16". A `.npy` file, a header of llm.c, or Megatron's `.idx` beside a file tells it.
    stride: the tokens from the start of one sequence to the next, by default `length`.
    header_bytes: what precedes the tokens in each file that is not in the format `.npy`. That of llm.c is recognized.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    import numpy

    length, step, header_bytes = index(length), index(length if stride is None else stride), index(header_bytes)
    if length < 1 or step < 1 or header_bytes < 0:
        raise ValueError(f"length and stride are at least 1, and header_bytes at least 0: not {length}, {step}, {header_bytes}")
    agent, found, tokens_max = agent_for(meta), [], 0
    started = list(_with_starts(agent, files, (".bin", ".npy")))
    indexed_types = token_types(agent, (file for file, _, _ in started))
    for file, version, start in started:
        if header := _npy_header(agent, file, version, start):
            offset, kind, shape = header
            if dtype is not None and numpy.dtype(dtype) != kind:
                raise ValueError(f"{file} holds {kind}, not {numpy.dtype(dtype)}")
            tokens = math.prod(shape)
        elif other := foreign_to_tokens(start, has_header=header_bytes > 0):
            raise ValueError(f"{file} is {other}: tokens must be raw, as from array.tofile, or in the format .npy")
        else:
            size = version.size
            offset, stated = _llmc_layout(file, size, start, header_bytes) or (header_bytes, indexed_types.get(file))
            kind = _chosen_type(file, dtype, stated)
            if stated is None and not header_bytes and kind.itemsize > 1 and is_text(start):
                advice = 'jsonl_records and line_records read its lines, and dtype="uint8" makes each byte a token'
                raise ValueError(f"{file} is text, so its bytes make no tokens of {kind}: {advice}")
            tokens, rest = divmod(size - offset, kind.itemsize)
            if tokens < 0 or rest:
                raise ValueError(f"the {size} bytes of {file} are not a header of {offset} bytes and whole tokens of {kind}")
        rows = len(range(0, tokens - length + 1, step))
        found.append(_Rows(file, version, offset, step * kind.itemsize, rows, kind, (length,)))
        tokens_max = max(tokens_max, tokens)
    if tokens_max < length:
        reason = f"one has {length} tokens and spans no files, and the longest file has {tokens_max}"
        raise ValueError(f"the index has no records: {reason}")
    return _ArrayIndex(agent, found)


def npy_records(files: Files, *, meta: str | None = None) -> RecordIndex:
    """The rows of `.npy` files, one file after the other. A sample equals `numpy.load(file)[row]`.

    files: a file, a directory of `.npy` files, a pattern such as `train-*.npy`, or a list of these.
    meta: the metadata nodes of the cluster, as for `--meta`.
    """
    agent, found = agent_for(meta), []
    for file, version, start in _with_starts(agent, files, (".npy",)):
        if (header := _npy_header(agent, file, version, start)) is None:
            other = foreign_format(start)
            raise ValueError(f"{file} is not in the format .npy" + (f": it is {other}" if other else ""))
        offset, dtype, shape = header
        if not shape:
            raise ValueError(f"{file} holds a single value, and has no rows")
        found.append(_Rows(file, version, offset, math.prod(shape[1:]) * dtype.itemsize, shape[0], dtype, shape[1:]))
    if not any(each.rows for each in found):
        raise ValueError(f"the index has no records: its arrays have no rows, such as {found[0].file}")
    return _ArrayIndex(agent, found)


def _with_starts(agent: Agent, files: Files, suffixes: tuple[str, ...]) -> Iterable[tuple[str, IndexedFile, bytes]]:
    """Each file, its version, and its first bytes."""
    found = indexed_files(agent, files, FileChoice(suffixes))
    paths, versions = [path for path, _ in found], [version for _, version in found]
    return zip(paths, versions, read_indexed(agent, paths, versions, [0] * len(found), [START_BYTES] * len(found)))


def _llmc_layout(file: str, size: int, start: bytes, header_bytes: int) -> tuple[int, Any] | None:
    """The offset and type of the tokens in a file that begins with `start`; None for another format."""
    import numpy

    if start[:8] not in _LLMC_TYPES:
        return None
    kind = numpy.dtype(_LLMC_TYPES[start[:8]])
    tokens = int.from_bytes(start[8:12], "little")
    if 0 < header_bytes < _LLMC_HEADER_BYTES:
        raise ValueError(f"{file} has a header of llm.c with {_LLMC_HEADER_BYTES} bytes, not {header_bytes}: omit header_bytes")
    # A writer may have kept the magic for wider tokens.
    if tokens and size == _LLMC_HEADER_BYTES + 4 * tokens:
        kind = numpy.dtype("<u4")
    if size != (needed := _LLMC_HEADER_BYTES + tokens * kind.itemsize):
        raise ValueError(f"{file} has {size} bytes, and its header of llm.c describes {needed}")
    return header_bytes or _LLMC_HEADER_BYTES, kind


def _chosen_type(file: str, dtype: Any, stated: Any) -> Any:
    """`dtype` is from the user, and `stated` from the header or index of the file. Either may be None."""
    import numpy

    if dtype is None:
        if stated is None:
            usual = 'That is often dtype="uint16" for a vocabulary below 65,500, and "int32" for a larger one'
            raise ValueError(f"{file} does not record the type of its tokens: pass the one that it was written with. {usual}")
        return stated
    kind = numpy.dtype(dtype)
    if kind.hasobject or not kind.itemsize:
        raise ValueError(f"{kind} is no type of tokens")
    if stated is None or kind == stated:
        return kind
    # No token is negative, or reaches 2**31.
    if kind.str.replace("i", "u") == stated.str.replace("i", "u") and (kind.kind == "u" or kind.itemsize >= 4):
        return kind
    raise ValueError(f"{file} holds {stated}, not {kind}, as its header or its .idx file says: omit dtype")


def _npy_header(agent: Agent, file: str, version: IndexedFile, start: bytes) -> tuple[int, Any, tuple[int, ...]] | None:
    """The offset, type and shape of the array in a file that begins with `start`; None for another format."""
    from numpy.lib.format import descr_to_dtype

    if not start.startswith(_NPY_MAGIC):
        return None
    # numpy has no public function for the header of version 3.
    try:
        text_offset, encoding = {1: (10, "latin1"), 2: (12, "latin1"), 3: (12, "utf8")}[start[6]]
        offset = text_offset + int.from_bytes(start[8:text_offset], "little")
        if len(start) < offset <= _NPY_HEADER_BYTES_MAX:
            (start,) = read_indexed(agent, [file], [version], [0], [offset])
        fields = ast.literal_eval(_STRING_OR_LONG.sub(r"\1\2", start[text_offset:offset].decode(encoding)))
        dtype, shape, by_columns = descr_to_dtype(fields["descr"]), tuple(map(index, fields["shape"])), fields["fortran_order"]
        if min(shape, default=0) < 0:
            raise ValueError(shape)
    except (LookupError, SyntaxError, TypeError, ValueError) as error:
        raise ValueError(f"the .npy header of {file} is damaged or of an unknown version") from error
    if dtype.hasobject:
        raise ValueError(f"{file} holds pickled objects, which have no fixed offset")
    if by_columns and sum(each > 1 for each in shape) > 1:
        raise ValueError(f"{file} is in Fortran order, so its rows are not contiguous: save numpy.ascontiguousarray(array)")
    if version.size < (needed := offset + math.prod(shape) * dtype.itemsize):
        raise ValueError(f"{file} has {version.size} bytes, and its array needs {needed}")
    if version.size > needed and read_indexed(agent, [file], [version], [needed], [len(_NPY_MAGIC)]) == [_NPY_MAGIC]:
        raise ValueError(f"{file} has a further .npy header at offset {needed}: save each array in a file of its own")
    return offset, dtype, shape
