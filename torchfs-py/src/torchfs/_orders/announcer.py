"""`Announcer`: announces the passes over one sampler. The real iterator is never drawn ahead, so its items cannot change."""

from __future__ import annotations

import threading
import weakref
from array import array
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Callable, Optional

from torchfs._orders.named_plan import NamedPlan
from torchfs._orders.samples import SampleFiles
from torchfs._samplers.ranks import read_here, side_by_side
from torchfs._samplers.rehearsal import Draw, Rehearsal, advanced, draw, epoch_in, items_of, peek
from torchfs._samplers.standin import StandIn
from torchfs.agent_mount import AgentMount
from torchfs.notices import name_of, quietly, warn
from torchfs.plan import Order

Gather = Callable[["array[int]"], Optional[list["array[int]"]]]

# The part of an epoch after which the next one is announced. The first batches must not wait for that.
_AHEAD_AFTER = 1 / 8

# After this many wrong predictions in a row, no more are made.
_WRONG_MAX = 2

# A sampler of single samples checks after so many whether its agent still runs.
_SAMPLES_PER_CHECK = 16

_thread = threading.local()


@dataclass(frozen=True)
class Reading:
    """How one pass over a sampler is read. Items are what the sampler yields: samples or batches."""

    files: SampleFiles
    workers: int | None = None
    batch_size: int | None = None
    # The epoch of the training, if a framework tells it.
    epoch: int | None = None
    # The number of the first pass, if neither the framework nor the sampler tells it.
    first_epoch: int = 0
    # How many items this pass and the next one draw, if they end early.
    items: int | None = None
    items_ahead: int | None = None
    # Items that a resumed loader draws without reading them.
    skipped: int = 0
    # Starts the next pass as the loader will.
    restart: Callable[[Any], Iterator[Any]] = iter
    by_loader: bool = False


