"""The cases for `torchfs sync`: a round trip with interruptions, and the rate of an import."""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import time

from harness import expect, run, wait_until  # type: ignore[import-not-found,unused-ignore]
from servers import Dataset, Garage, Proxy, new_directory, proxied, rclone
from work import MB, expect_same, print_head, print_row, ratio, torchfs_seconds  # type: ignore[import-not-found,unused-ignore]

INTERRUPTIONS = 10


def dataset_of(garage: Garage, options: argparse.Namespace) -> Dataset:
    return garage.dataset(options.images, options.large_files, options.large_mb * MB)


def content_requests(proxy: Proxy) -> int:
    """Requests that read, write or delete objects."""
    return sum(not line.startswith("HEAD ") and "list-type=" not in line for line in proxy.requests())


def interrupt(proxy: Proxy, command: list[str], requests: int, how: signal.Signals) -> bool:
    """Sends a signal after some requests. Returns whether the command was still running."""
    proxy.clear()
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    wait_until("the copy makes progress", lambda: process.poll() is not None or content_requests(proxy) >= requests, 600)
    process.send_signal(how)
    code = process.wait(60)
    expect(code in (0, 130, -how), f"{command} ended with code {code}")
    return code != 0


def interrupted_sync(title: str, source: str, target: str, options: argparse.Namespace) -> None:
    command, interrupted, requests = [os.environ["TORCHFS"], "--quiet", "sync", "--json", source, target], 0, 0
    with proxied(options.delay_ms) as proxy:
        for number in range(INTERRUPTIONS):
            how = signal.SIGKILL if number % 2 else signal.SIGINT
            interrupted += interrupt(proxy, command, options.images // (INTERRUPTIONS + 2), how)
            requests += content_requests(proxy)
        proxy.clear()
        run(*command, deadline=1800)
        requests += content_requests(proxy)
        proxy.clear()
        again = json.loads(run(*command, deadline=1800))
        repeated = content_requests(proxy)
    print_row(title, str(interrupted), f"{again['unchanged']:,}", f"{requests:,}", str(again["copied_bytes"]), str(repeated))
    expect(again["copied_files"] == repeated == 0, f"the second run transferred something: {again}")


def round_trip(garage: Garage, options: argparse.Namespace) -> None:
    """into TorchFS and into another bucket, each interrupted ten times; compares all bytes"""
    dataset, copy, exported = dataset_of(garage, options), new_directory() / "copy", f"export-{time.time_ns()}"
    rclone("mkdir", f"s3:{exported}")
    print_head("copy", "interrupted", "files", "requests for content", "second run: bytes", "its requests for content")
    interrupted_sync("bucket to TorchFS", f"s3://{dataset.bucket}", "/round-trip", options)
    interrupted_sync("TorchFS to another bucket", "/round-trip", f"s3://{exported}", options)
    torchfs_seconds("get", "-r", "/round-trip", copy)
    expect_same(dataset.directory, copy)
    # The server has computed the MD5 of each small object. Objects in parts have none.
    rclone("check", "--fast-list", "--exclude=/large/**", dataset.directory, f"s3:{exported}")
    rclone("check", "--download", "--include=/large/**", dataset.directory, f"s3:{exported}")
    print("\nThe files in TorchFS and the objects in the second bucket have the bytes of the source.")


def import_rate(garage: Garage, options: argparse.Namespace) -> None:
    """torchfs sync against rclone copy to the local disk, with the same number of requests in flight"""
    dataset = dataset_of(garage, options)
    print_head(
        f"import, {options.delay_ms} ms per request", "`torchfs sync`", "`rclone copy`", "ratio", "rclone and sync(2)", "ratio"
    )
    parts = [
        ("images", "PNG files, files/s", options.images),
        ("large", "large files, MB/s", options.large_files * options.large_mb),
    ]
    # By default rclone asks for the time of each object, and for its size again, in requests of their own.
    fastest = [f"--transfers={options.requests}", "--fast-list", "--use-server-modtime", "--s3-no-head-object"]
    with proxied(options.delay_ms):
        for prefix, title, amount in (part for part in parts if part[2]):
            os.sync()
            ours = torchfs_seconds("sync", f"--requests={options.requests}", f"s3://{dataset.bucket}/{prefix}", f"/rate/{prefix}")
            began, copy = time.monotonic(), new_directory()
            rclone("copy", *fastest, f"s3:{dataset.bucket}/{prefix}/", copy)
            theirs = time.monotonic() - began
            os.sync()
            durable = time.monotonic() - began
            expect_same(dataset.directory / prefix, copy)
            baselines = [cell for peer in (theirs, durable) for cell in (f"{amount / peer:,.0f}", ratio(peer, ours))]
            print_row(title, f"{amount / ours:,.0f}", *baselines)
