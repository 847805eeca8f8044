"""A file system on a loop device, with a cgroup that counts and limits the operations of one storage node."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness import run

BLKIO = Path("/sys/fs/cgroup/blkio")
HARD_DISK = {"iops": 150, "bps": 200_000_000}
# The kernel takes 0 for no limit.
UNLIMITED = {"iops": 0, "bps": 0}


class LoopDisk:
    """`device` has the file system, and passes its requests to `backing`, which has the limits.

    The kernel exempts reads of inodes and directories from a limit on `device` itself.
    """

    def __init__(self, device: str, backing: str, point: Path, group: Path) -> None:
        self.device = device
        self.point = point
        self.group = group
        self.number = f"{os.major(os.stat(backing).st_rdev)}:{os.minor(os.stat(backing).st_rdev)}"

    def limit(self, limits: dict[str, int]) -> None:
        for direction in ("read", "write"):
            for unit, rate in limits.items():
                (self.group / f"blkio.throttle.{direction}_{unit}_device").write_text(f"{self.number} {rate}")

    @contextlib.contextmanager
    def joined(self) -> Iterator[None]:
        """Processes that start in this block belong to the cgroup."""
        (self.group / "cgroup.procs").write_text("0")
        try:
            yield
        finally:
            (BLKIO / "cgroup.procs").write_text("0")

    def counted(self, counter: str) -> int:
        """The cgroup's `io_serviced` or `io_service_bytes` on this disk."""
        lines = (self.group / f"blkio.throttle.{counter}").read_text().splitlines()
        return sum(int(line.split()[2]) for line in lines if line.startswith(f"{self.number} Total"))

    def device_requests(self) -> int:
        """Reads, writes and flushes from all sources, also from outside the cgroup."""
        fields = Path(f"/sys/dev/block/{self.number}/stat").read_text().split()
        return sum(int(fields[column]) for column in (0, 4, 15))

    def evict_content(self) -> None:
        """Empties the page cache of all files. Inodes and directories stay cached."""
        run("sync", "--file-system", self.point)
        for path in self.point.glob("*/*/*"):
            # The node may have deleted it.
            with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def remount(self) -> None:
        """Empties all caches of this disk."""
        run("umount", self.point)
        run("blockdev", "--flushbufs", self.device)
        run("mount", self.device, self.point)


@contextlib.contextmanager
def store_on_loop_disk(cluster: Any, inodes: int) -> Iterator[LoopDisk]:
    """Adds a storage node on a new disk to the cluster."""
    point = cluster.directory / f"store-{len(cluster.stores) + 1}"
    image = point.with_suffix(".image")
    point.mkdir()
    with contextlib.ExitStack() as stack:
        run("mkfs.ext4", "-q", "-b", 4096, "-N", inodes, "-E", "lazy_itable_init=0", image, "8G")
        backing = stack.enter_context(loop_device(image))
        device = stack.enter_context(loop_device(backing))
        run("mount", device, point)
        stack.callback(run, "umount", point)
        group = Path(tempfile.mkdtemp(prefix="bench-", dir=BLKIO))
        stack.callback(group.rmdir)

        disk = LoopDisk(device, backing, point, group)
        disk.limit(UNLIMITED)
        with disk.joined():
            cluster.add_store()
        stack.callback(cluster.stores[-1].end)
        stack.callback(disk.limit, UNLIMITED)
        yield disk


@contextlib.contextmanager
def loop_device(file: Path | str) -> Iterator[str]:
    # Without direct I/O, the page cache would keep the file too.
    device = run("losetup", "--find", "--show", "--direct-io=on", file).strip()
    try:
        yield device
    finally:
        run("losetup", "--detach", device)
