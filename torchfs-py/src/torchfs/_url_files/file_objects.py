"""The open files of the fsspec file system. A reader sees one version. A writer stores all that it was given, or nothing."""

from __future__ import annotations

import errno
import io
import os
import sys
from collections.abc import Sequence
from typing import Any

from fsspec.spec import AbstractBufferedFile
from fsspec.transaction import Transaction

from torchfs._client import handles, url_reads
from torchfs._client.connection import Header
from torchfs._client.handles import OpenFile, Upload
from torchfs._client.job import fail_job
from torchfs._client.urls import url_of
from torchfs._url_files.unwinding import fail_clean_exit, handled_exceptions, is_unwinding

# The agent reads ahead, so a block only has to outweigh a request on the socket.
_READ_BLOCK_BYTES = 128 << 10
_LINE_BYTES = 512
_WRITE_BLOCK_BYTES = 1 << 20
# Smaller files of a transaction wait in the memory of the agent, so that the commit can pack them.
_SEALED_BYTES_MIN = 128 << 10


def details_of(path: str, attributes: Header, *, islink: bool = False) -> dict[str, Any]:
    """The form in which fsspec describes a file."""
    return {
        "name": path,
        "type": attributes["type"],
        "size": 0 if attributes["type"] == "directory" else attributes["size"],
        "mtime": attributes["mtime_ns"] / 1e9,
        "mode": attributes["mode"],
        "uid": attributes["uid"],
        "gid": attributes["gid"],
        "ino": attributes["inode"],
        "version": attributes["version"],
        # `datasets` and others compare it to notice new content.
        "ETag": f"{attributes['inode']}-{attributes['version']}",
        "islink": islink,
    }


class ReadableFile(AbstractBufferedFile):
    """The version of a file that was current when it was opened, also after fork and pickle."""

    def __init__(
        self,
        fs: Any,
        content: OpenFile,
        block_size: int | None = None,
        cache_type: str = "readahead",
        cache_options: dict[str, Any] | None = None,
    ) -> None:
        self._content = content
        self._options = block_size, cache_type, cache_options
        self.details = details_of(content.path, content.attributes)
        block_size = _READ_BLOCK_BYTES if block_size in (None, 0, "default") else block_size
        super().__init__(fs, content.path, "rb", block_size, cache_type=cache_type, cache_options=cache_options)
        self._own_cache = self.cache if cache_type == "readahead" else None

    def __reduce__(self) -> tuple[Any, ...]:
        return ReadableFile, (self.fs, self._content, *self._options), {"loc": self.loc}

    def read(self, length: int | None = -1) -> bytes:
        left = max(self.size - self.tell(), 0)
        length = left if length is None or length < 0 else min(int(length), left)
        is_default = not self.closed and self.cache is self._own_cache
        if not is_default or (length < self.blocksize and not url_reads.bypasses_buffer(self.path)):
            return super().read(length)
        # The cache would copy it twice, and keep it.
        data = self._content.read(self.loc, length)
        self.loc += len(data)
        return data

    def readinto(self, buffer: Any) -> int:
        view = memoryview(buffer).cast("B")[: max(self.size - self.tell(), 0)]
        if len(view) < self.blocksize or self.closed or self.cache is not self._own_cache:
            return super().readinto(buffer)
        self._content.read_into(self.loc, view)
        self.loc += len(view)
        return len(view)

    def read1(self, length: int = -1) -> bytes:
        return self.read(self.blocksize if length < 0 else length)

    def readline(self, size: int | None = -1) -> bytes:
        """The base class has no limit, and copies a whole block for each line."""
        line = bytearray()
        while part := self.read(_LINE_BYTES if size is None or size < 0 else min(_LINE_BYTES, size - len(line))):
            end = part.find(b"\n") + 1
            line += part[: end or None]
            if end:
                self.loc -= len(part) - end
                break
        return bytes(line)

    def readlines(self, hint: int = -1) -> list[bytes]:
        return io.IOBase.readlines(self, hint)

    def read_ranges(self, ranges: Sequence[tuple[int, int]]) -> list[bytes]:
        """The bytes of pairs of offset and length, with one request."""
        return self._content.read_ranges([offset for offset, _ in ranges], [length for _, length in ranges])

    def close(self) -> None:
        super().close()
        if self.closed:
            self._own_cache = None
            self._content.close()

    def _fetch_range(self, start: int, end: int) -> bytes:
        return self._content.read(start, max(end - start, 0))


