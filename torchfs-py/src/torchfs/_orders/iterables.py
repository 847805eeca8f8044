"""`announce_order`: announces any iterable, without PyTorch."""

from __future__ import annotations

import copy
import pickle
import random
import sys
import threading
import time
import weakref
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from operator import index
from typing import Any, TypeVar

from torchfs._datasets.attributes import stored
from torchfs._datasets.range_source import RangeSource
from torchfs._datasets.sample_paths import _PATH, as_range
from torchfs._orders.named_plan import NamedPlan, with_worker
from torchfs._orders.orders import _lock
from torchfs._orders.samples import SampleFiles, whole
from torchfs._samplers.lookahead import Assignments, Deferred, Lookahead, publish
from torchfs.mount import PathLike
from torchfs.notices import quietly, warn
from torchfs.plan import Order
from torchfs.records import Record, RecordIndex, record_dataset

_Item = TypeVar("_Item")

# The indices or files that are drawn at a time. The next ones follow when half of them are left.
_PART_ENTRIES = 1 << 16

# Threads read small samples out of turn. A longer order allows for that, as if its batches had this size.
_BATCH_SIZE_MIN = 64

_ITEMS_PER_CHECK = 16
_POLL_SECONDS = 0.2

# An order that is missing so often in a row was withdrawn. A restart of a mount shows sooner.
_FAILED_POLLS_MAX = 30


def announce_order(
    items: Iterable[_Item],
    dataset: Any = None,
    *,
    paths: Iterable[Any] | Callable[[Any], Any] | RangeSource | None = None,
    name: str | None = None,
    epoch: int | None = None,
    mount: PathLike | None = None,
    strict: bool = False,
) -> Iterator[_Item]:
    """Announces that the files of `items` are read next, and returns an iterator of the same items.

    Loop over the result, or ignore it if a library reads the same order by itself. The order may have no end. It is drawn
    ahead, so a generator must share no state with the code that reads. The state of a `ResumableSampler` still counts only
    the items that the result has yielded.

    items: paths, URLs, records `(url, offset, length)`, or indices. An item may be a list of them, such as a batch.
    dataset: what the indices refer to: a dataset, a `RecordIndex` or a list of paths.
    paths: the files of each index, as for `announce`. Without a dataset, a function gets each item, whatever that is.
    name, epoch, mount: as for `announce`. A later call with the same name, by default the directory, is the next epoch.
    strict: raises instead of warning if these items cannot be announced.

    Raises TypeError or ValueError for invalid arguments, and for a generator that draws from a global generator of random
    numbers after its first item. If an order cannot be announced, there is a warning, and the items still come.
    """
    if isinstance(items, _PATH):
        raise TypeError(f"announce_order takes all that is read, not one path: {items!r}")
    if name is not None and not (isinstance(name, str) and name):
        raise TypeError(f"name is a string, not {name!r}")
    if any(kind.__name__ == "DataLoader" for kind in type(items).__mro__):
        raise TypeError("a DataLoader yields samples that are read already: pass it to `torchfs.announce`")
    epoch, dataset = whole("epoch", epoch, 0), record_dataset(dataset) if isinstance(dataset, RecordIndex) else dataset
    if stateful := _foreign_stateful(items):
        reason = f"lookahead would advance the state of {stateful}: use a ResumableSampler, or pass a list if you save no state"
        if strict:
            raise ValueError(reason)
        warn(f"no order is announced, because {reason}")
        return iter(items)
    if dataset is None and (paths is None or callable(paths)):
        feed = _Feed(items, None, lambda item: _files_in(paths(item) if callable(paths) else item), mount, strict=strict)
    else:
        if hasattr(type(dataset), "__array__") or isinstance(dataset, RangeSource):
            paths = dataset
            dataset = None
        feed = _Feed(items, SampleFiles(dataset, paths, mount, strict=strict), _indices_in, mount, strict=strict)
    feed.begin(name, epoch)
    iterator = feed.items()
    weakref.finalize(iterator, feed.retire).atexit = False
    return iterator


def _foreign_stateful(items: Any) -> str | None:
    """The class of a sampler, also below a batch sampler, whose saved state would count the items that are drawn ahead."""
    layers = [each.__class__ for each in (items, stored(items, "sampler"), stored(items, "_sampler"))]
    if any(isinstance(getattr(kind, "epoch", None), Deferred) for kind in layers):
        return None
    return next((kind.__name__ for kind in layers if hasattr(kind, "state_dict")), None)


