"""Copies a snapshot between a bucket in memory and two clusters, and prints the rate and peak memory of each sync.

The bucket has no latency, so the costs of TorchFS weigh more than with a real one. Started by run.sh, which ends all processes.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

TORCHFS = os.environ["TORCHFS"]
NEAR = "127.0.0.1:7100"
FAR = "127.0.0.1:7200"
BUCKET_PORT = 9000


def torchfs(*arguments: str) -> None:
    subprocess.run([TORCHFS, "--quiet", *arguments], stdout=subprocess.DEVNULL, timeout=3600, check=True)


def start_cluster(address: str) -> None:
    command = [TORCHFS, "up", "--data", tempfile.mkdtemp(), "--listen", address, "--metas", "1", "--stores", "3", "--ec", "2+1"]
    subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    deadline = time.monotonic() + 60
    while subprocess.run([TORCHFS, "put", "--meta", address, __file__, "/ready"], capture_output=True, check=False).returncode:
        if time.monotonic() > deadline:
            sys.exit(f"the cluster at {address} did not start")
        time.sleep(0.2)


def start_bucket(files: int, file_bytes: int) -> None:
    program = Path(__file__).with_name("memory_bucket.py")
    bucket = subprocess.Popen([sys.executable, program, str(BUCKET_PORT), str(files), str(file_bytes)], stdout=subprocess.PIPE)
    if not bucket.stdout or not bucket.stdout.readline():
        sys.exit("the bucket did not start")
    os.environ.update(AWS_ENDPOINT_URL=f"http://127.0.0.1:{BUCKET_PORT}", AWS_REGION="us-east-1")
    os.environ.update(AWS_ACCESS_KEY_ID="unused", AWS_SECRET_ACCESS_KEY="unused")


def measure(title: str, *arguments: str, plain_seconds: float | None = None) -> float:
    """Prints the row of one sync, and returns its time."""
    began = time.monotonic()
    process = subprocess.Popen([TORCHFS, "sync", "--json", *arguments], stdout=subprocess.PIPE)
    _, status, usage = os.wait4(process.pid, 0)
    seconds = time.monotonic() - began
    if status or not process.stdout:
        sys.exit(f"{title} failed")

    report = json.load(process.stdout)
    files = report["copied_files"] + report["unchanged"] + report.get("shared_files", 0)
    ratio = f"{plain_seconds / seconds:.2f}" if plain_seconds else ""
    rate = f"{seconds:.1f} | {files / seconds:,.0f} | {ratio}"
    print(f"| {title} | {rate} | {report['copied_bytes'] / 1e6:,.1f} | {usage.ru_maxrss / 1024:.0f} |", flush=True)
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(prog="run.sh", description=__doc__)
    parser.add_argument("--files", type=int, default=100_000, metavar="N", help="1,000 in each directory (default 100000)")
    parser.add_argument("--file-bytes", type=int, default=1000, metavar="N", help="the bucket holds three copies (default 1000)")
    parser.add_argument("--short", action="store_true", help="only the import, the export and the restore")
    options = parser.parse_args()
    start_bucket(options.files, options.file_bytes)
    start_cluster(NEAR)
    start_cluster(FAR)
    os.environ["TORCHFS_META"] = NEAR

    print(f"{options.files:,} files of {options.file_bytes:,} bytes\n")
    print("| sync | seconds | files/s | rate / plain | MB moved | peak RSS, MiB |\n|---|---|---|---|---|---|")
    plain_import = measure("plain import", "s3://vault/seed", "/data")
    torchfs("snapshot", "--no-index", "/data", "v1")
    plain_export = None if options.short else measure("plain export", "/data", "s3://vault/plain")
    measure("export", "/data@v1", "s3://vault/export", plain_seconds=plain_export)
    measure("restore", "--meta", FAR, "s3://vault/export", "/restored@v1", plain_seconds=plain_import)
    if options.short:
        return

    measure("to a second cluster", "/data@v1", "/data@v1", "--to-meta", FAR, plain_seconds=plain_import)
    torchfs("mv", "/data/0000", "/data/renamed")
    torchfs("snapshot", "--no-index", "/data", "v2")
    measure("export after a rename", "--delete", "/data@v2", "s3://vault/export")
    measure("to a second cluster after a rename", "/data@v2", "/data@v2", "--to-meta", FAR)


if __name__ == "__main__":
    main()
