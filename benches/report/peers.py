"""The loaders that TorchFS is compared with, their formats, and the MinIO from which they read."""

from __future__ import annotations

import json
import os
import tarfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

# PyTorch comes first: its libstdc++ is newer than the one that the other libraries find.
from torch.utils.data import DataLoader  # isort: skip

import boto3
import litdata
import s3torchconnector
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import LOADER_OPTIONS, Samples, mark
from minio_server import ENDPOINT, REGION, start_minio
from work import MB

BUCKET = "samples"
SHARD_BYTES, SHARDS_MIN = 16 * MB, 16
SHUFFLE_BUFFER_SAMPLES = 1000
UPLOAD_THREADS = 8
LIBRARIES = ("torch", "litdata", "webdataset", "s3torchconnector")
KEYED_LOADER_OPTIONS = {**LOADER_OPTIONS, "collate_fn": lambda batch: [mark(sample["bin"]) for sample in batch]}


class MinIO:
    """One process with six drives, 4+2. This process and its jobs get its keys, and none of the user's."""

    def __init__(self) -> None:
        self.pids = [start_minio().pid]
        self.client = boto3.client("s3")
        self.client.create_bucket(Bucket=BUCKET)
        # webdataset reads with curl, which does not sign its requests.
        rule = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{BUCKET}/*"}
        self.client.put_bucket_policy(Bucket=BUCKET, Policy=json.dumps({"Version": "2012-10-17", "Statement": [rule]}))

    def store(self, samples: Samples, form: str) -> None:
        """Uploads the directory `form` of the samples."""

        def upload(path: Path) -> None:
            self.client.put_object(Bucket=BUCKET, Key=str(path.relative_to(samples.directory.parent)), Body=path.read_bytes())

        with ThreadPoolExecutor(UPLOAD_THREADS) as threads:
            list(threads.map(upload, filter(Path.is_file, (samples.directory / form).rglob("*"))))


def shard_bytes(samples: Samples) -> int:
    """A small dataset gets smaller shards, so that some fit in the cache."""
    return max(samples.sample_bytes, min(SHARD_BYTES, samples.total_bytes // SHARDS_MIN))


def write_tars(samples: Samples) -> None:
    (samples.directory / "tars").mkdir()
    members = shard_bytes(samples) // samples.sample_bytes
    for first in range(0, len(samples.paths), members):
        with tarfile.open(samples.directory / f"tars/{first:09}.tar", "w", format=tarfile.GNU_FORMAT) as archive:
            for path in samples.paths[first : first + members]:
                archive.add(samples.directory / path, f"{path}.bin")


def write_chunks(samples: Samples) -> None:
    """Converts the samples to the format of LitData."""
    chunks = litdata.streaming.Cache(str(samples.directory / "chunks"), chunk_bytes=shard_bytes(samples))
    for number, path in enumerate(samples.paths):
        chunks[number] = {"bin": (samples.directory / path).read_bytes()}
    chunks.done()
    chunks.merge()


def litdata_loader(cache: str, samples: Samples, bucket: str = BUCKET, options: dict[str, Any] = KEYED_LOADER_OPTIONS) -> Any:
    # LitData has no setting for a server without TLS.
    litdata.streaming.downloader._OBSTORE_CLIENT_OPTIONS["allow_http"] = True
    # With a cache of few chunks, its workers can wait for a free slot forever. Without slots, it still deletes what it has read.
    expect(hasattr(litdata.streaming.reader.PrepareChunksThread, "_slot_budget_enabled"), "this LitData has no slots")
    litdata.streaming.reader.PrepareChunksThread._slot_budget_enabled = lambda _: False
    source = litdata.streaming.cache.Dir(cache, f"s3://{bucket}/{samples.sample_bytes}/chunks")
    dataset = litdata.StreamingDataset(source, shuffle=True, max_cache_size=samples.cache_bytes)
    return litdata.StreamingDataLoader(dataset, **options)


def webdataset_loader(_cache: str, samples: Samples) -> Any:
    import webdataset

    names = sorted(os.listdir(samples.directory / "tars"))
    urls = [f"pipe:curl --silent --fail {ENDPOINT}/{BUCKET}/{samples.sample_bytes}/tars/{name}" for name in names]
    dataset = webdataset.WebDataset(urls, shardshuffle=len(urls)).shuffle(SHUFFLE_BUFFER_SAMPLES)
    return DataLoader(dataset, **KEYED_LOADER_OPTIONS)


def s3torchconnector_loader(_cache: str, samples: Samples) -> Any:
    dataset = s3torchconnector_dataset(BUCKET, samples, lambda reader: mark(reader.read()))
    return DataLoader(dataset, shuffle=True, **LOADER_OPTIONS)


def s3torchconnector_dataset(bucket: str, samples: Samples, transform: Callable[[Any], object]) -> Any:
    return s3torchconnector.S3MapDataset.from_prefix(
        f"s3://{bucket}/{samples.sample_bytes}/files/",
        region=REGION,
        endpoint=ENDPOINT,
        transform=transform,
        s3client_config=s3torchconnector.S3ClientConfig(force_path_style=True),
    )
