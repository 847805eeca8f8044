"""What one agent or mount delivers on a machine with many cores, which slow_cores.c emulates."""

from __future__ import annotations

import argparse
import contextlib
import importlib
import json
import multiprocessing
import os
import signal
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from harness import expect, run, wait_until  # type: ignore[import-not-found,unused-ignore]
from jobs import VERSIONS, FrontEnd, Version, in_job
from options import MIB, parse_flags
from runs import Figures, alternate, column, median, ratios, with_spread
from work import (
    GB,
    IS_TINY,
    MEMORY,
    cpu_seconds,
    loopback_bytes,
    new_page_bytes,
    print_head,
    print_row,
    start_cluster,
    stat_fields,
)

HERE = Path(__file__).resolve().parent
CORES = 96
# The daemon's settings on such a machine. glibc allows eight arenas per core.
MACHINE = {"EMULATED_CORES": CORES, "MALLOC_ARENA_MAX": 8 * CORES, "TORCHFS_MEMORY": "256G", "TORCHFS_CACHE_SIZE": "1GiB"}
# Each file repeats this block.
BLOCK = os.urandom(4 * MIB)
FILE_BYTES_MAX = 128 * MIB
# All ranks together transfer so much in a pass.
PASS_BYTES = (32 if IS_TINY else 512) * MIB
WARM_UP_PASSES = 2


def load(_root: str, file_bytes: int, paths: list[str]) -> None:
    """The call below `dcp.load` and safetensors."""
    from torchfs._client import agent, handles

    for path in paths:
        buffer = bytearray(len(BLOCK))
        buffers = [memoryview(buffer)] * (file_bytes // len(BLOCK))
        handles.OpenFile(agent.agent_for(None), f"/{path}").read_spans([handles.Span(0, file_bytes, buffers.copy)])
        expect(buffer == BLOCK, f"{path} ends with other bytes")


def read_shards(root: str, file_bytes: int, paths: list[str]) -> None:
    Path(root, ".torchfs/schedule").write_text("\n".join([json.dumps({"name": paths[0]}), *paths]))
    for path in paths:
        buffer = bytearray(MIB)
        with open(f"{root}/{path}", "rb", buffering=0) as file:
            total = sum(iter(partial(file.readinto, buffer), 0))
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        expect(total == file_bytes and BLOCK.endswith(buffer), f"{path} ends with other bytes")


@dataclass(frozen=True)
class Workload:
    title: str
    transfer: Callable[[str, int, list[str]], None]
    ranks: int
    # A higher rate needs a larger one, or the real cores become the limit.
    slowdown: int
    nodes: int = 6

    @property
    def file_bytes(self) -> int:
        return min(FILE_BYTES_MAX, PASS_BYTES // self.ranks)


WORKLOADS = {
    "shards": Workload("announced shards, 8 ranks", read_shards, ranks=8, slowdown=50),
    "shards-stream": Workload("announced shards, one stream", read_shards, ranks=1, slowdown=25),
    "load-18": Workload("load, 8 ranks, 18 nodes", load, ranks=8, slowdown=100, nodes=18),
}


class Emulator:
    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="emulator-"))
        shared = ["-shared", "-fPIC", "-ftls-model=initial-exec"]
        run("cc", "-O2", *shared, "-o", self.directory / "slow_cores.so", HERE / "slow_cores.c", "-ldl")
        run("cc", "-O2", "-pthread", "-o", self.directory / "control", HERE / "slow_cores_control.c")

    def wrapper(self, slowdown: int) -> list[str]:
        variables = {**MACHINE, "SLOWDOWN": slowdown, "LD_PRELOAD": self.directory / "slow_cores.so"}
        return ["env", *(f"{name}={value}" for name, value in variables.items())]

    def control_speedup(self, slowdown: int) -> float:
        return float(run(*self.wrapper(slowdown), self.directory / "control"))


def start_daemon(cluster: Any, workload: Workload, version: Version, wrapper: list[str]) -> FrontEnd:
    if workload.transfer is read_shards:
        mount = cluster.mount("mount", ["-o", "ro,restarts=0"], wrapper)
        return FrontEnd(str(mount.point), mount.server_pid, version)
    environment = {**cluster.environment, "TORCHFS_BIN": version.program, "TORCHFS_AGENT_DIR": str(MEMORY)}
    environment["TORCHFS_CACHE_DIR"] = str(cluster.directory / "cache")
    started = json.loads(run(*wrapper, version.program, "agent", "start", "--json", env=environment))
    return FrontEnd("torchfs://", started["pid"], version, environment)


