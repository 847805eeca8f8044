"""`Announcer`: announces the passes over one sampler. The real iterator is never drawn ahead, so its items cannot change."""

from __future__ import annotations

import threading
import weakref
from array import array
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

from torchfs._orders.loop_timer import TimedEpoch
from torchfs._orders.named_plan import NamedPlan
from torchfs._orders.samples import SampleFiles
from torchfs._samplers.ranks import side_by_side
from torchfs._samplers.rehearsal import (
    SAMPLES_MAX,
    Draw,
    FirstPart,
    Rehearsal,
    advanced,
    draw,
    epoch_in,
    items_of,
    numbered,
    peek_parts,
)
from torchfs._samplers.standin import StandIn
from torchfs.notices import name_of, quietly, warn
from torchfs.plan import Order

Gather = Callable[["array[int]"], list["array[int]"] | None]

# The part of an epoch after which the next one is announced. The first batches must not wait for that.
_AHEAD_AFTER = 1 / 8

# The share of a part of an epoch after which the next part is announced.
_NEXT_PART_AFTER = 1 / 2

# After this many wrong predictions in a row, no more are made.
_WRONG_MAX = 2

# A sampler of single samples checks after so many whether its agent or mount was restarted.
_SAMPLES_PER_CHECK = 16

# A sampler may have no end. So a part has at most so many samples, or twice those of the dataset.
_ENDLESS_PART_SAMPLES = 1 << 16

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
    # The items that a loader draws for its workers at the start.
    prefetched: int = 0
    # Whether workers still read the last pass when this one begins, as below a sampler that repeats another.
    overlaps: bool = False


