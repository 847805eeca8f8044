"""check.py TORCHFS SCRATCH: runs the programs of this directory on a new cluster, and checks their output. `run` starts it.

Fashion-MNIST is by Han Xiao, Kashif Rasul and Roland Vollgraf of Zalando Research.
"""

from __future__ import annotations

import gzip
import os
import re
import struct
import subprocess
import sys
import time
import zlib
from pathlib import Path

DATASET = Path("/usr/share/datasets/fashion-mnist")
SIDE = 28


def png(pixels: bytes) -> bytes:
    rows = b"".join(b"\0" + pixels[start : start + SIDE] for start in range(0, len(pixels), SIDE))
    chunks = [b"IHDR" + struct.pack(">IIB4x", SIDE, SIDE, 8), b"IDAT" + zlib.compress(rows), b"IEND"]
    return b"\x89PNG\r\n\x1a\n" + b"".join(struct.pack(f">I{len(it)}sI", len(it) - 4, it, zlib.crc32(it)) for it in chunks)


def write_images(split: str, directory: Path) -> int:
    """Writes a directory for each class, and returns the bytes of all."""
    images = gzip.decompress((DATASET / f"{split}-images-idx3-ubyte.gz").read_bytes())[16:]
    labels = gzip.decompress((DATASET / f"{split}-labels-idx1-ubyte.gz").read_bytes())[8:]
    for label in set(labels):
        (directory / str(label)).mkdir(parents=True)
    paths = (directory / f"{label}/{number:05}.png" for number, label in enumerate(labels))
    return sum(path.write_bytes(png(images[at * SIDE**2 : (at + 1) * SIDE**2])) for at, path in enumerate(paths))


def output(*command: str | Path) -> str:
    text = subprocess.check_output(command, text=True, timeout=1800)
    print(text, end="", flush=True)
    return text


def check_training(cache: Path, cache_bytes: int) -> None:
    command = ["train-candle", "/fashion@v1", "/model.safetensors", str(cache), str(cache_bytes)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as first:
        assert first.stdout
        print(first.stdout.readline(), "killed", sep="")
        first.kill()
    text = output(*command)
    resumed = int(re.findall(r"resumed in epoch 0 after (\d+)", text)[0])
    epochs = [(int(hits), int(opens)) for hits, opens in re.findall(r"(\d+) of (\d+) samples", text)]
    assert resumed > 0 and [opens for _, opens in epochs] == [60_000 - resumed, 60_000]
    assert all(hits >= 0.95 * opens for hits, opens in epochs)
    assert float(text.split()[-1]) > 0.75


def check_query() -> None:
    text = output("query-datafusion")
    sums = [sum(value * 2654435761 % 1000000007 for value in range(label, 1_000_000, 3)) for label in range(3)]
    assert re.findall(r"\| \d +\| (\d+)", text) == [str(each) for each in sums]
    received, of_columns = map(int, re.findall(r"received (\d+) bytes for columns of (\d+)", text)[0])
    assert of_columns <= received <= 1.2 * of_columns


def main() -> None:
    torchfs, scratch = sys.argv[1], Path(sys.argv[2])
    if not DATASET.is_dir():
        sys.exit(f"{DATASET} is missing: install dataset-fashion-mnist")
    # The clusters and caches of the user stay untouched.
    for name in [name for name in os.environ if name.startswith("TORCHFS_")]:
        del os.environ[name]
    os.environ.update(TORCHFS_CREDENTIALS=str(scratch / "credentials"), TORCHFS_CACHE_DIR=str(scratch / "caches"))
    train_bytes = write_images("train", scratch / "fashion/train")
    write_images("t10k", scratch / "fashion/test")
    with subprocess.Popen([torchfs, "up", "--data", scratch / "cluster"], stdout=subprocess.DEVNULL) as cluster:
        try:
            deadline = time.monotonic() + 120
            while subprocess.run([torchfs, "ls", "/"], capture_output=True, check=False).returncode:
                assert cluster.poll() is None and time.monotonic() < deadline, "the cluster does not start"
                time.sleep(0.2)
            output(torchfs, "put", "-r", scratch / "fashion", "/")
            output(torchfs, "snapshot", "/fashion", "v1", "--index")
            check_query()
            assert re.findall(r"\d+", output("load-burn", "/fashion/test")) == ["10000", "0", "10000", "0", "0"]
            check_training(scratch / "cache", train_bytes // 4)
        finally:
            cluster.terminate()


if __name__ == "__main__":
    main()
