"""Finds out whether checkpoints can be stored: by a test write at the start of a training, and by the mounts at each save."""

from __future__ import annotations

import errno
import os
import posixpath
from contextlib import suppress
from pathlib import Path
from typing import Any

from torchfs._client.mount_table import MountTable
from torchfs._client.staging_names import staging_name
from torchfs._client.urls import PREFIX
from torchfs._frameworks.mount_saves import write_durably

# Those of all mounts that `read_mounts` has seen.
_mount_points: set[str] = set()


def check_writable(directory: Any, *, meta: str | None = None) -> None:
    """Raises OSError if a URL or a directory on a mount takes no file. Creates the directory. Other paths are not touched."""
    directory, name = os.fspath(directory), staging_name("checkpoint-test")
    try:
        if directory.startswith(PREFIX):
            _try_url(posixpath.join(directory, name), meta)
        elif path := path_on_mount(directory):
            _try_mount(os.path.join(path, name))
    except OSError as error:
        raise OSError(error.errno, f"torchfs: checkpoints cannot be saved: {error.strerror or error}", directory) from error


def path_on_mount(location: Any) -> str | None:
    """The local path for a path or a `file://` URL, if it is on a mount of TorchFS."""
    path = _local_path(location)
    return path if path is not None and read_mounts().mount_of(path) else None


def read_mounts() -> MountTable:
    """Remembers them for `refuse_ended_mount`."""
    table = MountTable()
    _mount_points.update(table.points())
    return table


def refuse_ended_mount(location: Any) -> None:
    """A mount within a job ends at the job's SIGTERM. The save at that signal would succeed in the directory below it."""
    if (path := _local_path(location)) is None:
        return
    for point in _mount_points - read_mounts().points():
        if not Path(path).resolve().is_relative_to(point):
            continue
        # An idle automount returns at the next access.
        os.path.exists(os.path.join(point, "."))
        if point not in read_mounts().points():
            message = f"torchfs: the mount at {point} has ended, so a save would go to the local disk. Mount outside of the job"
            raise OSError(errno.ENOTCONN, message, path)


def _local_path(location: Any) -> str | None:
    path = os.path.expanduser(os.fspath(location).removeprefix("file://"))
    return None if "://" in path else path


def _try_url(url: str, meta: str | None) -> None:
    # `import torchfs` works without fsspec.
    from torchfs.filesystem import TorchFileSystem

    fs = TorchFileSystem(meta=meta)
    with fs._agent.durable():
        fs.pipe_file(url, b"\0")
    fs.rm_file(url)


def _try_mount(path: str) -> None:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    try:
        with open(path, "wb") as file:
            write_durably(file, b"\0")
    except OSError:
        with suppress(OSError):
            os.unlink(path)
        raise
    os.unlink(path)
