"""The time per sample that an agent or mount spends under one lock, in one task or on one thread. More cores cannot share it."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import statistics
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import jobs
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import DEADLINE_SECONDS, LOADER_OPTIONS, FrontEnd, Samples, in_job, mark
from options import parse_flags
from runs import Figures, alternate, with_spread
from torch.utils.data import DataLoader, DistributedSampler
from work import print_head, print_row, start_cluster

SAMPLE_BYTES = [12_000]
RANKS = 8
# The threads of the runtime, and those that receive requests from the kernel. Their number grows with the cores or the work.
POOL_THREAD_PREFIXES = ("tokio-", "fuser-")
# Parts that take less in every run are left out.
SHOWN_US_MIN = 0.01


def nanoseconds(front_end: FrontEnd) -> Figures:
    """The time so far of each lock and task that the process measures, and of each thread outside of the pools."""
    import torchfs

    serial = torchfs.stats(f"{front_end.root}/").get("serial")
    expect(serial, "the statistics have no field `serial`: this torchfs does not know TORCHFS_MEASURE_SERIAL")
    times = {f"`{name}`": part["nanoseconds"] for name, part in (serial or {}).items()}
    for thread in sorted(Path(f"/proc/{front_end.pid}/task").iterdir(), key=lambda path: int(path.name)):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            name = "main" if thread.name == str(front_end.pid) else (thread / "comm").read_text().strip()
            if not name.startswith(POOL_THREAD_PREFIXES):
                # Threads of one name count as one, which can only understate the rate.
                key = f"thread `{name}`"
                times[key] = times.get(key, 0) + int((thread / "schedstat").read_text().split()[0])
    return times


def read_as_rank(rank: int, root: str, samples: Samples, barrier: Any, marks: Any) -> None:
    """Reads two epochs. All ranks pause after each, while the job takes the counters."""
    import torchfs

    try:
        dataset = torchfs.file_dataset(f"{root}/{samples.sample_bytes}/files", mark)
        sampler: Any = DistributedSampler(dataset, RANKS, rank)
        loader = torchfs.announce(DataLoader(dataset, sampler=sampler, **LOADER_OPTIONS))
        for epoch in range(2):
            sampler.set_epoch(epoch)
            marks[rank] = sum(map(sum, loader))
            barrier.wait()
            barrier.wait()
    except BaseException:
        barrier.abort()
        raise


def run(start: Callable[[], contextlib.AbstractContextManager[FrontEnd]], samples: Samples) -> Figures:
    """Microseconds per sample in the second epoch."""

    def job() -> list[Figures]:
        context = multiprocessing.get_context("fork")
        barrier = context.Barrier(RANKS + 1, timeout=DEADLINE_SECONDS)
        marks = context.Array("q", RANKS)
        for rank in range(RANKS):
            context.Process(target=read_as_rank, args=(rank, front_end.root, samples, barrier, marks)).start()
        totals = []
        for epoch in range(2):
            barrier.wait()
            totals.append(nanoseconds(front_end))
            sum_of_marks = sum(marks[:])
            barrier.wait()
            expect(sum_of_marks == samples.sum_of_marks, f"epoch {epoch} did not have each sample exactly once")
        return totals

    with start() as front_end:
        before, after = in_job(front_end, job)
    return {part: (time - before.get(part, 0)) / 1000 / len(samples.paths) for part, time in after.items()}


def print_parts(title: str, runs: list[Figures], samples: Samples) -> None:
    parts = {part: [figures.get(part, 0) for figures in runs] for each in runs for part in each}
    shown = [part for part in parts if max(parts[part]) >= SHOWN_US_MIN]
    shown.sort(key=lambda part: statistics.median(parts[part]), reverse=True)
    expect(shown, f"no part of the {title} has taken any time")
    rates = [samples.sample_bytes / 1000 / max(figures.values()) for figures in runs]
    print(f"\nWith {samples.title}, the largest part of the {title} allows {with_spread(rates)} GB/s.\n")
    print_head(f"part of the {title}", "µs per sample")
    for part in shown:
        print_row(part, with_spread(parts[part]))


def main() -> None:
    flags = parse_flags()
    os.environ["TORCHFS_MEASURE_SERIAL"] = "1"
    clusters = {name: start_cluster(version.program) for name, version in jobs.VERSIONS.items()}
    print(f"Runs of each: {flags.runs}. Ranks: {RANKS}.")
    for sample_bytes in flags.bytes or SAMPLE_BYTES:
        # Otherwise the sampler repeats some samples.
        samples = Samples.create(sample_bytes, flags, multiple_of=RANKS)
        starts = {}
        for name, version in jobs.VERSIONS.items():
            clusters[name].torchfs("put", "-r", samples.directory, "/", deadline=DEADLINE_SECONDS)
            for start in (jobs.agent, jobs.mount):
                starts[f"{name} {start.__name__}"] = partial(start, clusters[name], samples.cache_bytes, version)
        results = alternate(flags, samples.title, {name: partial(run, start, samples) for name, start in starts.items()})
        for name, runs in results.items():
            print_parts(name, runs, samples)


if __name__ == "__main__":
    main()
