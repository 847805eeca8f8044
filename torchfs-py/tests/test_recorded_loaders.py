"""`announce(loader, record=...)` on a real mount and by URL. A loader gets its own samples, prefetched or after one warning."""

import ctypes
import errno
import json
import multiprocessing
import os
import pickle
import random
import shutil
import subprocess
import sys
import uuid
import warnings
from functools import partial
from pathlib import Path

import fsspec
import numpy
import pytest
import torch
from programs import run_ranks
from spans import CONTENT, LoadLog, Samples, read, rows, span, spans_of
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, SubsetRandomSampler

import torchfs
from torchfs._reads import probe, survey
from torchfs._reads.table import RecordedReads
from torchfs._reads.table_parts import TableParts

COUNT = 48
STRIDE = 40_000
WINDOWS = [slice(STRIDE * number, STRIDE * number + 9000) for number in range(COUNT)]


class Raster:
    """It has no length. A key is a slice, a pair of offset and length, or an offset."""

    def __init__(self, file):
        self.file = file

    def __getitem__(self, key):
        if isinstance(key, list):
            return [self[each] for each in key]
        offset, length = (key.start, key.stop - key.start) if isinstance(key, slice) else (*numpy.ravel(key), 9000)[:2]
        return read(self.file, int(offset), int(length))


class RandomWindows:
    def __iter__(self):
        for _ in range(COUNT):
            offset = random.randrange(1 << 20)
            yield slice(offset, offset + 9000)


class OwnIterator:
    """Like the samplers of Lhotse."""

    def __iter__(self):
        self.windows = (window for window in WINDOWS)
        return self

    def __next__(self):
        return next(self.windows)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(9))


# Its dataset works only in a new interpreter, after `open_in_worker`. Each such process runs `announce` again.
SPAWNING_PROGRAM = """
import os, sys, torch, torchfs

class ForkUnsafe:
    importer = os.getpid()

    def __len__(self):
        return 16

    def __getitem__(self, index):
        assert self.importer == os.getpid()
        return os.pread(self.descriptor, 9000, index << 16)

def open_in_worker(worker):
    torch.utils.data.get_worker_info().dataset.descriptor = os.open(sys.argv[1], os.O_RDONLY)

loader = torch.utils.data.DataLoader(ForkUnsafe(), num_workers=1, worker_init_fn=open_in_worker, multiprocessing_context="spawn")
torchfs.announce(loader, record=sys.argv[1] + ".reads", strict=True)
"""


@pytest.fixture(scope="module")
def point(cluster, agent):
    with cluster.mount() as point:
        yield point


@pytest.fixture
def file(cluster, point, tmp_path_factory):
    directory = tmp_path_factory.mktemp(uuid.uuid4().hex)
    (directory / "data").write_bytes(CONTENT)
    cluster.put(directory)
    return f"{point}/{directory.name}/data"


@pytest.fixture
def url(point, file):
    return f"torchfs://{file.removeprefix(str(point))}"


def loader_of(dataset, **options):
    return DataLoader(dataset, **{"batch_size": 4, "collate_fn": list, **options})


def train(make_loader, **arguments):
    """The batches of two epochs and the random states after them. With arguments, the loader is announced."""
    random.seed(1)
    numpy.random.seed(1)
    torch.manual_seed(1)
    loader = torchfs.announce(make_loader(), **arguments) if arguments else make_loader()
    return [*loader, *loader], random.random(), numpy.random.rand(), torch.rand(1).item()


def announced_reads(file, loader, name=None):
    """Of an epoch of the loader, the reads that its order has expected. Without a name, it is announced first."""
    if name is None:
        name = uuid.uuid4().hex
        torchfs.announce(loader, record=f"{file}.reads", name=name)
    if not file.startswith("torchfs:"):
        with open(file, "rb") as opened:
            os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    list(loader)
    return sum(each["opens"] for each in torchfs.stats(file)["epochs"] if name in json.dumps(each))


def warnings_of(function):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", RuntimeWarning)
        result = function()
    return result, [str(each.message) for each in caught if each.category is RuntimeWarning]


LOADERS = {
    "numbers": lambda file: loader_of(spans_of(file, COUNT), shuffle=True),
    "slices": lambda file: loader_of(Raster(file), sampler=SubsetRandomSampler(WINDOWS), drop_last=True, batch_size=5),
    "slices in a worker": lambda file: loader_of(Raster(file), sampler=WINDOWS[::-1], num_workers=1),
    "batches of slices": lambda file: DataLoader(Raster(file), batch_sampler=[WINDOWS[:9], WINDOWS[9:]], collate_fn=list),
    "pairs": lambda file: loader_of(Raster(file), sampler=[(each.start, 500) for each in WINDOWS], batch_size=None),
    "offsets": lambda file: loader_of(Raster(file), sampler=[each.start for each in WINDOWS]),
    "lists of numbers": lambda file: loader_of(
        Samples(COUNT, lambda batch: [read(file, *span(index)) for index in batch]),
        sampler=BatchSampler(RandomSampler(range(COUNT)), 4, drop_last=False),
        batch_size=None,
    ),
}


