"""The mounts of this machine, from proc_pid_mountinfo(5). The program has the same rules in `mount_table.rs`."""

from __future__ import annotations

import os
import re
from typing import NamedTuple

from torchfs._client.urls import path_of


class MountedDirectory(NamedTuple):
    point: str
    # The metadata nodes, as for `--meta`. None if the mount does not tell them.
    meta: str | None
    # From the root of the cluster. None for a mount of another file system.
    directory: str | None
    device: int
    # The URL of a mounted bucket, which has no cluster.
    url: str | None = None


class MountTable:
    """The mounts at the time of its creation. A system without /proc has none."""

    def __init__(self) -> None:
        try:
            with open("/proc/self/mountinfo", "rb") as table:
                self._mounts = [_parsed(line.rstrip(b"\n").split(b" ")) for line in table]
        except FileNotFoundError:
            self._mounts = []

    def devices(self) -> frozenset[int]:
        """The `st_dev` of each mount of TorchFS."""
        return frozenset(mount.device for mount in self._mounts if mount.directory is not None)

    def points(self) -> frozenset[str]:
        """The mountpoint of each mount of TorchFS."""
        return frozenset(mount.point for mount in self._mounts if mount.directory is not None)

    def locate(self, path: str) -> tuple[str | None, str] | None:
        """The metadata nodes and the path in the cluster for a local path. None unless it is on the mount of a cluster."""
        mount = self.mount_of(path)
        if mount is None or mount.url is not None:
            return None
        return mount.meta, path_of(f"{mount.directory}/{os.path.join(os.path.realpath(path), '')[len(mount.point) :]}")

    def mount_of(self, path: str) -> MountedDirectory | None:
        """The mount of TorchFS that serves a local path."""
        if all(mount.directory is None for mount in self._mounts):
            return None
        real = os.path.join(os.path.realpath(path), "")
        # A later mount on the same directory hides an earlier one.
        above = (mount for mount in reversed(self._mounts) if real.startswith(os.path.join(mount.point, "")))
        mount = max(above, key=lambda each: len(each.point), default=None)
        return None if mount is None or mount.directory is None else mount


def _parsed(words: list[bytes]) -> MountedDirectory:
    separator = words.index(b"-", 6)
    root, point, kind, source = map(_unescaped, (*words[3:5], *words[separator + 1 : separator + 3]))
    device = os.makedev(*map(int, words[2].split(b":")))
    if kind != "fuse.torchfs":
        return MountedDirectory(point, None, None, device)
    addresses, _, directory = source.partition(":/")
    if ":" not in addresses and directory.startswith("/"):
        return MountedDirectory(point, None, root, device, source)
    return MountedDirectory(point, addresses if ":" in addresses else None, f"/{directory}{root}", device)


def _unescaped(word: bytes) -> str:
    return os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), word))
