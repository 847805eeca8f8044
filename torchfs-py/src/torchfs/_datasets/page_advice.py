"""`advise`: loads the exact pages of a batch into the page cache, just before another library reads them from a mount.

The library's own reads and page faults would start the kernel's readahead, and wait for bytes that no order has prefetched.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import resource
import stat
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress

PAGE_BYTES = mmap.PAGESIZE

# The kernel cuts longer advice to the readahead of the mount.
_PIECE_BYTES = 128 << 10
# Further pages of a batch might evict its first ones.
_BATCH_BYTES_MAX = 256 << 20
_DESCRIPTORS_MAX = 64

# A file, the offset of its first page, and the end of its last page.
PageSpan = tuple[str, int, int]


def page_spans(ranges: Iterable[tuple[str, int, int]]) -> list[PageSpan]:
    """The pages of `(file, offset, length)`, sorted. Ranges with shared or adjacent pages are joined."""
    spans: list[PageSpan] = []
    for file, offset, length in sorted(ranges):
        if not length:
            continue
        start = offset & -PAGE_BYTES
        end = (offset + length + PAGE_BYTES - 1) & -PAGE_BYTES
        if spans and start <= spans[-1][2] and file == spans[-1][0]:
            _, start, earlier_end = spans.pop()
            end = max(end, earlier_end)
        spans.append((file, start, end))
    return spans


def advise(point: str, spans: Sequence[PageSpan]) -> None:
    """Starts to read pages of the mount at `point`, in their order. An error is left to the library that reads them."""
    room = _BATCH_BYTES_MAX
    with suppress(OSError), ExitStack() as opened:
        borrowed = _open_files(point)
        descriptors: dict[str, int] = {}
        statuses: dict[str, os.stat_result] = {}
        for file, start, end in spans:
            try:
                status = statuses[file] = statuses.get(file) or os.stat(file)
                # Readahead cannot exceed a whole file.
                if (start == 0 and end >= status.st_size) or not stat.S_ISREG(status.st_mode):
                    continue
                descriptor = borrowed.get(status.st_ino, descriptors.get(file))
                if descriptor is None:
                    if len(descriptors) == _DESCRIPTORS_MAX:
                        opened.close()
                        descriptors.clear()
                    descriptor = descriptors[file] = os.open(file, os.O_RDONLY)
                    opened.callback(os.close, descriptor)

                end = min(end, status.st_size, start + room)
                for offset in range(start, end, _PIECE_BYTES):
                    os.posix_fadvise(descriptor, offset, min(_PIECE_BYTES, end - offset), os.POSIX_FADV_WILLNEED)
                room -= max(end - start, 0)
            except OSError:
                continue


def has_page(point: str, file: str, offset: int) -> bool | None:
    """Whether the page cache has a page of the mount at `point`. It loads the page. None if that cannot be found out.

    mincore(2) answers only to users who may write the file. A major page fault shows the same to anyone.
    """
    with suppress(OSError), ExitStack() as opened:
        status = os.stat(file)
        if offset >= status.st_size or not stat.S_ISREG(status.st_mode):
            return None
        descriptor = _open_files(point).get(status.st_ino)
        if descriptor is None:
            descriptor = os.open(file, os.O_RDONLY)
            opened.callback(os.close, descriptor)

        # The module `mmap` would close a duplicate of the descriptor.
        libc = ctypes.CDLL(None)
        libc.mmap.restype = ctypes.c_void_p
        length = ctypes.c_size_t(PAGE_BYTES)
        page = ctypes.c_void_p(libc.mmap(None, length, mmap.PROT_READ, mmap.MAP_PRIVATE, descriptor, ctypes.c_int64(offset)))
        if page.value == ctypes.c_void_p(-1).value:
            return None
        opened.callback(libc.munmap, page, length)
        libc.madvise(page, length, mmap.MADV_RANDOM)

        # The kernel touches the page, so that a failed read gives an error instead of SIGBUS.
        reading_end, writing_end = os.pipe()
        opened.callback(os.close, reading_end)
        opened.callback(os.close, writing_end)
        faults = resource.getrusage(resource.RUSAGE_THREAD).ru_majflt
        if libc.write(writing_end, page, ctypes.c_size_t(1)) == 1:
            return resource.getrusage(resource.RUSAGE_THREAD).ru_majflt == faults
    return None


def _open_files(point: str) -> dict[int, int]:
    """The descriptors of this process on a mount, by inode. Closing a second one would release its POSIX locks on the file."""
    found = {}
    prefix = os.path.join(point, "")
    for name in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            if os.readlink(f"/proc/self/fd/{name}").startswith(prefix):
                found[os.fstat(int(name)).st_ino] = int(name)
    return found
