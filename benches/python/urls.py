"""Measures datasets and fsspec by URL, each beside its baseline. Prints Markdown. Started by run.sh."""

import argparse
import json
import multiprocessing
import os
import random
import shutil
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any

import torch
from cluster import Cluster  # type: ignore[import-not-found,unused-ignore]
from harness import Failed, end_with_all, expect, run  # type: ignore[import-not-found,unused-ignore]
from torch.utils.data import DataLoader, Subset

import torchfs
from torchfs import announce
from torchfs.filesystem import TorchFileSystem

WORKERS, BATCH = 2, 64
LARGE_FILE_BYTES, SMALL_FILE_BYTES, RECORD_BYTES = 110_000, 12_000, 8192
RECORD_FILES = 4
FILES_PER_DIRECTORY = 1000
MTU = 9000
DEADLINE_SECONDS = 600


@dataclass(frozen=True)
class Sizes:
    large_files: int
    small_files: int
    records: int
    written_files: int
    rounds: int


FULL, TINY = Sizes(5000, 16_000, 32_768, 10_000, 3), Sizes(200, 400, 1024, 100, 1)


@dataclass(frozen=True)
class Epoch:
    """One epoch. The processor time is that of the loader, its workers, and the agent or mount."""

    samples_per_second: float
    processor_us_per_sample: float
    wire_bytes_per_byte: float


