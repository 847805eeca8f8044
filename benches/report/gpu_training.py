"""ResNet-50 in bf16 on JPEG files that the GPU decodes, from a cluster and from a distant bucket."""

from __future__ import annotations

import tempfile
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import peers
import torch
import torchvision
from distant_bucket import BUCKET, Conditions, DistantBucket
from gpu_epochs import (
    Batch,
    Reader,
    Step,
    collate,
    compare_readers,
    files_reader,
    files_readers,
    litdata_reader,
    loader_options,
    print_epochs_head,
)
from gpu_jobs import BUCKET_PROCESSES, DATA_BYTES, DEVICE, HAS_GPU, begin_section, end_section, mounted, without_daemon
from jobs import FrontEnd, Samples, in_job, mark
from minio_server import ADDRESS, use_local_endpoint
from torch.utils.data import DataLoader
from work import DIRECTORIES

EPOCHS = 2
BATCH = 256
WORKERS = 4
# Each of them has one request in flight.
CONNECTOR_WORKERS = 48 if HAS_GPU else WORKERS
IMAGE_BYTES = 110_000
IMAGES = 64
SLOW_GETS = Conditions(latency_seconds=0.03)


def write_images() -> Samples:
    """Images of 376 × 500 pixels, of about `IMAGE_BYTES`. A number behind its end makes each file unique."""
    blocks = torch.randint(256, (IMAGES, 3, 94, 125), dtype=torch.uint8).repeat_interleave(4, 2).repeat_interleave(4, 3)
    images = [bytes(torchvision.io.encode_jpeg(each, 85).numpy()) for each in blocks]
    directory = Path(tempfile.mkdtemp(prefix="samples-"), str(IMAGE_BYTES))
    paths = [f"files/{number % DIRECTORIES}/{number}.jpg" for number in range(DATA_BYTES // IMAGE_BYTES // BATCH * BATCH)]
    sum_of_marks = 0
    for number, path in enumerate(paths):
        content = images[number % IMAGES] + number.to_bytes(8)
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_bytes(content)
        sum_of_marks += mark(content)
    return Samples(directory, sorted(paths), IMAGE_BYTES, sum_of_marks)


def first_batch(samples: Samples) -> Batch:
    return collate([(samples.directory / path).read_bytes() for path in samples.paths[:BATCH]])


def training_step(samples: Samples) -> Step:
    """Without a GPU, one layer stands for the network."""
    torch.backends.cudnn.benchmark = True
    network: Any = torchvision.models.resnet50() if HAS_GPU else torch.nn.Conv2d(3, 1000, 1, 224)
    network.to(DEVICE, memory_format=torch.channels_last)
    optimizer = torch.optim.SGD(network.parameters(), 0.01, 0.9, fused=True)
    labels = torch.zeros(BATCH, dtype=torch.long, device=DEVICE)

    def step(content: torch.Tensor, lengths: list[int]) -> None:
        images = torch.stack(torchvision.io.decode_jpeg(list(content.split(lengths)), device=DEVICE))
        inputs = images[:, :, :224, :224].contiguous(memory_format=torch.channels_last) / 255
        with torch.autocast(DEVICE, torch.bfloat16, enabled=HAS_GPU):
            loss = torch.nn.functional.cross_entropy(network(inputs).flatten(1), labels[: len(lengths)])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    # cuDNN chooses its kernels in the first steps.
    for _ in range(3 if HAS_GPU else 0):
        step(*first_batch(samples)[:2])
    return step


def readers_of(samples: Samples) -> dict[str, Reader]:
    def repeated_batch(_root: str, _rank: int) -> Iterable[Batch]:
        content, lengths, _ = first_batch(samples)
        return [(content, lengths, 0 if number else samples.sum_of_marks) for number in range(len(samples.paths) // BATCH)]

    def connector_loader(_root: str, _rank: int) -> Iterable[Batch]:
        dataset = peers.s3torchconnector_dataset(BUCKET, samples, lambda reader: reader.read())
        return DataLoader(dataset, shuffle=True, **loader_options(BATCH, CONNECTOR_WORKERS))

    options = loader_options(BATCH, WORKERS)
    readers = {"one batch in memory": Reader(without_daemon(""), repeated_batch), **files_readers(samples, options)}
    return readers | {
        "TorchFS, unannounced": files_reader(readers["TorchFS"].start, samples, options, announces=False),
        "bucket at 30 ms, TorchFS mount": files_reader(partial(mounted, [f"s3://{BUCKET}"]), samples, options),
        "bucket at 30 ms, LitData": litdata_reader(BUCKET, samples, options),
        f"bucket at 30 ms, s3torchconnector, {CONNECTOR_WORKERS} workers": Reader(without_daemon(""), connector_loader),
    }


def main() -> None:
    begin_section("torchvision", "litdata", "s3torchconnector")
    use_local_endpoint()
    samples = in_job(FrontEnd(""), write_images)
    in_job(FrontEnd(""), partial(peers.write_chunks, samples))
    root = samples.directory.parent
    bucket = DistantBucket([str(path.relative_to(root)) for path in root.rglob("*.*")], None, root)
    print_epochs_head(EPOCHS)
    with bucket.serving(SLOW_GETS, ADDRESS, BUCKET_PROCESSES):
        compare_readers(readers_of(samples), samples, partial(training_step, samples), EPOCHS)
    end_section()


if __name__ == "__main__":
    main()
