"""Finds the members of a tar archive by the rules of `torchfs unpack`. tests/test_tar_readings.py compares the two.

The module tarfile is not used: it takes a cut, a damaged header and the end of the first of several archives for the end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from torchfs._datasets.file_formats import foreign_format

BLOCK_BYTES = 512
_EXTENSION_BYTES_MAX = 16 << 20
_ZEROS = bytes(BLOCK_BYTES)

# Reads a length at an offset.
ReadAt = Callable[[int, int], bytes]


class TarMember(NamedTuple):
    name: str
    # "file", "sparse", "hard link" or "other"
    kind: str
    link: str
    # Where its first header begins, and its content.
    start: int
    offset: int
    size: int


class TarFormatError(ValueError):
    """Its text continues a sentence that begins with the name of the archive."""


def tar_members(read: ReadAt, size: int, *, needs_end_marker: bool = True) -> Iterator[TarMember]:
    """The members of `size` bytes. Archives that follow each other count as one."""
    shared: dict[bytes, bytes] = {}
    # What extended headers say about the next member.
    own: dict[bytes, bytes] | None = None
    position = start = 0
    while position < size or needs_end_marker:
        position, header = _next_header(read, position)
        if header is None:
            break
        if own is None:
            start = position
        kind, offset = header[156:157], position + BLOCK_BYTES
        if kind == b"M":
            raise TarFormatError("is a later volume of a multi-volume archive, which is not supported")
        member, length = None, 0
        try:
            if kind in b"gxXLK":
                length = _number(header[124:136])
                if length > _EXTENSION_BYTES_MAX:
                    raise ValueError(f"its extension has {length} bytes")
                if offset + length <= size:
                    if kind == b"g":
                        shared.update(_extension(kind, read(offset, length)))
                    else:
                        own = {**(shared if own is None else own), **_extension(kind, read(offset, length))}
            elif kind == b"V":
                # The label of a volume is no member.
                own = None
            else:
                member, own = _member(read, header, shared if own is None else own, start, offset), None
                offset, length = member.offset, member.size
        except ValueError as error:
            raise TarFormatError(f"has a damaged header at offset {position}: {error}") from None
        position = padded(offset + length)
        if position > size:
            raise _truncated(f"in the member at offset {start}")
        if member:
            yield member
    if own is not None:
        raise _truncated(f"in the member at offset {start}")


def padded(offset: int) -> int:
    return offset + -offset % BLOCK_BYTES


def _next_header(read: ReadAt, first: int) -> tuple[int, bytes | None]:
    """The offset and bytes of the next header. None at the end of the file, which must follow an end marker of zeros."""
    position = first
    while (block := read(position, BLOCK_BYTES)) == _ZEROS:
        position += BLOCK_BYTES
    zero_blocks = (position - first) // BLOCK_BYTES
    if zero_blocks != 1 and _is_header(block):
        return position, block
    if position == 0:
        if found := foreign_format(block) if block[257:262] != b"ustar" else None:
            raise TarFormatError(f"is {found}, and no plain tar file: `torchfs unpack` makes files of the members of archives")
        raise TarFormatError("is damaged or no tar file" if block else "is empty, and so no tar file")
    if not zero_blocks:
        if len(block) < BLOCK_BYTES:
            raise _truncated(f"at offset {position}, without an end marker")
        raise TarFormatError(f"has a damaged header at offset {position}")
    if not any(block):
        return position, None
    if zero_blocks == 1:
        raise TarFormatError(f"has a damaged header at offset {first}: it consists of zeros")
    raise TarFormatError(f"is damaged: other data follows the end of the archive, at offset {position}")


def _is_header(block: bytes) -> bool:
    """Whether a block has the checksum of a header. Old programs added its bytes with a sign."""
    try:
        stored = _number(block[148:156])
    except ValueError:
        return False
    counted = block[:148] + block[156:]
    total = sum(counted) + 8 * ord(" ")
    return len(block) == BLOCK_BYTES and (stored == total or stored == total - 256 * sum(byte > 127 for byte in counted))


def _member(read: ReadAt, header: bytes, records: dict[bytes, bytes], start: int, offset: int) -> TarMember:
    kind, name = header[156:157], _until_nul(header[:100])
    if header[257:263] == b"ustar\0" and header[345]:
        name = _until_nul(header[345:500]) + b"/" + name
    name = records.get(b"GNU.sparse.name") or records.get(b"path") or name
    # Links, devices, directories and pipes have no data, whatever their size says. Old archives mark a directory by its name.
    if kind in b"123456" or (kind in b"\x0007" and name.endswith(b"/")):
        link = records.get(b"linkpath") or _until_nul(header[157:257])
        return TarMember(_text(name), "hard link" if kind == b"1" else "other", _text(link), start, offset, 0)
    size = _decimal(records[b"size"]) if records.get(b"size") else _number(header[124:136])
    is_continued = kind == b"S" and header[482]
    while is_continued:
        is_continued = any(read(offset, BLOCK_BYTES)[504:505])
        offset += BLOCK_BYTES
    is_sparse = kind == b"S" or any(value and key.startswith(b"GNU.sparse.") for key, value in records.items())
    # POSIX makes a regular file of every unknown type.
    described = "other" if kind == b"D" or name.endswith(b"/") else "sparse" if is_sparse else "file"
    return TarMember(_text(name), described, "", start, offset, size)


def _extension(kind: bytes, data: bytes) -> dict[bytes, bytes]:
    """A long name of GNU, or PAX records of the form `LENGTH KEY=VALUE\\n`."""
    if kind in b"LK":
        return {b"path" if kind == b"L" else b"linkpath": _until_nul(data)}
    records, at = {}, 0
    while at < len(data) and data[at]:
        space = data.find(b" ", at)
        end = at + _decimal(data[at : max(space, at)])
        key, equals, value = data[space + 1 : end].partition(b"=")
        if end > len(data) or not equals or not value.endswith(b"\n"):
            raise ValueError("a PAX record is malformed")
        # An empty value ends an earlier one, so that the header counts again.
        records[key] = value[:-1]
        at = end
    return records


def _number(field: bytes) -> int:
    """Octal digits, or base 256 after a set first bit."""
    if field[:1] >= b"\x80":
        return int.from_bytes(bytes([field[0] & 0x7F]) + field[1:], "big")
    digits = _until_nul(field).strip()
    if not digits.isdigit():
        raise ValueError("a number is malformed")
    return int(digits, 8)


def _decimal(digits: bytes) -> int:
    if not digits.isdigit():
        raise ValueError("a PAX record is malformed")
    return int(digits)


def _until_nul(field: bytes) -> bytes:
    return field.partition(b"\0")[0]


def _text(name: bytes) -> str:
    return name.decode(errors="surrogateescape")


def _truncated(place: str) -> TarFormatError:
    return TarFormatError(f"is truncated: unexpected end {place}")