class Announcer:
    """What is remembered from one pass over a sampler to the next. `epoch` is the number of the first pass."""

    # The items that the loader returns in this pass, once its last part is known.
    batches: int | None = None

    def __init__(self, label: str, epoch: int | None = None, gather: Gather | None = None) -> None:
        self.label = label
        self.epoch = epoch
        self.gather = gather
        self.rehearses = True
        self._named: NamedPlan | None = None
        self._predicted: Order | None = None
        self._wrong_predictions = 0
        self._last_epoch: int | None = None
        # The difference between successive values of set_epoch.
        self._step = 1
        # Whether the program calls set_epoch, and what `epoch` adds to its values.
        self._counts_epochs = False
        self._offset = 0
        self._sender: _Sender | None = None

    def iterate(self, sampler: Any, reading: Reading) -> Iterator[Any]:
        """`iter(sampler)`, which announces its order just before it yields the first item."""
        if getattr(_thread, "announcing", False) or not reading.files.lines:
            return iter(sampler)
        return _AnnouncingIterator(_Pass(self, sampler, reading))

    def part_samples(self, reading: Reading) -> int | None:
        """How many samples are announced at a time, or None if the order cannot have parts."""
        if self.gather:
            return None
        return min(reading.files.part_samples, max(2 * len(reading.files.lines), _ENDLESS_PART_SAMPLES))

    def first_part(self, reading: Reading, position: int) -> FirstPart | None:
        """The short part from which an order on an index grows. Other orders have equal parts."""
        if not reading.files.is_indexed or self.part_samples(reading) is None:
            return None
        # Two turns of all workers, and more than a loader draws until it returns its first batch.
        batches = max(2 * (reading.workers or 1), reading.prefetched + 2)
        return FirstPart(max(reading.files.first_part_samples, batches * (reading.batch_size or 1)), batches, position)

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

    def begin(self, reading: Reading, now: Draw) -> bool:
        """Announces the order that is read now, or its first part. Returns whether there was one."""
        quietly(self.await_part)
        order = self._order(reading, now, reading.skipped)
        if order is None:
            return False
        self._note_end(reading, now)
        predicted, self._predicted = self._predicted, None
        if predicted is not None:
            self._wrong_predictions = 0 if order == predicted else self._wrong_predictions + 1
        first, self.epoch = self.epoch, None
        earlier = self._named.begun if self._named and reading.overlaps else None
        number = self._number(reading, first) if earlier is None else earlier + 1
        self._named_plan(reading).begin(number, order, overlaps=earlier is not None)
        return True

    def extend(self, reading: Reading, part: Draw, position: int) -> bool:
        """Announces the next part of the order, while the item at `position` is read. Returns True."""
        order, plan = self._order(reading, part, part.first), self._named_plan(reading)
        self._note_end(reading, part)
        if order and not plan.extend(order):
            plan.renew(self._order(reading, part, position) or order)
        return True

    def start_extending(self, reading: Reading, part: Draw, position: int) -> bool:
        """`extend` in a thread, because the agent takes seconds for a part on an index. `await_part` must follow."""
        self._sender = _Sender(partial(self.extend, reading, part, position))
        return True

    def await_part(self) -> bool:
        """Waits until the last part is announced. Raises its error, or returns True."""
        sender, self._sender = self._sender, None
        if sender:
            sender.finish()
        return True

    def expect(self, reading: Reading, order: Order) -> None:
        """Announces the next order, unless the prediction that was just compared was one too many."""
        if self._wrong_predictions >= _WRONG_MAX:
            return
        self._predicted = order
        plan = self._named_plan(reading)
        plan.expect((plan.begun or 0) + (max(self._step, 1) if reading.epoch is None else 1), order)

    def renew(self, reading: Reading, now: Draw, position: int) -> None:
        """Announces the items from `position` on again if their receiver has lost them. With `gather`, the next epoch does."""
        is_sending = self._sender is not None and self._sender.is_running()
        if self._named and not self.gather and not is_sending and self._named.is_lost():
            rest = self._order(reading, now, max(position, reading.skipped))
            if rest is not None:
                self._named.renew(rest)

    def check(self, reading: Reading, items: range, samples: int) -> None:
        """Notes that these items with so many samples were drawn."""
        if self._named and reading.overlaps and reading.prefetched + 1 in items:
            self._named.end_earlier()
        if self._named and items.stop > reading.skipped + reading.prefetched:
            self._named.check.note(samples, self._named.begun or 0, reading.files, "torchfs.announce(loader")

    def timed_epoch(self) -> TimedEpoch | None:
        if self._named is None or self._named.begun is None:
            return None
        return TimedEpoch(self._named.mount, self._named.name, self._named.begun, self.batches)

    def withdraw(self) -> None:
        quietly(self.await_part)
        if self._named:
            self._named.withdraw()

    def take_unknown(self) -> str | None:
        """The warning about samples without a file, once."""
        return self._named.take_unknown() if self._named else None

    def _note_end(self, reading: Reading, part: Draw) -> None:
        end = part.end if reading.items is None else min(part.end, reading.items - reading.prefetched)
        self.batches = None if part.is_cut else end - reading.skipped

    def _named_plan(self, reading: Reading) -> NamedPlan:
        if self._named is None:
            assert reading.files.mount is not None
            self._named = NamedPlan.take(reading.files.mount, self.label)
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
            samples = self.part_samples(reading) or SAMPLES_MAX
            items = numbered(items_of(reading.restart(ahead)), reading.files.numbering)
            first = draw(ahead, items, reading.items_ahead, samples, self.first_part(reading, 0))
            return self._order(reading, first, 0)
        except Exception:
            # The sampler may have no such epoch. If it has, the error comes again then.
            return None

    def _order(self, reading: Reading, drawn: Draw, skipped: int) -> Order | None:
        """The order to announce, or None if another process announces it or it is empty."""
        own, lines = drawn.indices_from(skipped), reading.files.lines
        batch_size = reading.batch_size or drawn.batch_size
        orders = self.gather(own[:]) if self.gather else [own]
        indices = side_by_side(orders, batch_size or 1) if orders else None
        if not orders or not indices:
            return None
        if max(indices) >= len(lines):
            raise ValueError(f"the sampler yields {max(indices)}, and the dataset has {len(lines)} samples")
        hints: dict[str, int] = {}
        if reading.workers is not None:
            hints["workers"] = max(reading.workers, 1) * len(orders)
        if batch_size is not None:
            hints["batch_size"] = batch_size * reading.files.files_per_sample
        return Order(lines, indices, hints)


