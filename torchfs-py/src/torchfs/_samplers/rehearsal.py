"""`Rehearsal`: the order that an iterator of a sampler will yield, from a second iterator whose effects are undone."""

from __future__ import annotations

import copy
import reprlib
import sys
import weakref
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from inspect import GEN_CREATED, getgeneratorlocals, getgeneratorstate, isgenerator
from itertools import islice, repeat
from operator import index
from typing import Any, NamedTuple

import torch
from torch.overrides import TorchFunctionMode
from torch.utils.data import BatchSampler, DistributedSampler, RandomSampler

from torchfs._datasets.attributes import stored
from torchfs._samplers.rollback import TRIAL_GENERATORS, IrreversibleError, Rollback
from torchfs._samplers.shared_shuffle import SharedShuffle
from torchfs._samplers.standin import StandIn
from torchfs.notices import LIBRARIES, package_of

# For an order that cannot have parts. Samplers that never end may claim any length, and a mount accepts about this many paths.
SAMPLES_MAX = 20_000_000

# Saving the state of a program's own sampler can take long, so it runs up to this far at a time.
_OWN_SAMPLES_AT_ONCE = 1 << 22

# Shorter tensors become lists, also in a rehearsal.
_LISTED_MAX = 4096

_SEQUENCE_ITERATORS = {type(iter([0])), type(iter((0,))), type(iter(range(0))), type(iter(array("q")))}

# A part has at most so many times the samples of the one before.
_GROWTH = 4

# Replaces the keys in an item of a sampler by the numbers of their samples. None where the keys are these numbers.
Numbering = Callable[[Any], Any] | None


class FirstPart(NamedTuple):
    """A short first part, from which the parts of an order grow. It has at least `samples` samples and `items` items."""

    samples: int
    items: int = 0
    # The position at which it begins. Earlier items are not read, and have parts of their own.
    position: int = 0


class Draw:
    """The items of an iterator of samples or batches, as one array of indices. It may be a part of them.

    samples: it ends with the item that reaches this number.
    first: the position of its first item among all. Positions count items.
    items_min: it goes on beyond `samples` until it has so many items.
    """

    def __init__(self, items: Iterable[Any], samples: int = SAMPLES_MAX, first: int = 0, items_min: int = 0) -> None:
        self.indices = indices = array("q")
        # Where each item begins in `indices`, and where the last one ends.
        self.starts = starts = array("q", [0])
        self.batch_size: int | None = None
        self.first = first
        # Whether further items may follow.
        self.is_cut = False
        # The part before this one, while it is read.
        self.earlier: Draw | None = None
        for item in items:
            try:
                if type(item) is int or not (isinstance(item, (list, tuple, range)) or getattr(item, "ndim", False)):
                    indices.append(index(item))
                else:
                    indices.fromlist(item if type(item) is list else list(item))
                    self.batch_size = self.batch_size or len(item)
            except TypeError:
                raise TypeError(f"the sampler yields {reprlib.repr(item)}, which is no index or batch of indices") from None
            starts.append(len(indices))
            if len(indices) >= samples and len(starts) > items_min:
                self.is_cut = True
                break

    def __len__(self) -> int:
        return len(self.starts) - 1

    @property
    def end(self) -> int:
        return self.first + len(self)

    def indices_from(self, position: int) -> array[int]:
        """The result may be `indices` itself."""
        if position > self.first:
            return self.indices[self.starts[min(position - self.first, len(self))] :]
        return self.earlier.indices_from(position) + self.indices if self.earlier and position < self.first else self.indices

    def has_at(self, position: int, items: list[Any]) -> bool:
        """Whether `items`, which is one item or empty at the end, is at `position`."""
        if position >= self.end:
            return not items
        if self.earlier and position < self.first:
            return self.earlier.has_at(position, items)
        start, end = self.starts[position - self.first : position - self.first + 2]
        return Draw(items).indices == self.indices[start:end]


