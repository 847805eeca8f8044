"""The time in which a lazy import lists a large bucket with slow pages."""

from __future__ import annotations

import json
import os
import random
import time
from functools import partial
from typing import Any

from distant_bucket import BUCKET, Conditions, DistantBucket
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from minio_server import use_local_endpoint
from options import parse_flags
from runs import Figures, alternate, column, median, ratios, with_spread
from work import print_head, print_row, scaled, start_cluster

KEYS = scaled(1_000_000)
CONDITIONS = Conditions(latency_seconds=0.1)
KEYS_PER_CLASS = 1300
CHECKED_SUFFIX = "777.jpg"


def numbered_keys(count: int) -> list[str]:
    return [f"train/{number:09}.jpg" for number in range(count)]


def class_keys(count: int) -> list[str]:
    """Classes and images have numbers with irregular gaps, so the next keys are hard to guess."""
    chance = random.Random(0)
    classes = [f"n{number:08}" for number in chance.sample(range(1_000_000, 16_000_000), count // KEYS_PER_CLASS + 1)]
    keys = [f"train/{name}/{name}_{image}.jpg" for name in classes for image in chance.sample(range(50_000), KEYS_PER_CLASS)]
    return keys[:count]


def run(cluster: Any, bucket: DistantBucket) -> Figures:
    """A dry run that excludes nearly all keys takes the time of the listing alone."""
    patterns = ["--exclude=*.jpg", f"--exclude=!*{CHECKED_SUFFIX}"]
    command = ["--quiet", "import", "--lazy", "--dry-run", "--json", *patterns, f"s3://{BUCKET}/train", "/train"]
    with bucket.serving(CONDITIONS):
        began = time.monotonic()
        report = cluster.torchfs(*command, deadline=1800)
        elapsed = time.monotonic() - began

    found = json.loads(report)["copied_files"]
    expected = sum(key.endswith(CHECKED_SUFFIX) for key in bucket.keys)
    expect(found == expected, f"the import has found {found} of {expected} keys that end with {CHECKED_SUFFIX}")
    return {"seconds": elapsed, "requests": bucket.pages.value}


def main() -> None:
    flags = parse_flags(default_runs=1)
    programs = {"TorchFS": os.environ["TORCHFS"], "baseline": os.environ.get("BASELINE")}
    use_local_endpoint()
    clusters = {name: start_cluster(program, meta_count=1) for name, program in programs.items() if program}
    print(f"Runs of each: {flags.runs}.\n")
    compared = ["version", "speedup"] if "baseline" in clusters else []
    print_head("keys", "seconds", "requests", *compared)
    for count in flags.files or [KEYS]:
        for shape, make_keys in (("numbered", numbered_keys), ("like ImageNet's", class_keys)):
            title = f"{count:,}, {shape}"
            bucket = DistantBucket(make_keys(count), object_bytes=110_000, directory=None)
            results = alternate(flags, title, {name: partial(run, cluster, bucket) for name, cluster in clusters.items()})
            for name, runs in results.items():
                comparison = [name, with_spread(ratios(results["baseline"], runs, "seconds"))] if compared else []
                print_row(title, with_spread(column(runs, "seconds")), median(column(runs, "requests")), *comparison)


if __name__ == "__main__":
    main()
