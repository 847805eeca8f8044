"""The same work on TorchFS, SeaweedFS and the local disk, one after the other."""

from __future__ import annotations

import contextlib
import os
import statistics
import sys
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial

from options import parse_flags
from runs import Figures, alternate, column, ratios, with_spread
from systems import LocalDisk, SeaweedFS, TorchFS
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
    read_seconds,
    scaled,
    seconds,
    shuffled,
)

IMAGES, IMAGE_BYTES = scaled(4000), 110_000
CHECKPOINT_BYTES = scaled(512 * MB)
WARM_EPOCHS = 3


@dataclass
class Column:
    title: str
    rates: dict[str, float] = field(default_factory=dict)
    is_complete: bool = False


def writing(system: LocalDisk) -> Iterator[tuple[str, float]]:
    with system.mounted(is_read_only=False) as root:
        seconds("dd", f"if={MEMORY}/checkpoint", f"of={root}/checkpoint", "bs=4M", "conv=fsync", "status=none")
        yield "import images, files/s", IMAGES / system.import_seconds(MEMORY / "images", root)


def reading(system: LocalDisk, images: list[str]) -> Iterator[tuple[str, float]]:
    def warm_rate() -> float:
        return statistics.median(IMAGES / read_seconds(root, shuffled(images, n), IMAGE_BYTES) for n in range(WARM_EPOCHS))

    order = shuffled(images, WARM_EPOCHS)
    drop_page_cache()
    with system.mounted(is_read_only=False) as root:
        yield "read the checkpoint, cold, MB/s", CHECKPOINT_BYTES / MB / read_seconds(root, ["checkpoint"], CHECKPOINT_BYTES)
        expect_same(MEMORY / "checkpoint", root / "checkpoint")
        yield "cold epoch, 1 reader, read-write mount, files/s", IMAGES / read_seconds(root, order, IMAGE_BYTES)
        yield "warm epoch, read-write mount, files/s", warm_rate()
        expect_same(MEMORY / "images", root / "images")
    drop_page_cache()
    with system.mounted(is_read_only=True) as root:
        yield "cold epoch, 4 readers, files/s", IMAGES / read_seconds(root, order, IMAGE_BYTES, 4)
        yield "warm epoch, read-only mount, files/s", warm_rate()
        drop_page_cache()
        yield "epoch from the cache's disk, 4 readers, files/s", IMAGES / read_seconds(root, order, IMAGE_BYTES, 4)
    for readers, name in ((1, "1 reader"), (4, "4 readers")):
        drop_page_cache()
        with system.mounted(is_read_only=True) as root:
            elapsed = read_seconds(root, order, IMAGE_BYTES, readers, announce=system.takes_orders)
            yield f"cold epoch, {name}, announced, files/s", IMAGES / elapsed


def measure(title: str, start: Callable[[], LocalDisk], images: list[str]) -> Column:
    measured = Column(title)
    try:
        with contextlib.closing(start()) as system:
            measured.title = system.name
            measured.rates.update(writing(system))
            measured.rates.update(reading(system, images))
        measured.is_complete = True
    except Exception:
        traceback.print_exc()
    return measured


def compare_with_baseline(baseline: str, images: list[str]) -> None:
    """Two versions differ less than two runs do, so they take turns."""

    def run(program: str | None) -> Figures:
        with contextlib.closing(TorchFS(program)) as system:
            return dict([*writing(system), *reading(system, images)])

    flags = parse_flags()
    ours, theirs = alternate(flags, "mounts", {"TorchFS": partial(run, None), "baseline": partial(run, baseline)}).values()
    print(f"\nRuns of each: {flags.runs}.\n")
    print_head("work", "TorchFS", "baseline", "TorchFS / baseline")
    for work in ours[0]:
        print_row(work, *map(with_spread, (column(ours, work), column(theirs, work), ratios(ours, theirs, work))))


def main() -> None:
    weed = sys.argv[sys.argv.index("--weed") + 1]
    (MEMORY / "checkpoint").write_bytes(os.urandom(CHECKPOINT_BYTES))
    images = make_files(MEMORY / "images", IMAGES, IMAGE_BYTES)
    keep_cores_awake()
    local = measure("local disk", LocalDisk, images)
    peer = measure("SeaweedFS", lambda: SeaweedFS(weed), images)
    ours = measure("TorchFS", TorchFS, images)
    columns = [ours, peer, local]
    print_head("work", *(each.title for each in columns), "TorchFS / SeaweedFS")
    for work in max((each.rates for each in columns), key=len):
        cells = [f"{each.rates[work]:,.0f}" if work in each.rates else "failed" for each in columns]
        is_compared = work in ours.rates and work in peer.rates
        print_row(work, *cells, ratio(ours.rates[work], peer.rates[work]) if is_compared else "")
    if baseline := os.environ.get("BASELINE"):
        compare_with_baseline(baseline, images)
    sys.exit(0 if all(each.is_complete for each in columns) else 1)


if __name__ == "__main__":
    main()
