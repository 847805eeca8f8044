"""Writes a tensor as `torch.save` does. PyTorch makes the ZIP archive around the elements, and a `TensorWriter` adds these."""

from __future__ import annotations

import io
import struct

import torch

from torchfs._client.libraries import changed_release
from torchfs._url_files.tensor_bytes import is_plain
from torchfs._url_files.tensor_writer import TensorWriter

# A smaller tensor is copied and checksummed in less time than threads need to take turns.
_STREAMED_BYTES_MIN = 512 << 10

# The member with the elements has its CRC-32 twice: in the descriptor after them, and in its entry of the central directory.
_MEMBER = b"archive/data/0"
_DESCRIPTOR = b"PK\7\10"
_ENTRY = b"PK\1\2"
_ENTRY_CRC_OFFSET = 16
_ENTRY_NAME_OFFSET = 46


def write_archive(writer: TensorWriter, tensor: torch.Tensor) -> None:
    """As with PyTorch's checkpoints, the archive has a tensor on the CPU, and no further elements of its storage."""
    if not is_plain(tensor) or tensor.nbytes < _STREAMED_BYTES_MIN:
        tensor = tensor.cpu()
        # In PyTorch 2.9, `torch.save` keeps the storage until a garbage collection, and that of a staged copy is pinned.
        if is_plain(tensor) or tensor.untyped_storage().nbytes() != tensor.nbytes:
            tensor = tensor.clone()
        archive = io.BytesIO()
        torch.save(tensor, archive)
        writer.write(archive.getvalue())
        return

    # Its pages are never touched, so it takes no memory. In deterministic mode, `torch.empty` would fill them.
    storage = torch.UntypedStorage(tensor.nbytes, device="cpu")
    strides = torch.empty_like(tensor, device="meta").stride()
    stored = torch.empty(0, dtype=tensor.dtype, device="cpu").set_(storage, 0, tensor.size(), strides)
    frame = _Frame(stored)
    outermost_first = sorted(range(stored.dim()), key=stored.stride, reverse=True)
    writer.write(bytes(frame.head))
    writer.write_tensor(tensor.permute(outermost_first), (len(frame.tail), frame.tail_with))


class _Frame:
    """The bytes of an archive before and after the elements. `torch.save` writes to it, and seeks over the elements."""

    def __init__(self, stored: torch.Tensor) -> None:
        self.head = bytearray()
        self.tail = bytearray()
        self._skipped_bytes = 0
        with torch.serialization.skip_data():
            torch.save(stored, self)

        self._entry = self.tail.find(_MEMBER) - _ENTRY_NAME_OFFSET
        has_records = self.tail.startswith(_DESCRIPTOR) and self._entry > 0 and self.tail.startswith(_ENTRY, self._entry)
        if not has_records or self._skipped_bytes != stored.nbytes:
            raise changed_release(torch, "CheckpointWriter", ValueError("torch.save writes another archive"))

    def tail_with(self, crc: int) -> bytes:
        for offset in (len(_DESCRIPTOR), self._entry + _ENTRY_CRC_OFFSET):
            struct.pack_into("<I", self.tail, offset, crc)
        return bytes(self.tail)

    def write(self, data: memoryview) -> int:
        (self.tail if self._skipped_bytes else self.head).extend(data)
        return len(data)

    def seek(self, length: int, _whence: int) -> None:
        self._skipped_bytes += length

    def flush(self) -> None:
        pass
