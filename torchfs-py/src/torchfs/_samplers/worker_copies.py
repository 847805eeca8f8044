"""Tells a sampler that workers read copies of it, as they do with one inside an IterableDataset."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator
from contextlib import suppress
from multiprocessing.context import get_spawning_popen
from multiprocessing.sharedctypes import RawValue
from typing import Any

from torch.utils.data import get_worker_info

from torchfs._datasets.identity_map import IdentityMap


class _CopyFlags(ctypes.Structure):
    # Whether a worker has moved last. The process of a first worker that has finished a pass, or 0, and the epoch of that.
    _fields_ = (("has_moved", ctypes.c_bool), ("finisher", ctypes.c_int64), ("finished_epoch", ctypes.c_int64))


# By sampler: memory that it shares with its copies in child processes.
_flags: IdentityMap[Any] = IdentityMap()

_KEY = "_worker_flag"


def watch(sampler: Any, attributes: dict[str, Any]) -> None:
    """Takes the flag out of the attributes that a child process has received, or makes a new one."""
    # Without shared memory, a DataLoader has no workers either.
    with suppress(OSError):
        _flags[sampler] = attributes.pop(_KEY) if _KEY in attributes else RawValue(_CopyFlags)


def pickled_attributes(sampler: Any) -> dict[str, Any]:
    """They include the flag only for a process that is starting."""
    flag = _flags.get(sampler)
    return dict(vars(sampler)) if flag is None or get_spawning_popen() is None else {**vars(sampler), _KEY: flag}


def note_move(sampler: Any) -> None:
    """Notes in which kind of process the sampler has last been positioned."""
    if (flag := _flags.get(sampler)) is not None:
        flag.has_moved = get_worker_info() is not None


def is_left_behind(sampler: Any) -> bool:
    """Whether this is the original, and a worker has moved on."""
    return get_worker_info() is None and (flag := _flags.get(sampler)) is not None and flag.has_moved


def noting_end(sampler: Any, epoch: int, samples: Iterator[int]) -> Iterator[int]:
    """The samples of a pass. The first worker of a loader notes their end, for `has_finished`."""
    flag = _flag_of_first_worker(sampler)

    def with_end() -> Iterator[int]:
        yield from samples
        flag.finisher = os.getpid()
        flag.finished_epoch = epoch

    return samples if flag is None else with_end()


def has_finished(sampler: Any, epoch: int) -> bool:
    """Whether a worker of an earlier loop has finished this epoch. The original sampler has not moved with it."""
    flag = _flag_of_first_worker(sampler)
    return flag is not None and flag.finisher not in (0, os.getpid()) and flag.finished_epoch == epoch


def forget_finished(sampler: Any) -> None:
    if (flag := _flags.get(sampler)) is not None:
        flag.finisher = 0


def _flag_of_first_worker(sampler: Any) -> Any:
    worker = get_worker_info()
    return _flags.get(sampler) if worker is not None and worker.id == 0 else None
