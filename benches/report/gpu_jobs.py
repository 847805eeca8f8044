"""What the sections on a GPU share: servers and caches in memory, ranks, and rows that fail alone.

Only ranks use CUDA, because a process that has used it cannot fork others that do.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import re
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from importlib.metadata import version
from typing import Any, TypeVar

import jobs
import machine
import torch
from harness import Failed, run  # type: ignore[import-not-found,unused-ignore]
from jobs import BASELINE, CURRENT, FrontEnd, Version, in_job
from loaders import TorchFSServers, processor_seconds
from options import parse_flags
from runs import Figures, alternate
from work import GB, MEMORY, print_row, scaled

FLAGS = parse_flags(default_runs=1)
DEVICE = FLAGS.device
HAS_GPU = DEVICE != "cpu"
DATA_BYTES = scaled(FLAGS.gigabytes * GB)
JOB_SECONDS_MAX = 60 + 15 * FLAGS.gigabytes
# The emulated bucket must not limit a GPU.
BUCKET_PROCESSES = 4

Result = TypeVar("Result")
# Starts a new agent or mount with an empty cache of this size, or whatever else a job needs.
Starter = Callable[[int], contextlib.AbstractContextManager[FrontEnd]]

_failed_rows: list[str] = []
# The ranks of a job inherit it.
_barrier: Any = None


@dataclass(frozen=True)
class LazyCluster:
    """It starts when a row first needs it."""

    name: str
    version: Version
    is_encrypted: bool = False

    @cache  # noqa: B019
    def servers(self) -> TorchFSServers:
        return TorchFSServers(self.version, is_encrypted=self.is_encrypted)

    def agent(self, cache_bytes: int) -> contextlib.AbstractContextManager[FrontEnd]:
        return jobs.agent(self.servers().cluster, cache_bytes, self.version)

    def mount(self, cache_bytes: int, access: str = "ro") -> contextlib.AbstractContextManager[FrontEnd]:
        return mounted(["-o", access], cache_bytes, self.version, self.servers().cluster.environment)


CLUSTERS = [LazyCluster("TorchFS", CURRENT), *([LazyCluster("baseline", BASELINE)] if BASELINE else [])]


@contextlib.contextmanager
def mounted(
    arguments: list[str], cache_bytes: int, version: Version = CURRENT, environment: Mapping[str, str] = os.environ
) -> Iterator[FrontEnd]:
    """A mount of a cluster or a bucket. Its cache is deleted at the end, because it is in memory."""
    point = tempfile.mkdtemp(prefix="mount-")
    with tempfile.TemporaryDirectory(prefix="cache-") as directory:
        flags = ["--quiet", "--background", "--cache-dir", directory, "--cache-size", cache_bytes]
        run(version.program, "mount", *flags, *arguments, point, env=environment)
        try:
            yield FrontEnd(point, int(os.getxattr(point, "system.torchfs.pid")), version, {"TORCHFS_BIN": version.program})
        finally:
            run(version.program, "umount", point, env=environment)


def without_daemon(root: str) -> Starter:
    return lambda _: contextlib.nullcontext(FrontEnd(root))


def begin_section(*libraries: str) -> None:
    """From here on, temporary files are in memory. Prints the machine, which is not that of the other sections."""
    tempfile.tempdir = os.environ["TMPDIR"] = str(MEMORY)
    warnings.filterwarnings("ignore", module=r"torch\.")
    device = in_job(FrontEnd(""), torch.cuda.get_device_name) if HAS_GPU else "No GPU"
    versions = ", ".join(f"{name} {version(name)}" for name in ("torch", *libraries))
    print(f"{device}, and {machine.processors()}. Runs of each row: {FLAGS.runs}. Libraries: {versions}.", flush=True)


def end_section() -> None:
    sys.exit(f"failed rows: {'; '.join(_failed_rows)}" if _failed_rows else 0)


def selected(case: str, systems: Mapping[str, Result]) -> dict[str, Result]:
    return {name: system for name, system in systems.items() if re.search(FLAGS.only or "", f"{case}: {name}")}


def compare(case: str, systems: Mapping[str, Callable[[], Figures]]) -> dict[str, list[Figures]]:
    """Runs the selected systems in turn. One that fails gets its row here, and no result."""

    def attempt(name: str) -> Figures:
        try:
            return systems[name]()
        except Failed as error:
            print(f"{case}, {name}: {error}", file=sys.stderr)
            return {}

    results = alternate(FLAGS, case, {name: partial(attempt, name) for name in selected(case, systems)})
    for name in [name for name, runs in results.items() if not all(runs)]:
        del results[name]
        _failed_rows.append(f"{case}: {name}")
        print_row(case, name, "**failed**")
    return results


def in_ranks(front_end: FrontEnd, ranks: int, work: Callable[[int], Result]) -> list[Result]:
    """Runs `work(rank)` in a new process for each rank."""

    def run_rank(rank: int, sender: Any) -> None:
        try:
            sender.send(work(rank))
        except BaseException:
            _barrier.abort()
            raise

    def job() -> list[Result]:
        global _barrier
        # Warnings about speed are shown, and end no row.
        warnings.filterwarnings("default", "torchfs:")
        context = multiprocessing.get_context("fork")
        _barrier = context.Barrier(ranks, timeout=JOB_SECONDS_MAX)
        receivers = []
        for rank in range(ranks):
            receiver, sender = context.Pipe(duplex=False)
            with sender:
                context.Process(target=run_rank, args=(rank, sender)).start()
            receivers.append(receiver)
        return [receiver.recv() for receiver in receivers]

    return in_job(front_end, job, JOB_SECONDS_MAX)


def wait_for_device() -> None:
    if HAS_GPU:
        torch.cuda.synchronize()


@contextlib.contextmanager
def measured(front_end: FrontEnd) -> Iterator[Figures]:
    """For all ranks together. Afterwards it has the `seconds`, and the CPU time of `program`, `daemon` and `servers`."""
    figures: Figures = {}
    wait_for_device()
    _barrier.wait()
    before = cpu_seconds_by_role(front_end)
    _barrier.wait()
    began = time.monotonic()
    yield figures
    wait_for_device()
    _barrier.wait()
    figures["seconds"] = time.monotonic() - began
    figures.update({role: seconds - before[role] for role, seconds in cpu_seconds_by_role(front_end).items()})


def cpu_seconds_by_role(front_end: FrontEnd) -> Figures:
    """The ranks and their workers are one process group."""
    spent = dict.fromkeys(("program", "daemon", "servers"), 0.0)
    for pid, seconds in processor_seconds().items():
        with contextlib.suppress(ProcessLookupError):
            spent["daemon" if pid == front_end.pid else "program" if os.getpgid(pid) == os.getpgrp() else "servers"] += seconds
    return spent
