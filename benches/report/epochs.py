"""One reader on a read-only mount: epochs that are larger than the cache, and epochs that are in memory."""

from __future__ import annotations

import json
import shutil
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

from work import (
    MEMORY,
    drop_page_cache,
    keep_cores_awake,
    make_files,
    print_head,
    print_row,
    ratio,
    read_seconds,
    scaled,
    shuffled,
    start_cluster,
    torchfs_seconds,
)

FILES, FILE_BYTES = scaled(10_000), 65_536
# The first epoch fills the cache, and is left out.
EPOCHS = 3
# Before Linux 6.16 names expire after a second, and real epochs take longer than that.
NAME_EXPIRY_SECONDS = 1.2


def get_rate() -> float:
    drop_page_cache()
    rate = FILES / torchfs_seconds("get", "-r", "/data", MEMORY / "copy")
    shutil.rmtree(MEMORY / "copy")
    return rate


def fetched_bytes(root: Path) -> int:
    return int(json.loads((root / ".torchfs/stats").read_text())["cache"]["storage_bytes"])


def larger_than_cache(cluster: Any, paths: list[str], *, announce: bool) -> None:
    mount = cluster.mount(f"mount-{len(cluster.mounts)}", ["-o", "ro", "--cache-size", str(FILES * FILE_BYTES // 4)])
    read_seconds(mount.point, shuffled(paths, 0), FILE_BYTES, announce=announce)
    rates, baselines, before = [], [], fetched_bytes(mount.point)
    for epoch in range(1, EPOCHS):
        baselines.append(get_rate())
        drop_page_cache()
        rates.append(FILES / read_seconds(mount.point, shuffled(paths, epoch), FILE_BYTES, announce=announce))
    fetched = (fetched_bytes(mount.point) - before) / (len(rates) * FILES * FILE_BYTES)
    mount.stop()
    rate, baseline = statistics.mean(rates), statistics.mean(baselines)
    work = f"a quarter cached, {'announced' if announce else 'no order'}"
    print_row(work, f"{rate:,.0f}", f"`get -r`: {baseline:,.0f}", ratio(rate, baseline), f"{fetched:.1%}")


def in_memory(cluster: Any, paths: list[str], local: Path, work: str, wrapper: list[str]) -> None:
    mount = cluster.mount(f"mount-{len(cluster.mounts)}", ["-o", "ro", "--cache-size", "4GiB"], wrapper)
    # The kernel gets the content in the first epoch, and lasting attributes in the second.
    read_seconds(mount.point, paths, FILE_BYTES, announce=True)
    read_seconds(local, paths, FILE_BYTES)
    pairs, before = [], fetched_bytes(mount.point)
    for epoch in range(1 + EPOCHS):
        time.sleep(NAME_EXPIRY_SECONDS)
        pairs.append([FILES / read_seconds(root, shuffled(paths, epoch), FILE_BYTES) for root in (mount.point, local)])
    fetched = (fetched_bytes(mount.point) - before) / (len(pairs) * FILES * FILE_BYTES)
    mount.stop()
    rate, baseline = (statistics.median(rates) for rates in zip(*pairs[1:]))
    print_row(work, f"{rate:,.0f}", f"local disk: {baseline:,.0f}", ratio(rate, baseline), f"{fetched:.1%}")


def main() -> None:
    local = Path(tempfile.mkdtemp())
    paths = make_files(local / "data", FILES, FILE_BYTES)
    cluster = start_cluster()
    torchfs_seconds("put", "-r", local / "data", "/data")
    keep_cores_awake()
    print_head("later epochs", "files/s", "baseline, files/s", "ratio", "fetched")
    larger_than_cache(cluster, paths, announce=False)
    larger_than_cache(cluster, paths, announce=True)
    in_memory(cluster, paths, local, "all in memory", [])
    in_memory(cluster, paths, local, "all in memory, as before Linux 6.16", ["env", "TORCHFS_ASSUME_LINUX=5.15"])


if __name__ == "__main__":
    main()
