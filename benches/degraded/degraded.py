#!/usr/bin/env python3
"""Counts the bytes that a reader receives for each byte that it uses, with 0, 1 and 2 of six storage nodes down (4+2)."""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(REPOSITORY / "tests/compatibility/scripts"), str(REPOSITORY / "torchfs-py/src")]
from processes import Cluster  # noqa: E402

import torchfs  # noqa: E402

LARGE_BYTES = 96 << 20
SAMPLE_BYTES = 12_000
SMALL_FILES = 4000
BATCH = 32


def read_large_file() -> None:
    torchfs.read_many(["torchfs:///data/large"])


def read_small_files() -> None:
    dataset = torchfs.file_dataset("torchfs:///data/small")
    order = torchfs.announce_order(random.Random(1).sample(range(SMALL_FILES), SMALL_FILES // 20), dataset)
    for index in order:
        dataset[index]


def read_records(share: float) -> None:
    offsets = range(0, LARGE_BYTES - SAMPLE_BYTES, SAMPLE_BYTES)
    chosen = random.Random(1).sample(offsets, int(len(offsets) * share))
    for start in range(0, len(chosen), BATCH):
        torchfs.read_many([("torchfs:///data/large", offset, SAMPLE_BYTES) for offset in chosen[start : start + BATCH]])


READS: dict[str, Callable[[], None]] = {
    "a file of 96 MiB": read_large_file,
    "5 % of 4,000 files of 12 KB, announced": read_small_files,
    "25 % of that file, as records of 12 KB": lambda: read_records(0.25),
    "1 % of it": lambda: read_records(0.01),
}


def measure(cluster: Cluster, program: str, read: str) -> float:
    """Runs one kind of read in a new process, with a new agent and an empty cache."""
    environment = {**cluster.env, "TORCHFS_BIN": program, "TORCHFS_CACHE_DIR": tempfile.mkdtemp(dir=cluster.directory)}
    try:
        return float(subprocess.check_output([sys.executable, __file__, "--read", read], env=environment, timeout=600))
    finally:
        subprocess.run([program, "agent", "stop", "--quiet"], env=environment, stdout=subprocess.DEVNULL, timeout=60)


def compare(programs: list[str]) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as directory, Cluster(programs[0], Path(directory), 1, 6) as cluster:
        cluster.start()
        cluster.run("policy", "set", "/", "--ec", "4+2")
        data = Path(directory, "data")
        (data / "small").mkdir(parents=True)
        (data / "large").write_bytes(os.urandom(LARGE_BYTES))
        for number in range(SMALL_FILES):
            (data / f"small/{number}").write_bytes(os.urandom(SAMPLE_BYTES))
        cluster.run("put", "-r", data, "/")
        for down in range(3):
            for read in READS:
                ratios = [f"{measure(cluster, program, read):.2f}" for program in programs]
                print(f"{down} down", read, *ratios, sep=" | ", flush=True)
            cluster.kill(f"store-{down}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    default = [str(REPOSITORY / "target/release/torchfs")]
    parser.add_argument("programs", nargs="*", default=default, help="each gets a column, and the first runs the cluster")
    parser.add_argument("--read", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.read is None:
        compare([os.path.abspath(program) for program in options.programs])
        return
    READS[options.read]()
    traffic = torchfs.stats("torchfs:///")["traffic"]
    print(traffic["received_bytes"] / traffic["used_bytes"])


if __name__ == "__main__":
    main()
