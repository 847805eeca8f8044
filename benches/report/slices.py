"""Samples that are parts of large files: HDF5 slices and Arrow rows behind a delay, and a large table of recorded reads."""

from __future__ import annotations

import argparse
import contextlib
import gc
import json
import mmap
import os
import sys
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import jobs
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import DEADLINE_SECONDS, WORKERS, FrontEnd, in_job, mark
from memory import MemoryGroup  # type: ignore[import-not-found,unused-ignore]
from options import MIB, parse_flags
from runs import Figures, alternate, column, ratios, with_spread
from torch.utils.data import DataLoader, DistributedSampler
from work import print_head, print_row, scaled, start_cluster

sys.path.append(str(Path(__file__).resolve().parents[1] / "links"))
import datasets
import h5py
import numpy
import shaping  # type: ignore[import-not-found,unused-ignore]

SAMPLE_BYTES = 100_000
SLICES_PER_FILE = 160
FILES = scaled(50)
SAMPLES = FILES * SLICES_PER_FILE
CACHE_BYTES = SAMPLES * SAMPLE_BYTES // 4
# The job is one of so many machines.
MACHINES = 4
BATCH = 16
STEP_SECONDS = 0.02
# For the page cache, and for all that the job allocates.
JOB_MEMORY_BYTES = 256 * MIB
ROUND_TRIP_SECONDS = 0.005
STORAGE_PORTS = range(7201, 7207)
TABLE_SAMPLES = scaled(10_000_000)
TABLE_PARTS = 50
TITLES = {"samples_per_second": "samples/s", "local_percent": "local reads, %", "received_per_byte": "bytes per byte"}


@dataclass(frozen=True)
class Slices:
    """Opens the file for each sample, as fastMRI does."""

    root: str

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> dict[str, bytes]:
        with h5py.File(f"{self.root}/data/{index // SLICES_PER_FILE}.h5", locking=False) as file:
            return {"content": file["slices"][index % SLICES_PER_FILE].tobytes()}


@dataclass(frozen=True)
class RandomRanges:
    """Very many samples in the same files. Their files, offsets and lengths have no pattern that a table could compress."""

    root: str

    def __len__(self) -> int:
        return TABLE_SAMPLES

    def range_of(self, index: int) -> tuple[str, int, int]:
        number = zlib.crc32(b"%d" % index)
        offset = number % ((SLICES_PER_FILE - 1) * SAMPLE_BYTES)
        return f"{self.root}/data/{number % FILES}.h5", offset, 1 + number % (SAMPLE_BYTES - 1)

    def __getitem__(self, index: int) -> dict[str, bytes]:
        path, offset, length = self.range_of(index)
        with open(path, "rb") as file:
            return {"content": os.pread(file.fileno(), length, offset)}


def arrow_rows(root: str) -> Any:
    return datasets.load_from_disk(f"{root}/data/arrow")


def marks_of(batch: list[dict[str, bytes]]) -> list[int]:
    return [mark(sample["content"]) for sample in batch]


def store_samples(cluster: Any) -> list[int]:
    """Stores the same samples in both formats, and returns their marks."""
    generator = numpy.random.default_rng(0)
    contents: list[bytes] = []
    with tempfile.TemporaryDirectory() as directory:
        for number in range(FILES):
            slices = generator.integers(256, size=(SLICES_PER_FILE, SAMPLE_BYTES), dtype="uint8")
            with h5py.File(f"{directory}/{number}.h5", "w") as file:
                file["slices"] = slices
            contents.extend(map(bytes, slices))
        datasets.disable_progress_bars()
        datasets.Dataset.from_dict({"content": contents}).save_to_disk(f"{directory}/arrow")
        cluster.torchfs("sync", directory, "//data", deadline=DEADLINE_SECONDS)
    return list(map(mark, contents))


def table_path(dataset: Slices | RandomRanges) -> str:
    return f"{dataset.root}/{type(dataset).__name__}.reads"


def record_slices(root: str) -> float:
    """Returns the seconds of the pass."""
    import torchfs

    dataset = Slices(root)
    began = time.monotonic()
    torchfs.record_reads(dataset, table_path(dataset), workers=WORKERS)
    return time.monotonic() - began


def write_large_table(root: str) -> int:
    """Writes the table that a pass would record, and returns its size."""
    from torchfs._reads.table_parts import TableParts

    dataset = RandomRanges(root)
    parts = TableParts(table_path(dataset), len(dataset), TABLE_PARTS)
    parts.prepare()
    # The rows have no cycles, and collections would take most of the time.
    gc.disable()
    for number in parts.missing():
        parts.write(number, ([dataset.range_of(index)] for index in parts.indices(number)))
    parts.join()
    return os.path.getsize(table_path(dataset))


