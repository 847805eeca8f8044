"""Shard formats with the real libraries: the samples stay the same, and each worker announces the files that it then opens."""

import os
import random
from itertools import islice
from pathlib import Path

import pytest
import torch
from logging_mount import LoggingMount
from programs import run_ranks
from shard_files import SAMPLES, write_shards

# isort: split
import datasets
import numpy
import webdataset as wds
from datasets.distributed import split_dataset_by_node
from torch.utils.data import DataLoader, IterableDataset, get_worker_info
from torchdata.stateful_dataloader import StatefulDataLoader

from torchfs._orders.shards import announce_shards, is_stream

SHARDS = 12


@pytest.fixture
def mount(tmp_path, monkeypatch):
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr(datasets.config, "SLEEP_TIME_ON_THREADS_SHUTDOWN", 0)
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    return LoggingMount(tmp_path)


def shards(mount, kind, count=SHARDS):
    return write_shards(Path(mount.point, "shards"), kind, count)


def rank_and_size():
    return int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))


def number_and_noise(sample):
    return int(sample["cls"]), random.random()


def train(mount, make, announced, ranks=1, **options):
    """The samples of two epochs and the next random numbers, for each rank."""

    def program():
        random.seed(1)
        numpy.random.seed(1)
        torch.manual_seed(1)
        dataset = make()
        loader = DataLoader(dataset, batch_size=None, **options)
        if announced:
            mount.log_opens()
            announce_shards(loader, "first", mount)
            hook = announce_shards(loader, "train", mount)
        samples = []
        for epoch in range(2):
            if hasattr(dataset, "set_epoch"):
                dataset.set_epoch(epoch)
            if announced:
                hook.set_epoch(epoch)
            samples.append(list(loader))
        return samples, random.random(), numpy.random.random(), torch.rand(()).item()

    return run_ranks(program, ranks)


def check(mount, make, ranks=1, *, repeatable=True, **options):
    seen = train(mount, make, True, ranks, **options)
    assert all(epoch for samples, *_ in seen for epoch in samples)
    if repeatable:
        assert seen == train(mount, make, False, ranks, **options)
    assert any("opened" in event for event in mount.events())
    assert mount.surprises() == []
    assert {order["epoch"] for order in mount.orders()} == {0, 1}
    assert all(order["name"].startswith("train ") for order in mount.orders())


def own_splitter(source):
    if "RANK" in os.environ:
        yield from islice(source, int(os.environ["RANK"]), None, int(os.environ["WORLD_SIZE"]))


def pipeline(*stages):
    return wds.DataPipeline(*stages, wds.tarfile_to_samples(), wds.map(number_and_noise))


def web(urls, **options):
    return wds.WebDataset(urls, **{"shardshuffle": 100, **options}).map(number_and_noise)


PERSISTENT = {"num_workers": 2, "persistent_workers": True}

WEBDATASETS = {
    "no workers": (lambda urls: web(urls).shuffle(10, seed=3), {}),
    "ranks and workers": (lambda urls: web(urls, nodesplitter=wds.split_by_node), {"ranks": 2, "num_workers": 2}),
    "detshuffle in persistent workers": (lambda urls: web(urls, detshuffle=True, seed=5), PERSISTENT),
    "splitter of the user": (lambda urls: web(urls, nodesplitter=own_splitter), {"ranks": 2}),
    "epochs longer than the data": (lambda urls: web(urls, detshuffle=True).with_epoch(100), {}),
    "seed from the clock": (
        lambda urls: pipeline(wds.SimpleShardList(urls), wds.split_by_worker, wds.shuffle(100)),
        {"num_workers": 2, "repeatable": False},
    ),
    "resampled": (
        lambda urls: web(urls, resampled=True, shardshuffle=False).with_epoch(40),
        {**PERSISTENT, "repeatable": False},
    ),
    "resampled beyond one announcement": (
        lambda urls: pipeline(wds.ResampledShards(urls, deterministic=True)).with_epoch(300 * SAMPLES),
        {},
    ),
    "mixture": (lambda urls: wds.RandomMix([web(urls[:6]), web(urls[6:])], longest=True), {}),
}


@pytest.mark.parametrize("case", WEBDATASETS)
def test_webdataset(mount, case):
    make, options = WEBDATASETS[case]
    urls = shards(mount, "tar")
    check(mount, lambda: make(urls), **options)


def test_a_webloader_with_spawned_workers(mount):
    urls = [f"file://{path}" for path in shards(mount, "tar")]

    def program():
        dataset = wds.WebDataset(urls, shardshuffle=100)
        loader = wds.WebLoader(dataset, batch_size=None, num_workers=1, multiprocessing_context="spawn").shuffle(1)
        assert is_stream(loader)
        announce_shards(loader, "train", mount).set_epoch(7)
        return [os.path.relpath(sample["__url__"].removeprefix("file://"), mount.point) for sample in loader][::SAMPLES]

    (read,) = run_ranks(program)
    assert [(order["epoch"], order["lines"]) for order in mount.orders()] == [(7, read)]


def globally_shuffled(source):
    for shard in source:
        if random.random() < 0.9:
            yield shard


def counting(source):
    global COUNT
    for COUNT, shard in enumerate(source):  # noqa: B007
        yield shard


@pytest.mark.parametrize("stage", [globally_shuffled, counting, wds.shuffle(4, rng=random.Random(1))])
def test_a_stage_with_shared_state_is_not_drawn_early(mount, stage):
    dataset = pipeline(wds.SimpleShardList(shards(mount, "tar")), stage)
    stages = list(dataset.pipeline)
    with pytest.warns(RuntimeWarning, match="might change the samples"):
        announce_shards(dataset, "train", mount)
    assert dataset.pipeline == stages


