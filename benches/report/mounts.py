"""The same work on TorchFS, SeaweedFS and the local disk, in turns."""

from __future__ import annotations

import contextlib
import os
import statistics
import sys
from collections.abc import Callable, Iterator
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
    read_seconds,
    scaled,
    seconds,
    shuffled,
)

IMAGES, IMAGE_BYTES = scaled(4000), 110_000
CHECKPOINT_BYTES = scaled(512 * MB)
WARM_EPOCHS = 3


def writing(system: LocalDisk, images: list[str]) -> Iterator[tuple[str, float]]:
    with system.mounted(is_read_only=False) as root:
        seconds("dd", f"if={MEMORY}/checkpoint", f"of={root}/checkpoint", "bs=4M", "conv=fsync", "status=none")
        if images:
            yield "import images, files/s", IMAGES / system.import_seconds(MEMORY / "images", root)


def reading(system: LocalDisk, images: list[str]) -> Iterator[tuple[str, float]]:
    def warm_rate() -> float:
        return statistics.median(IMAGES / read_seconds(root, shuffled(images, n), IMAGE_BYTES) for n in range(WARM_EPOCHS))

    order = shuffled(images, WARM_EPOCHS)
    drop_page_cache()
    with system.mounted(is_read_only=False) as root:
        yield "read the checkpoint, cold, MB/s", CHECKPOINT_BYTES / MB / read_seconds(root, ["checkpoint"], CHECKPOINT_BYTES)
        expect_same(MEMORY / "checkpoint", root / "checkpoint")
        if not images:
            return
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


def run(start: Callable[[], LocalDisk], images: list[str], titles: dict[str, str], name: str) -> Figures:
    """Each run has new servers, because SeaweedFS cannot run beside another system. Notes the title of the system."""
    with contextlib.closing(start()) as system:
        titles[name] = system.name
        return dict([*writing(system, images), *reading(system, images)])


def main() -> None:
    flags, weed = parse_flags(), sys.argv[sys.argv.index("--weed") + 1]
    starts: dict[str, Callable[[], LocalDisk]] = {"TorchFS": TorchFS, "TLS": partial(TorchFS, is_encrypted=True)}
    if baseline := os.environ.get("BASELINE"):
        starts["baseline"] = partial(TorchFS, baseline)
    if weed:
        starts["SeaweedFS"] = partial(SeaweedFS, weed)
    starts["local"] = LocalDisk
    (MEMORY / "checkpoint").write_bytes(os.urandom(CHECKPOINT_BYTES))
    images = [] if flags.only_large else make_files(MEMORY / "images", IMAGES, IMAGE_BYTES)
    keep_cores_awake()
    titles: dict[str, str] = {}
    results = alternate(flags, "mounts", {name: partial(run, start, images, titles, name) for name, start in starts.items()})
    ours, references = results["TorchFS"], [name for name in ("baseline", "SeaweedFS") if name in results]
    print(f"Runs of each: {flags.runs}.\n")
    print_head("work", *map(titles.__getitem__, results), *(f"TorchFS / {name}" for name in references))
    for work in ours[0]:
        figures = [column(runs, work) for runs in results.values()] + [ratios(ours, results[name], work) for name in references]
        print_row(work, *map(with_spread, figures))
    sys.exit(0 if weed else "SeaweedFS is missing: install micromamba, or name the program `weed` in WEED")


if __name__ == "__main__":
    main()
