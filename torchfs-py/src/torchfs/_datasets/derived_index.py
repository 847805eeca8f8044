"""`DerivedIndex`: a table that one process derives from footers or `.idx` files, and that all others read on demand.

Its file has blocks with a CRC-32 each. Their content ends with a summary in JSON, and the length of that.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import io
import json
import os
import time
import weakref
import zlib
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from multiprocessing.context import get_spawning_popen
from pathlib import Path
from typing import IO, Any

from torchfs._client.agent import Agent
from torchfs._client.handles import Upload
from torchfs._client.local_cache import cache_directory, locked
from torchfs._client.urls import is_url, path_of
from torchfs._datasets.indexed_files import IndexedFile, file_version
from torchfs._datasets.record_files import exists, pieces_of
from torchfs.notices import warn

# It is part of each file's name, so releases with other layouts share no file.
_FORMAT = 1
_BLOCK_BYTES = 1024
_CONTENT_BYTES = _BLOCK_BYTES - 4

# An index of less input is built by each process, in memory.
_KEPT_INPUT_BYTES_MIN = 1 << 20
_UNUSED_SECONDS_MAX = 30 * 86400
_PARTIAL_SECONDS_MAX = 86400

# How long a process waits for a builder that writes nothing.
_STALL_SECONDS_MAX = 120
_POLL_SECONDS = 0.05


class IndexWriter:
    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._rest = b""
        self.position = 0

    def append(self, content: bytes) -> int:
        """Returns the position of `content`."""
        pending = self._rest + content
        whole = len(pending) - len(pending) % _CONTENT_BYTES
        for start in range(0, whole, _CONTENT_BYTES):
            block = pending[start : start + _CONTENT_BYTES]
            self._file.write(block + _checksum(block))
        self._rest = pending[whole:]
        self.position += len(content)
        return self.position - len(content)

    def finish(self, summary: Any) -> None:
        text = json.dumps(summary).encode()
        padding = bytes(-(self.position + len(text) + 8) % _CONTENT_BYTES)
        self.append(padding + text + len(text).to_bytes(8, "little"))


# Writes the table, and returns its summary.
Builder = Callable[[IndexWriter], Any]


class DerivedIndex:
    def __init__(self, source: Path | bytes) -> None:
        self._source = source
        if isinstance(source, bytes):
            self._size = len(source)
        else:
            self._descriptor = os.open(source, os.O_RDONLY)
            weakref.finalize(self, os.close, self._descriptor).atexit = False
            self._size = os.fstat(self._descriptor).st_size

    @staticmethod
    def in_memory(build: Builder) -> DerivedIndex:
        file = io.BytesIO()
        writer = IndexWriter(file)
        writer.finish(build(writer))
        return DerivedIndex(file.getvalue())

    def __reduce__(self) -> tuple[Any, ...]:
        """Only a child process is sure to find the same file."""
        return DerivedIndex, (self._source if get_spawning_popen() else b"".join(self.pieces()),)

    def summary(self) -> Any:
        end = self._size // _BLOCK_BYTES * _CONTENT_BYTES - 8
        (length,) = self.numbers(end, 1)
        try:
            return json.loads(self.read(end - length, length))
        except ValueError:
            raise self._damaged() from None

    def numbers(self, position: int, count: int) -> array[int]:
        return array("q", self.read(position, 8 * count))

    def read(self, position: int, length: int) -> bytearray:
        if position < 0:
            raise self._damaged()
        first, skipped = divmod(position, _CONTENT_BYTES)
        content = bytearray()
        for number in range(first, -(-(position + length) // _CONTENT_BYTES)):
            block = self._stored(number * _BLOCK_BYTES, _BLOCK_BYTES)
            if _checksum(block[:_CONTENT_BYTES]) != block[_CONTENT_BYTES:]:
                raise self._damaged()
            content += block[:_CONTENT_BYTES]
        del content[skipped + length :], content[:skipped]
        return content

    def pieces(self) -> Iterable[bytes]:
        """The bytes of its file."""
        starts = range(0, self._size, 4 << 20)
        return (self._stored(start, starts.step) for start in starts)

    def _stored(self, offset: int, length: int) -> bytes:
        if isinstance(self._source, bytes):
            return self._source[offset : offset + length]
        return os.pread(self._descriptor, length, offset)

    def _damaged(self) -> OSError:
        name = str(self._source) if isinstance(self._source, Path) else None
        return OSError(errno.EIO, "the index is damaged: delete it, also in any index_dir, and start again", name)


def index_name(agent: Agent, options: Any, files: Sequence[tuple[str, IndexedFile]]) -> str:
    """It changes with the version of any file. Inodes and versions are unique only within a cluster."""
    cluster = ""
    if any(its.key for _, its in files):
        with closing(agent.connect()) as connection:
            cluster = connection.cluster
    versions = [(its.inode, its.key.hex(), its.size, its.mtime_ns, its.ctime_ns) for _, its in files]
    return hashlib.blake2b(json.dumps([_FORMAT, cluster, options, versions]).encode(), digest_size=16).hexdigest() + ".index"


def derived_index(agent: Agent, name: str, index_dir: str | None, input_bytes: Callable[[], int], build: Builder) -> DerivedIndex:
    """Finds the index on this machine or in `index_dir`, or builds it. The processes of a machine wait for the first one."""
    if index_dir is not None and not is_url(index_dir):
        raise ValueError(f"index_dir is a torchfs:// URL, not {index_dir!r}: TORCHFS_CACHE_DIR chooses the local directory")
    shared = index_dir and f"{index_dir}/{name}"
    try:
        path = cache_directory("indexes") / name
    except OSError as error:
        if shared:
            raise
        if input_bytes() >= _KEPT_INPUT_BYTES_MIN:
            warn(f"each process builds its own index: {error}")
        return DerivedIndex.in_memory(build)
    if not shared and not path.exists() and input_bytes() < _KEPT_INPUT_BYTES_MIN:
        return DerivedIndex.in_memory(build)

    try:
        with _turn_to_build(path):
            is_shared = shared and exists(agent, shared)
            if not path.exists():
                _create(agent, path, shared if is_shared else None, build)
            os.utime(path)
            index = DerivedIndex(path)
            if shared and not is_shared:
                _share(agent, index, shared)
            return index
    except OSError as error:
        if shared or error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.ENOLCK, errno.ENOSYS):
            raise
        warn(f"each process builds its own index, because {path.parent} cannot keep it: {error.strerror}")
        return DerivedIndex.in_memory(build)


@contextmanager
def _turn_to_build(path: Path) -> Iterator[None]:
    """The lock only saves work, so a process goes on without it if its holder is stopped."""
    written = 0
    deadline = time.monotonic() + _STALL_SECONDS_MAX
    with ExitStack() as held:
        while time.monotonic() < deadline:
            with suppress(BlockingIOError):
                held.enter_context(locked(path.with_suffix(".lock"), fcntl.LOCK_EX | fcntl.LOCK_NB))
                break
            time.sleep(_POLL_SECONDS)
            with suppress(FileNotFoundError):
                if (size := sum(each.stat().st_size for each in path.parent.glob(f"{path.stem}.*.partial"))) != written:
                    written = size
                    deadline = time.monotonic() + _STALL_SECONDS_MAX
        else:
            warn(f"the process that builds {path} has written nothing for {_STALL_SECONDS_MAX} s, so this one stops waiting")
        yield


def _create(agent: Agent, path: Path, copied: str | None, build: Builder) -> None:
    for other in path.parent.iterdir():
        with suppress(FileNotFoundError):
            seconds_max = _PARTIAL_SECONDS_MAX if other.suffix == ".partial" else _UNUSED_SECONDS_MAX
            if other.suffix != ".lock" and time.time() - other.stat().st_mtime > seconds_max:
                other.unlink()

    partial = path.with_suffix(f".{os.urandom(8).hex()}.partial")
    try:
        with partial.open("wb") as file:
            if copied:
                file.writelines(pieces_of(agent, copied, file_version(agent, copied)))
            else:
                writer = IndexWriter(file)
                writer.finish(build(writer))
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


def _share(agent: Agent, index: DerivedIndex, url: str) -> None:
    # Another machine may be reading the copy of a third one.
    with suppress(FileExistsError):
        upload = Upload(agent, path_of(url), exclusive=True, parents=True)
        for piece in index.pieces():
            upload.write(piece)
        upload.commit()


def _checksum(block: bytes) -> bytes:
    return zlib.crc32(block).to_bytes(4, "little")
