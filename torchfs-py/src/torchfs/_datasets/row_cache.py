"""`RowCache`: the decoded row groups of one rank. Its DataLoader workers share them, so only one decodes each group.

They are in an anonymous memory file, which needs no room in /dev/shm. The kernel frees it and its locks after any kill.
Region 0 has the reserved capacity, and assigns the further regions to groups. Each of those has the number of its group,
offsets, and pickled rows.
"""

from __future__ import annotations

import fcntl
import os
import pickle
import struct
import sys
import threading
import weakref
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from multiprocessing.context import get_spawning_popen
from multiprocessing.reduction import DupFd
from typing import Any

# The file is sparse.
_REGION_BYTES = 1 << 40
_NUMBER = struct.Struct("q")
_BOUNDS = struct.Struct("2q")
_CONVERTED_ROWS_MAX = 128
# Offsets in region 0: the number of further regions, a clock, and arrays with a slot for the group and the last use of each.
_COUNT, _TIME, _GROUPS, _USES = 8, 16, 24, _REGION_BYTES // 2

_caches: weakref.WeakSet[RowCache] = weakref.WeakSet()
# A file lock does not exclude the threads of its own process.
_thread_lock = threading.RLock()


class RowCache:
    def __init__(self, inherited: Any = None) -> None:
        self._file = inherited and _MemoryFile(inherited.detach())
        self._owner: int | None = None
        self._hints: dict[int, int] = {}
        with _thread_lock:
            _caches.add(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return RowCache, (DupFd(self.descriptor()),) if get_spawning_popen() else ()

    def descriptor(self) -> int:
        """A worker uses the file of its parent. Any other child is a rank, with groups of its own."""
        if self._file is None or (self._owner != os.getpid() and not worker_count()):
            self._file = _MemoryFile(_anonymous_file())
            self._owner = os.getpid()
        return self._file.descriptor

    def reserve(self, capacity: int) -> None:
        """For workers that are running. A StatefulDataLoader starts them before its sampler loads a state."""
        with _thread_lock:
            _write(self.descriptor(), _NUMBER.pack(capacity), 0)

    def reserved(self) -> int:
        with _thread_lock:
            return _number_at(self.descriptor(), 0)

    def groups(self) -> list[int]:
        """Those that are kept, or are being decoded."""
        with _thread_lock:
            file = self.descriptor()
            return [each - 1 for each in array("q", os.pread(file, _NUMBER.size * _number_at(file, _COUNT), _GROUPS))]

    def rows(self, wanted: Mapping[int, Sequence[int]], capacity: int, decode: Callable[[int], Any]) -> dict[int, list[Any]]:
        """The wanted rows of each group. `decode` returns the table of a group that is not among the last `capacity`."""
        found = {}
        with _thread_lock:
            file = self.descriptor()
            regions = _assign_regions(file, wanted, capacity, self._hints)
            waiting = deque((group, start, fcntl.LOCK_NB) for group, start in regions)
            while waiting:
                group, start, flags = waiting.popleft()
                try:
                    fcntl.lockf(file, fcntl.LOCK_EX | flags, 1, start)
                except BlockingIOError:
                    # Another worker decodes this group, so this one takes the next.
                    waiting.append((group, start, 0))
                    continue
                try:
                    if os.pread(file, _NUMBER.size, start) != _NUMBER.pack(group + 1):
                        _store(file, start, group, decode(group))
                    found[group] = [_load(file, start, row) for row in wanted[group]]
                finally:
                    fcntl.lockf(file, fcntl.LOCK_UN, 1, start)
        return found


class _MemoryFile:
    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        weakref.finalize(self, os.close, descriptor).atexit = False


def worker_count() -> int:
    """The workers of the DataLoader to which this process belongs, or 0."""
    loaders = sys.modules.get("torch.utils.data")
    worker = loaders.get_worker_info() if loaders else None
    return worker.num_workers if worker else 0


def _anonymous_file() -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create("torchfs rows")
    # Portable builds of Python, such as conda's, lack the function.
    import ctypes

    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(b"torchfs rows", 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), f"memfd_create: {os.strerror(ctypes.get_errno())}")
    os.set_inheritable(descriptor, False)
    return descriptor


def _assign_regions(file: int, groups: Iterable[int], capacity: int, hints: dict[int, int]) -> list[tuple[int, int]]:
    """Each group with the start of its region. A new group evicts the least recently used one.

    hints: where this process last saw each group. It saves a search, which a dataset's wrapper would repeat for each row.
    """
    fcntl.lockf(file, fcntl.LOCK_EX, 1)
    try:
        count, time = _number_at(file, _COUNT), _number_at(file, _TIME)
        if len(hints) > 2 * count:
            hints.clear()
        found = {group: _slot_of(file, group, count, hints.get(group)) for group in groups}
        assigned = []
        for group in sorted(found, key=lambda group: found[group] is None):
            if (slot := found[group]) is None:
                if count < capacity:
                    slot, count = count, count + 1
                else:
                    uses = array("q", os.pread(file, _NUMBER.size * count, _USES))
                    slot = uses.index(min(uses))
                _write(file, _NUMBER.pack(group + 1), _GROUPS + _NUMBER.size * slot)
            time += 1
            _write(file, _NUMBER.pack(time), _USES + _NUMBER.size * slot)
            hints[group] = slot
            assigned.append((group, (slot + 1) * _REGION_BYTES))
        _write(file, _NUMBER.pack(count) + _NUMBER.pack(time), _COUNT)
        return assigned
    finally:
        fcntl.lockf(file, fcntl.LOCK_UN, 1)


def _slot_of(file: int, group: int, count: int, hint: int | None) -> int | None:
    if hint is not None and hint < count and _number_at(file, _GROUPS + _NUMBER.size * hint) == group + 1:
        return hint
    try:
        return array("q", os.pread(file, _NUMBER.size * count, _GROUPS)).index(group + 1)
    except ValueError:
        return None


def _store(file: int, start: int, group: int, table: Any) -> None:
    # The region belongs to no group until it is complete.
    _write(file, _NUMBER.pack(0), start)
    offsets = array("q", [start + _NUMBER.size * (len(table) + 2)])
    for batch in table.to_batches(_CONVERTED_ROWS_MAX):
        rows = list(map(pickle.dumps, batch.to_pylist()))
        _write(file, b"".join(rows), offsets[-1])
        for row in rows:
            offsets.append(offsets[-1] + len(row))
    _write(file, offsets.tobytes(), start + _NUMBER.size)
    _write(file, _NUMBER.pack(group + 1), start)


def _load(file: int, start: int, row: int) -> Any:
    offset, end = _BOUNDS.unpack(os.pread(file, _BOUNDS.size, start + _NUMBER.size * (row + 1)))
    return pickle.loads(os.pread(file, end - offset, offset))


def _number_at(file: int, offset: int) -> int:
    return int.from_bytes(os.pread(file, _NUMBER.size, offset), sys.byteorder)


def _write(file: int, content: bytes, offset: int) -> None:
    written = 0
    while written < len(content):
        written += os.pwrite(file, memoryview(content)[written:], offset + written)


def _open_before_fork() -> None:
    for cache in list(_caches):
        cache.descriptor()


def _renew_lock() -> None:
    global _thread_lock
    _thread_lock = threading.RLock()


os.register_at_fork(before=_open_before_fork, after_in_child=_renew_lock)
