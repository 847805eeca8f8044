"""`Probe`: loads a few samples, to learn whether a pass can help and whether a saved table still fits."""

from __future__ import annotations

import multiprocessing
import random
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import cached_property
from statistics import median_low
from typing import Any, NamedTuple

from torchfs._datasets.page_advice import page_spans
from torchfs._reads.observed_loader import LoaderSettings, ObservedLoader, SampleError, SampleTimeoutError, is_importing_main
from torchfs._reads.observer import Observer
from torchfs._reads.page_tables import page_out
from torchfs._reads.ranges import byte_count, joined, overlap, without
from torchfs._reads.table import RecordedReads
from torchfs.records import Record

_LOADED_SAMPLES = 8
# If those read nothing from TorchFS, a smaller part of the dataset may still be there.
_SEARCHED_SAMPLES = 32
_SIZE_CHECKED_SAMPLES = 32


@dataclass
class ProbeResult:
    # Only samples that have reads.
    rows: dict[int, list[Record]] = field(default_factory=dict)
    # Why reads on mounts cannot be observed.
    refusal: str | None = None
    # That of the first sample, if all have failed.
    failure: SampleError | None = None
    # The files whose buffers were bypassed.
    buffered_files: set[str] = field(default_factory=set)

    def all_reads(self) -> list[Record]:
        return [read for row in self.rows.values() for read in row]


class BufferWaste(NamedTuple):
    """The bytes of a typical sample, in whole pages."""

    file: str
    fetched_bytes: int
    used_bytes: int


class Probe:
    """It loads only `own_samples`. `while_waiting` is called about once a second.

    With several `ranks`, a table is stale only by findings that the others make too. A rank that recorded alone would keep
    them waiting until their collective times out.
    """

    def __init__(
        self, settings: LoaderSettings, own_samples: Sequence[int], ranks: int, while_waiting: Callable[[], None]
    ) -> None:
        self._settings = settings
        self._is_alone = ranks == 1
        # Each start of a training probes, so that leaves the page cache alone.
        self._light_settings = settings._replace(drops_pages=False)
        self._own_samples = own_samples
        self._while_waiting = while_waiting

    @cached_property
    def result(self) -> ProbeResult:
        found = self._observe(self._light_settings, _spread(self._own_samples, _LOADED_SAMPLES), seed=1)
        if found.rows or found.refusal or found.failure:
            return found
        return self._observe(self._light_settings, _spread(self._own_samples, _SEARCHED_SAMPLES), seed=1)

    def can_observe(self) -> bool:
        """It loads no sample."""
        return self._observe(self._light_settings, [], seed=1).refusal is None

    @cached_property
    def repeated_share(self) -> float:
        """The share of the bytes that samples read again with other random states.

        The reversed order gives other numbers also from a generator that the dataset owns.
        """
        page_out(self._settings.devices)
        forward = self._observe(self._settings, list(self.result.rows), seed=2)
        backward = self._observe(self._settings, list(reversed(self.result.rows)), seed=3)
        return overlap(forward.all_reads(), backward.all_reads())

    def buffer_waste(self, order: Sequence[int]) -> BufferWaste | None:
        """None unless most samples fetch over twice the bytes that they use. Those of `order` may use the rest of a buffer."""
        indices = order[:_LOADED_SAMPLES] or list(self.result.rows)
        unbuffered = self._observe(self._light_settings, indices, seed=1, bypasses_buffers=True)
        if not unbuffered.buffered_files:
            return None
        buffered = self._observe(self._light_settings, list(unbuffered.rows), seed=1)
        used = _new_page_bytes(unbuffered)
        fetched = _new_page_bytes(buffered)
        wasteful = [index for index in fetched if fetched[index] > 2 * used[index]]
        files = [read.file for read in buffered.all_reads() if read.file in unbuffered.buffered_files]
        if 2 * len(wasteful) <= len(used) or not files:
            return None
        return BufferWaste(files[0], median_low(fetched[each] for each in wasteful), median_low(used[each] for each in wasteful))

    def changed_data(self, table: RecordedReads) -> str | None:
        """Points the table to where its files are now. Names one whose size differs, if there is any."""
        rows = self.result.rows
        for (index, row), recorded in zip(rows.items(), table.sample_rows(list(rows))):
            if recorded and table.relocate(index, [read.file for read in row]):
                break
        changed = table.changed_files([*(rows if self._is_alone else ()), *_spread(range(len(table)), _SIZE_CHECKED_SAMPLES)])
        return f"{changed[0]} has changed or is gone" if changed else None

    def changed_reads(self, table: RecordedReads, *, is_new: bool) -> str | None:
        """Names a sample that reads other bytes than the table has. One such sample alone may be the effect of a cache."""
        rows = self.result.rows
        recorded = dict(zip(rows, table.sample_rows(list(rows))))
        changed = [index for index, row in rows.items() if overlap(row, recorded[index]) < 0.5]
        if changed and 4 * len(changed) >= (1 if self._is_alone else 3) * len(rows):
            return f"sample {changed[0]} now reads other bytes"
        smaller = [index for index, row in rows.items() if 2 * byte_count(row) < byte_count(recorded[index])]
        if smaller and 4 * len(smaller) >= 3 * len(rows) and not is_new:
            return f"sample {smaller[0]} now reads far fewer bytes"
        return None

    def _observe(
        self, settings: LoaderSettings, indices: Sequence[int], *, seed: int, bypasses_buffers: bool = False
    ) -> ProbeResult:
        if multiprocessing.current_process().daemon:
            return ProbeResult(refusal="a daemonic process of multiprocessing cannot start loaders")
        if settings.access.start_method != "fork" and is_importing_main():
            return ProbeResult(refusal="each new loader would start another one")

        def job(_: Iterator[Any]) -> Generator[ProbeResult, None, None]:
            yield _load(settings, indices, seed, bypasses_buffers=bypasses_buffers)

        with closing(Observer(job)) as observer:
            return observer.receive(self._while_waiting)


