"""Tells a sampler that workers read copies of it, as they do with one inside an IterableDataset."""

from __future__ import annotations

from contextlib import suppress
from multiprocessing.context import get_spawning_popen
from multiprocessing.sharedctypes import RawValue
from typing import Any

from torch.utils.data import get_worker_info

from torchfs._datasets.identity_map import IdentityMap

# By sampler: a byte of memory that it shares with its copies in child processes.
_flags: IdentityMap[Any] = IdentityMap()

_KEY = "_worker_flag"


def watch(sampler: Any, attributes: dict[str, Any]) -> None:
    """Takes the flag out of the attributes that a child process has received, or makes a new one."""
    # Without shared memory, a DataLoader has no workers either.
    with suppress(OSError):
        _flags[sampler] = attributes.pop(_KEY) if _KEY in attributes else RawValue("b")


def pickled_attributes(sampler: Any) -> dict[str, Any]:
    """They include the flag only for a process that is starting."""
    flag = _flags.get(sampler)
    return dict(vars(sampler)) if flag is None or get_spawning_popen() is None else {**vars(sampler), _KEY: flag}


def note_move(sampler: Any) -> None:
    """Notes in which kind of process the sampler has last been positioned."""
    if (flag := _flags.get(sampler)) is not None:
        flag.value = get_worker_info() is not None


def is_left_behind(sampler: Any) -> bool:
    """Whether this is the original, and a worker has moved on."""
    return get_worker_info() is None and bool(_flags.get(sampler))