@pytest.mark.parametrize("keys", LOADERS)
def test_the_keys_of_the_sampler_are_recorded_and_prefetched(file, keys, capfd):
    make_loader = partial(LOADERS[keys], file)
    assert train(make_loader, record=f"{file}.reads") == train(make_loader)
    assert f"recorded the reads of {COUNT} samples" in capfd.readouterr().err
    assert announced_reads(file, make_loader()) >= COUNT // 2
    assert "recording" not in capfd.readouterr().err


@pytest.mark.parametrize("keys", ["numbers", "slices"])
def test_a_loader_by_url_is_recorded_and_prefetched(url, keys):
    assert announced_reads(url, LOADERS[keys](url)) >= COUNT // 2


def test_the_pass_starts_its_processes_as_the_loader_does(file, tmp_path):
    (tmp_path / "train.py").write_text(SPAWNING_PROGRAM)
    environment = {**os.environ, "PYTHONPATH": str(Path(torchfs.__file__).parents[1])}
    command = [sys.executable, "-Werror::RuntimeWarning", tmp_path / "train.py", file]
    subprocess.run(command, env=environment, check=True, timeout=300)
    assert rows(RecordedReads(f"{file}.reads")) == [[(file, index << 16, 9000)] for index in range(16)]


def in_main_process(file):
    return spans_of(file, COUNT, lambda _: multiprocessing.parent_process() and os.kill(os.getpid(), 9))


@pytest.mark.parametrize(
    ("make_loader", "cause"),
    [
        (lambda file: loader_of(Raster(file), sampler=RandomWindows()), "RandomWindows yields other keys in each epoch"),
        (lambda file: loader_of(Raster(file), sampler=OwnIterator(), batch_size=None, num_workers=1), "generator"),
        (lambda file: loader_of(Samples(9, lambda _: read(file, random.randrange(1 << 20), 9))), "nondeterministic"),
        (lambda file: loader_of(Samples(9, lambda _: random.random()), shuffle=True), "read nothing from a TorchFS"),
        (lambda file: loader_of(in_main_process(file), shuffle=True), "signal 9.*multiprocessing_context"),
        (lambda file: loader_of(Samples(0, int)), "is empty"),
        (lambda file: loader_of(Stream()), "IterableDataset"),
    ],
)
def test_a_loader_that_cannot_be_recorded_gets_one_warning(file, make_loader, cause):
    make_loader = partial(make_loader, file)
    result, warned = warnings_of(lambda: train(make_loader, record=f"{file}.reads"))
    assert result == train(make_loader)
    assert len(warned) == 1, warned
    assert os.listdir(os.path.dirname(file)) == ["data"]
    with pytest.raises(ValueError, match=cause):
        torchfs.announce(make_loader(), record=f"{file}.reads", strict=True)


def test_a_sampler_that_deadlocks_after_a_fork_ends_no_job(file, monkeypatch):
    class ForkUnsafe:
        def __iter__(self):
            if multiprocessing.parent_process():
                # As with the thread pool of a C library, no signal handler of Python runs during the wait.
                mutex = ctypes.create_string_buffer(64)
                for _ in range(2):
                    ctypes.CDLL(None).pthread_mutex_lock(mutex)
            return iter(WINDOWS)

    monkeypatch.setattr(survey, "_SECONDS_MAX", 0.5)
    with pytest.warns(RuntimeWarning, match="ForkUnsafe cannot be listed: that takes more than"):
        torchfs.announce(loader_of(Raster(file), sampler=ForkUnsafe()), record=f"{file}.reads")


def test_a_table_that_cannot_be_stored_ends_no_job(file, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "the disk is full")

    monkeypatch.setattr("torchfs._reads.table_io.store", fail)
    make_loader = partial(LOADERS["numbers"], file)
    result, warned = warnings_of(lambda: train(make_loader, record=f"{file}.reads"))
    assert result == train(make_loader)
    assert ["the disk is full" in each for each in warned] == [True]


def test_loaders_of_one_dataset_keep_their_own_keys(file):
    dataset = Raster(file)
    validation = torchfs.announce(loader_of(dataset, sampler=WINDOWS), record=f"{file}.reads", name="grid")
    with pytest.warns(RuntimeWarning, match="other keys"):
        torchfs.announce(loader_of(dataset, sampler=RandomWindows()), record=f"{file}.reads")
    assert announced_reads(file, validation, "grid") >= COUNT // 2


def test_a_pickled_loader_is_prefetched_also_with_new_keys(file):
    loader = torchfs.announce(loader_of(Raster(file), sampler=WINDOWS[:]), record=f"{file}.reads", name="copy")
    copy = pickle.loads(pickle.dumps(loader))
    copy.sampler.insert(0, slice(5, 9))
    assert [sample for batch in copy for sample in batch] == [CONTENT[window] for window in copy.sampler]
    assert announced_reads(file, copy, "copy") >= COUNT // 2


