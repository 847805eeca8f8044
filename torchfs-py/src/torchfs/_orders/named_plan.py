"""`NamedPlan`: the epochs of one loader under its own name, on a mount that follows many orders."""

from __future__ import annotations

import errno
import os
from contextlib import suppress

import torch.distributed as dist

from torchfs._datasets.record_orders import RecordLines
from torchfs._orders.orders import NamedOrder
from torchfs.plan import EpochPlan, Order


class NamedPlan:
    """When its loader is gone, the next one with the same label takes over. So a new loader for each epoch keeps the name."""

    def __init__(self, shared: EpochPlan, label: str) -> None:
        self.shared, self.label = shared, label
        self.begun: int | None = None
        # A program that draws from a sampler itself may read the files after the sampler is gone.
        self.outlasts_reader = True
        self._order = NamedOrder(shared.mount, with_rank(label))
        self._expected: tuple[int, Order] | None = None
        self._unknown: str | None = None

    @staticmethod
    def take(shared: EpochPlan, label: str) -> NamedPlan:
        spare = shared.spare.get((os.getpid(), label))
        return spare.pop() if spare else NamedPlan(shared, label)

    def retire(self) -> None:
        if not self.outlasts_reader:
            self.withdraw()
        self.shared.spare.setdefault((os.getpid(), self.label), []).append(self)

    def begin(self, epoch: int, order: Order) -> None:
        """Announces that `order` is read now, which ends all earlier epochs. Raises OSError if the mount refuses."""
        expected, self._expected, self.begun = self._expected, None, epoch
        if expected == (epoch, order):
            try:
                self._order.begin(epoch)
                return
            except OSError as error:
                # All orders were withdrawn from the mount.
                if error.errno != errno.EINVAL:
                    raise
        self._announce(epoch, order, begins=True)
        for each in self._order.epochs():
            if each.get("unknown"):
                first = each.get("unknown_first")
                self._unknown = f"{each['unknown']} of the samples announced lead to no file; the first is {first}"

    def expect(self, epoch: int, order: Order) -> None:
        self._announce(epoch, order, begins=False)
        self._expected = epoch, order

    def is_lost(self) -> bool:
        return self._order.is_lost()

    def renew(self, rest: Order) -> None:
        """Tells a new agent the rest of this epoch, and the next one."""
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

    def _announce(self, epoch: int, order: Order, *, begins: bool) -> None:
        lines: object = order.files
        if isinstance(lines, RecordLines):
            self._order.announce_records(epoch, lines.files, lines.ranges(order.indices), begins=begins, **order.hints)
        else:
            self._order.announce(epoch, order.lines(), begins=begins, **order.hints)


def with_rank(label: str) -> str:
    if dist.is_available() and dist.is_initialized():
        return f"{label} rank {dist.get_rank()}"
    return f"{label} rank {os.environ['RANK']}" if "RANK" in os.environ else label