def store_copies(cluster: Any, paths: list[str], file_bytes: int) -> None:
    """Copies share their stored bytes, so the nodes serve them from memory."""
    (MEMORY / "source").write_bytes(BLOCK * (file_bytes // len(BLOCK)))
    cluster.torchfs("put", MEMORY / "source", "/source")
    for path in paths:
        cluster.torchfs("cp", "/source", f"/{path}")


def counters(pid: int) -> Figures:
    # User, nice, system, idle, iowait, irq, softirq and steal, of the whole machine.
    ticks = [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]
    return {
        "seconds": time.monotonic(),
        "cpu_seconds": cpu_seconds(pid),
        "new_page_bytes": new_page_bytes(pid),
        "wire_bytes": loopback_bytes(),
        "ticks": sum(ticks),
        "idle_ticks": sum(ticks[3:5]),
    }


def run_passes(workload: Workload, daemon: FrontEnd, passes: list[list[str]]) -> Iterator[Figures]:
    """Yields how much the counters grow in each pass. The daemon is slow in the last one."""
    assert daemon.pid
    importlib.import_module("torchfs.filesystem")
    transfer = partial(workload.transfer, daemon.root, workload.file_bytes)
    with ProcessPoolExecutor(workload.ranks, multiprocessing.get_context("fork")) as ranks:
        for paths in passes:
            if paths is passes[-1]:
                os.kill(daemon.pid, signal.SIGURG)
            before = counters(daemon.pid)
            list(ranks.map(transfer, [paths[rank :: workload.ranks] for rank in range(workload.ranks)]))
            yield {name: value - before[name] for name, value in counters(daemon.pid).items()}


def measure(emulator: Emulator, workload: Workload, version: Version, flags: argparse.Namespace) -> Figures:
    slowdown = flags.slowdown or workload.slowdown
    emulated_bytes = PASS_BYTES * flags.longer
    sizes = [PASS_BYTES] * (WARM_UP_PASSES + 1) + [emulated_bytes]
    passes = [[f"{number}-{file}" for file in range(size // workload.file_bytes)] for number, size in enumerate(sizes)]

    with contextlib.ExitStack() as undo:
        cluster = start_cluster(version.program, is_encrypted=True, stores=workload.nodes, meta_count=1)
        undo.callback(cluster.end, keep_logs=False)
        store_copies(cluster, [path for paths in passes for path in paths], workload.file_bytes)
        daemon = start_daemon(cluster, workload, version, emulator.wrapper(slowdown))
        assert daemon.pid
        undo.callback(kill_and_wait, daemon.pid)
        *_, counted, emulated = in_job(daemon, lambda: list(run_passes(workload, daemon, passes)))

    expect(emulated["wire_bytes"] >= emulated_bytes, "a cache has served a part of the emulated pass")
    return {
        "gb_per_second": emulated_bytes / GB / emulated["seconds"] * slowdown,
        "cores": emulated["cpu_seconds"] / emulated["seconds"] * slowdown,
        "host_busy": 1 - emulated["idle_ticks"] / emulated["ticks"],
        "wire_per_byte": emulated["wire_bytes"] / emulated_bytes,
        "cpu_seconds_per_gb": counted["cpu_seconds"] * GB / PASS_BYTES,
        "new_pages_per_byte": counted["new_page_bytes"] / PASS_BYTES,
    }


def kill_and_wait(pid: int) -> None:
    """A slow daemon would take long to stop by itself."""

    def has_ended() -> bool:
        try:
            return stat_fields(pid)[0] == "Z"
        except (FileNotFoundError, ProcessLookupError):
            return True

    os.kill(pid, signal.SIGKILL)
    wait_until("the daemon has ended", has_ended)


def main() -> None:
    flags = parse_flags(default_runs=1)
    emulator = Emulator()
    speedup = emulator.control_speedup(flags.slowdown or WORKLOADS["shards"].slowdown)
    print(f"Runs of each: {flags.runs}. The emulated pass has {PASS_BYTES * flags.longer // MIB:,} MiB.", end=" ")
    print(f"The control reaches a speedup of {speedup:.1f}, of an ideal 8.\n")
    compared = ["version", "emulated rate, of the baseline"] if "baseline" in VERSIONS else []
    print_head("work", "emulated: GB/s", "cores", "host busy", "counted: CPU, s/GB", "new pages per byte", *compared)
    for row in flags.rows or WORKLOADS:
        workload = WORKLOADS[row]
        systems = {name: partial(measure, emulator, workload, version, flags) for name, version in VERSIONS.items()}
        results = alternate(flags, workload.title, systems)
        for name, runs in results.items():
            comparison = [name, with_spread(ratios(runs, results["baseline"], "gb_per_second"))] if compared else []
            print_row(
                workload.title,
                with_spread(column(runs, "gb_per_second")),
                *(median(column(runs, figure)) for figure in ("cores", "host_busy", "cpu_seconds_per_gb")),
                f"{statistics.median(column(runs, 'new_pages_per_byte')):.2f}",
                *comparison,
            )


if __name__ == "__main__":
    main()