def _load(settings: LoaderSettings, indices: Sequence[int], seed: int, *, bypasses_buffers: bool) -> ProbeResult:
    """Runs in an observer. A sample that ends its loader leaves the others to a new one."""
    found = ProbeResult()
    failures: list[SampleError] = []
    waiting = list(reversed(indices))
    while True:
        try:
            loader = ObservedLoader(settings)
        except PermissionError as error:
            return ProbeResult(refusal=str(error))
        with closing(loader):
            found.refusal = loader.refusal
            if bypasses_buffers:
                loader.bypass_buffers()
            while waiting and loader.is_usable:
                index = waiting.pop()
                try:
                    if row := joined(loader.load(index, seed)):
                        found.rows[index] = row
                except SampleError as error:
                    failures.append(error)
            if bypasses_buffers and loader.is_usable:
                found.buffered_files |= loader.buffered_files()

        if failures and len(failures) == len(indices) - len(waiting):
            # A dataset that hangs after a fork would do so for each sample.
            if not waiting or isinstance(failures[-1], SampleTimeoutError):
                return ProbeResult(failure=failures[0])
        elif not waiting:
            return found


def _new_page_bytes(result: ProbeResult) -> dict[int, int]:
    """For each sample, the bytes of the pages that no earlier one has read."""
    counts = {}
    earlier: list[Record] = []
    for index, row in result.rows.items():
        pages = [Record(file, start, end - start) for file, start, end in page_spans(row)]
        counts[index] = byte_count(without(pages, earlier))
        earlier += pages
    return counts


def _spread(indices: Sequence[int], count: int) -> list[int]:
    """One index from each of `count` equal stretches."""
    length = len(indices)
    count = min(count, length)
    generator = random.Random(length)
    return [indices[generator.randrange(length * at // count, length * (at + 1) // count)] for at in range(count)]
