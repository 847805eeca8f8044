"""`torchfs sync` from a distant bucket into a cluster, against `rclone copy` to the local disk."""

from __future__ import annotations

import itertools
import os
import shutil
import tempfile
from functools import partial
from pathlib import Path

from distant_bucket import BUCKET, Conditions, DistantBucket
from minio_server import ENDPOINT, use_local_endpoint
from options import parse_flags
from runs import Figures, alternate, column, ratios, with_spread
from work import MB, MEMORY, expect_same, make_files, print_head, print_row, scaled, seconds, start_cluster, torchfs_seconds

CONDITIONS = Conditions(latency_seconds=0.02)
REQUESTS = 256
SMALL_FILES, SMALL_BYTES = scaled(20_000), 12_000
LARGE_FILES, LARGE_BYTES = 4, scaled(100 * MB)
RUN_NUMBERS = itertools.count()


def run_torchfs(source: Path, amount: float) -> Figures:
    target = f"/import-{next(RUN_NUMBERS)}"
    elapsed = torchfs_seconds("sync", f"--requests={REQUESTS}", f"s3://{BUCKET}/{source.name}", target)
    torchfs_seconds("get", "-r", target, MEMORY / "copy")
    expect_same(source, MEMORY / "copy")
    shutil.rmtree(MEMORY / "copy")
    return {"rate": amount / elapsed}


def run_rclone(source: Path, amount: float) -> Figures:
    """The time includes syncfs(2), because an import is durable."""
    bucket = ["--s3-provider=Other", "--s3-env-auth", f"--s3-endpoint={ENDPOINT}", "--s3-list-version=2", "--config=/dev/null"]
    fewest_requests = ["--fast-list", "--use-server-modtime", "--s3-no-head-object"]
    flags = [*bucket, *fewest_requests, f"--transfers={REQUESTS}", "--quiet"]
    copy = Path(tempfile.mkdtemp())
    elapsed = seconds(f"{os.environ['SERVERS']}/rclone", "copy", *flags, f":s3:{BUCKET}/{source.name}/", copy)
    elapsed += seconds("sync", "--file-system", copy)
    expect_same(source, copy)
    return {"rate": amount / elapsed}


def main() -> None:
    flags = parse_flags(default_runs=3)
    use_local_endpoint()
    start_cluster()
    keys = make_files(MEMORY / "small", SMALL_FILES, SMALL_BYTES) + make_files(MEMORY / "large", LARGE_FILES, LARGE_BYTES)
    cases = [
        (f"{SMALL_FILES:,} of {SMALL_BYTES // 1000} KB, files/s", MEMORY / "small", SMALL_FILES),
        (f"{LARGE_FILES} of {LARGE_BYTES // MB} MB, MB/s", MEMORY / "large", LARGE_FILES * LARGE_BYTES / MB),
    ]

    print(f"Runs of each: {flags.runs}.\n")
    print_head("objects", "`torchfs sync`", "`rclone copy`", "ratio")
    with DistantBucket(keys, object_bytes=None, directory=MEMORY).serving(CONDITIONS):
        for title, source, amount in cases:
            systems = {"TorchFS": partial(run_torchfs, source, amount), "rclone": partial(run_rclone, source, amount)}
            results = alternate(flags, title, systems)
            rates = [with_spread(column(runs, "rate")) for runs in results.values()]
            print_row(title, *rates, with_spread(ratios(results["TorchFS"], results["rclone"], "rate")))


if __name__ == "__main__":
    main()
