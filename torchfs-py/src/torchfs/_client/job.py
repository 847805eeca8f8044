"""The processes of a job: which of them sync when they end, and how the others tell them where changes are queued.

Workers are terminated, or end without `atexit`. So the program that has started them syncs for them. It has a registry: a file
without a name, which its descendants find through /proc.
"""

from __future__ import annotations

import json
import os
import re
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

_REGISTRY_PREFIX = "torchfs-registry-"
_ANCESTORS_MAX = 64
# The entry of a worker that has lost a write.
WORKER_FAILURE = {"kind": "failure"}

# In the flags of /proc/PID/stat: the process was forked, and has not called exec.
_FORKED_FLAG = 0x40
# The workers and fork servers of multiprocessing, and of its relatives multiprocess, billiard and loky.
_WORKER_COMMAND = re.compile(rb"\0--(multiprocessing|billiard)-fork\0|\bfrom \w+\.forkserver import |\0[\w.]*loky\.backend\.")


class QueueRegistry:
    """Lines of JSON. Its owner makes it read-only before its last sync."""

    def __init__(self, path: str) -> None:
        self._path, self._identity, self._position = path, _identity(os.stat(path)), 0
        # Its former name is random, and the same for all processes that find it.
        self.job_id = os.readlink(path).rpartition(_REGISTRY_PREFIX)[2].partition(" ")[0]

    def is_open(self) -> bool:
        """Whether its owner runs, and will still read it."""
        found = self._status()
        return found is not None and bool(found.st_mode & 0o200)

    def add(self, entry: dict[str, Any]) -> bool:
        """Returns whether the registry has the entry now."""
        line = _line_of(entry)
        with suppress(OSError):
            if self.is_open():
                with open(self._path, "rb") as known, open(self._path, "ab", buffering=0) as file:
                    return line in known.read() or file.write(line) == len(line)
        return False

    def has(self, entry: dict[str, Any]) -> bool:
        return entry in self.entries()

    def entries(self) -> list[dict[str, Any]]:
        """In the order in which they were added."""
        with suppress(OSError):
            if (found := self._status()) and found.st_size:
                with open(self._path, "rb") as known:
                    return list(_entries_in(known.read()))
        return []

    def new_entries(self) -> Iterator[dict[str, Any]]:
        """Concurrent callers may get the same entries."""
        found, start = self._status(), self._position
        if found is None or found.st_size <= start:
            return
        text = b""
        with suppress(FileNotFoundError, ProcessLookupError), open(self._path, "rb") as file:
            file.seek(start)
            text = file.read()
        whole = text[: text.rfind(b"\n") + 1]
        yield from _entries_in(whole)
        self._position = start + len(whole)

    def close(self) -> None:
        if self.is_open():
            os.chmod(self._path, 0o400)

    def _status(self) -> os.stat_result | None:
        """None if the owner has ended, or has closed the descriptor."""
        try:
            found = os.stat(self._path)
        except OSError:
            return None
        return found if _identity(found) == self._identity else None


class Process:
    """This process as a part of its job."""

    def __init__(self) -> None:
        self.is_worker = _describe("self")[1]
        # A handler of `atexit` may be the first to import this package.
        self.is_ending = not threading.main_thread().is_alive()
        self._own = None if self.is_worker or self.is_ending else _new_registry()
        self._inherited: tuple[QueueRegistry | None, list[QueueRegistry]] | None = None
        self._random_id = os.urandom(8).hex()

    def become_worker(self) -> None:
        self.is_worker, self._own, self._inherited = True, None, None

    def job_id(self) -> str:
        """The same for a program and its workers. The agent reports their refused and lost changes only to them."""
        registry = self.registry()
        return registry.job_id if registry else self._random_id

    def end(self) -> None:
        """From now on, this process and its workers sync each change."""
        self.is_ending = True
        if self._own:
            self._own.close()

    def registry(self) -> QueueRegistry | None:
        """That of the program: this process, or the nearest ancestor that is no worker."""
        return self._ancestors()[0] if self.is_worker else self._own

    def outer_registries(self) -> list[QueueRegistry]:
        """Those of the programs that have started this program."""
        return self._ancestors()[1]

    def _ancestors(self) -> tuple[QueueRegistry | None, list[QueueRegistry]]:
        if self._inherited is None:
            found: list[QueueRegistry | None] = [] if self.is_worker else [None]
            pid = _describe("self")[0]
            for _ in range(_ANCESTORS_MAX):
                if not pid:
                    break
                parent, is_worker = _describe(str(pid))
                if not is_worker:
                    found.append(_registry_of(pid))
                pid = parent
            self._inherited = next(iter(found), None), [registry for registry in found[1:] if registry]
        return self._inherited