def test_the_shufflers_of_open_clip_need_no_mark(mount):
    source, shuffle = (type(name, (), {"__module__": "open_clip_train.data"})() for name in ("ResampledShards2", "detshuffle2"))
    source.urls = shards(mount, "tar")
    source.deterministic = False
    with pytest.warns(RuntimeWarning, match="ResampledShards2 might change the samples"):
        announce_shards(pipeline(source, shuffle), "train", mount)
    source.deterministic = True
    announce_shards(pipeline(source, shuffle), "train", mount, strict=True)


def test_a_marked_stage_is_drawn_early_and_fails_at_the_same_sample(mount):
    def failing(source):
        yield from islice(source, 3)
        raise KeyError("the fourth")

    failing.torchfs_draw_early = True
    urls = shards(mount, "tar")

    def samples_until_error(announced):
        dataset, samples = pipeline(wds.SimpleShardList(urls), failing), []
        if announced:
            announce_shards(dataset, "train", mount)
        with pytest.raises(KeyError, match="the fourth"):
            samples.extend(number for number, _ in dataset)
        return samples

    assert run_ranks(lambda: samples_until_error(True)) == run_ranks(lambda: samples_until_error(False))
    assert len(mount.orders()[0]["lines"]) == 3


def stream(paths):
    kind = "parquet" if paths[0].endswith("parquet") else "json"
    return datasets.load_dataset(kind, data_files=paths, split="train", streaming=True)


def shuffled(dataset, readers=1):
    return dataset.shuffle(seed=2, buffer_size=8, max_buffer_input_shards=readers)


def with_noise(row):
    return {"noise": random.random()}


class Wrapper(IterableDataset):
    def __init__(self, dataset):
        self._parts = {"text": dataset}

    def __iter__(self):
        return ({**row, "worker": get_worker_info().id} for row in self._parts["text"])


STREAMS = {
    "no workers": ("parquet", lambda paths: shuffled(stream(paths)).map(with_noise), {}),
    "ranks and workers": (
        "parquet",
        lambda paths: split_dataset_by_node(shuffled(stream(paths)), *rank_and_size()),
        {"ranks": 2, "num_workers": 2},
    ),
    "ranks that share all shards": (
        "jsonl",
        lambda paths: split_dataset_by_node(shuffled(stream(paths[:5])), *rank_and_size()),
        {"ranks": 2},
    ),
    "several shards at once in persistent workers": ("jsonl", lambda paths: shuffled(stream(paths), 3), PERSISTENT),
    "seed from the system": (
        "jsonl.gz",
        lambda paths: stream(paths).shuffle(max_buffer_input_shards=2),
        {"num_workers": 2, "repeatable": False},
    ),
    "concatenated": (
        "parquet",
        lambda paths: shuffled(datasets.concatenate_datasets([stream(paths[:4]), stream(paths[4:])])),
        {"num_workers": 2},
    ),
    "interleaved": (
        "jsonl",
        lambda paths: datasets.interleave_datasets([stream(paths[:4]), stream(paths[4:])], [0.3, 0.7], seed=1),
        {},
    ),
    "filtered and repeated in a wrapper": (
        "parquet",
        lambda paths: Wrapper(stream(paths).filter(lambda row: row["number"] % 2).skip(3).repeat(2)),
        {"num_workers": 2},
    ),
}


@pytest.mark.parametrize("case", STREAMS)
def test_streaming_datasets(mount, case):
    kind, make, options = STREAMS[case]
    paths = shards(mount, kind)
    check(mount, lambda: make(paths), **options)


@pytest.mark.parametrize(("workers", "readers"), [(0, 1), (2, 2)])
def test_a_resumed_stream_announces_what_remains(mount, workers, readers):
    paths = shards(mount, "parquet", 24)

    def loader(announced):
        made = StatefulDataLoader(shuffled(stream(paths).map(dict), readers), batch_size=None, num_workers=workers)
        if announced:
            mount.log_opens()
            announce_shards(made, "train", mount)
        return made

    def first(announced):
        made = loader(announced)
        return list(islice(made, 10 * SAMPLES)), made.state_dict()

    def rest(announced):
        made = loader(announced)
        made.load_state_dict(state)
        return list(made)

    ((samples, state),) = run_ranks(lambda: first(True))
    assert samples == run_ranks(lambda: first(False))[0][0]
    mount.log.write_text("")
    # The state fits with and without announcing.
    assert run_ranks(lambda: rest(True)) == run_ranks(lambda: rest(False))
    announced = {line for order in mount.orders() for line in order["lines"]}
    assert announced == {event["opened"] for event in mount.events() if "opened" in event}
    assert len(announced) <= 18
    assert mount.surprises() == []


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda mount: stream(shards(mount, "parquet")).reshard(), "whole files"),
        (lambda mount: web(["/nowhere/0.tar"]), "/nowhere/0.tar is not on a TorchFS mount"),
        (lambda mount: web(["pipe:unpack 0.tar"]), "no local files"),
        (lambda mount: web(shards(mount, "tar")), "too old"),
        (lambda mount: Wrapper([]), "Wrapper is iterable"),
    ],
)
def test_a_warning_says_why_nothing_is_announced(mount, make, reason):
    Path(mount.point, ".torchfs", "version").write_text("0.6.0\n" if reason == "too old" else "0.7.0\n")

    def program():
        with pytest.warns(RuntimeWarning, match=reason):
            announce_shards(DataLoader(make(mount)), "train").set_epoch(1)

    run_ranks(program)
