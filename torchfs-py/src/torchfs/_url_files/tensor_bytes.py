"""Where the elements of a tensor are in memory, and whether a socket can use them there."""

from __future__ import annotations

import ctypes
from typing import Any

import torch


def span_bytes(tensor: torch.Tensor) -> int:
    """From its first element to its last."""
    last = sum((size - 1) * stride for size, stride in zip(tensor.size(), tensor.stride()))
    return (last + 1) * tensor.element_size() if tensor.numel() else 0


def is_plain(tensor: torch.Tensor) -> bool:
    """Whether its type, size and strides say what its memory means."""
    is_dense = type(tensor) is torch.Tensor and tensor.layout == torch.strided
    return is_dense and not (tensor.is_quantized or tensor.is_nested or tensor.is_conj() or tensor.is_neg())


def is_buffer(tensor: torch.Tensor) -> bool:
    return is_plain(tensor) and tensor.device.type == "cpu" and tensor.is_contiguous()


def memory_of(tensor: torch.Tensor) -> memoryview:
    """It keeps the tensor alive. `numpy()` would forbid resizing its storage, which FSDP does."""
    length = span_bytes(tensor)
    if tensor.storage_offset() * tensor.element_size() + length > tensor.untyped_storage().nbytes():
        raise ValueError(f"the storage of a tensor of the shape {list(tensor.size())} was freed")
    memory: Any = (ctypes.c_ubyte * length).from_address(tensor.data_ptr())
    memory.owner = tensor
    return memoryview(memory).cast("B")
