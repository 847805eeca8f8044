"""`TensorWriter`: copies the next parts of tensors to the host while threads checksum and write the earlier ones.

All operations on tensors run in the calling thread and on its current stream. A CPU tensor must not change before `flush`.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from typing import IO

import torch

from torchfs._client.receiving import THREAD_BYTES_MIN
from torchfs._client.workers import Workers
from torchfs._url_files import crc32, pinned_memory
from torchfs._url_files.pinned_memory import HostBuffers
from torchfs._url_files.tensor_bytes import is_buffer, is_plain, memory_of

# Each keeps at most the memory of one host buffer.
_PENDING_WRITES_MAX = 8
# One thread computes 1 to 3 GB/s.
_CHECKSUM_THREADS = 4


class TensorWriter:
    """A context manager that appends to a file. All is written when it ends without an exception, and nothing after its end."""

    def __init__(self, file: IO[bytes]) -> None:
        # The number of bytes that it was given.
        self.position = 0
        self._file = file
        self._buffers = HostBuffers()
        self._uploader = Workers(1, "torchfs-write")
        self._checksummers = Workers(_CHECKSUM_THREADS, "torchfs-checksum")
        self._pending: deque[Future[None]] = deque()
        # That of the written parts of the present tensor. Only writes use it, and these run one after the other.
        self._crc = 0

    def __enter__(self) -> TensorWriter:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        try:
            if kind is None:
                self.flush()
        finally:
            self._uploader.close()
            self._checksummers.close()

    def write(self, data: bytes) -> None:
        self._append(len(data), partial(self._write_part, data, None, None))
        if len(data) > pinned_memory.BUFFER_BYTES:
            self.flush()

    def write_tensor(self, tensor: torch.Tensor, trailer: tuple[int, Callable[[int], bytes]] | None = None) -> None:
        """Writes the elements row by row. A trailer follows them: its length, and the function that makes it of their CRC-32."""
        for part in _parts(tensor, self.position):
            if is_buffer(part):
                memory = memory_of(part)
                release = None
            else:
                buffer, release = self._buffers.take(part)
                memory = memory_of(buffer[: part.nbytes].view(part.dtype).view(part.size()).copy_(part))
            crc = self._checksummers.submit(partial(zlib.crc32, memory)) if trailer else None
            has_overlap = (release or crc) is not None and len(memory) >= THREAD_BYTES_MIN
            self._append(len(memory), partial(self._write_part, memory, crc, release), has_overlap=has_overlap)

        if trailer:
            length, make_trailer = trailer
            self._append(length, partial(self._write_trailer, make_trailer))

    def flush(self) -> None:
        """Waits until the file has been given all bytes."""
        self._wait_until(0)

    def _append(self, length: int, write: Callable[[], None], *, has_overlap: bool = False) -> None:
        """Without earlier writes to follow, and without a copy or checksum to overlap, the calling thread writes."""
        self.position += length
        while self._pending and self._pending[0].done():
            self._pending.popleft().result()
        if self._pending or has_overlap:
            self._pending.append(self._uploader.submit(write))
            self._wait_until(_PENDING_WRITES_MAX - 1)
        else:
            write()

    def _wait_until(self, count: int) -> None:
        while len(self._pending) > count:
            self._pending.popleft().result()

    def _write_part(self, data: bytes | memoryview, crc: Future[int] | None, release: Callable[[], None] | None) -> None:
        self._file.write(data)
        if crc:
            self._crc = crc32.combine(self._crc, crc.result(), len(data))
        if release:
            release()

    def _write_trailer(self, make_trailer: Callable[[int], bytes]) -> None:
        self._file.write(make_trailer(self._crc))
        self._crc = 0


def _parts(tensor: torch.Tensor, position: int) -> Iterator[torch.Tensor]:
    """Views that fit into a host buffer, for a tensor at this position of the file."""
    bytes_max = pinned_memory.BUFFER_BYTES
    length = tensor.numel() * tensor.element_size()
    if length <= bytes_max:
        if length:
            yield tensor
    elif is_plain(tensor) and tensor.is_contiguous():
        # They end with shards, which the agent then stores without a copy.
        elements = tensor.view(-1).view(torch.uint8)
        for start in range(-(position % bytes_max), length, bytes_max):
            yield elements[max(start, 0) : start + bytes_max]
    else:
        for half in tensor.squeeze().chunk(2):
            yield from _parts(half, position)
            position += half.numel() * half.element_size()
