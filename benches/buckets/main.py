"""Runs the cases of the benchmark for buckets, and prints Markdown. Started by run.sh."""

from __future__ import annotations

import argparse
import os
import sys
import time
from pathlib import Path

import lazy
import transfers
from harness import Failed, end_with_all  # type: ignore[import-not-found,unused-ignore]
from servers import Garage
from work import start_cluster  # type: ignore[import-not-found,unused-ignore]

CASES = {
    "rate": transfers.import_rate,
    "round-trip": transfers.round_trip,
    "names": lazy.names,
    "epoch": lazy.first_epoch,
}


def arguments() -> argparse.Namespace:
    cases = "".join(f"  {name:12}{case.__doc__}\n" for name, case in CASES.items())
    parser = argparse.ArgumentParser(
        prog="run.sh",
        description="Measures copies between a bucket of Garage and a cluster on this machine.",
        epilog=f"cases:\n{cases}\nThe buckets stay in $BUCKETS (default: ~/.cache/torchfs-suites/buckets) until you delete it.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("cases", nargs="*", metavar="CASE", help="default: all")
    parser.add_argument("--images", type=int, default=70_000, metavar="N", help="PNG files (default 70000)")
    parser.add_argument("--large-files", type=int, default=4, metavar="N", help="large files (default 4)")
    parser.add_argument("--large-mb", type=int, default=100, metavar="N", help="size of each (default 100)")
    parser.add_argument("--delay-ms", type=int, default=20, metavar="N", help="delay of each request (default 20)")
    parser.add_argument("--requests", type=int, default=256, metavar="N", help="in flight in `rate` (default 256)")
    parser.add_argument("--names", type=int, default=100_000, metavar="N", help="objects in `names` (default 100000)")
    options = parser.parse_args()
    if unknown := [name for name in options.cases if name not in CASES]:
        parser.error(f"no case {', '.join(unknown)}: choose from {', '.join(CASES)}")
    return options


def main() -> None:
    options = arguments()
    end_with_all()
    garage = Garage(Path(os.environ["BUCKETS"]))
    try:
        options.cluster = start_cluster()
        for name in options.cases or CASES:
            began = time.monotonic()
            print(f"\n## {name}\n", flush=True)
            CASES[name](garage, options)
            print(f"{name} took {time.monotonic() - began:.0f} s", file=sys.stderr)
    except Failed as why:
        sys.exit(str(why))
    finally:
        garage.close()


if __name__ == "__main__":
    main()
