"""Finds out at the start of a training whether its checkpoints can be stored, by storing and removing one byte."""

from __future__ import annotations

import os
import posixpath
from contextlib import suppress
from typing import Any

from torchfs._client.mount_table import MountTable
from torchfs._client.staging_names import staging_name
from torchfs._client.urls import PREFIX
from torchfs._frameworks.mount_saves import write_durably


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
    path = os.path.expanduser(os.fspath(location).removeprefix("file://"))
    return path if "://" not in path and MountTable().mount_of(path) else None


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
