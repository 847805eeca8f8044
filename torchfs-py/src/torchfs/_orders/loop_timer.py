"""`LoopTimer`: tells a mount or an agent how long the training loop waits for its batches, for `torchfs stats --epochs`."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple, TypeVar

from torchfs.mount import Mount

_Batch = TypeVar("_Batch")

_REPORT_SECONDS = 1.0


class TimedEpoch(NamedTuple):
    mount: Mount
    # That of an order, or the label that the workers of a stream share.
    name: str
    epoch: int
    batches: int | None = None


class LoopTimer:
    """For one pass of a loader. `epoch` is None while no order is announced."""

    def __init__(self, epoch: Callable[[], TimedEpoch | None]) -> None:
        self._epoch = epoch
        self._taken = 0
        # These count from the last report.
        self._since: float | None = None
        self._batches = 0
        self._waited = 0.0

    def measure(self, next_batch: Callable[[], _Batch]) -> _Batch:
        began = time.monotonic()
        since = self._since = began if self._since is None else self._since
        try:
            batch = next_batch()
        except StopIteration:
            self._report(since, began)
            raise

        now = time.monotonic()
        self._waited += now - began
        self._batches += 1
        self._taken += 1
        timed = self._epoch()
        # Trainers count the batches, and do not ask for a further one.
        if (timed and timed.batches == self._taken) or now - since >= _REPORT_SECONDS:
            self._report(since, now)
        return batch

    def _report(self, since: float, now: float) -> None:
        figures = {"batches": self._batches, "waited_us": int(self._waited * 1e6), "total_us": int((now - since) * 1e6)}
        self._since = now
        self._batches = 0
        self._waited = 0.0
        if (timed := self._epoch()) is None:
            return
        # The reads of the loader report a mount that is gone.
        with suppress(OSError):
            timed.mount.announce({"name": timed.name, "epoch": timed.epoch, "loop_time": figures}, ())
