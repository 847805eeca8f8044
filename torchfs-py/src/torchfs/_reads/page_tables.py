"""The file mappings of a process, and which of their pages are in its page tables."""

from __future__ import annotations

import fcntl
import mmap
import os
import re
from array import array
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from torchfs._reads import linux

_PAGEMAP_SCAN = 0xC0606610
_PAGE_IS_FILE = 4
_PAGE_IS_PRESENT = 8
_PAGE_IS_SWAPPED = 16
_REGIONS_PER_SCAN = 256
_ENTRIES_PER_READ = 1 << 15
# For the top byte of an entry of pagemap: `f` for a page of the file, `m` for a modified copy, and a space for none.
_PAGE_KINDS = bytes(ord(" " if not top & 0xC0 else "f" if top & 0x20 else "m") for top in range(256))

STRIPE_BYTES = 1 << 30

_MREMAP_MAYMOVE = 1
_MREMAP_FIXED = 2
_MADV_PAGEOUT = 21


class FileMapping(NamedTuple):
    start: int
    end: int
    file: str
    offset: int
    is_shared: bool


class PageRun(NamedTuple):
    start: int
    end: int
    # Whether the pages are private copies, which have no other home.
    is_modified: bool


def file_mappings(process: int, devices: Collection[int]) -> list[FileMapping]:
    """The mappings of files on the devices, by address. Programs and their libraries are left out."""
    with open(f"/proc/{process}/maps", "rb") as maps:
        text = maps.read()

    mappings = []
    programs = set()
    for device in devices:
        for match in re.finditer(rb" %02x:%02x \d+ +(/.*)" % (os.major(device), os.minor(device)), text):
            line_start = text.rfind(b"\n", 0, match.start()) + 1
            addresses, access, offset = text[line_start : match.start()].split()[:3]
            start, end = addresses.split(b"-")
            file = os.fsdecode(match[1].replace(b"\\012", b"\n"))
            mappings.append(FileMapping(int(start, 16), int(end, 16), file, int(offset, 16), b"s" in access))
            if b"x" in access:
                programs.add(file)
    return sorted(mapping for mapping in mappings if mapping.file not in programs)


def resident_spans(process: int, devices: Collection[int]) -> Iterator[tuple[int, int]]:
    """The start and end of each mapping on the devices that has a page. The kernel walks all page tables of the process."""
    with open(f"/proc/{process}/smaps", "rb") as smaps:
        text = smaps.read()
    for device in devices:
        for match in re.finditer(rb" %02x:%02x \d+ +/(?:.*\n)+?Rss: +(\d+)" % (os.major(device), os.minor(device)), text):
            if int(match[1]):
                line_start = text.rfind(b"\n", 0, match.start()) + 1
                start, end = text[line_start : match.start()].split()[0].split(b"-")
                yield int(start, 16), int(end, 16)


class PageTables:
    """Reads /proc/PID/pagemap."""

    def __init__(self, process: int) -> None:
        self._descriptor = os.open(f"/proc/{process}/pagemap", os.O_RDONLY)
        self._regions = array("Q", [0, 0, 0] * _REGIONS_PER_SCAN)
        try:
            list(self._scan(0, mmap.PAGESIZE))
            self.can_scan = True
        except OSError:
            self.can_scan = False

    def close(self) -> None:
        os.close(self._descriptor)

    def runs(self, start: int, end: int) -> list[PageRun]:
        """The pages between two addresses that the process has touched."""
        return list(self._scan(start, end) if self.can_scan else self._read_entries(start, end))

    def _scan(self, start: int, end: int) -> Iterator[PageRun]:
        """Needs Linux 6.7. It skips addresses that have no page table."""
        while start < end:
            # A struct pm_scan_arg.
            output = [self._regions.buffer_info()[0], _REGIONS_PER_SCAN, 0]
            masks = [0, 0, _PAGE_IS_PRESENT | _PAGE_IS_SWAPPED, _PAGE_IS_FILE]
            request = array("Q", [96, 0, start, end, 0, *output, *masks])
            count = fcntl.ioctl(self._descriptor, _PAGEMAP_SCAN, request)
            for at in range(0, 3 * count, 3):
                first, start, categories = self._regions[at : at + 3]
                yield PageRun(first, start, not categories & _PAGE_IS_FILE)
            if count < _REGIONS_PER_SCAN:
                return

    def _read_entries(self, start: int, end: int) -> Iterator[PageRun]:
        page = mmap.PAGESIZE
        for address in range(start, end, _ENTRIES_PER_READ * page):
            count = min(_ENTRIES_PER_READ, (end - address) // page)
            kinds = os.pread(self._descriptor, 8 * count, 8 * (address // page))[7::8].translate(_PAGE_KINDS)
            if b"f" in kinds or b"m" in kinds:
                for run in re.finditer(rb"f+|m+", kinds):
                    yield PageRun(address + run.start() * page, address + run.end() * page, run[0].startswith(b"m"))


def disable_readahead(spans: Iterable[tuple[int, int]]) -> None:
    for start, end in spans:
        # Another thread may have unmapped it.
        with suppress(OSError):
            linux.call("madvise", start, end - start, mmap.MADV_RANDOM)


def split_into_stripes(spans: Iterable[tuple[int, int]]) -> None:
    """Gives every other stripe of a mapping a harmless flag, so that smaps lists each stripe."""
    for start, end in spans:
        for stripe in range(start, end, 2 * STRIPE_BYTES):
            linux.call("madvise", stripe, min(STRIPE_BYTES, end - stripe), mmap.MADV_DONTDUMP)


def clear_pages(spans: Iterable[tuple[int, int, bool]]) -> None:
    """Empties page tables of this process. Each span has a start, an end, and whether it is shared. None has modified pages."""
    for start, end, is_shared in spans:
        length = end - start
        if is_shared:
            # A duplicate replaces the mapping. Before Linux 6.14, MADV_DONTNEED leaves empty tables that slow each scan.
            duplicate = linux.call("mremap", start, 0, length, _MREMAP_MAYMOVE, 0)
            linux.call("mremap", duplicate, length, length, _MREMAP_MAYMOVE | _MREMAP_FIXED, start)
        else:
            linux.call("madvise", start, length, mmap.MADV_DONTNEED)


def page_out(devices: Collection[int]) -> None:
    """Releases the pages of files that this process has touched, so that the page cache can drop them. No content changes."""
    for mapping in file_mappings(os.getpid(), devices):
        # Pages that stay only widen the recorded ranges.
        with suppress(OSError):
            linux.call("madvise", mapping.start, mapping.end - mapping.start, _MADV_PAGEOUT)
