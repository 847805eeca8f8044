"""`MappingTracker`: reads of mapped files, as the pages that enter a loader's page tables during a sample.

A page fault also maps its cached neighbours, up to 64 KiB. So exact ranges need pages that are not in the page cache.
"""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Collection, Iterator
from contextlib import suppress

from torchfs._reads.page_tables import STRIPE_BYTES, FileMapping, PageTables, file_mappings, resident_spans
from torchfs.records import Record

# Without PAGEMAP_SCAN, a search takes time for each mapped page. Above this size, smaps first tells where to search.
_SEARCHED_BYTES_MAX = 8 << 30


class MappingTracker:
    """Runs in the observer, while the loader is paused or idle."""

    def __init__(self, process: int, devices: Collection[int]) -> None:
        self._process = process
        self._devices = devices
        self._tables = PageTables(process)
        # Threads with a call that may have changed the mappings since they were listed.
        self._changing_threads: set[int] = set()
        self._touched: set[FileMapping] = set()
        self._mappings: list[FileMapping] = []
        self._new: set[FileMapping] = set()
        self._list_mappings()

    def close(self) -> None:
        self._tables.close()

    def before_map(self, thread: int) -> None:
        self._changing_threads.add(thread)

    def before_unmap(self, thread: int, start: int, length: int) -> list[Record]:
        """The reads of the mappings that are about to end."""
        if self._changing_threads:
            self._list_mappings()
            self._changing_threads.discard(thread)
        ending = list(self._overlapping(start, start + length))
        if ending:
            self._changing_threads.add(thread)
        return [read for mapping in ending for read in self._reads(mapping.start, mapping.end)]

    def collect(self) -> list[Record]:
        """The reads of all present mappings."""
        if self._changing_threads:
            self._list_mappings()
            self._changing_threads.clear()
        spans = resident_spans(self._process, self._devices) if self._needs_smaps else self._spans
        return [read for start, end in spans for read in self._reads(start, end)]

    def spans_to_split(self) -> list[tuple[int, int]]:
        """The spans for `split_into_stripes`, which must precede the next `collect`."""
        if not self._needs_smaps:
            return []
        spans = [(mapping.start, mapping.end) for mapping in self._mappings if mapping.end - mapping.start > STRIPE_BYTES]
        if spans:
            self._changing_threads.add(self._process)
        return spans

    def take_new(self) -> list[FileMapping]:
        """The present mappings that no earlier call has returned."""
        new = list(self._new)
        self._new.clear()
        return new

    def take_touched(self) -> Iterator[tuple[int, int, bool]]:
        """The spans for `clear_pages`: the mappings that were read, without their modified pages."""
        while self._touched:
            mapping = self._touched.pop()
            start = mapping.start
            if not mapping.is_shared:
                for run in self._tables.runs(mapping.start, mapping.end):
                    if run.is_modified:
                        yield start, run.start, False
                        start = run.end
            yield start, mapping.end, mapping.is_shared

    def _list_mappings(self) -> None:
        mappings = file_mappings(self._process, self._devices)
        present = set(mappings)
        self._new = (self._new & present) | present.difference(self._mappings)
        self._touched &= present
        self._mappings = mappings
        self._ends = [mapping.end for mapping in mappings]
        mapped_bytes = sum(mapping.end - mapping.start for mapping in mappings)
        self._needs_smaps = not self._tables.can_scan and mapped_bytes > _SEARCHED_BYTES_MAX

        # One scan covers adjacent mappings.
        self._spans: list[tuple[int, int]] = []
        for mapping in mappings:
            if self._spans and self._spans[-1][1] == mapping.start:
                self._spans[-1] = self._spans[-1][0], mapping.end
            else:
                self._spans.append((mapping.start, mapping.end))

    def _overlapping(self, start: int, end: int) -> Iterator[FileMapping]:
        position = bisect_right(self._ends, start)
        while position < len(self._mappings) and self._mappings[position].start < end:
            yield self._mappings[position]
            position += 1

    def _reads(self, start: int, end: int) -> Iterator[Record]:
        for run in self._tables.runs(start, end):
            if run.is_modified:
                continue
            for mapping in self._overlapping(run.start, run.end):
                self._touched.add(mapping)
                first = max(run.start, mapping.start)
                offset = mapping.offset + first - mapping.start
                with suppress(FileNotFoundError):
                    length = min(min(run.end, mapping.end) - first, os.path.getsize(mapping.file) - offset)
                    if length > 0:
                        yield Record(mapping.file, offset, length)


def drop_cached(file: str) -> None:
    """Drops those clean pages of a file from the page cache that no process maps."""
    # Pages that stay only widen the recorded ranges.
    with suppress(OSError), open(file, "rb", buffering=0) as opened:
        os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
