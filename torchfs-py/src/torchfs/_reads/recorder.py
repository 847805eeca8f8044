"""`PartRecorder`: the rows of a part of the table. It corrects for what libraries keep from one sample to the next."""

from __future__ import annotations

import random
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from torchfs._reads.observed_loader import LoaderSettings, ObservedLoader, SampleError, SampleTimeoutError
from torchfs._reads.ranges import byte_count, joined, without
from torchfs.records import Record

_REMEMBERED_FILES_MAX = 1 << 16
_RESTARTS_PER_PART_MAX = 3
# The pass ends once so many samples hang, if they are also this share of the loads. Each costs its whole timeout.
_TIMEOUTS_MAX = 3
_TIMEOUT_SHARE_MAX = 0.001


class _FirstUse(NamedTuple):
    sample: int
    reads: list[Record]


class PartRecorder:
    """`rows`, `file_ranges` and `failures` have the results of the latest `record`. A sample that fails has no ranges."""

    def __init__(self, settings: LoaderSettings) -> None:
        self.rows: dict[int, list[Record]] = {}
        self.file_ranges: list[Record] = []
        self.failures: dict[int, str] = {}
        self._settings = settings
        self._loader: ObservedLoader | None = None
        # None for a file whose own ranges are known.
        self._first_uses: OrderedDict[str, _FirstUse | None] = OrderedDict()
        self._futile_restarts = 0
        self._loads = 0
        self._timeouts = 0

    def close(self) -> None:
        """Ends the loader. The next sample starts a new one."""
        loader = self._loader
        self._loader = None
        self._first_uses.clear()
        if loader:
            loader.close()

    def record(self, indices: Sequence[int]) -> Iterator[int]:
        """Yields the number of loaded samples after each one."""
        self.rows = {}
        self.file_ranges = []
        self.failures = {}
        order = random.Random(indices[0]).sample(indices, len(indices))
        for index in order:
            self._record_sample(index)
            yield len(self.rows)

        # A sample without reads came from a cache of its library. A new loader has an empty one.
        for _ in range(_RESTARTS_PER_PART_MAX):
            hidden = [index for index in order if not self.rows[index] and index not in self.failures]
            if not hidden or self._futile_restarts >= _RESTARTS_PER_PART_MAX:
                return
            self.close()
            for index in hidden:
                self._record_sample(index)
            revealed = sum(1 for index in hidden if self.rows[index])
            self._futile_restarts = self._futile_restarts + 1 if 4 * revealed < len(hidden) else 0

    def _load(self, index: int) -> list[Record]:
        if self._loader and not self._loader.is_usable:
            self.close()
        self._loader = self._loader or ObservedLoader(self._settings)
        self._loads += 1
        try:
            return self._loader.load(index)
        except SampleError as error:
            self._timeouts += isinstance(error, SampleTimeoutError)
            if self._timeouts >= max(_TIMEOUTS_MAX, _TIMEOUT_SHARE_MAX * self._loads):
                raise RuntimeError(f"{self._timeouts} samples hang in the processes that record them: {error}") from None
            # A sample that has its row is only loaded again for comparison.
            if not self.rows.get(index):
                self.failures[index] = str(error)
            return []

    def _record_sample(self, index: int) -> None:
        reads = self._load(index)
        self.rows[index] = joined(reads)

        by_file: dict[str, list[Record]] = {}
        for read in reads:
            by_file.setdefault(read.file, []).append(read)
        for file, its_reads in by_file.items():
            first = self._first_uses.setdefault(file, _FirstUse(index, its_reads))
            # A library that repeats its first read opens the file for each sample, and keeps nothing.
            if first and first.reads[0] not in its_reads:
                self._separate_file_ranges(file, first, byte_count(its_reads))
                self._first_uses[file] = None
        while len(self._first_uses) > _REMEMBERED_FILES_MAX:
            self._first_uses.popitem(last=False)

    def _separate_file_ranges(self, file: str, first: _FirstUse, sample_bytes: int) -> None:
        """Loads the first sample of a file again. What it no longer reads belongs to the file."""
        again = [read for read in self._load(first.sample) if read.file == file]

        # The library may have kept the sample's data, too. That follows the header, and has about the size of another sample.
        is_cached = 2 * byte_count(again) < sample_bytes
        header = list(first.reads)
        while is_cached and header and 2 * sample_bytes > header[-1].length:
            sample_bytes -= header.pop().length
        if is_cached and len(header) == len(first.reads):
            header.pop()

        kept = without(header, again)
        self.file_ranges += kept
        if first.sample in self.rows and not is_cached:
            self.rows[first.sample] = joined([*without(self.rows[first.sample], kept), *again])
