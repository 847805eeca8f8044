"""A stream beside a cache whose disk is slow. It needs the controller blkio of cgroup v1, or io of v2."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from options import parse_flags
from runs import Figures, alternate, column, ratios, with_spread
from work import MB, MEMORY, drop_page_cache, print_head, print_row, read_seconds, scaled, seconds, start_cluster

FILE_BYTES, DISK_RATE = scaled(512 * MB), 5 * MB


@contextlib.contextmanager
def slow_disk() -> Iterator[Path]:
    """A new disk with synchronous writes, which are slow for this process and those that it starts meanwhile."""
    point, image, is_v1 = Path(tempfile.mkdtemp()), MEMORY / "disk", Path("/sys/fs/cgroup/blkio").exists()
    seconds("mkfs.ext4", "-q", "-b", "4096", image, "4G")
    seconds("mount", "-o", "loop,sync", image, point)
    device = f"{os.major(point.stat().st_dev)}:{os.minor(point.stat().st_dev)}"
    group = Path(tempfile.mkdtemp(prefix="bench-", dir="/sys/fs/cgroup/blkio" if is_v1 else "/sys/fs/cgroup"))
    try:
        setting, limit = ("blkio.throttle.write_bps_device", DISK_RATE) if is_v1 else ("io.max", f"wbps={DISK_RATE}")
        (group / setting).write_text(f"{device} {limit}")
        (group / "cgroup.procs").write_text("0")
        yield point
    finally:
        for pid in (group / "cgroup.procs").read_text().split():
            (group.parent / "cgroup.procs").write_text(pid)
        group.rmdir()


def run(cluster: Any, disk: Path | None, cache_size: str) -> Figures:
    with tempfile.TemporaryDirectory(dir=disk) as cache:
        name = f"mount-{len(cluster.mounts)}"
        (cluster.directory / f"{name}.cache").symlink_to(cache)
        mount = cluster.mount(name, ["-o", "ro", "--cache-size", cache_size])
        drop_page_cache(keep_inodes=True)
        rate = FILE_BYTES / MB / read_seconds(mount.point, ["file"], FILE_BYTES)
        mount.stop()
        return {"rate": rate, "kept": sum(path.stat().st_blocks for path in Path(cache).rglob("*")) * 512 / FILE_BYTES}


def main() -> None:
    flags, cluster = parse_flags(), start_cluster()
    (MEMORY / "file").write_bytes(os.urandom(FILE_BYTES))
    cluster.torchfs("put", MEMORY / "file", "/")
    with slow_disk() as disk:
        caches = {"1 MiB": (None, "1MiB"), "on the slow disk": (disk, "2GiB"), "beside the nodes": (None, "2GiB")}
        results = alternate(flags, "stream", {name: partial(run, cluster, *cache) for name, cache in caches.items()})
    print(f"Runs of each: {flags.runs}.\n")
    print_head("cache", "rate, of the first row", "part of the file that is kept")
    for name, runs in results.items():
        print_row(name, *map(with_spread, (ratios(runs, results["1 MiB"], "rate"), column(runs, "kept"))))


if __name__ == "__main__":
    main()
