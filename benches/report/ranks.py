"""The ordinary job at its real size: the cost of a sample for one and eight ranks, as the dataset grows tenfold."""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import os
import random
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import jobs
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import BATCH, DEADLINE_SECONDS, FrontEnd, in_job, mark
from options import RANK_FRONT_ENDS, RANK_KINDS, parse_flags
from runs import Figures, alternate, column, median
from torch.utils.data import DataLoader, DistributedSampler
from work import cpu_seconds, drop_page_cache, new_page_bytes, print_head, print_row, scaled, start_cluster

SAMPLE_BYTES = 12_000
SHARD_SAMPLES = 8000
DIRECTORIES = 100
RANKS = (1, 8)
EPOCHS = 2
# The threads and the memory budget of an agent or mount. Rust ranks take those of this machine.
MACHINES = {
    "small": {"TOKIO_WORKER_THREADS": "2", "TORCHFS_MEMORY": "2G"},
    "large": {"TOKIO_WORKER_THREADS": "16", "TORCHFS_MEMORY": "31G"},
}
NOISE = random.Random(0).randbytes(1 << 20).hex().encode()
COLUMNS = {"rate": "thousand samples/s", "cpu_us": "CPU µs per sample", "new_bytes": "new pages per byte"}


@dataclass(frozen=True)
class Dataset:
    """Samples of one kind below /data of a cluster."""

    cluster: Any
    kind: str
    count: int
    sum_of_marks: int

    @property
    def cache_bytes(self) -> int:
        return self.count * SAMPLE_BYTES // 4


def sample(number: int) -> bytes:
    start = number % (len(NOISE) - SAMPLE_BYTES)
    return NOISE[start : start + SAMPLE_BYTES]


def tar_blocks(numbers: range) -> Iterator[bytes]:
    member = tarfile.TarInfo()
    member.size = SAMPLE_BYTES
    for number in numbers:
        member.name = f"{number % DIRECTORIES}/{number}.bin"
        yield member.tobuf(tarfile.USTAR_FORMAT) + sample(number) + bytes(-SAMPLE_BYTES % tarfile.BLOCKSIZE)
    yield bytes(2 * tarfile.BLOCKSIZE)


def store(cluster: Any, kind: str, count: int) -> Dataset:
    def feed(command: str, path: str, content: Iterator[bytes]) -> None:
        words = [cluster.binary, "--quiet", command, "-", path]
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, env=cluster.environment) as process:
            assert process.stdin
            process.stdin.writelines(content)
        expect(process.returncode == 0, f"{command} has ended with {process.returncode}")

    cluster.torchfs("mkdir", "/data")
    shards = [range(count)[first : first + SHARD_SAMPLES] for first in range(0, count, SHARD_SAMPLES)]
    if kind == "files":
        feed("unpack", "/data", tar_blocks(range(count)))
    elif kind == "tar":
        for shard in shards:
            feed("put", f"/data/{shard.start:08}.tar", tar_blocks(shard))
    else:
        for shard in shards:
            feed("put", f"/data/{shard.start:08}.jsonl", (sample(number) + b"\n" for number in shard))
    return Dataset(cluster, kind, count, sum(mark(sample(number)) for number in range(count)))


def measure(data: Dataset, pids: list[int], read_epoch: Callable[[], int]) -> Figures:
    """Counts what some processes spend on each epoch. `read_epoch` returns the sum of its marks."""

    def counters() -> list[float]:
        return [time.monotonic(), sum(map(cpu_seconds, pids)), sum(map(new_page_bytes, pids))]

    figures = {}
    for epoch in range(EPOCHS):
        drop_page_cache(keep_inodes=True)
        before = counters()
        expect(read_epoch() == data.sum_of_marks, f"epoch {epoch} did not have each sample exactly once")
        seconds, cpu, new_bytes = (end - start for start, end in zip(before, counters(), strict=True))
        figures[f"rate {epoch}"] = data.count / seconds / 1000
        figures[f"cpu_us {epoch}"] = cpu / data.count * 1e6
        figures[f"new_bytes {epoch}"] = new_bytes / data.count / SAMPLE_BYTES
    return figures


