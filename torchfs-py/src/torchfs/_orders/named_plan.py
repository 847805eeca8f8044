"""`NamedPlan`: the epochs of one loader under its own name."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from torchfs._datasets.agent_dataset import REFUSALS
from torchfs._datasets.order_lines import FileLines
from torchfs._datasets.record_orders import RecordLines
from torchfs._orders.orders import NamedOrder
from torchfs._orders.read_check import ReadCheck
from torchfs._orders.samples import part_lines
from torchfs.agent_mount import AgentMount
from torchfs.mount import Mount
from torchfs.plan import Order

# The plans without a reader, by `_spare_key`.
_spare: dict[tuple[int, object, str], list[NamedPlan]] = {}


class NamedPlan:
    """When its loader is gone, the next one with the same label takes over. So a new loader for each epoch keeps the name."""

    def __init__(self, mount: Mount, label: str) -> None:
        self.mount = mount
        self.label = label
        self.begun: int | None = None
        # That of the begun epoch. Asking the order would wait for a part that is being sent.
        self.name = label
        # A program that draws from a sampler itself may read the files after the sampler is gone.
        self.outlasts_reader = True
        self._order = NamedOrder(mount, with_rank(label))
        self.check = ReadCheck(self._order)
        # It changes whenever an epoch begins.
        self.passes = 0
        self._expected: tuple[int, Order] | None = None
        self._unknown: str | None = None

    @staticmethod
    def take(mount: Mount, label: str) -> NamedPlan:
        spare = _spare.get(_spare_key(mount, label))
        return spare.pop() if spare else NamedPlan(mount, label)

    def retire(self) -> None:
        if not self.outlasts_reader:
            self.withdraw()
        _spare.setdefault(_spare_key(self.mount, self.label), []).append(self)

    def begin(self, epoch: int, order: Order, *, overlaps: bool = False) -> None:
        """Announces that `order` is read now. Raises OSError if the mount refuses.

        That ends all earlier epochs. If it `overlaps` with them, `end_earlier` does.
        """
        expected, self._expected, self.begun = self._expected, None, epoch
        self.passes += 1
        self.name = self._order.name
        if expected == (epoch, order) and overlaps:
            return
        if expected == (epoch, order):
            try:
                self._order.begin(epoch)
                return
            except OSError as error:
                # All orders were withdrawn from the mount.
                if error.errno != errno.EINVAL:
                    raise
        self._announce(epoch, order, begins=not overlaps)
        for each in self._order.epochs():
            if each.get("unknown"):
                first = each.get("unknown_first")
                self._unknown = f"{each['unknown']} of the announced samples match no file; the first is {first}"

    def end_earlier(self) -> None:
        self._order.begin(self.begun or 0)

    def progress(self) -> dict[str, Any] | None:
        """The epoch that is read, as the mount reports it."""
        return next((each for each in self._order.epochs() if each["epoch"] == self.begun), None)

    def extend(self, part: Order) -> bool:
        """Appends to the epoch that is read. Returns False if the mount does not have it."""
        try:
            self._announce(self.begun or 0, part, continues=True)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            return False
        return True

    def expect(self, epoch: int, order: Order) -> None:
        self._announce(epoch, order)
        self._expected = epoch, order

    def is_lost(self) -> bool:
        return self._order.is_lost()

    def renew(self, rest: Order) -> None:
        """Replaces this epoch by its rest, and announces the next one again."""
        self._announce(self.begun or 0, rest, begins=True)
        if self._expected:
            self.expect(*self._expected)

    def withdraw(self) -> None:
        self._expected = None
        # The mount may be gone.
        with suppress(OSError):
            self._order.withdraw()

    def take_unknown(self) -> str | None:
        """Returns the warning about samples without a file, once."""
        unknown, self._unknown = self._unknown, None
        return unknown

    def _announce(self, epoch: int, order: Order, **place: bool) -> None:
        """`place` is `begins`, `continues` or nothing."""
        lines: object = order.files
        if isinstance(lines, RecordLines):
            self._announce_records(epoch, lines, order.indices, **place, **order.hints)
            return
        if isinstance(lines, FileLines) and lines.digest:
            numbers = map(lines.files.numbers.__getitem__, order.indices)
            fields = {**place, **order.hints, **lines.files.binding}
            try:
                self._order.announce_indices(epoch, lines.files.directory, lines.digest, numbers, **fields)
                return
            except OSError as error:
                # The directory has other files by now.
                if error.errno != errno.ESTALE or "select" in fields:
                    raise
                lines.digest = None
        # A part of indices, or the order of `gather`, can exceed a text.
        step = 2 * part_lines(order.files)
        for start in range(0, len(order.indices), step):
            some = replace(order, indices=order.indices[start : start + step])
            self._order.announce_lines(epoch, some.lines, **({"continues": True} if start else place), **order.hints)

    def _announce_records(self, epoch: int, lines: RecordLines, indices: Sequence[int], **fields: int) -> None:
        if fields.get("begins"):
            lines.restart()
        if isinstance(self.mount, AgentMount) and (by_sources := lines.source_order(indices)):
            try:
                self._order.announce_sources(epoch, lines.files, by_sources, **fields)
                return
            except OSError as error:
                # A source has changed, or has ended with its agent. Paths name what is left of it.
                if error.errno not in (errno.ESTALE, errno.EBADF, *REFUSALS):
                    raise
                lines.restart()
        files = lines.files[:]
        self._order.announce_records(epoch, files, lines.ranges(indices, files), **fields)


def _spare_key(mount: Mount, label: str) -> tuple[int, object, str]:
    return os.getpid(), mount.agent if isinstance(mount, AgentMount) else mount.point, label


def with_rank(label: str) -> str:
    dist = sys.modules.get("torch.distributed")
    if dist and dist.is_available() and dist.is_initialized():
        return f"{label} rank {dist.get_rank()}"
    return f"{label} rank {os.environ['RANK']}" if "RANK" in os.environ else label


def with_worker(label: str) -> str:
    loaders = sys.modules.get("torch.utils.data")
    worker = loaders.get_worker_info() if loaders else None
    return label if worker is None else f"{label} worker {worker.id}"
