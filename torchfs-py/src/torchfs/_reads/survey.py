"""`SamplerSurvey`: the keys of a data loader. Its sampler runs only in a fork, so the program's samples do not change."""

from __future__ import annotations

import multiprocessing
import operator
import signal
import time
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from functools import cached_property
from inspect import isgeneratorfunction
from itertools import chain, islice
from typing import Any, NamedTuple

from torch.utils.data import BatchSampler, DistributedSampler, RandomSampler, SequentialSampler, WeightedRandomSampler

from torchfs._reads.keys import pickled_key
from torchfs._reads.loader import detach_from_caller
from torchfs._reads.observer import Observer
from torchfs._reads.sample_access import SampleAccess
from torchfs._reads.table_request import NoTableError, length_of
from torchfs._samplers.rehearsal import Rehearsal, advanced, epoch_in, items_of
from torchfs._samplers.rollback import IrreversibleError
from torchfs.notices import name_of
from torchfs.resumable import ResumableSampler

_NUMBER_SAMPLERS = (DistributedSampler, RandomSampler, ResumableSampler, SequentialSampler, WeightedRandomSampler)

_ORDER_SAMPLES = 1 << 16
_KEYS_MAX = 1 << 20
_KEY_BYTES_MAX = 256 << 20
_SECONDS_MAX = 60


class _Findings(NamedTuple):
    # The numbers of the first samples of an epoch.
    order: Sequence[int] = ()
    keys: list[bytes] | None = None
    takes_lists: bool = False


class SamplerSurvey:
    """Its methods raise NoTableError if the keys cannot be recorded."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self._length = length_of(loader.dataset)
        self._announced = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        # PyTorch's batch sampler may drop other keys in each epoch.
        has_plain_batches = type(loader.batch_sampler) is BatchSampler
        self._sampler = self._announced.sampler if has_plain_batches else self._announced
        self._yields_batches = loader.batch_sampler is not None and not has_plain_batches
        self._name = name_of(self._sampler)

    def access(self) -> SampleAccess:
        loader = self._loader
        # A shuffle of many samples takes seconds.
        found = _Findings() if type(self._sampler) in _NUMBER_SAMPLERS and self._length is not None else self._findings
        return SampleAccess(
            loader.dataset,
            (self._length or 0) if found.keys is None else len(found.keys),
            keys=found.keys,
            has_batches=loader.batch_sampler is not None,
            takes_lists=found.takes_lists,
            workers=loader.num_workers,
            worker_init_fn=loader.worker_init_fn,
            start_method=_start_method(loader),
        )

    def order(self) -> Sequence[int]:
        """The numbers of the first samples that this rank will load. Empty if they are unknown."""
        return self._findings.order

    @cached_property
    def _findings(self) -> _Findings:
        if multiprocessing.current_process().daemon:
            return self._unknown("a daemonic process of multiprocessing cannot run it in a fork")
        deadline = time.monotonic() + _SECONDS_MAX

        def check_deadline() -> None:
            if time.monotonic() > deadline:
                raise TimeoutError(f"that takes more than {_SECONDS_MAX} s")

        with closing(Observer(self._job)) as observer:
            try:
                return observer.receive(check_deadline)
            except TimeoutError as error:
                return self._unknown(str(error))

    def _job(self, _: Iterator[Any]) -> Generator[_Findings, None, None]:
        detach_from_caller()
        # A handler would not run while C code waits, so this process could outlive its caller.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        try:
            # A rehearsal refuses a sampler that would involve other processes.
            Rehearsal(self._announced)
            if self._loader.num_workers:
                # Such a loader makes two iterators, and the first may leave a state that cannot be saved.
                iter(self._announced)
                Rehearsal(self._announced)
            found = self._find()
        except NoTableError:
            raise
        except Exception as error:
            if isinstance(error, IrreversibleError) and _needs_rehearsal(self._announced):
                raise NoTableError(f"the order cannot be known in advance: {error}") from None
            found = self._unknown(str(error) or repr(error))
        yield found

    def _unknown(self, reason: str) -> _Findings:
        if self._length is None:
            raise NoTableError(f"the dataset has no length, and the keys of {self._name} cannot be listed: {reason}")
        return _Findings()

    def _find(self) -> _Findings:
        keys = self._keys_of(self._sampler)
        drawn = list(islice(keys, 1))
        # Without batches from the loader, a dataset may take whole batches of numbers. A tuple is rather a coordinate.
        takes_lists = self._loader.batch_sampler is None and any(map(_is_list, drawn))
        if self._numbers(drawn, takes_lists=takes_lists) is not None:
            drawn += islice(keys, _ORDER_SAMPLES // (len(drawn[0]) or 1) if takes_lists else _ORDER_SAMPLES)
            if (numbers := self._numbers(drawn, takes_lists=takes_lists)) is not None:
                return _Findings(numbers, takes_lists=takes_lists)

        try:
            first = self._pickled(chain(drawn, keys))
            second = self._pickled(self._keys_of(advanced(self._sampler, (epoch_in(self._sampler) or 0) + 1) or self._sampler))
        except NoTableError:
            raise
        except Exception as error:
            raise NoTableError(f"the keys of {self._name} cannot be listed: {error}") from None
        if set(first) != set(second):
            raise NoTableError(f"{self._name} yields other keys in each epoch, so the reads of one epoch do not predict the next")
        positions = {key: number for number, key in enumerate(sorted(set(first)))}
        return _Findings([positions[key] for key in first[:_ORDER_SAMPLES]], list(positions))

    def _keys_of(self, sampler: Any) -> Iterator[Any]:
        items = items_of(iter(sampler))
        return chain.from_iterable(items) if self._yields_batches else items

    def _numbers(self, keys: list[Any], *, takes_lists: bool) -> list[int] | None:
        """None unless all keys are indices of the dataset."""
        with suppress(TypeError):
            numbers = list(map(operator.index, chain.from_iterable(keys) if takes_lists else keys))
            if self._length is not None and all(0 <= number < self._length for number in numbers):
                return numbers
        return None

    def _pickled(self, keys: Iterable[Any]) -> list[bytes]:
        found: list[bytes] = []
        size = 0
        for key in map(pickled_key, keys):
            found.append(key)
            size += len(key)
            if len(found) > _KEYS_MAX or size > _KEY_BYTES_MAX:
                raise NoTableError(
                    f"{self._name} yields keys that are no indices, and an epoch has more than {_KEYS_MAX:,} or "
                    f"{_KEY_BYTES_MAX >> 20} MiB of them"
                )
        return found


def _needs_rehearsal(sampler: Any) -> bool:
    """Any other sampler may return an iterator over a list, which is announced without one."""
    return isinstance(sampler, Iterator) or isgeneratorfunction(type(sampler).__iter__)


def _is_list(key: Any) -> bool:
    return isinstance(key, (list, range)) or getattr(key, "ndim", 0) == 1


def _start_method(loader: Any) -> str:
    """The child of a fork server is no child of its observer. A spawned one has as little of the program's state."""
    if not loader.num_workers:
        return "fork"
    if loader.multiprocessing_context is not None:
        method = loader.multiprocessing_context.get_start_method()
    else:
        # Without `allow_none`, the program could no longer choose a method.
        method = multiprocessing.get_start_method(allow_none=True) or multiprocessing.get_all_start_methods()[0]
    return "fork" if method == "fork" else "spawn"