class Bench:
    def __init__(self, cluster: Cluster, memory: Path, sizes: Sizes) -> None:
        self.cluster, self.memory, self.sizes = cluster, memory, sizes
        self.numbers = count()
        self.rows: list[str] = []

    def files(self, size: int, files: int) -> None:
        name = f"files-{size}"
        self.store(make_files(self.memory / name, size, files))
        agent: list[Epoch] = []
        mount: list[Epoch] = []
        get = []
        for _ in range(self.sizes.rounds):
            for found, front_end in ((agent, self.agent), (mount, self.mount)):
                with front_end(size * files // 4) as (root, pid):
                    found.append(in_child(partial(epoch, partial(torchfs.file_dataset, f"{root}/{name}"), size, pid)))
            get.append(files / seconds_of(self.cluster.torchfs, "get", "-r", f"/{name}", self.memory / name))
            shutil.rmtree(self.memory / name)
        what = f"epoch of {files:,} files of {size // 1000} KB"
        rate, baseline = (median(each.samples_per_second for each in epochs) for epochs in (agent, mount))
        self.row(f"{what}, files/s", rate, "read-only mount", baseline)
        self.row(f"{what}, files/s", rate, "`get -r`", median(get))
        time_used, baseline = (median(each.processor_us_per_sample for each in epochs) for epochs in (agent, mount))
        self.row(f"{what}, CPU µs/file", time_used, "read-only mount", baseline)

    def records(self) -> None:
        total = self.sizes.records * RECORD_BYTES
        self.store(make_files(self.memory / "records", total // RECORD_FILES, RECORD_FILES))

        def dataset(root: str) -> Any:
            whole = torchfs.record_dataset(torchfs.token_records(f"{root}/records", RECORD_BYTES, "uint8"))
            return Subset(whole, random.Random(1).sample(range(len(whole)), len(whole) // 4))

        with self.agent(total // 4) as (root, pid):
            agent = in_child(partial(epoch, partial(dataset, root), RECORD_BYTES, pid))
        with self.mount(total // 4) as (root, pid):
            mount = in_child(partial(epoch, partial(dataset, root), RECORD_BYTES, pid, announced=False))
        what = f"{self.sizes.records // 4:,} shuffled records of 8 KiB from {total >> 20} MiB"
        self.row(f"{what}, records/s", agent.samples_per_second, "read-only mount", mount.samples_per_second)
        self.row(f"{what}, bytes on the wire per byte", agent.wire_bytes_per_byte, "read-only mount", mount.wire_bytes_per_byte)

    def writes(self) -> None:
        files = self.sizes.written_files
        source = make_files(self.memory / "written", SMALL_FILE_BYTES, files)
        content = {path: (source / path).read_bytes() for path in torchfs.listing(source)}
        with self.agent(files * SMALL_FILE_BYTES // 4):
            remote = TorchFileSystem(skip_instance_cache=True)
            ways: dict[str, Callable[[str], Any]] = {
                "put -r": lambda target: self.cluster.torchfs("put", "-r", source, target),
                "pipe": lambda target: remote.pipe({f"{target}/{path}": data for path, data in content.items()}),
                "put": lambda target: remote.put(str(source), target, recursive=True),
            }
            rates: dict[str, list[float]] = {way: [] for way in ways}
            for _ in range(self.sizes.rounds):
                for way, write in ways.items():
                    target = f"/written-{next(self.numbers)}"
                    rates[way].append(files / seconds_of(write, target))
                    expect(torchfs.listing(f"torchfs://{target}") == list(content), f"{way} did not write all files")
        for way in ("pipe", "put"):
            what = f"{files:,} files of {SMALL_FILE_BYTES // 1000} KB written by one `{way}` of fsspec, files/s"
            self.row(what, median(rates[way]), "`put -r`", median(rates["put -r"]))

    def store(self, directory: Path) -> None:
        self.cluster.torchfs("put", "-r", directory, "/", deadline=DEADLINE_SECONDS)
        shutil.rmtree(directory)

    @contextmanager
    def agent(self, cache_bytes: int) -> Iterator[tuple[str, int]]:
        """A new agent with an empty cache. Yields its root and its process id."""
        cache = self.cluster.directory / f"agent-{next(self.numbers)}.cache"
        started = self.cluster.torchfs("agent", "start", "--json", "--cache-dir", cache, "--cache-size", cache_bytes)
        try:
            yield "torchfs://", json.loads(started)["pid"]
        finally:
            self.cluster.torchfs("agent", "stop")

    @contextmanager
    def mount(self, cache_bytes: int) -> Iterator[tuple[str, int]]:
        """Like `agent`, for a read-only mount."""
        mount = self.cluster.mount(f"mount-{next(self.numbers)}", ["--cache-size", cache_bytes, "-o", "ro"])
        yield str(mount.point), mount.server_pid
        mount.stop()
        self.cluster.mounts.remove(mount)

    def row(self, measure: str, value: float, baseline_name: str, baseline: float) -> None:
        first, second = (f"{each:,.0f}" if each >= 10 else f"{each:.2f}" for each in (value, baseline))
        self.rows.append(f"| {measure} | {first} | {baseline_name} | {second} | {value / baseline:.2f} |")
        print(self.rows[-1], file=sys.stderr, flush=True)


def epoch(make_dataset: Callable[[], Any], sample_bytes: int, server: int, *, announced: bool = True) -> Epoch:
    """Reads a shuffled epoch. Listing is not measured; announcing and starting the workers are."""
    warnings.filterwarnings("error", "torchfs:")
    # After a large block was freed, glibc keeps the memory of a batch. Reads by URL cause that, so the mount gets it too.
    bytes(31 << 20)
    dataset = make_dataset()
    # Without a generator of its own, no second epoch is predicted and prefetched.
    torch.manual_seed(1)
    loader = DataLoader(dataset, BATCH, shuffle=True, num_workers=WORKERS, collate_fn=lambda batch: sum(map(len, batch)))
    used, carried, began = processor_seconds(server), wire_bytes(), time.monotonic()
    read = sum(announce(loader) if announced else loader)
    seconds = time.monotonic() - began
    used, carried = processor_seconds(server) - used, wire_bytes() - carried
    expect(read == len(dataset) * sample_bytes, f"{read} bytes were read of {len(dataset) * sample_bytes}")
    return Epoch(len(dataset) / seconds, used * 1e6 / len(dataset), carried / read)


def in_child(work: Callable[[], Epoch]) -> Epoch:
    """A forked process has its own processor time, and need not import PyTorch again."""
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    child = context.Process(target=lambda: sender.send(work()))
    child.start()
    sender.close()
    try:
        expect(receiver.poll(DEADLINE_SECONDS), f"an epoch is not done after {DEADLINE_SECONDS} s")
        return receiver.recv()
    except EOFError:
        raise Failed("the reader of an epoch failed") from None
    finally:
        child.kill()
        child.join()


def processor_seconds(server: int) -> float:
    """User and system time of this process, its ended children, and the process `server`."""
    fields = Path(f"/proc/{server}/stat").read_text().rpartition(")")[2].split()
    return sum(os.times()[:4]) + (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def wire_bytes() -> int:
    """All packets of the namespace with their headers, in both directions, also those between the nodes."""
    lines = (line.split(":") for line in Path("/proc/net/dev").read_text().splitlines())
    return next(int(line[1].split()[0]) for line in lines if line[0].strip() == "lo")


def seconds_of(work: Callable[..., Any], *arguments: Any) -> float:
    began = time.monotonic()
    work(*arguments)
    return time.monotonic() - began


def make_files(directory: Path, size: int, files: int) -> Path:
    yesterday = time.time() - 86_400
    for number in range(files):
        path = directory / f"{number // FILES_PER_DIRECTORY:03}" / f"{number:07}.bin"
        if number % FILES_PER_DIRECTORY == 0:
            path.parent.mkdir(parents=True)
        path.write_bytes(os.urandom(size))
        # Like training data, which is completely written.
        os.utime(path, (yesterday, yesterday))
    return directory


def main() -> None:
    parser = argparse.ArgumentParser(prog="run.sh", description="TORCHFS names the program, by default the release build.")
    parser.add_argument("--tiny", action="store_true", help="a trial with few files, whose figures mean nothing")
    parser.add_argument("--only", choices=["110KB", "12KB", "records", "writes"], help="one part")
    options = parser.parse_args()
    sizes, binary = TINY if options.tiny else FULL, Path(os.environ["TORCHFS"]).resolve()
    if not binary.exists():
        parser.error(f"{binary} is missing: cargo build --release, or set TORCHFS")
    if "UP" in json.loads(run("ip", "-json", "link", "show", "lo"))[0]["flags"]:
        parser.error("this is not a new network namespace: start run.sh")
    run("ip", "link", "set", "lo", "up", "mtu", MTU)
    end_with_all()
    with tempfile.TemporaryDirectory(prefix="urls-", dir="/dev/shm") as memory:
        os.environ.update(TORCHFS_BIN=str(binary), TORCHFS_AGENT_DIR=f"{memory}/agent", TORCHFS_AGENT_IDLE="60s")
        cluster = Cluster(binary)
        os.environ.update(cluster.environment)
        bench = Bench(cluster, Path(memory), sizes)
        parts: dict[str, Callable[[], None]] = {
            "110KB": partial(bench.files, LARGE_FILE_BYTES, sizes.large_files),
            "12KB": partial(bench.files, SMALL_FILE_BYTES, sizes.small_files),
            "records": bench.records,
            "writes": bench.writes,
        }
        try:
            cluster.wait_until_whole()
            for name in [options.only] if options.only else parts:
                parts[name]()
            cluster.close()
        except Failed as reason:
            sys.exit(f"python: {reason}")
        finally:
            cluster.end(keep_logs=False)
    print(
        f"Each epoch is shuffled and begins with an empty cache that can hold a quarter of the data. {WORKERS} workers of a "
        f"DataLoader only read, in batches of {BATCH}. All orders are announced, except that of records on the mount, which "
        "takes none. An epoch excludes the listing; `get -r` includes it, and writes to memory. CPU time is that of the "
        f"loader and the agent or mount together. The wire is loopback with an MTU of {MTU}, with all headers. "
        f"Figures for files are medians of {sizes.rounds} alternating runs.\n"
    )
    print("| measure | by URL | baseline | its value | ratio |\n|---|--:|---|--:|--:|", *bench.rows, sep="\n")


if __name__ == "__main__":
    main()
