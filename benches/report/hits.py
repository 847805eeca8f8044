"""Hit rates that `torchfs sim` computes for the policies of a mount. They are the same on every machine."""

import json
import os
import subprocess

from work import print_head, print_row, scaled

CACHES = ("5%", "25%", "50%", "75%")
# Eviction and prefetch policies. Plain LRU is the baseline.
POLICIES = [
    *((eviction, "none") for eviction in ("lru", "fifo", "lfu", "filo", "schedule")),
    *(("fifo", prefetch) for prefetch in ("sequential", "history", "auto")),
    ("schedule", "schedule"),
]


def cells(order: str, eviction: str, prefetch: str) -> tuple[str, str]:
    """The hits, and the fetched bytes beside those of Belady's rule."""
    options = f"--files {scaled(2000)} --epochs 5 --fetch-opens 4 --fetches 8 --cache {','.join(CACHES)} --json"
    command = [os.environ["TORCHFS"], "sim", *options.split(), "--order", order, "--policy", eviction, "--prefetch", prefetch]
    runs = json.loads(subprocess.check_output(command))["runs"]
    hits = (f"{100 * run['hit_rate']:.2f}" for run in runs)
    quarter = runs[CACHES.index("25%")]
    return " / ".join(hits), f"{quarter['storage_bytes_per_epoch'] / quarter['optimum_bytes_per_epoch']:.3f}"


def main() -> None:
    print_head("eviction", "prefetch", "shuffled: hits, %", "fetched", "directory order: hits, %", "fetched")
    for policies in POLICIES:
        print_row(*policies, *cells("shuffled", *policies), *cells("sequential", *policies))


if __name__ == "__main__":
    main()