def _prepare_exit_code() -> Callable[[], int]:
    """Returns a function that makes exit(3) end with code 1, after Python has flushed its files. That returns 0 on success."""
    try:
        import ctypes

        library = ctypes.CDLL(None)
        return partial(library["__cxa_atexit"], library["_exit"], ctypes.c_void_p(1), None)
    except (ImportError, OSError, AttributeError, TypeError):
        return lambda: -1


_set_exit_code = _prepare_exit_code()


def fail_exit(message: str, write: Any = os.write, set_exit_code: Any = _set_exit_code) -> None:
    """Prints an error, and makes the exit code 1. Finalizers and handlers of `atexit` cannot do that by raising.

    It also works after Python has cleared the globals of this module.
    """
    try:  # noqa: SIM105
        write(2, f"torchfs: error: {message}\n".encode(errors="backslashreplace"))
    except OSError:
        pass
    if set_exit_code() == 0:
        return
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()
    os._exit(1)


def _line_of(entry: dict[str, Any]) -> bytes:
    # The first line break ends what a full disk has left of another entry.
    return f"\n{json.dumps(entry)}\n".encode()


def _entries_in(text: bytes) -> Iterator[dict[str, Any]]:
    for line in text.splitlines():
        with suppress(ValueError):
            yield json.loads(line)


def _identity(found: os.stat_result) -> tuple[int, int]:
    return found.st_dev, found.st_ino


def _describe(pid: str) -> tuple[int, bool]:
    """The parent of a process, or 0, and whether the process is a worker."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as status, open(f"/proc/{pid}/cmdline", "rb") as command:
            fields = status.read().rpartition(b")")[2].split()
            return int(fields[1]), bool(int(fields[6]) & _FORKED_FLAG or _WORKER_COMMAND.search(command.read()))
    except (OSError, IndexError):
        # Nobody is known to sync for it.
        return 0, True


def _new_registry() -> QueueRegistry | None:
    for directory in ("/dev/shm", "/tmp", os.environ.get("TORCHFS_AGENT_DIR")):
        with suppress(OSError):
            if directory:
                path = os.path.join(directory, _REGISTRY_PREFIX + os.urandom(8).hex())
                descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
                os.unlink(path)
                return QueueRegistry(f"/proc/self/fd/{descriptor}")
    return None


def _registry_of(pid: int) -> QueueRegistry | None:
    with suppress(OSError):
        for name in os.listdir(f"/proc/{pid}/fd"):
            path = f"/proc/{pid}/fd/{name}"
            # A process also opens the registries of others for a moment. Only its own is open for both reading and writing.
            with suppress(OSError):
                if f"/{_REGISTRY_PREFIX}" in os.readlink(path) and os.lstat(path).st_mode & 0o600 == 0o600:
                    return QueueRegistry(path)
    return None


process = Process()


def fail_job(message: str, fail: Any = fail_exit, process: Process = process) -> None:
    """Like `fail_exit`, also for the program of a worker. Forked workers end without exit(3), and pools ignore exit codes."""
    fail(message)
    if process.is_worker and (registry := process.registry()):
        registry.add(WORKER_FAILURE)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=process.become_worker)
