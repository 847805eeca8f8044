"""The elements of tensors as buffers for the socket. What needs a conversion passes through a few MiB of memory."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator

import torch

_PART_BYTES = 8 << 20


def span_bytes(tensor: torch.Tensor) -> int:
    """From its first element to its last."""
    last = sum((size - 1) * stride for size, stride in zip(tensor.size(), tensor.stride()))
    return (last + 1) * tensor.element_size() if tensor.numel() else 0


def is_plain(tensor: torch.Tensor) -> bool:
    """Whether its type, size and strides say what its memory means."""
    is_dense = type(tensor) is torch.Tensor and tensor.layout == torch.strided
    return is_dense and not (tensor.is_quantized or tensor.is_nested or tensor.is_conj() or tensor.is_neg())


def _is_buffer(tensor: torch.Tensor) -> bool:
    return is_plain(tensor) and tensor.device.type == "cpu" and tensor.is_contiguous()


def _memory_of(tensor: torch.Tensor) -> memoryview:
    """Valid while the tensor lives. `numpy()` would forbid resizing its storage, which FSDP does."""
    length = span_bytes(tensor)
    if tensor.storage_offset() * tensor.element_size() + length > tensor.untyped_storage().nbytes():
        raise ValueError(f"the storage of a tensor of the shape {list(tensor.size())} was freed")
    return memoryview((ctypes.c_ubyte * length).from_address(tensor.data_ptr())).cast("B")


class TensorBuffers:
    """Each buffer that it yields must be used before the next one is requested."""

    def __init__(self) -> None:
        self._scratch = torch.empty(_PART_BYTES, dtype=torch.uint8, device="cpu")

    def of(self, source: torch.Tensor) -> Iterator[memoryview]:
        """The elements of a tensor, row by row."""
        length = source.numel() * source.element_size()
        if not length:
            return
        if _is_buffer(source):
            yield _memory_of(source)
        elif length <= _PART_BYTES:
            yield _memory_of(self._scratch[:length].view(source.dtype).view(source.size()).copy_(source))
        else:
            for half in source.squeeze().chunk(2):
                yield from self.of(half)

    def filling(self, target: torch.Tensor, stored: torch.Tensor) -> Iterator[memoryview]:
        """Room for the `span_bytes` of `stored`, which has only a type, the size of `target` and strides."""
        length = span_bytes(stored)
        if not length:
            return
        if _is_buffer(target) and target.dtype == stored.dtype and stored.is_contiguous():
            memory = _memory_of(target)
            # Autograd learns of the change, as after `copy_`.
            torch.autograd.graph.increment_version(target)
            yield memory
            return
        if length > _PART_BYTES and is_plain(target):
            outer = max(range(stored.dim()), key=lambda at: (stored.size(at) > 1, stored.stride(at)))
            (first, second), targets = stored.chunk(2, outer), target.chunk(2, outer)
            if (gap := length - span_bytes(first) - span_bytes(second)) >= 0:
                yield from self.filling(targets[0], first)
                yield from (_memory_of(self._scratch[:left]) for left in range(gap, 0, -_PART_BYTES))
                yield from self.filling(targets[1], second)
                return
        elements = self._scratch[:length] if length <= _PART_BYTES else self._scratch.new_empty(length)
        yield _memory_of(elements)
        target.copy_(elements.view(stored.dtype).as_strided(stored.size(), stored.stride()))
