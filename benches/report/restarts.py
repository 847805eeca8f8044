"""What the journal costs a mount, and how long programs pause when its server is killed."""

from __future__ import annotations

import os
import signal
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import DEADLINE_SECONDS
from options import parse_flags
from runs import median, with_spread
from scale import FILE_BYTES, add_files
from work import keep_cores_awake, print_head, print_row, scaled, seconds, start_cluster

FILES = scaled(1_000_000)
# Short turns, because the speed of a machine changes within seconds.
TURNS, TURN_SECONDS = max(scaled(30), 3), 0.04
# Each has new mounts, because two processes of one program also differ in speed.
ROUNDS = max(scaled(5), 1)
KILLS = 3
NUMBERS = count()


def open_file(top: Path) -> None:
    os.close(os.open(top / "read", os.O_RDONLY))


def write_file(top: Path) -> None:
    (top / f"queued/{next(NUMBERS)}").write_bytes(bytes(12_000))


def rate(work: Callable[[], object]) -> float:
    began, calls = time.monotonic(), 0
    while time.monotonic() - began < TURN_SECONDS:
        work()
        calls += 1
    return calls / (time.monotonic() - began)


def compare(tops: list[Path], works: Sequence[Callable[[], object]]) -> tuple[float, ...]:
    """The rates with and without the journal, their ratio, and the ratio of the two mounts without one."""
    turns = []
    for turn in range(TURNS):
        rates = [0.0] * len(tops)
        for side in ((turn + step) % len(tops) for step in range(len(tops))):
            rates[side] = rate(works[side])
            # What one mount has queued must not slow the next.
            seconds("sync", tops[side])
        turns.append((rates[0], rates[1], rates[0] / rates[1], rates[2] / rates[1]))
    return tuple(map(statistics.median, zip(*turns)))


def costs_of_new_mounts(cluster: Any, number: int) -> dict[str, tuple[float, ...]]:
    options = [["-o", f"restarts={restarts}"] for restarts in (5, 0, 0)]
    mounts = [cluster.mount(f"cost-{number}-{side}", own) for side, own in enumerate(options)]
    tops = [mount.point / mount.point.name for mount in mounts]
    for top in tops:
        (top / "queued").mkdir(parents=True)
        (top / "read").write_bytes(bytes(FILE_BYTES))
        cluster.torchfs("policy", "set", f"/{top.name}/queued", "--write-back")
    costs = {"open and close": compare(tops, [partial(open_file, top) for top in tops])}
    costs["write a file of 12 KB, with write-back"] = compare(tops, [partial(write_file, top) for top in tops])
    logs = [os.open(top / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND) for top in tops]
    costs["append 80 bytes"] = compare(tops, [partial(os.write, log, bytes(80)) for log in logs])
    for log, mount in zip(logs, mounts):
        os.close(log)
        mount.stop()
        cluster.mounts.remove(mount)
    return costs


def measure_costs(cluster: Any) -> None:
    rounds = [costs_of_new_mounts(cluster, number) for number in range(ROUNDS)]
    print_head("calls/s", "with the journal", "`restarts=0`", "ratio", "ratio of two with `restarts=0`")
    for work in rounds[0]:
        with_journal, without, ratios, noise = zip(*(costs[work] for costs in rounds))
        print_row(work, median(with_journal), median(without), with_spread(ratios), with_spread(noise))
    sys.stdout.flush()


def pause_seconds(mount: Any, file: Path) -> float:
    server = mount.server_pid
    # The keeper gives up on servers that serve for less than a second.
    time.sleep(1.5)
    began = time.monotonic()
    os.kill(server, signal.SIGKILL)
    while mount.server_pid == server:
        pass
    expect(len(file.read_bytes()) == FILE_BYTES, f"{file} has another size")
    return time.monotonic() - began


def measure_pauses(cluster: Any, files: int) -> None:
    add_files(cluster, range(files))
    mount = cluster.mount("pause")
    file = next(path for path in (mount.point / "files").rglob("*.JPEG"))
    print()
    print_head("inodes in the kernel, and files in the cache", "pause, s")
    print_row("a few", with_spread([pause_seconds(mount, file) for _ in range(KILLS)]))
    cluster.torchfs("warm", mount.point / "files", deadline=DEADLINE_SECONDS)
    seconds("du", "-s", mount.point / "files")
    print_row(f"{files:,}", with_spread([pause_seconds(mount, file) for _ in range(KILLS)]))


def main() -> None:
    flags, cluster = parse_flags(), start_cluster()
    keep_cores_awake()
    measure_costs(cluster)
    measure_pauses(cluster, max(flags.files or [FILES]))
    cluster.close()


if __name__ == "__main__":
    main()