class Rehearsal:
    """Follows the real iterator of `sampler` until its first item. Every step comes just before the same real step.

    Some samplers draw random numbers when the iterator is created, others at the first item, and a data loader draws between.
    A long order is drawn in parts. The sampler has the state of the rehearsal only while a part is drawn.
    """

    def __init__(self, sampler: Any, numbering: Numbering = None) -> None:
        self._numbering = numbering
        twin = _twin_of(sampler)
        self._sampler, self._has_twin = _repeatable(sampler) if twin is None else twin, twin is not None
        self._is_of_libraries = _is_of_libraries(self._sampler)
        # The code of a program may need real lists.
        self._compact: Callable[[], Any] = _ArraysForLists if self._is_of_libraries else nullcontext
        # These only read their permutation, and keep it out of their state.
        is_torch_shuffle = self._is_of_libraries and isinstance(layers_of(sampler)[-1], (DistributedSampler, RandomSampler))
        self._shuffle = SharedShuffle() if is_torch_shuffle else None
        with Rollback(self._sampler) as rollback, self._compact(), self._shuffle or nullcontext():
            self._iterator = iter(self._sampler)
            self.may_differ = rollback.may_differ()
        # The result of `then`, once the last part is drawn.
        self.ahead: Any = None
        self._drawn: deque[Draw] = deque()
        # The iterator of parts, until it has ended.
        self._running: list[Iterator[Draw]] = []

    @contextmanager
    def real_step(self) -> Iterator[None]:
        """Around the real step that was just rehearsed. A sampler of PyTorch then neither shuffles again nor builds a list."""
        if self._shuffle is None:
            yield
            return
        try:
            with self._shuffle, self._compact():
                yield
        finally:
            self._shuffle.forget()

    def load_state_dict(self, state: Any) -> None:
        with Rollback(self._sampler), self._compact():
            self._iterator.load_state_dict(copy.deepcopy(state))

    def run(
        self, count: int | None, then: Callable[[], Any] | None, samples: int = SAMPLES_MAX, first: FirstPart | None = None
    ) -> tuple[Draw, Any]:
        """The first part of the first `count` items, and `ahead`. A part has about `samples` samples, or grows from `first`.

        `then` sees the sampler as it will be after the last item. Its result is dropped if it depends on a global generator,
        because the model draws from that too.
        """
        # A prediction would run the generator of the real sampler.
        self._then, self._part_samples = None if self._has_twin else then, samples
        with Rollback(self._sampler) as rollback, self._shuffle or nullcontext():
            self._iterator = numbered(_limited(self._sampler, self._iterator, count, samples), self._numbering)
            self._running.append(_parts(self._iterator, samples, first))
            self._iterator = None
            self._draw(rollback, rollback)
        if self._running:
            self._start = rollback
            if not self._is_of_libraries:
                weakref.finalize(self, _abandon, self._sampler, self._running, rollback).atexit = False
        return self._drawn.popleft(), self.ahead

    def next_part(self) -> Draw:
        """The part after one that is cut."""
        if not self._drawn:
            with self._saved(self._start) as rollback:
                self._paused.restore()
                self._draw(rollback, self._start)
        return self._drawn.popleft()

    def _draw(self, rollback: Rollback, start: Rollback) -> None:
        """Runs inside of `rollback`. `start` is that of the first part."""
        # The first batch waits for one part only. Later, the parts take no more memory than the saved state does.
        ahead_samples = 0 if rollback is start else min(rollback.saved_items, _OWN_SAMPLES_AT_ONCE)
        try:
            with self._compact():
                self._drawn.extend(islice(self._running[0], max(ahead_samples // self._part_samples, 1)))
                if rollback is start:
                    self.may_differ |= rollback.may_differ()
                if rollback.drew_globally():
                    self._then = None
                if self._drawn[-1].is_cut:
                    self._paused = self._saved(start)
                    return
                # The `finally` blocks of the iterator must run before the prediction and the rollback.
                self._running.clear()
                if self._then:
                    with Rollback(None) as generators:
                        ahead = self._then()
                        self.ahead = None if generators.drew_globally() else ahead
        except BaseException:
            self._running.clear()
            raise

    def _saved(self, start: Rollback) -> Rollback:
        # The samplers of the libraries use a global generator only before their first item.
        return Rollback(self._sampler, earlier=start, with_globals=not self._is_of_libraries)


class _ArraysForLists(TorchFunctionMode):
    """Makes `tolist` return an array for many indices. A list of a permutation takes five times the memory, and much longer."""

    def __torch_function__(self, function: Any, _: Any, arguments: Any = (), keywords: Any = None) -> Any:
        if function is torch.Tensor.tolist:
            (tensor,) = arguments
            if tensor.dim() == 1 and len(tensor) > _LISTED_MAX and tensor.dtype == torch.int64:
                indices = array("q", [0]) * len(tensor)
                torch.frombuffer(indices, dtype=torch.int64).copy_(tensor)
                return indices
        return function(*arguments, **keywords or {})


def _abandon(sampler: Any, running: list[Iterator[Draw]], start: Rollback) -> None:
    """Ends the iterator of an unfinished rehearsal, and undoes its `finally` blocks."""
    if running:
        with suppress(IrreversibleError), Rollback(sampler, earlier=start):
            running.clear()


def numbered(items: Iterator[Any], numbering: Numbering) -> Iterator[Any]:
    return items if numbering is None else map(numbering, items)


def draw(
    sampler: Any, iterator: Iterator[Any], count: int | None, samples: int = SAMPLES_MAX, first: FirstPart | None = None
) -> Draw:
    return next(_parts(_limited(sampler, iterator, count, samples), samples, first))


def _limited(sampler: Any, iterator: Iterator[Any], count: int | None, samples: int) -> Iterator[Any]:
    if count is None and samples == SAMPLES_MAX:
        # An order without parts needs an end. The length of a batch sampler can be an estimate.
        count = min(2 * len(sampler) + 16, sys.maxsize)
    return islice(items_of(iterator), count)


def _parts(items: Iterator[Any], samples: int, first: FirstPart | None) -> Iterator[Draw]:
    first, position = first or FirstPart(samples), 0
    while position < first.position:
        part = Draw(islice(items, first.position - position), samples, position)
        position = part.end
        part.is_cut |= position == first.position
        yield part
        if not part.is_cut:
            return
    part = Draw(items, first.samples, position, first.items)
    yield part
    while part.is_cut:
        part = Draw(items, min(_GROWTH * len(part.indices), samples), part.end)
        yield part


def items_of(iterator: Iterator[Any]) -> Iterator[Any]:
    """Iterates without calling `__iter__` again, which restarts a sampler that is its own iterator."""
    return map(next, repeat(iterator))


def peek(iterator: Iterator[Any], count: int | None) -> Draw | None:
    """Deprecated: the first part of `peek_parts`."""
    parts = peek_parts(iterator, count, SAMPLES_MAX)
    return None if parts is None else next(parts)


def peek_parts(
    iterator: Iterator[Any], count: int | None, samples: int, first: FirstPart | None = None, numbering: Numbering = None
) -> Iterator[Draw] | None:
    """The first `count` items of `iterator` if it merely walks through a list."""
    if type(iterator) not in _SEQUENCE_ITERATORS:
        return None
    return _parts(numbered(islice(copy.copy(iterator), count), numbering), samples, first)


def layers_of(sampler: Any) -> list[Any]:
    """`sampler` and the samplers inside of it, from the outside in. A stand-in precedes its sampler."""
    layers: list[Any] = []
    while sampler is not None and not any(sampler is each for each in layers):
        layers.append(sampler)
        if isinstance(sampler, StandIn):
            sampler = sampler._stands_for
        else:
            inner = (getattr(sampler, name, None) for name in ("_batch_sampler", "batch_sampler", "sampler"))
            # Lightning's DistributedSamplerWrapper has it in its dataset.
            distributed = stored(getattr(sampler, "dataset", None), "_sampler")
            sampler = next((each for each in (*inner, distributed) if hasattr(each, "__iter__")), None)
    return layers


def epoch_in(sampler: Any) -> int | None:
    """The number that `set_epoch` has set."""
    epochs = (getattr(layer, "epoch", None) for layer in layers_of(sampler))
    return next((epoch for epoch in epochs if isinstance(epoch, int)), None)


def advanced(sampler: Any, epoch: int) -> Any | None:
    """Moves `sampler` to `epoch` and returns the sampler of that epoch, or None if it is unknown. Only for rehearsals."""
    sampler = _repeatable(sampler)
    # Accelerate skips batches in the resumed epoch only.
    while type(sampler).__name__ == "SkipBatchSampler":
        sampler = sampler.batch_sampler
    layers = [layer for layer in layers_of(sampler) if not isinstance(layer, StandIn)]
    if _is_of_libraries(sampler):
        for layer in layers:
            if hasattr(layer, "set_epoch"):
                layer.set_epoch(epoch)
        return sampler
    # Another `set_epoch` may do anything, such as telling the workers.
    numbered = [layer for layer in layers if isinstance(getattr(layer, "__dict__", {}).get("epoch"), int)]
    for layer in numbered:
        layer.epoch = epoch
    return sampler if numbered else None


def _is_of_libraries(sampler: Any) -> bool:
    return all(isinstance(layer, StandIn) or package_of(type(layer).__module__) in LIBRARIES for layer in layers_of(sampler))


def _twin_of(sampler: Any) -> Any:
    """For a sampler that holds unstarted generators of its own methods: a copy with new ones. None for all others."""
    if isinstance(sampler, StandIn):
        return None
    if type(sampler) is BatchSampler:
        inner = _twin_of(sampler.sampler)
        return None if inner is None else BatchSampler(inner, sampler.batch_size, sampler.drop_last)
    twin = None
    for name, held in getattr(sampler, "__dict__", {}).items():
        if isgenerator(held) and getgeneratorstate(held) == GEN_CREATED:
            method, arguments = getattr(type(sampler), held.__name__, None), getgeneratorlocals(held).values()
            if method and getattr(method, "__code__", None) is held.gi_code and list(map(id, arguments)) == [id(sampler)]:
                twin = copy.copy(sampler) if twin is None else twin
                vars(twin)[name] = method(twin)
                TRIAL_GENERATORS.add(vars(twin)[name])
    return twin


def _repeatable(sampler: Any) -> Any:
    """Lightning's recorder of predicted batches is its own iterator. The batch sampler in it yields the same."""
    return sampler._batch_sampler if type(sampler).__name__ == "_IndexBatchSamplerWrapper" else sampler
