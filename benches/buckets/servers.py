"""Garage, the proxy in front of it, and buckets that are filled once and kept between runs."""

from __future__ import annotations

import gzip
import os
import random
import shutil
import struct
import subprocess
import tempfile
import urllib.request
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path

from harness import expect, run, wait_until  # type: ignore[import-not-found,unused-ignore]

FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
SIDE = 28
ADDRESS = "127.0.0.1:3900"
# They protect nothing: the server listens only inside the benchmark's network namespace.
KEY_ID, SECRET, REGION = "GK" + "0" * 24, "0" * 64, "garage"
CONFIG = """\
metadata_dir = "{directory}/meta"
data_dir = "{directory}/data"
db_engine = "lmdb"
replication_factor = 1
compression_level = "none"
rpc_bind_addr = "127.0.0.1:3901"
rpc_public_addr = "127.0.0.1:3901"
rpc_secret = "{secret}"
[s3_api]
s3_region = "{region}"
api_bind_addr = "{address}"
"""


@dataclass(frozen=True)
class Dataset:
    """Files on the local disk, and a bucket with the same content."""

    bucket: str
    directory: Path


class Garage:
    """One server. Commands of this process get its keys, and rclone knows it as `s3:`."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.config = directory, directory / "garage.toml"
        directory.mkdir(parents=True, exist_ok=True)
        self.config.write_text(CONFIG.format(directory=directory, secret=SECRET, region=REGION, address=ADDRESS))
        self.program = [f"{os.environ['SERVERS']}/garage", "--config", str(self.config)]
        self.process = subprocess.Popen([*self.program, "server"], env={"RUST_LOG": "error"})
        wait_until("Garage answers", lambda: subprocess.run([*self.program, "status"], capture_output=True).returncode == 0)
        if not (directory / "prepared").exists():
            node = subprocess.check_output([*self.program, "node", "id", "--quiet"], text=True).split("@")[0]
            run(*self.program, "layout", "assign", "--zone", "one", "--capacity", "100G", node)
            run(*self.program, "layout", "apply", "--version", "1")
            run(*self.program, "key", "import", "--yes", KEY_ID, SECRET)
            run(*self.program, "key", "allow", "--create-bucket", KEY_ID)
            (directory / "prepared").touch()
        os.environ.update(AWS_ACCESS_KEY_ID=KEY_ID, AWS_SECRET_ACCESS_KEY=SECRET, AWS_REGION=REGION)
        os.environ.update(RCLONE_CONFIG="/dev/null", RCLONE_CONFIG_S3_TYPE="s3", RCLONE_CONFIG_S3_PROVIDER="Other")
        os.environ.update(RCLONE_CONFIG_S3_ENV_AUTH="true", RCLONE_CONFIG_S3_REGION=REGION)
        use_endpoint(ADDRESS)

    def close(self) -> None:
        self.process.terminate()
        self.process.wait(60)

    def dataset(self, images: int, large_files: int = 0, large_bytes: int = 0) -> Dataset:
        """PNG files below `images/`, and random files below `large/`. An earlier run may have made them."""
        name = f"data-{images}-{large_files}-{large_bytes}"
        dataset, complete = Dataset(name, self.directory / name), self.directory / f"{name}.complete"
        if not complete.exists():
            shutil.rmtree(dataset.directory, ignore_errors=True)
            write_images(dataset.directory / "images", images)
            for number in range(large_files):
                (dataset.directory / "large").mkdir(exist_ok=True)
                (dataset.directory / f"large/{number}.bin").write_bytes(random.Random(number).randbytes(large_bytes + number))
            rclone("mkdir", f"s3:{name}")
            rclone("copy", "--transfers=32", "--no-check-dest", "--s3-no-head", dataset.directory, f"s3:{name}")
            complete.touch()
        return dataset


class Proxy:
    """Delays and records the requests to Garage."""

    def __init__(self, address: str) -> None:
        self.address = address

    def requests(self) -> list[str]:
        """Lines like `GET /bucket/key?query`."""
        with urllib.request.urlopen(f"http://{self.address}/_proxy/requests", timeout=60) as answer:
            return str(answer.read().decode()).splitlines()

    def clear(self) -> None:
        urllib.request.urlopen(f"http://{self.address}/_proxy/clear", timeout=60).close()


@contextmanager
def proxied(delay_ms: int) -> Iterator[Proxy]:
    """Meanwhile, torchfs and rclone reach Garage through a proxy."""
    with subprocess.Popen([os.environ["PROXY"], ADDRESS, str(delay_ms)], stdout=subprocess.PIPE, text=True) as process:
        try:
            address = process.stdout.readline().strip() if process.stdout else ""
            expect(address, "the proxy did not start")
            use_endpoint(address)
            yield Proxy(address)
        finally:
            use_endpoint(ADDRESS)
            process.kill()


def use_endpoint(address: str) -> None:
    os.environ.update(AWS_ENDPOINT_URL=f"http://{address}", RCLONE_CONFIG_S3_ENDPOINT=f"http://{address}")


def rclone(*arguments: str | Path) -> None:
    run(f"{os.environ['SERVERS']}/rclone", *arguments, deadline=1800)


def new_directory() -> Path:
    return Path(tempfile.mkdtemp())


def write_images(root: Path, count: int) -> None:
    """Writes Fashion-MNIST as PNG files, in a directory per class. Its 70,000 images repeat if necessary."""
    expect(FASHION_MNIST.is_dir(), f"{FASHION_MNIST} is missing: apt-get install dataset-fashion-mnist")
    pixels = b"".join(unpacked(f"{part}-images-idx3-ubyte.gz")[16:] for part in ("train", "t10k"))
    classes = b"".join(unpacked(f"{part}-labels-idx1-ubyte.gz")[8:] for part in ("train", "t10k"))
    for number, (image, label) in enumerate(islice(cycle(enumerate(classes)), count)):
        (root / str(label)).mkdir(parents=True, exist_ok=True)
        (root / f"{label}/{number:06}.png").write_bytes(png(pixels[image * SIDE * SIDE : (image + 1) * SIDE * SIDE]))


def unpacked(name: str) -> bytes:
    return gzip.decompress((FASHION_MNIST / name).read_bytes())


def png(gray: bytes) -> bytes:
    rows = b"".join(b"\0" + gray[start : start + SIDE] for start in range(0, len(gray), SIDE))
    chunks = (b"IHDR" + struct.pack(">IIBBBBB", SIDE, SIDE, 8, 0, 0, 0, 0), b"IDAT" + zlib.compress(rows), b"IEND")
    framed = (struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks)
    return b"\x89PNG\r\n\x1a\n" + b"".join(framed)
