"""Unpacks shards of images, compares the result with `tar x`, and reads a shuffled epoch. Prints JSON. Started by run.sh."""

import argparse
import io
import json
import os
import random
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

from cluster import Cluster  # type: ignore[import-not-found,unused-ignore]
from harness import Failed, end_with_all, expect, run  # type: ignore[import-not-found,unused-ignore]
from PIL import Image
from torch.utils.data import DataLoader
from torchvision.transforms import PILToTensor  # type: ignore[import-untyped,unused-ignore]

import torchfs
from torchfs import announce

CLASSES, WORKERS, BATCH = 10, 2, 64
DEADLINE_SECONDS = 3600
GROWTH_PERCENT_MAX = 1


def main() -> None:
    parser = argparse.ArgumentParser(prog="run.sh", description="Prints one line of JSON for each case.")
    parser.add_argument("--members", type=int, default=100_000, metavar="N", help="PNG files in all shards (default 100000)")
    parser.add_argument("--shards", type=int, default=10, metavar="N", help="tar archives (default 10)")
    parser.add_argument("--side", type=int, default=64, metavar="PIXELS", help="side of an image (default 64: 12 KB)")
    options = parser.parse_args()
    end_with_all()
    run("ip", "link", "set", "lo", "up")
    with tempfile.TemporaryDirectory(prefix="unpack-") as disk:
        work = Path(disk)
        binary = Path(os.environ["TORCHFS"]).resolve()
        os.environ.update(TORCHFS_BIN=str(binary), TORCHFS_AGENT_DIR=f"{disk}/agent", TORCHFS_AGENT_IDLE="60s")
        shards = write_shards(work / "shards", options.members, options.shards, options.side)
        cluster = Cluster(binary)
        os.environ["TORCHFS_META"] = cluster.environment["TORCHFS_META"]
        try:
            cluster.wait_until_whole()
            measure(cluster, work, shards, options.members)
            cluster.close()
        except Failed as why:
            sys.exit(str(why))
        finally:
            cluster.end(keep_logs=False)


def write_shards(directory: Path, members: int, shards: int, side: int) -> list[Path]:
    """Writes images of noise. Each shard has some of every class."""
    directory.mkdir()
    paths, noise = [directory / f"{shard:05}.tar" for shard in range(shards)], random.Random(1)
    for shard, path in enumerate(paths):
        with tarfile.open(path, "w") as archive:
            for number in range(shard * members // shards, (shard + 1) * members // shards):
                image = io.BytesIO()
                Image.frombytes("RGB", (side, side), noise.randbytes(side * side * 3)).save(image, "PNG", compress_level=0)
                info = tarfile.TarInfo(f"class-{number % CLASSES}/{number:08}.png")
                info.size, info.mtime, info.mode = image.tell(), 1_700_000_000 + number, 0o444
                archive.addfile(info, io.BytesIO(image.getvalue()))
    return paths


def measure(cluster: Any, work: Path, shards: list[Path], members: int) -> None:
    expected = work / "expected"
    expected.mkdir()
    cluster.torchfs("put", "-r", shards[0].parent, "/shards", deadline=DEADLINE_SECONDS)
    os.sync()
    begin = time.monotonic()
    for shard in shards:
        run("tar", "xf", shard, "-C", expected, deadline=DEADLINE_SECONDS)
    tar_seconds = time.monotonic() - begin
    os.sync()
    tar = {"tar_seconds": tar_seconds, "tar_and_sync_seconds": time.monotonic() - begin}
    cases: list[tuple[str, list[Any], str]] = [
        ("stored", ["/shards/*.tar"], "/stored"), ("stored, again", ["/shards/*.tar"], "/stored"),
        ("local", shards, "/local"), ("local, again", shards, "/local"),
    ]
    for case, archives, target in cases:
        before, begin = cluster.status()["stored_bytes"], time.monotonic()
        report = json.loads(cluster.torchfs("unpack", "--json", *archives, target, deadline=DEADLINE_SECONDS))
        seconds, growth = time.monotonic() - begin, 100 * (cluster.status()["stored_bytes"] / before - 1)
        expect(report["files"] + report["unchanged"] == members, f"{case}: {report}")
        expect(case == "local" or growth < GROWTH_PERCENT_MAX, f"{case}: stored bytes grew by {growth:.1f} %")
        show(case, members=members, seconds=seconds, **tar, speed_to_tar=tar_seconds / seconds, growth_percent=growth)
    cluster.torchfs("rm", "-r", "--now", "/shards")
    for target in ("stored", "local"):
        cluster.torchfs("get", "-r", f"/{target}", work / target, deadline=DEADLINE_SECONDS)
        run("diff", "-r", expected, work / target, deadline=DEADLINE_SECONDS)
        expect(attributes(expected) == attributes(work / target), f"{target}: modes or times differ from those of tar")
        cluster.torchfs("agent", "start", "--cache-dir", work / f"{target}.cache")
        try:
            show(f"{target}, equal to tar x", **epoch(f"torchfs:///{target}", members))
        finally:
            cluster.torchfs("agent", "stop")


def attributes(directory: Path) -> dict[Path, tuple[int, int]]:
    found = ((path.relative_to(directory), path.stat()) for path in directory.glob("*/*"))
    return {path: (status.st_mode, status.st_mtime_ns) for path, status in found}


def epoch(url: str, members: int) -> dict[str, float]:
    """Reads all images once, in a shuffled and announced order."""
    dataset = torchfs.ImageFolder(url, PILToTensor())
    loader = announce(DataLoader(dataset, batch_size=BATCH, shuffle=True, num_workers=WORKERS))
    begin = time.monotonic()
    samples = sum(len(labels) for _, labels in loader)
    seconds, counts = time.monotonic() - begin, torchfs.stats(url)["epochs"][-1]
    expect(samples == members, f"the epoch had {samples} of {members} samples")
    opens = {name: counts[name] for name in ("entries", "hits", "late", "misses")}
    return {"epoch_images_per_second": samples / seconds, **opens}


def show(case: str, **figures: float) -> None:
    print(json.dumps({"case": case, **{name: round(value, 3) for name, value in figures.items()}}), flush=True)


if __name__ == "__main__":
    main()
