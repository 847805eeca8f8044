"""Cuts a Parquet footer into its row groups, so that pyarrow can decode one without the metadata of all others.

A footer is a struct in Thrift's compact protocol. Only the bounds of its values are parsed here.
"""

from __future__ import annotations

import io
import re
from typing import Any, NamedTuple

# A file ends with the length of its footer, and this.
MAGIC = b"PAR1"
TRAILER_BYTES = 8

_ROW_GROUPS_FIELD = 4
_LIST_OF_ONE_STRUCT = b"\x1c"

_BOOLEANS = (1, 2)
_FIXED_BYTES = {1: 1, 2: 1, 3: 1, 7: 8, 13: 16}
_INTEGERS = (4, 5, 6)
_BINARY = 8
_LISTS = (9, 10)
_STRUCT = 12


class FooterParts(NamedTuple):
    # What precedes and follows the list of row groups.
    head: bytes
    tail: bytes
    # Where each row group begins, and the last one ends.
    bounds: list[int]


def parsed(footer: bytes) -> Any:
    """pyarrow's FileMetaData of a footer without its trailer."""
    from pyarrow.parquet import read_metadata

    return read_metadata(io.BytesIO(MAGIC + footer + len(footer).to_bytes(4, "little") + MAGIC))


def with_one_group(head: bytes, group: bytes, tail: bytes) -> bytes:
    return head + _LIST_OF_ONE_STRUCT + group + tail


def split(footer: bytes) -> FooterParts:
    """pyarrow must have accepted the footer."""
    reader = _ThriftReader(footer, 0)
    field, kind = reader.field(0)
    while field != _ROW_GROUPS_FIELD:
        reader.skip_field(kind)
        field, kind = reader.field(field)
    head = footer[: reader.position]
    count, _ = reader.list_header()

    bounds = _searched_starts(footer, reader.position) if count else []
    if not count or len(bounds) != count:
        bounds = [reader.position]
    reader.position = bounds[-1]
    while len(bounds) <= count:
        reader.skip(_STRUCT)
        bounds.append(reader.position)
    return FooterParts(head, footer[bounds[-1] :], bounds)


def _searched_starts(footer: bytes, first: int) -> list[int]:
    """All groups begin alike, with the list of their columns. Statistics may contain the same bytes, and add false starts.

    This is many times faster than skipping each field.
    """
    reader = _ThriftReader(footer, first)
    reader.field(0)
    reader.list_header()
    pattern = re.compile(b"\0" + re.escape(footer[first : reader.position + 1]))
    return [first, *(match.start() + 1 for match in pattern.finditer(footer, first))]


class _ThriftReader:
    def __init__(self, content: bytes, position: int) -> None:
        self._content = content
        self.position = position

    def field(self, previous: int) -> tuple[int, int]:
        """The number and type of the next field. Type 0 ends a struct."""
        delta, kind = divmod(self._byte(), 16)
        return previous + delta if delta or not kind else self._varint() >> 1, kind

    def list_header(self) -> tuple[int, int]:
        count, kind = divmod(self._byte(), 16)
        return self._varint() if count == 15 else count, kind

    def skip_field(self, kind: int) -> None:
        # The type of a boolean field is its value.
        if kind not in _BOOLEANS:
            self.skip(kind)

    def skip(self, kind: int) -> None:
        if kind in _INTEGERS:
            self._varint()
        elif kind == _STRUCT:
            while inner := self.field(0)[1]:
                self.skip_field(inner)
        elif kind in _LISTS:
            count, inner = self.list_header()
            for _ in range(count):
                self.skip(inner)
        elif kind == _BINARY or kind in _FIXED_BYTES:
            length = _FIXED_BYTES.get(kind) or self._varint()
            self.position += length
        else:
            raise ValueError(f"it has a value of the Thrift type {kind}, which Parquet does not use")

    def _byte(self) -> int:
        self.position += 1
        return self._content[self.position - 1]

    def _varint(self) -> int:
        value = shift = 0
        while (byte := self._byte()) & 0x80:
            value |= (byte & 0x7F) << shift
            shift += 7
        return value | byte << shift
