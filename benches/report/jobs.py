"""Training jobs that only read, and their agents and mounts.

A job is a fork, so PyTorch is imported once. Only jobs import the package `torchfs`, so each can have another version.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import multiprocessing
import os
import signal
import statistics
import sys
import tempfile
import time
import warnings
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from harness import REPOSITORY, Failed, expect, run  # type: ignore[import-not-found,unused-ignore]
from options import SAMPLES_MIN
from runs import Figures
from torch.utils.data import DataLoader
from work import MB, MEMORY, drop_page_cache, make_files

DEADLINE_SECONDS = 1800
WORKERS, BATCH = 2, 64
# A batch is the list of the marks of its samples.
LOADER_OPTIONS = {"batch_size": BATCH, "num_workers": WORKERS, "persistent_workers": True, "collate_fn": list}
# More than the coalescing distance of an order, as real datasets are.
DATASET_BYTES = 880 * MB

Result = TypeVar("Result")


@dataclass(frozen=True)
class Version:
    """A program, and the directory that contains its Python package."""

    program: str
    package: str


CURRENT = Version(os.environ["TORCHFS"], str(REPOSITORY / "torchfs-py/src"))
BASELINE = Version(os.environ["BASELINE"], os.environ.get("BASELINE_PACKAGE", "")) if os.environ.get("BASELINE") else None
VERSIONS = {"TorchFS": CURRENT, **({"baseline": BASELINE} if BASELINE else {})}


@dataclass(frozen=True)
class FrontEnd:
    """Where a job finds its data: a URL or directory, and the process of the agent or mount if there is one."""

    root: str
    pid: int | None = None
    version: Version = CURRENT
    environment: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Samples:
    """Files of random bytes below `directory / "files"`. `paths` are relative to `directory`, and sorted."""

    directory: Path
    paths: list[str]
    sample_bytes: int
    sum_of_marks: int

    @staticmethod
    def create(sample_bytes: int, flags: argparse.Namespace, multiple_of: int = 1) -> Samples:
        count = flags.samples or max(SAMPLES_MIN, 0 if flags.tiny else DATASET_BYTES // sample_bytes)
        directory = Path(tempfile.mkdtemp(prefix="samples-")) / str(sample_bytes)
        paths = sorted(make_files(directory / "files", count - count % multiple_of, sample_bytes))
        return Samples(directory, paths, sample_bytes, sum(mark((directory / path).read_bytes()) for path in paths))

    @property
    def total_bytes(self) -> int:
        return len(self.paths) * self.sample_bytes

    @property
    def cache_bytes(self) -> int:
        return self.total_bytes // 4

    @property
    def title(self) -> str:
        return f"{len(self.paths):,} samples of {self.sample_bytes / 1000:g} KB"


def mark(content: bytes, _name: object = None) -> int:
    """Identifies a sample by its length and its ends. A checksum of all bytes would cost as much as some loaders do."""
    return len(content) + zlib.crc32(content[-64:], zlib.crc32(content[:64]))


@contextlib.contextmanager
def agent(cluster: Any, cache_bytes: int, version: Version = CURRENT, sockets: Path = MEMORY) -> Iterator[FrontEnd]:
    """A new agent with an empty cache. Agents that run together need their own directories of sockets."""
    with tempfile.TemporaryDirectory(prefix="cache-") as cache:
        environment = {**cluster.environment, "TORCHFS_BIN": version.program, "TORCHFS_AGENT_DIR": str(sockets)}
        environment.update(TORCHFS_CACHE_DIR=cache, TORCHFS_CACHE_SIZE=str(cache_bytes))
        started = json.loads(run(version.program, "agent", "start", "--json", env=environment))
        try:
            yield FrontEnd("torchfs://", started["pid"], version, environment)
        finally:
            run(version.program, "agent", "stop", env=environment)


@contextlib.contextmanager
def mount(cluster: Any, cache_bytes: int, version: Version = CURRENT) -> Iterator[FrontEnd]:
    """A new read-only mount with an empty cache."""
    mounted = cluster.mount(f"mount-{len(cluster.mounts)}", ["-o", "ro", "--cache-size", cache_bytes])
    yield FrontEnd(str(mounted.point), mounted.server_pid, version)
    mounted.stop()


def in_job(front_end: FrontEnd, work: Callable[[], Result], deadline_seconds: float = DEADLINE_SECONDS) -> Result:
    """Returns the result of `work` in a new process, and ends that process with its workers."""

    def job() -> None:
        os.setpgid(0, 0)
        # Only the tables belong on stdout.
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
        os.environ.update(front_end.environment)
        sys.path.insert(0, front_end.version.package)
        if front_end.version == CURRENT:
            # The package only warns if it cannot announce an order.
            warnings.filterwarnings("error", "torchfs:")
        # After a large block was freed, glibc keeps the memory of a batch. Some loaders cause that, so all get it.
        bytes(31 << 20)
        sender.send(work())

    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    child = context.Process(target=job)
    child.start()
    sender.close()
    try:
        expect(receiver.poll(deadline_seconds), f"a job is not done after {deadline_seconds} s")
        return receiver.recv()
    except EOFError:
        raise Failed("a job failed with the error above") from None
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid or 0, signal.SIGKILL)
        child.join()


def shuffled_files(root: str, samples: Samples) -> Any:
    """A loader that shuffles all samples, and announces nothing yet."""
    import torchfs

    return DataLoader(torchfs.file_dataset(f"{root}/{samples.sample_bytes}/files", mark), shuffle=True, **LOADER_OPTIONS)


def announced_files(root: str, samples: Samples) -> Any:
    import torchfs

    return torchfs.announce(shuffled_files(root, samples))


def busy_epoch(loader: Any, expected_sum_of_marks: int, step_seconds: float) -> Figures:
    """An epoch with a step after each batch. Busy is the share of the time in steps, after the first batch."""
    waits = []
    sum_of_marks = 0
    requested = time.monotonic()
    for batch in loader:
        waits.append(time.monotonic() - requested)
        sum_of_marks += sum(batch)
        time.sleep(step_seconds)
        requested = time.monotonic()
    expect(sum_of_marks == expected_sum_of_marks, "the epoch did not have each sample exactly once")

    first, *later = waits
    busy = step_seconds / (step_seconds + statistics.mean(later))
    return {"busy_percent": 100 * busy, "first_batch_seconds": first, "longest_wait_seconds": max(later)}


def two_epochs(loader: Any, samples: Samples, front_end: FrontEnd, counters: Callable[[], Figures]) -> list[Figures]:
    """Returns for each epoch its `seconds`, and how much each counter has grown."""
    epochs = []
    for number in range(2):
        if hasattr(loader.sampler, "set_epoch"):
            loader.sampler.set_epoch(number)
        with suspended(front_end):
            drop_page_cache(keep_inodes=True)
        before, began = counters(), time.monotonic()
        sum_of_marks = sum(map(sum, loader))
        seconds, after = time.monotonic() - began, counters()
        expect(sum_of_marks == samples.sum_of_marks, f"epoch {number} did not have each sample exactly once")
        epochs.append({"seconds": seconds, **{name: value - before.get(name, 0) for name, value in after.items()}})
    return epochs


@contextlib.contextmanager
def suspended(front_end: FrontEnd) -> Iterator[None]:
    """Keeps an agent or mount from prefetching while the clock is not running."""
    with contextlib.ExitStack() as undo:
        if front_end.pid:
            os.kill(front_end.pid, signal.SIGSTOP)
            undo.callback(os.kill, front_end.pid, signal.SIGCONT)
        yield
