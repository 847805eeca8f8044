"""`ScheduledSampler`: wraps a sampler and announces its order to a TorchFS mount."""

import copy
import sys
from array import array
from functools import lru_cache
from typing import Any, Callable, Dict, Iterator, List, Optional

from torch.utils.data import BatchSampler, DataLoader, Sampler

from torchfs._datasets.sample_paths import Paths
from torchfs._orders.announcer import Announcer, Reading
from torchfs._orders.loaders import Request, install, register
from torchfs.mount import Mount, PathLike
from torchfs.notices import FRAMEWORKS, package_of
from torchfs.prediction import draws_from
from torchfs._samplers.rehearsal import layers_of
from torchfs._orders.samples import SampleFiles, whole
from torchfs._samplers.standin import StandIn, own_attributes, unwrapped


class ScheduledSampler(StandIn, Sampler):
    """Yields exactly what `sampler` yields, and announces the order to the mount of `dataset`.

    Each iteration announces its order first. If the next order is predictable, it is announced during the epoch. The
    wrapper has the class, the attributes and the state of `sampler`, so frameworks treat both alike.

    sampler: any sampler, for samples or batches.
    dataset: a `file_dataset`, torchvision's ImageFolder or DatasetFolder, a Subset or ConcatDataset of these, or
        anything with `paths`.
    paths: the path of each sample, for other datasets.
    mount: a path on the mount. By default, it is found from the dataset.
    epoch: the number of the first order, as shown by `torchfs stats`. By default, that of `set_epoch`, or the next.
    num_workers, batch_size: the same values as for the data loader. They tell the mount which worker opens which file. A
        DataLoader tells them itself, except with `gather`.
    gather: makes one process announce for all that read through one mount. It receives the indices of this process. In the
        announcing process it returns the indices of all processes, in the others None, like gather of MPI. Without it, each
        process announces its own order.

    Raises TypeError or ValueError for invalid arguments. If an order cannot be announced, there is a warning, and training
    continues. Iteration raises RuntimeError if announcing would change the samples.
    """

    _announcer: Any = None
    _reading: Any = None

    def __init__(
        self,
        sampler: Any,
        dataset: Any = None,
        *,
        paths: Optional[Paths] = None,
        mount: Optional[PathLike] = None,
        epoch: Optional[int] = None,
        num_workers: Optional[int] = None,
        batch_size: Optional[int] = None,
        gather: Optional[Callable[[array], Optional[List[array]]]] = None,
    ) -> None:
        if isinstance(sampler, DataLoader):
            raise TypeError("a DataLoader is no sampler: wrap the sampler of the DataLoader")
        # Sampler.__init__ is not called: its only argument differs between versions of PyTorch.
        epoch = whole("epoch", epoch, 0)
        workers = whole("num_workers", num_workers, 0)
        batch_size = whole("batch_size", batch_size, 1)
        files = SampleFiles(dataset, paths, mount)
        if files.lines:
            _check(sampler, files, gather)
        self._announcer = Announcer(files.label, epoch, gather)
        self._reading = Reading(files, workers, batch_size or getattr(sampler, "batch_size", None))
        self._wrap(sampler)
        # Frameworks replace a RandomSampler by one of their own, and this wrapper with it.
        source = getattr(layers_of(sampler)[-1], "data_source", None) if dataset is None else dataset
        if files.lines and not gather and hasattr(source, "__weakref__"):
            register(source, Request(files, self._announcer.label, epoch))

    def __iter__(self) -> Iterator[Any]:
        return self._announcer.iterate(self._stands_for, self._reading)

    def __len__(self) -> int:
        return len(self._stands_for)

    def __reduce_ex__(self, protocol: Any) -> Any:
        announcer = Announcer(self._announcer.label, self._announcer.epoch, self._announcer.gather)
        return _rewrapped, (self._public_class(), {**own_attributes(self), "_announcer": announcer})

    def __copy__(self) -> "ScheduledSampler":
        _, (kind, attributes) = self.__reduce_ex__(4)
        return _rewrapped(kind, {**attributes, "_stands_for": copy.copy(self._stands_for)})

    @property
    def sampler(self) -> Any:
        """The wrapped sampler. Frameworks look for the sampler inside of a batch sampler under this name, and get that."""
        wrapped = self._stands_for
        if _called_by_framework():
            return wrapped.sampler
        return _InnerSampler(wrapped) if hasattr(wrapped, "sampler") else wrapped

    @sampler.setter
    def sampler(self, sampler: Any) -> None:
        if _called_by_framework() or (hasattr(self._stands_for, "sampler") and not isinstance(sampler, BatchSampler)):
            self._stands_for.sampler = sampler
        else:
            self._wrap(sampler)

    @property
    def mount(self) -> Optional[Mount]:
        return self._reading.files.mount

    @mount.setter
    def mount(self, mount: Mount) -> None:
        self._reading.files.mount = mount

    def _wrap(self, sampler: Any) -> None:
        self._stands_for = sampler
        if self._reading.files.mount:
            # The loader knows better than the sampler which of its samples this process reads.
            install()
        # `type` cannot be intercepted, so the wrapper gets a class for this kind of sampler.
        vars(object)["__class__"].__set__(self, _class_for(self._public_class(), sampler.__class__))

    def _public_class(self) -> type:
        return vars(type(self)).get("_derived_from", type(self))


