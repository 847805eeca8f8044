"""Saves a file on a mount so that a kill leaves the old one or the new one."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import BinaryIO

from torchfs._client.staging_names import is_staged_for, staging_name

# Windows lacks it, and has no mounts.
with suppress(ImportError):
    import fcntl


def save_atomically(path: str, content: bytes | memoryview) -> None:
    """Follows a symbolic link. A replaced file passes its mode on, and its owner if this user may set that."""
    directory, name = os.path.split(path := os.path.realpath(path))
    _remove_killed_saves(directory, name)
    with open(staged := os.path.join(directory, staging_name(name)), "xb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
            with suppress(FileNotFoundError, PermissionError):
                old = os.stat(path)
                os.chmod(staged, old.st_mode & 0o777)
                os.chown(staged, old.st_uid if os.geteuid() == 0 else -1, old.st_gid)
            write_durably(file, content)
            os.replace(staged, path)
            # With write-back, the rename may be queued.
            os.fsync(file.fileno())
        except BaseException:
            with suppress(OSError):
                os.unlink(staged)
            raise


def write_durably(file: BinaryIO, content: bytes | memoryview) -> None:
    """In a directory with write-back, only fsync(2) tells of a refusal."""
    file.write(content)
    file.flush()
    os.fsync(file.fileno())


def _remove_killed_saves(directory: str, name: str) -> None:
    """They would fill the quota until they expire. A running save has locked its file before the first byte."""
    for other in os.listdir(directory):
        if is_staged_for(other, name):
            with suppress(OSError), open(os.path.join(directory, other), "rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                if file.read(1):
                    os.unlink(file.name)
