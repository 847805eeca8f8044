"""A program that opens paths on a mounted bucket: its first epoch, and the time until the mount has all names."""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

# PyTorch comes first: its libstdc++ is newer than the one that the other libraries find.
from torch.utils.data import DataLoader  # isort: skip

import datasets
import h5py
import jobs
import numpy
from distant_bucket import BUCKET, Conditions, DistantBucket
from harness import expect, run, wait_until  # type: ignore[import-not-found,unused-ignore]
from jobs import DEADLINE_SECONDS, WORKERS, FrontEnd, busy_epoch, in_job, mark
from listing import CONDITIONS as SLOW_PAGES
from listing import class_keys
from minio_server import ENDPOINT, use_local_endpoint
from options import parse_flags
from runs import Figures, alternate, column, with_spread
from work import IS_TINY, MB, print_head, print_row, scaled

SAMPLE_BYTES = 110_000
SLICES_PER_FILE = 400
SAMPLES = SLICES_PER_FILE * (3 if IS_TINY else 32)
CACHE_BYTES = SAMPLES * SAMPLE_BYTES // 4
# The share of one of 16 machines.
ORDER = random.Random(0).sample(range(SAMPLES), SAMPLES // 16)
BATCH = 32
STEP_SECONDS = 0.1
SLOW_GETS = Conditions(latency_seconds=0.03)
# It lists one page at a time.
RCLONE_OBJECTS_MAX = 100_000
EPOCH_TITLES = {
    "busy_percent": "busy, %",
    "first_batch_seconds": "first batch, s",
    "gets_per_sample": "GETs per sample",
    "sent_per_byte": "bytes per byte",
}

Mounter = Callable[[Path, Path], contextlib.AbstractContextManager[object]]


def content_of(index: int) -> bytes:
    return numpy.random.default_rng(index).bytes(SAMPLE_BYTES)


class Files:
    def __init__(self, root: str) -> None:
        self.paths = sorted(f"{top}/{name}" for top, _, names in os.walk(root) for name in names)

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> dict[str, bytes]:
        with open(self.paths[index], "rb") as file:
            return {"content": file.read()}


class Slices(Files):
    def __getitem__(self, index: int) -> dict[str, bytes]:
        with h5py.File(self.paths[index // SLICES_PER_FILE], locking=False) as file:
            return {"content": file["slices"][index % SLICES_PER_FILE].tobytes()}


def write_files(directory: Path) -> None:
    for index in range(SAMPLES):
        path = directory / f"{index // 1000:02}/{index:05}.bin"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content_of(index))


def write_slices(directory: Path) -> None:
    for first in range(0, SAMPLES, SLICES_PER_FILE):
        content = b"".join(map(content_of, range(first, first + SLICES_PER_FILE)))
        with h5py.File(directory / f"{first:05}.h5", "w") as file:
            file["slices"] = numpy.frombuffer(content, "uint8").reshape(SLICES_PER_FILE, -1)


def write_rows(directory: Path) -> None:
    datasets.disable_progress_bars()
    datasets.Dataset.from_dict({"content": list(map(content_of, range(SAMPLES)))}).save_to_disk(str(directory))


@dataclass(frozen=True)
class DataKind:
    write: Callable[[Path], None]
    dataset_at: Callable[[str], Any]
    needs_table: bool = False


KINDS = {
    "small files": DataKind(write_files, Files),
    "HDF5 slices": DataKind(write_slices, Slices, needs_table=True),
    "Arrow rows": DataKind(write_rows, datasets.load_from_disk),
}


@contextlib.contextmanager
def torchfs_mount(point: Path, cache: Path) -> Iterator[None]:
    flags = ["--quiet", "--background", "--cache-dir", cache, "--cache-size", str(CACHE_BYTES)]
    run(jobs.CURRENT.program, "mount", *flags, f"s3://{BUCKET}", point, deadline=DEADLINE_SECONDS)
    yield
    run(jobs.CURRENT.program, "umount", point)


@contextlib.contextmanager
def rclone_mount(point: Path, cache: Path) -> Iterator[None]:
    bucket = ["--s3-provider=Other", "--s3-env-auth", f"--s3-endpoint={ENDPOINT}", "--s3-list-version=2", "--config=/dev/null"]
    fewest_requests = ["--read-only", "--use-server-modtime", "--no-checksum", "--s3-no-head-object", "--dir-cache-time=1h"]
    caching = ["--vfs-cache-mode=full", f"--vfs-cache-max-size={CACHE_BYTES}B", "--vfs-cache-poll-interval=2s"]
    flags = [*bucket, *fewest_requests, *caching, f"--cache-dir={cache}", "--quiet"]
    with subprocess.Popen([f"{os.environ['SERVERS']}/rclone", "mount", *flags, f":s3:{BUCKET}", point]) as process:
        try:
            wait_until("rclone has mounted", lambda: process.poll() is not None or os.path.ismount(point))
            expect(process.poll() is None, "rclone mount has ended")
            yield
            run("umount", "--lazy", point)
        finally:
            process.kill()


@contextlib.contextmanager
def new_directories() -> Iterator[tuple[Path, Path]]:
    """A mountpoint and a cache directory."""
    with tempfile.TemporaryDirectory(prefix="cache-") as cache:
        yield Path(tempfile.mkdtemp(prefix="mount-")), Path(cache)


def marks_of(batch: list[dict[str, bytes]]) -> list[int]:
    return [mark(sample["content"]) for sample in batch]


def record(dataset_at: Callable[[str], Any], root: str, table: str) -> None:
    import torchfs

    torchfs.record_reads(dataset_at(root), table, workers=2 * WORKERS)


def first_epoch(kind: DataKind, root: str, workers: int, table: str | None, *, is_announced: bool) -> Figures:
    import torchfs

    loader: Any = DataLoader(kind.dataset_at(root), BATCH, sampler=ORDER, num_workers=workers, collate_fn=marks_of)
    sum_of_marks = sum(mark(content_of(index)) for index in ORDER)
    return busy_epoch(torchfs.announce(loader, record=table) if is_announced else loader, sum_of_marks, STEP_SECONDS)


def measure_epoch(kind: DataKind, bucket: DistantBucket, table: str | None, mount: Mounter, workers: int) -> Figures:
    with bucket.serving(SLOW_GETS), new_directories() as (point, cache), mount(point, cache):
        job = partial(first_epoch, kind, str(point), workers, table, is_announced=mount is torchfs_mount)
        figures = in_job(FrontEnd(str(point)), job)
        per_sample = {"gets_per_sample": bucket.gets.value, "sent_per_byte": bucket.sent_bytes.value / SAMPLE_BYTES}
    return {**figures, **{name: value / len(ORDER) for name, value in per_sample.items()}}


def compare_epochs(flags: argparse.Namespace, case: str, kind: DataKind) -> None:
    with tempfile.TemporaryDirectory(prefix="objects-") as name:
        objects = Path(name, "objects")
        objects.mkdir()
        in_job(FrontEnd(name), partial(kind.write, objects))
        bucket = DistantBucket([str(path.relative_to(objects)) for path in objects.rglob("*.*")], None, objects)
        table = f"{name}/reads" if kind.needs_table else None
        if table:
            with bucket.serving(Conditions(latency_seconds=0)), new_directories() as (point, cache), torchfs_mount(point, cache):
                in_job(FrontEnd(str(point)), partial(record, kind.dataset_at, str(point), table))
        os.sync()

        measure = partial(measure_epoch, kind, bucket, table)
        systems = {f"TorchFS | {WORKERS}": partial(measure, torchfs_mount, WORKERS)}
        systems.update({f"rclone | {workers}": partial(measure, rclone_mount, workers) for workers in (WORKERS, 8)})
        for system, runs in alternate(flags, case, systems).items():
            print_row(case, system, *(with_spread(column(runs, figure)) for figure in EPOCH_TITLES))


def measure_starts(bucket: DistantBucket, mount: Mounter) -> Figures:
    """rclone lists a directory when a program does, so its time includes a walk. TorchFS has all names when it mounts."""
    figures = {}
    with bucket.serving(SLOW_PAGES), new_directories() as (point, cache):
        for start in ("first", "next"):
            began = time.monotonic()
            with mount(point, cache):
                figures[start] = time.monotonic() - began
                if mount is rclone_mount:
                    expect(len(Files(str(point)).paths) == len(bucket.keys), "the mount lacks names")
                    figures[start] = time.monotonic() - began
                expect(all((point / key).is_file() for key in bucket.keys[:: len(bucket.keys) // 3]), "the mount lacks names")
        figures["disk_mb"] = int(run("du", "--summarize", "--block-size=1", cache).split()[0]) / MB
    return figures


def main() -> None:
    flags = parse_flags(default_runs=3)
    use_local_endpoint()
    os.environ["TORCHFS_BIN"] = jobs.CURRENT.program
    rclone = run(f"{os.environ['SERVERS']}/rclone", "version").splitlines()[0]
    print(f"Runs of each: {flags.runs}. {len(ORDER):,} of {SAMPLES:,} samples of {SAMPLE_BYTES // 1000} KB. {rclone}.\n")
    print_head("samples", "mount", "workers", *EPOCH_TITLES.values())
    for case, kind in KINDS.items():
        compare_epochs(flags, case, kind)

    print()
    print_head("objects", "mount", "has all names after, s", "the next time, s", "disk, MB")
    for count in flags.files or [scaled(RCLONE_OBJECTS_MAX), scaled(1_000_000)]:
        bucket = DistantBucket(class_keys(count), SAMPLE_BYTES, directory=None)
        mounts: dict[str, Mounter] = {"TorchFS": torchfs_mount}
        if count <= RCLONE_OBJECTS_MAX:
            mounts["rclone"] = rclone_mount
        results = alternate(flags, f"{count:,}", {name: partial(measure_starts, bucket, mount) for name, mount in mounts.items()})
        for name, runs in results.items():
            print_row(f"{count:,}", name, *(with_spread(column(runs, figure)) for figure in ("first", "next", "disk_mb")))


if __name__ == "__main__":
    main()