class _Sender:
    """A thread that announces one part. Its requests have deadlines."""

    def __init__(self, announce: Callable[[], object]) -> None:
        self._errors: list[Exception] = []
        self._thread = threading.Thread(target=self._run, args=(announce,), name="torchfs order", daemon=True)
        self._thread.start()

    def is_running(self) -> bool:
        return self._thread.is_alive()

    def finish(self) -> None:
        self._thread.join()
        if self._errors:
            raise self._errors.pop()

    def _run(self, announce: Callable[[], object]) -> None:
        try:
            announce()
        except Exception as error:
            # Without its traceback, which would keep the sampler alive.
            self._errors.append(error.with_traceback(None))


class _Pass:
    """One iterator of a sampler, and its rehearsal."""

    def __init__(self, announcer: Announcer, sampler: Any, reading: Reading) -> None:
        self._announcer, self._sampler, self._reading = announcer, sampler, reading
        self._name = name_of(sampler)
        self._rehearsal: Rehearsal | None = None
        # Why there is no rehearsal. An iterator over a list needs none.
        self._obstacle: Exception | None = None
        # The parts of an iterator over a list.
        self._listed: Iterator[Draw] | None = None
        # The latest part that is announced.
        self._part = Draw(())
        self._first_part = announcer.first_part(reading, reading.skipped)
        with self._alone():
            if announcer.rehearses:
                self._rehearsal = self._attempt(Rehearsal, sampler, reading.files.numbering)
            with self._real_step():
                self.iterator = iter(sampler)

    def load_state_dict(self, state: Any) -> Any:
        with self._alone():
            if self._rehearsal:
                self._attempt(self._rehearsal.load_state_dict, state)
            return self.iterator.load_state_dict(state)

    def items(self) -> Iterator[Any]:
        announcer, reading, real = self._announcer, self._reading, items_of(self.iterator)
        first, is_announced = self._begin(real)
        yield from first
        if is_announced and self._part:
            real = self._renewing(real)
            if self._first_part:
                yield from self._following_growing(real)
            else:
                yield from self._following(real, has_parts=announcer.part_samples(reading) is not None)
        self._rehearsal = self._listed = None
        yield from real

    def _begin(self, real: Iterator[Any]) -> tuple[list[Any], bool]:
        """Returns the first item, if there is one, and whether an order is announced."""
        announcer, reading = self._announcer, self._reading
        predictor = announcer.predictor(self._sampler, reading, epoch_in(self._sampler))
        part_samples = announcer.part_samples(reading)
        sizes = part_samples or SAMPLES_MAX, self._first_part
        with self._alone():
            rehearsal = self._rehearsal
            now, _ = (rehearsal and self._attempt(rehearsal.run, reading.items, predictor, *sizes)) or (None, None)
            self._listed = peek_parts(self.iterator, reading.items, *sizes, reading.files.numbering)
            listed = self._listed and self._attempt(next, self._listed)
            with self._real_step():
                first = list(islice(real, 1))
        if now is not None and rehearsal and not now.has_at(0, self._numbered(first)):
            self._give_up(rehearsal)
            now = self._rehearsal = None
        now = now if listed is None else listed
        while part_samples and now and now.is_cut and now.end <= reading.skipped:
            now = self._next_part()
        if now is None and self._obstacle:
            if reading.files.strict:
                raise RuntimeError(f"torchfs: the order cannot be announced: {self._obstacle}")
            announcer.rehearses = False
            warn(f"an order is not announced, but training continues: {self._obstacle}")
        # Other ranks wait in `gather`, also for an empty order.
        self._part = now or Draw(())
        is_announced = quietly(announcer.begin, reading, self._part)
        if unknown := announcer.take_unknown():
            warn(unknown)
        return first, bool(is_announced)

    def _following(self, real: Iterator[Any], *, has_parts: bool) -> Iterator[Any]:
        """The items after the first, until all further parts and the next epoch are announced."""
        announcer, reading, position = self._announcer, self._reading, 1
        while True:
            part = self._part
            start, has_next = max(part.first, reading.skipped), has_parts and part.is_cut
            due = max(position, start + int((part.end - start) * (_NEXT_PART_AFTER if has_next else _AHEAD_AFTER)))
            yield from islice(real, due - position)
            probe, position = list(islice(real, 1)), due + 1
            is_right = self._is_announced(due, probe) and (not has_next or self._extend(announcer.extend, due))
            if is_right:
                self._expect_after_last_part()
            yield from probe
            if not (is_right and has_next and probe and self._part.is_cut):
                return

    def _following_growing(self, real: Iterator[Any]) -> Iterator[Any]:
        """Like `_following`, for an order on an index. A part is sent while the loader draws the one before."""
        announcer, reading, part, position = self._announcer, self._reading, self._part, 1
        # A loader draws one more item for its workers just before it returns its first batch.
        due = min(part.first + reading.prefetched + 1, part.end)
        while True:
            yield from islice(real, due - position)
            probe, position = list(islice(real, 1)), due + 1
            goes_on = quietly(announcer.await_part) and self._is_announced(due, probe)
            if goes_on:
                self._expect_after_last_part()
            goes_on = goes_on and bool(probe) and self._part.is_cut and self._extend(announcer.start_extending, due)
            yield from probe
            if not goes_on:
                return
            # The loader gets no item of a part before the agent has it. The next epoch is known before this one ends.
            part = self._part
            due = part.first if part.is_cut else max(min(part.first, (position + part.end) // 2), position)

    def _is_announced(self, position: int, probe: list[Any]) -> bool:
        """Whether the real item at `position` is that of the order. Returns False after a warning."""
        if position >= self._part.end or self._part.has_at(position, self._numbered(probe)):
            return True
        warn(f"{self._name} chooses its samples during the epoch, so the announced order is wrong")
        return False

    def _numbered(self, items: list[Any]) -> list[Any]:
        return list(numbered(iter(items), self._reading.files.numbering))

    def _expect_after_last_part(self) -> None:
        if not self._part.is_cut and self._rehearsal and self._rehearsal.ahead:
            quietly(self._announcer.expect, self._reading, self._rehearsal.ahead)

    def _extend(self, announce: Callable[[Reading, Draw, int], bool], position: int) -> bool:
        """Announces the next part. Returns False after a warning."""
        part = self._next_part()
        if part is None:
            warn(f"the rest of an order is not announced, but training continues: {self._obstacle}")
            return False
        # The last part may begin with a short batch.
        part.earlier, part.batch_size = self._part, self._part.batch_size
        self._part.earlier, self._part = None, part
        return bool(quietly(announce, self._reading, part, position))

    def _next_part(self) -> Draw | None:
        """The rehearsal goes on beside a list, because it predicts the next epoch."""
        with self._alone():
            part = self._attempt(self._rehearsal.next_part) if self._rehearsal else None
        return part if self._listed is None else self._attempt(next, self._listed)

    def _renewing(self, real: Iterator[Any]) -> Iterator[Any]:
        """The items after the first. No thread watches the agent or mount, so each batch does."""
        every = 1 if self._part.batch_size else _SAMPLES_PER_CHECK
        for position, item in enumerate(real, 1):
            if position % every == 0:
                quietly(self._announcer.renew, self._reading, self._part, position)
                items = range(position + 1 - every, position + 1)
                quietly(self._announcer.check, self._reading, items, self._part.batch_size or every)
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
            f"{self._name} has a nondeterministic order: give its generator a seed. If it has one, it keeps state that TorchFS "
            "cannot restore, and the dry run has changed its samples: do not announce it"
        )

    def _real_step(self) -> AbstractContextManager[None]:
        return self._rehearsal.real_step() if self._rehearsal else nullcontext()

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