class Announcer:
    """What is remembered from one pass over a sampler to the next. `epoch` is the number of the first pass."""

    def __init__(self, label: str, epoch: int | None = None, gather: Gather | None = None) -> None:
        self.label = label
        self.epoch = epoch
        self.gather = gather
        self.rehearses = True
        self.is_new = True
        self._named: NamedPlan | None = None
        self._predicted: Order | None = None
        self._wrong_predictions = 0
        self._last_epoch: int | None = None
        # The difference between successive values of set_epoch.
        self._step = 1
        # Whether the program calls set_epoch, and what `epoch` adds to its values.
        self._counts_epochs = False
        self._offset = 0

    def iterate(self, sampler: Any, reading: Reading) -> Iterator[Any]:
        """`iter(sampler)`, which announces its order just before it yields the first item."""
        if getattr(_thread, "announcing", False) or not reading.files.lines:
            return iter(sampler)
        self.is_new = False
        return _AnnouncingIterator(_Pass(self, sampler, reading))

    def predictor(self, sampler: Any, reading: Reading, epoch: int | None) -> Callable[[], Order | None] | None:
        """Notes the `epoch` of the sampler. Returns the function that computes the next order at the end of a rehearsal."""
        if epoch is not None and self._last_epoch is not None:
            self._step = epoch - self._last_epoch
            self._counts_epochs |= self._step != 0
        self._last_epoch = epoch
        if self.gather or self._wrong_predictions >= _WRONG_MAX:
            return None
        ahead = (epoch or 0) + self._step if reading.epoch is None else reading.epoch + 1
        return partial(self._predict, sampler, reading, ahead)

    def begin(self, sampler: Any, reading: Reading, now: Draw) -> bool:
        """Announces the order that is read now. Returns whether there was one."""
        order = self._order(sampler, reading, now, reading.skipped)
        if order is None:
            return False
        predicted, self._predicted = self._predicted, None
        if predicted is not None:
            self._wrong_predictions = 0 if order == predicted else self._wrong_predictions + 1
        first, self.epoch = self.epoch, None
        if reading.files.named:
            number = self._number(reading, first)
            self._named_plan(reading).begin(number, order)
        else:
            reading.files.plan.begin(self, order, epoch=first, at_least=self._last_epoch or 0)
        return True

    def expect(self, reading: Reading, order: Order) -> None:
        """Announces the next order, unless the prediction that was just compared was one too many."""
        if self._wrong_predictions >= _WRONG_MAX:
            return
        self._predicted = order
        if reading.files.named:
            plan = self._named_plan(reading)
            plan.expect((plan.begun or 0) + (max(self._step, 1) if reading.epoch is None else 1), order)
        else:
            reading.files.plan.expect(self, order)

    def renew(self, sampler: Any, reading: Reading, now: Draw, position: int) -> None:
        """Announces the items from `position` on again if the agent has ended. With `gather`, the next epoch does that."""
        if self._named and not self.gather and self._named.is_lost():
            rest = self._order(sampler, reading, now, max(position, reading.skipped))
            if rest is not None:
                self._named.renew(rest)

    def withdraw(self) -> None:
        if self._named:
            self._named.withdraw()

    def take_unknown(self, reading: Reading) -> str | None:
        """The warning about samples without a file, once."""
        return (self._named or reading.files.plan).take_unknown()

    def _named_plan(self, reading: Reading) -> NamedPlan:
        if self._named is None:
            self._named = NamedPlan.take(reading.files.plan, self.label)
            weakref.finalize(self, self._named.retire).atexit = False
        self._named.outlasts_reader = not reading.by_loader
        return self._named

    def _number(self, reading: Reading, first: int | None) -> int:
        """The number of the epoch that begins, as the training counts."""
        is_first = self._named is None
        if first is not None:
            self._offset = first - (self._last_epoch or 0)
            return first
        if reading.epoch is not None:
            return reading.epoch
        if self._last_epoch is not None and (is_first or self._counts_epochs):
            return max(self._last_epoch + self._offset, 0)
        begun = self._named_plan(reading).begun
        return reading.first_epoch if begun is None or (is_first and reading.first_epoch) else begun + 1

    def _predict(self, sampler: Any, reading: Reading, epoch: int) -> Order | None:
        try:
            ahead = advanced(sampler, epoch)
            if ahead is None:
                return None
            return self._order(ahead, reading, draw(ahead, reading.restart(ahead), reading.items_ahead), 0)
        except Exception:
            # The sampler may have no such epoch. If it has, the error comes again then.
            return None

    def _order(self, sampler: Any, reading: Reading, drawn: Draw, skipped: int) -> Order | None:
        """The order to announce, or None if another process announces it or it is empty."""
        own, lines = drawn.indices_from(skipped), reading.files.lines
        batch_size = reading.batch_size or drawn.batch_size
        orders = self.gather(own) if self.gather else [own] if reading.files.named else read_here(sampler, own)
        indices = side_by_side(orders, batch_size or 1) if orders else None
        if not orders or not indices:
            return None
        if max(indices) >= len(lines):
            raise ValueError(f"the sampler yields {max(indices)}, and the dataset has {len(lines)} samples")
        hints: dict[str, int] = {}
        if reading.workers is not None:
            hints["workers"] = max(reading.workers, 1) * len(orders)
        if batch_size is not None:
            hints["batch_size"] = batch_size
        return Order(lines, indices, hints)