class _InnerSampler(StandIn):
    """`wrapper.sampler` for a batch sampler: the sampler inside, with the attributes of the batch sampler that it lacks."""

    _batches: Any = None

    def __init__(self, batches: Any) -> None:
        self._batches, self._stands_for = batches, batches.sampler

    def __iter__(self) -> Iterator[Any]:
        return iter(self._stands_for)

    def __len__(self) -> int:
        return len(self._stands_for)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stands_for if hasattr(self._stands_for, name) else self._batches, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if not hasattr(type(self), name) and not hasattr(self._stands_for, name) and hasattr(self._batches, name):
            setattr(self._batches, name, value)
        else:
            super().__setattr__(name, value)


@lru_cache(maxsize=256)
def _class_for(wrapper: type, wrapped: type) -> type:
    """A subclass of `wrapper` whose constructor makes a plain `wrapped`: frameworks rebuild a sampler with `type(sampler)(...)`."""

    def rebuild(_: type, *arguments: Any, **keywords: Any) -> Any:
        caller = sys._getframe(1)
        if wrapped is BatchSampler and "lightning" in package_of(caller.f_globals.get("__name__")):
            # Lightning asks `type(batch_sampler) is BatchSampler`, and then discards it, except for predictions.
            if not any(frame.f_locals.get("is_predicting") for frame in (caller, caller.f_back)):
                raise RuntimeError(
                    "torchfs: Lightning would make other batches with ScheduledSampler(BatchSampler(...)) than without: "
                    "wrap the sampler inside of the BatchSampler, or pass use_distributed_sampler=False"
                )
        return wrapped(*arguments, **keywords)

    members = {"__new__": rebuild, "_derived_from": wrapper, "__module__": wrapper.__module__, "__doc__": wrapper.__doc__}
    return type(wrapper)(wrapper.__name__, (wrapper,), members)


def _rewrapped(kind: Any, attributes: Dict[str, Any]) -> ScheduledSampler:
    wrapper = object.__new__(kind)
    own_attributes(wrapper).update(attributes)
    wrapper._wrap(wrapper._stands_for)
    return wrapper


def _called_by_framework() -> bool:
    return package_of(sys._getframe(2).f_globals.get("__name__")) in FRAMEWORKS


def _check(sampler: Any, files: SampleFiles, gather: Any) -> None:
    if not hasattr(type(unwrapped(sampler)), "__len__") and gather:
        files.refuse(f"{type(sampler).__name__} has no length, so its order is not announced")
    elif (among := draws_from(sampler)) not in (None, len(files.lines)):
        files.refuse(f"the sampler chooses among {among} samples, and the dataset has {len(files.lines)}, so no order is "
                     "announced: pass the dataset of the data loader")
