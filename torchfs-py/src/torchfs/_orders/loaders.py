"""`announce`: makes a data loader announce what it reads, after all that frameworks have done to it.

Every iterator of a DataLoader gets its indices from the property `_index_sampler`. This module wraps that property, because
frameworks build and start loaders where no callback can reach them. The loaders and their samplers are not changed, except
that a sampler which repeats another one gets a stand-in for that.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cache, partial
from operator import getitem
from typing import Any, TypeVar

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from torchfs._datasets.bound_loaders import bind_loaders
from torchfs._datasets.identity_map import IdentityMap
from torchfs._datasets.sample_paths import Paths
from torchfs._orders.advice_trial import AdviceTrial
from torchfs._orders.announcer import Announcer, Reading
from torchfs._orders.batch_advice import advised, begin_advice
from torchfs._orders.divided_datasets import publish_dataset, verify_dataset
from torchfs._orders.loop_timer import LoopTimer, TimedEpoch
from torchfs._orders.named_plan import with_rank
from torchfs._orders.recorded_files import recorded_files
from torchfs._orders.samples import SampleFiles, whole
from torchfs._orders.shards import ShardHook, announce_shards, is_stream
from torchfs._reads.table_io import absolute_location
from torchfs._samplers.ranks import refuse_divided_twice
from torchfs._samplers.rehearsal import layers_of
from torchfs._samplers.repeaters import repeater_in
from torchfs._samplers.standin import StandIn, own_attributes
from torchfs.mount import PathLike
from torchfs.notices import quietly, warn
from torchfs.resumable import ResumableSampler

_Loader = TypeVar("_Loader")


def announce(
    loader: _Loader,
    *,
    name: str | None = None,
    epoch: int | None = None,
    paths: Paths | None = None,
    record: PathLike | None = None,
    mount: PathLike | None = None,
    strict: bool = False,
) -> _Loader:
    """Enables prefetching for `loader`, and returns it. It then announces the order of each epoch to the mount or agent.

    Its samples and their order do not change.

    This extends to all loaders of the same dataset, such as those that Accelerate or Fabric make from `loader`. A further call
    inspects the dataset again.

    loader: a DataLoader, also a stateful or prepared one, a WebLoader, or a wrapper that holds one. Or a dataset with
        indices, for the loaders that are made of it later.
    name: the name of the order in `torchfs stats --epochs`. By default, the directory of the files.
    epoch: the number of the first epoch. By default, that of `set_epoch`, or 0.
    paths: the files or ranges of each sample, if they are not found: a list, a column or a function of the index. Or the
        result of `record_reads`, or a list of those for the parts of a concatenation.
    record: the path or URL of a table of the byte ranges that each sample reads, in place of `paths`. If no table fits, this call
        first loads each sample once, as the loader would. A dataset that cannot be recorded gets a warning, and is not announced.
    mount: a path on the mount. By default, it is found from the dataset.
    strict: raises instead of warning if the dataset or the sampler cannot be announced. Errors of a running mount only warn.

    Raises TypeError or ValueError for invalid arguments, and for a loader that is divided among ranks twice. If an order cannot
    be announced, there is a warning, and training continues.
    Iteration raises RuntimeError if announcing would change the samples, and ValueError if ranks divide different datasets.
    """
    epoch = whole("epoch", epoch, 0)
    if name is not None and not (isinstance(name, str) and name):
        raise TypeError(f"name is a string, not {name!r}")
    if record is not None and paths is not None:
        raise TypeError("announce takes either record= or paths=, because both name what the samples read: remove paths=")
    location = None if record is None else absolute_location(record)
    inner = torch_loader(loader)
    if "_torchfs" in getattr(inner, "__dict__", ()) and all(each is None for each in (name, epoch, paths, record, mount)):
        _refresh(inner, strict=strict)
        return loader
    if is_stream(loader if inner is None else inner):
        if location is not None:
            _refuse_recording("an IterableDataset has no keys. To prefetch a stream of shards, remove record=", strict=strict)
            return loader
        if paths is not None:
            raise TypeError("paths= is for datasets with indices: an iterable dataset lists its own shards")
        hook = announce_shards(loader if inner is None else inner, with_rank(name or "shards"), mount, strict=strict)
        hook.set_epoch(epoch or 0)
        if inner is not None:
            bind_loaders(inner.dataset, hook.snapshot_roots)
        if inner is not None and (epoch is not None or not _streams.get(inner.dataset)):
            _streams[inner.dataset] = _Stream(hook, epoch or 0)
            install()
        return loader
    if inner is None:
        if not all(hasattr(type(loader), each) for each in ("__getitem__", "__len__", "__weakref__")):
            raise TypeError(f"announce takes a DataLoader or its dataset, not a {type(loader).__name__}: see announce_order")
    else:
        sampler = inner.sampler if inner.batch_sampler is None else inner.batch_sampler
        refuse_divided_twice(sampler)
        if location is not None and _wrapper_in(sampler) is not None:
            _refuse_recording("a ScheduledSampler announces its own paths. Give the loader the plain sampler", strict=strict)
            return loader

    dataset = loader if inner is None else inner.dataset
    if location is None:
        files = SampleFiles(dataset, paths, mount, strict=strict)
    else:
        files = recorded_files(dataset, inner, location, mount, strict=strict)
    _check_length(dataset, files)
    request = Request(files, name or files.label, epoch, is_recorded=location is not None)
    if inner is None:
        register(dataset, request)
        return loader
    publish_dataset(dataset, sampler)
    # Pickled with the loader, it registers again in a spawned process.
    inner._torchfs = _Registration(inner.dataset, request)
    _announcers[_owner(inner)] = Announcer(request.label, epoch)
    if inner is not loader and hasattr(loader, "iteration"):
        _prepared[inner.dataset] = weakref.ref(loader)
    if request.files.lines:
        quietly(_join_running, inner, loader)
    return loader


def _refuse_recording(cause: str, *, strict: bool) -> None:
    if strict:
        raise ValueError(f"the reads cannot be recorded: {cause}")
    warn(f"no reads are recorded, but training continues: {cause}")


def _request_of(loader: Any) -> Request | None:
    """A recording depends on the sampler, so a later one for the same dataset does not replace that of a loader."""
    own = getattr(loader, "__dict__", {}).get("_torchfs")
    latest = _requests.get(loader.dataset)
    return own.request if own and own.request.is_recorded and latest and latest.is_recorded else latest


def _refresh(loader: Any, *, strict: bool) -> None:
    if request := _request_of(loader):
        request.files.strict |= strict
        request.files.refresh(loader.dataset, thorough=True)
        _check_length(loader.dataset, request.files)


def _check_length(dataset: Any, files: SampleFiles) -> None:
    if files.lines and not files.numbering and hasattr(type(dataset), "__len__") and len(dataset) != len(files.lines):
        files.refuse(f"the dataset has {len(dataset)} samples and {len(files.lines)} paths, so no order is announced")


def _join_running(loader: Any, wrapper: Any) -> None:
    """Announces the later passes of the iterators that a loader has started already."""
    if getattr(loader, "_iterator", None) is not None:
        loader._iterator._index_sampler = loader._index_sampler
        if getattr(loader, "_initial_iter_for_state_dict", False):
            warn("the loader has begun its first epoch, which is not announced: call announce before prepare and state_dict")
    for each in {**vars(loader), **vars(wrapper), "_iterator": None}.values():
        if isinstance(each, _BaseDataLoaderIter) and not isinstance(each._index_sampler, _IndexSampler):
            _follow_repeats(loader, each._index_sampler)
            warn("the loader has begun a pass, which is not announced: call `torchfs.announce(dataset)` before you make it")


@dataclass(frozen=True)
class Request:
    """How the loaders of a dataset are announced."""

    files: SampleFiles
    label: str
    epoch: int | None = None
    is_recorded: bool = False


@dataclass(frozen=True)
class Role:
    """What a framework knows about a loader that it starts."""

    label: str
    epoch: int
    # How many batches it takes in an epoch, and how many of them it took before it was resumed.
    batches: int | None = None
    batches_done: int = 0


class Training:
    """The loaders of one trainer. They are announced while this object lives."""

    def __init__(self, role_of: Callable[[Any], Role | None]) -> None:
        self.role_of = role_of
        self._announcers: dict[tuple[Any, ...], Announcer] = {}
        _trainings.add(self)
        install()

    def announcer(self, label: str, files: SampleFiles) -> Announcer:
        """Trainers rebuild their loaders and even their datasets, so these are recognised by their files."""
        return self._announcers.setdefault((label, *files.key), Announcer(label))

    def withdraw(self) -> None:
        while self._announcers:
            self._announcers.popitem()[1].withdraw()


def register(dataset: Any, request: Request) -> None:
    """Announces all loaders of `dataset` from now on."""
    _requests[dataset] = request
    bind_loaders(dataset, request.files.snapshot_roots)
    install()


def is_registered(dataset: Any) -> bool:
    return _requests.get(dataset) is not None


def torch_loader(loader: Any) -> Any | None:
    """The DataLoader that does the work for a loader of Accelerate, Fabric, XLA, timm or webdataset."""
    attributes = getattr(loader, "__dict__", {})
    for name in ("base_dataloader", "_dataloader", "_loader", "loader"):
        if name in attributes and (inner := torch_loader(attributes[name])) is not None:
            return inner
    if isinstance(attributes.get("pipeline"), list) and attributes["pipeline"]:
        return torch_loader(attributes["pipeline"][0])
    if isinstance(loader, DataLoader):
        return loader
    held = [each for each in attributes.values() if isinstance(each, DataLoader)]
    return held[0] if len(held) == 1 and not isinstance(loader, Dataset) else None


@cache
def install() -> None:
    plain = DataLoader._index_sampler.fget

    def index_sampler(loader: Any) -> Any:
        sampler = plain(loader)
        known = _requests.get(loader.dataset) or _streams.get(loader.dataset)
        wanted = known or _wrapper_in(sampler) is not None or _role_of(loader)
        return _IndexSampler(loader, sampler) if wanted else sampler

    plain_next = _BaseDataLoaderIter._next_index

    def next_index(iterator: Any) -> Any:
        item = plain_next(iterator)
        sampler = getattr(iterator, "_index_sampler", None)
        if type(sampler) is not _IndexSampler:
            return item
        files = sampler._announced_files
        trial = sampler._advice_trial
        if files is None or trial is None:
            return item
        if files.numbering is None:
            return advised(item, files, iterator, trial)
        keys = _NumberedItem(item, files.numbering(item))
        passed_on = advised(keys, files, iterator, trial)
        return item if passed_on is keys else passed_on

    plain_batch = _BaseDataLoaderIter.__next__

    def next_batch(iterator: Any) -> Any:
        sampler = getattr(iterator, "_index_sampler", None)
        timer = sampler._loop_timer if type(sampler) is _IndexSampler else None
        return plain_batch(iterator) if timer is None else timer.measure(partial(plain_batch, iterator))

    DataLoader._index_sampler = property(index_sampler)
    _BaseDataLoaderIter.__next__ = next_batch
    _BaseDataLoaderIter._next_index = next_index


class _NumberedItem(list[int]):
    """The numbers of the samples in an item of a sampler, for their advice. A worker that unpickles it gets the item."""

    def __init__(self, item: Any, numbers: int | list[int]) -> None:
        super().__init__(numbers if isinstance(numbers, list) else [numbers])
        self._item = item

    def __reduce__(self) -> tuple[Any, ...]:
        return getitem, ([self._item], 0)


class _IndexSampler(StandIn):
    """The sampler of a loader, as its iterator sees it."""

    _loader: Any = None
    _iterators = 0
    _loop_timer: LoopTimer | None = None
    _announced_files: SampleFiles | None = None
    _advice_trial: AdviceTrial | None = None

    def __init__(self, loader: Any, sampler: Any) -> None:
        # A loader with persistent workers holds its iterator. They end when the loader is dropped.
        self._loader = weakref.ref(loader)
        self._stands_for = sampler

    def __len__(self) -> int:
        return len(self._stands_for)

    def __iter__(self) -> Iterator[Any]:
        loader = self._loader()
        self._iterators += 1
        found = None
        if loader is not None and not isinstance(loader.dataset, IterableDataset):
            refuse_divided_twice(self._stands_for)
            verify_dataset(loader.dataset, self._stands_for)
            found = None if _follow_repeats(loader, self._stands_for) else quietly(_prepare, loader, self._stands_for)
            # Below a sampler that repeats another, the inner one announces.
            known = found[1] if found else _request_of(loader)
            self._announced_files = known.files if known else _files.get(loader.dataset)
            self._loop_timer = _timer_of(loader, found)
            self._advice_trial = begin_advice(loader)
        elif loader is not None and self._iterators != 2:
            # A loader with workers asks twice for its first epoch.
            self._loop_timer = quietly(_begin_stream, loader)
        return found[0].iterate(self._stands_for, found[1]) if found else iter(self._stands_for)


class _RepeatedSampler(_IndexSampler):
    """The sampler inside of one that repeats it. Each pass is an epoch."""

    def __iter__(self) -> Iterator[Any]:
        loader = self._loader()
        found = None if loader is None else quietly(_prepare, loader, self._stands_for)
        if not found:
            return iter(self._stands_for)
        announcer, reading = found
        # A batch sampler may be outside of the repeating one.
        batch_size = getattr(loader.batch_sampler, "batch_size", None)
        reading = replace(reading, batch_size=batch_size, prefetched=reading.prefetched * (batch_size or 1))
        return announcer.iterate(self._stands_for, replace(reading, restart=iter, overlaps=True, skipped=0))

    def __reduce_ex__(self, protocol: Any) -> Any:
        return getitem, ([self._stands_for], 0)


def _follow_repeats(loader: Any, sampler: Any) -> bool:
    if found := repeater_in(sampler):
        inner = getattr(*found)
        vars(found[0])[found[1]] = _RepeatedSampler(loader, inner._stands_for if type(inner) is _RepeatedSampler else inner)
    return bool(found)


def _prepare(loader: Any, sampler: Any) -> tuple[Announcer, Reading] | None:
    """Who announces the pass that `loader` starts now, and how it is read."""
    training, role = _role_of(loader) or (None, None)
    wrapper, request = _wrapper_in(sampler), _request_of(loader)
    if wrapper is not None and (wrapper._announcer.gather or wrapper._reading.files.mount is None):
        # It announces for several ranks, or nothing.
        return None
    if wrapper is not None:
        files, announcer = wrapper._reading.files, wrapper._announcer
    elif training and role:
        files = request.files if request else _files_of(loader.dataset, role)
        announcer = training.announcer(role.label, files)
    elif request:
        files = request.files
        announcer = _announcers.get(_owner(loader)) or Announcer(request.label, request.epoch)
        _announcers[_owner(loader)] = announcer
    else:
        return None
    # Persistent workers keep their copy of the dataset.
    if wrapper is None and not loader.persistent_workers:
        files.refresh(loader.dataset)
    return announcer, _reading(loader, files, role)


def _reading(loader: Any, files: SampleFiles, role: Role | None) -> Reading:
    restart = partial(_restart, loader.generator, loader.num_workers, loader.persistent_workers)
    prepared = _prepared.get(loader.dataset)
    first_epoch = getattr(prepared and prepared(), "iteration", 0)
    skipped = _skipped(loader)
    reading = Reading(files, loader.num_workers, first_epoch=first_epoch, skipped=skipped, restart=restart, by_loader=True)
    reading = replace(reading, prefetched=loader.num_workers * (loader.prefetch_factor or 0))
    if role is None or role.batches is None:
        return replace(reading, epoch=role.epoch if role else None)
    drawn = role.batches + reading.prefetched
    if isinstance(_owner(loader), ResumableSampler):
        # It knows its epoch and yields only what remains. The trainer may have counted for another number of ranks.
        return replace(reading, items=drawn, items_ahead=drawn)
    return replace(reading, epoch=role.epoch, items=skipped + drawn - role.batches_done, items_ahead=drawn)


def _restart(generator: Any, workers: int, persistent: bool, sampler: Any) -> Iterator[Any]:
    """Uses the sampler and the generator as a loader does at the start of a later epoch."""
    iterator = iter(sampler)
    if persistent:
        return iterator
    if generator is not None and any(getattr(layer, "generator", None) is generator for layer in layers_of(sampler)):
        # The seed of the workers.
        torch.empty((), dtype=torch.int64, device=generator.device).random_(generator=generator)
    return iter(sampler) if workers else iterator


def _skipped(loader: Any) -> int:
    """How many batches a resumed StatefulDataLoader draws and discards, because its sampler has no state."""
    state = getattr(loader, "next_iter_state", None) or {}
    state = state.get("_snapshot", {}).get("_main_snapshot", state)
    if state.get("_sampler_iter_state") is not None or state.get("_index_sampler_state") is not None:
        return 0
    return state.get("_sampler_iter_yielded", 0)


@dataclass
class _Stream:
    """An iterable dataset. Its workers announce their shards themselves."""

    hook: ShardHook
    next_epoch: int = 0


def _begin_stream(loader: Any) -> LoopTimer | None:
    """Tells the workers the number of the epoch, before they read."""
    _, role = _role_of(loader) or (None, None)
    stream = _streams.get(loader.dataset)
    if stream is None and role:
        stream = _streams[loader.dataset] = _Stream(announce_shards(loader, with_rank(role.label)))
        bind_loaders(loader.dataset, stream.hook.snapshot_roots)
    if stream:
        own = getattr(loader.dataset, "epoch", 0)
        epoch = role.epoch if role else own if isinstance(own, int) and own > 0 else stream.next_epoch
        stream.hook.set_epoch(epoch)
        stream.next_epoch = epoch + 1
        for reader in stream.hook.readers[:1]:
            return LoopTimer(partial(TimedEpoch, reader.mount, reader.label, epoch))
    return None


def _timer_of(loader: Any, found: tuple[Announcer, Reading] | None) -> LoopTimer | None:
    announcer = found[0] if found else _announcers.get(_owner(loader))
    return LoopTimer(announcer.timed_epoch) if announcer else None


def _files_of(dataset: Any, role: Role) -> SampleFiles:
    """The files of a dataset that a trainer reads. It may be one without files."""
    files = _files.get(dataset)
    if files is None:
        try:
            files = SampleFiles(dataset, strict=True)
            files.strict = False
        except ValueError as error:
            files = SampleFiles.none(str(error))
        except (OSError, TypeError) as error:
            files = SampleFiles.none(f"the {role.label} loader is not announced: {error}")
        _files[dataset] = files
        bind_loaders(dataset, files.snapshot_roots)
    return files


def _role_of(loader: Any) -> tuple[Training, Role] | None:
    roles = ((training, quietly(training.role_of, loader)) for training in list(_trainings))
    return next(((training, role) for training, role in roles if role), None)


def _wrapper_in(sampler: Any) -> Any | None:
    """The `ScheduledSampler` in `sampler`."""
    wrappers = (each for each in layers_of(sampler) if isinstance(each, StandIn) and "_announcer" in own_attributes(each))
    return next(wrappers, None)


def _owner(loader: Any) -> Any:
    """The object whose life an order shares. A loader that skips batches has the sampler of its original."""
    sampler = layers_of(loader.sampler if loader.batch_sampler is None else loader.batch_sampler)[-1]
    return sampler if hasattr(sampler, "__weakref__") else loader


class _Registration:
    def __init__(self, dataset: Any, request: Request) -> None:
        self._arguments = dataset, request
        register(dataset, request)

    @property
    def request(self) -> Request:
        return self._arguments[1]

    def __reduce__(self) -> tuple[Any, ...]:
        return _Registration, self._arguments


_trainings: weakref.WeakSet[Training] = weakref.WeakSet()
_announcers: IdentityMap[Announcer] = IdentityMap()
# By dataset.
_requests: IdentityMap[Request] = IdentityMap()
_files: IdentityMap[SampleFiles] = IdentityMap()
_streams: IdentityMap[_Stream] = IdentityMap()
_prepared: IdentityMap[Callable[[], Any]] = IdentityMap()
