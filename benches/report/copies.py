"""`torchfs put`, `get` and `sync` between memory and a cluster, against `cp` between memory and the same disk."""

from __future__ import annotations

import shutil
import statistics
import tempfile
from collections.abc import Iterator
from pathlib import Path

from work import (
    MB,
    MEMORY,
    drop_page_cache,
    expect_same,
    keep_cores_awake,
    make_files,
    print_head,
    print_row,
    ratio,
    scaled,
    seconds,
    start_cluster,
    torchfs_seconds,
)

LARGE_FILES, LARGE_BYTES = 6, scaled(80 * MB)
SMALL_FILES, SMALL_BYTES = scaled(10_000), 16_384
ROUNDS = 3


def one_round(source: Path, number: int) -> Iterator[tuple[float, float]]:
    """The seconds of TorchFS and of the baseline: in, out, and in again without a change."""
    stored, local, copy = f"/{source.name}-{number}", Path(tempfile.mkdtemp()) / "copy", MEMORY / "copy"
    drop_page_cache()
    put = torchfs_seconds("put", "-r", "-p", source, stored)
    yield put, seconds("cp", "-a", source, local) + seconds("sync", "--file-system", local)
    drop_page_cache()
    get = torchfs_seconds("get", "-r", stored, copy)
    expect_same(source, copy)
    shutil.rmtree(copy)
    yield get, seconds("cp", "-r", local, copy)
    shutil.rmtree(copy)
    # Two slashes mark the path in TorchFS.
    yield torchfs_seconds("sync", source, f"/{stored}"), seconds("cp", "-a", "--update", "-T", source, local)


def compare(source: Path, works: list[str], amount: float) -> None:
    rounds = [list(one_round(source, number)) for number in range(ROUNDS)]
    for work, pairs in zip(works, zip(*rounds)):
        ours, baseline = (amount / statistics.median(times) for times in zip(*pairs))
        print_row(work, f"{ours:,.0f}", f"{baseline:,.0f}", ratio(ours, baseline))


def main() -> None:
    make_files(MEMORY / "large", LARGE_FILES, LARGE_BYTES)
    make_files(MEMORY / "small", SMALL_FILES, SMALL_BYTES)
    start_cluster()
    keep_cores_awake()
    print_head("work", "TorchFS", "`cp`", "ratio")
    compare(MEMORY / "large", ["`put -r` of large files, MB/s", "`get -r` of them, MB/s"], LARGE_FILES * LARGE_BYTES / MB)
    works = ["`put -r` of small files, files/s", "`get -r` of them, files/s", "`sync` of them, unchanged, files/s"]
    compare(MEMORY / "small", works, SMALL_FILES)


if __name__ == "__main__":
    main()
