"""The flags of the sections that repeat their runs. main.py checks them, and passes its arguments on to these sections."""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Sequence
from pathlib import Path

MIB = 1 << 20
# The names for --systems, and the titles of their rows.
SYSTEMS = {
    "torchfs": "TorchFS, full shuffle",
    "rust": "TorchFS, full shuffle, Rust",
    "rust-shared": "TorchFS, full shuffle, Rust, shared cache",
    "window": "TorchFS, window",
    "tls": "TorchFS, window, with TLS",
    "tar": "TorchFS, tar records",
    "indexed-tar": "TorchFS, indexed tar records",
    "mount": "TorchFS, mount",
    "baseline": "baseline, full shuffle",
    "baseline-tar": "baseline, tar records",
    "baseline-mount": "baseline, mount",
    "litdata": "LitData",
    "webdataset": "webdataset",
    "s3torchconnector": "s3torchconnector",
    "local": "local disk",
}
# The systems that benches/loader runs, and its word for their cache.
RUST_CACHES = {"rust": "private", "rust-shared": "shared"}
DEFAULT_SYSTEMS = ["torchfs", *RUST_CACHES, "window", "tls", "tar", "indexed-tar", "litdata", "webdataset", "local"]
CEILING_ROWS = ("shards", "shards-stream", "load-18")
RANK_KINDS = ("files", "tar", "lines")
RANK_FRONT_ENDS = ("url", "mount", "rust")
NAMESPACE_STEPS = (
    *("unpack", "idle", "sync", "fsck", "backup", "restart", "snapshot"),
    *("remove", "restore", "check", "replace", "put", "lazy"),
)
# The default window has an eighth of the samples, and a window needs 64.
SAMPLES_MIN = 640


def positive(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"'{text}' is not a whole number above 0")
    return int(text)


def numbers(text: str) -> list[int]:
    return list(dict.fromkeys(map(positive, text.split(","))))


def sample_count(text: str) -> int:
    if positive(text) < SAMPLES_MIN:
        raise argparse.ArgumentTypeError(f"{text} samples are too few for a window: give at least {SAMPLES_MIN}")
    return int(text)


def systems(text: str) -> list[str]:
    if unknown := [name for name in text.split(",") if name not in SYSTEMS]:
        raise argparse.ArgumentTypeError(f"no system '{unknown[0]}': choose from {', '.join(SYSTEMS)}")
    return [name for name in SYSTEMS if name in text.split(",")]


def some_of(noun: str, choices: Sequence[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        if unknown := [name for name in text.split(",") if name not in choices]:
            raise argparse.ArgumentTypeError(f"no {noun} '{unknown[0]}': choose from {', '.join(choices)}")
        return text.split(",")

    return parse


def add_flags(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("sections that repeat their runs").add_argument
    add("--runs", type=positive, metavar="N", help="alternating runs of each system (default 5; fewer in long sections)")
    add("--json", type=Path, metavar="FILE", help="append the unrounded figures of each run, as one line of JSON")
    add = parser.add_argument_group("loaders, prefetching, scattered, serial and gpu_batches").add_argument
    add("--bytes", type=numbers, metavar="N,...", help="sizes of a sample (default 110000 and 12000, or one of them)")
    add("--samples", type=sample_count, metavar="N", help="per size (default 880 MB; `prefetching` 96 MB; `scattered` 40000)")
    add = parser.add_argument_group("loaders").add_argument
    default = f"{','.join(DEFAULT_SYSTEMS)}, and baseline if BASELINE is set"
    add("--systems", type=systems, metavar="NAME,...", help=f"some of {', '.join(SYSTEMS)} (default {default})")
    add("--window", type=positive, metavar="MIB", help="window of the sampler in MiB (default: half the cache, at most 256)")
    add = parser.add_argument_group("ceilings").add_argument
    add("--rows", type=some_of("row", CEILING_ROWS), metavar="NAME,...", help=f"some of {', '.join(CEILING_ROWS)}")
    add("--slowdown", type=positive, metavar="N", help="how many times slower an emulated core is (default 25 to 100, by row)")
    add("--longer", type=positive, default=1, metavar="N", help="transfer N times 512 MiB in the emulated pass")
    add = parser.add_argument_group("gpu_weights, gpu_batches and gpu_training").add_argument
    add("--device", choices=("cuda", "cpu"), default="cuda", help="cpu tries the benchmark without a GPU")
    add("--gigabytes", type=positive, default=4, metavar="N", help="size of the model or the dataset (default 4)")
    add("--only", type=re.compile, metavar="REGEX", help="only the rows whose first cells match, as in 'dcp.load: TorchFS'")
    add = parser.add_argument_group("mounts and gateway").add_argument
    add("--only-large", action="store_true", help="measure only the large file or object")
    add = parser.add_argument_group("text").add_argument
    add("--only-lines", action="store_true", help="leave out Parquet and the mixes")
    add = parser.add_argument_group("dlio").add_argument
    add("--shapes", type=lambda text: text.split(","), metavar="NAME,...", help="some of resnet50, cosmoflow, retinanet")
    add("--no-compute", action="store_true", help="leave out the runs with an emulated accelerator")
    add = parser.add_argument_group("large_namespace").add_argument
    needs = "all but the last two need unpack, and restore needs backup"
    steps = some_of("step", NAMESPACE_STEPS)
    add("--steps", type=steps, metavar="NAME,...", help=f"some of {', '.join(NAMESPACE_STEPS)}; {needs}")
    add = parser.add_argument_group("ranks").add_argument
    add("--kinds", type=some_of("kind", RANK_KINDS), metavar="NAME,...", help=f"some of {', '.join(RANK_KINDS)}")
    front_ends = some_of("front end", RANK_FRONT_ENDS)
    add("--front-ends", type=front_ends, metavar="NAME,...", help=f"some of {', '.join(RANK_FRONT_ENDS)}")
    sized = "scale, metadata, index, restarts, listing, bucket_mounts, large_namespace and ranks"
    add = parser.add_argument_group(sized).add_argument
    default = "100000,1000000; `index` 10000,1000000; `listing` 1000000; `large_namespace` 2000000,20000000"
    default += "; `ranks` 128000,1280000"
    add("--files", type=numbers, metavar="N,...", help=f"sizes of the dataset (default {default})")


def parse_flags(default_runs: int = 5) -> argparse.Namespace:
    """The flags, for the program of a section."""
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--tiny", action="store_true")
    add_flags(parser)
    flags = parser.parse_known_args()[0]
    flags.runs = flags.runs or (1 if flags.tiny else default_runs)
    return flags
