"""The buffers that receive a stored tensor: its own memory, or host buffers that are copied while the next ones are received.

All operations on tensors run in the calling thread and on its current stream, in the order of the file.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch

from torchfs._client.receiving import Buffer, Deferred
from torchfs._url_files import pinned_memory
from torchfs._url_files.pinned_memory import HostBuffers
from torchfs._url_files.tensor_bytes import is_buffer, is_plain, memory_of, span_bytes


def filling(target: torch.Tensor, stored: torch.Tensor, buffers: HostBuffers) -> Iterator[Buffer]:
    """Room for the `span_bytes` of `stored`, which has only a type, the size of `target` and strides."""
    length = span_bytes(stored)
    if not length:
        return

    if is_buffer(target) and target.dtype == stored.dtype and stored.is_contiguous():
        memory = memory_of(target)
        # Autograd learns of the change, as after `copy_`.
        torch.autograd.graph.increment_version(target)
        yield memory
        return

    if length <= pinned_memory.BUFFER_BYTES:
        yield _through_buffer(target, stored, buffers)
        return

    if is_plain(target):
        outer = max(range(stored.dim()), key=lambda at: (stored.size(at) > 1, stored.stride(at)))
        first, second = stored.chunk(2, outer)
        targets = target.chunk(2, outer)
        if (gap := length - span_bytes(first) - span_bytes(second)) >= 0:
            yield from filling(targets[0], first, buffers)
            for left in range(gap, 0, -pinned_memory.BUFFER_BYTES):
                buffer, release = buffers.take(target)
                yield Deferred(memory_of(buffer[:left]), release)
            yield from filling(targets[1], second, buffers)
            return

    # It cannot be divided.
    elements = torch.empty(length, dtype=torch.uint8, device="cpu")
    yield memory_of(elements)
    target.copy_(_as_stored(elements, stored))


def _through_buffer(target: torch.Tensor, stored: torch.Tensor, buffers: HostBuffers) -> Deferred:
    buffer, release = buffers.take(target)
    elements = buffer[: span_bytes(stored)]

    def copy() -> None:
        if target.is_cuda and is_plain(target):
            # A blocking copy from the host would convert on the CPU. The stream is idle afterwards, as after such a copy.
            target.copy_(_as_stored(elements.to(target.device), stored))
            torch.cuda.current_stream(target.device).synchronize()
        else:
            target.copy_(_as_stored(elements, stored))
        release()

    return Deferred(memory_of(elements), copy)


def _as_stored(elements: torch.Tensor, stored: torch.Tensor) -> torch.Tensor:
    return elements.view(stored.dtype).as_strided(stored.size(), stored.stride())