def unannounced(dataset: Any) -> Any:
    sampler: Any = DistributedSampler(dataset, num_replicas=MACHINES, rank=0)
    return DataLoader(dataset, BATCH, sampler=sampler, num_workers=WORKERS, collate_fn=marks_of)


def announced(dataset: Any) -> Any:
    import torchfs

    table = None if isinstance(dataset, datasets.Dataset) else table_path(dataset)
    return torchfs.announce(unannounced(dataset), record=table)


def paced(dataset: Any) -> Iterator[list[int]]:
    """Announced, with a training step after each batch."""

    def batches(loader: Any) -> Iterator[list[int]]:
        for batch in loader:
            yield batch
            time.sleep(STEP_SECONDS)

    return batches(announced(dataset))


def counters(root: str) -> Figures:
    stats = json.loads(Path(root, ".torchfs/stats").read_text())
    return {**stats["cache"], **stats["traffic"], "seconds": time.monotonic()}


def first_epoch(group: Any, marks: list[int], dataset_at: Callable[[str], Any], loader_of: Any, root: str) -> Figures:
    # A collection would copy the pages of all libraries into the cgroup.
    gc.freeze()
    (group.directory / "cgroup.procs").write_text(str(os.getpid()))
    dataset = dataset_at(root)
    expected = [marks[index] for index in unannounced(dataset).sampler]
    loader = loader_of(dataset)

    before = counters(root)
    expect([each for batch in loader for each in batch] == expected, "the job got other samples than were stored")
    spent = {name: value - before[name] for name, value in counters(root).items()}
    return {
        "samples_per_second": len(expected) / spent["seconds"],
        "local_percent": 100 * spent["hits"] / max(1, spent["hits"] + spent["misses"]),
        # On average, the pages of an unaligned range are one page longer than the range.
        "received_per_byte": spent["received_bytes"] / len(expected) / (SAMPLE_BYTES + mmap.PAGESIZE),
    }


def first_batch(loader_of: Any, root: str) -> Figures:
    began = time.monotonic()
    batches = iter(loader_of(RandomRanges(root)))
    next(batches)
    return {"seconds": time.monotonic() - began}


def compare(
    flags: argparse.Namespace, cluster: Any, case: str, job: Callable[[Any, str], Figures], *loaders: Any
) -> dict[str, list[Figures]]:
    def on_new_mount(loader_of: Any) -> Figures:
        with jobs.mount(cluster, CACHE_BYTES) as mount:
            return in_job(mount, partial(job, loader_of, mount.root))

    return alternate(flags, case, {each.__name__: partial(on_new_mount, each) for each in loaders})


def main() -> None:
    flags = parse_flags(default_runs=3)
    os.environ["TORCHFS_BIN"] = jobs.CURRENT.program
    shaping.prepare_loopback()
    cluster = start_cluster(meta_count=1)
    marks = store_samples(cluster)

    mount = cluster.mount("recording")
    recording = FrontEnd(str(mount.point))
    pass_seconds = in_job(recording, partial(record_slices, recording.root))
    table_bytes = in_job(recording, partial(write_large_table, recording.root))
    mount.stop()
    print(f"Runs of each: {flags.runs}. Recording {SAMPLES:,} slices took {pass_seconds:.1f} s, without the delay.\n")

    with shaping.delayed(STORAGE_PORTS, ROUND_TRIP_SECONDS), contextlib.ExitStack() as undo:
        group = MemoryGroup(JOB_MEMORY_BYTES, cluster.directory.name)
        undo.callback(group.remove)
        print_head("samples", "order", *TITLES.values(), "rate / unannounced")
        for case, dataset_at in (("HDF5 slices", Slices), ("Arrow rows", arrow_rows)):
            results = compare(flags, cluster, case, partial(first_epoch, group, marks, dataset_at), unannounced, announced, paced)
            for name, runs in results.items():
                gains = ratios(runs, results["unannounced"], "samples_per_second")
                print_row(case, name, *(with_spread(column(runs, figure)) for figure in TITLES), with_spread(gains))

        results = compare(flags, cluster, "large table", first_batch, unannounced, announced)
        print()
        print_head("samples in the table", "bytes per range", *(f"first batch, {name}, s" for name in results))
        starts = (with_spread(column(runs, "seconds")) for runs in results.values())
        print_row(f"{TABLE_SAMPLES:,}", f"{table_bytes / TABLE_SAMPLES:.1f}", *starts)


if __name__ == "__main__":
    main()