class WritableFile(io.BufferedIOBase):
    """New content of a file. `close` stores it, unless it is called because of an exception or by the garbage collector."""

    # Python may have cleared the globals of this module when it collects the file.
    _getpid = staticmethod(os.getpid)
    _fail_job = staticmethod(fail_job)

    def __init__(self, fs: Any, upload: Upload, mode: str, *, position: int, autocommit: bool) -> None:
        self.fs, self.path, self.mode, self.autocommit = fs, upload.path, mode, autocommit
        self.blocksize = _WRITE_BLOCK_BYTES
        self.upload = upload
        # Whether it is closed, and waits for a commit.
        self.pending = False
        self._buffer = bytearray()
        self._start = self._position = position
        self._failed = self._abandoned = False
        self._url = url_of(self.path)
        self._process = os.getpid()
        self._earlier_exceptions = handled_exceptions()

    def __repr__(self) -> str:
        return f"<WritableFile {url_of(self.path)}>"

    def __del__(self) -> None:
        self._dealloc_warn(self)
        self.close()

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = 0) -> int:
        raise io.UnsupportedOperation(errno.ESPIPE, "a file that is open for writing cannot seek", url_of(self.path))

    def write(self, data: Any) -> int:
        if self.closed:
            raise ValueError("write to closed file")
        view = memoryview(data)
        if self._abandoned:
            return view.nbytes
        if self._failed:
            # Wrappers write their last bytes as they close. That must not hide the first exception.
            if is_unwinding(self._earlier_exceptions):
                return view.nbytes
            raise self._failure()
        # It stays set if an exception arrives anywhere below.
        self._failed = True
        if len(self._buffer) + view.nbytes > self.blocksize:
            self._send()
        if view.nbytes >= self.blocksize:
            self.upload.write(view)
        else:
            self._buffer += view if view.c_contiguous else view.tobytes()
        self._position += view.nbytes
        self._failed = False
        return view.nbytes

    def close(self) -> None:
        if self.closed:
            return
        if self._abandoned:
            self.discard()
        elif is_unwinding(self._earlier_exceptions):
            self.discard()
            self._fail_clean_exit(sys.exc_info()[1])
        elif self.autocommit:
            self._commit(gather=self.mode == "ab")
        else:
            self._finish(seal=self._position - self._start >= _SEALED_BYTES_MIN)

    def commit(self) -> None:
        """Closes the file and stores it now, also during an exception."""
        self._commit(gather=False)

    def discard(self) -> None:
        """Closes the file, and drops what is not committed."""
        self.pending = False
        self._buffer, self._earlier_exceptions = bytearray(), []
        super().close()
        self.upload.abort()

    def _fail_clean_exit(self, cause: object) -> None:
        """Call it if `cause` discards the file. That of a forked child belongs to its parent."""
        if self._process == os.getpid():
            fail_clean_exit(cause, url_of(self.path))

    def _commit(self, *, gather: bool) -> None:
        if not self.closed:
            self._finish(seal=False)
        try:
            self.upload.commit(gather=gather)
        finally:
            self.discard()

    def _finish(self, *, seal: bool) -> None:
        try:
            if self._failed:
                raise self._failure()
            self._send()
            if seal:
                self.upload.seal()
            super().close()
            self.pending = True
        except BaseException:
            self.discard()
            raise

    def _send(self) -> None:
        data, self._buffer = self._buffer, bytearray()
        self.upload.write(data)

    def _failure(self) -> OSError:
        return OSError(errno.EIO, "an earlier write failed or was interrupted, and the file is unchanged", url_of(self.path))

    def _dealloc_warn(self, source: object) -> None:
        """The wrappers of `io`, such as TextIOWrapper, call this before they flush and close, if they are collected."""
        if not self.closed and not self._abandoned:
            self._abandoned = True
            self.upload.abort()
            # A failed write has raised already, and the file of a forked child belongs to its parent.
            if self._process == self._getpid() and not self._failed:
                self._fail_job(f"{self._url} is not stored, because it was never closed: write it in a `with` block")


class CompressingFile(io.BufferedIOBase):
    """A compressor that also closes its file. Those of fsspec leave that to the garbage collector."""

    def __init__(self, compressor: Any, file: WritableFile) -> None:
        self._compressor, self._file = compressor, file
        self.mode = file.mode

    def __del__(self) -> None:
        self._dealloc_warn(self)
        self.close()

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._compressor.tell()

    def write(self, data: Any) -> int:
        return self._compressor.write(data)

    def close(self) -> None:
        if not self.closed:
            super().close()
            # A transaction or the garbage collector may have discarded it.
            if not self._file.closed:
                with self._file:
                    self._compressor.close()

    def _dealloc_warn(self, source: object) -> None:
        self._file._dealloc_warn(source)


class TransactionSlot:
    """The transaction of one thread of one process on one file system."""

    def __init__(self) -> None:
        self.process = os.getpid()
        self.is_active = False
        self.transaction: BatchTransaction | None = None


class BatchTransaction(Transaction):
    """Commits its files with one request. A transaction inside of another one, as in Lightning, is a part of that."""

    def __init__(self, fs: Any, **_: Any) -> None:
        self.fs = fs
        self.files: list[WritableFile] = []
        # How many files there were at the start of each level.
        self._levels: list[int] = []
        self._slot: TransactionSlot = fs._slot

    def start(self) -> None:
        slot = self.fs._slot
        if self._slot.is_active and self._slot is not slot and self._slot.transaction is self:
            raise RuntimeError("this transaction belongs to another thread or process: use `with fs.transaction` in each")
        self._slot = slot
        if not slot.is_active:
            slot.transaction = self
            self.files, self._levels = [], []
        elif not self._levels:
            # `start_transaction` has begun the outer one.
            self._levels.append(0)
        self._levels.append(len(self.files))
        slot.is_active = True

    def __exit__(self, kind: object, cause: object = None, *_: object) -> None:
        first = self._levels.pop()
        for file in self.files[first:]:
            if file.pending or not file.closed:
                file._fail_clean_exit(cause)
        if not self._levels:
            self.complete(commit=kind is None)
        elif kind is not None:
            for file in self.files[first:]:
                file.discard()

    def complete(self, commit: bool = True) -> None:
        files, self.files = self.files, []
        self._slot.is_active, self._slot.transaction = False, None
        try:
            if commit:
                for file in files:
                    if not file.closed:
                        raise ValueError(f"{url_of(file.path)} is still open, so the transaction has stored no file")
                with self.fs._agent.durable():
                    raise_first(handles.commit([file.upload for file in files if file.pending]))
        finally:
            for file in files:
                file.discard()


def raise_first(errors: Sequence[OSError | None]) -> None:
    for error in errors:
        if error is not None:
            raise error
