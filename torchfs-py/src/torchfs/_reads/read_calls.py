"""The file and range that a paused system call is about to read, from /proc."""

from __future__ import annotations

import os
import stat
import struct
from collections.abc import Collection

from torchfs._reads.seccomp import SystemCall
from torchfs.records import Record

_IOV_MAX = 1024
# As an offset: the position of the descriptor.
_CURRENT = -1


def range_of(call: SystemCall, devices: Collection[int]) -> Record | None:
    """None unless the call reads bytes of a regular file on one of the devices."""
    descriptor = call.arguments[1 if call.name == "sendfile" else 0]
    file = whole_file(call.thread, descriptor, devices)
    if file is None:
        return None

    try:
        offset, length = _offset_and_length(call)
        if offset == _CURRENT:
            offset = int(_read(f"/proc/{call.thread}/fdinfo/{descriptor}", 0, 64).split()[1])
    except (OSError, struct.error):
        # The thread has ended, or the call is about to fail for a bad address.
        return None
    length = min(length, file.length - offset)
    return Record(file.file, offset, length) if offset >= 0 and length > 0 else None


def whole_file(thread: int, descriptor: int, devices: Collection[int]) -> Record | None:
    """The path and size of an open file. None unless it is a regular file on one of the devices."""
    link = f"/proc/{thread}/fd/{descriptor}"
    try:
        status = os.stat(link)
        if status.st_dev in devices and stat.S_ISREG(status.st_mode):
            return Record(os.readlink(link), 0, status.st_size)
    except OSError:
        # The call reports a bad descriptor to its own caller.
        pass
    return None


def _offset_and_length(call: SystemCall) -> tuple[int, int]:
    def words(address: int, count: int) -> tuple[int, ...]:
        return struct.unpack(f"{count}q", _read(f"/proc/{call.thread}/mem", address, 8 * count))

    def offset_at(address: int) -> int:
        return words(address, 1)[0] if address else _CURRENT

    arguments = call.arguments
    if call.name == "sendfile":
        return offset_at(arguments[2]), arguments[3]
    if call.name in ("splice", "copy_file_range"):
        return offset_at(arguments[1]), arguments[4]

    offset = _CURRENT if call.name in ("read", "readv") else arguments[3]
    if call.name in ("read", "pread64"):
        return offset, arguments[2]
    vectors = words(arguments[1], 2 * min(arguments[2], _IOV_MAX))
    return offset, sum(vectors[1::2])


def _read(path: str, offset: int, length: int) -> bytes:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.pread(descriptor, length, offset)
    finally:
        os.close(descriptor)
