"""The cases for `torchfs import --lazy`: how soon the names exist, and the first epoch."""

from __future__ import annotations

import argparse
import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path

from harness import expect, run, wait_until  # type: ignore[import-not-found,unused-ignore]
from servers import Garage, Proxy, new_directory, proxied
from transfers import content_requests, dataset_of
from work import print_head, print_row, ratio, shuffled, torchfs_seconds  # type: ignore[import-not-found,unused-ignore]

WORKERS = 2

# Readers without an order wait for each request, so they read only this many files.
UNANNOUNCED_FILES = 2000


def names(garage: Garage, options: argparse.Namespace) -> None:
    """torchfs import --lazy against the listing alone"""
    url = f"s3://{garage.dataset(options.names).bucket}/images"
    print_head(f"{options.names:,} objects", "listing, s", "`import --lazy`, s", "ratio of the times")
    for delay_ms in sorted({0, options.delay_ms}):
        with proxied(delay_ms) as proxy:
            # The first listing fills the caches of the server. The second has the same client, and makes no names.
            for _ in range(2):
                listing = torchfs_seconds("import", "--lazy", "--dry-run", "--exclude=*.png", url, "/listed")
            ours = torchfs_seconds("import", "--lazy", url, f"/names-{delay_ms}")
            expect(content_requests(proxy) == 0, "the import fetched objects")
        print_row(f"{delay_ms} ms per request", f"{listing:.2f}", f"{ours:.2f}", ratio(ours, listing))


def first_epoch(garage: Garage, options: argparse.Namespace) -> None:
    """two workers read a lazy import in an announced order, against no order and against rclone mount"""
    dataset = dataset_of(garage, options)
    source, url = dataset.directory / "images", f"s3://{dataset.bucket}/images"
    paths = sorted(str(path.relative_to(source)) for path in source.rglob("*.png"))
    contents = {path: (source / path).read_bytes() for path in paths}
    sample = shuffled(paths, 0)[:UNANNOUNCED_FILES]
    rows: list[tuple[str, int, int, float]] = []
    with proxied(options.delay_ms) as proxy:
        options.cluster.environment["AWS_ENDPOINT_URL"] = os.environ["AWS_ENDPOINT_URL"]
        for title, directory, order in [
            ("first announced epoch", "announced", shuffled(paths, 1)),
            ("second announced epoch, empty cache", "announced", shuffled(paths, 2)),
            ("no order", "unannounced", sample),
        ]:
            torchfs_seconds("import", "--lazy", url, f"/{directory}")
            mount = options.cluster.mount(f"lazy-{len(rows)}", ["-o", "ro"])
            schedule = mount.point / ".torchfs/schedule" if directory == "announced" else None
            rows.append((title, *epoch(proxy, mount.point / directory, order, contents, schedule)))
            mount.stop()
        with rclone_mount(f"s3:{dataset.bucket}/images") as point:
            rows.append(("`rclone mount`", *epoch(proxy, point, sample, contents, None)))
    print_head(f"{options.delay_ms} ms per request", "files", "requests", "files/s", "first announced epoch / this")
    for title, files, requests, rate in rows:
        print_row(title, f"{files:,}", f"{requests:,}", f"{rate:,.0f}", ratio(rows[0][3], rate))


def epoch(
    proxy: Proxy, root: Path, order: Sequence[str], contents: dict[str, bytes], schedule: Path | None
) -> tuple[int, int, float]:
    """Returns the number of files and of requests, and files per second. The time includes the announcement."""
    proxy.clear()
    began = time.monotonic()
    if schedule:
        schedule.write_text("\n".join([f'{{"workers": {WORKERS}, "batch_size": 1}}', *(f"{root.name}/{path}" for path in order)]))
    workers = [get_context("fork").Process(target=read, args=(root, order[first::WORKERS], contents)) for first in range(WORKERS)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    rate = len(order) / (time.monotonic() - began)
    expect(not any(worker.exitcode for worker in workers), f"a reader of {root} failed")
    return len(order), content_requests(proxy), rate


def read(root: Path, paths: Sequence[str], contents: dict[str, bytes]) -> None:
    for path in paths:
        with open(f"{root}/{path}", "rb", buffering=0) as file:
            expect(file.read() == contents[path], f"{path} has other bytes")


@contextmanager
def rclone_mount(remote: str) -> Iterator[Path]:
    """A mount that knows all names, and sends one request for each file."""
    point = new_directory()
    fastest = ["--read-only", "--no-modtime", "--no-checksum", "--s3-no-head-object", "--dir-cache-time=1h", "--attr-timeout=1h"]
    with subprocess.Popen([f"{os.environ['SERVERS']}/rclone", "mount", *fastest, f"{remote}/", point]) as process:
        try:
            wait_until("rclone has mounted", lambda: process.poll() is not None or os.path.ismount(point))
            expect(process.poll() is None, "rclone mount ended")
            run("find", point, "-name", "none", deadline=1800)
            yield point
        finally:
            process.terminate()
