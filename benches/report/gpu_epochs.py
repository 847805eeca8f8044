"""Epochs whose batches go to a GPU: their loaders, their measurement and their table."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import peers
import torch
from gpu_jobs import CLUSTERS, HAS_GPU, LazyCluster, Starter, compare, in_ranks, measured, without_daemon
from harness import expect  # type: ignore[import-not-found,unused-ignore]
from jobs import FrontEnd, Samples, mark
from runs import Figures, column, median, with_spread
from torch.utils.data import DataLoader, DistributedSampler
from work import print_head, print_row

# The bytes of the samples as one tensor, their lengths, and the sum of their marks.
Batch = tuple[torch.Tensor, list[int], int]
Step = Callable[[torch.Tensor, list[int]], object]

_stored: set[tuple[LazyCluster, Path]] = set()


@dataclass(frozen=True)
class Reader:
    """`make_loader` takes the root of the front end and the rank."""

    start: Starter
    make_loader: Callable[[str, int], Iterable[Batch]]
    ranks: int = 1


def collate(samples: list[Any]) -> Batch:
    contents = [each["bin"] if isinstance(each, dict) else each for each in samples]
    return torch.frombuffer(bytearray().join(contents), dtype=torch.uint8), list(map(len, contents)), sum(map(mark, contents))


def loader_options(batch_size: int, workers: int) -> dict[str, Any]:
    pools = {"num_workers": workers, "persistent_workers": True, "pin_memory": HAS_GPU} if workers else {}
    return {"batch_size": batch_size, "collate_fn": collate, **pools}


def files_reader(start: Starter, samples: Samples, options: dict[str, Any], ranks: int = 1, *, announces: bool = True) -> Reader:
    def make_loader(root: str, rank: int) -> Any:
        import torchfs

        dataset = torchfs.file_dataset(f"{root}/{samples.sample_bytes}/files", lambda content, _: content)
        loader = DataLoader(dataset, sampler=DistributedSampler(dataset, ranks, rank), **options)
        return torchfs.announce(loader) if announces else loader

    return Reader(start, make_loader, ranks)


def files_readers(samples: Samples, options: dict[str, Any], ranks: int = 1) -> dict[str, Reader]:
    """From local memory, and announced from each cluster."""
    readers = {"local": files_reader(without_daemon(str(samples.directory.parent)), samples, options, ranks, announces=False)}
    for cluster in CLUSTERS:
        for name, start in ((cluster.name, cluster.agent), (f"{cluster.name} mount", cluster.mount)):
            readers[name] = files_reader(after(partial(store_once, cluster, samples), start), samples, options, ranks)
    return readers


def litdata_reader(bucket: str, samples: Samples, options: dict[str, Any]) -> Reader:
    return Reader(empty_cache, lambda root, _: peers.litdata_loader(root, samples, bucket, options))


def after(prepare: Callable[[], object], start: Starter) -> Starter:
    """Data is stored only for the rows that run."""

    def prepare_and_start(cache_bytes: int) -> contextlib.AbstractContextManager[FrontEnd]:
        prepare()
        return start(cache_bytes)

    return prepare_and_start


def store_once(cluster: LazyCluster, samples: Samples) -> None:
    if (cluster, samples.directory) not in _stored:
        cluster.servers().store(samples, "files")
        _stored.add((cluster, samples.directory))


@contextlib.contextmanager
def empty_cache(_cache_bytes: int) -> Iterator[FrontEnd]:
    with tempfile.TemporaryDirectory(prefix="cache-") as directory:
        yield FrontEnd(directory)


def measure(reader: Reader, samples: Samples, make_step: Callable[[], Step], epochs: int) -> Figures:
    def read_as_rank(rank: int) -> list[Figures]:
        step = make_step()
        loader: Any = reader.make_loader(front_end.root, rank)
        results = []
        for epoch in range(epochs):
            if isinstance(getattr(loader, "sampler", None), DistributedSampler):
                loader.sampler.set_epoch(epoch)
            sum_of_marks = 0
            with measured(front_end) as spent:
                for content, lengths, marks in loader:
                    step(content, lengths)
                    sum_of_marks += marks
            results.append({**spent, "marks": sum_of_marks})
        return results

    with reader.start(samples.cache_bytes) as front_end:
        by_rank = in_ranks(front_end, reader.ranks, read_as_rank)
    for by_epoch in zip(*by_rank):
        expect(sum(column(by_epoch, "marks")) == samples.sum_of_marks, "an epoch did not have each sample exactly once")

    count = len(samples.paths)
    rates = {f"epoch {number + 1}": count / spent["seconds"] for number, spent in enumerate(by_rank[0])}
    return rates | {role: by_rank[0][-1][role] * 1e6 / count for role in ("program", "daemon", "servers")}


def print_epochs_head(epochs: int) -> None:
    later = (f"epoch {number}" for number in range(2, epochs + 1))
    print()
    print_head("samples", "loader", "samples/s: epoch 1", *later, "CPU, µs a sample: program", "agent or mount", "servers")


def compare_readers(readers: dict[str, Reader], samples: Samples, make_step: Callable[[], Step], epochs: int) -> None:
    systems = {name: partial(measure, reader, samples, make_step, epochs) for name, reader in readers.items()}
    for name, runs in compare(samples.title, systems).items():
        rates = (with_spread(column(runs, f"epoch {number + 1}")) for number in range(epochs))
        print_row(samples.title, name, *rates, *(median(column(runs, role)) for role in ("program", "daemon", "servers")))
