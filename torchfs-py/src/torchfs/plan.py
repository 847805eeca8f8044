"""`EpochPlan`: assigns the orders of all samplers of a process to the epochs of a mount.

An older mount has one sequence of epochs. Several samplers share it, for example one for training and one for validation, and each
knows at most its own next order. An order that begins gets the next number. Expected orders follow in the sequence of their
last use, so steadily alternating samplers announce every order only once. At the end of the program, unread orders are
withdrawn, because they would occupy the cache of the mount.
"""

import atexit
import os
from array import array
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Dict, Iterator, List, Optional, Tuple
from weakref import ReferenceType, ref

from torchfs._datasets.order_lines import FileLines
from torchfs.mount import Mount

# An expected order is dropped after other orders have been read instead this many times.
_DISPLACED_MAX = 2


@dataclass(frozen=True)
class Order:
    """The order of a sampler: indices into `files`, the lines of its dataset, and `hints` for the header."""

    files: List[Optional[str]] = field(repr=False)
    indices: array = field(repr=False)
    hints: Dict[str, int] = field(default_factory=dict)

    def lines(self) -> Iterator[str]:
        if isinstance(self.files, FileLines):
            return self.files.lines(self.indices)
        return (line for line in map(self.files.__getitem__, self.indices) if line is not None)

    def same_as(self, other: "Order") -> bool:
        # Identity first: comparing an array with itself still compares every element.
        if self is other:
            return True
        return self.files is other.files and self.indices == other.indices and self.hints == other.hints


@dataclass
class _Expected:
    reader: "ReferenceType[Any]"
    order: Order
    displaced: int = 0


class EpochPlan:
    """The orders of this process on one mount."""

    def __init__(self, mount: Mount) -> None:
        self.mount = mount
        self.begun: Optional[int] = None
        # Named plans without a reader, by process and label.
        self.spare: Dict[Tuple[int, str], List[Any]] = {}
        self._expected: List[_Expected] = []
        self._sent: Dict[int, Order] = {}
        # The announcing process, the lowest number it announced, and the last epoch of the mount after that, if known.
        self._process: Optional[int] = None
        self._first = 0
        self._last: Optional[Tuple[int, int]] = None
        self._unknown: Optional[str] = None

    def begin(self, reader: object, order: Order, *, epoch: Optional[int] = None, at_least: int = 0) -> None:
        """Announces that `reader` starts to read `order`. `reader` is any object that lives as long as the reading.

        The order gets the number `epoch`, or else the next one. The first order of the process gets an unused number, at
        least `at_least`. Raises OSError if the order was not expected and the mount rejects it.
        """
        number = self._next(at_least) if epoch is None else epoch
        for passed, expected in enumerate(self._expected):
            if expected.reader() is reader and expected.order.same_as(order):
                self.begun, self._expected = number + passed, self._expected[passed + 1 :]
                break
        else:
            self.begun = number
            self._displace(reader)
        self._announce(order)

    def expect(self, reader: object, order: Order) -> None:
        """Announces `order` as the expected next order of `reader`.

        Raises OSError if the mount rejects it.
        """
        self._expected = [each for each in self._expected if each.reader() not in (None, reader)]
        self._expected.append(_Expected(ref(reader), order))
        self._announce()

    def withdraw(self) -> None:
        """Withdraws the orders of this process, unless there are unread orders of another process.

        An announcement removes the orders with higher numbers. So an order of another process is below the first number of
        this process, or it changes the last epoch. Two cases are not detected: an order that is announced at the same moment,
        and one with the same last number and number of entries.
        """
        if self._process != os.getpid() or self._last is None:
            return
        epochs = self._announced()
        unread = (each["epoch"] for each in epochs if each["read"] < each["entries"])
        if _last_of(epochs) == self._last and all(number >= self._first for number in unread):
            self.mount.forget()

    def _announced(self) -> List[Dict[str, Any]]:
        """The announced epochs of the mount, by number."""
        return self.mount.announced().get("epochs", [])

    def _next(self, at_least: int) -> int:
        if self.begun is not None:
            return self.begun + 1
        # After the orders of earlier programs, which may be partly unread.
        return max([at_least, *(each["epoch"] + 1 for each in self._announced())])

    def _displace(self, reader: object) -> None:
        """Drops expected orders whose reader no longer exists, is `reader`, or was passed over too often."""
        self._expected = [each for each in self._expected if each.reader() not in (None, reader)]
        for each in self._expected:
            each.displaced += 1
        self._expected = [each for each in self._expected if each.displaced < _DISPLACED_MAX]

    def _announce(self, begun: Optional[Order] = None) -> None:
        """Announces new and changed orders to the mount."""
        assert self.begun is not None
        self._sent = {number: order for number, order in self._sent.items() if number >= self.begun}
        orders = {self.begun: begun} if begun else {}
        for ahead, each in enumerate(self._expected, 1):
            orders[self.begun + ahead] = each.order
        for number, order in orders.items():
            sent = self._sent.get(number)
            if sent is None or not sent.same_as(order):
                self._sent.pop(number, None)
                self.mount.announce({"epoch": number, **order.hints}, order.lines())
                self._sent[number] = order
                self._note(number)

    def _note(self, number: int) -> None:
        """Records an announced epoch for `withdraw`."""
        process = os.getpid()
        # A forked process starts its own record.
        self._first = min(self._first, number) if process == self._process else number
        epochs = self._announced()
        self._process, self._last = process, _last_of(epochs)
        for each in epochs:
            if each["epoch"] == number and each.get("unknown"):
                self._unknown = (
                    f"{each['unknown']} of the announced samples match no file; the first is {each.get('unknown_first')}"
                )

    def take_unknown(self) -> Optional[str]:
        """Returns the warning about samples without a file, once."""
        unknown, self._unknown = self._unknown, None
        return unknown


def _last_of(epochs: List[Dict[str, Any]]) -> Optional[Tuple[int, int]]:
    return (epochs[-1]["epoch"], epochs[-1]["entries"]) if epochs else None


# Never removed: a program that creates a new sampler for each epoch continues the same plan.
_plans: Dict[Any, EpochPlan] = {}


def plan_of(mount: Mount) -> EpochPlan:
    """The plan of a mount, shared by all samplers of this process."""
    return _plans.setdefault(getattr(mount, "agent", mount.point), EpochPlan(mount))


@atexit.register
def _withdraw_all() -> None:
    for plan in _plans.values():
        # The mount may be gone, and an error at exit is of no use.
        with suppress(Exception):
            plan.withdraw()
