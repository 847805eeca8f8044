"""A filter that pauses the system calls which read or map files, for seccomp_unotify(2). Each call then continues unchanged."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import re
import struct
import sys
from array import array
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from torchfs._reads import linux


class SystemCall(NamedTuple):
    name: str
    thread: int
    arguments: list[int]


class _Architecture(NamedTuple):
    audit_code: int
    seccomp_number: int
    # In the order of _NAMES.
    numbers: tuple[int, ...]


_NAMES = ("read", "pread64", "readv", "preadv", "preadv2", "sendfile", "splice", "copy_file_range", "munmap", "mmap")
_ARCHITECTURES = {
    "x86_64": _Architecture(0xC000003E, 317, (0, 17, 19, 295, 327, 40, 275, 326, 11, 9)),
    "aarch64": _Architecture(0xC00000B7, 277, (63, 67, 65, 69, 286, 71, 76, 285, 215, 222)),
}

_PR_SET_NO_NEW_PRIVS = 38
_SET_MODE_FILTER = 1
_FLAG_NEW_LISTENER = 8
_FLAG_WAIT_KILLABLE_RECV = 32
_FLAG_CONTINUE = 1
_FLAG_SYNC_WAKE_UP = 1
_IOCTL_RECV = 0xC0502100
_IOCTL_SEND = 0xC0182101
_IOCTL_SET_FLAGS = 0x40082104
_RET_ALLOW = 0x7FFF0000
_RET_USER_NOTIF = 0x7FC00000

# Instructions of classic BPF, and offsets in struct seccomp_data.
_LOAD = 0x20
_JUMP_IF_EQUAL = 0x15
_JUMP_IF_SET = 0x45
_RETURN = 0x06
_NUMBER_AT = 0
_ARCHITECTURE_AT = 4
_MMAP_FLAGS_AT = 40

# Of struct seccomp_notif: the id, the thread, the number of the call, and its arguments.
_NOTIFICATION = struct.Struct("=QI4xi12x6q")
_RESPONSE = struct.Struct("=Q12xI")


def install_filter() -> int:
    """Filters this thread, and its later threads and processes, for good. Returns the descriptor for a `CallListener`."""
    system = os.uname()
    if system.machine not in _ARCHITECTURES or sys.maxsize < 2**32:
        raise OSError(errno.ENOSYS, f"it needs a 64-bit Python on x86_64 or aarch64, and this is {system.machine}")
    if tuple(map(int, re.findall(r"\d+", system.release)[:2])) < (5, 5):
        raise OSError(errno.ENOSYS, f"it needs Linux 5.5, and this is {system.release}")

    architecture = _ARCHITECTURES[system.machine]
    instructions = _instructions(architecture)
    address, count = instructions.buffer_info()
    program = array("Q", [count, address])

    def install(flags: int) -> int:
        linux.call("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        return linux.call("syscall", architecture.seccomp_number, _SET_MODE_FILTER, flags, program.buffer_info()[0])

    # Linux 5.19 has added this flag.
    with suppress(OSError):
        return install(_FLAG_NEW_LISTENER | _FLAG_WAIT_KILLABLE_RECV)
    try:
        return install(_FLAG_NEW_LISTENER)
    except OSError as error:
        reason = os.strerror(error.errno or 0)
        raise OSError(error.errno, f"the kernel or a sandbox refuses seccomp user notification ({reason})") from None


class CallListener:
    """Receives the calls that a filter has paused."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self._names = dict(zip(_ARCHITECTURES[os.uname().machine].numbers, _NAMES))
        # From Linux 6.6 on, both processes can take turns on one core.
        with suppress(OSError):
            fcntl.ioctl(descriptor, _IOCTL_SET_FLAGS, _FLAG_SYNC_WAKE_UP)

    def serve(self, inspect: Callable[[SystemCall], None]) -> None:
        """Inspects one paused call, and continues it."""
        notification = bytearray(_NOTIFICATION.size)
        if self._control(_IOCTL_RECV, notification):
            identifier, thread, number, *arguments = _NOTIFICATION.unpack(notification)
            inspect(SystemCall(self._names[number], thread, arguments))
            self._control(_IOCTL_SEND, bytearray(_RESPONSE.pack(identifier, _FLAG_CONTINUE)))

    def _control(self, request: int, buffer: bytearray) -> bool:
        """Returns False if a signal has ended the paused call."""
        while True:
            try:
                fcntl.ioctl(self.descriptor, request, buffer)
            except InterruptedError:
                continue
            except FileNotFoundError:
                return False
            return True


def _instructions(architecture: _Architecture) -> array[int]:
    """A jump gives the instructions to skip if its condition holds, and those to skip otherwise."""
    *others, mmap_number = architecture.numbers
    program = [
        (_LOAD, 0, 0, _ARCHITECTURE_AT),
        (_JUMP_IF_EQUAL, 0, len(others) + 5, architecture.audit_code),
        (_LOAD, 0, 0, _NUMBER_AT),
        *((_JUMP_IF_EQUAL, len(others) - position + 2, 0, number) for position, number in enumerate(others)),
        (_JUMP_IF_EQUAL, 0, 3, mmap_number),
        (_LOAD, 0, 0, _MMAP_FLAGS_AT),
        (_JUMP_IF_SET, 1, 0, mmap.MAP_ANONYMOUS),
        (_RETURN, 0, 0, _RET_USER_NOTIF),
        (_RETURN, 0, 0, _RET_ALLOW),
    ]
    return array("Q", b"".join(struct.pack("=HBBI", *instruction) for instruction in program))
