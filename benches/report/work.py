"""What the sections share: data, timed commands, readers and rows. The namespaces of main.py clean up after them."""

from __future__ import annotations

import itertools
import os
import random
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cluster import Cluster  # type: ignore[import-not-found,unused-ignore]
from harness import expect  # type: ignore[import-not-found,unused-ignore]

IS_TINY = "--tiny" in sys.argv
MEMORY = Path("/dev/shm")
DIRECTORIES = 40
MB = 1_000_000
GB = 1000 * MB
CLUSTER_NUMBERS = itertools.count(1)


def scaled(number: int) -> int:
    return number // 50 if IS_TINY else number


class EncryptedCluster(Cluster):
    """By default, connections within one machine are not encrypted, and all others are."""

    def node(self, name: str, *arguments: object) -> Any:
        return super().node(name, *arguments, "--encryption", "always")


def start_cluster(program: str | None = None, *, is_encrypted: bool = False, **options: Any) -> Any:
    """Commands of this process then use it. Earlier clusters may go on, at their own addresses."""
    os.environ["TORCHFS_CREDENTIALS"] = tempfile.mkdtemp(prefix="credentials-")
    kind = EncryptedCluster if is_encrypted else Cluster
    cluster = kind(program or os.environ["TORCHFS"], address=f"127.0.{next(CLUSTER_NUMBERS) % 256}.1", **options)
    cluster.wait_until_whole()
    os.environ.update(cluster.environment)
    return cluster


def keep_cores_awake() -> None:
    """Virtual machines differ widely in how long an idle core takes to wake. These loops yield to all other work of the
    session, so timed commands must not start a session of their own."""
    for core in () if IS_TINY else os.sched_getaffinity(0):
        subprocess.Popen(["taskset", "-c", str(core), "chrt", "--idle", "0", "sh", "-c", "while :; do :; done"])


def drop_page_cache(*, keep_inodes: bool = False) -> None:
    """A tiny run leaves the memory of the machine alone."""
    if not IS_TINY:
        os.sync()
        Path("/proc/sys/vm/drop_caches").write_text("1" if keep_inodes else "3")


def make_files(root: Path, count: int, size: int) -> list[str]:
    """Returns the paths, which begin with the name of `root`."""
    paths = [f"{root.name}/{number % DIRECTORIES}/{number}" for number in range(count)]
    for path in paths:
        (root.parent / path).parent.mkdir(parents=True, exist_ok=True)
        (root.parent / path).write_bytes(os.urandom(size))
    return paths


def shuffled(paths: list[str], seed: int) -> list[str]:
    return random.Random(seed).sample(paths, len(paths))


def seconds(*command: str | Path, stdin: str = "") -> float:
    began = time.monotonic()
    subprocess.run(command, input=stdin, text=True, stdout=sys.stderr, check=True)
    return time.monotonic() - began


def torchfs_seconds(*arguments: str | Path) -> float:
    return seconds(os.environ["TORCHFS"], "--quiet", *arguments)


def expect_same(source: Path, copy: Path) -> None:
    seconds("diff", "--brief", "--recursive", source, copy)


def read_seconds(root: Path, order: Sequence[str], file_bytes: int, readers: int = 1, *, announce: bool = False) -> float:
    """Processes take turns with the files, like the workers of a data loader. The time includes the announcement."""
    paths, began = [os.fsencode(root / path) for path in order], time.monotonic()
    if announce:
        (root / ".torchfs/schedule").write_text("\n".join([f'{{"workers": {readers}, "batch_size": 1}}', *order]))
    children = [start_reader(paths[first::readers], file_bytes) for first in range(readers)]
    statuses = [os.waitpid(child, 0)[1] for child in children]
    expect(not any(statuses), f"a reader of {root} failed")
    return time.monotonic() - began


def start_reader(paths: list[bytes], file_bytes: int) -> int:
    if child := os.fork():
        return child
    try:
        buffers = [bytearray(1 << 20)]
        for path in paths:
            file, total = os.open(path, os.O_RDONLY), 0
            while count := os.readv(file, buffers):
                total += count
            os.close(file)
            expect(total == file_bytes, f"{path!r} has {total} bytes instead of {file_bytes}")
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def loopback_bytes() -> int:
    """All packets with their headers, in both directions."""
    lines = (line.partition(":") for line in Path("/proc/net/dev").read_text().splitlines())
    return next(int(counts.split()[0]) for device, _, counts in lines if device.strip() == "lo")


def cpu_seconds(pid: int) -> float:
    """User and system time of a process."""
    return sum(map(int, stat_fields(pid)[11:13])) / os.sysconf("SC_CLK_TCK")


def new_page_bytes(pid: int) -> int:
    """The minor faults of a process, times the size of a page."""
    return int(stat_fields(pid)[7]) * os.sysconf("SC_PAGE_SIZE")


def stat_fields(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def print_head(*titles: str) -> None:
    print_row(*titles)
    print("|" + "---|" * len(titles))


def print_row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def ratio(rate: float, baseline: float) -> str:
    return f"{rate / baseline:.2f}"