class _Pass:
    """One iterator of a sampler, and its rehearsal."""

    def __init__(self, announcer: Announcer, sampler: Any, reading: Reading) -> None:
        self._announcer, self._sampler, self._reading = announcer, sampler, reading
        self._name = name_of(sampler)
        self._rehearsal: Rehearsal | None = None
        # Why there is no rehearsal. An iterator over a list needs none.
        self._obstacle: Exception | None = None
        with self._alone():
            if announcer.rehearses:
                self._rehearsal = self._attempt(Rehearsal, sampler)
            self.iterator = iter(sampler)

    def load_state_dict(self, state: Any) -> Any:
        with self._alone():
            if self._rehearsal:
                self._attempt(self._rehearsal.load_state_dict, state)
            return self.iterator.load_state_dict(state)

    def items(self) -> Iterator[Any]:
        announcer, reading, real = self._announcer, self._reading, items_of(self.iterator)
        predictor = announcer.predictor(self._sampler, reading, epoch_in(self._sampler))
        with self._alone():
            rehearsal = self._rehearsal
            now, ahead = (rehearsal and self._attempt(rehearsal.run, reading.items, predictor)) or (None, None)
            listed = self._attempt(peek, self.iterator, reading.items)
            first = list(islice(real, 1))
        if now is not None and rehearsal and not now.has_at(0, first):
            self._give_up(rehearsal)
            now = ahead = None
        now = now if listed is None else listed
        if now is None and self._obstacle:
            announcer.rehearses = False
            warn(f"an order is not announced, but training goes on: {self._obstacle}")
        # Other ranks wait in `gather`, also for an empty order.
        announced = quietly(announcer.begin, self._sampler, reading, now or Draw(()))
        if unknown := announcer.take_unknown(reading):
            warn(unknown)
        yield from first
        if announced and now:
            if isinstance(reading.files.mount, AgentMount):
                real = self._renewing(real, now)
            position = max(1, reading.skipped + int((len(now) - reading.skipped) * _AHEAD_AFTER))
            yield from islice(real, position - 1)
            probe = list(islice(real, 1))
            if position < len(now) and not now.has_at(position, probe):
                warn(f"{self._name} chooses its samples during the epoch, so the announced order is wrong")
            elif ahead:
                quietly(announcer.expect, reading, ahead)
            yield from probe
        yield from real

    def _renewing(self, real: Iterator[Any], now: Draw) -> Iterator[Any]:
        """The items after the first. No thread watches the agent, so each batch does."""
        every = 1 if now.batch_size else _SAMPLES_PER_CHECK
        for position, item in enumerate(real, 1):
            if position % every == 0:
                quietly(self._announcer.renew, self._sampler, self._reading, now, position)
            yield item

    def _give_up(self, rehearsal: Rehearsal) -> None:
        """Handles a first item that differs from the rehearsal."""
        if not rehearsal.may_differ:
            raise RuntimeError(
                f"torchfs: {self._name} keeps state that TorchFS cannot restore, so announcing would change its samples: "
                "keep that state in attributes of the sampler, or do not announce it"
            )
        self._announcer.rehearses = False
        self._obstacle = ValueError(
            f"{self._name} does not repeat its order: give its generator a seed. If it has one, it keeps state that TorchFS "
            "cannot restore, and the trial run has changed its samples: do not announce it"
        )

    def _attempt(self, work: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return work(*arguments)
        except Exception as error:
            # Without its traceback, which would keep the sampler alive.
            self._rehearsal, self._obstacle = None, ValueError(str(error))
            return None

    @contextmanager
    def _alone(self) -> Iterator[None]:
        """Keeps a `ScheduledSampler` inside of this sampler from announcing too."""
        _thread.announcing = self._announcer.rehearses
        try:
            yield
        finally:
            _thread.announcing = False


class _AnnouncingIterator(StandIn):
    """Has the state of the real iterator, which StatefulDataLoader saves and loads."""

    _pass: Any = None
    _items: Any = None

    def __init__(self, one: _Pass) -> None:
        self._pass, self._items = one, one.items()
        self._stands_for = one.iterator

    def __iter__(self) -> _AnnouncingIterator:
        return self

    def __next__(self) -> Any:
        return next(self._items)

    def __getattr__(self, name: str) -> Any:
        found = super().__getattr__(name)
        return self._pass.load_state_dict if name == "load_state_dict" else found

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._stands_for.__reduce_ex__(protocol)
