"""What samples without neighbours cost the storage nodes. Each machine of a large job reads such samples."""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import jobs
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import BASELINE, CURRENT, DEADLINE_SECONDS, LOADER_OPTIONS, FrontEnd, Samples, Version, in_job, mark
from options import SAMPLES_MIN, parse_flags
from runs import Figures, alternate, column, with_spread
from torch.utils.data import DataLoader
from work import drop_page_cache, print_head, print_row, scaled, start_cluster

SAMPLE_BYTES, SAMPLES = [12_000], 40_000
# The job reads one of so many samples.
SPACING = 4
TITLES = {
    "samples_per_second": "samples/s",
    "nodes_us": "storage nodes, µs",
    "agent_us": "agent, µs",
    "disk_reads": "reads of the disk",
    "disk_per_byte": "bytes from it per byte",
}
# Samples that are this far apart lie in different shards.
SHARD_BYTES, ROUNDS = 4 << 20, scaled(50)
# A crowd has read this part of the files so often before.
CROWD_PART, CROWD_PASSES = 5, 16

# Indices, and the function that reads them and returns the sum of their marks.
Reading = tuple[list[int], Callable[[], int]]


def counters(cluster: Any, agent: FrontEnd) -> Figures:
    """The processor time of the storage nodes and the agent, and the reads of the whole disk."""
    device = os.stat(cluster.directory).st_dev
    disk = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    reads, _, sectors = map(int, disk.read_text().split()[:3]) if disk.exists() else (0, 0, 0)
    # The clocks of clock_getcpuclockid(3).
    pids = [agent.pid or 0, *(node.process.pid for node in cluster.stores)]
    of_agent, *of_nodes = (time.clock_gettime(~pid << 3 | 2) for pid in pids)
    times = {"seconds": time.monotonic(), "nodes_us": sum(of_nodes) * 1e6, "agent_us": of_agent * 1e6}
    return {**times, "disk_reads": reads, "disk_bytes": sectors * 512}


def announced(dataset: Any, chosen: list[int]) -> Reading:
    import torchfs

    random.Random(0).shuffle(chosen)
    loader = torchfs.announce(DataLoader(dataset, sampler=chosen, **LOADER_OPTIONS))
    return chosen, lambda: sum(map(sum, loader))


def cold(_cluster: Any, dataset: Any, _sample_bytes: int) -> Iterator[Reading]:
    drop_page_cache(keep_inodes=True)
    yield announced(dataset, list(range(0, len(dataset), SPACING)))


def closed(cluster: Any, dataset: Any, sample_bytes: int) -> Iterator[Reading]:
    """One sample of each shard at a time. A node closes a file whose times have changed."""
    from torchfs import announce_order

    def read(chosen: list[int]) -> int:
        return sum(sum(dataset.__getitems__(batch)) for batch in announce_order([chosen], dataset))

    shards = [path for node in cluster.stores for path in (cluster.directory / node.name / "data").glob("*/*")]
    expect(bool(shards), "the files of the shards were not found")
    for first in range(ROUNDS):
        for path in shards:
            path.touch()
        drop_page_cache(keep_inodes=True)
        chosen = list(range(first, len(dataset), SHARD_BYTES // sample_bytes + 1))
        yield chosen, partial(read, chosen)


def crowded(_cluster: Any, dataset: Any, _sample_bytes: int) -> Iterator[Reading]:
    chosen = list(range(0, len(dataset) // CROWD_PART, SPACING))
    for _ in range(CROWD_PASSES):
        dataset.__getitems__(chosen)
    yield announced(dataset, chosen)


def run(case: Callable[[Any, Any, int], Iterator[Reading]], cluster: Any, version: Version, samples: Samples) -> Figures:
    """With a new agent, whose cache has room for no sample."""

    def job() -> Figures:
        import torchfs

        dataset = torchfs.file_dataset(f"{agent.root}/{samples.sample_bytes}/files", mark)
        spent, count = dict.fromkeys(counters(cluster, agent), 0.0), 0
        for chosen, read in case(cluster, dataset, samples.sample_bytes):
            before, sum_of_marks, after = counters(cluster, agent), read(), counters(cluster, agent)
            spent, count = {name: value + after[name] - before[name] for name, value in spent.items()}, count + len(chosen)
            marks = (mark((samples.directory / samples.paths[each]).read_bytes()) for each in chosen)
            expect(sum_of_marks == sum(marks), "the job did not get each chosen sample exactly once")
        each = {name: value / count for name, value in spent.items()}
        return {**each, "samples_per_second": 1 / each["seconds"], "disk_per_byte": each["disk_bytes"] / samples.sample_bytes}

    with jobs.agent(cluster, samples.sample_bytes // 2, version) as agent:
        return in_job(agent, job)


def compare(flags: argparse.Namespace, sample_bytes: int) -> None:
    samples = Samples.create(sample_bytes, flags)
    versions = {"TorchFS": CURRENT, "with TLS": CURRENT, **({"baseline": BASELINE} if BASELINE else {})}
    print(f"\nOf {samples.title}, for each sample:\n")
    print_head("shards", "system", *TITLES.values())
    with contextlib.ExitStack() as undo:
        clusters = {}
        for name, version in versions.items():
            clusters[name] = cluster = start_cluster(version.program, is_encrypted="TLS" in name)
            undo.callback(cluster.end, keep_logs=False)
            cluster.torchfs("put", "-r", samples.directory, "/", deadline=DEADLINE_SECONDS)
        for case in (cold, closed, crowded):
            systems = {name: partial(run, case, clusters[name], version, samples) for name, version in versions.items()}
            for name, runs in alternate(flags, f"{samples.title}, {case.__name__}", systems).items():
                print_row(case.__name__, name, *(with_spread(column(runs, figure)) for figure in TITLES))


def main() -> None:
    flags = parse_flags()
    flags.samples = flags.samples or (SAMPLES_MIN if flags.tiny else SAMPLES)
    print(f"Runs of each: {flags.runs}.")
    for sample_bytes in flags.bytes or SAMPLE_BYTES:
        compare(flags, sample_bytes)


if __name__ == "__main__":
    main()
