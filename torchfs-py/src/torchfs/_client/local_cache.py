"""The private directories on this machine in which the processes of a user share files."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def locked(path: Path, operation: int) -> Iterator[None]:
    with path.open("a") as file:
        fcntl.flock(file, operation)
        try:
            yield
        finally:
            # A child that another thread has forked shares the lock.
            fcntl.flock(file, fcntl.LOCK_UN)


def cache_directory(kind: str) -> Path:
    """The program has the same default in `cache_dir.rs`. Several users may share TORCHFS_CACHE_DIR."""
    user, base = os.geteuid(), os.environ.get("XDG_CACHE_HOME", "")
    usual = "/var/cache" if user == 0 else base if os.path.isabs(base) else os.path.expanduser("~/.cache")
    cache = Path(os.path.abspath(os.environ.get("TORCHFS_CACHE_DIR") or f"{usual}/torchfs"), f"{kind}.{user}")
    try:
        cache.parent.mkdir(0o700, parents=True, exist_ok=True)
        cache.mkdir(0o700, exist_ok=True)
        if cache.lstat().st_uid != user:
            raise OSError(errno.EACCES, "it belongs to another user")
    except OSError as error:
        reason = f"{kind} cannot be kept here ({error.strerror}): TORCHFS_CACHE_DIR chooses another directory"
        raise OSError(error.errno, reason, str(cache)) from None
    return cache
