"""Measures epochs, checkpoints and the start of a storage node, with and without the limits of a hard disk. Started by run.sh."""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import os
import random
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from multiprocessing.pool import Pool
from pathlib import Path
from typing import Any

import torch
from cluster import Cluster
from harness import REPOSITORY, Failed, end_with_all, expect, run, wait_until
from loop_disk import BLKIO, HARD_DISK, UNLIMITED, LoopDisk, store_on_loop_disk
from torch.utils.data import DataLoader, Subset

import torchfs
from torchfs.filesystem import TorchFileSystem

MB = 1_000_000
DEADLINE_SECONDS = 300
# The number of samples of each size.
DATASETS = {110_000: 6000, 12_000: 16_000}
# A small part of each dataset, so that few of its runs are adjacent.
WINDOW = "64MiB"
CHECKPOINT_BYTES = 400 * MB
CHECKPOINT_URL = "torchfs:///checkpoint"
STRIPES_PER_DIRECTORY = 4096
# Far above the stripes that the cluster has allocated, so the node does not collect these shards as garbage.
FIRST_GENERATED_STRIPE = 1 << 60
LAST_STRIPE = 1 << 61


def main() -> None:
    parser = argparse.ArgumentParser(prog="run.sh", description="Prints one table for each case.")
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"one or more of: {', '.join(CASES)} (default: all)")
    parser.add_argument("--binary", type=Path, default=REPOSITORY / "target/release/torchfs", help="the torchfs to run")
    parser.add_argument("--shards", type=int, default=1_000_000, metavar="N", help="shards of `start` (default: a million)")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"unknown: {', '.join(unknown)}")
    if not options.binary.exists():
        parser.error(f"{options.binary} is missing: cargo build --release, or --binary")
    if not BLKIO.exists():
        parser.error(f"{BLKIO} is missing: the limits need cgroup v1")

    end_with_all()
    for name in options.cases or CASES:
        try:
            CASES[name](options)
        except Failed as why:
            sys.exit(f"{name}: {why}")


@contextlib.contextmanager
def started(binary: Path, stores: int, inodes: int) -> Iterator[tuple[Any, list[LoopDisk]]]:
    cluster = Cluster(binary.resolve(), stores=0, meta_count=1)
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.end, keep_logs=False)
        disks = [stack.enter_context(store_on_loop_disk(cluster, inodes)) for _ in range(stores)]
        cluster.wait_until_whole()
        yield cluster, disks
        cluster.close()


def forked(processes: int | None, environment: dict[str, str]) -> Pool:
    def prepare() -> None:
        # The pool ends its processes with this signal, and a handler in Python can miss it.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.environ.update(environment)

    return multiprocessing.get_context("fork").Pool(processes, prepare)


def print_head(*titles: str) -> None:
    print()
    print_row(*titles)
    print("|---" * len(titles) + "|")


def print_row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


# --- Epochs and checkpoints


def rates(options: argparse.Namespace) -> None:
    jobs: dict[str, Callable[[], tuple[int, float]]] = {}
    for size in DATASETS:
        jobs[f"full shuffle, {size // 1000} KB"] = partial(full_shuffle, size)
        jobs[f"window, {size // 1000} KB"] = partial(window_shuffle, size)
    jobs.update({"`torch.save`": save, "`torch.load`": load})

    with started(options.binary, stores=6, inodes=10_000) as (cluster, disks):
        for size, files in DATASETS.items():
            store_dataset(cluster, size, files)
        print_head("work", "disks", "MB/s", "operations/s of a disk", "KB each", "requests/s of its device", "hedged reads")
        for name, job in jobs.items():
            for label, limits in (("unlimited", UNLIMITED), ("limited", HARD_DISK)):
                for disk in disks:
                    disk.evict_content()
                    disk.limit(limits)
                print_row(name, label, *measure(cluster, disks, job))


def store_dataset(cluster: Any, size: int, files: int) -> None:
    noise = random.Random(1).randbytes(size + files)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        for number in range(files):
            Path(memory, f"{number:06}").write_bytes(noise[number : number + size])
        cluster.torchfs("put", "-r", memory, f"/{size}")


def measure(cluster: Any, disks: list[LoopDisk], job: Callable[[], tuple[int, float]]) -> list[str]:
    """Runs a job in a new process, with a new agent and an empty cache."""

    def counters() -> list[int]:
        operations = sum(disk.counted("io_serviced") for disk in disks)
        moved_bytes = sum(disk.counted("io_service_bytes") for disk in disks)
        return [operations, moved_bytes, sum(disk.device_requests() for disk in disks)]

    before = counters()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        cluster.environment.update(TORCHFS_BIN=str(cluster.binary), TORCHFS_CACHE_DIR=f"{memory}/cache", TORCHFS_AGENT_DIR=memory)
        try:
            with forked(1, cluster.environment) as pool:
                used_bytes, seconds = pool.apply_async(job).get(DEADLINE_SECONDS)
                traffic = pool.apply_async(torchfs.stats, ["torchfs:///"]).get(DEADLINE_SECONDS)["traffic"]
        finally:
            cluster.torchfs("agent", "stop", "--quiet")
    operations, moved_bytes, requests = (now - then for now, then in zip(counters(), before))
    expect(moved_bytes >= used_bytes, f"a cache has hidden the disks: they moved {moved_bytes} of {used_bytes} bytes")
    expect(cluster.is_whole(), "a node is down")

    disk_seconds = len(disks) * seconds
    figures = [used_bytes / MB / seconds, operations / disk_seconds, moved_bytes / operations / 1000, requests / disk_seconds]
    return [f"{figure:,.0f}" for figure in (*figures, traffic["spare_requests"])]


