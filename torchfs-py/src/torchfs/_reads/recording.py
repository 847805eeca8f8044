"""`Recording`: the pass over a dataset. Ranks share nothing but the stored parts, so none ever waits for another."""

from __future__ import annotations

import math
import os
import random
import sys
import time
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from multiprocessing.connection import wait

from torchfs._reads.observed_loader import LoaderSettings
from torchfs._reads.observer import Observer
from torchfs._reads.progress import PassProgress
from torchfs._reads.recorder import PartRecorder
from torchfs._reads.table_io import TableError
from torchfs._reads.table_parts import PARTS_MAX, TableParts
from torchfs.notices import warn

_PART_SAMPLES_MIN = 32
_REPORT_SECONDS = 0.2
_LISTING_SECONDS = 2.0
_FAILED_JOINS_MAX = 8


def part_count(samples: int) -> int:
    """Balances the work that a kill loses against the cost of storing each part."""
    return max(min(math.isqrt(samples), samples // _PART_SAMPLES_MIN, PARTS_MAX), 1)


@dataclass
class _PartInProgress:
    number: int
    loaded: int = 0


class Recording:
    """A rank records its own parts first, and then any that are still missing."""

    def __init__(self, settings: LoaderSettings, parts: TableParts, samples: int, workers: int) -> None:
        self._settings = settings
        self._parts = parts
        self._samples = samples
        self._workers = workers

        rank, ranks = _rank_and_count()
        numbers = range(part_count(samples))
        self._own = numbers[rank % ranks :: ranks]
        # The last parts of the others come first, and each rank takes them in another order.
        others = [number for number in numbers if number not in self._own]
        random.Random(rank).shuffle(others)
        self._order = [*self._own, *sorted(others, key=lambda number: -(number // ranks))]
        self._progress = PassProgress(samples, is_main_rank=rank == 0)

    def run(self) -> None:
        """Returns when the table is stored, by this rank or another."""
        with closing(self._progress):
            for failures in range(_FAILED_JOINS_MAX + 1):
                self._record_missing()
                try:
                    self._parts.join()
                    break
                except (FileNotFoundError, TableError) as error:
                    if failures == _FAILED_JOINS_MAX:
                        raise
                    warn(f"a part of the table is recorded again: {error}")
            self._progress.finish()

    def _missing(self) -> set[int]:
        missing = self._parts.missing()
        return set() if self._parts.is_joined() else set(missing)

    def _record_missing(self) -> None:
        missing = self._missing()
        listed_at = time.monotonic()
        queue = iter(self._order)
        busy: dict[Observer, _PartInProgress] = {}
        with ExitStack() as stack:
            idle = [stack.enter_context(closing(Observer(self._job))) for _ in range(min(self._workers, len(missing)))]
            while missing:
                while idle and (number := next(filter(missing.__contains__, queue), None)) is not None:
                    idle[-1].connection.send(number)
                    busy[idle.pop()] = _PartInProgress(number)

                loaded = sum(part.loaded for part in busy.values() if part.number in missing)
                self._progress.show(self._samples - len(missing) * self._samples // len(self._order) + loaded)

                ready = wait([observer.connection for observer in busy], _REPORT_SECONDS)
                is_listing_due = time.monotonic() > listed_at + _LISTING_SECONDS
                for observer in [each for each in busy if each.connection in ready or each.has_ended()]:
                    if (count := observer.receive()) is not None:
                        busy[observer].loaded = count
                        continue
                    missing.discard(busy.pop(observer).number)
                    idle.append(observer)
                    is_listing_due |= len(missing.intersection(self._own)) < self._workers
                if is_listing_due:
                    missing &= self._missing()
                    listed_at = time.monotonic()

    def _job(self, numbers: Iterator[int]) -> Generator[int | None, None, None]:
        """Runs in an observer. Yields the loaded samples of a part now and then, and None when the part is stored."""
        due = 0.0
        with closing(PartRecorder(self._settings)) as recorder:
            for number in numbers:
                indices = self._parts.indices(number)
                for count in recorder.record(indices):
                    if time.monotonic() >= due:
                        due = time.monotonic() + _REPORT_SECONDS
                        yield count
                if not self._parts.is_joined():
                    self._parts.write(number, [recorder.rows[index] for index in indices], recorder.file_ranges)
                yield None


def _rank_and_count() -> tuple[int, int]:
    """A wrong result only repeats some work."""
    distributed = sys.modules.get("torch.distributed")
    if distributed and distributed.is_available() and distributed.is_initialized():
        return distributed.get_rank(), distributed.get_world_size()
    for names in (("RANK", "WORLD_SIZE"), ("SLURM_PROCID", "SLURM_NTASKS")):
        rank, ranks = (os.environ.get(name, "") for name in names)
        if rank.isdecimal() and ranks.isdecimal() and int(ranks):
            return int(rank), int(ranks)
    return 0, 1
