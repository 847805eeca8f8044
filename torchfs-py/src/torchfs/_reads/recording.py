"""`Recording`: the pass over a dataset. A rank claims each part that it loads, so no two load a sample at once."""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import wait
from typing import NamedTuple

from torchfs._reads.claims import PassClaims
from torchfs._reads.observed_loader import LoaderSettings
from torchfs._reads.observer import Observer
from torchfs._reads.progress import PassProgress
from torchfs._reads.rank_share import RankShare
from torchfs._reads.recorder import PartRecorder
from torchfs._reads.table_io import TableError
from torchfs._reads.table_parts import TableParts
from torchfs.notices import warn

# The names of claims begin with this, with `pass_claim`, or with the number of a part.
PROBE_CLAIM = "probe-"

_REPORT_SECONDS = 0.2
_LISTING_SECONDS = 2.0
_FAILED_JOINS_MAX = 8


def pass_claim(serial: int) -> str:
    return f"pass-{serial}-"


@dataclass
class _PartInProgress:
    number: int
    loaded: int = 0


class _StoredPart(NamedTuple):
    failed_samples: int
    first_failure: str | None


class Recording:
    """A rank records its own parts first, and then those that no other rank has begun or still holds."""

    def __init__(self, settings: LoaderSettings, parts: TableParts, share: RankShare, claims: PassClaims, workers: int) -> None:
        self._settings = settings
        self._parts = parts
        self._share = share
        self._claims = claims
        self._workers = workers
        self._order = share.part_order()
        self._progress = PassProgress(parts.samples, is_main_rank=share.rank == 0)
        self._failed_samples = 0
        self._first_failure: str | None = None

    def run(self) -> None:
        """Returns when the table is stored, by this rank or another."""
        # The other ranks may probe any sample. Those that come later see the claim of this pass, and do not probe.
        while any(name.startswith(PROBE_CLAIM) for name in self._claims.of_others()):
            self._claims.renew()
            time.sleep(_REPORT_SECONDS)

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
        if self._first_failure:
            warn(
                f"{self._failed_samples:,} of {self._parts.samples:,} samples failed, and are not prefetched until you remove "
                f"{self._parts.location}: {self._first_failure}"
            )

    def _missing(self) -> set[int]:
        missing = self._parts.missing()
        return set() if self._parts.is_joined() else set(missing)

    def _record_missing(self) -> None:
        missing = self._missing()
        claimed = self._claims.of_others()
        listed_at = time.monotonic()
        busy: dict[Observer, _PartInProgress] = {}
        with ExitStack() as stack:
            jobs = (partial(self._job, worker) for worker in range(min(self._workers, len(missing))))
            idle = [stack.enter_context(closing(Observer(job))) for job in jobs]
            while missing:
                self._claims.renew()
                while idle and (number := self._claim_part(missing, claimed)) is not None:
                    idle[-1].connection.send(number)
                    busy[idle.pop()] = _PartInProgress(number)

                loaded = sum(part.loaded for part in busy.values() if part.number in missing)
                self._progress.show(self._parts.samples - len(missing) * self._parts.samples // self._parts.count + loaded)

                ready = wait([observer.connection for observer in busy], _REPORT_SECONDS)
                is_listing_due = not busy or time.monotonic() > listed_at + _LISTING_SECONDS
                for observer in [each for each in busy if each.connection in ready or each.has_ended()]:
                    response = observer.receive()
                    if not isinstance(response, _StoredPart):
                        busy[observer].loaded = response
                        continue
                    number = busy.pop(observer).number
                    self._claims.release(str(number))
                    self._failed_samples += response.failed_samples
                    self._first_failure = self._first_failure or response.first_failure
                    missing.discard(number)
                    idle.append(observer)
                if is_listing_due:
                    missing &= self._missing()
                    claimed = self._claims.of_others() | {str(part.number) for part in busy.values()}
                    listed_at = time.monotonic()
            for part in busy.values():
                self._claims.release(str(part.number))

    def _claim_part(self, missing: set[int], claimed: set[str]) -> int | None:
        """The next part that nobody has stored or claimed. It updates both sets."""
        for number in self._order:
            if number not in missing or str(number) in claimed:
                continue
            claimed.add(str(number))
            if not self._claims.take(str(number)):
                continue
            if not self._parts.has_part(number):
                return number
            self._claims.release(str(number))
            missing.discard(number)
        return None

    def _job(self, worker: int, numbers: Iterator[int]) -> Generator[int | _StoredPart, None, None]:
        """Runs in an observer. Yields the number of loaded samples of a part now and then."""
        due = 0.0
        with closing(PartRecorder(self._settings._replace(worker=worker))) as recorder:
            for number in numbers:
                indices = self._parts.indices(number)
                for count in recorder.record(indices):
                    if time.monotonic() >= due:
                        due = time.monotonic() + _REPORT_SECONDS
                        yield count
                if not self._parts.is_joined():
                    self._parts.write(number, [recorder.rows[index] for index in indices], recorder.file_ranges)
                yield _StoredPart(len(recorder.failures), next(iter(recorder.failures.values()), None))
