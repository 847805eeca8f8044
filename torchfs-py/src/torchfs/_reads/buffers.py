"""`BufferBypass`: shrinks the read buffers of a loader process. Its reads then show which bytes a sample uses."""

from __future__ import annotations

import io
import os
import sys
import threading
import weakref
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from torchfs._client import url_reads

_BUFFER_BYTES = 256


class BufferBypass:
    """It finds Python's file objects at the calls of their methods, wherever and whenever they were opened."""

    def __init__(self, devices: Collection[int]) -> None:
        self._devices = devices
        self._seen: weakref.WeakSet[Any] = weakref.WeakSet()
        self._files: set[str] = set()

    def start(self) -> None:
        url_reads.unbuffered = self._files
        threading.setprofile(self._before_call)
        sys.setprofile(self._before_call)

    def files(self) -> set[str]:
        """The paths and URLs that were read through a buffer."""
        return self._files

    def _before_call(self, _: Any, event: str, function: Any) -> None:
        file: Any = getattr(function, "__self__", None) if event == "c_call" else None
        if type(file) in (io.BufferedReader, io.BufferedRandom, io.TextIOWrapper) and file not in self._seen:
            self._seen.add(file)
            # The file may be closed, or have no descriptor.
            with suppress(OSError, ValueError, AttributeError):
                self._shrink(file)

    def _shrink(self, file: Any) -> None:
        reader = getattr(file, "buffer", file)
        if type(reader.raw) is not io.FileIO or os.fstat(reader.fileno()).st_dev not in self._devices:
            return
        if reader is not file:
            file._CHUNK_SIZE = _BUFFER_BYTES
        reader.flush()
        reader.raw.seek(reader.tell())
        reader.__init__(reader.raw, _BUFFER_BYTES)
        self._files.add(os.readlink(f"/proc/self/fd/{reader.fileno()}"))