def _files_in(item: Any) -> list[Any]:
    if isinstance(entry := as_range(item), (*_PATH, Record)):
        return [entry]
    parts = list(item) if isinstance(item, (list, tuple)) or getattr(item, "ndim", None) else [None]
    if parts and not isinstance(parts[0], (*_PATH, list, tuple)):
        raise TypeError(f"an item is of type {type(item).__name__}, and no path: pass the dataset of these indices, or paths=")
    return [file for part in parts if isinstance(part, (*_PATH, list, tuple)) for file in _files_in(part)]


def _indices_in(item: Any) -> list[int]:
    try:
        return list(map(index, item if isinstance(item, (list, tuple, range)) or getattr(item, "ndim", None) else [item]))
    except TypeError:
        raise TypeError(f"with a dataset, an item is an index or a batch of indices, not {type(item).__name__}") from None


def _detached(item: Any) -> Any:
    """A generator may fill the same list or array again while its item still waits."""
    if type(item) in (list, tuple):
        return type(item)(map(_detached, item))
    if type(item) is dict:
        return {key: _detached(value) for key, value in item.items()}
    if type(item).__name__ == "Tensor":
        return item.clone()
    return copy.copy(item) if type(item).__name__ in ("array", "bytearray", "deque", "ndarray", "set") else item


def _global_state() -> bytes:
    numpy, torch = sys.modules.get("numpy"), sys.modules.get("torch")
    of_torch = torch and torch.get_rng_state().tolist()
    return pickle.dumps((random.getstate(), numpy and numpy.random.get_state(legacy=False), of_torch))


