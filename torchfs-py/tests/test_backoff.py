"""Orders that name too much, and what the statistics say about a training loop."""

import os
import random
import time
import warnings
from itertools import islice

import pytest
import torch
from agents import private_agent
from torch.utils.data import DataLoader

import torchfs

SEGMENT, SEGMENTS, RECORDINGS = 64 << 10, 72, 8


class Segments:
    def __init__(self, root):
        self.root = root

    def __len__(self):
        return SEGMENTS * RECORDINGS

    def file(self, index):
        return f"{self.root}/recordings/{index // SEGMENTS}"

    def __getitem__(self, index):
        with open(self.file(index), "rb", buffering=0) as file:
            content = os.pread(file.fileno(), SEGMENT, index % SEGMENTS * SEGMENT)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return content


@pytest.fixture(scope="module")
def local(cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("backoff") / "recordings"
    folder.mkdir()
    for number in range(RECORDINGS):
        (folder / str(number)).write_bytes(random.Random(number).randbytes(SEGMENT * SEGMENTS))
    cluster.put(folder)
    return folder.parent


def shuffled(dataset, **options):
    return DataLoader(dataset, 8, shuffle=True, generator=torch.Generator().manual_seed(1), collate_fn=list, **options)


def bytes_of_second_half(loader, point, local):
    fetched = []
    for batch, expected in zip(loader, shuffled(Segments(local)), strict=True):
        assert batch == expected
        fetched.append(torchfs.stats(point)["cache"]["storage_bytes"])
    return fetched[-1] - fetched[len(fetched) // 2]


def test_whole_files_for_segments_cost_little_more_than_no_order(cluster, local):
    with cluster.mount("--cache-size", "10MiB") as point:
        plain = bytes_of_second_half(shuffled(Segments(point)), point, local)
        assert [each["opens"] for each in torchfs.stats(point)["epochs"]] == [SEGMENTS * RECORDINGS]

    with cluster.mount("--cache-size", "10MiB") as point:
        dataset = Segments(point)
        with pytest.warns(RuntimeWarning, match=r"MiB were prefetched and not read.*record=PATH"):
            announced = bytes_of_second_half(torchfs.announce(shuffled(dataset), paths=dataset.file), point, local)
        verdict = " ".join(cluster.run("stats", "--epochs", point).split())
    assert announced <= 1.3 * plain
    assert "prefetched and not read" in verdict
    assert "The training loop waited" in verdict


def test_a_look_at_the_first_batch_pauses_nothing(cluster, local):
    with cluster.mount("--cache-size", "1MiB") as point, warnings.catch_warnings():
        warnings.filterwarnings("error", "torchfs")
        dataset = Segments(point)
        ranges = [[(dataset.file(index), index % SEGMENTS * SEGMENT, SEGMENT)] for index in range(len(dataset))]
        loader = torchfs.announce(shuffled(dataset), paths=ranges)
        next(iter(loader))
        list(loader)
        assert not any(each["backed_off"] for each in torchfs.stats(point)["epochs"])


def slowly(batch):
    time.sleep(0.03)
    return len(batch)


@pytest.mark.parametrize("workers", [0, 1])
def test_the_loop_time_is_what_the_loop_measures(cluster, local, workers):
    with private_agent(cluster) as agent:
        dataset = torchfs.file_dataset("torchfs:///recordings")
        loader = torchfs.announce(DataLoader(dataset, 2, collate_fn=slowly, num_workers=workers, persistent_workers=workers > 0))
        for epoch in range(2):
            batches = iter(loader)
            began = time.monotonic()
            # As a trainer, which never meets the end.
            for _ in islice(batches, len(loader)):
                time.sleep(0.02)
            seconds = time.monotonic() - began

            (reported,) = (each["loop_time"] for each in agent.stats()["epochs"] if each["epoch"] == epoch)
            assert reported["batches"] == 4
            assert (1 if workers else 4 * 30_000) <= reported["waited_us"] <= reported["total_us"] - 3 * 20_000
            assert reported["total_us"] <= seconds * 1e6
