"""The copy of a state that a background save writes. Tensors of a GPU go to pinned memory, which PyTorch's allocator reuses.

A copy owns its memory until its save has written it. PyTorch's stagers would overwrite that of a save that still runs.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch.distributed.tensor import DTensor

from torchfs._url_files.pinned_memory import needs_pinning, pinned_if_possible
from torchfs._url_files.tensor_bytes import is_plain

# The copies by their `id`.
_unwritten: WeakValueDictionary[int, torch.Tensor] = WeakValueDictionary()
_written: WeakValueDictionary[int, torch.Tensor] = WeakValueDictionary()


def stage(state: dict[str, Any], stage_other: Callable[[Any], Any], *, is_for_one_save: bool) -> dict[str, Any]:
    """Returns when the copy is complete. `stage_other` copies objects, and tensors that are not plain.

    The tensors of a copy for one save are emptied after that save.
    """
    _free_written()
    streams: dict[torch.device, torch.cuda.Stream] = {}

    def copy_tensor(tensor: torch.Tensor) -> torch.Tensor:
        if tensor.is_cuda and tensor.device not in streams:
            streams[tensor.device] = torch.cuda.current_stream(tensor.device)
            # The allocator reuses freed memory only after the work that this stream had at that time.
            streams[tensor.device].synchronize()

        to_host = partial(tensor.to, "cpu", copy=True, memory_format=torch.contiguous_format)
        # The result of a non-blocking copy is pinned.
        copy = pinned_if_possible(partial(to_host, non_blocking=True), to_host) if needs_pinning(tensor) else to_host()
        if is_for_one_save:
            _unwritten[id(copy)] = copy
        return copy

    # PyTorch's stager allocates on the default device.
    with torch.no_grad(), torch.device("cpu"):
        staged = _copy_value(state, copy_tensor, stage_other)
    for stream in streams.values():
        stream.synchronize()
    return staged


def note_written(values: Iterable[Any]) -> None:
    """The next `stage` may take the memory of those among the values that are copies."""
    for value in values:
        if _unwritten.pop(id(value), None) is not None:
            _written[id(value)] = value


def _free_written() -> None:
    """A finished save can keep its state until the next garbage collection. Each save would then pin further memory."""
    with torch.inference_mode():
        for reference in _written.valuerefs():
            if (copy := reference()) is not None:
                _local(copy).set_()
                _written.pop(id(copy), None)


# A forked worker cannot use CUDA, so it would abort if its garbage collector freed pinned memory.
os.register_at_fork(before=_free_written)


def _copy_value(value: Any, copy_tensor: Callable[[torch.Tensor], torch.Tensor], stage_other: Callable[[Any], Any]) -> Any:
    if isinstance(value, int | float | str | bytes | None):
        return value
    if isinstance(value, dict):
        return {key: _copy_value(each, copy_tensor, stage_other) for key, each in value.items()}
    if isinstance(value, list | tuple):
        copies = [_copy_value(each, copy_tensor, stage_other) for each in value]
        return copies if isinstance(value, list) else tuple(copies)

    tensor = value.detach() if type(value) is torch.nn.Parameter else value
    return copy_tensor(tensor) if is_plain(_local(tensor)) else stage_other(value)


def _local(value: Any) -> Any:
    """Without gradients, `to_local` returns the tensor itself, and no view of it."""
    return value.to_local() if isinstance(value, DTensor) else value