class _Feed:
    """Announces an order in parts. The loop over its items sends them. Without one, a thread follows the reads of the cache."""

    def __init__(
        self,
        items: Iterable[Any],
        files: SampleFiles | None,
        entries_in: Callable[[Any], list[Any]],
        mount: PathLike | None,
        *,
        strict: bool,
    ) -> None:
        self._lookahead = Lookahead()
        with self._lookahead:
            self._source = iter(items)
        self._entries_in = entries_in
        self._mount = mount
        self._strict = strict
        self._is_lazy = not hasattr(items, "__getitem__")
        self._has_indices, self._files = files is not None, files
        # The items that are drawn and not read, each with its entries and its effect on samplers; and the number of entries.
        self._waiting: deque[tuple[Any, list[Any], Assignments]] = deque()
        self._entries = 0
        self._has_more = True
        # It comes in its turn.
        self._error: Exception | None = None
        self._plan: NamedPlan | None = None
        self._pass = 0
        self._is_looped = self._has_dropped = self._is_retired = False

    def begin(self, name: str | None, epoch: int | None) -> None:
        part = self._draw(1)
        before = self._is_lazy and _global_state()
        part += self._draw(_PART_ENTRIES)
        if before and before != _global_state():
            raise ValueError(
                "the order draws from a global generator, so drawing it ahead would change the random numbers of the program: "
                "give it a generator of its own, or pass a list"
            )
        if self._error and not self._waiting:
            raise self._error
        order, files = self._order(part), self._files
        if order and files:
            assert files.mount is not None
            self._plan = plan = NamedPlan.take(files.mount, with_worker(name or files.label))
            plan.outlasts_reader = True
            with _lock:
                self._attempt(plan.begin, (0 if plan.begun is None else plan.begun + 1) if epoch is None else epoch, order)
                self._pass = plan.passes
            if unknown := plan.take_unknown():
                warn(unknown)
            threading.Thread(target=self._follow_reads, name="torchfs order", daemon=True).start()

    def items(self) -> Iterator[Any]:
        with _lock:
            self._is_looped = True
        if self._has_dropped:
            raise RuntimeError("torchfs: this order was read without its iterator: call announce_order again")
        while self._waiting:
            some = list(islice(self._waiting, _ITEMS_PER_CHECK))
            for item, _, assignments in some:
                publish(assignments)
                yield item
            self._advance(len(some))
        publish(self._lookahead.take())
        self.retire()
        if self._error:
            raise self._error
        yield from self._source if self._has_more else ()

    def retire(self) -> None:
        """Leaves the name to the next order. Files may still be read, unless a loop was left early."""
        if self._plan and not self._is_retired:
            self._is_retired, self._plan.outlasts_reader = True, not (self._is_looped and self._waiting)
            self._plan.retire()

    def _follow_reads(self) -> None:
        """Ends with the order, with the start of a loop, or when another order takes the name."""
        pause, unread, failures = _POLL_SECONDS, self._entries, 0
        while failures < _FAILED_POLLS_MAX:
            time.sleep(pause)
            with _lock:
                plan, files = self._plan, self._files
                if not plan or not files or not self._entries or self._is_looped or plan.passes != self._pass:
                    return
                is_lost = plan.is_lost()
                progress = None if is_lost else plan.progress()
                failures = 0 if progress else failures + 1
                if progress:
                    unread = (progress["entries"] - progress["read"]) // (files.files_per_sample if self._has_indices else 1)
                read = len(self._waiting) * max(self._entries - unread, 0) // self._entries
                pause = _POLL_SECONDS if read else min(2 * pause, 10 * _POLL_SECONDS)
                # While the program has the iterator, it may still want the items.
                if is_lost or self._is_retired or (self._has_more and unread <= _PART_ENTRIES // 2):
                    self._has_dropped |= read > 0
                    self._advance(read, is_lost=is_lost)
                    unread = self._entries
                elif not unread:
                    return

    def _advance(self, count: int, *, is_lost: bool = False) -> None:
        """So many items were read."""
        entries = sum(len(self._waiting.popleft()[1]) for _ in range(count))
        self._entries -= entries
        if self._plan and self._files:
            quietly(self._plan.check.note, entries, self._plan.begun or 0, self._files, "torchfs.announce_order(items")
            is_due = self._has_more and max(self._entries, len(self._waiting)) <= _PART_ENTRIES // 2
            self._attempt(self._extend, self._plan, self._draw(_PART_ENTRIES) if is_due else [], is_lost)

    def _extend(self, plan: NamedPlan, part: list[list[Any]], is_lost: bool) -> None:
        is_lost = is_lost or plan.is_lost() or ((order := self._order(part)) is not None and not plan.extend(order))
        if is_lost and (rest := self._order([entries for _, entries, _ in self._waiting])):
            plan.renew(rest)

    def _attempt(self, work: Callable[..., None], *arguments: Any) -> None:
        try:
            work(*arguments)
        except (OSError, TypeError, ValueError) as error:
            self.retire()
            self._plan = None
            warn(f"an order is not announced, but iteration continues: {error}")

    def _draw(self, entries_max: int) -> list[list[Any]]:
        part: list[list[Any]] = []
        drawn = 0
        with self._lookahead:
            while self._has_more and drawn < entries_max:
                try:
                    item = _detached(next(self._source)) if self._is_lazy else next(self._source)
                    entries = self._entries_in(item)
                    if self._waiting and self._waiting[-1][0] is item and self._waiting[-1][1] != entries:
                        self._waiting.clear()
                        part.clear()
                        raise ValueError("the order changes an item that it yielded, so it cannot be drawn ahead: yield copies")
                except Exception as error:
                    self._has_more, self._error = False, None if isinstance(error, StopIteration) else error
                    break
                self._waiting.append((item, entries, self._lookahead.take()))
                part.append(entries)
                drawn, self._entries = drawn + max(len(entries), 1), self._entries + len(entries)
        return part

    def _order(self, part: list[list[Any]]) -> Order | None:
        if not any(part):
            return None
        if not (self._files and self._has_indices):
            self._files = SampleFiles(None, part, self._mount, strict=self._strict)
        files = self._files
        indices = array("q", chain.from_iterable(part) if self._has_indices else range(len(part)))
        if not files.lines:
            return None
        if wrong := [each for each in (min(indices), max(indices)) if not 0 <= each < len(files.lines)]:
            raise ValueError(f"the order has the index {wrong[0]}, and the dataset has {len(files.lines)} samples")
        batch_size = len(part[0]) * (files.files_per_sample if self._has_indices else 1)
        return Order(files.lines, indices, {"batch_size": max(batch_size, min(len(indices) // 16, _BATCH_SIZE_MIN), 1)})
