"""`Rehearsal`: the order that an iterator of a sampler will yield, from a second iterator whose effects are undone."""

from __future__ import annotations

import copy
import reprlib
from array import array
from collections.abc import Iterable, Iterator
from itertools import islice, repeat
from operator import index
from typing import Any, Callable

from torchfs._samplers.rollback import Rollback
from torchfs._samplers.standin import StandIn
from torchfs.notices import LIBRARIES, package_of

# Samplers that never end may claim any length. A mount accepts about this many paths.
_SAMPLES_MAX = 20_000_000

_SEQUENCE_ITERATORS = {type(iter([0])), type(iter((0,))), type(iter(range(0)))}


class Draw:
    """The items of an iterator of samples or batches, as one array of indices."""

    def __init__(self, items: Iterable[Any]) -> None:
        self.indices = array("q")
        # Where each item begins in `indices`, and where the last one ends.
        self.starts = array("q", [0])
        self.batch_size: int | None = None
        for item in items:
            try:
                if type(item) is int or not (isinstance(item, (list, tuple, range)) or getattr(item, "ndim", False)):
                    self.indices.append(index(item))
                else:
                    self.indices.extend(map(index, item))
                    self.batch_size = self.batch_size or len(item)
            except TypeError:
                raise TypeError(f"the sampler yields {reprlib.repr(item)}, which is no index or batch of indices") from None
            self.starts.append(len(self.indices))
            if self.starts[-1] >= _SAMPLES_MAX:
                break

    def __len__(self) -> int:
        return len(self.starts) - 1

    def indices_from(self, position: int) -> array[int]:
        return self.indices[self.starts[min(position, len(self))] :]

    def has_at(self, position: int, items: list[Any]) -> bool:
        """Whether `items`, which is one item or empty at the end, is at `position`."""
        if position >= len(self):
            return not items
        return Draw(items).indices == self.indices[self.starts[position] : self.starts[position + 1]]


class Rehearsal:
    """Follows the real iterator of `sampler` until its first item. Every step comes just before the same real step.

    Some samplers draw random numbers when the iterator is created, others at the first item, and a data loader draws between.
    """

    def __init__(self, sampler: Any) -> None:
        self._sampler = _repeatable(sampler)
        with Rollback(self._sampler) as rollback:
            self._iterator = iter(self._sampler)
            self.may_differ = rollback.may_differ()

    def load_state_dict(self, state: Any) -> None:
        with Rollback(self._sampler):
            self._iterator.load_state_dict(copy.deepcopy(state))

    def run(self, count: int | None, then: Callable[[], Any] | None) -> tuple[Draw, Any]:
        """The first `count` items, and the result of `then`, which sees the sampler as it will be after them.

        The result is None if it depends on a global generator, because the model draws from that too.
        """
        with Rollback(self._sampler) as rollback:
            now = draw(self._sampler, self._iterator, count)
            # Its `finally` blocks must run before the rollback.
            self._iterator = None
            self.may_differ |= rollback.may_differ()
            ahead = then() if then and not rollback.drew_globally() else None
            return now, None if rollback.drew_globally() else ahead


def draw(sampler: Any, iterator: Iterator[Any], count: int | None) -> Draw:
    # The length of a batch sampler can be an estimate.
    return Draw(islice(items_of(iterator), 2 * len(sampler) + 16 if count is None else count))


def items_of(iterator: Iterator[Any]) -> Iterator[Any]:
    """Iterates without calling `__iter__` again, which restarts a sampler that is its own iterator."""
    return map(next, repeat(iterator))


def peek(iterator: Iterator[Any], count: int | None) -> Draw | None:
    """The first `count` items of `iterator` if it merely walks through a list."""
    return Draw(islice(copy.copy(iterator), count)) if type(iterator) in _SEQUENCE_ITERATORS else None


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
            distributed = getattr(getattr(sampler, "dataset", None), "_sampler", None)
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
    if all(package_of(type(layer).__module__) in LIBRARIES for layer in layers):
        for layer in layers:
            if hasattr(layer, "set_epoch"):
                layer.set_epoch(epoch)
        return sampler
    # Another `set_epoch` may do anything, such as telling the workers.
    numbered = [layer for layer in layers if isinstance(getattr(layer, "__dict__", {}).get("epoch"), int)]
    for layer in numbered:
        layer.epoch = epoch
    return sampler if numbered else None


def _repeatable(sampler: Any) -> Any:
    """Lightning's recorder of predicted batches is its own iterator. The batch sampler in it yields the same."""
    return sampler._batch_sampler if type(sampler).__name__ == "_IndexBatchSamplerWrapper" else sampler
