"""Orders from range sources, and the advice that precedes each batch on a mount."""

import copy
import fcntl
import json
import os
import pickle
import random
import subprocess
import sys
import warnings
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from logging_mount import RangeMount
from torch.utils.data import ConcatDataset, DataLoader, Subset, random_split
from torchdata.stateful_dataloader import StatefulDataLoader

import torchfs
from torchfs._datasets.page_advice import PAGE_BYTES, advise
from torchfs._datasets.range_source import RangeSource
from torchfs._orders.advice_trial import AdviceTrial
from torchfs._orders.read_check import ReadCheck
from torchfs._orders.samples import SampleFiles
from torchfs.records import Record

FILES = 5
STRIDE = 16 * PAGE_BYTES


def range_of(root, index):
    return Record(f"{root}/{index % FILES}.bin", index // FILES * STRIDE + 2 * PAGE_BYTES, 9 * PAGE_BYTES)


class Slices:
    """A sample is its own range."""

    def __init__(self, root, count):
        self.root = str(root)
        self.count = count

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        return range_of(self.root, index)


class Contents(Slices):
    def __getitem__(self, index):
        path, offset, length = range_of(self.root, index)
        if path.startswith("torchfs:"):
            return torchfs.read_many([(path, offset, length)])[0]
        with open(path, "rb", buffering=0) as file:
            file.seek(offset)
            return b"".join(file.read(PAGE_BYTES) for _ in range(length // PAGE_BYTES))


class Table(RangeSource):
    location = "slices.reads"

    def __init__(self, dataset, header=0):
        self.dataset = dataset
        self.header = header
        self.lookups = 0

    def __len__(self):
        return len(self.dataset)

    def first_path(self):
        return f"{self.dataset.root}/0.bin"

    def describes(self, dataset):
        return dataset is self.dataset

    def rows(self, indices):
        self.lookups += len(indices)
        return [[each, Record(each.file, 0, self.header)] for each in (range_of(self.dataset.root, index) for index in indices)]


class Wrapper:
    def __init__(self, inner):
        self.inner = inner

    def __len__(self):
        return len(self.inner)

    def __getitem__(self, index):
        return self.inner[index]


@pytest.fixture
def ranged(tmp_path):
    return RangeMount(tmp_path)


def shuffled(dataset, kind=DataLoader, **options):
    return kind(dataset, 4, shuffle=True, generator=torch.Generator().manual_seed(1), collate_fn=list, **options)


def flat(batches):
    return [sample for batch in batches for sample in batch]


def write_files(root, count):
    Path(root).mkdir(exist_ok=True)
    for number in range(FILES):
        Path(root, f"{number}.bin").write_bytes(random.Random(number).randbytes(count // FILES * STRIDE))


@pytest.mark.parametrize("seed", range(20))
def test_the_order_has_the_ranges_of_any_composition(ranged, seed):
    chance = random.Random(seed)
    tables = []

    def composed(depth):
        if not depth:
            tables.append(Table(Slices(f"{ranged.point}/{len(tables)}", 40)))
            return tables[-1].dataset
        inner = composed(depth - 1)
        return chance.choice([
            lambda: Wrapper(inner),
            lambda: Subset(inner, chance.sample(range(len(inner)), len(inner))),
            lambda: random_split(inner, [0.7, 0.3], torch.Generator().manual_seed(seed))[0],
            lambda: ConcatDataset([composed(depth - 1), inner]),
        ])()

    dataset = composed(seed % 4)
    loader = torchfs.announce(shuffled(dataset), paths=tables, mount=ranged, strict=True)
    if seed % 3 == 0:
        loader = pickle.loads(pickle.dumps(loader))
    assert flat(loader) == ranged.ranges() == flat(shuffled(dataset))


@pytest.mark.parametrize("has_dataset", [False, True])
@pytest.mark.parametrize("call", [torchfs.announce_order, torchfs.ScheduledSampler])
def test_other_calls_take_a_source(ranged, call, has_dataset):
    dataset = Slices(ranged.point, 30)
    order = call([7, 3, 20], dataset if has_dataset else None, paths=Table(dataset), mount=ranged)
    assert [dataset[index] for index in order] == ranged.ranges()


def test_a_source_of_another_object_is_matched_by_length(ranged):
    dataset = Slices(ranged.point, 30)
    loader = shuffled(Subset(copy.copy(dataset), range(5, 20)))
    assert flat(torchfs.announce(loader, paths=Table(dataset), mount=ranged)) == ranged.ranges()
    with pytest.warns(RuntimeWarning, match="has 30 samples, and fits neither"):
        torchfs.announce(shuffled(Slices(ranged.point, 31)), paths=Table(dataset), mount=ranged)


def test_a_wrapper_that_computes_indices_is_told_to_record_itself(ranged):
    class Repeated(Wrapper):
        def __len__(self):
            return 2 * len(self.inner)

        def __getitem__(self, index):
            return self.inner[index // 2]

    table = Table(Slices(ranged.point, 30))
    with pytest.warns(RuntimeWarning, match="a Repeated reads: use `record=PATH`"):
        torchfs.announce(shuffled(Repeated(table.dataset)), paths=table, mount=ranged)


@pytest.mark.parametrize("report", [{"backed_off": True, "unread_bytes": 1 << 25}, {"misses": 300}])
def test_other_reads_than_the_recorded_ones_ask_for_a_new_table(ranged, report):
    table = Table(Slices(ranged.point, 30))
    epoch = {"epoch": 0, "opens": 300, "unnamed": 0, "unnamed_examples": None, **report}
    check = ReadCheck(SimpleNamespace(epochs=lambda: [epoch]))
    with pytest.warns(RuntimeWarning, match="remove slices.reads, and record again"):
        check.note(300, 0, SampleFiles(table.dataset, table, ranged), "announce(loader")


def test_a_long_order_is_looked_up_in_parts(ranged):
    table = Table(Slices(ranged.point, 10_000_000))
    batches = iter(torchfs.announce(DataLoader(table.dataset, 64, collate_fn=list), paths=table, mount=ranged))
    samples = next(batches)
    assert table.lookups < 2200
    samples += flat(next(batches) for _ in range(35))
    assert ranged.ranges()[: len(samples)] == samples
    assert table.lookups < 45_000


def test_shared_pages_are_announced_once(ranged):
    table = Table(Slices(ranged.point, 40), header=PAGE_BYTES + 1)
    samples = flat(torchfs.announce(DataLoader(table.dataset, 4, collate_fn=list), paths=table, mount=ranged))
    first = [(file, 0, offset + length) for file, offset, length in samples[:FILES]]
    assert ranged.ranges()[:FILES] == first
    assert sum(offset == 0 for _, offset, _ in ranged.ranges()) == FILES


@pytest.mark.parametrize("is_table", [False, True])
@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
@pytest.mark.parametrize("workers", [0, 2])
def test_the_loading_process_advises_each_batch(ranged, monkeypatch, workers, kind, is_table):
    advice = []

    def note(descriptor, offset, length, _):
        advice.append((os.readlink(f"/proc/self/fd/{descriptor}"), offset, length))

    class Checked(Slices):
        def __getitems__(self, indices):
            assert type(indices) is list
            # One range may be a witness.
            ranges = [self[index] for index in indices]
            assert advice == [each for each in ranges if each in advice]
            assert len(advice) >= len(ranges) - 1
            advice.clear()
            return indices

    monkeypatch.setattr(os, "posix_fadvise", note)
    # These samples read nothing, and the kernel may reclaim the written pages at any time.
    monkeypatch.setattr("torchfs._orders.advice_trial.has_page", lambda *_: True)
    write_files(ranged.point, 40)
    dataset = Checked(ranged.point, 40)
    options = {"num_workers": workers, "persistent_workers": True, "multiprocessing_context": "fork"} if workers else {}
    with warnings.catch_warnings():
        # torchdata calls a deprecated function of PyTorch.
        warnings.simplefilter("ignore", UserWarning)
        loader = shuffled(dataset, kind, **options)
    torchfs.announce(loader, paths=Table(dataset) if is_table else dataset.__getitem__, mount=ranged)
    for _ in range(2):
        assert sorted(flat(loader)) == list(range(40))
    if kind is StatefulDataLoader:
        batches = iter(loader)
        next(batches)
        state = loader.state_dict()
        rest = list(batches)
        loader.load_state_dict(state)
        assert len(list(loader)) == len(rest)


def test_advice_keeps_locks_and_leaves_no_descriptor(tmp_path):
    paths = [str(tmp_path / str(number)) for number in range(100)]
    for path in paths[1:]:
        Path(path).write_bytes(bytes(2 * PAGE_BYTES))
    with open(paths[-1], "r+b") as locked:
        fcntl.lockf(locked, fcntl.LOCK_EX)
        before = set(os.listdir("/proc/self/fd"))
        advise(str(tmp_path), [(path, 0, PAGE_BYTES) for path in paths])
        assert len(os.listdir("/proc/self/fd")) <= len(before)
        rival = f"import fcntl; fcntl.lockf(open({json.dumps(paths[-1])}, 'r+b'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
        assert b"BlockingIOError" in subprocess.run([sys.executable, "-c", rival], capture_output=True, timeout=60).stderr


@pytest.fixture(scope="module")
def stored(nodes, tmp_path_factory):
    """The samples of /slices, from a local disk."""
    root = tmp_path_factory.mktemp("ranges") / "slices"
    write_files(root, 100)
    nodes.put(root)
    return flat(shuffled(Contents(root, 100)))


def test_a_mount_fetches_only_the_ranges_that_workers_read(cluster, stored, monkeypatch):
    # The kernel may read ahead of a witness.
    monkeypatch.setattr(AdviceTrial, "advisable", lambda _trial, _point, spans, _batches: spans)
    with cluster.mount() as point:
        dataset = Contents(f"{point}/slices", 100)
        # The first open of a file drops its pages, also those that another worker has just advised.
        for path in Path(dataset.root).iterdir():
            path.open("rb").close()
        assert flat(torchfs.announce(shuffled(dataset, num_workers=2), paths=Table(dataset))) == stored
        stats = torchfs.stats(point)
        assert stats["traffic"]["used_bytes"] == sum(map(len, stored))
        announced = [epoch for epoch in stats["epochs"] if epoch["name"]]
        assert sum(epoch["hits"] + epoch["late"] for epoch in announced) == 100
        assert not any(epoch["unnamed"] or epoch["misses"] for epoch in announced)


def test_ranges_are_prefetched_by_url(agent, stored):
    dataset = Contents("torchfs:///slices", 100)
    assert flat(torchfs.announce(shuffled(dataset), paths=Table(dataset), name="slices")) == stored
    epochs = [each for each in torchfs.stats(dataset.root)["epochs"] if (each["name"] or "").startswith("slices")]
    assert sum(each["hits"] + each["late"] for each in epochs) == 100
