"""Finds the mount that holds a path, or the agent for a URL."""

import errno
import os
from typing import Any, Dict, Optional

from torchfs._client import mounts_at_exit as _mounts_at_exit
from torchfs._client.agent import agent_for
from torchfs._client.control_files import Mount as Mount, PathLike as PathLike
from torchfs._client.urls import is_url
from torchfs.agent_mount import AgentMount


def find_mount(path: PathLike) -> Optional[Mount]:
    """The TorchFS mount that holds `path`, or None. For a URL, the agent with the same methods.

    Raises OSError (ENOTCONN) if the process of the mount was killed.
    """
    if is_url(path):
        return AgentMount(agent_for())
    folder = os.path.realpath(path)
    while True:
        if _is_mount(folder):
            _mounts_at_exit.points.add(folder)
            return Mount(folder)
        parent = os.path.dirname(folder)
        if parent == folder:
            return None
        folder = parent


def _is_mount(folder: str) -> bool:
    try:
        os.stat(os.path.join(folder, ".torchfs", "version"))
    except OSError as error:
        if error.errno == errno.ENOTCONN:
            reason = "the process of its mount was killed; `torchfs mount` with the mountpoint mounts it again"
            raise OSError(errno.ENOTCONN, reason, _killed_mountpoint(folder)) from error
        return False
    return True


def _killed_mountpoint(folder: str) -> str:
    """The mountpoint of a killed mount."""
    while True:
        parent = os.path.dirname(folder)
        try:
            os.stat(parent)
            return folder
        except OSError:
            folder = parent


def stats(path: PathLike) -> Dict[str, Any]:
    """The counters of the mount that holds `path`, or of the agent for a URL.

    Raises ValueError if `path` is not on a mount, FileNotFoundError if it does not exist, and OSError (ENOTCONN) if the
    process of the mount was killed.
    """
    mount = find_mount(path)
    if mount is None:
        os.stat(path)
        raise ValueError(f"{os.fspath(path)} is not on a TorchFS mount")
    return mount.stats()
