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
from torchfs._datasets.page_advice import PAGE_BYTES, has_page
from torchfs._orders import advice_trial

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


def test_a_probe_tells_whether_the_page_cache_has_a_page(cluster, local):
    with cluster.mount() as point:
        file = f"{point}/recordings/0"
        assert [has_page(point, file, page * PAGE_BYTES) for page in (100, 100, 101)] == [False, True, False]
        assert has_page(point, file, SEGMENT * SEGMENTS) is None
        assert has_page(point, f"{file}.gone", 0) is None


@pytest.mark.parametrize("batches_ahead", [1, 4])
@pytest.mark.parametrize("read_share", [0, 0.25, 0.5, 1])
def test_advice_follows_what_the_samples_read(monkeypatch, read_share, batches_ahead):
    pages = set()
    monkeypatch.setattr(advice_trial, "has_page", lambda _, file, offset: offset // SEGMENT in pages)
    trial = advice_trial.AdviceTrial()
    choices = random.Random(1)

    def advised_share(share, batches):
        trial.begin_pass()
        pages.clear()
        drawn = []
        advised = 0
        for batch in range(batches):
            spans = [("file", number * SEGMENT, (number + 1) * SEGMENT) for number in range(16 * batch, 16 * batch + 16)]
            chosen = trial.advisable("", spans, batches_ahead)
            advised += len(chosen)
            drawn.append(chosen + [span for span in spans if choices.random() < share])
            if len(drawn) >= batches_ahead:
                pages.update(start // SEGMENT for _, start, _ in drawn[-batches_ahead])
        return advised / (16 * batches)

    assert advised_share(1, 1000) > 0.99
    share = advised_share(read_share, 4000)
    assert share > 0.99 if read_share == 1 else share < 0.1
    assert advised_share(1, 4000) > 0.9


def test_only_readers_of_large_files_get_a_small_buffer(cluster, local):
    with cluster.mount() as point:
        large = f"{point}/recordings/0"
        assert os.stat(large).st_blksize == 4096
        with open(large, "ab") as appended, open(f"{point}/small", "wb") as new:
            assert [os.fstat(file.fileno()).st_blksize for file in (appended, new)] == [128 << 10] * 2
        os.remove(f"{point}/small")
        # The kernel releases a file in the background.
        deadline = time.monotonic() + 30
        while os.stat(large).st_blksize != 4096:
            assert time.monotonic() < deadline
            time.sleep(0.01)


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
