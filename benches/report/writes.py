"""Writes through mounts: TorchFS with and without write-back, SeaweedFS, and FUSE without a network."""

from __future__ import annotations

import contextlib
import os
import shutil
import statistics
import sys
import sysconfig
import traceback
from collections.abc import Callable

from systems import Bindfs, LocalDisk, SeaweedFS, TorchFS
from work import (
    IS_TINY,
    MB,
    MEMORY,
    drop_page_cache,
    expect_same,
    keep_cores_awake,
    print_head,
    print_row,
    ratio,
    scaled,
    seconds,
    torchfs_seconds,
)

TREE, ARCHIVE, CHECKPOINT = MEMORY / "tree", MEMORY / "tree.tar", MEMORY / "checkpoint"
CHECKPOINT_BYTES = scaled(512 * MB)
ROUNDS = 3


def tree_sizes() -> list[int]:
    return [path.stat().st_size for path in TREE.rglob("*") if path.is_file()]


def rates(system: LocalDisk, rounds: int) -> dict[str, float]:
    files, found = len(tree_sizes()), []
    with system.mounted(is_read_only=False) as root:
        # The first write of a new cluster may wait for its start.
        seconds("dd", f"if={ARCHIVE}", f"of={root}/first", "conv=fsync", "status=none", "bs=4M")
        for number in range(rounds):
            copy, unpacked = root / f"copy-{number}", root / f"unpacked-{number}"
            unpacked.mkdir()
            row = {"`cp -r`, files/s": files / seconds("cp", "-r", TREE, copy)}
            row["`tar x`, files/s"] = files / seconds("tar", "-C", unpacked, "-xf", ARCHIVE)
            expect_same(TREE, unpacked / TREE.name)
            row["`rm -rf`, files/s"] = 2 * files / seconds("rm", "-rf", copy, unpacked)
            write = ["dd", f"if={CHECKPOINT}", f"of={root}/checkpoint-{number}", "bs=4M", "conv=fsync", "status=none"]
            row["checkpoint with fsync, MB/s"] = CHECKPOINT_BYTES / MB / seconds(*write)
            found.append(row)
    return {work: statistics.median(row[work] for row in found) for work in found[0]}


def against_put(system: TorchFS) -> list[str]:
    """Compares what a mount writes with what `torchfs put` does."""

    def stored_share(write: Callable[[], object]) -> str:
        before = system.cluster.status()["stored_bytes"]
        write()
        return ratio(system.cluster.status()["stored_bytes"] - before, sum(tree_sizes()))

    def read_seconds(name: str) -> float:
        drop_page_cache()
        with system.mounted(is_read_only=True) as root:
            return seconds("diff", "--brief", "--recursive", TREE, root / name)

    with system.mounted(is_read_only=False) as root:
        copied = stored_share(lambda: (seconds("cp", "-r", TREE, root / "copied"), seconds("sync", root)))
        put = stored_share(lambda: torchfs_seconds("put", "-r", TREE, "/put"))
        writes = [
            torchfs_seconds("put", CHECKPOINT, f"/put-{number}")
            / seconds("dd", f"if={CHECKPOINT}", f"of={root}/dd-{number}", "bs=4M", "conv=fsync", "status=none")
            for number in range(ROUNDS)
        ]
    reads = statistics.median(read_seconds("put") / read_seconds("copied") for _ in range(ROUNDS))
    return [
        f"- With write-back, the copied tree is stored in {copied} times its size, and that of `torchfs put -r` in {put} times.",
        f"  It is read cold at {reads:.2f} of the rate of that one.",
        f"- A checkpoint is written at {statistics.median(writes):.2f} of the rate of `torchfs put`.",
    ]


def main() -> None:
    weed, baseline = sys.argv[sys.argv.index("--weed") + 1], os.environ.get("BASELINE")
    skipped = shutil.ignore_patterns("site-packages", "dist-packages", "__pycache__", "*.a", "*.so", "*.whl", "test")
    shutil.copytree(sysconfig.get_paths()["stdlib"] + ("/email" if IS_TINY else ""), TREE, ignore=skipped)
    seconds("tar", "-C", MEMORY, "-cf", ARCHIVE, TREE.name)
    CHECKPOINT.write_bytes(os.urandom(CHECKPOINT_BYTES))
    keep_cores_awake()
    columns = {}
    with contextlib.closing(TorchFS(has_write_back=True)) as system:
        columns["TorchFS with write-back"] = rates(system, ROUNDS)
        notes = against_put(system)
    # The systems that need seconds for each command run once.
    others: dict[str, tuple[Callable[[], LocalDisk], int]] = {
        "TorchFS": (TorchFS, 1),
        **({"baseline": (lambda: TorchFS(baseline), 1)} if baseline else {}),
        "SeaweedFS": (lambda: SeaweedFS(weed), 1),
        "bindfs": (Bindfs, ROUNDS),
    }
    for title, (start, rounds) in others.items():
        try:
            with contextlib.closing(start()) as other:
                columns[other.name] = rates(other, rounds)
        except Exception:
            traceback.print_exc()
            columns[title] = {}
    print_head(f"{len(tree_sizes()):,} files", *columns)
    for work in max(columns.values(), key=len):
        print_row(work, *(f"{column[work]:,.0f}" if column else "failed" for column in columns.values()))
    print("", *notes, sep="\n")
    sys.exit(0 if all(columns.values()) else 1)


if __name__ == "__main__":
    main()
