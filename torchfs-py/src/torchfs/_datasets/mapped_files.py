"""`MappedFiles`: the files behind the addresses of this process."""

from __future__ import annotations

import ctypes
import mmap
import os
from bisect import bisect_right
from collections.abc import Iterable


class MappedFiles:
    """The mappings at the time of its creation."""

    def __init__(self) -> None:
        self._starts: list[int] = []
        # The end of each mapping, its file, and the address that the first byte of the file would have.
        self._mappings: list[tuple[int, str, int]] = []
        with open("/proc/self/maps", "rb") as lines:
            for line in lines:
                addresses, _, offset, _, _, *name = line.rstrip(b"\n").split(maxsplit=5)
                if name and name[0].startswith(b"/"):
                    start, end = (int(each, 16) for each in addresses.split(b"-"))
                    # A file also has this suffix after its mount has invalidated the name.
                    path = os.fsdecode(name[0].removesuffix(b" (deleted)").replace(rb"\012", b"\n"))
                    self._starts.append(start)
                    self._mappings.append((end, path, start - int(offset, 16)))

    def locate(self, address: int) -> tuple[str, int] | None:
        """The file and the offset in it. None for other memory."""
        if position := bisect_right(self._starts, address):
            end, path, origin = self._mappings[position - 1]
            if address < end:
                return path, address - origin
        return None


def load_pages(addresses: Iterable[int]) -> None:
    """Starts to read the mapped pages at these addresses concurrently. After an error, page faults read them."""
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
    for address in addresses:
        madvise(address, mmap.PAGESIZE, mmap.MADV_WILLNEED)
