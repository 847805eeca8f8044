"""Finds the data loader that is calling on the stack. A sampler has no other way to learn about its loader."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import FrameType
from typing import Any

from torchfs.notices import FRAMEWORKS, package_of

_STATEFUL = "torchdata.stateful_dataloader.stateful_dataloader"
_PASS_COUNTERS = ("accelerate.data_loader", "lightning.fabric.wrappers", "lightning_fabric.wrappers")


def called_for_workers() -> bool:
    """Whether a plain DataLoader with workers is drawing."""
    return any(frame.f_code.co_name == "_try_put_index" for frame in _frames_of("torch.utils.data.dataloader"))


def stateful_iterator() -> Any:
    """The iterator of the StatefulDataLoader that is calling, or None."""
    return next((frame.f_locals.get("self") for frame in _frames_of(_STATEFUL)), None)


def prepared_loader(sampler: Any) -> Any:
    """The loader of Accelerate that is calling, if it makes batches of one size from `sampler`. Otherwise None."""
    for frame in _frames_of("accelerate.data_loader"):
        loader: Any = frame.f_locals.get("self")
        if type(loader).__name__ == "DataLoaderShard":
            batches = getattr(loader.batch_sampler, "batch_sampler", loader.batch_sampler)
            return loader if getattr(batches, "sampler", None) is sampler and getattr(batches, "batch_size", None) else None
    return None


def accelerate_samplers() -> Iterator[Any]:
    """The samplers of Accelerate that are calling, such as the one that divides batches among ranks."""
    return (frame.f_locals.get("self") for frame in _frames_of("accelerate.data_loader"))


def called_by_pass_counter() -> bool:
    """Whether a loader of Accelerate or Fabric is starting. Each passes its count of passes to `set_epoch`."""
    # A dataset or a rehearsal also sets epochs below such a loader, but through code of other packages.
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and package_of(frame.f_globals.get("__name__")) in FRAMEWORKS:
        if frame.f_code.co_name == "__iter__" and frame.f_globals["__name__"] in _PASS_COUNTERS:
            return True
        frame = frame.f_back
    return False


def loads_finished_pass() -> bool:
    """Whether a StatefulDataLoader loads a state from after its loop. It then drops that iterator, and starts another."""
    return any((frame.f_locals.get("next_iter_state") or {}).get("_iterator_finished") for frame in _frames_of(_STATEFUL))


def _frames_of(module: str) -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_globals.get("__name__") == module:
            yield frame
        frame = frame.f_back