def read_as_rank(url: str, kind: str, rank: int, ranks: int, barrier: Any, marks: Any) -> None:
    """A rank without workers. All ranks meet before and after each epoch."""
    import torchfs

    try:
        if kind == "files":
            dataset: Any = torchfs.file_dataset(url, mark)
        elif kind == "tar":
            dataset = torchfs.record_dataset(torchfs.tar_records(url), mark)
        else:
            dataset = torchfs.record_dataset(torchfs.line_records(url), lambda line, _: mark(line.encode()))
        sampler: Any = DistributedSampler(dataset, ranks, rank)
        loader = torchfs.announce(DataLoader(dataset, BATCH, sampler=sampler, collate_fn=sum))
        barrier.wait()
        for epoch in range(EPOCHS):
            barrier.wait()
            sampler.set_epoch(epoch)
            marks[rank] = sum(loader)
            barrier.wait()
    except BaseException:
        barrier.abort()
        raise


def python_job(data: Dataset, front_end: FrontEnd, ranks: int) -> Figures:
    import torchfs

    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(ranks + 1, timeout=DEADLINE_SECONDS)
    marks = context.Array("q", ranks)
    for rank in range(ranks):
        context.Process(target=read_as_rank, args=(f"{front_end.root}/data", data.kind, rank, ranks, barrier, marks)).start()

    def read_epoch() -> int:
        barrier.wait()
        barrier.wait()
        return sum(marks[:])

    barrier.wait()
    assert front_end.pid
    figures = measure(data, [front_end.pid], read_epoch)
    return {**figures, "evicted": torchfs.stats(f"{front_end.root}/")["cache"]["evictions"]}


def run_python(data: Dataset, front_end_name: str, machine: str, ranks: int) -> Figures:
    data.cluster.environment.update(MACHINES[machine])
    start = jobs.agent if front_end_name == "url" else jobs.mount
    with start(data.cluster, data.cache_bytes) as front_end:
        return in_job(front_end, partial(python_job, data, front_end, ranks))


def run_rust(data: Dataset, ranks: int) -> Figures:
    with contextlib.ExitStack() as stack:
        cache = stack.enter_context(tempfile.TemporaryDirectory(prefix="cache-"))
        environment = {name: value for name, value in data.cluster.environment.items() if name not in MACHINES["small"]}
        processes: list[Any] = []
        for rank in range(ranks):
            arguments = [data.kind, "/data", "shared", cache, data.cache_bytes, BATCH, rank, ranks]
            command = [os.environ["RUST_LOADER"], *map(str, arguments)]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        for process in processes:
            expect(process.stdout.readline() == "ready\n", "the Rust loader failed with the error above")

        def read_epoch() -> int:
            for process in processes:
                print(file=process.stdin, flush=True)
            return sum(int(process.stdout.readline()) for process in processes)

        return measure(data, [process.pid for process in processes], read_epoch)


def systems(data: Dataset, front_ends: list[str]) -> dict[str, Callable[[], Figures]]:
    found: dict[str, Callable[[], Figures]] = {}
    for front_end, ranks in itertools.product(front_ends, RANKS):
        if front_end == "rust":
            found[f"rust, {ranks}"] = partial(run_rust, data, ranks)
        else:
            for machine in MACHINES:
                found[f"{front_end}, {ranks}, {machine}"] = partial(run_python, data, front_end, machine, ranks)
    return found


def main() -> None:
    flags = parse_flags(default_runs=1)
    print(f"Runs of each: {flags.runs}. Samples of {SAMPLE_BYTES / 1000:g} KB, a quarter cached. First epoch; second.\n")
    print_head("samples", "front end, ranks, machine", *COLUMNS.values(), "evicted files")
    for kind, count in itertools.product(flags.kinds or RANK_KINDS, flags.files or [scaled(128_000), scaled(1_280_000)]):
        cluster = start_cluster(meta_count=1)
        # Otherwise the sampler repeats some samples.
        data = store(cluster, kind, count - count % max(RANKS))
        title = f"{data.count:,}, {kind}"
        for name, runs in alternate(flags, title, systems(data, flags.front_ends or list(RANK_FRONT_ENDS))).items():
            cells = ["; ".join(median(column(runs, f"{key} {epoch}")) for epoch in range(EPOCHS)) for key in COLUMNS]
            print_row(title, name, *cells, f"{max(column(runs, 'evicted')):,}" if "evicted" in runs[0] else "")
        # Each job has ended its mount.
        cluster.mounts.clear()
        cluster.close()
        cluster.end(keep_logs=False)


if __name__ == "__main__":
    main()