def full_shuffle(size: int) -> tuple[int, float]:
    """Reads 3,000 files that are not adjacent. In a small dataset, the agent would fetch neighbours together."""
    dataset = torchfs.file_dataset(f"torchfs:///{size}")
    apart = Subset(dataset, range(0, len(dataset), len(dataset) // 3000))
    return epoch(apart, torchfs.ResumableSampler(apart, seed=1), size)


def window_shuffle(size: int) -> tuple[int, float]:
    dataset = torchfs.file_dataset(f"torchfs:///{size}")
    return epoch(dataset, torchfs.ResumableSampler(dataset, seed=1, window=WINDOW), size)


def epoch(dataset: Any, sampler: Any, size: int) -> tuple[int, float]:
    begin = time.monotonic()
    loader = torchfs.announce(DataLoader(dataset, sampler=sampler, batch_size=32, collate_fn=len))
    return sum(loader) * size, time.monotonic() - begin


def save() -> tuple[int, float]:
    weights = [torch.randint(1 << 62, (CHECKPOINT_BYTES // 8 // 20,)) for _ in range(20)]
    files = TorchFileSystem()
    # This starts the agent.
    files.exists(CHECKPOINT_URL)
    begin = time.monotonic()
    with files.open(CHECKPOINT_URL, "wb") as file:
        torch.save(weights, file)
    return CHECKPOINT_BYTES, time.monotonic() - begin


def load() -> tuple[int, float]:
    with TorchFileSystem().open(CHECKPOINT_URL, "rb") as file:
        begin = time.monotonic()
        weights = torch.load(file)
        return sum(each.nbytes for each in weights), time.monotonic() - begin


# --- The start of a node


def start(options: argparse.Namespace) -> None:
    with started(options.binary, stores=1, inodes=options.shards + 100_000) as (cluster, [disk]):
        node = cluster.stores[0]
        content = random.Random(1).randbytes(MB).hex()
        (cluster.directory / "file").write_text(content)
        cluster.add_store()
        cluster.wait_until_whole()
        cluster.torchfs("policy", "set", "/", "--ec", "1+1")
        cluster.torchfs("put", cluster.directory / "file", "/")
        # Now only the measured node can serve the file.
        cluster.stores.pop().end()
        stop(node, signal.SIGTERM)
        generate_shards(disk.point, options.shards)

        print_head("start", "disk", "first read, s", "operations until then", "count complete, s", "operations until then")
        print_row("without saved usage", "unlimited", *restart(cluster, disk, content, UNLIMITED))
        for label, limits in (("limited", HARD_DISK), ("unlimited", UNLIMITED)):
            for name, how in (("after a clean stop", signal.SIGTERM), ("after SIGKILL", signal.SIGKILL)):
                stop(node, how)
                print_row(name, label, *restart(cluster, disk, content, limits))


def stop(node: Any, how: signal.Signals) -> None:
    node.process.send_signal(how)
    code = node.process.wait(DEADLINE_SECONDS)
    expect(code == (-how if how == signal.SIGKILL else 0), f"the node ended with {code} after {how.name}")


def group_directory(root: Path, stripe: int) -> Path:
    """See docs/internals/on-disk-format.md."""
    return root / f"{stripe // STRIPES_PER_DIRECTORY:013x}"


def generate_shards(point: Path, shards: int) -> None:
    stripes = range(FIRST_GENERATED_STRIPE, FIRST_GENERATED_STRIPE + shards)
    groups = [stripes[first : first + STRIPES_PER_DIRECTORY] for first in range(0, shards, STRIPES_PER_DIRECTORY)]
    with forked(os.cpu_count(), {}) as pool:
        pool.map_async(partial(generate_group, point / "data"), groups).get(DEADLINE_SECONDS)


def generate_group(root: Path, stripes: range) -> None:
    """Makes sparse files with the name and length of a small shard. The count looks at nothing else."""
    directory = group_directory(root, stripes[0])
    directory.mkdir()
    descriptor = os.open(directory, os.O_DIRECTORY)
    for stripe in stripes:
        file = os.open(f"{stripe:016x}-00", os.O_CREAT | os.O_WRONLY, 0o600, dir_fd=descriptor)
        os.ftruncate(file, 4096)
        os.close(file)
    os.close(descriptor)


def restart(cluster: Any, disk: LoopDisk, content: str, limits: dict[str, int]) -> list[str]:
    # The count ends by deleting this page table, which has no shard and the highest name.
    orphan = group_directory(disk.point / "pages", LAST_STRIPE) / f"{LAST_STRIPE:016x}-00.pages"
    orphan.parent.mkdir(exist_ok=True)
    orphan.touch()
    disk.remount()
    disk.limit(limits)
    before = disk.counted("io_serviced")
    with disk.joined():
        begin = time.monotonic()
        cluster.stores[0].start()

    def progress() -> list[str]:
        return [f"{time.monotonic() - begin:.1f}", f"{disk.counted('io_serviced') - before:,}"]

    # A client that came earlier would add its backoff.
    wait_until("the node listens", partial(is_listening, (cluster.address, 7201)), DEADLINE_SECONDS)
    wait_until("the node serves the file", partial(serves, cluster, content), DEADLINE_SECONDS)
    served = progress()
    if limits == HARD_DISK:
        # The count would take minutes.
        return [*served, "", ""]
    wait_until("the shards are counted", lambda: not orphan.exists(), DEADLINE_SECONDS)
    return served + progress()


def is_listening(address: tuple[str, int]) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0


def serves(cluster: Any, content: str) -> bool:
    # The exit code 6 says that the node is unavailable.
    return run(cluster.binary, "cat", "/file", codes=(0, 6), env=cluster.environment) == content


CASES = {"rates": rates, "start": start}

if __name__ == "__main__":
    main()
