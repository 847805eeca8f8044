"""One reader of a cold large file on a mount, on TorchFS and SeaweedFS in turns."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable
from functools import partial

from options import parse_flags
from runs import Figures, alternate, column, ratios, with_spread
from systems import LocalDisk, SeaweedFS, TorchFS
from work import MB, MEMORY, drop_page_cache, expect_same, keep_cores_awake, print_head, print_row, read_seconds, scaled, seconds

SOURCE, FILE_BYTES = MEMORY / "large", scaled(512 * MB)


def run(start: Callable[[], LocalDisk]) -> Figures:
    """Each run has new servers, because SeaweedFS cannot run beside another system."""
    with contextlib.closing(start()) as system:
        with system.mounted(is_read_only=False) as root:
            seconds("dd", f"if={SOURCE}", f"of={root / SOURCE.name}", "bs=4M", "conv=fsync", "status=none")
        drop_page_cache()
        with system.mounted(is_read_only=False) as root:
            rate = FILE_BYTES / MB / read_seconds(root, [SOURCE.name], FILE_BYTES)
            expect_same(SOURCE, root / SOURCE.name)
    return {"mb_per_second": rate}


def main() -> None:
    flags, weed = parse_flags(), sys.argv[sys.argv.index("--weed") + 1]
    starts: dict[str, Callable[[], LocalDisk]] = {"TorchFS": TorchFS, "SeaweedFS": partial(SeaweedFS, weed)}
    if baseline := os.environ.get("BASELINE"):
        starts["baseline"] = partial(TorchFS, baseline)
    SOURCE.write_bytes(os.urandom(FILE_BYTES))
    keep_cores_awake()
    case = f"cold file of {FILE_BYTES / MB:,.0f} MB"
    results = alternate(flags, case, {name: partial(run, start) for name, start in starts.items()})
    print(f"Runs of each: {flags.runs}.\n")
    print_head(case, "MB/s", "of SeaweedFS")
    for name, runs in results.items():
        share = "" if name == "SeaweedFS" else with_spread(ratios(runs, results["SeaweedFS"], "mb_per_second"))
        print_row(name, with_spread(column(runs, "mb_per_second")), share)


if __name__ == "__main__":
    main()
