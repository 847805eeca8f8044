"""How fast batches reach a GPU that does not compute: for one rank with workers, and for eight ranks without."""

from __future__ import annotations

import shutil
from argparse import Namespace
from dataclasses import replace
from functools import cache, partial

import peers
import torch
from gpu_epochs import Reader, Step, after, compare_readers, files_readers, litdata_reader, loader_options, print_epochs_head
from gpu_jobs import DATA_BYTES, DEVICE, FLAGS, begin_section, end_section
from jobs import FrontEnd, Samples, in_job
from loaders import SAMPLE_BYTES

EPOCHS = 3
WORKERS = (4, 10)
RANKS = 8
RANK_BATCH = 128
# A dataset has no more samples than it would have of this size.
COUNTED_BYTES_MIN = 25_000


def copying_step() -> Step:
    torch.zeros(1, device=DEVICE)
    return lambda content, _: content.to(DEVICE, non_blocking=True)


def readers_of(samples: Samples, minio: peers.MinIO) -> dict[str, Reader]:
    @cache
    def store_chunks() -> None:
        in_job(FrontEnd(""), partial(peers.write_chunks, samples))
        minio.store(samples, "chunks")

    readers: dict[str, Reader] = {}
    for workers in WORKERS:
        options = loader_options(256 if samples.sample_bytes < 50_000 else 64, workers)
        litdata = litdata_reader(peers.BUCKET, samples, options)
        of_one_rank = {**files_readers(samples, options), "LitData": replace(litdata, start=after(store_chunks, litdata.start))}
        readers |= {f"{name}, {workers} workers": reader for name, reader in of_one_rank.items()}
    of_ranks = files_readers(samples, loader_options(RANK_BATCH, workers=0), RANKS)
    return readers | {f"{name}, {RANKS} ranks": reader for name, reader in of_ranks.items()}


def main() -> None:
    begin_section("litdata")
    minio = peers.MinIO()
    print_epochs_head(EPOCHS)
    for sample_bytes in FLAGS.bytes or SAMPLE_BYTES:
        count = FLAGS.samples or DATA_BYTES // max(sample_bytes, COUNTED_BYTES_MIN)
        # Otherwise the sampler repeats some samples.
        samples = Samples.create(sample_bytes, Namespace(samples=count), multiple_of=RANKS)
        compare_readers(readers_of(samples, minio), samples, copying_step, EPOCHS)
        shutil.rmtree(samples.directory)
    end_section()


if __name__ == "__main__":
    main()
