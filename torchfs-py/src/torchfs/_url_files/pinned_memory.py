"""Host memory for copies to and from a GPU. PyTorch's allocator keeps freed pinned memory for the next transfer."""

from __future__ import annotations

from collections.abc import Callable

import torch

from torchfs.notices import warn

BUFFER_BYTES = 8 << 20

_has_warned = False


def needs_pinning(tensor: torch.Tensor) -> bool:
    return tensor.is_cuda


def pinned_if_possible(pinned: Callable[[], torch.Tensor], pageable: Callable[[], torch.Tensor]) -> torch.Tensor:
    """The result of `pinned`, or else that of `pageable`. The first failure in a process is a warning."""
    global _has_warned
    try:
        return pinned()
    except RuntimeError as error:
        # An error that has another cause is raised again here.
        tensor = pageable()
        if not _has_warned:
            _has_warned = True
            warn(f"copies between the GPU and the host are slower, because memory cannot be pinned: {error}")
        return tensor


class HostBuffers:
    """The buffers of one transfer, of `BUFFER_BYTES` each. It allocates only as many as are in use at a time."""

    def __init__(self) -> None:
        # Each with whether it was allocated for a GPU.
        self._free: list[tuple[torch.Tensor, bool]] = []

    def take(self, tensor: torch.Tensor) -> tuple[torch.Tensor, Callable[[], None]]:
        """A buffer for copies to or from `tensor`, and the function that releases it. A pinned one replaces a pageable one."""
        buffer, is_for_gpu = self._free.pop() if self._free else (None, False)
        if buffer is None or (needs_pinning(tensor) and not is_for_gpu):
            is_for_gpu = needs_pinning(tensor)
            buffer = pinned_if_possible(lambda: _allocate(pin_memory=True), _allocate) if is_for_gpu else _allocate()
        return buffer, lambda: self._free.append((buffer, is_for_gpu))


def _allocate(*, pin_memory: bool = False) -> torch.Tensor:
    return torch.empty(BUFFER_BYTES, dtype=torch.uint8, device="cpu", pin_memory=pin_memory)