def test_a_rank_checks_the_table_with_samples_of_its_sampler(file, tmp_path):
    torchfs.announce(spans_of(file, 200), record=f"{file}.reads")

    def check():
        log = LoadLog(tmp_path / os.environ["RANK"])
        dataset = spans_of(file, 200, log)
        sampler = DistributedSampler(dataset, 2, int(os.environ["RANK"]))
        torchfs.announce(loader_of(dataset, sampler=sampler), record=f"{file}.reads")
        return len(log.indices()), log.indices() <= set(sampler)

    assert run_ranks(check, 2) == [(8, True)] * 2


@pytest.mark.parametrize("change", ["a file", "two samples", "all samples"])
def test_no_rank_records_alone_while_the_others_wait_for_it(file, tmp_path, monkeypatch, change):
    def load(index):
        log(index)
        return read(rare if index in own else file, STRIDE * index + 9000 * (index in moved), 9000)

    rare = shutil.copy(file, f"{file}.rare")
    log = LoadLog(tmp_path / "log")
    # The sizes of the files of the others are checked by all ranks.
    own = sorted(set(range(COUNT)) - set(probe._spread(range(COUNT), probe._SIZE_CHECKED_SAMPLES)))
    own = [index for index in own if index % 2][:4]
    moved = []
    torchfs.announce(Samples(COUNT, load), record=f"{file}.reads")

    if change == "a file":
        os.truncate(rare, len(CONTENT) - 1)
    else:
        moved += own[:2] if change == "two samples" else own
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    log = LoadLog(tmp_path / "log")
    warnings_of(lambda: torchfs.announce(loader_of(Samples(COUNT, load), sampler=own), record=f"{file}.reads"))
    assert len(log.indices()) == (COUNT if change == "all samples" else len(own))


def test_ranks_with_keys_of_their_own_each_get_a_table(file, monkeypatch):
    together = multiprocessing.get_context("fork").Barrier(2)
    prepare = TableParts.prepare
    monkeypatch.setattr(TableParts, "prepare", lambda parts: (together.wait(60), prepare(parts)))

    def record():
        loader = loader_of(Raster(file), sampler=WINDOWS[int(os.environ["RANK"]) :: 2])
        return torchfs.announce(loader, record=f"{file}.reads")._torchfs.request.files.table_locations[0]

    assert len(set(run_ranks(record, 2))) == 2


def test_a_scheduled_sampler_keeps_its_own_paths(file):
    dataset = spans_of(file, COUNT)
    sampler = torchfs.ScheduledSampler(RandomSampler(dataset), dataset, paths=[file] * COUNT)
    with pytest.warns(RuntimeWarning, match="ScheduledSampler announces its own paths"):
        torchfs.announce(loader_of(dataset, sampler=sampler), record=f"{file}.reads")
    assert os.listdir(os.path.dirname(file)) == ["data"]


def test_record_excludes_paths(tmp_path):
    with pytest.raises(TypeError, match="either record= or paths="):
        torchfs.announce(loader_of([1]), record=tmp_path / "reads", paths=["file"])


def buffered(opened, length, stride=STRIDE):
    def load(index):
        source = opened()
        source.seek(index * stride)
        return source.read(length)

    return Samples(COUNT, load)


@pytest.mark.parametrize("kind", ["for each sample", "kept", "text", "by URL"])
def test_a_buffer_that_fetches_unused_bytes_gets_one_warning(file, url, kind):
    with open(file, "rb", buffering=32 << 10) as kept, open(file, encoding="latin-1", newline="") as text:
        opened = {
            "for each sample": partial(Path(file).open, "rb", buffering=32 << 10),
            "kept": lambda: kept,
            "text": lambda: text,
            "by URL": partial(fsspec.filesystem("torchfs").open, url),
        }
        dataset = buffered(opened[kind], 100)
        _, warned = warnings_of(lambda: torchfs.announce(loader_of(dataset, shuffle=True), record=f"{file}.reads"))
    remedy = 'cache_type="none"' if kind == "by URL" else "`buffering=0`"
    assert ["buffer" in each and remedy in each for each in warned] == [True]


@pytest.mark.parametrize(("length", "stride", "shuffle"), [(20_000, STRIDE, True), (100, 100, False), (9000, 9000, False)])
def test_a_buffer_that_is_used_gets_no_warning(file, length, stride, shuffle):
    dataset = buffered(partial(open, file, "rb", buffering=32 << 10), length, stride)
    torchfs.announce(loader_of(dataset, shuffle=shuffle), record=f"{file}.reads")


def test_a_table_with_buffers_is_not_used_after_the_remedy(file):
    with pytest.warns(RuntimeWarning, match="buffer"):
        torchfs.record_reads(buffered(partial(open, file, "rb", buffering=32 << 10), 100), f"{file}.reads")
    with pytest.warns(RuntimeWarning, match="fewer bytes"):
        reads = torchfs.record_reads(buffered(partial(open, file, "rb", buffering=0), 100), f"{file}.reads")
    assert reads.rows([1]) == [[(file, STRIDE, 100)]]
